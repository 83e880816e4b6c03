//! [`Matcher`]: Lua 5.1's pattern matching, with a bounded depth and a way to interrupt it.
//!
//! Lua's own matcher recurses without a limit, which overflows the stack, and runs no hook, so `SCRIPT KILL` could not
//! end a pattern that backtracks for hours.
//!
//! **Invariant:** results and error messages are those of Lua's matcher. **Checked by**
//! `pattern_functions_agree_with_lua`.
//!
//! **Limits:** 32 captures, and 1,000 repetitions and captures on the path to one match.
//!
//! Source: section 5.4.1 of the Lua 5.1 reference manual.

use super::vm::ENDED;

const CAPTURES_MAX: usize = 32;
const DEPTH_MAX: u32 = 1000;
/// The number of steps between two checks for an interruption.
const STEPS_PER_CHECK: usize = 1 << 16;
const INVALID_CAPTURE: &str = "invalid capture index";

/// The error is the message to raise.
pub(super) type Matched<T> = Result<T, &'static str>;

/// A part of the subject that a pattern has captured.
#[derive(Clone, Copy)]
pub(super) enum Capture<'a> {
    Text(&'a [u8]),
    /// The offset at which `()` has matched.
    Position(usize),
}

#[derive(Clone, Copy)]
enum Slot<'a> {
    /// A capture that begins at this offset and has not ended yet.
    Open(usize),
    Closed(Capture<'a>),
}

/// The offsets of a match in the subject.
#[derive(Clone, Copy)]
pub(super) struct Span {
    pub(super) start: usize,
    pub(super) end: usize,
}

/// Matches one pattern against one subject. It owns nothing, so a Lua error may skip its frame.
pub(super) struct Matcher<'a> {
    subject: &'a [u8],
    pattern: &'a [u8],
    is_anchored: bool,
    slots: [Slot<'a>; CAPTURES_MAX],
    slot_count: usize,
    steps: usize,
    is_interrupted: &'a dyn Fn() -> bool,
}

/// Returns the part of `pattern` that Lua reads, which ends at the first zero byte.
pub(super) fn until_zero(pattern: &[u8]) -> &[u8] {
    &pattern[..memchr::memchr(0, pattern).unwrap_or(pattern.len())]
}

impl<'a> Matcher<'a> {
    /// Creates a matcher. A leading `^` is an ordinary character unless `may_anchor` is set.
    pub(super) fn new(
        subject: &'a [u8],
        pattern: &'a [u8],
        may_anchor: bool,
        is_interrupted: &'a dyn Fn() -> bool,
    ) -> Matcher<'a> {
        let is_anchored = may_anchor && pattern.starts_with(b"^");
        let pattern = until_zero(&pattern[usize::from(is_anchored)..]);
        let slots = [Slot::Open(0); CAPTURES_MAX];
        Matcher { subject, pattern, is_anchored, slots, slot_count: 0, steps: 0, is_interrupted }
    }

    pub(super) fn is_anchored(&self) -> bool {
        self.is_anchored
    }

    /// Finds the first match that starts at or after the offset `from`.
    pub(super) fn find(&mut self, from: usize) -> Matched<Option<Span>> {
        for start in from..=self.subject.len() {
            self.slot_count = 0;
            if let Some(end) = self.match_rest(start, self.pattern, 0)? {
                return Ok(Some(Span { start, end }));
            }
            if self.is_anchored {
                break;
            }
        }
        Ok(None)
    }

    /// Returns the number of captures in the last match.
    pub(super) fn capture_count(&self) -> usize {
        self.slot_count
    }

    /// Returns a capture of the last match, `whole`. Without captures, the match itself is the first one.
    pub(super) fn capture(&self, index: usize, whole: Span) -> Matched<Capture<'a>> {
        match self.slots[..self.slot_count].get(index) {
            Some(Slot::Closed(capture)) => Ok(*capture),
            Some(Slot::Open(_)) => Err("unfinished capture"),
            None if index == 0 => Ok(Capture::Text(&self.subject[whole.start..whole.end])),
            None => Err(INVALID_CAPTURE),
        }
    }

    #[inline]
    fn spend(&mut self, steps: usize) -> Matched<()> {
        self.steps += steps;
        if self.steps < STEPS_PER_CHECK {
            return Ok(());
        }
        self.steps = 0;
        if (self.is_interrupted)() { Err(ENDED) } else { Ok(()) }
    }

    /// Matches the rest of the pattern at the offset `at`, and returns where the match ends.
    fn match_rest(&mut self, mut at: usize, mut pattern: &[u8], depth: u32) -> Matched<Option<usize>> {
        if depth > DEPTH_MAX {
            return Err("pattern too complex");
        }

        loop {
            let (next, rest) = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.subject.len()).then_some(at)),
                [b'(', b')', rest @ ..] => return self.open(Slot::Closed(Capture::Position(at)), at, rest, depth),
                [b'(', rest @ ..] => return self.open(Slot::Open(at), at, rest, depth),
                [b')', rest @ ..] => return self.close(at, rest, depth),
                [b'%', b'b', open, close, rest @ ..] => (self.balanced(at, *open, *close)?, rest),
                [b'%', b'b', ..] => return Err("unbalanced pattern"),
                [b'%', b'f', rest @ ..] => {
                    let (set, rest) = split_frontier(rest)?;
                    (self.is_frontier(at, set)?.then_some(at), rest)
                }
                [b'%', digit @ b'0'..=b'9', rest @ ..] => (self.repeated_capture(at, *digit)?, rest),
                _ => {
                    let (class, rest) = split_class(pattern)?;
                    match rest {
                        [b'*', rest @ ..] => return self.repeat_greedily(at, class, 0, rest, depth),
                        [b'+', rest @ ..] => return self.repeat_greedily(at, class, 1, rest, depth),
                        [b'-', rest @ ..] => return self.repeat_lazily(at, class, rest, depth),
                        [b'?', rest @ ..] => {
                            if self.is_in_class(at, class)?
                                && let Some(end) = self.match_rest(at + 1, rest, depth + 1)?
                            {
                                return Ok(Some(end));
                            }
                            (Some(at), rest)
                        }
                        _ => (self.is_in_class(at, class)?.then_some(at + 1), rest),
                    }
                }
            };

            let Some(next) = next else { return Ok(None) };
            at = next;
            pattern = rest;
        }
    }

    #[inline]
    fn is_in_class(&mut self, at: usize, class: &[u8]) -> Matched<bool> {
        self.spend(class.len())?;
        Ok(self.subject.get(at).is_some_and(|byte| class_has(class, *byte)))
    }

    fn repeat_greedily(
        &mut self,
        at: usize,
        class: &[u8],
        min: usize,
        rest: &[u8],
        depth: u32,
    ) -> Matched<Option<usize>> {
        let mut end = at;
        while self.is_in_class(end, class)? {
            end += 1;
        }
        for next in (at + min..=end).rev() {
            if let Some(end) = self.match_rest(next, rest, depth + 1)? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    fn repeat_lazily(&mut self, mut at: usize, class: &[u8], rest: &[u8], depth: u32) -> Matched<Option<usize>> {
        loop {
            let end = self.match_rest(at, rest, depth + 1)?;
            if end.is_some() || !self.is_in_class(at, class)? {
                return Ok(end);
            }
            at += 1;
        }
    }

    fn open(&mut self, slot: Slot<'a>, at: usize, rest: &[u8], depth: u32) -> Matched<Option<usize>> {
        *self.slots.get_mut(self.slot_count).ok_or("too many captures")? = slot;
        self.slot_count += 1;
        let end = self.match_rest(at, rest, depth + 1)?;
        self.slot_count -= usize::from(end.is_none());
        Ok(end)
    }

    fn close(&mut self, at: usize, rest: &[u8], depth: u32) -> Matched<Option<usize>> {
        let innermost = (0..self.slot_count).rev().find_map(|index| match self.slots[index] {
            Slot::Open(start) => Some((index, start)),
            Slot::Closed(_) => None,
        });
        let (index, start) = innermost.ok_or("invalid pattern capture")?;

        self.slots[index] = Slot::Closed(Capture::Text(&self.subject[start..at]));
        let end = self.match_rest(at, rest, depth + 1)?;
        if end.is_none() {
            self.slots[index] = Slot::Open(start);
        }
        Ok(end)
    }

    /// Matches `%b`, and returns the offset after the byte that balances the one at `at`.
    fn balanced(&mut self, at: usize, open: u8, close: u8) -> Matched<Option<usize>> {
        self.spend(1)?;
        if self.subject.get(at) != Some(&open) {
            return Ok(None);
        }

        let mut unclosed = 1_usize;
        for next in at + 1..self.subject.len() {
            self.spend(1)?;
            match self.subject[next] {
                byte if byte == close && unclosed == 1 => return Ok(Some(next + 1)),
                byte if byte == close => unclosed -= 1,
                byte if byte == open => unclosed += 1,
                _ => {}
            }
        }
        Ok(None)
    }

    /// Matches `%f`. The subject counts as having a zero byte at either end.
    fn is_frontier(&mut self, at: usize, set: &[u8]) -> Matched<bool> {
        self.spend(set.len())?;
        let before = at.checked_sub(1).map_or(0, |before| self.subject[before]);
        let here = self.subject.get(at).copied().unwrap_or(0);
        Ok(!class_has(set, before) && class_has(set, here))
    }

    /// Matches `%1` to `%9`.
    fn repeated_capture(&mut self, at: usize, digit: u8) -> Matched<Option<usize>> {
        let slot = digit.checked_sub(b'1').and_then(|index| self.slots[..self.slot_count].get(usize::from(index)));
        let text = match slot {
            None | Some(Slot::Open(_)) => return Err(INVALID_CAPTURE),
            Some(Slot::Closed(Capture::Position(_))) => return Ok(None),
            Some(Slot::Closed(Capture::Text(text))) => *text,
        };
        self.spend(text.len() + 1)?;
        Ok(self.subject[at..].starts_with(text).then_some(at + text.len()))
    }
}

fn split_frontier(pattern: &[u8]) -> Matched<(&[u8], &[u8])> {
    if pattern.starts_with(b"[") { split_class(pattern) } else { Err("missing '[' after '%f' in pattern") }
}

/// Splits off the item that matches one byte: a literal, `.`, an escape or a set.
#[inline]
fn split_class(pattern: &[u8]) -> Matched<(&[u8], &[u8])> {
    let len = match pattern {
        [b'%'] => return Err("malformed pattern (ends with '%')"),
        [b'%', ..] => 2,
        [b'[', ..] => set_len(pattern).ok_or("malformed pattern (missing ']')")?,
        _ => 1,
    };
    Ok(pattern.split_at(len))
}

/// Returns the length of the set at the start of `pattern`. Its first member may be `]`.
fn set_len(pattern: &[u8]) -> Option<usize> {
    let mut at = if pattern.starts_with(b"[^") { 2 } else { 1 };
    loop {
        at += if *pattern.get(at)? == b'%' { 2 } else { 1 };
        if *pattern.get(at)? == b']' {
            return Some(at + 1);
        }
    }
}

#[inline]
fn class_has(class: &[u8], byte: u8) -> bool {
    match class {
        [b'.'] => true,
        [b'%', name] => escape_has(*name, byte),
        [b'[', b'^', members @ .., b']'] => !set_has(members, byte),
        [b'[', members @ .., b']'] => set_has(members, byte),
        _ => class[0] == byte,
    }
}

fn set_has(mut members: &[u8], byte: u8) -> bool {
    loop {
        let is_member;
        (is_member, members) = match members {
            [] => return false,
            // A range has consumed the first of two percent signs, so this one escapes the bracket.
            [b'%'] => return byte == b']',
            [b'%', name, rest @ ..] => (escape_has(*name, byte), rest),
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [member, rest @ ..] => (*member == byte, rest),
        };
        if is_member {
            return true;
        }
    }
}

/// Tests a class such as `%d`, its complement `%D`, or an escaped literal.
fn escape_has(name: u8, byte: u8) -> bool {
    let is_member = match name.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b'\t'..=b'\r' | b' '),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return name == byte,
    };
    is_member == name.is_ascii_lowercase()
}
