//! Converts a settings file to lines of UTF-8.
//!
//! Byte order marks, UTF-16, and CR LF or lone CR line endings are all accepted. NUL is rejected, because some programs
//! treat it as the end of the text. So is a line that has both a comment and a character at which only some editors
//! break it.
//!
//! **Invariant:** a comment never hides a setting that an editor shows below it, and what an editor shows as a comment
//! has no effect. **Checked by** `ambiguous_line_endings_are_reported` and
//! `a_password_counts_however_its_file_was_saved`.

use crate::error::{ServerError, failure};

/// The byte order mark that Windows editors put at the start of UTF-8 text.
pub(super) const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
const INVALID_UTF16: &str = "invalid UTF-16 text: save it as UTF-8";

/// Characters that end a line only in some programs.
const AMBIGUOUS_LINE_ENDS: [char; 5] = ['\u{b}', '\u{c}', '\u{85}', '\u{2028}', '\u{2029}'];

/// Characters that are invisible or resemble a space or quote, but are not parsed as one.
const LOOKALIKES: [(char, &str); 16] = [
    ('\u{a0}', "a no-break space"),
    ('\u{2007}', "a figure space"),
    ('\u{202f}', "a narrow no-break space"),
    ('\u{3000}', "an ideographic space"),
    ('\u{2002}', "an en space"),
    ('\u{2003}', "an em space"),
    ('\u{2009}', "a thin space"),
    ('\u{200b}', "a zero-width space"),
    ('\u{200c}', "a zero-width non-joiner"),
    ('\u{200d}', "a zero-width joiner"),
    ('\u{2060}', "a word joiner"),
    ('\u{feff}', "a byte order mark"),
    ('\u{201c}', "a curly quote"),
    ('\u{201d}', "a curly quote"),
    ('\u{2018}', "a curly quote"),
    ('\u{2019}', "a curly quote"),
];

/// Decodes a file's text and normalizes its line endings to LF or CR LF.
///
/// # Errors
/// Fails on an unsupported encoding, or on an ambiguous line ending, which is reported with its line number.
pub(crate) fn lines(bytes: &[u8]) -> Result<Vec<u8>, ServerError> {
    let mut text = match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => {
            return Err("this is UTF-32 text: save it as UTF-8".into());
        }
        [0xff, 0xfe, units @ ..] => String::from_utf16le(units).or(Err(INVALID_UTF16))?.into_bytes(),
        [0xfe, 0xff, units @ ..] => String::from_utf16be(units).or(Err(INVALID_UTF16))?.into_bytes(),
        _ => bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(bytes).to_vec(),
    };
    for at in 0..text.len() {
        if text[at] == b'\r' && text.get(at + 1) != Some(&b'\n') {
            text[at] = b'\n';
        }
    }

    if let Some((index, found)) = first_ambiguous_line_end(&text) {
        return Err(failure!("line {}: found {found}; save the file as plain text in UTF-8", index + 1));
    }
    Ok(text)
}

/// Returns the index of the first line that [`lines`] would reject, along with the offending character's name.
pub(crate) fn first_ambiguous_line_end(text: &[u8]) -> Option<(usize, &'static str)> {
    text.split(|byte| *byte == b'\n').enumerate().find_map(|(index, line)| Some((index, ambiguous_line_end(line)?)))
}

fn ambiguous_line_end(line: &[u8]) -> Option<&'static str> {
    if line.contains(&0) {
        return Some("a NUL byte");
    }

    let line = String::from_utf8_lossy(line);
    // In ACL rules, `#` introduces the SHA-256 hash of a password.
    let is_hash = |rest: &str| rest.get(..64).is_some_and(|digits| hex::decode(digits).is_ok());
    let has_comment = line.split('#').skip(1).any(|rest| !is_hash(rest));
    (has_comment && line.trim_end().contains(AMBIGUOUS_LINE_ENDS)).then_some("a line separator next to a comment")
}

/// Returns an error message if an unquoted character merely resembles a space or quote. Such characters are common in
/// text pasted from web pages.
pub(super) fn lookalike(line: &[u8]) -> Option<String> {
    let mut quote = None;
    for character in String::from_utf8_lossy(line).chars() {
        match (quote, character) {
            (None, '"' | '\'') => quote = Some(character),
            (Some(open), _) if open == character => quote = None,
            (None, _) => {
                let known = LOOKALIKES.iter().find(|(known, _)| *known == character);
                if let Some((_, name)) = known {
                    let code = u32::from(character);
                    return Some(format!(
                        "found {name} (U+{code:04X}): replace it with ASCII, or put the value in plain quotes if \
                         it is intended"
                    ));
                }
            }
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalizes_encodings_and_line_endings() {
        let text = "# ä\nport 1\n";
        let utf16 = |unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
            "\u{feff}".encode_utf16().chain(text.encode_utf16()).flat_map(unit).collect()
        };
        let with_bom = [BYTE_ORDER_MARK, text.as_bytes()].concat();
        let cr_only = text.replace('\n', "\r").into_bytes();
        for saved in [utf16(u16::to_le_bytes), utf16(u16::to_be_bytes), with_bom, cr_only, text.as_bytes().to_vec()] {
            assert_eq!(lines(&saved).unwrap(), text.as_bytes(), "{saved:?}");
        }
        assert_eq!(lines(b"a\r\nb\r\n").unwrap(), &b"a\r\nb\r\n"[..], "CR LF should be preserved");
        assert_eq!(lines(b"# latin \xe4\n\x0c\n").unwrap(), &b"# latin \xe4\n\x0c\n"[..]);
    }

    #[test]
    fn ambiguous_line_endings_are_reported() {
        for (saved, expected) in [
            (&b"a\n# b\0requirepass x"[..], "line 2: found a NUL byte"),
            (b"# b\x0brequirepass x", "a line separator"),
            ("# b\u{2028}requirepass x".as_bytes(), "a line separator"),
            ("# it's\u{2028}requirepass x".as_bytes(), "a line separator"),
            ("dir = 'C:\\' # b\u{2029}requirepass = 'x'".as_bytes(), "a line separator"),
            ("user = 'on' # b\u{2028}default = 'off'".as_bytes(), "a line separator"),
            ("user a on ~b\u{2028}\u{a0} # +@all".as_bytes(), "a line separator"),
            ("a = \"on ~b\u{85}# +@all\"".as_bytes(), "a line separator"),
            (b"p\0o\0r\0t\0", "line 1: found a NUL byte"),
            (b"\xff\xfep\0o", "invalid UTF-16"),
            (b"\xff\xfe\0\0p\0\0\0", "UTF-32"),
        ] {
            let why = lines(saved).unwrap_err().to_string();
            assert!(why.contains(expected) && why.contains("UTF-8"), "{why}");
        }
    }

    #[test]
    fn a_value_may_hold_a_line_separator() {
        let user = format!("user a\u{85}b on #{} ~c\u{2028} +get", "12ab".repeat(16));
        for saved in [&*user, "dir '\u{2028}'"] {
            assert_eq!(lines(saved.as_bytes()).unwrap(), saved.as_bytes());
        }
    }

    #[test]
    fn detects_lookalikes_outside_quotes() {
        assert!(lookalike("port\u{a0}1".as_bytes()).unwrap().contains("a no-break space (U+00A0)"));
        assert!(lookalike("requirepass \u{201c}x\u{201d}".as_bytes()).unwrap().contains("curly quote"));
        assert_eq!(lookalike("requirepass \"it's\u{a0}\"".as_bytes()), None);
        assert_eq!(lookalike(b"port 1"), None);
    }
}
