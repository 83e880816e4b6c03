//! Scales long tests down to a deterministic, evenly spread sample of their cases.
//!
//! `cargo test` runs the sample. Set the `AIDB_TEST_WHOLE` environment variable to run every case, as `.ci/run all`
//! does.

use std::ops::Range;

/// Returns true if tests run at full scale.
pub fn is_whole() -> bool {
    std::env::var_os("AIDB_TEST_WHOLE").is_some()
}

/// Returns `full` at full scale, and `sample_size` otherwise.
pub fn scaled(sample_size: u64, full: u64) -> u64 {
    if is_whole() { full } else { sample_size }
}

/// Splits `all` into `sample_size` equal ranges and picks one number from each. Returns every number at full scale, or
/// if there are at most `sample_size`.
pub fn sampled(all: Range<u64>, sample_size: u64) -> impl Iterator<Item = u64> {
    let len = all.end.saturating_sub(all.start);
    let sample_size = if is_whole() { len } else { sample_size.min(len) };
    // Vary the offset within each range, because a fixed stride would miss periodic patterns.
    (0..sample_size).map(move |at| {
        let from = at * len / sample_size;
        let to = (at + 1) * len / sample_size;
        all.start + from + at.wrapping_mul(0x9E37_79B9_7F4A_7C15) % (to - from)
    })
}
