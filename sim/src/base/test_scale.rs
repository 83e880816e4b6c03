//! Scales long tests down to a deterministic, evenly spread sample of their cases.
//!
//! `cargo test` runs the sample. Set the `AIDB_TEST_WHOLE` environment variable to run every case, as `.ci/run all`
//! does.

use std::ops::Range;

/// Returns true if tests run at full scale.
pub fn is_whole() -> bool {
    std::env::var_os("AIDB_TEST_WHOLE").is_some()
}

/// Returns `whole` at full scale, and `part` otherwise.
pub fn scaled(part: u64, whole: u64) -> u64 {
    if is_whole() { whole } else { part }
}

/// Splits `all` into `part` equal ranges and picks one number from each. Returns every number at full scale, or if
/// there are at most `part`.
pub fn sampled(all: Range<u64>, part: u64) -> impl Iterator<Item = u64> {
    let len = all.end.saturating_sub(all.start);
    let part = if is_whole() { len } else { part.min(len) };
    // Vary the offset within each range, because a fixed stride would miss periodic patterns.
    (0..part).map(move |at| {
        let from = at * len / part;
        let to = (at + 1) * len / part;
        all.start + from + at.wrapping_mul(0x9E37_79B9_7F4A_7C15) % (to - from)
    })
}
