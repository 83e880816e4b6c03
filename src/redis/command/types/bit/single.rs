//! `SETBIT` and `GETBIT`.

use super::offset;
use crate::command::db::{Class, Ctx};
use crate::command::model::number::parse_integer;
use crate::command::types::string::Body;
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;

/// Returns the mask that selects bit `offset` within its byte.
fn mask(offset: u64) -> u8 {
    0x80 >> (offset % 8)
}

pub(super) fn setbit(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let key = args[1];
    let offset = offset(args[2], None)?;
    let on = match parse_integer(args[3]) {
        Some(0) => false,
        Some(1) => true,
        _ => return Err(Failure::Text("ERR bit is not an integer or out of range")),
    };
    let mut body = Body::open_or_new(ctx, key)?;
    let at = offset / 8;
    let mask = mask(offset);
    let mut byte = [0];
    body.read(ctx, at, &mut byte)?;
    let old = byte[0] & mask != 0;

    if old != on || at >= body.len() {
        byte[0] ^= if old == on { 0 } else { mask };
        body.write(ctx, at, &byte)?;
        body.save(ctx)?;
        ctx.notify(key, Class::String, "setbit");
    } else {
        body.save_encoding(ctx)?;
    }
    out.integer(i64::from(old));
    Ok(())
}

pub(super) fn getbit(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let offset = offset(args[2], None)?;
    let mut byte = [0];
    if let Some(body) = Body::open(ctx, args[1])? {
        body.read(ctx, offset / 8, &mut byte)?;
    }
    out.integer(i64::from(byte[0] & mask(offset) != 0));
    Ok(())
}
