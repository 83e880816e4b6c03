//! `BITFIELD`: a string as an array of integers, 1 to 64 bits wide, that begin at any bit.
//!
//! All operations are parsed before any of them runs. The string is then extended to the last bit that any of them
//! writes, even if that write overflows under `FAIL`.

use super::offset;
use crate::command::db::{Class, Ctx};
use crate::command::model::arguments::Arguments;
use crate::command::model::number::{integer, parse_integer};
use crate::command::types::string::Body;
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;

/// The overflow policy.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Overflow {
    /// Wrap around, discarding the high bits.
    Wrap,
    /// Clamp to the type's minimum or maximum.
    Saturate,
    /// Leave the field unchanged.
    Fail,
}

#[derive(Clone, Copy)]
enum Action {
    Get,
    Set(i64),
    Add(i64),
}

/// A field's integer type, such as `i5` or `u63`.
#[derive(Clone, Copy)]
struct FieldType {
    signed: bool,
    bits: u32,
}

impl FieldType {
    fn parse(text: &[u8]) -> Result<FieldType, Failure> {
        let (signed, bits) = match text {
            [b'i', bits @ ..] => (true, bits),
            [b'u', bits @ ..] => (false, bits),
            _ => (false, &text[..0]),
        };
        let bits_max = if signed { 64 } else { 63 };
        let bits = parse_integer(bits).and_then(|bits| u32::try_from(bits).ok());
        match bits.filter(|bits| (1..=bits_max).contains(bits)) {
            Some(bits) => Ok(FieldType { signed, bits }),
            None => Err(Failure::Text(
                "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
            )),
        }
    }

    /// Interprets the lowest bits of a number as this type.
    fn wrap(self, number: i128) -> i128 {
        let rest = 128 - self.bits;
        if self.signed { number << rest >> rest } else { ((number << rest) as u128 >> rest) as i128 }
    }

    /// Applies the overflow policy to `number`. Returns `None` if it overflows under `FAIL`.
    fn fit(self, number: i128, overflow: Overflow) -> Option<i128> {
        let (min, max) = match self.signed {
            true => (-(1i128 << (self.bits - 1)), (1 << (self.bits - 1)) - 1),
            false => (0, (1i128 << self.bits) - 1),
        };
        match overflow {
            _ if (min..=max).contains(&number) => Some(number),
            Overflow::Wrap => Some(self.wrap(number)),
            Overflow::Saturate => Some(number.clamp(min, max)),
            Overflow::Fail => None,
        }
    }
}

struct Operation {
    action: Action,
    kind: FieldType,
    offset: u64,
    overflow: Overflow,
}

/// Parses the operations in a request.
fn parse(args: &[&[u8]]) -> Result<Vec<Operation>, Failure> {
    let mut operations = Vec::new();
    let mut overflow = Overflow::Wrap;
    let mut rest = Arguments(args);
    while let Some(name) = rest.word() {
        let action: Option<fn(i64) -> Action> = match name.to_ascii_lowercase().as_slice() {
            b"get" => None,
            b"set" => Some(Action::Set),
            b"incrby" => Some(Action::Add),
            b"overflow" => {
                overflow = match rest.value()?.to_ascii_lowercase().as_slice() {
                    b"wrap" => Overflow::Wrap,
                    b"sat" => Overflow::Saturate,
                    b"fail" => Overflow::Fail,
                    _ => return Err(Failure::Text("ERR Invalid OVERFLOW type specified")),
                };
                continue;
            }
            _ => return Err(Failure::SYNTAX),
        };
        let operands = rest.take(if action.is_some() { 3 } else { 2 }).ok_or(Failure::SYNTAX)?;
        let kind = FieldType::parse(operands[0])?;
        let offset = offset(operands[1], Some(kind.bits))?;
        let action = action.map_or(Ok(Action::Get), |action| integer(operands[2]).map(action))?;
        operations.push(Operation { action, kind, offset, overflow });
    }
    Ok(operations)
}

impl Operation {
    fn writes(&self) -> bool {
        !matches!(self.action, Action::Get)
    }

    /// Returns the field's first byte offset, the number of bytes it spans, and the number of trailing bits in the last
    /// byte.
    fn position(&self) -> (u64, usize, u32) {
        let first = self.offset / 8;
        let end = self.offset + u64::from(self.kind.bits);
        let len = (end.div_ceil(8) - first) as usize;
        (first, len, ((first + len as u64) * 8 - end) as u32)
    }

    /// Reads the field. Bits past the end of the string read as 0.
    fn read(&self, ctx: &Ctx<'_>, body: Option<&Body<'_>>) -> Result<i128, Failure> {
        let (first, len, trailing_bits) = self.position();
        let mut bytes = [0; 9];
        if let Some(body) = body {
            body.read(ctx, first, &mut bytes[..len])?;
        }
        let window = bytes[..len].iter().fold(0i128, |window, byte| window << 8 | i128::from(*byte));
        Ok(self.kind.wrap(window >> trailing_bits))
    }

    fn write(&self, ctx: &mut Ctx<'_>, body: &mut Body<'_>, number: i128) -> Outcome {
        let (first, len, trailing_bits) = self.position();
        let mut bytes = [0; 9];
        body.read(ctx, first, &mut bytes[..len])?;
        let mask = ((1u128 << self.kind.bits) - 1) << trailing_bits;
        let number = (number as u128) << trailing_bits;
        for (at, byte) in bytes[..len].iter_mut().rev().enumerate() {
            let mask = (mask >> (8 * at)) as u8;
            let new = (number >> (8 * at)) as u8;
            *byte = *byte & !mask | new & mask;
        }
        body.write(ctx, first, &bytes[..len])
    }
}

/// Returns the key access flags for a `BITFIELD` request. A `GET` counts as a read even if its arguments are invalid.
pub(super) fn uses(args: &[&[u8]]) -> &'static str {
    let mut remaining = args.get(2..).unwrap_or_default();
    loop {
        remaining = match remaining {
            [] => return "RO access",
            [word, _, _, rest @ ..] if word.eq_ignore_ascii_case(b"get") => rest,
            [word, _, rest @ ..] if word.eq_ignore_ascii_case(b"overflow") => rest,
            _ => return "RW access update",
        };
    }
}

pub(super) fn bitfield(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    execute(ctx, args[1], &parse(&args[2..])?, out)
}

pub(super) fn bitfield_ro(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let operations = parse(&args[2..])?;
    if operations.iter().any(Operation::writes) {
        return Err(Failure::Text("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    execute(ctx, args[1], &operations, out)
}

fn execute(ctx: &mut Ctx<'_>, key: &[u8], operations: &[Operation], out: &mut Encoder) -> Outcome {
    let write_ends = operations.iter().filter(|operation| operation.writes()).map(|operation| {
        let (first, len, _) = operation.position();
        first + len as u64
    });
    let Some(len) = write_ends.max() else {
        ctx.reads(true);
        let body = Body::open(ctx, key)?;
        out.array(operations.len());
        for operation in operations {
            out.integer(operation.read(ctx, body.as_ref())? as i64);
        }
        return Ok(());
    };

    let mut body = Body::open_or_new(ctx, key)?;
    let grows = !body.exists() || len > body.len();
    body.reach(ctx, len)?;
    let mut changed = false;
    out.array(operations.len());
    for operation in operations {
        let old = operation.read(ctx, Some(&body))?;
        let (new, reply) = match operation.action {
            Action::Get => (None, Some(old)),
            Action::Set(value) => {
                // For unsigned fields, a negative argument is reinterpreted as a `u64`.
                let value = if operation.kind.signed { i128::from(value) } else { i128::from(value as u64) };
                let new = operation.kind.fit(value, operation.overflow);
                (new, new.map(|_| old))
            }
            Action::Add(value) => {
                let new = operation.kind.fit(old + i128::from(value), operation.overflow);
                (new, new)
            }
        };

        if let Some(new) = new.filter(|new| grows || *new != old) {
            changed = true;
            ctx.count_changes(1);
            operation.write(ctx, &mut body, new)?;
        }

        match reply {
            Some(number) => out.integer(number as i64),
            None => out.null(),
        }
    }

    if changed || grows {
        body.save(ctx)?;
        ctx.notify(key, Class::String, "setbit");
    } else {
        body.save_encoding(ctx)?;
    }
    Ok(())
}
