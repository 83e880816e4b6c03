//! Parses scores and the bounds of ranges: `1.5`, `(1.5`, `-inf`; `[a`, `(a`, `-`, `+`.
//!
//! Parsing matches Redis, which is strict for scores and lenient for bounds.

use super::format::{self, FIRST, LAST, from_score, past_score};
use super::handle::Zset;
use super::long::is_in_run;
use super::span::Span;
use crate::command::Failure;
use crate::command::model::number::split_sign;
use std::ops::ControlFlow;

/// Mixed-score sets up to this size are searched linearly, as in Redis.
const LINEAR_SEARCH_MAX: u64 = 128;
const NOT_A_SCORE: Failure = Failure::Text("ERR min or max is not a float");
const NOT_A_STRING: Failure = Failure::Text("ERR min or max not valid string range item");

/// Parses a score, an increment or a weight.
pub(in crate::command) fn parse_score(text: &[u8]) -> Option<f64> {
    let value = number(text)?;
    let digits = text.split(|byte| matches!(byte, b'e' | b'E' | b'p' | b'P')).next().unwrap_or_default();
    let is_inf_literal = text.iter().any(|byte| matches!(byte, b'n' | b'N'));
    let overflows = value.is_infinite() && !is_inf_literal;
    let underflows = value == 0.0 && digits.iter().any(|byte| matches!(byte, b'1'..=b'9'));
    (!overflows && !underflows).then_some(value)
}

/// Parses an argument that must be a score.
pub(super) fn score(text: &[u8]) -> Result<f64, Failure> {
    parse_score(text).ok_or(Failure::NOT_FLOAT)
}

/// Parses what `strtod` accepts (decimal, hexadecimal and `inf`), except for `nan`.
fn number(text: &[u8]) -> Option<f64> {
    let (negative, digits) = split_sign(text);
    let value = match digits {
        [b'+' | b'-', ..] => return None,
        [b'0', b'x' | b'X', digits @ ..] => parse_hex_float(digits)?,
        digits => std::str::from_utf8(digits).ok()?.parse::<f64>().ok().filter(|value| !value.is_nan())?,
    };
    Some(if negative { -value } else { value })
}

/// Parses a hexadecimal float with an optional binary exponent. Digits beyond 64 bits only affect rounding.
fn parse_hex_float(text: &[u8]) -> Option<f64> {
    let split = text.iter().position(|byte| matches!(byte, b'p' | b'P'));
    let (digits, exponent) = match split {
        Some(at) => (&text[..at], std::str::from_utf8(&text[at + 1..]).ok()?.parse::<i32>().ok()?),
        None => (text, 0),
    };
    let mut value = 0u64;
    let mut scale = 0i32;
    let mut has_digits = false;
    let mut after_point = false;

    for &digit in digits {
        if digit == b'.' && !after_point {
            after_point = true;
            continue;
        }

        let digit = u64::from(char::from(digit).to_digit(16)?);
        has_digits = true;
        if value >> 60 == 0 {
            value = value << 4 | digit;
            scale -= if after_point { 4 } else { 0 };
        } else {
            value |= u64::from(digit != 0);
            scale += if after_point { 0 } else { 4 };
        }
    }

    let exponent = exponent.saturating_add(scale).clamp(-2200, 2200);
    // Scale in two steps, so that subnormals are rounded only once and the scale factor does not overflow prematurely.
    let half = exponent / 2;
    has_digits.then(|| value as f64 * 2f64.powi(half) * 2f64.powi(exponent - half))
}

/// Parses a score range bound into `(score, is_exclusive)`.
fn score_bound(text: &[u8]) -> Result<(f64, bool), Failure> {
    let (excluded, text) = match text {
        [b'(', rest @ ..] => (true, rest),
        rest => (false, rest),
    };
    let text = text.split(|&byte| byte == 0).next().unwrap_or_default();
    let value = if text.is_empty() { Some(0.0) } else { number(text.trim_ascii_start()) };
    Ok((value.ok_or(NOT_A_SCORE)?, excluded))
}

/// A lexicographic range bound.
#[derive(Clone, Copy)]
pub(super) enum Name<'a> {
    First,
    Last,
    /// A member name, and whether the bound is exclusive.
    Member(&'a [u8], bool),
}

fn name_bound(text: &[u8]) -> Result<Name<'_>, Failure> {
    match text {
        b"-" => Ok(Name::First),
        b"+" => Ok(Name::Last),
        [b'(', name @ ..] => Ok(Name::Member(name, true)),
        [b'[', name @ ..] => Ok(Name::Member(name, false)),
        _ => Err(NOT_A_STRING),
    }
}

/// A range as specified by the client.
pub(super) enum Bounds<'a> {
    /// By score, as sort keys.
    Scores(Vec<u8>, Vec<u8>),
    /// Lexicographic. Only meaningful if score order agrees with member order, as when all scores are equal.
    Names(Name<'a>, Name<'a>),
}

/// A range resolved against a particular set.
pub(super) enum Part {
    /// A half-open range of sort keys.
    SortKeys(Vec<u8>, Vec<u8>),
    /// A half-open range of ranks.
    Ranks(u64, u64),
}

impl<'a> Bounds<'a> {
    pub(super) fn scores(min: &[u8], max: &[u8]) -> Result<Bounds<'a>, Failure> {
        let (min, min_excluded) = score_bound(min)?;
        let (max, max_excluded) = score_bound(max)?;
        let low = if min_excluded { past_score(min) } else { from_score(min) };
        let high = if max_excluded { from_score(max) } else { past_score(max) };
        Ok(Bounds::Scores(low, high))
    }

    pub(super) fn names(min: &'a [u8], max: &'a [u8]) -> Result<Bounds<'a>, Failure> {
        Ok(Bounds::Names(name_bound(min)?, name_bound(max)?))
    }

    /// Returns whether the bounds include every possible member.
    pub(super) fn are_open(&self) -> bool {
        match self {
            Bounds::Scores(low, high) => *low <= from_score(f64::NEG_INFINITY) && *high >= past_score(f64::INFINITY),
            Bounds::Names(min, max) => matches!((min, max), (Name::First, Name::Last)),
        }
    }

    /// Resolves the bounds against `zset`, which must not be empty.
    pub(super) fn part(self, zset: &mut Zset<'_, '_>) -> Result<Part, Failure> {
        let (min, max) = match self {
            Bounds::Scores(low, high) => return Ok(Part::SortKeys(low, high)),
            Bounds::Names(min, max) => (min, max),
        };
        let mut first_score = 0.0;
        let mut last_score = 0.0;
        if matches!(min, Name::Member(..)) || matches!(max, Name::Member(..)) {
            zset.walk(Span::ranks(0, 1, false), &mut |score, _| first_score = score)?;
            zset.walk(Span::ranks(0, 1, true), &mut |score, _| last_score = score)?;
        }

        if first_score != last_score {
            return search_mixed_scores(zset, min, max);
        }
        if [min, max].iter().any(|bound| matches!(bound, Name::Member(name, _) if is_in_run(name))) {
            let mut rank = |bound: Name<'_>, is_upper: bool| match bound {
                Name::First => Ok(0),
                Name::Last => Ok(zset.len()),
                Name::Member(name, excluded) => {
                    let is_passed = excluded != is_upper && zset.score(name)?.is_some();
                    Ok::<_, Failure>(zset.rank(first_score, name)? + u64::from(is_passed))
                }
            };
            return Ok(Part::Ranks(rank(min, false)?, rank(max, true)?));
        }

        let sort_key = |bound: Name<'_>, is_upper: bool| match bound {
            Name::First => FIRST.to_vec(),
            Name::Last => LAST.to_vec(),
            Name::Member(name, excluded) => {
                let mut sort_key = format::sort_key(first_score, name);
                // Appending a zero byte gives the sort key's immediate successor.
                if excluded != is_upper {
                    sort_key.push(0);
                }
                sort_key
            }
        };
        Ok(Part::SortKeys(sort_key(min, false), sort_key(max, true)))
    }
}

impl Name<'_> {
    /// Returns whether `member` satisfies this lower bound.
    fn is_reached(self, member: &[u8]) -> bool {
        match self {
            Name::First => true,
            Name::Last => false,
            Name::Member(name, excluded) => member > name || member == name && !excluded,
        }
    }

    /// Returns whether `member` lies beyond this upper bound.
    fn is_passed(self, member: &[u8]) -> bool {
        match self {
            Name::First => true,
            Name::Last => false,
            Name::Member(name, excluded) => member > name || member == name && excluded,
        }
    }
}

/// Resolves a lexicographic range in a set with differing scores. The result is exact if score order agrees with member
/// order, and otherwise matches Redis' search.
fn search_mixed_scores(zset: &mut Zset<'_, '_>, min: Name<'_>, max: Name<'_>) -> Result<Part, Failure> {
    let mut first_within_max = false;
    let mut last_within_min = false;
    zset.walk(Span::ranks(0, 1, false), &mut |_, member| first_within_max = !max.is_passed(member))?;
    zset.walk(Span::ranks(0, 1, true), &mut |_, member| last_within_min = min.is_reached(member))?;
    if !first_within_max || !last_within_min {
        return Ok(Part::Ranks(0, 0));
    }

    let mut find_first = |from: u64, predicate: &dyn Fn(&[u8]) -> bool| {
        let mut low = from;
        let mut high = zset.len();
        if high <= LINEAR_SEARCH_MAX {
            let mut rank = from;
            zset.visit_ranks(from, high - from, false, &mut |_, member| {
                if predicate(member) {
                    return ControlFlow::Break(());
                }
                rank += 1;
                ControlFlow::Continue(())
            })?;
            return Ok(rank);
        }

        while low < high {
            let middle = low + (high - low) / 2;
            let mut found = false;
            zset.walk(Span::ranks(middle, 1, false), &mut |_, member| found = predicate(member))?;
            (low, high) = if found { (low, middle) } else { (middle + 1, high) };
        }
        Ok::<_, Failure>(low)
    };
    let start = find_first(0, &|member| min.is_reached(member))?;
    Ok(Part::Ranks(start, find_first(start, &|member| max.is_passed(member))?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn score_parsing_matches_strtod() {
        let cases = [
            ("1", 1.0),
            ("-1.5e3", -1500.0),
            ("+.5", 0.5),
            ("1.", 1.0),
            ("inf", f64::INFINITY),
            ("-Infinity", f64::NEG_INFINITY),
            ("0x10", 16.0),
            ("-0x1.8p1", -3.0),
            ("0xffffffffffffffffff", 4_722_366_482_869_645_213_695.0),
            ("0x.1", 0.0625),
            ("4.9e-324", 5e-324),
        ];
        for (text, value) in cases {
            assert_eq!(parse_score(text.as_bytes()), Some(value), "{text}");
        }

        for text in
            ["", " 1", "1 ", "nan", "-nan", "1e400", "1e-400", "--1", "+-1", "0x", "0xg", "e5", "1e", "one", "0x1p"]
        {
            assert_eq!(parse_score(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn bounds_are_parsed_leniently() {
        for (text, value) in
            [("", (0.0, false)), ("(", (0.0, true)), ("( 2", (2.0, true)), ("1e400", (f64::INFINITY, false))]
        {
            assert_eq!(score_bound(text.as_bytes()).ok(), Some(value), "{text}");
        }
        for text in [" ", "((1", "nan", "1x"] {
            assert!(score_bound(text.as_bytes()).is_err(), "{text}");
        }
    }
}
