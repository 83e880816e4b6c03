//! Splits lines into words, as Redis does for its configuration file, and quotes words for it.
//!
//! Words are separated by blanks. In double quotes a backslash starts `\n`, `\r`, `\t`, `\a`, `\b` or `\xff`, and
//! otherwise stands for the next character. In single quotes it only escapes a single quote. A word ends at its closing
//! quote.
//!
//! Source: `sdssplitargs` of Redis.

use std::fmt::Write as _;

/// Splits a line into words.
///
/// # Errors
/// Fails if a quote is unterminated, or a closing quote is not followed by whitespace.
pub(crate) fn split(line: &[u8]) -> Result<Vec<Vec<u8>>, &'static str> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii();
    while !rest.is_empty() {
        let mut word = Vec::new();
        rest = loop {
            match rest {
                [] => break rest,
                [byte, ..] if byte.is_ascii_whitespace() || *byte == 0 => break rest[1..].trim_ascii_start(),
                [quote @ (b'"' | b'\''), tail @ ..] => {
                    let after_quote = read_quoted(*quote, tail, &mut word).ok_or("unterminated quote")?;
                    match after_quote.first() {
                        Some(byte) if !byte.is_ascii_whitespace() => {
                            return Err("a closing quote must be followed by a space");
                        }
                        _ => rest = after_quote,
                    }
                }
                [byte, tail @ ..] => {
                    word.push(*byte);
                    rest = tail;
                }
            }
        };
        words.push(word);
    }
    Ok(words)
}

/// Appends the quoted text to `word`, and returns the input after the closing quote.
fn read_quoted<'l>(quote: u8, mut rest: &'l [u8], word: &mut Vec<u8>) -> Option<&'l [u8]> {
    loop {
        let (byte, tail) = match rest {
            [] => return None,
            [byte, tail @ ..] if *byte == quote => return Some(tail),
            [b'\\', b'\'', tail @ ..] if quote == b'\'' => (b'\'', tail),
            [b'\\', b'x', high, low, tail @ ..] if quote == b'"' && hex(*high).is_some() && hex(*low).is_some() => {
                (hex(*high)? << 4 | hex(*low)?, tail)
            }
            [b'\\', byte, tail @ ..] if quote == b'"' => (unescape(*byte), tail),
            [byte, tail @ ..] => (*byte, tail),
        };
        word.push(byte);
        rest = tail;
    }
}

fn hex(digit: u8) -> Option<u8> {
    char::from(digit).to_digit(16).and_then(|digit| u8::try_from(digit).ok())
}

fn unescape(byte: u8) -> u8 {
    match byte {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'a' => 7,
        b'b' => 8,
        byte => byte,
    }
}

/// Appends an argument in quotes, escaped so that it stays on one line.
pub(crate) fn quote(line: &mut String, arg: &[u8]) {
    line.push_str(" \"");
    for byte in arg {
        let _ = match byte {
            b'"' | b'\\' => write!(line, "\\{}", char::from(*byte)),
            b'\n' => line.write_str("\\n"),
            b'\r' => line.write_str("\\r"),
            b'\t' => line.write_str("\\t"),
            7 => line.write_str("\\a"),
            8 => line.write_str("\\b"),
            b' '..=b'~' => line.write_char(char::from(*byte)),
            _ => write!(line, "\\x{byte:02x}"),
        };
    }
    line.push('"');
}

#[cfg(test)]
mod tests {
    use super::quote;
    use super::*;

    fn words(line: &str) -> Vec<String> {
        split(line.as_bytes()).unwrap().into_iter().map(|word| String::from_utf8(word).unwrap()).collect()
    }

    #[test]
    fn splits_like_redis() {
        assert_eq!(words("  save\t900  1 \r"), ["save", "900", "1"]);
        assert_eq!(words(r#"a "" 'it\'s' "two words" "\x41\n\"\q""#), ["a", "", "it's", "two words", "A\n\"q"]);
        assert_eq!(words(""), [""; 0]);
        assert_eq!(split(br#"requirepass "x"#), Err("unterminated quote"));
        assert_eq!(split(br#"requirepass "x"y"#), Err("a closing quote must be followed by a space"));
    }

    #[test]
    fn quoting_round_trips() {
        let all: Vec<u8> = (0..=255).collect();
        let mut line = String::from("word");
        quote(&mut line, &all);
        assert_eq!(split(line.as_bytes()).unwrap(), [b"word".to_vec(), all]);
    }
}
