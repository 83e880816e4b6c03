//! Parses JSON into Lua values.

use super::{ARRAY_FLAG, Open, begin};
use crate::script::native::{Call, Outcome};
use crate::script::stack::Stack;

/// A JSON token.
#[derive(Clone, Copy)]
enum Token {
    ObjectBegin,
    ObjectEnd,
    ArrayBegin,
    ArrayEnd,
    Colon,
    Comma,
    /// A string, whose bytes are in the reader's buffer.
    Text,
    Number(f64),
    Boolean(bool),
    Null,
    End,
    /// An invalid token, with the reason.
    Invalid(&'static str),
}

impl Token {
    fn name(&self) -> &'static str {
        match self {
            Token::ObjectBegin => "T_OBJ_BEGIN",
            Token::ObjectEnd => "T_OBJ_END",
            Token::ArrayBegin => "T_ARR_BEGIN",
            Token::ArrayEnd => "T_ARR_END",
            Token::Colon => "T_COLON",
            Token::Comma => "T_COMMA",
            Token::Text => "T_STRING",
            Token::Number(_) => "T_NUMBER",
            Token::Boolean(_) => "T_BOOLEAN",
            Token::Null => "T_NULL",
            Token::End => "T_END",
            Token::Invalid(why) => why,
        }
    }
}

struct Reader<'t> {
    text: &'t [u8],
    at: usize,
    /// The contents of the latest string token.
    buffer: &'t mut Vec<u8>,
    /// The 1-based position of the latest token.
    token_start: usize,
    invalid_numbers: bool,
    flags_arrays: bool,
}

/// Implements `cjson.decode`.
pub(super) fn decode(call: &mut Call<'_>) -> Outcome {
    let settings = begin(call)?;
    let text = call.text(1)?;
    let mut reader = Reader {
        text,
        at: 0,
        buffer: call.buffer,
        token_start: 1,
        invalid_numbers: settings.read_invalid,
        flags_arrays: settings.flags_arrays,
    };
    let stack = &mut call.stack;
    let open = &mut call.json.open;
    let mut token = reader.next();

    loop {
        match token {
            Token::ObjectBegin | Token::ArrayBegin => {
                if open.len() >= settings.read_depth {
                    let depth = open.len() + 1;
                    let at = reader.token_start;
                    return Err(format!("Found too many nested data structures ({depth}) at character {at}"));
                }
                if let Some((table, next)) = reader.push_table(stack, token)? {
                    open.push(table);
                    token = next;
                    continue;
                }
            }
            Token::Text => stack.push_text(reader.buffer),
            Token::Number(number) => stack.push_number(number),
            Token::Boolean(value) => stack.push_boolean(value),
            Token::Null => stack.push_null(),
            other => return Err(reader.expected("value", other)),
        }

        if reader.add_value(stack, open)? {
            return Ok(());
        }
        token = reader.next();
    }
}

impl Reader<'_> {
    /// Pushes a table for the opening `bracket`. Returns its state and its first value's token, or `None` if it is
    /// empty.
    fn push_table(&mut self, stack: &mut Stack, bracket: Token) -> Outcome<Option<(Open, Token)>> {
        stack.reserve();
        stack.push_table(0);
        if self.flags_arrays && matches!(bracket, Token::ArrayBegin) {
            stack.set_meta_flag(ARRAY_FLAG);
        }
        Ok(match (bracket, self.next()) {
            (Token::ObjectBegin, Token::ObjectEnd) | (Token::ArrayBegin, Token::ArrayEnd) => None,
            (Token::ObjectBegin, key) => {
                self.push_key(stack, key)?;
                Some((Open::Object, self.next()))
            }
            (_, next) => Some((Open::Array { done: 0, len: 0 }, next)),
        })
    }

    /// Adds the topmost value to its table, and closes all tables that end with it. Returns true at the end of the
    /// text.
    fn add_value(&mut self, stack: &mut Stack, open: &mut Vec<Open>) -> Outcome<bool> {
        loop {
            match open.last_mut() {
                Some(Open::Array { done, .. }) => {
                    *done += 1;
                    stack.set_element(*done);
                }
                Some(Open::Object) => stack.set(),
                None => {}
            }

            match (open.last(), self.next()) {
                (Some(Open::Array { .. }), Token::ArrayEnd) | (Some(Open::Object), Token::ObjectEnd) => open.pop(),
                (Some(Open::Array { .. }), Token::Comma) => return Ok(false),
                (Some(Open::Array { .. }), other) => return Err(self.expected("comma or array end", other)),
                (Some(Open::Object), Token::Comma) => {
                    let key = self.next();
                    return self.push_key(stack, key).map(|()| false);
                }
                (Some(Open::Object), other) => return Err(self.expected("comma or object end", other)),
                (None, Token::End) => return Ok(true),
                (None, other) => return Err(self.expected("the end", other)),
            };
        }
    }

    fn expected(&self, what: &str, found: Token) -> String {
        format!("Expected {what} but found {} at character {}", found.name(), self.token_start)
    }

    /// Pushes an object's key from `token`, and parses the colon after it.
    fn push_key(&mut self, stack: &mut Stack, token: Token) -> Outcome {
        let Token::Text = token else { return Err(self.expected("object key string", token)) };
        stack.push_text(self.buffer);
        match self.next() {
            Token::Colon => Ok(()),
            other => Err(self.expected("colon", other)),
        }
    }

    fn next(&mut self) -> Token {
        while matches!(self.text.get(self.at), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.at += 1;
        }
        self.token_start = self.at + 1;
        let Some(&byte) = self.text.get(self.at) else { return Token::End };
        let simple = match byte {
            b'{' => Token::ObjectBegin,
            b'}' => Token::ObjectEnd,
            b'[' => Token::ArrayBegin,
            b']' => Token::ArrayEnd,
            b':' => Token::Colon,
            b',' => Token::Comma,
            b'"' => return self.text(),
            _ => return self.word(),
        };
        self.at += 1;
        simple
    }

    /// Parses a number, or a word such as `true`.
    fn word(&mut self) -> Token {
        let rest = &self.text[self.at..];
        for (word, token) in
            [(&b"true"[..], Token::Boolean(true)), (b"false", Token::Boolean(false)), (b"null", Token::Null)]
        {
            if rest.starts_with(word) {
                self.at += word.len();
                return token;
            }
        }

        let is_part = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.');
        let len = rest.iter().position(|byte| !is_part(byte)).unwrap_or(rest.len());
        match number(&rest[..len]) {
            Some((number, is_valid_json)) if is_valid_json || self.invalid_numbers => {
                self.at += len;
                Token::Number(number)
            }
            Some(_) => Token::Invalid("invalid number"),
            None => Token::Invalid("invalid token"),
        }
    }

    fn text(&mut self) -> Token {
        self.buffer.clear();
        self.at += 1;
        loop {
            let start = self.at;
            match self.text.get(self.at) {
                None => {
                    self.token_start = start + 1;
                    return Token::Invalid("unexpected end of string");
                }
                Some(b'"') => {
                    self.at += 1;
                    return Token::Text;
                }
                Some(b'\\') => {
                    if let Err(why) = self.escape() {
                        self.token_start = start + 1;
                        return Token::Invalid(why);
                    }
                }
                Some(&byte) => {
                    self.buffer.push(byte);
                    self.at += 1;
                }
            }
        }
    }

    fn escape(&mut self) -> Result<(), &'static str> {
        let escaped = self.text.get(self.at + 1).copied().unwrap_or_default();
        let byte = match escaped {
            b'"' | b'\\' | b'/' => escaped,
            b'b' => 8,
            b't' => b'\t',
            b'n' => b'\n',
            b'f' => 12,
            b'r' => b'\r',
            b'u' => return self.unicode(),
            _ => return Err("invalid escape code"),
        };
        self.buffer.push(byte);
        self.at += 2;
        Ok(())
    }

    /// Parses `\uXXXX`, or two of them that form a surrogate pair.
    fn unicode(&mut self) -> Result<(), &'static str> {
        const INVALID_ESCAPE: &str = "invalid unicode escape code";
        let unit = |at: usize| {
            let digits = self.text.get(at..at + 6).filter(|code| code.starts_with(b"\\u"))?;
            let digits = std::str::from_utf8(&digits[2..]).ok().filter(|digits| !digits.starts_with('+'))?;
            u32::from_str_radix(digits, 16).ok()
        };
        let first = unit(self.at).ok_or(INVALID_ESCAPE)?;
        let (code, len) = match first {
            0xd800..0xdc00 => match unit(self.at + 6) {
                Some(second @ 0xdc00..0xe000) => (0x10000 + ((first - 0xd800) << 10) + (second - 0xdc00), 12),
                _ => return Err(INVALID_ESCAPE),
            },
            _ => (first, 6),
        };
        let character = char::from_u32(code).ok_or(INVALID_ESCAPE)?;
        self.buffer.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        self.at += len;
        Ok(())
    }
}

/// Parses a number, and also returns whether it is valid JSON. Hexadecimal numbers and infinity, for example, are not.
fn number(word: &[u8]) -> Option<(f64, bool)> {
    let text = std::str::from_utf8(word).ok()?;
    let digits = text.strip_prefix('-').unwrap_or(text);
    if let Some(hex) = digits.strip_prefix("0x").or(digits.strip_prefix("0X")) {
        let value = u64::from_str_radix(hex, 16).ok()? as f64;
        return Some((if digits.len() < text.len() { -value } else { value }, false));
    }
    if text.starts_with('+') {
        return None;
    }

    let value: f64 = text.parse().ok()?;
    let has_leading_zero = digits.len() > 1 && digits.starts_with('0') && digits.as_bytes()[1].is_ascii_digit();
    Some((value, digits.starts_with(|first: char| first.is_ascii_digit()) && !has_leading_zero))
}
