//! Commands that set, return and remove fields.
//!
//! Source: `t_hash.c` of Redis 7.4, for the order of checks and the error texts.

use super::data::Hash;
use crate::command::db::{Class, Ctx, Use};
use crate::command::model::format::Kind;
use crate::command::types::member_table::MemberChange;
use crate::command::types::member_table::format::Cell;
use crate::command::types::packed;
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;

/// `HSET` and `HMSET`. Returns the number of new fields.
pub(super) fn set_all(ctx: &mut Ctx<'_>, args: &[&[u8]]) -> Result<i64, Failure> {
    let (pairs, rest) = args[2..].as_chunks::<2>();
    if !rest.is_empty() {
        return Err(Failure::arity(ctx.command));
    }

    let mut hash = Hash::open_or_new(ctx, args[1])?;
    hash.expect_members(pairs.len())?;
    let mut new = 0;
    for [field, value] in pairs {
        new += i64::from(hash.set(ctx, field, value)?);
    }

    ctx.count_changes(pairs.len() as u64);
    ctx.notify(args[1], Class::Hash, "hset");
    hash.save(ctx)?;
    Ok(new)
}

pub(super) fn hsetnx(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let mut hash = Hash::open_or_new(ctx, args[1])?;
    let mut new = false;
    hash.update(ctx, args[2], |old| {
        new = old.is_none();
        Ok(if new { MemberChange::Put(Cell { value: args[3], expiry: None }) } else { MemberChange::Keep })
    })?;
    if new {
        ctx.notify(args[1], Class::Hash, "hset");
        hash.save(ctx)?;
    }
    out.integer(i64::from(new));
    Ok(())
}

pub(super) fn hdel(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let mut removed = 0;
    if let Some(mut hash) = Hash::open(ctx, args[1])? {
        for field in &args[2..] {
            removed += i64::from(hash.remove_member(ctx, field)?);
        }
        if removed > 0 {
            ctx.count_changes(removed as u64);
            ctx.notify(args[1], Class::Hash, "hdel");
            hash.save(ctx)?;
        }
    }
    out.integer(removed);
    Ok(())
}

/// Replies with the value of a field, or with null if there is none.
#[inline]
fn reply_value(ctx: &Ctx<'_>, hash: Option<&Hash<'_>>, field: &[u8], out: &mut Encoder) -> Outcome {
    if hash.map_or(Ok(None), |hash| hash.find(ctx, field, |cell| out.bulk(cell.value)))?.is_none() {
        out.null();
    }
    Ok(())
}

pub(super) fn hget(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let hash = Hash::read(ctx, args[1])?;
    reply_value(ctx, hash.as_ref(), args[2], out)
}

pub(super) fn hmget(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let mut hash = Hash::read(ctx, args[1])?;
    if let Some(hash) = &mut hash {
        hash.expect_reads(args.len() - 2)?;
    }
    out.array(args.len() - 2);
    for field in &args[2..] {
        let start = out.len();
        reply_value(ctx, hash.as_ref(), field, out)?;
        ctx.reserve(Use::Reply, out.len() - start)?.keep();
    }
    Ok(())
}

pub(super) fn hstrlen(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let len = Hash::read(ctx, args[1])?.map_or(Ok(None), |hash| hash.find(ctx, args[2], |cell| cell.value.len()))?;
    out.integer(len.unwrap_or(0) as i64);
    Ok(())
}

pub(super) fn hexists(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let found = Hash::read(ctx, args[1])?.map_or(Ok(None), |hash| hash.find(ctx, args[2], |_| ()))?;
    out.integer(i64::from(found.is_some()));
    Ok(())
}

pub(super) fn hlen(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (mut len, next_expiry) = packed::stored_len(ctx, args[1], Kind::Hash)?;
    if next_expiry.is_some_and(|next| next <= ctx.now_ms) {
        // Do not count a second keyspace hit.
        ctx.reads(false);
        len = Hash::read(ctx, args[1])?.map_or(Ok(0), |hash| hash.shown_len(ctx))?;
    }
    out.integer(len as i64);
    Ok(())
}

/// `HGETALL`, `HKEYS` and `HVALS`: replies with fields, values or both.
pub(super) fn reply_all(ctx: &mut Ctx<'_>, args: &[&[u8]], fields: bool, values: bool, out: &mut Encoder) -> Outcome {
    let hash = Hash::read(ctx, args[1])?;
    let len = hash.as_ref().map_or(Ok(0), |hash| hash.shown_len(ctx))? as usize;
    if fields && values {
        out.map(len)
    } else {
        out.array(len)
    }

    let Some(hash) = hash else { return Ok(()) };
    hash.reply_all(ctx, len as u64, out, move |field, value, out| {
        if fields {
            out.bulk(field);
        }
        if values {
            out.bulk(value);
        }
    })
}
