//! Exports and imports sorted sets.

use super::handle::Zset;
use super::span::Span;
use crate::command::types::transfer::{Parts, Receiver};
use crate::command::{Ctx, Failure, Outcome};
use crate::persistence::value::{Kind, Piece, Shape};

/// Exports the sorted set at a key, in order.
pub(super) fn export(ctx: &mut Ctx<'_>, key: &[u8], receiver: &mut dyn Receiver) -> Outcome {
    let Some(mut zset) = Zset::open(ctx, key)? else { return Ok(()) };
    receiver.begin(Shape { kind: Kind::Zset, len: zset.len(), first_expiry: None });
    let mut result = Ok(());
    zset.walk(Span::ALL, &mut |score, member| {
        if result.is_ok() {
            result = receiver.piece(Piece::Scored(score, member));
        }
    })?;
    Ok(result?)
}

/// Adds imported members to the sorted set at `key`. A duplicate member is an error.
pub(super) fn import(ctx: &mut Ctx<'_>, key: &[u8], parts: &Parts) -> Outcome {
    let mut zset = Zset::open_or_new(ctx, key)?;
    if zset.len() > 0 {
        for (score, member) in parts.scored() {
            if zset.score(member)?.is_some() {
                return Err(DUPLICATE_MEMBER);
            }
            zset.set(member, None, score)?;
        }
        return zset.put();
    }

    // Bulk-load the first batch in sorted order. Adding 0 normalizes -0, so that equal scores have equal bytes.
    let mut entries: Vec<(f64, &[u8])> = parts.scored().map(|(score, member)| (score + 0.0, member)).collect();
    entries.sort_unstable_by(|a, b| a.1.cmp(b.1));
    if entries.windows(2).any(|pair| pair[0].1 == pair[1].1) {
        return Err(DUPLICATE_MEMBER);
    }

    entries.sort_by(|a, b| a.0.total_cmp(&b.0));
    zset.fill(&entries)?;
    zset.put()
}

const DUPLICATE_MEMBER: Failure = Failure::Text("ERR a sorted set has a member twice");
