//! Block compression: codecs, the decision to compress, and bounded decompression.
//!
//! Compression is the first step in *sealing* a block, that is, encoding it for storage ([`format`](super::format)). If
//! a codec does not shrink a block by at least an eighth, the block is stored as is, and reading it is a plain slice.
//! Decompression never writes or allocates past the stated length. That length is bounded by the maximum that the codec
//! can produce from the payload.
//!
//! Level 0 is compressed too, even though most of its tables are soon rewritten. This reduces write volume, and lets a
//! table that overlaps no others move down unchanged.

use super::format::Damage;
use super::zstandard;
use crate::base::zstandard::{COMPRESSES, compressed_len_max, content_len};
use crate::lsm::config::knobs;
use crate::lsm::config::options::Compression;

/// While compression is paused, one block in this many is tried.
const RETRY_EVERY: u64 = 16;

/// Backs off from LZ4 while a file's blocks are incompressible. The other codecs are chosen to save space, so they are
/// always tried.
#[derive(Default)]
pub(in crate::lsm) struct Backoff {
    /// Number of consecutive blocks that were stored uncompressed.
    uncompressed_streak: u64,
}

impl Backoff {
    /// Returns the compression to try on the next block.
    pub(in crate::lsm) fn choose(&self, configured: Compression) -> Compression {
        let is_paused = knobs::INCOMPRESSIBLE_BLOCKS_MAX.is_reached(self.uncompressed_streak)
            && !self.uncompressed_streak.is_multiple_of(RETRY_EVERY);
        if is_paused && configured == Compression::Lz4 { Compression::None } else { configured }
    }

    /// Records that a block of `raw_len` bytes takes `stored_bytes` in its file.
    pub(in crate::lsm) fn note(&mut self, raw_len: usize, stored_bytes: u64) {
        self.uncompressed_streak = if stored_bytes < raw_len as u64 { 0 } else { self.uncompressed_streak + 1 };
    }
}

/// Returns the maximum decompressed length of `stored_len` bytes.
pub(super) fn raw_len_max(compression: Compression, stored_len: usize) -> usize {
    match compression {
        Compression::None => stored_len,
        // Each extra length byte extends a match by up to 255 bytes.
        Compression::Lz4 => stored_len.saturating_mul(255),
        // A copy of 64 bytes takes at least two bytes.
        Compression::Snappy => stored_len.saturating_mul(32),
        // A run of 128 KiB takes four bytes.
        Compression::Zstd => stored_len.saturating_mul(32 << 10),
    }
}

/// Appends `raw` to `out`, compressed if that saves an eighth. Returns the compression used.
pub(super) fn compress(compression: Compression, raw: &[u8], out: &mut Vec<u8>) -> Compression {
    let compression = if compression == Compression::Zstd && !COMPRESSES { Compression::Lz4 } else { compression };
    let start = out.len();
    let stored_len_max = raw.len() - raw.len() / 8;
    let stored_len = match compression {
        Compression::None => None,
        Compression::Lz4 => {
            out.resize(start + lz4_flex::block::get_maximum_output_size(raw.len()), 0);
            lz4_flex::block::compress_into(raw, &mut out[start..]).ok()
        }
        Compression::Snappy => {
            out.resize(start + snap::raw::max_compress_len(raw.len()), 0);
            snap::raw::Encoder::new().compress(raw, &mut out[start..]).ok()
        }
        Compression::Zstd => {
            out.resize(start + compressed_len_max(raw.len()), 0);
            zstandard::compress(raw, &mut out[start..]).ok()
        }
    };

    if let Some(len) = stored_len.filter(|len| *len < stored_len_max) {
        out.truncate(start + len);
        return compression;
    }

    out.truncate(start);
    out.extend_from_slice(raw);
    Compression::None
}

/// Decompresses `stored` to exactly `raw_len` bytes. The caller must have validated `raw_len`.
pub(super) fn decompress(compression: Compression, stored: &[u8], raw_len: usize) -> Result<Vec<u8>, Damage> {
    let stated_len = match compression {
        Compression::Snappy => snap::raw::decompress_len(stored).ok(),
        Compression::Zstd => content_len(stored),
        Compression::None | Compression::Lz4 => Some(raw_len),
    };
    if stated_len != Some(raw_len) {
        return Err("the block does not decompress to its recorded length");
    }

    let mut raw = vec![0; raw_len];
    let len = match compression {
        Compression::None => return Err("the block is not compressed"),
        Compression::Lz4 => lz4_flex::block::decompress_into(stored, &mut raw).ok(),
        Compression::Snappy => snap::raw::Decoder::new().decompress(stored, &mut raw).ok(),
        Compression::Zstd => zstandard::decompress(stored, &mut raw).ok(),
    };
    if len != Some(raw_len) {
        return Err("the block does not decompress to its recorded length");
    }
    Ok(raw)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const CODECS: &[Compression] = if COMPRESSES {
        &[Compression::Lz4, Compression::Snappy, Compression::Zstd]
    } else {
        &[Compression::Lz4, Compression::Snappy]
    };

    #[test]
    fn incompressible_data_is_stored_raw() {
        let noise: Vec<u8> =
            (0..4096u64).map(|at| crate::base::hash::hash64(&[at as u8, (at >> 8) as u8], 0) as u8).collect();
        for &compression in CODECS {
            let mut out = b"before".to_vec();
            assert_eq!(compress(compression, &noise, &mut out), Compression::None);
            assert_eq!(out, [&b"before"[..], &noise].concat());
            out.clear();
            assert_eq!(compress(compression, &[7; 4096], &mut out), compression);
            assert!(out.len() < 400 && raw_len_max(compression, out.len()) >= 4096);
        }
    }

    #[test]
    fn lz4_backs_off_and_resumes() {
        let mut backoff = Backoff::default();
        let mut attempts_per_1000 = |compressed_bytes| {
            let tries = |_: &u32| {
                let tries = backoff.choose(Compression::Lz4) == Compression::Lz4;
                backoff.note(4096, if tries { compressed_bytes } else { 4096 });
                tries
            };
            (0..1000).filter(tries).count()
        };
        assert_eq!([2000, 4096, 2000].map(&mut attempts_per_1000), [1000, 70, 992]);
    }

    #[test]
    fn the_best_ratio_is_within_the_bound() {
        let zeros = vec![0; 16 << 20];
        for &compression in CODECS {
            let mut out = Vec::new();
            assert_eq!(compress(compression, &zeros, &mut out), compression);
            assert!(raw_len_max(compression, out.len()) >= zeros.len());
            assert_eq!(decompress(compression, &out, zeros.len()), Ok(zeros.clone()));
        }
    }

    proptest! {
        #[test]
        fn round_trips(raw in prop::collection::vec(0u8..4, 0..3000)) {
            for &compression in CODECS {
                let mut out = Vec::new();
                let used = compress(compression, &raw, &mut out);
                if used == Compression::None {
                    prop_assert_eq!(&out, &raw);
                } else {
                    prop_assert_eq!(decompress(used, &out, raw.len()), Ok(raw.clone()));
                    prop_assert!(decompress(used, &out, raw.len() + 1).is_err());
                }
            }
        }

        #[test]
        fn decompress_never_panics(stored: Vec<u8>, raw_len in 0usize..10_000) {
            for compression in [Compression::None, Compression::Lz4, Compression::Snappy, Compression::Zstd] {
                let _ = decompress(compression, &stored, raw_len);
            }
        }
    }
}
