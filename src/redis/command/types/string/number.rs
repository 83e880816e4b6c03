//! Commands on numeric strings.

use super::body::Body;
use super::chunks::Text;
use crate::command::db::{Class, Ctx};
use crate::command::model::data_errors;
use crate::command::model::format::Encoding;
use crate::command::model::long_double::LongDouble;
use crate::command::model::number::integer;
use crate::command::registry::{DENYOOM, FAST, Keys, STRING, WRITE};
use crate::command::{Command, Failure, Outcome};
use crate::resp::{Encoder, decimal};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("decr", |ctx, args, out| add(ctx, args[1], -1, out), "key", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(STRING, "1.0.0", "O(1)", "Subtracts 1 from the integer at a key.").key_flags(&["RW access update"]),
    Command::new("decrby", decrby, "key decrement", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(STRING, "1.0.0", "O(1)",
            "Subtracts an amount from the integer at a key.").key_flags(&["RW access update"]),
    Command::new("incr", |ctx, args, out| add(ctx, args[1], 1, out), "key", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(STRING, "1.0.0", "O(1)", "Adds 1 to the integer at a key.").key_flags(&["RW access update"]),
    Command::new("incrby", |ctx, args, out| add(ctx, args[1], integer(args[2])?, out), "key increment", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(STRING, "1.0.0", "O(1)", "Adds an amount to the integer at a key.").key_flags(&["RW access update"]),
    Command::new("incrbyfloat", incrbyfloat, "key increment:double", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(STRING, "2.6.0", "O(1)",
            "Adds a floating-point amount to the number at a key.").key_flags(&["RW access update"]),
];

/// `INCR`, `DECR`, `INCRBY` and `DECRBY`.
fn add(ctx: &mut Ctx<'_>, key: &[u8], increment: i64, out: &mut Encoder) -> Outcome {
    let (value, expiry) = match ctx.get(key)? {
        Some(object) => (integer(Text::of(&object)?.digits())?, object.header().expiry),
        None => (0, None),
    };
    let sum = value.checked_add(increment).ok_or(data_errors::INTEGER_OVERFLOW)?;
    ctx.put_string(key, Encoding::ByValue, expiry, &[decimal(sum, &mut [0; 20])])?;
    ctx.notify(key, Class::String, "incrby");
    out.integer(sum);
    Ok(())
}

fn decrby(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let decrement = integer(args[2])?;
    let increment = decrement.checked_neg().ok_or(Failure::Text("ERR decrement would overflow"))?;
    add(ctx, args[1], increment, out)
}

fn incrbyfloat(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let number = |text: &[u8]| LongDouble::parse(text).ok_or(Failure::NOT_FLOAT);
    let (value, expiry) = match Body::open(ctx, args[1])? {
        Some(body) => (number(&body.digits(ctx)?)?, body.expiry()),
        None => (number(b"0")?, None),
    };
    let sum = value.checked_add(number(args[2])?).ok_or(data_errors::FLOAT_OVERFLOW)?.format();
    ctx.put_string(args[1], Encoding::Text, expiry, &[sum.as_bytes()])?;
    ctx.notify(args[1], Class::String, "incrbyfloat");
    ctx.propagate_as(&[b"SET", args[1], sum.as_bytes(), b"KEEPTTL"]);
    out.bulk(sum.as_bytes());
    Ok(())
}
