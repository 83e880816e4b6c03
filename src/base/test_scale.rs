//! How much of a long test runs: everything, or a part that is spread over the whole and always the same.
//!
//! `cargo test` runs the part. If the environment variable `AIDB_TEST_WHOLE` is set, everything runs, as in `.ci/run all`.

use std::ops::Range;

/// Returns true if everything runs.
pub fn is_whole() -> bool {
    std::env::var_os("AIDB_TEST_WHOLE").is_some()
}

/// Returns `part`, or `whole` if everything runs.
pub fn scaled(part: u64, whole: u64) -> u64 {
    if is_whole() { whole } else { part }
}

/// Returns one number from each of `part` equal ranges of `all`. Returns all numbers if there are no more than `part`, or if everything
/// runs.
pub fn sampled(all: Range<u64>, part: u64) -> impl Iterator<Item = u64> {
    let len = all.end.saturating_sub(all.start);
    let part = if is_whole() { len } else { part.min(len) };
    // The number's place differs from range to range. Otherwise patterns that repeat at regular distances would be missed.
    (0..part).map(move |at| {
        let from = at * len / part;
        let to = (at + 1) * len / part;
        all.start + from + at.wrapping_mul(0x9E37_79B9_7F4A_7C15) % (to - from)
    })
}
