//! Commands that remove members by order: `ZPOPMIN`, `ZPOPMAX`, `ZMPOP`, and ranges by rank, score or name.

use super::bounds::Bounds;
use super::handle::Zset;
use super::range::{Query, entries_len, reply_entry};
use super::span::Span;
use crate::command::model::arguments::{MultiPop, pop_count};
use crate::command::model::number::integer;
use crate::command::registry::{FAST, Keys, SORTED_SET, WRITE};
use crate::command::{Command, Ctx, Failure, Outcome};
use crate::resp::Encoder;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("zmpop", zmpop, "numkeys (key)+ MIN|MAX [COUNT count]", Keys::Counted(1), WRITE)
        .docs(SORTED_SET, "7.0.0", "O(keys + log(N) per member)", "Pops members from the first non-empty sorted set.")
        .key_flags(&["RW access delete"]),
    Command::new("zpopmax", |ctx, args, out| zpop(ctx, args, true, out), "key [count]", Keys::FIRST, WRITE | FAST)
        .docs(SORTED_SET, "5.0.0", "O(log(N)) per member", "Pops the members with the highest scores.")
        .key_flags(&["RW access delete"]),
    Command::new("zpopmin", |ctx, args, out| zpop(ctx, args, false, out), "key [count]", Keys::FIRST, WRITE | FAST)
        .docs(SORTED_SET, "5.0.0", "O(log(N)) per member", "Pops the members with the lowest scores.")
        .key_flags(&["RW access delete"]),
    Command::new("zremrangebylex", |ctx, args, out| remove(ctx, args, by_sort_key(Bounds::names(args[2], args[3])?), "zremrangebylex", out),
        "key min max", Keys::FIRST, WRITE)
        .docs(SORTED_SET, "2.8.9", "O(log(N) + members removed)",
            "Removes the members between two names.").key_flags(&["RW delete"]),
    Command::new("zremrangebyrank", |ctx, args, out| remove(ctx, args, Query::Ranks(integer(args[2])?, integer(args[3])?), "zremrangebyrank", out),
        "key start stop", Keys::FIRST, WRITE)
        .docs(SORTED_SET, "2.0.0", "O(log(N) + members removed)",
            "Removes the members between two ranks.").key_flags(&["RW delete"]),
    Command::new("zremrangebyscore", |ctx, args, out| remove(ctx, args, by_sort_key(Bounds::scores(args[2], args[3])?), "zremrangebyscore", out),
        "key min:double max:double", Keys::FIRST, WRITE)
        .docs(SORTED_SET, "1.2.0", "O(log(N) + members removed)",
            "Removes the members between two scores.").key_flags(&["RW delete"]),
];

/// Larger pops stream their replies, and read the entries a second time to remove them.
const BUFFERED_POP_MAX: u64 = 64;

type EncodeEntry = fn(f64, &[u8], &mut Encoder);

fn by_sort_key(bounds: Bounds<'_>) -> Query<'_> {
    Query::SortKeys(bounds, (0, -1))
}

/// Removes a range. Replies with the number of removed members.
fn remove(ctx: &mut Ctx<'_>, args: &[&[u8]], query: Query<'_>, event: &'static str, out: &mut Encoder) -> Outcome {
    let mut removed = 0;
    if let Some(mut zset) = Zset::open(ctx, args[1])? {
        if query.is_everything(&zset) {
            removed = zset.len();
            zset.clear();
        } else {
            removed = query.with_span(&mut zset, false, |zset, span| zset.remove_span(span))?.unwrap_or(0);
        }
        if removed > 0 {
            zset.save(event)?;
        }
    }
    ctx.count_changes(removed);
    out.integer(removed as i64);
    Ok(())
}

/// Writes a member and its score without an array around them.
pub(super) fn reply_flat(score: f64, name: &[u8], out: &mut Encoder) {
    out.bulk(name);
    out.double(score);
}

/// Pops up to `count` entries from one end of the set and replies with them. `count` must be at least 1, and `header`
/// is called with the number popped. Returns false without replying if the set does not exist.
pub(super) fn pop(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    from_end: bool,
    count: u64,
    out: &mut Encoder,
    header: impl FnOnce(usize, &mut Encoder),
    encode: EncodeEntry,
) -> Result<bool, Failure> {
    let Some(mut zset) = Zset::open(ctx, key)? else { return Ok(false) };
    let count = count.min(zset.len());
    if count > BUFFERED_POP_MAX && zset.ctx.steps().are_taken() {
        zset.reply(Span::ranks(0, count, from_end), out, header, encode)?;
        zset.remove_span(Span::ranks(if from_end { zset.len() - count } else { 0 }, count, false))?;
    } else {
        let mut found = zset.outermost(count, from_end)?;
        header(found.len(), out);
        for (score, name) in &found {
            encode(*score, name, out);
        }
        if from_end {
            found.reverse();
        }
        zset.remove(&found)?;
    }
    zset.save(if from_end { "zpopmax" } else { "zpopmin" })?;
    ctx.count_changes(count);
    Ok(true)
}

/// `ZPOPMIN`, or `ZPOPMAX` if `from_end`.
fn zpop(ctx: &mut Ctx<'_>, args: &[&[u8]], from_end: bool, out: &mut Encoder) -> Outcome {
    let has_replied = match pop_count(&args[2..])? {
        // Without a count, the reply is the member and its score in both protocols.
        None => pop(ctx, args[1], from_end, 1, out, |_, out| out.array(2), reply_flat)?,
        Some(0) => Zset::open(ctx, args[1]).map(|_| false)?,
        Some(count) => {
            let header = |count, out: &mut Encoder| out.array(entries_len(count, true, out.protocol));
            pop(ctx, args[1], from_end, count, out, header, |score, name, out| reply_entry(score, name, true, out))?
        }
    };
    if !has_replied {
        out.array(0);
    }
    Ok(())
}

fn zmpop(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    if !pop_many(ctx, &args[1..], out)? {
        out.null_array();
    }
    Ok(())
}

/// Propagates a multi-key pop as `ZPOPMIN` or `ZPOPMAX` on `key`, so that replicas without `ZMPOP` can apply it.
pub(super) fn log_pop(ctx: &mut Ctx<'_>, key: &[u8], from_end: bool, count: u64) {
    if ctx.is_logged() {
        let name: &[u8] = if from_end { b"ZPOPMAX" } else { b"ZPOPMIN" };
        let count = count.to_string();
        ctx.propagate_as(&[name, key, count.as_bytes()]);
    }
}

/// Implements `ZMPOP`, with `args` starting at `numkeys`. Returns false without replying if all sets are empty.
pub(super) fn pop_many(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Result<bool, Failure> {
    let MultiPop { keys, end: from_end, count } = MultiPop::parse(args, [("min", false), ("max", true)])?;
    for key in keys {
        let header = |count, out: &mut Encoder| {
            out.array(2);
            out.bulk(key);
            out.array(count);
        };
        let encode: EncodeEntry = |score, name, out| {
            out.array(2);
            reply_flat(score, name, out);
        };
        if pop(ctx, key, from_end, count, out, header, encode)? {
            log_pop(ctx, key, from_end, count);
            return Ok(true);
        }
    }
    Ok(false)
}
