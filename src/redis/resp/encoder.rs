//! The reply encoder, with one method per RESP type. Types that RESP2 lacks fall back to their RESP2 equivalents.
//!
//! Each session owns one [`Encoder`] and lends it to the running command, on whichever thread runs the session. The
//! header of an aggregate comes first: [`Encoder::array`] announces `len` elements, and the caller then writes exactly
//! this many replies.
//!
//! **Invariants:** a reply is appended whole. CR and LF never reach a simple string or an error, so text from a client
//! cannot forge a second reply. **Checked by** `every_type_in_both_protocols` and
//! `line_ends_in_text_cannot_forge_a_reply`.

use super::deferred::DeferredPart;

/// The protocol version a session speaks, chosen by `HELLO`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// RESP2, the protocol of every new connection.
    #[default]
    Resp2,
    /// RESP3, with maps, sets, doubles, booleans and push messages.
    Resp3,
}

/// Appends replies to a byte vector.
#[derive(Debug, Default)]
pub struct Encoder {
    /// Determines how the following replies are written.
    pub protocol: Protocol,
    out: Vec<u8>,
    errors: u64,
    codes: Vec<(String, u64)>,
    /// The unencoded parts of large replies, in order.
    pub(super) deferred: Vec<DeferredPart>,
    pub(super) may_defer: bool,
}

/// Maximum number of distinct error codes tracked between collections, since an application could invent any number.
const CODES_MAX: usize = 32;

impl Encoder {
    /// Creates an empty encoder for `protocol`.
    pub fn new(protocol: Protocol) -> Encoder {
        Encoder { protocol, ..Encoder::default() }
    }

    /// Returns everything written since the last [`clear`](Self::clear).
    pub fn bytes(&self) -> &[u8] {
        &self.out
    }

    /// Returns the underlying buffer so that the caller can send or replace its contents.
    pub fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.out
    }

    /// Returns the number of bytes written.
    pub fn len(&self) -> usize {
        self.out.len()
    }

    /// Returns true when nothing is waiting to be sent.
    pub fn is_empty(&self) -> bool {
        self.out.is_empty()
    }

    /// Returns the buffer's capacity in bytes.
    pub fn capacity(&self) -> usize {
        self.out.capacity()
    }

    /// Clears the buffer and keeps at most `capacity_max` bytes of memory for reuse.
    pub fn clear(&mut self, capacity_max: usize) {
        self.out.clear();
        self.deferred.clear();
        self.out.shrink_to(capacity_max);
    }

    /// Discards everything after the first `len` bytes. Used to roll back a reply.
    pub fn truncate(&mut self, len: usize) {
        assert!(len <= self.out.len(), "cannot truncate to {len} bytes: the buffer has only {}", self.out.len());
        self.out.truncate(len);
        self.deferred.truncate(self.deferred.partition_point(|part| part.at <= len));
    }

    /// Returns the number of error replies written since the encoder was made.
    pub fn errors(&self) -> u64 {
        self.errors
    }

    /// Returns the number of errors for each code (`ERR`, `WRONGTYPE`, ..) since the last call.
    pub fn take_codes(&mut self) -> Vec<(String, u64)> {
        std::mem::take(&mut self.codes)
    }

    /// Appends bytes that are already an encoded reply.
    pub fn raw(&mut self, reply: &[u8]) {
        self.out.extend_from_slice(reply);
    }

    /// Makes room for `len` bytes and their framing, so that writing them in parts does not move the buffer.
    pub(crate) fn reserve(&mut self, len: usize) {
        self.out.reserve(len + 32);
    }

    /// Inserts a header before the bytes written since `start`, for headers with numbers that are known only
    /// afterwards.
    pub fn before(&mut self, start: usize, head: impl FnOnce(&mut Encoder)) {
        let end = self.out.len();
        head(self);
        let len = self.out.len() - end;
        self.out[start..].rotate_right(len);
        for part in self.deferred.iter_mut().rev().take_while(|part| part.at > start) {
            part.at += len;
        }
    }

    /// Writes `+OK`.
    #[inline]
    pub fn ok(&mut self) {
        self.out.extend_from_slice(b"+OK\r\n");
    }

    /// Writes a simple string; CR and LF become spaces.
    #[inline]
    pub fn simple(&mut self, text: &str) {
        self.out.push(b'+');
        self.line(text.as_bytes());
    }

    /// Writes an error; `text` begins with its code (`"ERR syntax error"`). CR and LF become spaces.
    pub fn error(&mut self, text: impl AsRef<[u8]>) {
        let text = text.as_ref();
        self.errors += 1;
        let code = String::from_utf8_lossy(text.split(|&byte| byte == b' ').next().unwrap_or_default());
        match self.codes.iter().position(|(known, _)| *known == code) {
            Some(at) => self.codes[at].1 += 1,
            None if self.codes.len() < CODES_MAX => self.codes.push((code.into_owned(), 1)),
            None => {}
        }
        self.out.push(b'-');
        self.line(text);
    }

    /// Writes an integer.
    #[inline]
    pub fn integer(&mut self, value: i64) {
        self.head(b':', value);
    }

    /// Writes a binary-safe bulk string.
    #[inline]
    pub fn bulk(&mut self, bytes: &[u8]) {
        self.out.reserve(bytes.len() + 16);
        self.length(b'$', bytes.len());
        self.out.extend_from_slice(bytes);
        self.out.extend_from_slice(b"\r\n");
    }

    /// Writes a string of `len` bytes that comes in parts: `write` appends them with [`raw`](Self::raw).
    ///
    /// # Errors
    /// Propagates errors from `write`. The caller must then [remove](Self::truncate) the partial reply.
    ///
    /// # Panics
    /// If the parts do not add up to the declared length.
    pub fn bulk_in_parts<E>(&mut self, len: usize, write: impl FnOnce(&mut Encoder) -> Result<(), E>) -> Result<(), E> {
        self.reserve(len);
        self.length(b'$', len);
        let start = self.out.len();
        write(self)?;
        assert_eq!(self.out.len() - start, len, "the parts must add up to the declared length");
        self.out.extend_from_slice(b"\r\n");
        Ok(())
    }

    /// Writes an integer as a string of decimal digits.
    pub fn bulk_integer(&mut self, value: i64) {
        let mut digits = [0; 20];
        let digits = decimal(value, &mut digits);
        self.length(b'$', digits.len());
        self.out.extend_from_slice(digits);
        self.out.extend_from_slice(b"\r\n");
    }

    /// Writes the null value (RESP2: the null bulk string).
    #[inline]
    pub fn null(&mut self) {
        self.out.extend_from_slice(match self.protocol {
            Protocol::Resp2 => b"$-1\r\n",
            Protocol::Resp3 => b"_\r\n",
        });
    }

    /// Writes a null in place of an array (RESP2: the null array).
    pub fn null_array(&mut self) {
        self.out.extend_from_slice(match self.protocol {
            Protocol::Resp2 => b"*-1\r\n",
            Protocol::Resp3 => b"_\r\n",
        });
    }

    /// Writes the header for an array of `len` elements.
    #[inline]
    pub fn array(&mut self, len: usize) {
        self.length(b'*', len);
    }

    /// Writes the header for a map of `pairs` key-value pairs (RESP2: a flat array).
    pub fn map(&mut self, pairs: usize) {
        match self.protocol {
            Protocol::Resp2 => self.length(b'*', pairs * 2),
            Protocol::Resp3 => self.length(b'%', pairs),
        }
    }

    /// Writes the header for a set of `len` elements (RESP2: an array).
    pub fn set(&mut self, len: usize) {
        self.length(self.resp3_or(b'~', b'*'), len);
    }

    /// Writes the header for an out-of-band push message of `len` elements (RESP2: an array).
    pub fn push(&mut self, len: usize) {
        self.length(self.resp3_or(b'>', b'*'), len);
    }

    /// Writes a floating point number in the shortest form that parses to the same value, formatted as in Redis 7.2 and
    /// later (RESP2: as a string).
    pub fn double(&mut self, value: f64) {
        let mut digits = [0; 20];
        // Most scores are whole numbers up to 2^52.
        let is_whole = value.abs() <= WHOLE_MAX && value.fract() == 0.0 && (value != 0.0 || value.is_sign_positive());
        let formatted;
        let text = if is_whole {
            decimal(value as i64, &mut digits)
        } else {
            formatted = spell(value);
            formatted.as_bytes()
        };

        match self.protocol {
            Protocol::Resp2 => self.bulk(text),
            Protocol::Resp3 => {
                self.out.push(b',');
                self.line(text);
            }
        }
    }

    /// Writes a boolean (RESP2: 1 or 0).
    pub fn boolean(&mut self, value: bool) {
        self.out.extend_from_slice(match (self.protocol, value) {
            (Protocol::Resp2, true) => b":1\r\n",
            (Protocol::Resp2, false) => b":0\r\n",
            (Protocol::Resp3, true) => b"#t\r\n",
            (Protocol::Resp3, false) => b"#f\r\n",
        });
    }

    /// Writes a verbatim string whose `format` is `"txt"` or `"mkd"` (RESP2: a bulk string).
    pub fn verbatim(&mut self, format: &str, text: &[u8]) {
        assert_eq!(format.len(), 3, "a verbatim string's format has three letters");
        match self.protocol {
            Protocol::Resp2 => self.bulk(text),
            Protocol::Resp3 => {
                self.length(b'=', text.len() + 4);
                self.out.extend_from_slice(format.as_bytes());
                self.out.push(b':');
                self.out.extend_from_slice(text);
                self.out.extend_from_slice(b"\r\n");
            }
        }
    }

    /// Writes an integer of any size, given as decimal digits (RESP2: a string).
    pub fn big_number(&mut self, digits: &str) {
        match self.protocol {
            Protocol::Resp2 => self.bulk(digits.as_bytes()),
            Protocol::Resp3 => {
                self.out.push(b'(');
                self.line(digits.as_bytes());
            }
        }
    }

    fn resp3_or(&self, resp3: u8, resp2: u8) -> u8 {
        match self.protocol {
            Protocol::Resp2 => resp2,
            Protocol::Resp3 => resp3,
        }
    }

    fn line(&mut self, text: &[u8]) {
        if has_line_break(text) {
            self.out.extend(text.iter().map(|&byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }));
        } else {
            self.out.extend_from_slice(text);
        }
        self.out.extend_from_slice(b"\r\n");
    }

    #[inline(always)]
    fn length(&mut self, kind: u8, len: usize) {
        if len < 10 {
            self.out.extend_from_slice(&[kind, b'0' + len as u8, b'\r', b'\n']);
        } else {
            self.head(kind, i64::try_from(len).expect("a length in memory fits"));
        }
    }

    #[inline]
    fn head(&mut self, kind: u8, value: i64) {
        let mut digits = [0; 20];
        let digits = decimal(value, &mut digits);
        self.out.push(kind);
        self.out.extend_from_slice(digits);
        self.out.extend_from_slice(b"\r\n");
    }
}

const WHOLE_MAX: f64 = (1u64 << 52) as f64;

/// Formats a number in decimal notation, or in scientific notation if it would need many zeros.
///
/// Source: `fpconv_dtoa`, used by Redis since 7.2, for the limit between the two forms.
pub fn spell(value: f64) -> String {
    if !value.is_finite() {
        return if value.is_nan() {
            "nan"
        } else if value > 0.0 {
            "inf"
        } else {
            "-inf"
        }
        .to_owned();
    }

    let scientific = format!("{:e}", value.abs());
    let (digits, exponent) = scientific.split_once('e').expect("the format has an exponent");
    let digits = digits.replace('.', "");
    let len = digits.len() as i32;
    let exponent = exponent.parse::<i32>().expect("the format has an exponent");

    // The value equals `digits * 10^power`.
    let power = exponent - (len - 1);
    let sign = if value.is_sign_negative() { "-" } else { "" };
    if power >= 0 && exponent.abs() < len + 7 {
        return format!("{sign}{digits}{}", "0".repeat(power as usize));
    }

    if power < 0 && (power > -7 || exponent.abs() < 4) {
        return match usize::try_from(len + power) {
            Ok(whole) if whole > 0 => format!("{sign}{}.{}", &digits[..whole], &digits[whole..]),
            _ => format!("{sign}0.{}{digits}", "0".repeat((-power - len) as usize)),
        };
    }
    let point = if len > 1 { "." } else { "" };
    format!("{sign}{}{point}{}e{exponent:+}", &digits[..1], &digits[1..])
}

fn has_line_break(text: &[u8]) -> bool {
    text.iter().any(|byte| matches!(byte, b'\r' | b'\n'))
}

/// Writes `value` in decimal to the end of `scratch` and returns the written part.
#[inline]
pub fn decimal(value: i64, scratch: &mut [u8; 20]) -> &[u8] {
    let mut rest = value.unsigned_abs();
    let mut at = scratch.len();
    loop {
        at -= 1;
        scratch[at] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }

    if value < 0 {
        at -= 1;
        scratch[at] = b'-';
    }
    &scratch[at..]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(protocol: Protocol, write: impl FnOnce(&mut Encoder)) -> String {
        let mut encoder = Encoder::new(protocol);
        write(&mut encoder);
        String::from_utf8(encoder.bytes().to_vec()).expect("tests write text")
    }

    fn both(write: impl Fn(&mut Encoder)) -> (String, String) {
        (written(Protocol::Resp2, &write), written(Protocol::Resp3, &write))
    }

    #[test]
    fn every_type_in_both_protocols() {
        type Case<'a> = (&'a dyn Fn(&mut Encoder), &'a str, &'a str);
        let cases: [Case<'_>; 17] = [
            (&|e| e.ok(), "+OK\r\n", "+OK\r\n"),
            (&|e| e.simple("PONG"), "+PONG\r\n", "+PONG\r\n"),
            (&|e| e.error("ERR no"), "-ERR no\r\n", "-ERR no\r\n"),
            (&|e| e.integer(-12), ":-12\r\n", ":-12\r\n"),
            (&|e| e.bulk(b"hello world"), "$11\r\nhello world\r\n", "$11\r\nhello world\r\n"),
            (&|e| e.bulk(b""), "$0\r\n\r\n", "$0\r\n\r\n"),
            (&|e| e.bulk_integer(-120), "$4\r\n-120\r\n", "$4\r\n-120\r\n"),
            (&|e| e.null(), "$-1\r\n", "_\r\n"),
            (&|e| e.null_array(), "*-1\r\n", "_\r\n"),
            (&|e| e.array(12), "*12\r\n", "*12\r\n"),
            (&|e| e.map(2), "*4\r\n", "%2\r\n"),
            (&|e| e.set(2), "*2\r\n", "~2\r\n"),
            (&|e| e.push(2), "*2\r\n", ">2\r\n"),
            (&|e| e.double(1.5), "$3\r\n1.5\r\n", ",1.5\r\n"),
            (&|e| e.boolean(true), ":1\r\n", "#t\r\n"),
            (&|e| e.verbatim("txt", b"ab"), "$2\r\nab\r\n", "=6\r\ntxt:ab\r\n"),
            (&|e| e.big_number("123"), "$3\r\n123\r\n", "(123\r\n"),
        ];
        for (write, resp2, resp3) in cases {
            assert_eq!(both(write), (resp2.to_owned(), resp3.to_owned()));
        }
    }

    #[test]
    fn integer_boundary_values() {
        for value in [0, 9, 10, -1, i64::MAX, i64::MIN] {
            assert_eq!(written(Protocol::Resp2, |e| e.integer(value)), format!(":{value}\r\n"));
        }
    }

    #[test]
    fn line_ends_in_text_cannot_forge_a_reply() {
        assert_eq!(written(Protocol::Resp2, |e| e.error("ERR a\r\n+OK\r\n")), "-ERR a  +OK  \r\n");
        assert_eq!(written(Protocol::Resp2, |e| e.simple("a\nb")), "+a b\r\n");
    }

    #[test]
    fn non_finite_doubles() {
        assert_eq!(written(Protocol::Resp3, |e| e.double(f64::INFINITY)), ",inf\r\n");
        assert_eq!(written(Protocol::Resp3, |e| e.double(f64::NEG_INFINITY)), ",-inf\r\n");
        assert_eq!(written(Protocol::Resp3, |e| e.double(f64::NAN)), ",nan\r\n");
    }

    #[test]
    fn doubles_are_formatted_like_redis() {
        let cases = [
            (0.0, "0"),
            (-0.0, "-0"),
            (17.0, "17"),
            (-0.1, "-0.1"),
            (3.25, "3.25"),
            (4503599627370497.0, "4503599627370497"),
            (1e16, "1e+16"),
            (123456789012345680000.0, "123456789012345680000"),
            (0.00001, "0.00001"),
            (0.0000001, "1e-7"),
            (0.001234567891, "0.001234567891"),
            (0.00001234567891, "1.234567891e-5"),
            (-1.5e300, "-1.5e+300"),
            (5e-324, "5e-324"),
        ];
        for (value, text) in cases {
            assert_eq!(written(Protocol::Resp3, |e| e.double(value)), format!(",{text}\r\n"));
        }
    }

    #[test]
    fn a_reply_can_be_rolled_back() {
        let mut encoder = Encoder::new(Protocol::Resp2);
        encoder.ok();
        let mark = encoder.len();
        encoder.integer(7);
        encoder.truncate(mark);
        assert_eq!(encoder.bytes(), b"+OK\r\n");
    }
}
