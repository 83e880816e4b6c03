//! Runtime switches for mutants. `cargo mutate` adds this file to each instrumented crate as the `mutant` module.
//!
//! `AIDB_MUTANT` selects the mutant to enable. `AIDB_MUTANT_HITS` is the path to a file with one hit byte per mutant.
//! The file is memory-mapped so that the survey (the baseline pass that finds which seeds reach each mutant) can read
//! and clear it between seeds. If neither variable is set, the program behaves like the original.
#![allow(unsafe_code, reason = "maps a file")]

use std::os::fd::AsRawFd;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU8, Ordering};

const PROT_READ_WRITE: i32 = 3;
const MAP_SHARED: i32 = 1;

unsafe extern "C" {
    fn mmap(address: *mut u8, length: usize, protection: i32, flags: i32, file: i32, offset: isize) -> *mut u8;
}

static ENABLED_MUTANT: LazyLock<Option<usize>> = LazyLock::new(|| {
    let number = std::env::var("AIDB_MUTANT").ok()?;
    Some(number.parse().expect("AIDB_MUTANT must be a mutant number"))
});

static HITS: LazyLock<&[AtomicU8]> = LazyLock::new(|| {
    let Some(path) = std::env::var_os("AIDB_MUTANT_HITS") else { return &[] };
    let file = std::fs::File::options()
        .read(true)
        .write(true)
        .open(path)
        .expect("AIDB_MUTANT_HITS must be the path to a writable file");
    let length = file.metadata().expect("an open file has a length").len() as usize;

    // SAFETY: with a null address, the kernel picks an unused range, so no existing mapping is replaced.
    let start = unsafe { mmap(std::ptr::null_mut(), length, PROT_READ_WRITE, MAP_SHARED, file.as_raw_fd(), 0) };
    assert!(start.addr() != usize::MAX, "cannot map the hits file");
    // SAFETY: the mapping is `length` bytes long and is never unmapped, and the file is never resized.
    unsafe { std::slice::from_raw_parts(start.cast(), length) }
});

/// Returns whether a mutant is on, and records a hit. Called only where the result affects control flow.
#[inline(never)]
pub fn is_on(number: usize) -> bool {
    if let Some(hit) = HITS.get(number) {
        hit.store(1, Ordering::Relaxed);
    }
    *ENABLED_MUTANT == Some(number)
}
