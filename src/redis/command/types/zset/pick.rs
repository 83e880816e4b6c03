//! `ZRANDMEMBER`, which picks members by uniformly random rank, and `ZSCAN`.
//!
//! A large set is scanned in the order of its members' hashes. A cursor is the hash at which the next call begins, so
//! it never becomes invalid, and a scan returns every member that exists from the first call to the last. A small set
//! is returned whole.
//!
//! Source: `t_zset.c` and `scanGenericCommand` of Redis 7, for options and error texts.

use super::handle::Zset;
use super::range::{entries_len, reply_entry, reply_span};
use super::span::Span;
use crate::command::db::{RowOrder, SortRow, Sorter, Use};
use crate::command::model::arguments::draw_count;
use crate::command::model::format::Kind;
use crate::command::model::glob;
use crate::command::model::number::parse_cursor;
use crate::command::registry::{Keys, READONLY, SORTED_SET};
use crate::command::types::member_table::{PickRng, ScanOptions, check_reply, reply_repeats};
use crate::command::{Command, Ctx, Failure, Outcome};
use crate::resp::{Encoder, Protocol};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("zrandmember", zrandmember, "key [count [WITHSCORES]]", Keys::FIRST, READONLY)
        .docs(SORTED_SET, "6.2.0", "O(log(N)) per member", "Returns random members of a sorted set.")
        .tips(&["nondeterministic_output"]),
    Command::new("zscan", zscan, "key cursor [MATCH pattern] [COUNT count] [NOSCORES]", Keys::FIRST, READONLY)
        .docs(SORTED_SET, "2.8.0", "O(1) per call", "Returns the next page of a sorted set's members and scores.")
        .tips(&["nondeterministic_output"]),
];

/// Finding a member by its rank costs as much as scanning this many members.
const RANK_LOOKUP_COST: u64 = 64;

fn zrandmember(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (count, with_scores) = draw_count(&args[2..], b"withscores")?;

    let mut rng = PickRng::new(ctx);

    let mut zset = match Zset::open(ctx, args[1])? {
        Some(zset) if count != Some(0) => zset,
        _ => {
            if count.is_some() {
                out.array(0)
            } else {
                out.null()
            }
            return Ok(());
        }
    };

    let len = zset.len();
    let Some(count) = count else {
        return zset.visit_rank(rng.below(len), |_, name| out.bulk(name));
    };
    let requested = count.unsigned_abs();
    if count < 0 {
        out.array(entries_len(requested as usize, with_scores, out.protocol));
        let check = |zset: &Zset<'_, '_>, bytes| check_reply(zset.ctx, bytes);
        return reply_repeats(&mut zset, (&mut rng, requested), out, check, |zset, rng, out| {
            zset.visit_rank(rng.below(len), |score, name| reply_entry(score, name, with_scores, out))
        });
    }

    if requested >= len {
        return reply_span(&mut zset, Span::ALL, with_scores, out);
    }

    let mut picked = Sorter::new(zset.ctx, args[1], RowOrder::UNSORTED);
    if requested > len / RANK_LOOKUP_COST {
        // Selection sampling: take each member with the probability `still wanted / still unseen`.
        let mut unseen = len;
        zset.walk(Span::ALL, &mut |score, name| {
            if rng.below(unseen.max(1)) < requested - picked.len() {
                picked.push(SortRow::new(score, name));
            }
            unseen = unseen.saturating_sub(1);
        })?;
    } else {
        zset.ctx.reserve(Use::Scratch, requested as usize * 2 * size_of::<u64>())?.keep();
        for rank in sample_distinct(&mut rng, requested, len) {
            zset.visit_rank(rank, |score, name| picked.push(SortRow::new(score, name)))?;
        }
    }
    out.array(entries_len(picked.len() as usize, with_scores, out.protocol));
    picked.finish()?.reply(zset.ctx, out, move |row, out| reply_entry(row.number, row.name, with_scores, out))
}

/// Picks `count` distinct numbers below `end`, uniformly over all combinations.
///
/// Source: Bentley and Floyd, "A sample of brilliance", 1987.
fn sample_distinct(rng: &mut PickRng, count: u64, end: u64) -> BTreeSet<u64> {
    let mut picked = BTreeSet::new();
    for last in end - count..end {
        let number = rng.below(last + 1);
        if !picked.insert(number) {
            picked.insert(last);
        }
    }
    picked
}

fn zscan(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let cursor = parse_cursor(args[2]).ok_or(Failure::Text("ERR invalid cursor"))?;
    // Scores are strings here in both protocols.
    let mut next = 0;
    let mut count = 0;
    let mut found = Encoder::new(Protocol::Resp2);
    let bytes_max = ctx.memory().scan_bytes_max();

    if let Some(zset) = Zset::open(ctx, args[1])? {
        let options = ScanOptions::parse(&args[3..], Kind::Zset)?;
        let mut last = None;
        let mut examined = 0;
        let mut visit = |hash: Option<u32>, score: f64, name: &[u8]| {
            if hash.is_some() && (examined >= options.count || found.len() >= bytes_max) && hash != last {
                return ControlFlow::Break(());
            }
            examined += 1;
            last = hash;
            if options.pattern.is_none_or(|pattern| glob::matches(pattern, name)) {
                count += 1 + usize::from(options.values);
                found.bulk(name);
                if options.values {
                    found.double(score);
                }
            }
            ControlFlow::Continue(())
        };
        if let Ok(cursor) = u32::try_from(cursor) {
            next = i64::from(zset.scan(cursor, options.count, &mut visit)?);
        }
    }

    out.array(2);
    out.bulk_integer(next);
    out.array(count);
    out.raw(found.bytes());
    Ok(())
}
