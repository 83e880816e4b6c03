//! [`Packed`]: a small sorted set, stored whole in its record.
//!
//! It changes the payload in place; see [`format`](super::format). Each access scans all pairs, of which there are at most
//! [`ITEMS_MAX`](packed::ITEMS_MAX).

use super::format::{self, is_before};
use super::handle::Visit;
use super::span::Span;
use crate::command::Failure;
use crate::command::db::damaged;
use crate::command::types::packed;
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

/// Lists the pairs of a payload.
fn pairs(payload: &[u8]) -> impl Iterator<Item = Result<Pair<'_>, Failure>> {
    let mut items = packed::items(payload);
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
        let mut len = 0;
        for pair in pairs(&payload) {
            pair?;
            len += 1;
        }
        Ok(Packed { payload, len })
    }

    pub(super) fn payload(&self) -> &[u8] {
        &self.payload
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the set has outgrown its record.
    pub(super) fn is_large(&self) -> bool {
        self.len > packed::ITEMS_MAX || self.payload.len() > packed::BYTES_MAX
    }

    fn find(&self, name: &[u8]) -> Result<Option<Pair<'_>>, Failure> {
        for pair in pairs(&self.payload) {
            let pair = pair?;
            if pair.name == name {
                return Ok(Some(pair));
            }
        }
        Ok(None)
    }

    pub(super) fn score(&self, name: &[u8]) -> Result<Option<f64>, Failure> {
        Ok(self.find(name)?.map(|pair| pair.score))
    }

    /// Adds a new member.
    pub(super) fn insert(&mut self, score: f64, name: &[u8]) -> Result<(), Failure> {
        let sort_key = format::sort_key(score, name);
        let mut at = self.payload.len();
        for pair in pairs(&self.payload) {
            let pair = pair?;
            if !is_before(pair.score, pair.name, &sort_key) {
                at = pair.at.start;
                break;
            }
        }
        let mut new = Vec::with_capacity(name.len() + 12);
        packed::put(&mut new, name);
        packed::put(&mut new, &format::member_value(score, &[]));
        self.payload.splice(at..at, new);
        self.len += 1;
        Ok(())
    }

    /// Removes an existing member.
    pub(super) fn remove(&mut self, name: &[u8]) -> Result<(), Failure> {
        let at = self.find(name)?.expect("the caller has seen the member").at;
        self.payload.drain(at);
        self.len -= 1;
        Ok(())
    }

    /// Counts the entries before a sort key.
    pub(super) fn count_before(&self, sort_key: &[u8]) -> Result<u64, Failure> {
        let mut count = 0;
        for pair in pairs(&self.payload) {
            let pair = pair?;
            if !is_before(pair.score, pair.name, sort_key) {
                break;
            }
            count += 1;
        }
        Ok(count)
    }

    /// Visits the entries of a span.
    pub(super) fn walk(&self, span: Span<'_>, visit: &mut Visit<'_>) -> Result<(), Failure> {
        let mut found = Vec::with_capacity(self.len);
        for pair in pairs(&self.payload) {
            let pair = pair?;
            if !is_before(pair.score, pair.name, span.low) && is_before(pair.score, pair.name, span.high) {
                found.push(pair);
            }
        }
        if span.backward {
            found.reverse();
        }
        let (skip, limit) = (span.skip as usize, usize::try_from(span.limit).unwrap_or(usize::MAX));
        let _ = found.iter().skip(skip).take(limit).try_for_each(|pair| visit(pair.score, pair.name));
        Ok(())
    }
}
