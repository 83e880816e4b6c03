//! The `struct` library: packs values into C struct layouts.
//!
//! | option | value | bytes |
//! |---|---|---|
//! | `b B`, `h H`, `i I`, `l L`, `T` | integer, unsigned if the letter is a capital | 1, 2, 4, 8, 8 |
//! | `in`, `In` | integer | n, up to 32 |
//! | `f`, `d` | number | 4, 8 |
//! | `s` | string | up to a zero byte |
//! | `cn`, `c0` | string | n; for `c0` the whole string, or the length given by the number before it |
//! | `x` | - | a zero byte |
//!
//! `>` and `<` select big-endian and little-endian order; the default is little-endian. `!n` aligns to up to n bytes;
//! the default is 1.
//!
//! Source: the manual of struct 0.2 (Roberto Ierusalimschy).

use super::native::{Call, Native, Outcome, bad_argument};
use super::stack::{self, TOP};

const SIZE_MAX: usize = 32;
const NATIVE_ALIGNMENT: usize = 8;

pub(super) const FUNCTIONS: &[Native] = &[("pack", pack), ("unpack", unpack), ("size", size)];

fn size(call: &mut Call<'_>) -> Outcome {
    let mut layout = Layout::of(call)?;
    let mut len = 0;
    while let Some(item) = layout.next(len)? {
        if item.kind == b's' || item.kind == b'c' && item.size == 0 {
            let why = format!("option '{}' has no fixed size", if item.kind == b's' { "s" } else { "c0" });
            return Err(bad_argument(1, "size", &why));
        }
        len += item.padding + item.size;
    }
    call.push_number(len as f64);
    Ok(())
}

/// One field in a format string.
struct Item {
    kind: u8,
    size: usize,
    /// Number of padding bytes before the field.
    padding: usize,
    big_endian: bool,
}

impl Item {
    fn is_signed(&self) -> bool {
        matches!(self.kind, b'b' | b'h' | b'i' | b'l')
    }
}

/// A format string parser.
struct Layout<'c> {
    format: &'c [u8],
    at: usize,
    alignment: usize,
    big_endian: bool,
    caller: &'static str,
}

impl<'c> Layout<'c> {
    fn of(call: &mut Call<'c>) -> Outcome<Layout<'c>> {
        Ok(Layout { format: call.text(1)?, at: 0, alignment: 1, big_endian: false, caller: call.name })
    }

    /// Parses an optional number. It must be below 2^31, so that adding sizes cannot overflow.
    fn number(&mut self) -> Outcome<Option<usize>> {
        let digits = self.format[self.at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        let text = &self.format[self.at..self.at + digits];
        self.at += digits;
        let number = text.iter().try_fold(0_i32, |all, digit| all.checked_mul(10)?.checked_add((digit - b'0').into()));
        let number = number.ok_or("integral size overflow")?;
        Ok((digits > 0).then_some(number as usize))
    }

    /// Returns the next item. `len` is the offset before its padding.
    fn next(&mut self, len: usize) -> Outcome<Option<Item>> {
        while let Some(&kind) = self.format.get(self.at) {
            self.at += 1;
            let size = match kind {
                b'b' | b'B' | b'x' => 1,
                b'h' | b'H' => 2,
                b'l' | b'L' | b'T' | b'd' => 8,
                b'f' => 4,
                b's' => 0,
                b'c' => self.number()?.unwrap_or(1),
                b'i' | b'I' => {
                    let size = self.number()?.unwrap_or(4);
                    if size > SIZE_MAX {
                        let why = format!("integral size {size} is larger than limit of {SIZE_MAX}");
                        return Err(why);
                    }
                    size
                }
                b' ' => continue,
                b'<' | b'>' => {
                    self.big_endian = kind == b'>';
                    continue;
                }
                b'!' => {
                    self.alignment = self.number()?.unwrap_or(NATIVE_ALIGNMENT);
                    if !self.alignment.is_power_of_two() {
                        return Err(format!("alignment {} is not a power of 2", self.alignment));
                    }
                    continue;
                }
                other => {
                    let why = format!("invalid format option '{}'", char::from(other));
                    return Err(bad_argument(1, self.caller, &why));
                }
            };
            let align = if kind == b'c' || size == 0 { 1 } else { size.min(self.alignment) };
            let padding = if align > 1 { (align - (len & (align - 1))) & (align - 1) } else { 0 };
            return Ok(Some(Item { kind, size, padding, big_endian: self.big_endian }));
        }
        Ok(None)
    }
}

fn pack(call: &mut Call<'_>) -> Outcome {
    let mut layout = Layout::of(call)?;
    let mut at = 2;
    while let Some(item) = layout.next(call.buffer.len())? {
        call.buffer.resize(call.buffer.len() + item.padding, 0);
        match item.kind {
            b'x' => {
                call.buffer.push(0);
                continue;
            }
            b's' | b'c' => {
                let text = call.text(at)?;
                let len = if item.size == 0 { text.len() } else { item.size };
                let part = text.get(..len).ok_or_else(|| bad_argument(at + 1, "pack", "string too short"))?;
                call.buffer.extend_from_slice(part);
                call.buffer.extend((item.kind == b's').then_some(0));
            }
            kind => {
                let bits = match (kind, call.number(at)?) {
                    (b'f', number) => (number as f32).to_bits().into(),
                    (b'd', number) => number.to_bits(),
                    (_, number) if number < 0.0 => number as i64 as u64,
                    (_, number) => number as u64,
                };
                write_integer(call.buffer, &item, bits);
            }
        }
        call.limit.check(call.buffer)?;
        at += 1;
    }
    call.push_buffer();
    Ok(())
}

/// Appends an integer. Bytes beyond the eighth are zero.
fn write_integer(out: &mut Vec<u8>, item: &Item, bits: u64) {
    let byte = |at: usize| if at < 8 { (bits >> (8 * at)) as u8 } else { 0 };
    match item.big_endian {
        true => out.extend((0..item.size).rev().map(byte)),
        false => out.extend((0..item.size).map(byte)),
    }
}

fn get(bytes: &[u8], big_endian: bool) -> u64 {
    let join = |bits: u64, &byte: &u8| bits << 8 | u64::from(byte);
    if big_endian { bytes.iter().fold(0, join) } else { bytes.iter().rev().fold(0, join) }
}

fn unpack(call: &mut Call<'_>) -> Outcome {
    let mut layout = Layout::of(call)?;
    let data = call.text(2)?;
    let from = call.number_or(3, 1.0)?;
    let Some(mut at) = (from as usize).checked_sub(1) else {
        return Err(bad_argument(3, "unpack", "offset must be 1 or greater"));
    };

    while let Some(mut item) = layout.next(at)? {
        call.reserve();
        at = at.saturating_add(item.padding);
        if item.kind == b'c' && item.size == 0 {
            item.size = match call.get(TOP) {
                stack::Item::Number(size) if size >= 0.0 && call.len() > call.arguments => size as usize,
                _ => return Err("format 'c0' needs a previous size".into()),
            };
            call.pop();
        }

        let rest = data.get(at..).filter(|rest| rest.len() >= item.size);
        let rest = rest.ok_or_else(|| bad_argument(2, "unpack", "data string too short"))?;
        let bytes = &rest[..item.size];
        at += item.size;
        match item.kind {
            b'x' => {}
            b'c' => call.push_text(bytes),
            b's' => {
                let len = rest.iter().position(|&byte| byte == 0);
                let len = len.ok_or("unfinished string in data")?;
                call.push_text(&rest[..len]);
                at += len + 1;
            }
            b'f' => call.push_number(f64::from(f32::from_bits(get(bytes, item.big_endian) as u32))),
            b'd' => call.push_number(f64::from_bits(get(bytes, item.big_endian))),
            _ => {
                let bits = get(bytes, item.big_endian);
                let unused = 64_usize.saturating_sub(8 * item.size).min(63);
                let number = if item.is_signed() { ((bits << unused) as i64 >> unused) as f64 } else { bits as f64 };
                call.push_number(number);
            }
        }
    }
    call.push_number(at as f64 + 1.0);
    Ok(())
}
