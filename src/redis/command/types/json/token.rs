//! Tokenizes the compact JSON produced by [`text::compact`](super::text::compact).
//!
//! A **token** is a bracket, a comma, a scalar, or a member name with its colon. Compact text has no whitespace, and
//! its strings and numbers are canonical. These functions do not panic on other input.

use aidb_engine::base::coding::get_u64;
use std::borrow::Cow;
use std::cmp::Ordering;

/// Searches `word` for `byte`. The result's lowest set bit falls in the first matching byte, and it is 0 if none
/// matches.
#[inline(always)]
fn find_byte(word: u64, byte: u8) -> u64 {
    const ONES: u64 = u64::MAX / 0xff;
    let difference = word ^ (ONES * byte as u64);
    difference.wrapping_sub(ONES) & !difference & (ONES << 7)
}

/// Returns the offset after the string that begins at `at`.
#[inline]
pub(super) fn string_end(text: &[u8], at: usize) -> usize {
    // Scan eight bytes at a time. Most strings end in the first step, which reduces branch mispredictions.
    let mut at = at + 1;
    while let Some(word) = get_u64(text, at) {
        let hits = find_byte(word, b'"') | find_byte(word, b'\\');
        if hits == 0 {
            at += 8;
            continue;
        }
        at += hits.trailing_zeros() as usize / 8;
        if text[at] == b'"' {
            return at + 1;
        }
        at += 2;
    }

    while at < text.len() {
        match text[at] {
            b'"' => return at + 1,
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
    text.len()
}

/// Returns the offset after the token that begins at `at`.
#[inline]
pub(super) fn end(text: &[u8], at: usize) -> usize {
    match text[at] {
        b'[' | b']' | b'{' | b'}' | b',' => at + 1,
        b'"' => {
            let end = string_end(text, at);
            end + usize::from(text.get(end) == Some(&b':'))
        }
        _ => {
            let mut end = at + 1;
            while end < text.len() && !matches!(text[end], b',' | b']' | b'}') {
                end += 1;
            }
            end
        }
    }
}

/// Returns the offset of the next bracket at or after the token boundary `at`, or `text.len()` if there is none.
#[inline]
pub(super) fn next_bracket(text: &[u8], mut at: usize) -> usize {
    while at < text.len() && !matches!(text[at], b'[' | b'{' | b']' | b'}') {
        at = if text[at] == b'"' { string_end(text, at) } else { at + 1 };
    }
    at
}

/// Iterates over the tokens in `text`.
pub(super) fn all(mut text: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        if text.is_empty() {
            return None;
        }
        text.split_off(..end(text, 0))
    })
}

/// Returns whether a value that starts with byte `first` is an array or object.
pub(super) fn is_container(first: u8) -> bool {
    matches!(first, b'[' | b'{')
}

/// Returns the length of the first value in `text`.
fn value_len(text: &[u8]) -> usize {
    let mut len = 0;
    let mut depth = 0;
    for token in all(text) {
        len += token.len();
        match token[0] {
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth -= 1,
            _ => {}
        }
        if depth <= 0 {
            break;
        }
    }
    len
}

/// Iterates over a container's `(name, value)` pairs. Names include the colon, and are empty for array elements.
pub(super) fn entries(container: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let is_object = container.starts_with(b"{");
    let mut rest = container.get(1..container.len().saturating_sub(1)).unwrap_or_default();
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let name = rest.split_off(..if is_object { end(rest, 0) } else { 0 })?;
        let value = rest.split_off(..value_len(rest))?;
        rest.split_off_first();
        Some((name, value))
    })
}

/// Strips the quotes from a string or name token and decodes its escapes.
pub(super) fn unquote(token: &[u8]) -> Cow<'_, [u8]> {
    let quoted = token.strip_suffix(b":").unwrap_or(token);
    if quoted.contains(&b'\\') {
        return serde_json::from_slice::<String>(quoted).unwrap_or_default().into_bytes().into();
    }
    quoted.get(1..quoted.len().saturating_sub(1)).unwrap_or_default().into()
}

/// Appends a scalar as JSON text.
pub(super) fn put(out: &mut Vec<u8>, scalar: &(impl serde::Serialize + ?Sized)) {
    serde_json::to_writer(out, scalar).expect("serializing a scalar to a vector cannot fail");
}

/// A parsed JSON number.
#[derive(Clone, Copy, Debug)]
pub(super) enum Number {
    /// An integer that fits in an `i64` or a `u64`.
    Integer(i128),
    Float(f64),
}

impl Number {
    /// Parses a token, or returns `None` if it is not a number.
    pub(super) fn of(token: &[u8]) -> Option<Number> {
        if !matches!(token.first(), Some(b'-' | b'0'..=b'9')) {
            return None;
        }
        let digits = std::str::from_utf8(token).ok()?;
        match digits.parse() {
            Ok(integer) => Some(Number::Integer(integer)),
            Err(_) => digits.parse().ok().map(Number::Float),
        }
    }

    pub(super) fn to_f64(self) -> f64 {
        match self {
            Number::Integer(integer) => integer as f64,
            Number::Float(float) => float,
        }
    }

    pub(super) fn to_i64(self) -> Option<i64> {
        match self {
            Number::Integer(integer) => integer.try_into().ok(),
            Number::Float(_) => None,
        }
    }
}

/// Compares two scalars as a filter does. Returns `None` if their types differ.
pub(super) fn order(left: &[u8], right: &[u8]) -> Option<Ordering> {
    match (left.first()?, right.first()?) {
        (b'"', b'"') => Some(unquote(left).cmp(&unquote(right))),
        // `false` also sorts before `true` as text.
        (b't' | b'f', b't' | b'f') | (b'n', b'n') => Some(left.cmp(right)),
        _ => match (Number::of(left)?, Number::of(right)?) {
            // Compare integers exactly, since distinct 64-bit values can round to the same `f64`.
            (Number::Integer(left), Number::Integer(right)) => Some(left.cmp(&right)),
            (left, right) => left.to_f64().partial_cmp(&right.to_f64()),
        },
    }
}

/// Returns whether two values are equal, ignoring member order. An integer never equals a float. Adds the number of
/// bytes read to `scanned`.
pub(super) fn equal(left: &[u8], right: &[u8], scanned: &mut usize) -> bool {
    if left == right {
        return true;
    }
    match (left, right) {
        ([b'[', ..], [b'[', ..]) | ([b'{', ..], [b'{', ..]) => {
            *scanned += left.len() + right.len();
            let [left, right] = [left, right].map(|container| {
                let mut entries: Vec<_> = entries(container).collect();
                // The sort is stable, so array elements keep their order.
                entries.sort_by_key(|(name, _)| *name);
                entries
            });
            let mut pairs = left.iter().zip(&right);
            left.len() == right.len() && pairs.all(|(left, right)| left.0 == right.0 && equal(left.1, right.1, scanned))
        }
        (b"0.0", b"-0.0") | (b"-0.0", b"0.0") => true,
        _ => false,
    }
}
