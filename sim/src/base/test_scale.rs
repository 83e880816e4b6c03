//! Scales long tests down to a deterministic, evenly spread sample of their cases.
//!
//! `cargo test` runs the sample. Set the `AIDB_TEST_WHOLE` environment variable to run every case, as `.ci/run all`
//! does.

use std::ops::Range;

/// Returns true if tests run at full scale.
pub fn is_whole() -> bool {
    std::env::var_os("AIDB_TEST_WHOLE").is_some()
}

/// Returns `full` at full scale, and `reduced` otherwise.
pub fn scaled(reduced: u64, full: u64) -> u64 {
    if is_whole() { full } else { reduced }
}

/// Splits `range` into `count` equal ranges and picks one number from each. Returns every number at full scale, or if
/// there are at most `count`.
pub fn sampled(range: Range<u64>, count: u64) -> impl Iterator<Item = u64> {
    let len = range.end.saturating_sub(range.start);
    let count = if is_whole() { len } else { count.min(len) };
    // Vary the offset within each range, because a fixed stride would miss periodic patterns.
    (0..count).map(move |index| {
        let from = index * len / count;
        let to = (index + 1) * len / count;
        range.start + from + index.wrapping_mul(0x9E37_79B9_7F4A_7C15) % (to - from)
    })
}
