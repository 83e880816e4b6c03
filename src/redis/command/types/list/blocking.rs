//! Blocking commands on the ends of lists: BLPOP, BRPOP, BLMOVE, BRPOPLPUSH, BLMPOP.
//!
//! Each behaves like its non-blocking counterpart, but returns [`Failure::Empty`] if there is no data, and the caller
//! then blocks the client or replies with null. A write that adds elements serves the blocked clients in the same batch
//! ([`waiting`](crate::command::db::BlockedClient)).

use super::end;
use super::ends::{log_pop, pop_many, take, transfer};
use super::handle::List;
use super::span::End;
use crate::command::db::{BlockOptions, Ctx, EmptyReply, WaitingLine};
use crate::command::model::format::Kind;
use crate::command::model::number::timeout_ms;
use crate::command::registry::{BLOCKING, DENYOOM, Keys, LIST, NOSCRIPT, WRITE};
use crate::command::{Command, Failure, Outcome};
use crate::resp::Encoder;

const ALL_BUT_LAST: Keys = Keys::Range { first: 1, last: -2, step: 1 };
const FIRST_TWO: Keys = Keys::Range { first: 1, last: 2, step: 1 };

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("blmove", blmove, "source destination LEFT|RIGHT LEFT|RIGHT timeout", FIRST_TWO, WRITE | DENYOOM | NOSCRIPT | BLOCKING)
        .docs(LIST, "6.2.0", "O(1)", "Moves an element between the ends of two lists, or blocks until it can.")
        .key_flags(&["RW access delete", "RW insert"]),
    Command::new("blmpop", blmpop, "timeout numkeys (key)+ LEFT|RIGHT [COUNT count]", Keys::Counted(2), WRITE | BLOCKING)
        .docs(LIST, "7.0.0", "O(keys + elements returned)",
            "Pops elements from the first non-empty list, or blocks until it can.")
        .key_flags(&["RW access delete"]),
    Command::new("blpop", |ctx, args, out| pop(ctx, End::Left, args, out), "(key)+ timeout", ALL_BUT_LAST, WRITE | NOSCRIPT | BLOCKING)
        .docs(LIST, "2.0.0", "O(keys)", "Pops the head of the first non-empty list, or blocks until it can.")
        .key_flags(&["RW access delete"]),
    Command::new("brpop", |ctx, args, out| pop(ctx, End::Right, args, out), "(key)+ timeout", ALL_BUT_LAST, WRITE | NOSCRIPT | BLOCKING)
        .docs(LIST, "2.0.0", "O(keys)", "Pops the tail of the first non-empty list, or blocks until it can.")
        .key_flags(&["RW access delete"]),
    Command::new("brpoplpush", brpoplpush, "source destination timeout", FIRST_TWO, WRITE | DENYOOM | NOSCRIPT | BLOCKING)
        .docs(LIST, "2.2.0", "O(1)", "Moves the tail of one list to the head of another, or blocks until it can.")
        .key_flags(&["RW access delete", "RW insert"]).deprecated("6.2.0", "BLMOVE with RIGHT and LEFT"),
];

fn pop(ctx: &mut Ctx<'_>, end: End, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let [keys @ .., timeout] = &args[1..] else { unreachable!("the command's arity guarantees two arguments") };
    let timeout_ms = timeout_ms(timeout)?;
    for key in keys {
        if let Some(list) = List::open(ctx, key)? {
            out.array(2);
            out.bulk(key);
            log_pop(ctx, key, end, 1);
            return take(ctx, key, list, end, 1, out);
        }
    }
    ctx.blocking().join(WaitingLine::List);
    Err(Failure::Empty(EmptyReply { timeout_ms, first_key: false, array: true }))
}

fn blmove(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let from = end(args[3])?;
    let to = end(args[4])?;
    move_or_block(ctx, (args[1], from), (args[2], to), args[5], out)
}

fn brpoplpush(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    move_or_block(ctx, (args[1], End::Right), (args[2], End::Left), args[3], out)
}

fn move_or_block(
    ctx: &mut Ctx<'_>,
    from: (&[u8], End),
    to: (&[u8], End),
    timeout: &[u8],
    out: &mut Encoder,
) -> Outcome {
    let timeout_ms = timeout_ms(timeout)?;
    // If the key is not a list when a blocked client is served, the client stays blocked. If the element cannot be
    // moved to its destination, the client gets that error.
    let should_try = !ctx.is_served() || ctx.header(from.0)?.is_some_and(|header| header.kind == Kind::List);
    if should_try && transfer(ctx, from, to, out)? {
        let name = |end: End| -> &[u8] { if end == End::Left { b"LEFT" } else { b"RIGHT" } };
        match ctx.command {
            "brpoplpush" => ctx.propagate_as(&[b"RPOPLPUSH", from.0, to.0]),
            _ => ctx.propagate_as(&[b"LMOVE", from.0, to.0, name(from.1), name(to.1)]),
        }
        return Ok(());
    }

    ctx.blocking().set_options(BlockOptions { fails: true, ..BlockOptions::default() });
    ctx.blocking().join(WaitingLine::List);
    Err(Failure::Empty(EmptyReply { timeout_ms, first_key: true, array: false }))
}

fn blmpop(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let timeout_ms = timeout_ms(args[1])?;
    if pop_many(ctx, &args[2..], out)? {
        return Ok(());
    }
    ctx.blocking().join(WaitingLine::List);
    Err(Failure::Empty(EmptyReply { timeout_ms, first_key: false, array: true }))
}
