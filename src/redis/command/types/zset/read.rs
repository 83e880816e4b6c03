//! Commands that return scores, ranks, and numbers of members.

use super::bounds::{Bounds, Part};
use super::handle::Zset;
use crate::command::model::format::Kind;
use crate::command::registry::{FAST, Keys, READONLY, SORTED_SET};
use crate::command::types::packed;
use crate::command::{Command, Ctx, Failure, Outcome};
use crate::resp::Encoder;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("zcard", zcard, "key", Keys::FIRST, READONLY | FAST)
        .docs(SORTED_SET, "1.2.0", "O(1)", "Counts the members of a sorted set.").key_flags(&["RO"]),
    Command::new("zcount", |ctx, args, out| count(ctx, args, Bounds::scores(args[2], args[3])?, out), "key min:double max:double", Keys::FIRST, READONLY | FAST)
        .docs(SORTED_SET, "2.0.0", "O(log(N))", "Counts the members between two scores."),
    Command::new("zlexcount", |ctx, args, out| count(ctx, args, Bounds::names(args[2], args[3])?, out), "key min max", Keys::FIRST, READONLY | FAST)
        .docs(SORTED_SET, "2.8.9", "O(log(N))", "Counts the members between two names."),
    Command::new("zmscore", zmscore, "key (member)+", Keys::FIRST, READONLY | FAST)
        .docs(SORTED_SET, "6.2.0", "O(members returned)", "Returns the scores of several members."),
    Command::new("zrank", |ctx, args, out| zrank(ctx, args, false, out), "key member [WITHSCORE]", Keys::FIRST, READONLY | FAST)
        .docs(SORTED_SET, "2.0.0", "O(log(N))", "Returns a member's rank, counted from the lowest score."),
    Command::new("zrevrank", |ctx, args, out| zrank(ctx, args, true, out), "key member [WITHSCORE]", Keys::FIRST, READONLY | FAST)
        .docs(SORTED_SET, "2.0.0", "O(log(N))", "Returns a member's rank, counted from the highest score."),
    Command::new("zscore", zscore, "key member", Keys::FIRST, READONLY | FAST)
        .docs(SORTED_SET, "1.2.0", "O(1)", "Returns a member's score."),
];

fn zcard(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (len, _) = packed::stored_len(ctx, args[1], Kind::Zset)?;
    out.integer(len as i64);
    Ok(())
}

/// `ZCOUNT` and `ZLEXCOUNT`.
fn count(ctx: &mut Ctx<'_>, args: &[&[u8]], bounds: Bounds<'_>, out: &mut Encoder) -> Outcome {
    let mut count = 0;
    if let Some(mut zset) = Zset::open(ctx, args[1])? {
        count = match bounds.part(&mut zset)? {
            Part::SortKeys(low, high) if low >= high => 0,
            Part::SortKeys(low, high) => zset.count_before(&high)? - zset.count_before(&low)?,
            Part::Ranks(start, end) => end.saturating_sub(start),
        };
    }
    out.integer(count as i64);
    Ok(())
}

fn reply_score(zset: Option<&Zset<'_, '_>>, member: &[u8], out: &mut Encoder) -> Outcome {
    match zset.map_or(Ok(None), |zset| zset.score(member))? {
        Some(score) => out.double(score),
        None => out.null(),
    }
    Ok(())
}

fn zscore(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    reply_score(Zset::open(ctx, args[1])?.as_ref(), args[2], out)
}

fn zmscore(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let mut zset = Zset::open(ctx, args[1])?;
    if let Some(zset) = &mut zset {
        zset.expect_reads(args.len() - 2)?;
    }
    out.array(args.len() - 2);
    for member in &args[2..] {
        reply_score(zset.as_ref(), member, out)?;
    }
    Ok(())
}

/// `ZRANK`, or `ZREVRANK` if `from_end`.
fn zrank(ctx: &mut Ctx<'_>, args: &[&[u8]], from_end: bool, out: &mut Encoder) -> Outcome {
    let with_score = match &args[3..] {
        [] => false,
        [option] if option.eq_ignore_ascii_case(b"withscore") => true,
        [_] => return Err(Failure::SYNTAX),
        _ => return Err(Failure::arity(ctx.command)),
    };

    let mut found = None;
    if let Some(mut zset) = Zset::open(ctx, args[1])?
        && let Some(score) = zset.score(args[2])?
    {
        let before = zset.rank(score, args[2])?;
        found = Some((if from_end { zset.len() - 1 - before } else { before }, score));
    }

    match (found, with_score) {
        (None, false) => out.null(),
        (None, true) => out.null_array(),
        (Some((rank, _)), false) => out.integer(rank as i64),
        (Some((rank, score)), true) => {
            out.array(2);
            out.integer(rank as i64);
            out.double(score);
        }
    }
    Ok(())
}
