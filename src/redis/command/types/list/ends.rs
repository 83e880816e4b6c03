//! Commands on the ends of lists: push, pop, and move between lists.
//!
//! The blocking commands (`blocking.rs`) use [`transfer`], [`take`] and [`pop_many`] of this file.

use super::end;
use super::handle::List;
use super::span::End;
use crate::command::db::{Class, Ctx};
use crate::command::model::arguments::{MultiPop, pop_count};
use crate::command::model::format::Kind;
use crate::command::registry::{DENYOOM, FAST, Keys, LIST, READONLY, WRITE};
use crate::command::types::packed;
use crate::command::{Command, Failure, Outcome};
use crate::resp::Encoder;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("llen", llen, "key", Keys::FIRST, READONLY | FAST)
        .docs(LIST, "1.0.0", "O(1)", "Counts the elements of a list.").key_flags(&["RO"]),
    Command::new("lmove", lmove, "source destination LEFT|RIGHT LEFT|RIGHT", Keys::Range { first: 1, last: 2, step: 1 }, WRITE | DENYOOM)
        .docs(LIST, "6.2.0", "O(1)", "Moves an element between the ends of two lists.")
        .key_flags(&["RW access delete", "RW insert"]),
    Command::new("lmpop", lmpop, "numkeys (key)+ LEFT|RIGHT [COUNT count]", Keys::Counted(1), WRITE)
        .docs(LIST, "7.0.0", "O(keys + elements returned)", "Pops elements from the first non-empty list.")
        .key_flags(&["RW access delete"]),
    Command::new("lpop", |ctx, args, out| pop(ctx, End::Left, args, out), "key [count]", Keys::FIRST, WRITE | FAST)
        .docs(LIST, "1.0.0", "O(elements returned)",
            "Pops elements from the head of a list.").key_flags(&["RW access delete"]),
    Command::new("lpush", |ctx, args, out| push(ctx, End::Left, false, args, out), "key (element)+", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(LIST, "1.0.0", "O(1) per element", "Adds elements at the head of a list.").key_flags(&["RW insert"]),
    Command::new("lpushx", |ctx, args, out| push(ctx, End::Left, true, args, out), "key (element)+", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(LIST, "2.2.0", "O(1) per element",
            "Adds elements at the head of a list, if the list exists.").key_flags(&["RW insert"]),
    Command::new("rpop", |ctx, args, out| pop(ctx, End::Right, args, out), "key [count]", Keys::FIRST, WRITE | FAST)
        .docs(LIST, "1.0.0", "O(elements returned)",
            "Pops elements from the tail of a list.").key_flags(&["RW access delete"]),
    Command::new("rpoplpush", rpoplpush, "source destination", Keys::Range { first: 1, last: 2, step: 1 }, WRITE | DENYOOM)
        .docs(LIST, "1.2.0", "O(1)", "Moves the tail of one list to the head of another.")
        .key_flags(&["RW access delete", "RW insert"]).deprecated("6.2.0", "LMOVE with RIGHT and LEFT"),
    Command::new("rpush", |ctx, args, out| push(ctx, End::Right, false, args, out), "key (element)+", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(LIST, "1.0.0", "O(1) per element", "Adds elements at the tail of a list.").key_flags(&["RW insert"]),
    Command::new("rpushx", |ctx, args, out| push(ctx, End::Right, true, args, out), "key (element)+", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(LIST, "2.2.0", "O(1) per element",
            "Adds elements at the tail of a list, if the list exists.").key_flags(&["RW insert"]),
];

const fn push_event(end: End) -> &'static str {
    if matches!(end, End::Left) { "lpush" } else { "rpush" }
}

const fn pop_event(end: End) -> &'static str {
    if matches!(end, End::Left) { "lpop" } else { "rpop" }
}

fn llen(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (len, _) = packed::stored_len(ctx, args[1], Kind::List)?;
    out.integer(len as i64);
    Ok(())
}

/// `LPUSH` and `RPUSH`; with `only_present`, `LPUSHX` and `RPUSHX`.
fn push(ctx: &mut Ctx<'_>, end: End, only_present: bool, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let key = args[1];
    let mut list = match List::open(ctx, key)? {
        Some(list) => list,
        None if only_present => {
            out.integer(0);
            return Ok(());
        }
        None => List::new(key),
    };
    list.push(ctx, end, &args[2..])?;
    out.integer(list.len() as i64);
    ctx.count_changes(args[2..].len() as u64);
    ctx.notify(key, Class::List, push_event(end));
    list.store(ctx)
}

/// `LPOP` and `RPOP`.
fn pop(ctx: &mut Ctx<'_>, end: End, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    if args.len() > 3 {
        return Err(Failure::arity(ctx.command));
    }
    let count = pop_count(&args[2..])?;
    let Some(list) = List::open(ctx, args[1])? else {
        if count.is_some() {
            out.null_array();
        } else {
            out.null();
        }
        return Ok(());
    };

    let taken = count.unwrap_or(1).min(list.len());
    if count.is_some() {
        out.array(taken as usize);
    }
    if taken == 0 { Ok(()) } else { take(ctx, args[1], list, end, taken, out) }
}

/// Pops `count` elements from `end` and replies with them. The list must not be empty.
pub(super) fn take(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    mut list: List<'_>,
    end: End,
    count: u64,
    out: &mut Encoder,
) -> Outcome {
    list.reply_popped(ctx, end, count, out)?;
    ctx.count_changes(count);
    ctx.notify(key, Class::List, pop_event(end));
    list.store(ctx)
}

fn lmove(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let from = end(args[3])?;
    let to = end(args[4])?;
    if !transfer(ctx, (args[1], from), (args[2], to), out)? {
        out.null();
    }
    Ok(())
}

fn rpoplpush(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    if !transfer(ctx, (args[1], End::Right), (args[2], End::Left), out)? {
        out.null();
    }
    Ok(())
}

/// Pops an element from one list, pushes it onto another or the same list, and replies with it. Returns false without
/// replying if the source does not exist.
pub(super) fn transfer(
    ctx: &mut Ctx<'_>,
    from: (&[u8], End),
    to: (&[u8], End),
    out: &mut Encoder,
) -> Result<bool, Failure> {
    let Some(mut source) = List::open(ctx, from.0)? else { return Ok(false) };
    let mut target =
        if from.0 == to.0 { None } else { Some(List::open(ctx, to.0)?.unwrap_or_else(|| List::new(to.0))) };
    let mut moved = Vec::new();
    source.pop(ctx, from.1, 1, &mut |item| moved.extend_from_slice(item))?;
    target.as_mut().unwrap_or(&mut source).push(ctx, to.1, &[&moved])?;
    out.bulk(&moved);
    ctx.notify(to.0, Class::List, push_event(to.1));
    if let Some(target) = target {
        target.store(ctx)?;
    }

    ctx.notify(from.0, Class::List, pop_event(from.1));
    source.store(ctx)?;
    Ok(true)
}

fn lmpop(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    if !pop_many(ctx, &args[1..], out)? {
        out.null_array();
    }
    Ok(())
}

/// Implements `LMPOP`, with `args` starting at `numkeys`. Returns false without replying if all lists are empty.
pub(super) fn pop_many(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Result<bool, Failure> {
    let MultiPop { keys, end, count } = MultiPop::parse(args, [("left", End::Left), ("right", End::Right)])?;
    for key in keys {
        let Some(list) = List::open(ctx, key)? else { continue };
        let count = count.min(list.len());
        out.array(2);
        out.bulk(key);
        out.array(count as usize);
        log_pop(ctx, key, end, count);
        take(ctx, key, list, end, count, out)?;
        return Ok(true);
    }
    Ok(false)
}

/// Propagates a multi-key pop as `LPOP` or `RPOP` on `key`, so that replicas without `LMPOP` can apply it.
pub(super) fn log_pop(ctx: &mut Ctx<'_>, key: &[u8], from: End, count: u64) {
    if ctx.is_logged() {
        let name: &[u8] = if from == End::Left { b"LPOP" } else { b"RPOP" };
        let count = count.to_string();
        let words = [name, key, count.as_bytes()];
        ctx.propagate_as(if count == "1" { &words[..2] } else { &words });
    }
}
