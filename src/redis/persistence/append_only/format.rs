//! The AOF format: a sequence of commands, encoded just as a client sends them.
//!
//! ```text
//! *3\r\n$3\r\nSET\r\n$3\r\nkey\r\n$5\r\nvalue\r\n      a command: how many arguments, then each with its length
//! #TS:1700000000\r\n                                   an annotation between commands, which readers skip
//! #CRC:start\r\n                                       the bytes that follow have checksums
//! #CRC:1c291ca3\r\n                                    the CRC-32 of all bytes since the previous `#CRC` line
//! ```
//!
//! Numbers are unsigned decimals. An incomplete last command, or zeros up to the end of the file, mean that the log is
//! torn. Any other error means that it is corrupt.
//!
//! A server ends every append with a checksum, and begins its first one to a file with `#CRC:start`. Because a checksum
//! follows what it covers, Redis can truncate the file at any command and append to it.
//!
//! **Limits:** 2^31 - 1 arguments of 4 GiB each; a comment of 1,024 bytes. Memory is allocated only for bytes that
//! exist.
//!
//! Source: `loadSingleAppendOnlyFile` in `aof.c` of Redis 7.0.

use crate::resp::decimal;
use std::ops::Range;

/// Maximum number of digits in a number.
const DIGITS_MAX: usize = 10;
const ARGS_MAX: u64 = i32::MAX as u64;
const ARGUMENT_BYTES_MAX: u64 = u32::MAX as u64;
const ANNOTATION_BYTES_MAX: usize = 1024;
pub(super) const CHECKSUM_PREFIX: &[u8] = b"#CRC:";
pub(super) const CHECKSUM_START: &[u8] = b"#CRC:start\r\n";

/// Appends a command.
pub fn put_command<A: AsRef<[u8]>>(out: &mut Vec<u8>, args: &[A]) {
    put_count(out, args.len());
    for arg in args {
        put_argument(out, arg.as_ref());
    }
}

/// Appends a timestamp annotation, in seconds since 1970, for the commands that follow.
pub fn put_date(out: &mut Vec<u8>, seconds: u64) {
    out.extend_from_slice(format!("#TS:{seconds}\r\n").as_bytes());
}

/// Returns the annotation that follows bytes with this checksum.
pub(super) fn checksum_line(crc: u32) -> [u8; 15] {
    let mut line = *b"#CRC:00000000\r\n";
    for (digit, shift) in line[CHECKSUM_PREFIX.len()..].iter_mut().zip((0..32).step_by(4).rev()) {
        *digit = b"0123456789abcdef"[(crc >> shift & 15) as usize];
    }
    line
}

/// Appends the checksum of `items`. They start a new chain of checksums if they are a writer's first in the file.
pub(super) fn put_checksum(items: &mut Vec<u8>, is_first: bool) {
    let line = checksum_line(crc32fast::hash(items));
    items.extend_from_slice(&line);
    if is_first {
        items.splice(..0, CHECKSUM_START.iter().copied());
    }
}

/// Starts a command with `args` arguments, including its name.
pub fn put_count(out: &mut Vec<u8>, args: usize) {
    put_number(out, b'*', args);
}

/// Appends the next argument of a command.
pub fn put_argument(out: &mut Vec<u8>, arg: &[u8]) {
    /// Room for what follows a long argument, because growing the buffer again would copy it.
    const TAIL_BYTES: usize = 64 << 10;

    put_number(out, b'$', arg.len());
    if arg.len() > 16 * TAIL_BYTES {
        out.reserve(arg.len() + TAIL_BYTES);
    }
    out.extend_from_slice(arg);
    out.extend_from_slice(b"\r\n");
}

fn put_number(out: &mut Vec<u8>, prefix: u8, number: usize) {
    out.push(prefix);
    out.extend_from_slice(decimal(i64::try_from(number).unwrap_or(i64::MAX), &mut [0; 20]));
    out.extend_from_slice(b"\r\n");
}

/// An item parsed at a command boundary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// A command, with its length in bytes.
    Command(usize),
    /// An annotation, with its length in bytes.
    Remark(usize),
    /// An incomplete item, with a lower bound on its length.
    Part(u64),
}

/// A parse error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wrong {
    /// The offset of the first invalid byte.
    pub at: usize,
    /// What the parser expected to find there.
    pub expected: &'static str,
}

/// Parses the item at the start of `bytes`. For a command, `args` receives the ranges of its arguments.
///
/// # Errors
/// Fails if `bytes` does not start with a command or an annotation.
pub fn parse(bytes: &[u8], args: &mut Vec<Range<usize>>) -> Result<Found, Wrong> {
    args.clear();
    let incomplete = |min_len: usize| Ok(Found::Part((min_len as u64).max(bytes.len() as u64 + 1)));
    if bytes.first() == Some(&b'#') {
        return match bytes.iter().take(ANNOTATION_BYTES_MAX).position(|&byte| byte == b'\n') {
            Some(end) => Ok(Found::Remark(end + 1)),
            None if bytes.len() < ANNOTATION_BYTES_MAX => incomplete(0),
            None => Err(Wrong { at: 0, expected: "the end of an annotation" }),
        };
    }

    let Some((count, mut at)) = number(bytes, 0, b'*', ARGS_MAX)? else { return incomplete(0) };
    if count == 0 {
        return Err(Wrong { at: 1, expected: "an argument count" });
    }

    for _ in 0..count {
        let Some((len, start)) = number(bytes, at, b'$', ARGUMENT_BYTES_MAX)? else { return incomplete(0) };
        let end = start + len as usize;
        match bytes.get(end..) {
            Some([b'\r', b'\n', ..]) => {}
            None | Some([] | [b'\r']) => return incomplete(end + 2),
            Some(_) => return Err(Wrong { at: end, expected: "the end of an argument" }),
        }
        args.push(start..end);
        at = end + 2;
    }
    Ok(Found::Command(at))
}

/// Parses a line at offset `at` that consists of `prefix` and a number. Returns the number and the offset of the next
/// line, or `None` if the line is incomplete.
fn number(bytes: &[u8], at: usize, prefix: u8, max: u64) -> Result<Option<(u64, usize)>, Wrong> {
    let expected = if prefix == b'*' { "'*', which begins a command" } else { "'$', which begins an argument" };
    match bytes.get(at) {
        None => return Ok(None),
        Some(&found) if found != prefix => return Err(Wrong { at, expected }),
        Some(_) => {}
    }

    let line = &bytes[at + 1..];
    let digits = line.iter().take(DIGITS_MAX + 1).take_while(|byte| byte.is_ascii_digit()).count();
    let value = line[..digits].iter().fold(0, |value, digit| value * 10 + u64::from(digit - b'0'));
    match &line[digits..] {
        _ if digits > DIGITS_MAX || value > max => Err(Wrong { at: at + 1, expected: "a smaller number" }),
        [] | [b'\r'] if digits > 0 || line.is_empty() => Ok(None),
        [b'\r', b'\n', ..] if digits > 0 => Ok(Some((value, at + digits + 3))),
        _ => Err(Wrong { at: at + 1 + digits, expected: "a number followed by CRLF" }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_round_trip_and_their_prefixes_are_incomplete() {
        let mut bytes = Vec::new();
        put_command(&mut bytes, &[&b"SET"[..], b"", b"a\r\n*1\r\n"]);
        assert_eq!(bytes, b"*3\r\n$3\r\nSET\r\n$0\r\n\r\n$7\r\na\r\n*1\r\n\r\n");
        let mut args = Vec::new();
        assert_eq!(parse(&bytes, &mut args), Ok(Found::Command(bytes.len())));
        assert_eq!(args.iter().map(|arg| &bytes[arg.clone()]).collect::<Vec<_>>(), [&b"SET"[..], b"", b"a\r\n*1\r\n"]);
        for cut in 0..bytes.len() {
            match parse(&bytes[..cut], &mut args) {
                Ok(Found::Part(min_len)) => assert!((cut as u64 + 1..=bytes.len() as u64).contains(&min_len), "{cut}"),
                other => panic!("a {cut}-byte prefix parsed as {other:?}"),
            }
        }
    }

    #[test]
    fn malformed_commands_report_their_offset() {
        let error_offset = |bytes: &[u8]| parse(bytes, &mut Vec::new()).unwrap_err().at;
        assert_eq!(error_offset(b"!3\r\n"), 0);
        assert_eq!(error_offset(b"\0\0\0"), 0);
        assert_eq!(error_offset(b"*0\r\n"), 1);
        assert_eq!(error_offset(b"*-1\r\n"), 1);
        assert_eq!(error_offset(b"*99999999999\r\n"), 1);
        assert_eq!(error_offset(b"*1\r\nSET"), 4);
        assert_eq!(error_offset(b"*1\r\n$3\r\nSETX"), 11);
        assert_eq!(error_offset(b"*1\n"), 2);
        assert_eq!(parse(b"#TS:1\r\n*1", &mut Vec::new()), Ok(Found::Remark(7)));
        assert_eq!(parse(b"*1\r\n$4000000000\r\nx", &mut Vec::new()), Ok(Found::Part(4_000_000_019)));
    }
}
