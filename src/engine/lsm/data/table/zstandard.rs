//! zstd for single blocks.
//!
//! Creating a zstd context takes ten times as long as processing a block, so contexts are pooled. Each pool grows to
//! the peak number of concurrent users.
//!
//! The pools do not use [`Env`](aidb_env::Env) locks, because a thread never blocks while holding one.

use crate::base::zstandard::{Compressor, Decompressor, USUAL_LEVEL};
use parking_lot::Mutex;
use std::io;

static COMPRESSORS: Mutex<Vec<Compressor<'static>>> = Mutex::new(Vec::new());
static DECOMPRESSORS: Mutex<Vec<Decompressor<'static>>> = Mutex::new(Vec::new());

/// Compresses `raw` into `out` at the default level, and returns the compressed length.
pub(super) fn compress(raw: &[u8], out: &mut [u8]) -> io::Result<usize> {
    with_pooled(&COMPRESSORS, || Compressor::new(USUAL_LEVEL), |codec| codec.compress_to_buffer(raw, out))
}

/// Decompresses `stored` into `raw`, and returns the decompressed length.
pub(super) fn decompress(stored: &[u8], raw: &mut [u8]) -> io::Result<usize> {
    with_pooled(&DECOMPRESSORS, Decompressor::new, |codec| codec.decompress_to_buffer(stored, raw))
}

fn with_pooled<T, R>(
    pool: &Mutex<Vec<T>>,
    make: impl FnOnce() -> io::Result<T>,
    work: impl FnOnce(&mut T) -> io::Result<R>,
) -> io::Result<R> {
    let pooled = pool.lock().pop();
    let mut codec = pooled.map_or_else(make, Ok)?;
    let result = work(&mut codec);
    pool.lock().push(codec);
    result
}
