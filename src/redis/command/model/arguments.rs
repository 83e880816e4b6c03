//! Parses the arguments that commands of several types have in common: options, counts and indexes.

use super::failure::Failure;
use super::number::{at_least, integer, negatable};

/// A cursor over a request's remaining arguments.
pub(in crate::command) struct Arguments<'r, 'a>(pub(in crate::command) &'r [&'a [u8]]);

impl<'r, 'a> Arguments<'r, 'a> {
    /// Takes the next argument, if there is one.
    pub(in crate::command) fn word(&mut self) -> Option<&'a [u8]> {
        self.0.split_off_first().copied()
    }

    /// Takes an option's value, or returns a syntax error if it is missing.
    pub(in crate::command) fn value(&mut self) -> Result<&'a [u8], Failure> {
        self.word().ok_or(Failure::SYNTAX)
    }

    /// Takes `count` arguments, if that many remain.
    pub(in crate::command) fn take(&mut self, count: u64) -> Option<&'r [&'a [u8]]> {
        self.0.split_off(..usize::try_from(count).ok()?)
    }

    /// Parses the value of a scan's `COUNT` option.
    pub(in crate::command) fn scan_count(&mut self) -> Result<i64, Failure> {
        Some(integer(self.value()?)?).filter(|&count| count > 0).ok_or(Failure::SYNTAX)
    }

    /// Takes the offset and the count after `LIMIT`.
    pub(in crate::command) fn limit(&mut self) -> Result<(i64, i64), Failure> {
        let offset = self.value()?;
        let count = self.value()?;
        Ok((integer(offset)?, integer(count)?))
    }
}

/// A request for `LMPOP` or `ZMPOP`.
pub(in crate::command) struct MultiPop<'r, 'a, End> {
    pub(in crate::command) keys: &'r [&'a [u8]],
    pub(in crate::command) end: End,
    pub(in crate::command) count: u64,
}

impl<'r, 'a, End> MultiPop<'r, 'a, End> {
    /// Parses `numkeys key.. end [COUNT count]`. `ends` maps the two accepted keywords to their values.
    pub(in crate::command) fn parse(args: &'r [&'a [u8]], ends: [(&str, End); 2]) -> Result<Self, Failure> {
        let mut rest = Arguments(&args[1..]);
        let keys = rest.take(at_least(args[0], 1, "ERR numkeys should be greater than 0")?).ok_or(Failure::SYNTAX)?;
        let word = rest.value()?;
        let (_, end) =
            ends.into_iter().find(|end| word.eq_ignore_ascii_case(end.0.as_bytes())).ok_or(Failure::SYNTAX)?;
        let count = match rest.word() {
            None => 1,
            Some(name) if name.eq_ignore_ascii_case(b"count") => {
                at_least(rest.value()?, 1, "ERR count should be greater than 0")?
            }
            Some(_) => return Err(Failure::SYNTAX),
        };
        if rest.0.is_empty() { Ok(MultiPop { keys, end, count }) } else { Err(Failure::SYNTAX) }
    }
}

/// Parses the optional count argument for a single-key pop.
#[inline]
pub(in crate::command) fn pop_count(args: &[&[u8]]) -> Result<Option<u64>, Failure> {
    match args {
        [] => Ok(None),
        [count] => at_least(count, 0, "ERR value is out of range, must be positive").map(Some),
        _ => Err(Failure::SYNTAX),
    }
}

/// Parses `[count [option]]` for a random sampling command. A negative count allows duplicates, and the option requests
/// values.
pub(in crate::command) fn draw_count(args: &[&[u8]], option: &[u8]) -> Result<(Option<i64>, bool), Failure> {
    let [count, rest @ ..] = args else { return Ok((None, false)) };
    let count = negatable(count)?;
    let with_values = match rest {
        [] => false,
        [word] if word.eq_ignore_ascii_case(option) => true,
        _ => return Err(Failure::SYNTAX),
    };
    if with_values && count.unsigned_abs() > i64::MAX as u64 / 2 {
        return Err(Failure::Text("ERR value is out of range"));
    }
    Ok((Some(count), with_values))
}

/// Resolves an index that counts from the end if negative. Returns `None` if it falls before the first element.
pub(in crate::command) fn from_start(index: i64, len: u64) -> Option<u64> {
    if index < 0 { len.checked_sub(index.unsigned_abs()) } else { Some(index as u64) }
}

/// Clamps the inclusive range `start..=stop` to `len` elements. Returns half-open bounds, or `None` if it is empty.
pub(in crate::command) fn within(start: i64, stop: i64, len: u64) -> Option<(u64, u64)> {
    let from = from_start(start, len).unwrap_or(0);
    let to = from_start(stop, len)?.saturating_add(1).min(len);
    (from < to).then_some((from, to))
}
