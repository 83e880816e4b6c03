//! The comparisons in filters, as functions that `serde_json_path` calls.
//!
//! Its own operators compare integers as doubles, so they would take neighbouring 64-bit ids for equal. They also refuse a path with
//! several values. Here, as in Redis, a comparison holds if it holds for any of them.

use quick_cache::sync::Cache;
use regex::{Regex, RegexBuilder};
use serde_json::Value;
use serde_json_path::functions::{LogicalType, NodesType, ValueType};
use std::cmp::Ordering;
use std::sync::{Arc, LazyLock};

/// A translated path names an operator by its index here. It negates `==` for `!=`.
pub(super) const OPERATORS: [&str; 7] = ["==", "!=", "<=", ">=", "<", ">", "=~"];

/// Compiling a pattern takes time in proportion to its memory.
const PATTERN_BYTES_MAX: usize = 2 << 20;
pub(super) const PATTERNS_KEPT: usize = 16;
pub(super) const STATES_MAX: usize = 4096;

/// Estimates the steps of a search for each byte of text: the length of the pattern, with `{n,m}` written out.
pub(super) fn states(pattern: &str) -> usize {
    pattern.split('{').zip(pattern.split('{').skip(1)).fold(pattern.len(), |states, (before, after)| {
        let bounds = after.split('}').next().unwrap_or_default().split(',');
        let count = bounds.filter_map(|bound| bound.trim().parse::<usize>().ok()).fold(1, usize::max);
        let is_of_group = before.trim_end().ends_with([')', '}', '?', '*', '+']);
        if is_of_group { states.saturating_mul(count) } else { states.saturating_add(count) }
    })
}

/// Compiles a regular expression, or finds it among the recent ones.
pub(super) fn compile(pattern: &str) -> Option<Arc<Regex>> {
    static RECENT: LazyLock<Cache<String, Option<Arc<Regex>>>> = LazyLock::new(|| Cache::new(2 * PATTERNS_KEPT));
    if states(pattern) > STATES_MAX {
        return None;
    }
    RECENT.get(pattern).unwrap_or_else(|| {
        let compiled =
            RegexBuilder::new(pattern).size_limit(PATTERN_BYTES_MAX).nest_limit(32).build().ok().map(Arc::new);
        RECENT.insert(pattern.to_owned(), compiled.clone());
        compiled
    })
}

fn order(left: &Value, right: &Value) -> Option<Ordering> {
    match (left, right) {
        (Value::Number(left), Value::Number(right)) => match left.as_i128().zip(right.as_i128()) {
            Some((left, right)) => Some(left.cmp(&right)),
            None => left.as_f64().partial_cmp(&right.as_f64()),
        },
        (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
        (Value::Bool(left), Value::Bool(right)) => Some(left.cmp(right)),
        _ => (left == right).then_some(Ordering::Equal),
    }
}

fn holds(left: &[&Value], operator: &ValueType<'_>, right: &[&Value]) -> LogicalType {
    let operator = operator.as_value().and_then(|index| OPERATORS.get(index.as_u64()? as usize)).unwrap_or(&"");
    let compare = |left: &Value, right: &Value| match (*operator, left, right) {
        ("=~", Value::String(text), Value::String(pattern)) => {
            compile(pattern).is_some_and(|regex| regex.is_match(text))
        }
        _ => match order(left, right) {
            Some(Ordering::Less) => operator.starts_with('<'),
            Some(Ordering::Equal) => operator.ends_with('='),
            Some(Ordering::Greater) => operator.starts_with('>'),
            None => false,
        },
    };
    left.iter().any(|left| right.iter().any(|right| compare(left, right))).into()
}

#[serde_json_path::function]
fn compare_path_path(left: NodesType, operator: ValueType, right: NodesType) -> LogicalType {
    holds(&left.all(), &operator, &right.all())
}

#[serde_json_path::function]
fn compare_path_literal(left: NodesType, operator: ValueType, right: ValueType) -> LogicalType {
    holds(&left.all(), &operator, right.as_value().as_slice())
}

#[serde_json_path::function]
fn compare_literal_path(left: ValueType, operator: ValueType, right: NodesType) -> LogicalType {
    holds(left.as_value().as_slice(), &operator, &right.all())
}

#[serde_json_path::function]
fn compare_literal_literal(left: ValueType, operator: ValueType, right: ValueType) -> LogicalType {
    holds(left.as_value().as_slice(), &operator, right.as_value().as_slice())
}
