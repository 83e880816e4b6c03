//! `SPOP` and `SRANDMEMBER`: random members.
//!
//! Source: `t_set.c` of Redis 7.4, for the order of checks and the error texts.

use super::data::Set;
use super::members::smembers;
use crate::command::db::{Class, Ctx, RowOrder, SortRow, Sorter};
use crate::command::model::arguments::pop_count;
use crate::command::model::number::negatable;
use crate::command::model::propagation::words;
use crate::command::types::member_table::{Found, PickRng};
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;

pub(super) fn spop(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let key = args[1];
    let count = pop_count(&args[2..])?;
    let Some(mut set) = Set::open(ctx, key)? else {
        if count.is_some() {
            out.set(0)
        } else {
            out.null()
        }
        return Ok(());
    };

    let mut rng = PickRng::new(ctx);
    match count {
        None => {
            let mut popped = Found::default();
            set.pop(ctx, &mut rng, &mut popped)?;
            log_removed(ctx, key, &popped);
            popped.reply(out);
        }
        Some(0) => {
            out.set(0);
            return Ok(());
        }
        Some(count) if count >= set.len()? => {
            ctx.count_changes(set.len()?);
            smembers(ctx, args, out)?;
            ctx.notify(key, Class::Set, "spop");
            ctx.propagate_as(&[b"DEL", key]);
            return ctx.delete(key).map(drop);
        }
        Some(count) => {
            let mut popped = Sorter::new(ctx, key, RowOrder::UNSORTED);
            let logged_before = ctx.log().undo_point();
            set.pop_several(ctx, &mut rng, count, &mut |ctx, members| {
                for member in members.iter() {
                    popped.push(SortRow::new(0.0, member));
                }
                log_removed(ctx, key, members);
                ctx.log().limit(logged_before);
                ctx.reserve_changes()
            })?;
            ctx.count_changes(count);
            out.set(popped.len() as usize);
            popped.finish()?.reply(ctx, out, |row, out| out.bulk(row.name))?;
        }
    }

    ctx.notify(key, Class::Set, "spop");
    set.save(ctx)
}

fn log_removed(ctx: &mut Ctx<'_>, key: &[u8], members: &Found) {
    if ctx.is_logged() && members.len() > 0 {
        ctx.propagate_as(&words(b"SREM", key, members.iter()));
    }
}

pub(super) fn srandmember(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let count = match &args[2..] {
        [] => None,
        [count] => Some(negatable(count)?),
        _ => return Err(Failure::SYNTAX),
    };

    let set = match Set::open(ctx, args[1])? {
        Some(set) if count != Some(0) => set,
        _ => {
            if count.is_some() {
                out.array(0)
            } else {
                out.null()
            }
            return Ok(());
        }
    };

    let mut rng = PickRng::new(ctx);
    let Some(count) = count else {
        return set.pick_cached(ctx, &mut rng, &mut |member| out.bulk(member));
    };
    let requested = count.unsigned_abs();

    if count < 0 {
        out.array(requested as usize);
        return set.reply_with_repeats(ctx, &mut rng, requested, false, out, &|member, _, out| out.bulk(member));
    }

    let len = set.len()?;
    out.array(requested.min(len) as usize);
    if requested >= len {
        return set.reply_all(ctx, len, out, |member, _, out| out.bulk(member));
    }
    let mut picked = Sorter::new(ctx, args[1], RowOrder::UNSORTED);
    set.pick_several(ctx, &mut rng, requested, &mut |member| picked.push(SortRow::new(0.0, member)))?;
    picked.finish()?.reply(ctx, out, |row, out| out.bulk(row.name))
}
