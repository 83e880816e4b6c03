//! XINFO: information about a stream, its groups and their consumers.

use super::entries::{reply_entry, reply_range};
use super::format::{Consumer, Pending};
use super::group::{Group, walk_groups};
use super::groups::{malformed, no_group};
use super::handle::Stream;
use super::id::Id;
use super::nodes;
use crate::command::db::{Ctx, Use};
use crate::command::model::number::integer;
use crate::command::registry::{Keys, LOADING, READONLY, STALE, STREAM, help};
use crate::command::{Command, Failure, Outcome};
use crate::resp::Encoder;
use std::ops::ControlFlow;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::container("xinfo", XINFO)
        .docs(STREAM, "5.0.0", "", "Inspects streams and their consumer groups."),
];

#[rustfmt::skip]
const XINFO: &[Command] = &[
    Command::new("xinfo|consumers", consumers, "key groupname", Keys::SECOND, READONLY)
        .docs(STREAM, "5.0.0", "O(consumers)", "Lists the consumers of a group.").tips(&["nondeterministic_output"]),
    Command::new("xinfo|groups", groups, "key", Keys::SECOND, READONLY)
        .docs(STREAM, "5.0.0", "O(groups)", "Lists the consumer groups of a stream."),
    Command::new("xinfo|help", help_xinfo, "", Keys::NONE, LOADING | STALE)
        .docs(STREAM, "5.0.0", "O(1)", "Lists the subcommands."),
    Command::new("xinfo|stream", stream, "key [FULL [COUNT count]]", Keys::SECOND, READONLY)
        .docs(STREAM, "5.0.0", "O(entries returned)",
            "Returns a stream's length, IDs and counters. FULL adds its contents."),
];

/// The default `COUNT` for `XINFO STREAM FULL`.
const DEFAULT_FULL_COUNT: u64 = 10;

fn help_xinfo(_: &mut Ctx<'_>, _: &[&[u8]], out: &mut Encoder) -> Outcome {
    help(out, XINFO);
    Ok(())
}

/// Writes a field name followed by its integer value.
fn number(out: &mut Encoder, name: &str, value: u64) {
    out.bulk(name.as_bytes());
    out.integer(value as i64);
}

fn id(out: &mut Encoder, name: &str, id: Id) {
    out.bulk(name.as_bytes());
    id.reply(out);
}

/// Writes a group's `entries-read` and `lag` fields. Unknown values are null.
fn reply_progress(out: &mut Encoder, stream: &Stream<'_>, group: &Group<'_>) {
    let read = group.head.read.map(|read| read as i64);
    for (name, value) in [("entries-read", read), ("lag", stream.lag(&group.head))] {
        out.bulk(name.as_bytes());
        match value {
            Some(value) => out.integer(value),
            None => out.null(),
        }
    }
}

fn groups(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let stream = Stream::open(ctx, args[2])?.ok_or(Failure::NO_KEY)?;
    out.array(stream.head.groups as usize);
    walk_groups(ctx, &stream, &mut |group| {
        out.map(6);
        out.bulk(b"name");
        out.bulk(group.name);
        number(out, "consumers", group.head.consumers);
        number(out, "pending", group.head.pending);
        id(out, "last-delivered-id", group.head.last);
        reply_progress(out, &stream, group);
        Ok(())
    })
}

fn consumers(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let stream = Stream::open(ctx, args[2])?.ok_or(Failure::NO_KEY)?;
    let group = Group::open(ctx, &stream, args[3])?.ok_or_else(|| no_group(args[2], args[3]))?;
    out.array(group.head.consumers as usize);
    group.walk_consumers(ctx, &mut |name, consumer| {
        out.map(4);
        out.bulk(b"name");
        out.bulk(name);
        number(out, "pending", consumer.pending);
        // `seen` is 0 if the consumer was created while a log was loaded.
        number(out, "idle", if consumer.seen == 0 { 0 } else { ctx.now_ms.saturating_sub(consumer.seen) });
        out.bulk(b"inactive");
        out.integer(consumer.active.map_or(-1, |active| ctx.now_ms as i64 - active as i64));
        Ok(())
    })
}

fn stream(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let stream = Stream::open(ctx, args[2])?.ok_or(Failure::NO_KEY)?;
    let full = match &args[3..] {
        [] => None,
        [word] if word.eq_ignore_ascii_case(b"full") => Some(DEFAULT_FULL_COUNT),
        [word, name, count] if word.eq_ignore_ascii_case(b"full") && name.eq_ignore_ascii_case(b"count") => {
            Some(u64::try_from(integer(count)?).unwrap_or(DEFAULT_FULL_COUNT))
        }
        _ => return Err(malformed(args)),
    };
    out.map(if full.is_some() { 9 } else { 10 });
    number(out, "length", stream.len);

    // There is no radix tree here, so estimate the figures that Redis would report.
    let nodes = stream.len.div_ceil(nodes::first_len(ctx, &stream, u64::MAX)?);
    number(out, "radix-tree-keys", nodes);
    number(out, "radix-tree-nodes", nodes + 1);
    id(out, "last-generated-id", stream.head.last);
    id(out, "max-deleted-entry-id", stream.head.deleted);
    number(out, "entries-added", stream.head.added);
    id(out, "recorded-first-entry-id", stream.head.first);
    if let Some(count) = full {
        return reply_full(ctx, &stream, Some(count).filter(|count| *count > 0), out);
    }

    number(out, "groups", stream.head.groups);
    for (name, backward) in [("first-entry", false), ("last-entry", true)] {
        out.bulk(name.as_bytes());
        let mut emitted = None;
        stream.walk(ctx, (Id::MIN, Id::MAX), backward, &mut |id, entry| {
            emitted = Some(reply_entry(out, id, entry));
            ControlFlow::Break(())
        })?;
        match emitted {
            Some(outcome) => outcome?,
            None => out.null(),
        }
    }
    Ok(())
}

/// The approximate size of a pending entry in a reply. Unlike the stream's entries, these are not streamed.
const PENDING_BYTES: usize = 48;

/// Writes the `FULL` sections. `count` limits the entries, and each group's and consumer's pending list.
fn reply_full(ctx: &Ctx<'_>, stream: &Stream<'_>, count: Option<u64>, out: &mut Encoder) -> Outcome {
    out.bulk(b"entries");
    reply_range(ctx, stream, (Id::MIN, Id::MAX), false, count, out)?;
    out.bulk(b"groups");
    out.array(stream.head.groups as usize);
    walk_groups(ctx, stream, &mut |group| {
        ctx.reserve(Use::Element, group.name.len() + PENDING_BYTES)?.keep();
        out.map(7);
        out.bulk(b"name");
        out.bulk(group.name);
        id(out, "last-delivered-id", group.head.last);
        reply_progress(out, stream, group);
        number(out, "pel-count", group.head.pending);
        out.bulk(b"pending");
        let start = out.len();
        let mut emitted = 0;
        let mut held = ctx.reserve(Use::Element, 0)?;
        let mut reserved = Ok(());
        group.walk(ctx, (Id::MIN, Id::MAX), &mut |id, pending| {
            out.array(4);
            id.reply(out);
            out.bulk(&pending.consumer);
            reply_delivery(out, &pending);
            emitted += 1;
            reserved = held.grow(PENDING_BYTES + pending.consumer.len());
            if reserved.is_err() || count == Some(emitted) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        reserved?;
        held.keep();

        out.before(start, |out| out.array(emitted as usize));
        out.bulk(b"consumers");
        out.array(group.head.consumers as usize);
        group.walk_consumers(ctx, &mut |name, consumer| reply_consumer(ctx, group, name, consumer, count, out))
    })
}

/// Writes a pending entry's last delivery time and delivery count.
fn reply_delivery(out: &mut Encoder, pending: &Pending) {
    out.integer(pending.delivered_ms() as i64);
    out.integer(pending.count as i64);
}

fn reply_consumer(
    ctx: &Ctx<'_>,
    group: &Group<'_>,
    name: &[u8],
    consumer: &Consumer,
    count: Option<u64>,
    out: &mut Encoder,
) -> Outcome {
    let listed = consumer.pending.min(count.unwrap_or(u64::MAX)) as usize;
    ctx.reserve(Use::Element, name.len() + (1 + listed) * PENDING_BYTES)?.keep();
    out.map(5);
    out.bulk(b"name");
    out.bulk(name);
    number(out, "seen-time", consumer.seen);
    out.bulk(b"active-time");
    out.integer(consumer.active.map_or(-1, |active| active as i64));
    number(out, "pel-count", consumer.pending);
    out.bulk(b"pending");
    let ids = group.owned(ctx, consumer, Id::MIN, count)?;
    out.array(ids.len());
    for id in ids {
        out.array(3);
        id.reply(out);
        reply_delivery(out, &group.pending(ctx, id)?.unwrap_or_default());
    }
    Ok(())
}
