//! The `cmsgpack` library, compatible with lua-cmsgpack 0.4.
//!
//! Numbers use the shortest lossless encoding. A table with keys 1 to n is an array. Tables nested more than 16 levels
//! deep and values that MessagePack cannot represent become nil. As in Redis, binary strings, extensions and timestamps
//! are rejected.
//!
//! Source: the MessagePack specification.

use std::ffi::c_int;

use mlua::Table;

use super::heap::OutputLimit;
use super::native::{Call, Native, Natives, Outcome, bad_argument};
use super::stack::{Item, Stack, TOP};

const WRITE_DEPTH_MAX: usize = 16;
const READ_DEPTH_MAX: usize = 200;

const FUNCTIONS: &[Native] = &[
    ("pack", pack),
    ("unpack", |call| unpack(call, None, 0.0)),
    ("unpack_one", |call| {
        let offset = call.number_or(2, 0.0)?;
        unpack(call, Some(1), offset)
    }),
    ("unpack_limit", |call| {
        let limit = call.number(2)?;
        let offset = call.number_or(3, 0.0)?;
        unpack(call, (limit != 0.0 || offset != 0.0).then_some(limit as usize), offset)
    }),
];

/// Creates the library.
pub(super) fn library(natives: &Natives<'_>) -> mlua::Result<Table> {
    let cmsgpack = natives.library(FUNCTIONS)?;
    cmsgpack.raw_set("_NAME", "cmsgpack")?;
    cmsgpack.raw_set("_VERSION", "lua-cmsgpack 0.4.0")?;
    cmsgpack.raw_set("_DESCRIPTION", "MessagePack for Lua")?;
    Ok(cmsgpack)
}

fn pack(call: &mut Call<'_>) -> Outcome {
    if call.arguments == 0 {
        return Err(bad_argument(0, "pack", "MessagePack pack needs input."));
    }
    for at in 1..=call.arguments {
        write(&mut call.stack, at, call.buffer, &mut call.limit, 0);
    }
    call.limit.check(call.buffer)?;
    call.push_buffer();
    Ok(())
}

/// Appends `kind` and the lowest `size` bytes of a number, in big-endian order.
fn put(out: &mut Vec<u8>, kind: u8, bits: u64, size: usize) {
    out.push(kind);
    out.extend((0..size).rev().map(|at| (bits >> (8 * at)) as u8));
}

fn write(stack: &mut Stack, index: c_int, out: &mut Vec<u8>, limit: &mut OutputLimit<'_>, depth: usize) {
    if limit.check(out).is_err() {
        return;
    }
    match stack.get(index) {
        Item::Boolean(value) => out.push(if value { 0xc3 } else { 0xc2 }),
        item if let Some(number) = item.integer() => write_integer(number, out),
        Item::Number(number) if f64::from(number as f32) == number => {
            put(out, 0xca, (number as f32).to_bits().into(), 4)
        }
        Item::Number(number) => put(out, 0xcb, number.to_bits(), 8),
        Item::Text(text) => {
            match text.len() {
                len @ 0..32 => out.push(0xa0 | len as u8),
                len @ 32..256 => put(out, 0xd9, len as u64, 1),
                len @ 256..65536 => put(out, 0xda, len as u64, 2),
                len => put(out, 0xdb, len as u64, 4),
            }
            out.extend_from_slice(text);
        }
        Item::Table if depth < WRITE_DEPTH_MAX => {
            stack.reserve();
            stack.push_copy(index);
            write_table(stack, out, limit, depth + 1);
            stack.pop();
        }
        _ => out.push(0xc0),
    }
}

fn write_integer(number: i64, out: &mut Vec<u8>) {
    let bits = number as u64;
    match number {
        -32..128 => out.push(number as u8),
        128..0x100 => put(out, 0xcc, bits, 1),
        0x100..0x1_0000 => put(out, 0xcd, bits, 2),
        0x1_0000..0x1_0000_0000 => put(out, 0xce, bits, 4),
        0x1_0000_0000.. => put(out, 0xcf, bits, 8),
        -0x80..-32 => put(out, 0xd0, bits, 1),
        -0x8000..-0x80 => put(out, 0xd1, bits, 2),
        -0x8000_0000..-0x8000 => put(out, 0xd2, bits, 4),
        _ => put(out, 0xd3, bits, 8),
    }
}

/// Writes the topmost table.
fn write_table(stack: &mut Stack, out: &mut Vec<u8>, limit: &mut OutputLimit<'_>, depth: usize) {
    let mut len = 0;
    let mut highest = Some(0);
    stack.visit_keys(|stack, key| {
        len += 1;
        highest = highest.and_then(|highest| Some(stack.get(key).integer().filter(|key| *key > 0)?.max(highest)));
    });
    let is_array = highest == Some(len.into());
    let (short, long) = if is_array { (0x90, 0xdc) } else { (0x80, 0xde) };
    match len {
        0..16 => out.push(short | len as u8),
        16..65536 => put(out, long, len as u64, 2),
        _ => put(out, long + 1, len as u64, 4),
    }

    if !is_array {
        return stack.visit_keys(|stack, key| {
            for index in key..key + 2 {
                write(stack, index, out, limit, depth);
            }
        });
    }

    for number in 1..=len {
        stack.element(TOP, number);
        write(stack, TOP, out, limit, depth);
        stack.pop();
    }
}

/// Unpacks up to `limit` values starting at `offset`. If there is a limit, the first result is the next offset, or -1
/// at the end of the input.
fn unpack(call: &mut Call<'_>, limit: Option<usize>, offset: f64) -> Outcome {
    let bytes = call.text(1)?;
    let len = bytes.len();
    if offset < 0.0 {
        return Err(format!("Invalid request to unpack with offset of {offset} and limit of {len}."));
    }

    let mut reader = Reader { rest: bytes.get(offset as usize..).unwrap_or_default() };
    if offset > len as f64 {
        return Err(format!("Start offset {offset} greater than input length {len}."));
    }

    while !reader.rest.is_empty() && limit.is_none_or(|limit| ((call.len() - call.arguments) as usize) < limit) {
        call.reserve();
        reader.push_value(call, 0)?;
    }

    if limit.is_some() {
        call.push_number(if reader.rest.is_empty() { -1.0 } else { (len - reader.rest.len()) as f64 });
        call.stack.insert(call.arguments + 1);
    }
    Ok(())
}

struct Reader<'t> {
    rest: &'t [u8],
}

impl<'t> Reader<'t> {
    fn take(&mut self, len: usize) -> Outcome<&'t [u8]> {
        let (taken, rest) = self.rest.split_at_checked(len).ok_or("Missing bytes in input.")?;
        self.rest = rest;
        Ok(taken)
    }

    fn number(&mut self, size: usize) -> Outcome<u64> {
        Ok(self.take(size)?.iter().fold(0, |number, &byte| number << 8 | u64::from(byte)))
    }

    /// Parses a signed number of `size` bytes.
    fn signed(&mut self, size: usize) -> Outcome<i64> {
        let unused = 64 - 8 * size;
        Ok((self.number(size)? << unused) as i64 >> unused)
    }

    fn push_value(&mut self, stack: &mut Stack, depth: usize) -> Outcome {
        let kind = self.take(1)?[0];
        match kind {
            0..0x80 | 0xe0.. => stack.push_number((kind as i8).into()),
            0xc0 => stack.push_nil(),
            0xc2 | 0xc3 => stack.push_boolean(kind == 0xc3),
            0xca => stack.push_number(f64::from(f32::from_bits(self.number(4)? as u32))),
            0xcb => stack.push_number(f64::from_bits(self.number(8)?)),
            0xcc..=0xcf => stack.push_number(self.number(1 << (kind - 0xcc))? as f64),
            0xd0..=0xd3 => stack.push_number(self.signed(1 << (kind - 0xd0))? as f64),
            0xa0..0xc0 => stack.push_text(self.take(usize::from(kind & 0x1f))?),
            0xd9..=0xdb => {
                let len = self.number(1 << (kind - 0xd9))? as usize;
                stack.push_text(self.take(len)?)
            }
            0x90..0xa0 => self.push_table(stack, usize::from(kind & 0xf), false, depth)?,
            0x80..0x90 => self.push_table(stack, usize::from(kind & 0xf), true, depth)?,
            0xdc..=0xdf => {
                let len = self.number(if kind & 1 == 0 { 2 } else { 4 })? as usize;
                self.push_table(stack, len, kind >= 0xde, depth)?
            }
            _ => return Err("Bad data format in input.".into()),
        }
        Ok(())
    }

    fn push_table(&mut self, stack: &mut Stack, len: usize, is_map: bool, depth: usize) -> Outcome {
        if depth == READ_DEPTH_MAX {
            return Err("Bad data format in input.".into());
        }
        stack.reserve();
        stack.push_table(0);
        for number in 1..=len {
            self.push_value(stack, depth + 1)?;
            if !is_map {
                stack.set_element(number as c_int);
                continue;
            }
            self.push_value(stack, depth + 1)?;
            if matches!(stack.get(TOP - 1), Item::Nil) { stack.truncate(stack.len() - 2) } else { stack.set() }
        }
        Ok(())
    }
}
