//! `ZRANGE` and similar commands: members by rank, by score or by name, from either end.
//!
//! Each of them parses a [`Query`], and walks the matching [`Span`]. `ZRANGESTORE` stores the result.

use super::bounds::{Bounds, Part};
use super::handle::Zset;
use super::span::Span;
use super::store::NewZset;
use crate::command::model::arguments::{Arguments, within};
use crate::command::model::number::integer;
use crate::command::registry::{DENYOOM, Keys, READONLY, SORTED_SET, WRITE};
use crate::command::{Command, Ctx, Failure, Outcome};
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

/// How to interpret a range's bounds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum By {
    Rank,
    Score,
    Name,
}

/// `ZRANGE` options. Commands such as `ZREVRANGEBYSCORE` preset `by` and `backward`.
struct Options {
    by: Option<By>,
    backward: Option<bool>,
    with_scores: bool,
}

/// The range of members that a command requests.
pub(super) enum Query<'a> {
    Ranks(i64, i64),
    SortKeys(Bounds<'a>, (i64, i64)),
}

impl Query<'_> {
    /// Returns whether the range includes all entries, without reading them.
    pub(super) fn is_everything(&self, zset: &Zset<'_, '_>) -> bool {
        match self {
            Query::Ranks(start, stop) => within(*start, *stop, zset.len()) == Some((0, zset.len())),
            Query::SortKeys(bounds, limit) => bounds.are_open() && *limit == (0, -1),
        }
    }

    /// Calls `then` with the requested span, unless the range is known to be empty.
    pub(super) fn with_span<R>(
        self,
        zset: &mut Zset<'_, '_>,
        backward: bool,
        then: impl FnOnce(&mut Zset<'_, '_>, Span<'_>) -> Result<R, Failure>,
    ) -> Result<Option<R>, Failure> {
        let (part, (offset, count)) = match self {
            Query::Ranks(start, stop) => {
                let Some((from, to)) = within(start, stop, zset.len()) else { return Ok(None) };
                return then(zset, Span::ranks(from, to - from, backward)).map(Some);
            }
            Query::SortKeys(bounds, limit) => (bounds.part(zset)?, limit),
        };

        let Ok(skip) = u64::try_from(offset) else { return Ok(None) };
        let limit = u64::try_from(count).unwrap_or(u64::MAX);
        let span = match &part {
            Part::SortKeys(low, high) => Span { low, high, skip, limit, backward },
            Part::Ranks(start, end) => {
                let remaining @ 1.. = end.saturating_sub(*start).saturating_sub(skip) else { return Ok(None) };
                let first = if backward { zset.len() - end + skip } else { start + skip };
                Span::ranks(first, limit.min(remaining), backward)
            }
        };
        then(zset, span).map(Some)
    }
}

/// Parses `min max` or `start stop`, and the options after them.
fn parse<'a>(args: &[&'a [u8]], mut options: Options, is_store: bool) -> Result<(Query<'a>, Options), Failure> {
    let mut limit = (0, -1);
    let mut rest = Arguments(&args[2..]);
    while let Some(name) = rest.word() {
        match name.to_ascii_lowercase().as_slice() {
            b"withscores" if !is_store => options.with_scores = true,
            b"limit" => limit = rest.limit()?,
            b"rev" if options.backward.is_none() => options.backward = Some(true),
            b"bylex" if options.by.is_none() => options.by = Some(By::Name),
            b"byscore" if options.by.is_none() => options.by = Some(By::Score),
            _ => return Err(Failure::SYNTAX),
        }
    }

    let by = options.by.unwrap_or(By::Rank);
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

/// Implements `ZRANGE` and its read-only variants.
fn range(ctx: &mut Ctx<'_>, args: &[&[u8]], by: Option<By>, backward: Option<bool>, out: &mut Encoder) -> Outcome {
    let options = Options { by, backward, with_scores: false };
    let (query, options) = parse(&args[2..], options, false)?;
    let replied = match Zset::open(ctx, args[1])? {
        Some(mut zset) => query.with_span(&mut zset, options.backward == Some(true), |zset, span| {
            reply_span(zset, span, options.with_scores, out)
        })?,
        None => None,
    };
    if replied.is_none() {
        out.array(0);
    }
    Ok(())
}

/// Replies with the members of a span, and optionally their scores.
pub(super) fn reply_span(zset: &mut Zset<'_, '_>, span: Span<'_>, with_scores: bool, out: &mut Encoder) -> Outcome {
    let header = |count, out: &mut Encoder| out.array(entries_len(count, with_scores, out.protocol));
    zset.reply(span, out, header, move |score, name, out| reply_entry(score, name, with_scores, out))
}

/// Returns the number of elements in a reply with `entries` entries.
pub(super) fn entries_len(entries: usize, with_scores: bool, protocol: Protocol) -> usize {
    if with_scores && protocol == Protocol::Resp2 { entries * 2 } else { entries }
}

/// Writes a member and optionally its score. RESP3 nests the two as a pair.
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
    let options = Options { by: None, backward: None, with_scores: false };
    let (query, options) = parse(&args[3..], options, true)?;
    let mut result = NewZset::new(ctx, args[1]);
    ctx.reads(true);
    if let Some(mut zset) = Zset::open(ctx, args[2])? {
        let backward = options.backward == Some(true);
        query.with_span(&mut zset, backward, |zset, span| {
            zset.walk(span, &mut |score, name| result.push(score, name))
        })?;
    }
    ctx.reads(false);
    result.store(ctx, "zrangestore", out)
}
