//! Commands on the members of one set: add, remove, test.
//!
//! Source: `t_set.c` of Redis 7.4, for the order of checks and the error texts.

use super::data::Set;
use crate::command::db::{Class, Ctx};
use crate::command::model::format::Kind;
use crate::command::types::packed;
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;

pub(super) fn sadd(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let mut set = Set::open(ctx, args[1])?.unwrap_or_else(|| Set::new(args[1]));
    set.expect_members(args.len() - 2)?;
    let mut added = 0;
    for member in &args[2..] {
        added += i64::from(set.add(ctx, member)?);
    }
    if added > 0 {
        ctx.count_changes(added as u64);
        ctx.notify(args[1], Class::Set, "sadd");
        set.save(ctx)?;
    }
    out.integer(added);
    Ok(())
}

pub(super) fn srem(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let mut removed = 0;
    if let Some(mut set) = Set::open(ctx, args[1])? {
        for member in &args[2..] {
            removed += i64::from(set.remove_member(ctx, member)?);
        }
        if removed > 0 {
            ctx.count_changes(removed as u64);
            ctx.notify(args[1], Class::Set, "srem");
            set.save(ctx)?;
        }
    }
    out.integer(removed);
    Ok(())
}

pub(super) fn smove(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let from = args[1];
    let to = args[2];
    let member = args[3];
    let mut moved = false;
    if let Some(mut source) = Set::open(ctx, from)? {
        let mut target = Set::open(ctx, to)?.unwrap_or_else(|| Set::new(to));
        moved = if from == to { source.contains(ctx, member)? } else { source.remove_member(ctx, member)? };
        if moved && from != to {
            ctx.count_changes(1);
            ctx.notify(from, Class::Set, "srem");
            source.save(ctx)?;
            if target.add(ctx, member)? {
                ctx.count_changes(1);
                ctx.notify(to, Class::Set, "sadd");
                target.save(ctx)?;
            }
        }
    }
    out.integer(i64::from(moved));
    Ok(())
}

fn membership_reply(ctx: &Ctx<'_>, set: Option<&Set<'_>>, member: &[u8]) -> Result<i64, Failure> {
    Ok(i64::from(set.map_or(Ok(false), |set| set.contains(ctx, member))?))
}

pub(super) fn sismember(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let set = Set::open(ctx, args[1])?;
    out.integer(membership_reply(ctx, set.as_ref(), args[2])?);
    Ok(())
}

pub(super) fn smismember(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let mut set = Set::open(ctx, args[1])?;
    if let Some(set) = &mut set {
        set.expect_reads(args.len() - 2)?;
    }
    out.array(args.len() - 2);
    for member in &args[2..] {
        out.integer(membership_reply(ctx, set.as_ref(), member)?);
    }
    Ok(())
}

pub(super) fn scard(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (len, _) = packed::stored_len(ctx, args[1], Kind::Set)?;
    out.integer(len as i64);
    Ok(())
}

pub(super) fn smembers(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let set = Set::open(ctx, args[1])?;
    let len = set.as_ref().map_or(Ok(0), |set| set.len())?;
    out.set(len as usize);
    let Some(set) = set else { return Ok(()) };
    set.reply_all(ctx, len, out, |member, _, out| out.bulk(member))
}
