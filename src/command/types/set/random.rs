//! `SPOP` and `SRANDMEMBER`: random members.
//!
//! Source: `t_set.c` of Redis 7.4, for the order of checks and the error texts.

use super::data::Set;
use super::members::smembers;
use crate::command::db::{Class, Ctx};
use crate::command::model::arguments::pop_count;
use crate::command::model::number::negatable;
use crate::command::model::propagation::words;
use crate::command::types::member_table::{Found, PickRng, check_reply};
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;
use std::ops::ControlFlow;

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

    ctx.will_collect(count.unwrap_or(1));
    let mut popped = Found::default();
    let mut rng = PickRng::new(ctx);
    match count {
        None => set.pop(ctx, &mut rng, &mut popped)?,
        Some(0) => {
            out.set(0);
            return Ok(());
        }
        Some(count) if count >= set.len()? => {
            smembers(ctx, args, out)?;
            ctx.notify(key, Class::Set, "spop");
            ctx.propagate_as(&[b"DEL", key]);
            return ctx.delete(key).map(drop);
        }
        Some(count) => {
            set.pop_several(ctx, &mut rng, count, &mut popped)?;
            out.set(popped.len());
        }
    }

    ctx.notify(key, Class::Set, "spop");
    if ctx.is_logged() {
        ctx.propagate_as(&words(b"SREM", key, popped.iter()));
    }

    set.save(ctx)?;
    popped.reply(out);
    Ok(())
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
    ctx.will_collect(requested);

    if count < 0 {
        out.array(requested as usize);
        let start = out.len();
        return set.pick_with_repeats(ctx, &mut rng, requested, false, &mut |member, _| {
            out.bulk(member);
            check_reply(out.len() - start)
        });
    }

    let len = set.len()?;
    out.array(requested.min(len) as usize);
    if requested >= len {
        return set.walk(ctx, 0, &mut |_, member, _| {
            out.bulk(member);
            ControlFlow::Continue(())
        });
    }
    set.pick_several(ctx, &mut rng, requested, &mut |member| out.bulk(member))
}
