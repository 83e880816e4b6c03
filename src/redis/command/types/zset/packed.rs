//! [`Packed`]: a small sorted set, whose pairs are [packed](crate::command::types::packed) in their order.
//!
//! See [`format`](super::format). Each access scans the pairs.

use super::format::{self, is_before};
use super::handle::Visit;
use super::span::Span;
use crate::command::db::damaged;
use crate::command::types::packed::{self, PackedItems};
use crate::command::{Failure, Outcome};
use std::ops::Range;

/// Each member is followed by one item, its score.
const SCORE_ITEMS: usize = 1;

/// A small sorted set, stored as ordered member-score pairs.
#[derive(Default)]
pub(super) struct Packed {
    items: PackedItems,
    len: usize,
    /// Scratch buffer for encoding one pair.
    scratch: Vec<u8>,
}

/// A decoded pair and its byte range in the payload.
struct Pair<'p> {
    name: &'p [u8],
    score: f64,
    at: Range<usize>,
}

/// Iterates over the pairs starting at byte offset `at`.
fn pairs(payload: &[u8], at: usize) -> impl Iterator<Item = Result<Pair<'_>, Failure>> {
    let mut items = packed::items_from(payload, at);
    std::iter::from_fn(move || {
        let from = items.position();
        let name = items.next()?;
        let score = items.next().unwrap_or(Ok(&[]));
        let at = from..items.position();
        let pair = name.and_then(|name| {
            let score = format::member_score(score?).ok_or_else(|| damaged("malformed score"))?;
            Ok(Pair { name, score, at })
        });
        Some(pair)
    })
}

fn put_pair(out: &mut Vec<u8>, score: f64, name: &[u8]) {
    out.reserve(name.len() + 16);
    packed::put(out, name);
    packed::put(out, &format::packed_score(score));
}

impl Packed {
    pub(super) fn new(items: PackedItems) -> Result<Packed, Failure> {
        Ok(Packed { len: items.len(SCORE_ITEMS)? as usize, items, scratch: Vec::new() })
    }

    /// Packs sorted entries whose encoded size is `bytes`.
    pub(super) fn of(entries: &[(f64, &[u8])], bytes: usize) -> Packed {
        let mut items = Vec::with_capacity(bytes + 16);
        for (score, name) in entries {
            put_pair(&mut items, *score, name);
        }
        Packed { items: PackedItems::new(items, entries.len() as u64), len: entries.len(), scratch: Vec::new() }
    }

    pub(super) fn items(&self) -> &PackedItems {
        &self.items
    }

    pub(super) fn into_items(self) -> PackedItems {
        self.items
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Prepares for `count` updates to mostly new members.
    pub(super) fn expect_members(&mut self, count: usize) -> Outcome {
        self.items.expect_searches(SCORE_ITEMS, count)
    }

    /// Prepares for `count` score lookups.
    pub(super) fn expect_reads(&mut self, count: usize) -> Outcome {
        self.items.expect_reads(SCORE_ITEMS, count)
    }

    fn find(&self, name: &[u8]) -> Result<Option<Pair<'_>>, Failure> {
        self.items.find(SCORE_ITEMS, name)?.and_then(|at| pairs(self.items.bytes(), at).next()).transpose()
    }

    pub(super) fn score(&self, name: &[u8]) -> Result<Option<f64>, Failure> {
        Ok(self.find(name)?.map(|pair| pair.score))
    }

    /// Adds a new member.
    pub(super) fn insert(&mut self, score: f64, name: &[u8]) -> Outcome {
        let sort_key = format::sort_key(score, name);
        let mut at = self.items.bytes().len();
        for pair in pairs(self.items.bytes(), 0) {
            let pair = pair?;
            if pair.score >= score && !is_before(pair.score, pair.name, &sort_key) {
                at = pair.at.start;
                break;
            }
        }

        self.scratch.clear();
        put_pair(&mut self.scratch, score, name);
        self.items.insert(at, name, &self.scratch);
        self.len += 1;
        Ok(())
    }

    /// Removes an existing member.
    pub(super) fn remove(&mut self, name: &[u8]) -> Outcome {
        let at = self.find(name)?.expect("the caller checked that the member exists").at;
        self.items.remove(at);
        self.len -= 1;
        Ok(())
    }

    /// Counts the entries before a sort key.
    pub(super) fn count_before(&self, sort_key: &[u8]) -> Result<u64, Failure> {
        let mut count = 0;
        for pair in pairs(self.items.bytes(), 0) {
            let pair = pair?;
            if !is_before(pair.score, pair.name, sort_key) {
                break;
            }
            count += 1;
        }
        Ok(count)
    }

    /// Visits the entries in `span`.
    pub(super) fn walk(&self, span: Span<'_>, visit: &mut Visit<'_>) -> Outcome {
        let skip = span.skip as usize;
        let limit = usize::try_from(span.limit).unwrap_or(usize::MAX);
        let mut reversed = Vec::with_capacity(if span.backward { self.len } else { 0 });
        let mut matched = 0;
        for pair in pairs(self.items.bytes(), 0) {
            let Pair { score, name, .. } = pair?;
            if !is_before(score, name, span.high) || !span.backward && matched >= skip.saturating_add(limit) {
                break;
            }
            if matched == 0 && is_before(score, name, span.low) {
                continue;
            }

            matched += 1;
            if span.backward {
                reversed.push((score, name));
            } else if matched > skip && visit(score, name).is_break() {
                break;
            }
        }

        for (score, name) in reversed.into_iter().rev().skip(skip).take(limit) {
            if visit(score, name).is_break() {
                break;
            }
        }
        Ok(())
    }
}
