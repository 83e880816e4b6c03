//! Commands that remove members by order: `ZPOPMIN`, `ZPOPMAX`, `ZMPOP`, and ranges by rank, score or name.

use super::bounds::Bounds;
use super::handle::{ScoredMember, Zset};
use super::range::{Query, entries_len, reply_entry};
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
            let mut found = Vec::new();
            query.run(&mut zset, false, &mut |score, name| found.push((score, name.to_vec())))?;
            removed = found.len() as u64;
            zset.remove(&found)?;
        }
        if removed > 0 {
            zset.save(event)?;
        }
    }
    out.integer(removed as i64);
    Ok(())
}

/// Removes up to `count` entries, at least one, from one end of the set at a key; `None` if there is no set.
pub(super) fn pop(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    from_end: bool,
    count: u64,
) -> Result<Option<Vec<ScoredMember>>, Failure> {
    ctx.will_collect(count);
    let Some(mut zset) = Zset::open(ctx, key)? else { return Ok(None) };
    let mut found = zset.outermost(count, from_end)?;
    if from_end {
        found.reverse();
    }
    zset.remove(&found)?;
    zset.save(if from_end { "zpopmax" } else { "zpopmin" })?;
    if from_end {
        found.reverse();
    }
    Ok(Some(found))
}

/// `ZPOPMIN`, or `ZPOPMAX` if `from_end`.
fn zpop(ctx: &mut Ctx<'_>, args: &[&[u8]], from_end: bool, out: &mut Encoder) -> Outcome {
    let count = pop_count(&args[2..])?;
    let popped = match count {
        Some(0) => Zset::open(ctx, args[1])?.map(|_| Vec::new()),
        count => pop(ctx, args[1], from_end, count.unwrap_or(1))?,
    };
    let popped = popped.unwrap_or_default();

    match popped.first() {
        // Without a count, the reply is the member and its score in both protocols.
        Some((score, name)) if count.is_none() => {
            out.array(2);
            out.bulk(name);
            out.double(*score);
        }
        _ => {
            out.array(entries_len(popped.len(), true, out.protocol));
            for (score, name) in &popped {
                reply_entry(*score, name, true, out);
            }
        }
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
        let Some(popped) = pop(ctx, key, from_end, count)? else { continue };
        log_pop(ctx, key, from_end, count);
        out.array(2);
        out.bulk(key);
        out.array(popped.len());
        for (score, name) in popped {
            out.array(2);
            out.bulk(&name);
            out.double(score);
        }
        return Ok(true);
    }
    Ok(false)
}
