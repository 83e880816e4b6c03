//! Replacements for the functions of Lua's standard library that a script could use to crash or stall the server.
//!
//! Lua's `unpack` overflows an integer in its range check (CVE-2025-46817), its `table.insert` may shift two billion
//! absent elements, and its pattern functions use a matcher that [has no limits](super::pattern). A native function
//! cannot call back into Lua, so `prelude.lua` builds `gmatch`, and `gsub` with a function or a table, on top of `scan`.

use std::ffi::c_int;
use std::io::Write as _;
use std::sync::atomic::Ordering;

use super::native::{Call, Native, Outcome, bad_argument};
use super::pattern::{Capture, Matcher, Span, until_zero};
use super::stack::Item;
use super::vm::ENDED;

pub(super) const FUNCTIONS: &[Native] = &[
    ("unpack", unpack),
    ("insert", insert),
    ("find", find),
    ("match", first_match),
    ("gmatch", gmatch),
    ("gsub", gsub),
    ("scan", scan),
    ("is_interrupted", is_interrupted),
];

/// The number of elements that `insert` moves between two checks for an interruption.
const MOVES_PER_CHECK: c_int = 1 << 12;
/// A pattern without these bytes is a plain string.
const SPECIAL_BYTES: &[u8] = b"^$*+?.([%-";

fn wrong_type(call: &Call<'_>, at: c_int, wanted: &str) -> String {
    let got = if at <= call.arguments { call.type_name(at) } else { "no value" };
    bad_argument(at, call.name, &format!("{wanted} expected, got {got}"))
}

/// Returns the subject and the pattern.
fn operands<'c>(call: &mut Call<'c>) -> Outcome<(&'c [u8], &'c [u8])> {
    let mut text = |at| call.text(at).map_err(|_| wrong_type(call, at, "string"));
    Ok((text(1)?, text(2)?))
}

/// Returns an integer argument, or `None` if it is missing or nil.
fn optional_integer(call: &Call<'_>, at: c_int) -> Outcome<Option<i64>> {
    if at > call.arguments || matches!(call.get(at), Item::Nil) {
        return Ok(None);
    }
    Ok(Some(call.number(at)? as i64))
}

fn is_true(call: &Call<'_>, at: c_int) -> bool {
    at <= call.arguments && !matches!(call.get(at), Item::Nil | Item::Boolean(false))
}

/// Returns the offset in `subject` at which a search begins. A negative argument counts from the end.
fn start_offset(call: &Call<'_>, subject: &[u8]) -> Outcome<usize> {
    let len = subject.len() as i64;
    let position = optional_integer(call, 3)?.unwrap_or(1);
    let offset = if position < 0 { position + len } else { position - 1 };
    Ok(offset.clamp(0, len) as usize)
}

/// Pushes the first argument, which must be a table, and returns its length.
fn push_list(call: &mut Call<'_>) -> Outcome<i64> {
    if call.arguments == 0 || !matches!(call.get(1), Item::Table) {
        return Err(wrong_type(call, 1, "table"));
    }
    call.push_copy(1);
    Ok(call.table_len() as i64)
}

fn is_interrupted(call: &mut Call<'_>) -> Outcome {
    let is_interrupted = (call.is_interrupted)();
    call.push_boolean(is_interrupted);
    Ok(())
}

fn insert(call: &mut Call<'_>) -> Outcome {
    let end = (push_list(call)? + 1) as c_int;
    let (position, value) = match call.arguments {
        2 => (end, 2),
        3 => (call.number(2)? as i64 as c_int, 3),
        _ => return Err("wrong number of arguments to 'insert'".to_owned()),
    };

    // Like `rawset`, this would get past the metatable of a read-only table.
    if call.has_meta_flag(c"__newindex") {
        call.control.is_tainted.store(true, Ordering::Relaxed);
    }

    for from in (position..end).rev() {
        if from % MOVES_PER_CHECK == 0 && (call.is_interrupted)() {
            return Err(ENDED.to_owned());
        }
        call.element(1, from);
        call.set_element(from + 1);
    }
    call.push_copy(value);
    call.set_element(position);
    call.pop();
    Ok(())
}

fn unpack(call: &mut Call<'_>) -> Outcome {
    let len = push_list(call)?;
    call.pop();

    // Lua truncates both bounds to 32 bits.
    let first = optional_integer(call, 2)?.unwrap_or(1) as c_int;
    let last = optional_integer(call, 3)?.unwrap_or(len) as c_int;
    let count = (i64::from(last) - i64::from(first) + 1).max(0);
    if !c_int::try_from(count).is_ok_and(|count| call.try_reserve(count)) {
        return Err("too many results to unpack".to_owned());
    }

    for number in first..=last {
        call.element(1, number);
    }
    Ok(())
}

/// Pushes the first `count` captures of the match `whole`. If the pattern has none, the match itself is the first.
fn push_captures(call: &mut Call<'_>, matcher: &Matcher<'_>, whole: Span, count: usize) -> Outcome {
    if !call.try_reserve(count as c_int) {
        return Err("stack overflow (too many captures)".to_owned());
    }

    for index in 0..count {
        match matcher.capture(index, whole)? {
            Capture::Text(text) => call.push_text(text),
            Capture::Position(offset) => call.push_number(offset as f64 + 1.0),
        }
    }
    Ok(())
}

/// Pushes the positions of the first and last byte of a match.
fn push_span(call: &mut Call<'_>, span: Span) {
    call.push_number(span.start as f64 + 1.0);
    call.push_number(span.end as f64);
}

fn find(call: &mut Call<'_>) -> Outcome {
    let (subject, pattern) = operands(call)?;
    let from = start_offset(call, subject)?;

    if is_true(call, 4) || !until_zero(pattern).iter().any(|byte| SPECIAL_BYTES.contains(byte)) {
        match memchr::memmem::find(&subject[from..], pattern) {
            Some(at) => push_span(call, Span { start: from + at, end: from + at + pattern.len() }),
            None => call.push_nil(),
        }
        return Ok(());
    }

    let mut matcher = Matcher::new(subject, pattern, true, call.is_interrupted);
    let Some(span) = matcher.find(from)? else {
        call.push_nil();
        return Ok(());
    };
    push_span(call, span);
    push_captures(call, &matcher, span, matcher.capture_count())
}

fn first_match(call: &mut Call<'_>) -> Outcome {
    let (subject, pattern) = operands(call)?;
    let mut matcher = Matcher::new(subject, pattern, true, call.is_interrupted);
    let Some(span) = matcher.find(start_offset(call, subject)?)? else {
        call.push_nil();
        return Ok(());
    };
    push_captures(call, &matcher, span, matcher.capture_count().max(1))
}

/// Checks the arguments of `gmatch`, and returns them as strings.
fn gmatch(call: &mut Call<'_>) -> Outcome {
    operands(call)?;
    call.push_copy(1);
    call.push_copy(2);
    Ok(())
}

/// Takes a subject, a pattern, a position, whether `^` anchors, and whether only the first capture is wanted. Returns
/// the positions and captures of the next match.
fn scan(call: &mut Call<'_>) -> Outcome {
    let (subject, pattern) = operands(call)?;
    let mut matcher = Matcher::new(subject, pattern, is_true(call, 4), call.is_interrupted);
    let Some(span) = matcher.find(call.number(3)? as usize - 1)? else { return Ok(()) };
    let count = if is_true(call, 5) { 1 } else { matcher.capture_count().max(1) };
    push_span(call, span);
    push_captures(call, &matcher, span, count)
}

/// Replaces matches with a template. For a function or a table, returns nil and the maximum number of replacements.
fn gsub(call: &mut Call<'_>) -> Outcome {
    let (subject, pattern) = operands(call)?;
    let count_max = optional_integer(call, 4)?.map_or(subject.len() as i64 + 1, |count| i64::from(count as c_int));
    if call.arguments >= 3 && matches!(call.type_name(3), "function" | "table") {
        call.push_nil();
        call.push_number(count_max as f64);
        return Ok(());
    }
    let template = call.text(3).map_err(|_| bad_argument(3, call.name, "string/function/table expected"))?;

    let mut matcher = Matcher::new(subject, pattern, true, call.is_interrupted);
    let mut copied = 0;
    let mut from = 0;
    let mut count = 0;
    while count < count_max
        && let Some(span) = matcher.find(from)?
    {
        call.buffer.extend_from_slice(&subject[copied..span.start]);
        expand(call, template, &matcher, subject, span)?;
        count += 1;
        copied = span.end;
        from = span.end.max(span.start + 1);
        if matcher.is_anchored() {
            break;
        }
    }

    call.buffer.extend_from_slice(&subject[copied..]);
    call.push_buffer();
    call.push_number(count as f64);
    Ok(())
}

/// Appends `template` to the buffer, with `%0` to `%9` replaced by the match and its captures.
fn expand(call: &mut Call<'_>, template: &[u8], matcher: &Matcher<'_>, subject: &[u8], span: Span) -> Outcome {
    let mut bytes = template.iter().copied();
    while let Some(byte) = bytes.next() {
        match (byte == b'%').then(|| bytes.next().unwrap_or(0)) {
            None => call.buffer.push(byte),
            Some(b'0') => call.buffer.extend_from_slice(&subject[span.start..span.end]),
            Some(digit @ b'1'..=b'9') => match matcher.capture(usize::from(digit - b'1'), span)? {
                Capture::Text(text) => call.buffer.extend_from_slice(text),
                Capture::Position(offset) => write!(call.buffer, "{}", offset + 1).expect("a vector accepts any write"),
            },
            Some(escaped) => call.buffer.push(escaped),
        }
        call.limit.check(call.buffer)?;
    }
    Ok(())
}
