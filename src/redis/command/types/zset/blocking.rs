//! Blocking commands on the ends of sorted sets: BZPOPMIN, BZPOPMAX, BZMPOP.
//!
//! Like the blocking list commands, these return [`Failure::Empty`] if there is nothing to pop. A later write that adds
//! members serves the blocked clients.

use super::remove::{log_pop, pop, pop_many, reply_flat};
use crate::command::db::{EmptyReply, WaitingLine};
use crate::command::model::number::timeout_ms;
use crate::command::registry::{BLOCKING, FAST, Keys, NOSCRIPT, SORTED_SET, WRITE};
use crate::command::{Command, Ctx, Failure, Outcome};
use crate::resp::Encoder;

const ALL_BUT_LAST: Keys = Keys::Range { first: 1, last: -2, step: 1 };

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("bzmpop", bzmpop, "timeout:double numkeys (key)+ MIN|MAX [COUNT count]", Keys::Counted(2), WRITE | BLOCKING)
        .docs(SORTED_SET, "7.0.0", "O(keys + log(N) per member)",
            "Pops members from the first non-empty sorted set, or blocks until it can.")
        .key_flags(&["RW access delete"]),
    Command::new("bzpopmax", |ctx, args, out| first(ctx, args, true, out), "(key)+ timeout:double", ALL_BUT_LAST, WRITE | NOSCRIPT | BLOCKING | FAST)
        .docs(SORTED_SET, "5.0.0", "O(log(N))",
            "Pops the highest member of the first non-empty sorted set, or blocks until it can.")
        .key_flags(&["RW access delete"]),
    Command::new("bzpopmin", |ctx, args, out| first(ctx, args, false, out), "(key)+ timeout:double", ALL_BUT_LAST, WRITE | NOSCRIPT | BLOCKING | FAST)
        .docs(SORTED_SET, "5.0.0", "O(log(N))",
            "Pops the lowest member of the first non-empty sorted set, or blocks until it can.")
        .key_flags(&["RW access delete"]),
];

fn first(ctx: &mut Ctx<'_>, args: &[&[u8]], from_end: bool, out: &mut Encoder) -> Outcome {
    let [keys @ .., timeout] = &args[1..] else { unreachable!("the command's arity guarantees two arguments") };
    let timeout_ms = timeout_ms(timeout)?;
    for key in keys {
        let header = |_, out: &mut Encoder| {
            out.array(3);
            out.bulk(key);
        };
        if pop(ctx, key, from_end, 1, out, header, reply_flat)? {
            log_pop(ctx, key, from_end, 1);
            return Ok(());
        }
    }
    ctx.blocking().join(WaitingLine::SortedSet);
    Err(Failure::Empty(EmptyReply { timeout_ms, first_key: false, array: true }))
}

fn bzmpop(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let timeout_ms = timeout_ms(args[1])?;
    if pop_many(ctx, &args[2..], out)? {
        return Ok(());
    }
    ctx.blocking().join(WaitingLine::SortedSet);
    Err(Failure::Empty(EmptyReply { timeout_ms, first_key: false, array: true }))
}
