//! The library `struct`: packs values into the bytes of C structures.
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
//! `>` and `<` select big-endian and little-endian order; the default is little-endian. `!n` aligns to up to n bytes; the default is 1.
//!
//! Source: the manual of struct 0.2 (Roberto Ierusalimschy).

use mlua::{Lua, MultiValue, Table, Value, Variadic};

use super::vm::{Raised, define, number_at, text_at};

type Args = Variadic<Value>;

const SIZE_MAX: usize = 32;
const NATIVE_ALIGNMENT: usize = 8;

/// Creates the library.
pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    define(lua, &library, "pack", pack)?;
    define(lua, &library, "unpack", unpack)?;
    define(lua, &library, "size", |lua, args: Args| {
        let format = text_at(lua, &args, 1, "size")?;
        let mut layout = Layout::new(&format.as_bytes(), "size");
        let mut len = 0;
        while let Some(item) = layout.next(len)? {
            if item.kind == b's' || item.kind == b'c' && item.size == 0 {
                let why = format!("option '{}' has no fixed size", if item.kind == b's' { "s" } else { "c0" });
                return Err(Raised::argument(1, "size", &why));
            }
            len += item.padding + item.size;
        }
        Ok(len)
    })?;
    Ok(library)
}

/// One item of a format.
struct Item {
    kind: u8,
    size: usize,
    /// Padding bytes before it.
    padding: usize,
    big_endian: bool,
}

impl Item {
    fn is_signed(&self) -> bool {
        matches!(self.kind, b'b' | b'h' | b'i' | b'l')
    }
}

/// Parses a format.
struct Layout {
    format: Vec<u8>,
    at: usize,
    alignment: usize,
    big_endian: bool,
    caller: &'static str,
}

impl Layout {
    fn new(format: &[u8], caller: &'static str) -> Layout {
        Layout { format: format.to_vec(), at: 0, alignment: 1, big_endian: false, caller }
    }

    /// Parses the number at this position, if there is one. It is below 2^31, so that sums of sizes cannot overflow.
    fn number(&mut self) -> Result<Option<usize>, Raised> {
        let digits = self.format[self.at..].iter().take_while(|byte| byte.is_ascii_digit()).count();
        let text = &self.format[self.at..self.at + digits];
        self.at += digits;
        let number = text.iter().try_fold(0_i32, |all, digit| all.checked_mul(10)?.checked_add((digit - b'0').into()));
        let number = number.ok_or_else(|| Raised::here("integral size overflow"))?;
        Ok((digits > 0).then_some(number as usize))
    }

    /// Returns the next item. `len` is the offset before its padding.
    fn next(&mut self, len: usize) -> Result<Option<Item>, Raised> {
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
                        return Err(Raised::here(why));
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
                        return Err(Raised::here(format!("alignment {} is not a power of 2", self.alignment)));
                    }
                    continue;
                }
                other => {
                    let why = format!("invalid format option '{}'", char::from(other));
                    return Err(Raised::argument(1, self.caller, &why));
                }
            };
            let to = if kind == b'c' || size == 0 { 1 } else { size.min(self.alignment) };
            let padding = if to > 1 { (to - (len & (to - 1))) & (to - 1) } else { 0 };
            return Ok(Some(Item { kind, size, padding, big_endian: self.big_endian }));
        }
        Ok(None)
    }
}

fn pack(lua: &Lua, args: Args) -> Result<mlua::LuaString, Raised> {
    let format = text_at(lua, &args, 1, "pack")?;
    let mut layout = Layout::new(&format.as_bytes(), "pack");
    let mut out = Vec::new();
    let mut at = 2;
    while let Some(item) = layout.next(out.len())? {
        out.resize(out.len() + item.padding, 0);
        match item.kind {
            b'x' => {
                out.push(0);
                continue;
            }
            b's' | b'c' => {
                let text = text_at(lua, &args, at, "pack")?;
                let text = text.as_bytes();
                let len = if item.size == 0 { text.len() } else { item.size };
                let part = text.get(..len).ok_or_else(|| Raised::argument(at + 1, "pack", "string too short"))?;
                out.extend_from_slice(part);
                if item.kind == b's' {
                    out.push(0);
                }
            }
            b'f' => put(&mut out, &item, u64::from((number_at(&args, at, "pack")? as f32).to_bits())),
            b'd' => put(&mut out, &item, number_at(&args, at, "pack")?.to_bits()),
            _ => {
                let number = number_at(&args, at, "pack")?;
                put(&mut out, &item, if number < 0.0 { number as i64 as u64 } else { number as u64 });
            }
        }
        at += 1;
    }
    Ok(lua.create_string(out)?)
}

/// Appends an integer. Bytes beyond the eighth are zero.
fn put(out: &mut Vec<u8>, item: &Item, bits: u64) {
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

fn unpack(lua: &Lua, args: Args) -> Result<MultiValue, Raised> {
    let format = text_at(lua, &args, 1, "unpack")?;
    let data = text_at(lua, &args, 2, "unpack")?;
    let data = data.as_bytes();
    let from = if args.len() > 2 { number_at(&args, 3, "unpack")? } else { 1.0 };
    let Some(mut at) = (from as usize).checked_sub(1) else {
        return Err(Raised::argument(3, "unpack", "offset must be 1 or greater"));
    };
    let mut layout = Layout::new(&format.as_bytes(), "unpack");
    let mut values = Vec::new();
    while let Some(mut item) = layout.next(at)? {
        at = at.saturating_add(item.padding);
        if item.kind == b'c' && item.size == 0 {
            item.size = match values.pop() {
                Some(Value::Number(size)) if size >= 0.0 => size as usize,
                _ => return Err(Raised::here("format 'c0' needs a previous size")),
            };
        }
        let rest = data.get(at..).filter(|rest| rest.len() >= item.size);
        let rest = rest.ok_or_else(|| Raised::argument(2, "unpack", "data string too short"))?;
        let bytes = &rest[..item.size];
        at += item.size;
        match item.kind {
            b'x' => {}
            b'c' => values.push(Value::String(lua.create_string(bytes)?)),
            b's' => {
                let len = rest.iter().position(|&byte| byte == 0);
                let len = len.ok_or_else(|| Raised::here("unfinished string in data"))?;
                values.push(Value::String(lua.create_string(&rest[..len])?));
                at += len + 1;
            }
            b'f' => values.push(Value::Number(f64::from(f32::from_bits(get(bytes, item.big_endian) as u32)))),
            b'd' => values.push(Value::Number(f64::from_bits(get(bytes, item.big_endian)))),
            _ => {
                let bits = get(bytes, item.big_endian);
                let unused = 64_usize.saturating_sub(8 * item.size).min(63);
                let number = if item.is_signed() { ((bits << unused) as i64 >> unused) as f64 } else { bits as f64 };
                values.push(Value::Number(number));
            }
        }
    }
    values.push(Value::Number(at as f64 + 1.0));
    Ok(MultiValue::from_vec(values))
}
