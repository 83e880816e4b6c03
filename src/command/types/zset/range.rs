//! `ZRANGE` and similar commands: members by rank, by score or by name, from either end.
//!
//! Each of them parses a [`Query`], and walks the matching [`Span`]. `ZRANGESTORE` stores the result.

use super::bounds::Bounds;
use super::handle::{ScoredMember, Zset};
use super::span::Span;
use crate::command::model::number::integer;
use crate::command::registry::{DENYOOM, Keys, READONLY, SORTED_SET, WRITE};
use crate::command::{Class, Command, Ctx, Failure, Outcome};
use crate::resp::{Encoder, Protocol};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("zrange", |ctx, args, out| range(ctx, args, None, None, out),
        "key start:string stop:string [BYSCORE|BYLEX] [REV] [LIMIT offset count] [WITHSCORES]", Keys::FIRST, READONLY)
        .docs(SORTED_SET, "1.2.0", "O(log(N) + members returned)",
            "Returns a range of a sorted set by rank, score or name."),
    Command::new("zrangebylex", |ctx, args, out| range(ctx, args, Some(By::Name), Some(false), out),
        "key min max [LIMIT offset count]", Keys::FIRST, READONLY)
        .docs(SORTED_SET, "2.8.9", "O(log(N) + members returned)", "Returns the members between two names, ascending.")
        .deprecated("6.2.0", "ZRANGE with BYLEX"),
    Command::new("zrangebyscore", |ctx, args, out| range(ctx, args, Some(By::Score), Some(false), out),
        "key min:double max:double [WITHSCORES] [LIMIT offset count]", Keys::FIRST, READONLY)
        .docs(SORTED_SET, "1.0.5", "O(log(N) + members returned)", "Returns the members between two scores, ascending.")
        .deprecated("6.2.0", "ZRANGE with BYSCORE"),
    Command::new("zrangestore", zrangestore, "dst src min:string max:string [BYSCORE|BYLEX] [REV] [LIMIT offset count]",
        Keys::Range { first: 1, last: 2, step: 1 }, WRITE | DENYOOM)
        .docs(SORTED_SET, "6.2.0", "O(log(N) + members stored)", "Copies a range of a sorted set to another key.")
        .key_flags(&["OW update", "RO access"]),
    Command::new("zrevrange", |ctx, args, out| range(ctx, args, Some(By::Rank), Some(true), out),
        "key start stop [WITHSCORES]", Keys::FIRST, READONLY)
        .docs(SORTED_SET, "1.2.0", "O(log(N) + members returned)", "Returns the members between two ranks, descending.")
        .deprecated("6.2.0", "ZRANGE with REV"),
    Command::new("zrevrangebylex", |ctx, args, out| range(ctx, args, Some(By::Name), Some(true), out),
        "key max min [LIMIT offset count]", Keys::FIRST, READONLY)
        .docs(SORTED_SET, "2.8.9", "O(log(N) + members returned)", "Returns the members between two names, descending.")
        .deprecated("6.2.0", "ZRANGE with REV and BYLEX"),
    Command::new("zrevrangebyscore", |ctx, args, out| range(ctx, args, Some(By::Score), Some(true), out),
        "key max:double min:double [WITHSCORES] [LIMIT offset count]", Keys::FIRST, READONLY)
        .docs(SORTED_SET, "2.2.0", "O(log(N) + members returned)",
            "Returns the members between two scores, descending.")
        .deprecated("6.2.0", "ZRANGE with REV and BYSCORE"),
];

/// The meaning of a range's bounds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum By {
    Rank,
    Score,
    Name,
}

/// The options of the family, except those that follow from a command's name.
struct Options {
    by: Option<By>,
    backward: Option<bool>,
    limit: Option<(i64, i64)>,
    with_scores: bool,
}

impl Options {
    fn parse(&mut self, args: &[&[u8]], stores: bool) -> Outcome {
        let mut rest = args;
        while let [name, tail @ ..] = rest {
            rest = tail;
            match (name.to_ascii_lowercase().as_slice(), rest) {
                (b"withscores", _) if !stores => self.with_scores = true,
                (b"limit", [offset, count, tail @ ..]) => {
                    self.limit = Some((integer(offset)?, integer(count)?));
                    rest = tail;
                }
                (b"rev", _) if self.backward.is_none() => self.backward = Some(true),
                (b"bylex", _) if self.by.is_none() => self.by = Some(By::Name),
                (b"byscore", _) if self.by.is_none() => self.by = Some(By::Score),
                _ => return Err(Failure::SYNTAX),
            }
        }
        Ok(())
    }
}

/// The range of members that a command requests.
pub(super) enum Query<'a> {
    Ranks(i64, i64),
    SortKeys(Bounds<'a>, (i64, i64)),
}

/// Converts the first and last rank, which may count from the end, into the first rank and the number of members.
fn ranks(start: i64, stop: i64, len: u64) -> Option<(u64, u64)> {
    let len = len as i64;
    let from_end = |rank: i64| if rank < 0 { len.saturating_add(rank).max(0) } else { rank };
    // If the last rank is before the first member, the range is empty. A first rank before it means the first member.
    let last = if stop < 0 { len.saturating_add(stop) } else { stop.min(len - 1) };
    let first = from_end(start);
    (first <= last && first < len).then_some((first as u64, (last - first + 1) as u64))
}

impl Query<'_> {
    /// Returns whether the range includes all entries, without reading them.
    pub(super) fn is_everything(&self, zset: &Zset<'_, '_>) -> bool {
        match self {
            Query::Ranks(start, stop) => ranks(*start, *stop, zset.len()) == Some((0, zset.len())),
            Query::SortKeys(bounds, limit) => bounds.are_open() && *limit == (0, -1),
        }
    }

    /// Visits the entries in the requested order.
    pub(super) fn run(self, zset: &mut Zset<'_, '_>, backward: bool, visit: &mut dyn FnMut(f64, &[u8])) -> Outcome {
        match self {
            Query::Ranks(start, stop) => match ranks(start, stop, zset.len()) {
                Some((first, count)) => zset.walk(Span::ranks(first, count, backward), visit),
                None => Ok(()),
            },
            Query::SortKeys(bounds, (offset, count)) => {
                let part = bounds.part(zset)?;
                let Ok(skip) = u64::try_from(offset) else { return Ok(()) };
                let limit = u64::try_from(count).unwrap_or(u64::MAX);
                zset.walk_part(&part, skip, limit, backward, visit)
            }
        }
    }
}

/// Parses `min max` or `start stop`, and the options after them.
fn parse<'a>(args: &[&'a [u8]], mut options: Options, stores: bool) -> Result<(Query<'a>, Options), Failure> {
    options.parse(&args[2..], stores)?;
    let by = options.by.unwrap_or(By::Rank);
    let limit = options.limit.unwrap_or((0, -1));
    if limit.1 != -1 && by == By::Rank {
        return Err(Failure::Text(
            "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
        ));
    }
    if options.with_scores && by == By::Name {
        return Err(Failure::Text("ERR syntax error, WITHSCORES not supported in combination with BYLEX"));
    }
    let (min, max) = if options.backward == Some(true) { (args[1], args[0]) } else { (args[0], args[1]) };
    let query = match by {
        By::Rank => Query::Ranks(integer(args[0])?, integer(args[1])?),
        By::Score => Query::SortKeys(Bounds::scores(min, max)?, limit),
        By::Name => Query::SortKeys(Bounds::names(min, max)?, limit),
    };
    Ok((query, options))
}

/// Runs every command that lists a range.
fn range(ctx: &mut Ctx<'_>, args: &[&[u8]], by: Option<By>, backward: Option<bool>, out: &mut Encoder) -> Outcome {
    let options = Options { by, backward, limit: None, with_scores: false };
    let (query, options) = parse(&args[2..], options, false)?;
    let (mut found, mut count) = (Encoder::new(out.protocol), 0);
    if let Some(mut zset) = Zset::open(ctx, args[1])? {
        query.run(&mut zset, options.backward == Some(true), &mut |score, name| {
            count += 1;
            reply_entry(score, name, options.with_scores, &mut found);
        })?;
    }
    out.array(entries_len(count, options.with_scores, out.protocol));
    out.raw(found.bytes());
    Ok(())
}

/// Returns the number of elements in a reply with `entries` entries.
pub(super) fn entries_len(entries: usize, with_scores: bool, protocol: Protocol) -> usize {
    if with_scores && protocol == Protocol::Resp2 { entries * 2 } else { entries }
}

/// Writes one entry of a list. With its score it becomes a pair, if the protocol nests pairs in lists.
pub(super) fn reply_entry(score: f64, name: &[u8], with_scores: bool, out: &mut Encoder) {
    if with_scores && out.protocol == Protocol::Resp3 {
        out.array(2);
    }
    out.bulk(name);
    if with_scores {
        out.double(score);
    }
}

fn zrangestore(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let options = Options { by: None, backward: None, limit: None, with_scores: false };
    let (query, options) = parse(&args[3..], options, true)?;
    let mut found: Vec<ScoredMember> = Vec::new();
    ctx.reads(true);
    if let Some(mut zset) = Zset::open(ctx, args[2])? {
        let backward = options.backward == Some(true);
        query.run(&mut zset, backward, &mut |score, name| found.push((score, name.to_vec())))?;
        if backward {
            found.reverse();
        }
    }
    ctx.reads(false);
    store(ctx, args[1], &found, "zrangestore", out)
}

/// Stores entries, which are in order, at a key, or removes the key if there are none. Replies with their number.
pub(in crate::command) fn store(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    entries: &[ScoredMember],
    event: &'static str,
    out: &mut Encoder,
) -> Outcome {
    if !entries.is_empty() {
        let entries: Vec<(f64, &[u8])> = entries.iter().map(|(score, name)| (*score, &name[..])).collect();
        Zset::store(ctx, key, &entries, event)?;
    } else if ctx.remove(key)? {
        ctx.note(key, Class::Generic, "del");
    }
    out.integer(entries.len() as i64);
    Ok(())
}
