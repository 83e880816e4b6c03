//! Commands that increment a numeric field, preserving its expiry.
//!
//! Source: `t_hash.c` of Redis 7.4, for the order of checks and the error texts.

use super::data::Hash;
use super::expire::log_expiry;
use crate::command::db::{Class, Ctx};
use crate::command::model::data_errors;
use crate::command::model::long_double::LongDouble;
use crate::command::model::number::{integer, parse_integer};
use crate::command::types::member_table::MemberChange;
use crate::command::types::member_table::format::Cell;
use crate::command::{Failure, Outcome};
use crate::resp::{Encoder, decimal};

pub(super) fn hincrby(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let key = args[1];
    let increment = integer(args[3])?;
    let mut hash = Hash::open_or_new(ctx, key)?;
    let mut sum = 0;
    let mut text = [0; 20];
    hash.update(ctx, args[2], |old| {
        let value = old.map_or(Some(0), |cell| parse_integer(cell.value));
        let value = value.ok_or(data_errors::FIELD_NOT_INTEGER)?;
        sum = value.checked_add(increment).ok_or(data_errors::INTEGER_OVERFLOW)?;
        Ok(MemberChange::Put(Cell { value: decimal(sum, &mut text), expiry: old.and_then(|cell| cell.expiry) }))
    })?;

    ctx.notify(key, Class::Hash, "hincrby");
    hash.save(ctx)?;
    out.integer(sum);
    Ok(())
}

pub(super) fn hincrbyfloat(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let key = args[1];
    let increment = LongDouble::parse(args[3]).ok_or(Failure::NOT_FLOAT)?;
    if increment.is_infinite() {
        return Err(Failure::Text("ERR value is NaN or Infinity"));
    }

    let mut hash = Hash::open_or_new(ctx, key)?;
    let mut text = String::new();
    let mut expiry = None;
    hash.update(ctx, args[2], |old| {
        expiry = old.and_then(|cell| cell.expiry);
        let value = LongDouble::parse(old.map_or(b"0", |cell| cell.value));
        let value = value.ok_or(data_errors::FIELD_NOT_FLOAT)?;
        let sum = value.checked_add(increment);
        text = sum.ok_or(data_errors::FLOAT_OVERFLOW)?.format();
        Ok(MemberChange::Put(Cell { value: text.as_bytes(), expiry }))
    })?;

    ctx.notify(key, Class::Hash, "hincrbyfloat");
    ctx.propagate_as(&[b"HSET", key, args[2], text.as_bytes()]);
    if expiry.is_some() {
        log_expiry(ctx, key, expiry, &[args[2]]);
    }

    hash.save(ctx)?;
    out.bulk(text.as_bytes());
    Ok(())
}
