//! [`Pattern`]: a regular expression in a filter.
//!
//! Matching cannot be interrupted, so it is charged against the work limit up front, based on the text length and the
//! number of states that can be active at once.

use quick_cache::sync::Cache;
use regex::{Regex, RegexBuilder};
use std::sync::{Arc, LazyLock};

/// Maximum regular expressions per path.
pub(super) const PATTERNS_MAX: usize = 16;
/// Steps charged for compiling a pattern.
pub(super) const COMPILE_STEPS: usize = 100_000;
/// Maximum compiled size, which also bounds compilation time.
const PATTERN_BYTES_MAX: usize = 2 << 20;
const STATES_MAX: usize = 4096;
/// Bytes matched per step, for each active state.
const STEP_BYTES: usize = 32;

/// A compiled regular expression.
#[derive(Clone, Debug)]
pub(super) struct Pattern {
    regex: Arc<Regex>,
    states: usize,
}

/// Estimates the number of NFA states as the pattern length with `{n,m}` repetitions expanded.
fn states(pattern: &str) -> usize {
    let mut states = pattern.len();
    for (before, after) in pattern.split('{').zip(pattern.split('{').skip(1)) {
        let bounds = after.split('}').next().unwrap_or_default().split(',');
        let count = bounds.filter_map(|bound| bound.trim().parse::<usize>().ok()).fold(1, usize::max);
        let repeats_group = before.trim_end().ends_with([')', '}', '?', '*', '+']);
        states = if repeats_group { states.saturating_mul(count) } else { states.saturating_add(count) };
    }
    states
}

/// Compiles a pattern within the size limits, caching recent results.
fn compile_limited(pattern: &str) -> Option<Arc<Regex>> {
    static RECENT: LazyLock<Cache<String, Option<Arc<Regex>>>> = LazyLock::new(|| Cache::new(2 * PATTERNS_MAX));
    RECENT.get(pattern).unwrap_or_else(|| {
        let compiled = RegexBuilder::new(pattern).size_limit(PATTERN_BYTES_MAX).nest_limit(32).build();
        let compiled = compiled.ok().map(Arc::new);
        RECENT.insert(pattern.to_owned(), compiled.clone());
        compiled
    })
}

impl Pattern {
    /// Compiles a pattern. Returns `None` if it is invalid or exceeds the limits.
    pub(super) fn new(pattern: &str) -> Option<Pattern> {
        let states = states(pattern);
        if states > STATES_MAX {
            return None;
        }
        Some(Pattern { regex: compile_limited(pattern)?, states })
    }

    /// Compiles a pattern from a replayed command, using Redis' higher limits.
    pub(super) fn replayed(pattern: &str) -> Option<Pattern> {
        Pattern::new(pattern).or_else(|| Some(Pattern { regex: Regex::new(pattern).ok()?.into(), states: STATES_MAX }))
    }

    /// Returns the number of steps to charge for matching `text`.
    pub(super) fn steps(&self, text: &[u8]) -> usize {
        1 + text.len().saturating_mul(self.states) / STEP_BYTES
    }

    pub(super) fn is_match(&self, text: &[u8]) -> bool {
        std::str::from_utf8(text).is_ok_and(|text| self.regex.is_match(text))
    }
}
