//! [`Packed`]: a small sorted set, stored whole in its record.
//!
//! It changes the payload in place; see [`format`](super::format). Each access scans all pairs.

use super::format::{self, is_before};
use super::handle::Visit;
use super::span::Span;
use crate::command::db::damaged;
use crate::command::types::packed;
use crate::command::{Failure, Outcome};
use std::ops::Range;

/// The payload; see the module.
#[derive(Debug, Default)]
pub(super) struct Packed {
    payload: Vec<u8>,
    len: usize,
}

/// A pair, and its range in the payload.
struct Pair<'p> {
    name: &'p [u8],
    score: f64,
    at: Range<usize>,
}

/// Lists the pairs of a payload from an offset on.
fn pairs(payload: &[u8], at: usize) -> impl Iterator<Item = Result<Pair<'_>, Failure>> {
    let mut items = packed::items_from(payload, at);
    std::iter::from_fn(move || {
        let from = items.position();
        let name = items.next()?;
        let score = items.next().unwrap_or(Ok(&[]));
        let at = from..items.position();
        let pair = name.and_then(|name| {
            let score = format::member_score(score?).ok_or_else(|| damaged("a score is none"))?;
            Ok(Pair { name, score, at })
        });
        Some(pair)
    })
}

impl Packed {
    /// Parses a payload.
    pub(super) fn new(payload: Vec<u8>) -> Result<Packed, Failure> {
        Ok(Packed { len: packed::count(&payload, 1)? as usize, payload })
    }

    pub(super) fn payload(&self) -> &[u8] {
        &self.payload
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    fn find(&self, name: &[u8]) -> Result<Option<Pair<'_>>, Failure> {
        packed::search(&self.payload, 1, Some(name))?.ok().and_then(|at| pairs(&self.payload, at).next()).transpose()
    }

    pub(super) fn score(&self, name: &[u8]) -> Result<Option<f64>, Failure> {
        Ok(self.find(name)?.map(|pair| pair.score))
    }

    /// Adds a new member.
    pub(super) fn insert(&mut self, score: f64, name: &[u8]) -> Outcome {
        let sort_key = format::sort_key(score, name);
        let mut at = self.payload.len();
        for pair in pairs(&self.payload, 0) {
            let pair = pair?;
            if pair.score >= score && !is_before(pair.score, pair.name, &sort_key) {
                at = pair.at.start;
                break;
            }
        }
        let end = self.payload.len();
        self.push(score, name);
        self.payload[at..].rotate_left(end - at);
        Ok(())
    }

    /// Adds a new member that follows all others.
    pub(super) fn push(&mut self, score: f64, name: &[u8]) {
        packed::put(&mut self.payload, name);
        packed::put(&mut self.payload, &format::member_value(score, &[]));
        self.len += 1;
    }

    /// Removes an existing member.
    pub(super) fn remove(&mut self, name: &[u8]) -> Outcome {
        let at = self.find(name)?.expect("the caller has seen the member").at;
        self.payload.drain(at);
        self.len -= 1;
        Ok(())
    }

    /// Counts the entries before a sort key.
    pub(super) fn count_before(&self, sort_key: &[u8]) -> Result<u64, Failure> {
        let mut count = 0;
        for pair in pairs(&self.payload, 0) {
            let pair = pair?;
            if !is_before(pair.score, pair.name, sort_key) {
                break;
            }
            count += 1;
        }
        Ok(count)
    }

    /// Visits the entries of a span.
    pub(super) fn walk(&self, span: Span<'_>, visit: &mut Visit<'_>) -> Outcome {
        let (skip, limit) = (span.skip as usize, usize::try_from(span.limit).unwrap_or(usize::MAX));
        let mut found = Vec::with_capacity(self.len);
        for pair in pairs(&self.payload, 0) {
            let pair = pair?;
            if !is_before(pair.score, pair.name, span.high)
                || !span.backward && found.len() >= skip.saturating_add(limit)
            {
                break;
            }
            if !found.is_empty() || !is_before(pair.score, pair.name, span.low) {
                found.push(pair);
            }
        }
        if span.backward {
            found.reverse();
        }
        let _ = found.iter().skip(skip).take(limit).try_for_each(|pair| visit(pair.score, pair.name));
        Ok(())
    }
}
