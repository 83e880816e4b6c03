//! Validates and compacts client JSON, and pretty-prints replies.
//!
//! The parser copies tokens to its output without building a tree, so it needs about as much memory as the text.
//! `serde_json` is used only to format escapes and floats, because its parser rounds floats correctly only with a Cargo
//! feature that would affect the user's whole application.
//!
//! **Invariant:** in compact text, every string and number is in canonical form, and objects have no duplicate names.
//! **Checked by** `compact_normalizes_and_deduplicates`.

use super::token;
use crate::command::db::Use;
use crate::command::{Ctx, Failure, Outcome};
use serde::de::IgnoredAny;
use std::ops::Range;

pub(super) const DEPTH_MAX: usize = 128;
pub(super) const VALUES_MAX: usize = 10_000_000;
pub(super) const BYTES_MAX: usize = if cfg!(test) { 1 << 20 } else { 256 << 20 };
/// An integer literal of at most this length always fits in 64 bits.
const SHORT_INTEGER_BYTES: usize = 18;

/// Valid JSON in compact form.
pub(super) struct Compact {
    pub(super) text: Vec<u8>,
    /// The number of values, counting an empty array or object twice.
    values: usize,
    /// The maximum nesting depth.
    pub(super) depth: usize,
}

impl Compact {
    /// Charges `copies` copies of the text to the memory budget. Fails if that exceeds the budget or a size limit.
    pub(super) fn reserve(&self, ctx: &Ctx<'_>, copies: usize) -> Outcome {
        let bytes = self.text.len().saturating_mul(copies);
        check_size(bytes, self.values.saturating_mul(copies))?;
        // The memory engine needs no write batch, and has no per-command limit.
        let (purpose, bytes) = if ctx.is_in_place() { (Use::Scratch, 9 * bytes / 4) } else { (Use::Element, bytes) };
        ctx.reserve(purpose, bytes)?.keep();
        Ok(())
    }
}

/// Fails if a document or a reply of this size exceeds a limit.
#[inline]
pub(super) fn check_size(bytes: usize, values: usize) -> Outcome {
    if bytes <= BYTES_MAX && values <= VALUES_MAX {
        return Ok(());
    }
    Err(Failure::Message(format!(
        "ERR a JSON document or reply may have at most {BYTES_MAX} bytes and {VALUES_MAX} values: use several keys, or a narrower path"
    )))
}

/// Fails if an import holds more than `bytes_max` of a document in memory.
pub(super) fn check_held(bytes: usize, bytes_max: Option<usize>) -> Outcome {
    match bytes_max {
        Some(bytes_max) if bytes > bytes_max => Err(Failure::Message(format!(
            "OOM loading a JSON document would hold more than {bytes_max} bytes of it in memory: raise the memory \
             limit to four times the document's size"
        ))),
        _ => Ok(()),
    }
}

/// Fails if `depth` exceeds the nesting limit.
pub(super) fn check_depth(depth: usize) -> Outcome {
    if depth <= DEPTH_MAX {
        return Ok(());
    }
    Err(Failure::Message(format!("ERR recursion limit exceeded: a JSON document may have at most {DEPTH_MAX} levels")))
}

/// Validates and compacts JSON text. A duplicate member name keeps its first position and its last value.
pub(super) fn compact(json: &[u8]) -> Result<Compact, Failure> {
    check_size(json.len(), 0)?;
    // Floats may grow. The spare quarter also lets the write batch of a long document reuse this memory.
    compact_onto(Vec::with_capacity(json.len() + json.len() / 4), json)
}

/// Like [`compact`], but appends to `text`.
#[inline]
pub(super) fn compact_onto(text: Vec<u8>, json: &[u8]) -> Result<Compact, Failure> {
    let json = std::str::from_utf8(json)
        .map_err(|error| Failure::Message(format!("ERR invalid JSON: no UTF-8 at byte {}", error.valid_up_to())))?;

    let out = Compact { text, values: 1, depth: 0 };
    let mut parser = Parser { json, at: 0, out, members: Vec::new() };
    parser.value(0)?;
    if parser.peek().is_some() {
        return Err(parser.invalid("trailing characters"));
    }

    check_size(parser.out.text.len(), parser.out.values)?;
    Ok(parser.out)
}

/// An object member's byte offsets in the output.
#[derive(Clone, Copy)]
struct MemberOffsets {
    name: u32,
    value: u32,
    end: u32,
}

impl MemberOffsets {
    fn name(self) -> Range<usize> {
        self.name as usize..self.value as usize
    }

    fn value(self) -> Range<usize> {
        self.value as usize..self.end as usize
    }
}

struct Parser<'j> {
    json: &'j str,
    at: usize,
    out: Compact,
    /// Stack of members parsed so far in objects that are still open.
    members: Vec<MemberOffsets>,
}

impl Parser<'_> {
    /// Builds a syntax error. Clients expect `serde_json`'s messages, so `reason` is used only if it finds no error.
    #[cold]
    fn invalid(&self, reason: &str) -> Failure {
        let reason = match serde_json::from_str::<IgnoredAny>(self.json) {
            Err(error) => error.to_string(),
            Ok(_) => format!("{reason} at byte {}", self.at),
        };
        Failure::Message(format!("ERR invalid JSON: {reason}"))
    }

    fn byte(&self) -> Option<u8> {
        self.json.as_bytes().get(self.at).copied()
    }

    /// Skips white space, and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        while matches!(self.byte(), Some(b' ' | b'\n' | b'\r' | b'\t')) {
            self.at += 1;
        }
        self.byte()
    }

    /// If the next non-whitespace byte is `expected`, copies it to the output and returns `true`.
    fn eat(&mut self, expected: u8) -> bool {
        let matched = self.peek() == Some(expected);
        if matched {
            self.at += 1;
            self.out.text.push(expected);
        }
        matched
    }

    /// Copies a value nested inside `depth` arrays and objects.
    fn value(&mut self, depth: usize) -> Outcome {
        match self.peek() {
            Some(b'[') => self.container(*b"[]", depth + 1),
            Some(b'{') => self.container(*b"{}", depth + 1),
            Some(b'"') => self.string(),
            Some(b'-' | b'0'..=b'9') => self.number(),
            _ => {
                let rest = &self.json.as_bytes()[self.at..];
                let word = ["true", "false", "null"].into_iter().find(|word| rest.starts_with(word.as_bytes()));
                let word = word.ok_or_else(|| self.invalid("expected value"))?;
                self.at += word.len();
                self.out.text.extend_from_slice(word.as_bytes());
                Ok(())
            }
        }
    }

    fn container(&mut self, [open, close]: [u8; 2], depth: usize) -> Outcome {
        check_depth(depth)?;
        self.out.depth = self.out.depth.max(depth);
        self.out.values += 1;
        self.eat(open);
        if self.eat(close) {
            return Ok(());
        }

        let first_member = self.members.len();
        loop {
            if open == b'{' {
                self.member(depth)?;
            } else {
                self.value(depth)?;
            }
            if !self.eat(b',') {
                break;
            }
            self.out.values += 1;
            check_size(self.out.text.len(), self.out.values)?;
        }

        self.finish_object(first_member);

        if self.eat(close) { Ok(()) } else { Err(self.invalid("expected a comma or a bracket")) }
    }

    fn member(&mut self, depth: usize) -> Outcome {
        let name = self.out.text.len() as u32;
        if self.peek() != Some(b'"') {
            return Err(self.invalid("key must be a string"));
        }

        self.string()?;
        if !self.eat(b':') {
            return Err(self.invalid("expected a colon"));
        }

        let value = self.out.text.len() as u32;
        self.value(depth)?;
        self.members.push(MemberOffsets { name, value, end: self.out.text.len() as u32 });
        Ok(())
    }

    /// Finishes the object whose members are `self.members[first..]`, removing any duplicate names.
    fn finish_object(&mut self, first: usize) {
        let text = &mut self.out.text;
        let members = &mut self.members[first..];
        let Some(start) = members.first().map(|member| member.name as usize) else { return };

        // Compare lengths first, because that is cheap and most names differ in length.
        members.sort_unstable_by_key(|member| (member.name().len(), &text[member.name()], member.name));
        let same_name = |a: &MemberOffsets, b: &MemberOffsets| text[a.name()] == text[b.name()];
        if members.windows(2).any(|pair| same_name(&pair[0], &pair[1])) {
            let mut kept: Vec<_> = members
                .chunk_by(same_name)
                .map(|duplicates| (duplicates[0], duplicates[duplicates.len() - 1]))
                .collect();
            kept.sort_unstable_by_key(|(first, _)| first.name);
            let mut unique = Vec::new();
            for (first, last) in kept {
                unique.extend_from_slice(&text[first.name()]);
                unique.extend_from_slice(&text[last.value()]);
                unique.push(b',');
            }
            unique.pop();
            text.truncate(start);
            text.append(&mut unique);
        }
        self.members.truncate(first);
    }

    fn string(&mut self) -> Outcome {
        let bytes = self.json.as_bytes();
        let start = self.at;
        let special = bytes[start + 1..].iter().position(|byte| matches!(byte, b'"' | b'\\' | ..b' '));
        if let Some(len) = special
            && bytes[start + 1 + len] == b'"'
        {
            self.at += len + 2;
            self.out.text.extend_from_slice(&bytes[start..self.at]);
            return Ok(());
        }

        let end = token::string_end(bytes, start);
        let decoded: String = serde_json::from_slice(&bytes[start..end]).map_err(|_| self.invalid("invalid escape"))?;
        token::put(&mut self.out.text, &decoded);
        self.at = end;
        Ok(())
    }

    /// Skips the next byte if it is one of `candidates`.
    fn skip_any(&mut self, candidates: &[u8]) -> bool {
        let matched = self.byte().is_some_and(|byte| candidates.contains(&byte));
        self.at += usize::from(matched);
        matched
    }

    /// Skips one or more digits.
    fn skip_digits(&mut self) -> Outcome {
        let start = self.at;
        while self.byte().is_some_and(|byte| byte.is_ascii_digit()) {
            self.at += 1;
        }
        if self.at > start { Ok(()) } else { Err(self.invalid("invalid number")) }
    }

    fn number(&mut self) -> Outcome {
        let start = self.at;
        self.skip_any(b"-");
        if !self.skip_any(b"0") {
            self.skip_digits()?;
        }

        let integer_end = self.at;
        if self.skip_any(b".") {
            self.skip_digits()?;
        }
        if self.skip_any(b"eE") {
            self.skip_any(b"+-");
            self.skip_digits()?;
        }

        // `-0` and integers beyond 64 bits become floats.
        let digits = &self.json[start..self.at];
        let fits =
            || digits.len() <= SHORT_INTEGER_BYTES || digits.parse::<i64>().is_ok() || digits.parse::<u64>().is_ok();
        if self.at == integer_end && digits != "-0" && fits() {
            self.out.text.extend_from_slice(digits.as_bytes());
            return Ok(());
        }

        let float = digits.parse::<f64>().ok().filter(|float| float.is_finite());
        let float = float.ok_or_else(|| self.invalid("number out of range"))?;
        token::put(&mut self.out.text, &float);
        Ok(())
    }
}

/// The `INDENT`, `NEWLINE` and `SPACE` options of `JSON.GET`.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct Spacing<'a> {
    pub(super) indent: &'a [u8],
    pub(super) newline: &'a [u8],
    pub(super) space: &'a [u8],
}

impl Spacing<'_> {
    /// Pretty-prints compact JSON. Fails if the output exceeds [`BYTES_MAX`].
    pub(super) fn apply(self, ctx: &Ctx<'_>, text: &[u8]) -> Result<Vec<u8>, Failure> {
        let mut out = Vec::with_capacity(text.len());
        let mut depth = 0_usize;
        let mut previous = 0;
        let reserve = |bytes: usize| -> Outcome {
            check_size(bytes, 0)?;
            ctx.reserve(Use::Scratch, text.len() + bytes).map(drop)
        };
        for token in token::all(text) {
            let closes = matches!(token[0], b']' | b'}');
            depth = depth.saturating_sub(usize::from(closes));
            // Empty arrays and objects are printed on one line.
            if previous == b',' || token::is_container(previous) != closes {
                reserve(out.len() + self.newline.len() + depth * self.indent.len())?;
                out.extend_from_slice(self.newline);
                for _ in 0..depth {
                    out.extend_from_slice(self.indent);
                }
            }

            out.extend_from_slice(token);
            if token.ends_with(b":") {
                out.extend_from_slice(self.space);
            }

            check_size(out.len(), 0)?;
            depth += usize::from(token::is_container(token[0]));
            previous = token[0];
        }
        Ok(out)
    }
}
