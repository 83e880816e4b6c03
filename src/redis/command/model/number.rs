//! Parses integers as strictly as Redis, so that each number has only one spelling.
//!
//! Source: `string2ll` of Redis' `util.c`; `strtoul` for cursors.

use crate::command::Failure;

/// Parses a decimal integer. It allows no sign except `-`, no leading zeros, no spaces, and no `-0`.
#[inline]
pub fn parse_integer(text: &[u8]) -> Option<i64> {
    let (negative, digits) = match text {
        [b'0'] => return Some(0),
        [b'-', digits @ ..] => (true, digits),
        digits => (false, digits),
    };
    if !matches!(digits.first(), Some(b'1'..=b'9')) || digits.len() > 19 {
        return None;
    }

    let mut value = 0u64;
    for digit in digits {
        if !digit.is_ascii_digit() {
            return None;
        }
        // 19 digits fit in 64 bits.
        value = value * 10 + u64::from(digit - b'0');
    }
    if negative { 0i64.checked_sub_unsigned(value) } else { i64::try_from(value).ok() }
}

/// Parses an argument or a value that must be an integer.
///
/// # Errors
/// Fails if `text` is not an integer.
pub fn integer(text: &[u8]) -> Result<i64, Failure> {
    parse_integer(text).ok_or(Failure::NOT_INTEGER)
}

/// Parses an argument that must be a 32-bit integer.
///
/// # Errors
/// Fails if `text` is not a 32-bit integer.
pub fn integer_32(text: &[u8]) -> Result<i32, Failure> {
    i32::try_from(integer(text)?).map_err(|_| out_of_range(i32::MIN.into(), i32::MAX.into()))
}

/// Parses an integer that must be at least `min`, and returns `error` for anything else.
pub(in crate::command) fn at_least(text: &[u8], min: i64, error: &'static str) -> Result<u64, Failure> {
    parse_integer(text).filter(|&number| number >= min).map(i64::unsigned_abs).ok_or(Failure::Text(error))
}

/// Like [`integer`], but returns `error` for a negative number.
pub(in crate::command) fn unsigned(text: &[u8], error: &'static str) -> Result<u64, Failure> {
    u64::try_from(integer(text)?).map_err(|_| Failure::Text(error))
}

/// Parses an integer that can be negated without overflow.
pub(in crate::command) fn negatable(text: &[u8]) -> Result<i64, Failure> {
    Some(integer(text)?).filter(|&number| number != i64::MIN).ok_or_else(|| out_of_range(-i64::MAX, i64::MAX))
}

fn out_of_range(min: i64, max: i64) -> Failure {
    Failure::Message(format!("ERR value is out of range, value must between {min} and {max}"))
}

/// Strips a leading sign. Returns whether it was a minus, and the remaining text.
#[inline]
pub(in crate::command) fn split_sign(text: &[u8]) -> (bool, &[u8]) {
    match text {
        [b'-', digits @ ..] => (true, digits),
        [b'+', digits @ ..] => (false, digits),
        digits => (false, digits),
    }
}

/// Parses a `SCAN` cursor as `strtoul` does; `None` if other text follows, or it exceeds 64 bits.
pub fn parse_cursor(text: &[u8]) -> Option<u64> {
    let text = text.split(|&byte| byte == 0).next().unwrap_or_default();
    if text.is_empty() {
        return Some(0);
    }

    let (negative, digits) = split_sign(text);
    if digits.is_empty() {
        return None;
    }

    let mut value = 0u64;
    for digit in digits {
        if !digit.is_ascii_digit() {
            return None;
        }
        value = value.checked_mul(10)?.checked_add(u64::from(digit - b'0'))?;
    }
    Some(if negative { value.wrapping_neg() } else { value })
}

/// Parses a timeout in seconds, and returns it in milliseconds, rounded up. 0 means no timeout.
///
/// # Errors
/// Fails if the timeout is malformed, negative or too large.
pub(in crate::command) fn timeout_ms(text: &[u8]) -> Result<u64, Failure> {
    let seconds =
        std::str::from_utf8(text).ok().and_then(|text| text.parse::<f64>().ok()).filter(|value| !value.is_nan());
    let seconds = seconds.ok_or(Failure::Text("ERR timeout is not a float or out of range"))?;
    match (seconds * 1000.0).ceil() {
        millis if millis < 0.0 || seconds < 0.0 => Err(Failure::Text("ERR timeout is negative")),
        millis if millis >= i64::MAX as f64 => Err(Failure::Text("ERR timeout is out of range")),
        millis => Ok(millis as u64),
    }
}

/// Formats a count and its regular `noun` for a message, as in "1 key" and "2 keys".
pub fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::decimal;
    use proptest::prelude::*;

    #[test]
    fn timeouts_are_seconds_and_round_up() {
        let read = |text: &str| timeout_ms(text.as_bytes()).map_err(|failure| failure.text().into_owned());
        assert_eq!([read("0"), read("1"), read("0.0001"), read("2.5")], [Ok(0), Ok(1000), Ok(1), Ok(2500)]);
        assert_eq!(read("-1"), Err("ERR timeout is negative".into()));
        assert_eq!(read("1e30"), Err("ERR timeout is out of range".into()));
        assert_eq!(read("soon"), Err("ERR timeout is not a float or out of range".into()));
    }

    #[test]
    fn integers_have_one_spelling() {
        for (text, value) in
            [("0", 0), ("-1", -1), ("9223372036854775807", i64::MAX), ("-9223372036854775808", i64::MIN)]
        {
            assert_eq!(parse_integer(text.as_bytes()), Some(value), "{text}");
        }

        let invalid = [
            "",
            "-",
            "+1",
            "01",
            "-0",
            " 1",
            "1 ",
            "1.0",
            "1e3",
            "0x10",
            "9223372036854775808",
            "-9223372036854775809",
            "99999999999999999999",
            "-01",
            "00",
        ];
        for text in invalid {
            assert_eq!(parse_integer(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn cursors_parse_like_strtoul() {
        for (text, value) in [("", Some(0)), ("0", Some(0)), ("+7", Some(7)), ("-1", Some(u64::MAX)), ("007", Some(7))]
        {
            assert_eq!(parse_cursor(text.as_bytes()), value, "{text}");
        }
        assert_eq!(parse_cursor(b"18446744073709551615"), Some(u64::MAX));
        for text in ["x", "1x", "-", " 1", "18446744073709551616"] {
            assert_eq!(parse_cursor(text.as_bytes()), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn integers_round_trip(value: i64) {
            let mut buffer = [0; 20];
            let text = decimal(value, &mut buffer);
            prop_assert_eq!(parse_integer(text), Some(value));
            prop_assert_eq!(String::from_utf8_lossy(text), value.to_string());
        }
    }
}
