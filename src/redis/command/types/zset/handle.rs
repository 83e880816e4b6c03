//! [`Zset`]: the sorted set at a key. It hides whether the set is packed, split into pages, or ranked by the store.
//!
//! An open set reads on demand, and applies changes at once. [`save`](Zset::save) writes the record, or removes the key
//! if the set is empty. Dropping the set returns its directory (the in-memory page index) to the cache for the next
//! command.
//!
//! **Invariants:** an empty set is never stored. -0 is stored as 0, so that equal scores have equal bytes.
//! **Checked by** `sorted_sets_match_a_model` and `sim/workloads/src/check/server/laws.rs`.

use super::format;
use super::long::is_in_run;
use super::members;
use super::packed::Packed;
use super::pages::Pages;
use super::ranked::Ranked;
use super::span::Span;
use crate::command::db::{Class, Ctx, RowOrder, Sorter, damaged};
use crate::command::model::format::{Encoding, Header, Kind};
use crate::command::model::limits::Limit;
use crate::command::types::member;
use crate::command::types::packed::{self, Opened};
use crate::command::{Failure, Outcome};
use aidb_engine::base::coding::varint_len;
use std::ops::ControlFlow;

/// A score and its member.
pub(in crate::command) type ScoredMember = (f64, Vec<u8>);

/// Receives an entry, and returns whether to continue.
pub(in crate::command) type Visit<'v> = dyn FnMut(f64, &[u8]) -> ControlFlow<()> + 'v;

/// Receives a member during a scan: its hash if the set is large, its score, and its name.
pub(super) type Scan<'v> = dyn FnMut(Option<u32>, f64, &[u8]) -> ControlFlow<()> + 'v;

pub(super) enum Body {
    Packed(Packed),
    Pages(Pages, u64),
    Ranked(Ranked, u64),
}

/// A handle to the sorted set at a key, in any encoding. Changes must be saved with `save`.
pub(in crate::command) struct Zset<'a, 'c> {
    pub(super) ctx: &'a mut Ctx<'c>,
    pub(super) key: &'a [u8],
    header: Header,
    pub(super) body: Body,
}

impl Drop for Zset<'_, '_> {
    fn drop(&mut self) {
        if let Body::Pages(pages, _) = &mut self.body {
            pages.release(self.ctx);
        }
    }
}

impl<'a, 'c> Zset<'a, 'c> {
    /// Opens the set at `key`, if it exists.
    ///
    /// # Errors
    /// `WRONGTYPE`, or any storage error.
    pub(in crate::command) fn open(ctx: &'a mut Ctx<'c>, key: &'a [u8]) -> Result<Option<Zset<'a, 'c>>, Failure> {
        match packed::open(ctx, key, Kind::Zset)? {
            Some((header, opened)) => Zset::read(ctx, key, header, opened).map(Some),
            None => Ok(None),
        }
    }

    /// Opens the set at `key`, or an empty one.
    ///
    /// # Errors
    /// Same as [`open`](Self::open).
    pub(in crate::command) fn open_or_new(ctx: &'a mut Ctx<'c>, key: &'a [u8]) -> Result<Zset<'a, 'c>, Failure> {
        match packed::open(ctx, key, Kind::Zset)? {
            Some((header, opened)) => Zset::read(ctx, key, header, opened),
            None => Ok(Zset::new(ctx, key)),
        }
    }

    pub(super) fn new(ctx: &'a mut Ctx<'c>, key: &'a [u8]) -> Zset<'a, 'c> {
        Zset { ctx, key, header: Header::new(Kind::Zset), body: Body::Packed(Packed::default()) }
    }

    fn read(ctx: &'a mut Ctx<'c>, key: &'a [u8], header: Header, opened: Opened) -> Result<Zset<'a, 'c>, Failure> {
        let (id, size) = header.split.unwrap_or_default();
        let body = match opened {
            Opened::Packed(items) => Body::Packed(Packed::new(items)?),
            Opened::Split(payload) if payload.is_empty() => Body::Ranked(Ranked::new(ctx, id), size),
            Opened::Split(payload) => {
                let next_page =
                    format::parse_split_payload(&payload).ok_or_else(|| damaged("malformed sorted set record"))?;
                Body::Pages(Pages::new(ctx, id, next_page), size)
            }
        };
        Ok(Zset { ctx, key, header, body })
    }

    /// Replaces the value at `key` with a set of these entries, which must be in order and not empty.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn store(ctx: &'a mut Ctx<'c>, key: &'a [u8], entries: &[(f64, &[u8])], event: &'static str) -> Outcome {
        let mut zset = Zset::new(ctx, key);
        zset.fill(entries)?;
        if let Body::Pages(pages, _) = &zset.body {
            zset.ctx.builder().step(key, pages.id)?;
        }
        zset.save(event)
    }

    pub(in crate::command) fn len(&self) -> u64 {
        match &self.body {
            Body::Packed(packed) => packed.len() as u64,
            Body::Pages(_, size) | Body::Ranked(_, size) => *size,
        }
    }

    /// Creates a sorter for a command that reads this set.
    pub(in crate::command) fn sorter(&self, order: RowOrder) -> Sorter<'c> {
        Sorter::new(self.ctx, self.key, order)
    }

    /// Prepares for `count` updates to mostly new members.
    pub(super) fn expect_members(&mut self, count: usize) -> Outcome {
        if let Body::Packed(packed) = &mut self.body { packed.expect_members(count) } else { Ok(()) }
    }

    /// Prepares for `count` score lookups.
    pub(super) fn expect_reads(&mut self, count: usize) -> Outcome {
        if let Body::Packed(packed) = &mut self.body { packed.expect_reads(count) } else { Ok(()) }
    }

    /// Returns the score of a member.
    ///
    /// # Errors
    /// Any storage error. The same holds for the methods below.
    pub(in crate::command) fn score(&self, name: &[u8]) -> Result<Option<f64>, Failure> {
        match &self.body {
            Body::Packed(packed) => packed.score(name),
            // The last members of an emptied set stay in the store until it is saved.
            Body::Pages(_, 0) | Body::Ranked(_, 0) => Ok(None),
            Body::Pages(Pages { keys, .. }, _) | Body::Ranked(Ranked { keys, .. }, _) => {
                members::score(self.ctx, keys, name)
            }
        }
    }

    /// Counts the entries before a sort key.
    pub(super) fn count_before(&mut self, sort_key: &[u8]) -> Result<u64, Failure> {
        match &mut self.body {
            Body::Packed(packed) => packed.count_before(sort_key),
            Body::Pages(pages, _) => pages.count_before(self.ctx, sort_key),
            Body::Ranked(ranked, _) => ranked.count_before(self.ctx, sort_key),
        }
    }

    /// Visits the entries of a span.
    pub(super) fn walk(&mut self, span: Span<'_>, visit: &mut dyn FnMut(f64, &[u8])) -> Outcome {
        self.visit(span, &mut |score, name| {
            visit(score, name);
            ControlFlow::Continue(())
        })
    }

    /// Visits the entries with scores in `from..to`, in order, until `visit` breaks.
    ///
    /// # Errors
    /// Any storage error.
    pub(in crate::command) fn visit_scores(&mut self, from: f64, to: f64, visit: &mut Visit<'_>) -> Outcome {
        let (low, high) = (format::from_score(from), format::from_score(to));
        self.visit(Span { low: &low, high: &high, ..Span::ALL }, visit)
    }

    /// Visits up to `limit` entries starting at a rank, until `visit` breaks. Ranks count from the end at which
    /// iteration starts.
    ///
    /// # Errors
    /// Any storage error.
    pub(in crate::command) fn visit_ranks(
        &mut self,
        start: u64,
        limit: u64,
        backward: bool,
        visit: &mut Visit<'_>,
    ) -> Outcome {
        self.visit(Span::ranks(start, limit, backward), visit)
    }

    /// Visits a span in store order, in which long members with a common prefix are not sorted lexicographically.
    pub(super) fn visit_stored(&mut self, span: Span<'_>, visit: &mut Visit<'_>) -> Outcome {
        if span.low >= span.high {
            return Ok(());
        }
        match &mut self.body {
            Body::Packed(packed) => packed.walk(span, visit),
            Body::Pages(pages, _) => pages.walk(self.ctx, span, visit),
            Body::Ranked(ranked, _) => ranked.walk(self.ctx, span, visit),
        }
    }

    /// Returns the entries of a span.
    pub(super) fn entries(&mut self, span: Span<'_>) -> Result<Vec<ScoredMember>, Failure> {
        let mut found = Vec::new();
        self.walk(span, &mut |score, name| found.push((score, name.to_vec())))?;
        Ok(found)
    }

    /// Returns up to `count` entries from one end, the outermost first.
    pub(super) fn outermost(&mut self, count: u64, from_end: bool) -> Result<Vec<ScoredMember>, Failure> {
        if count == 1
            && let Body::Ranked(ranked, _) = &self.body
            && let Some(found) = ranked.outermost(self.ctx, from_end)
        {
            return Ok(vec![found]);
        }
        if let Body::Pages(pages, _) = &mut self.body {
            let found = pages.outermost(self.ctx, count, from_end)?;
            if !found.iter().any(|(_, name)| is_in_run(name)) {
                return Ok(found);
            }
        }
        self.entries(Span::ranks(0, count, from_end))
    }

    /// Sets a member's score. `old` is its current score, or `None` for a new member.
    pub(super) fn set(&mut self, name: &[u8], old: Option<f64>, score: f64) -> Outcome {
        self.index_score(name, old, score)?;
        match &mut self.body {
            Body::Packed(packed) => {
                if old.is_some() {
                    packed.remove(name)?;
                }
                packed.insert(score, name)?;
            }
            Body::Pages(pages, size) => {
                match old {
                    Some(old) => pages.remove(self.ctx, &[(old, name.to_vec())])?,
                    None => *size += 1,
                }
                pages.insert(self.ctx, score, name)?;
            }
            Body::Ranked(ranked, size) => {
                ranked.set(self.ctx, name, old, score);
                *size += u64::from(old.is_none());
            }
        }

        if old.is_none() {
            self.grow(self.len(), name.len());
        }
        if let Body::Packed(packed) = &self.body
            && !self.fits(packed.items().bytes().len(), self.len(), name.len())
        {
            let entries = self.entries(Span::ALL)?;
            self.fill(&entries.iter().map(|(score, name)| (*score, &name[..])).collect::<Vec<_>>())?;
        }
        Ok(())
    }

    /// Switches to the large `OBJECT ENCODING` if the set exceeds Redis' listpack limits.
    pub(super) fn grow(&mut self, len: u64, member_bytes: usize) {
        if member_bytes as u64 > self.ctx.limit(Limit::ZsetBytes) || len > self.ctx.limit(Limit::ZsetMembers) {
            self.header.encoding = Encoding::Raw;
        }
    }

    /// Returns whether the set stays in its record with a member of this length. A packed set cannot order two long
    /// members.
    fn fits(&self, bytes: usize, len: u64, member_bytes: usize) -> bool {
        let encoding = if member_bytes < member::KEPT_BYTES { self.header.encoding } else { Encoding::Raw };
        packed::fits(self.ctx, encoding, bytes, || len)
    }

    /// Replaces the contents with the sorted `entries`, choosing a suitable encoding.
    pub(super) fn fill(&mut self, entries: &[(f64, &[u8])]) -> Outcome {
        let lengths = || entries.iter().map(|(_, name)| name.len());
        let bytes = lengths().map(|len| varint_len(len as u64) + len + 9).sum();
        let longest = lengths().max().unwrap_or(0);
        self.grow(entries.len() as u64, longest);
        if self.fits(bytes, entries.len() as u64, longest) {
            self.body = Body::Packed(Packed::of(entries, bytes));
            return Ok(());
        }
        self.split(entries)
    }

    /// Replaces the contents with the sorted `entries`, storing each as a separate element.
    fn split(&mut self, entries: &[(f64, &[u8])]) -> Outcome {
        let id = self.ctx.new_id(self.key)?;
        let size = entries.len() as u64;
        self.body = if self.ctx.is_in_place() {
            let ranked = Ranked::new(self.ctx, id);
            for (score, name) in entries {
                ranked.set(self.ctx, name, None, *score);
            }
            Body::Ranked(ranked, size)
        } else {
            Body::Pages(Pages::write(self.ctx, id, entries), size)
        };
        Ok(())
    }

    /// Removes all entries.
    pub(super) fn clear(&mut self) {
        match &mut self.body {
            Body::Packed(packed) => *packed = Packed::default(),
            Body::Pages(_, size) | Body::Ranked(_, size) => *size = 0,
        }
    }

    /// Runs one `ZSCAN` step for about `count` members and returns the next cursor. A large set is visited in hash
    /// order starting at `from`, and a packed set is visited in full.
    pub(super) fn scan(&self, from: u32, count: i64, visit: &mut Scan<'_>) -> Result<u32, Failure> {
        match &self.body {
            Body::Packed(packed) => packed.walk(Span::ALL, &mut |score, name| visit(None, score, name)).map(|()| 0),
            Body::Pages(Pages { keys, .. }, _) | Body::Ranked(Ranked { keys, .. }, _) => {
                members::scan(self.ctx, keys, from, count, visit)
            }
        }
    }

    /// Removes `entries`, which must be sorted and carry their current scores.
    pub(super) fn remove(&mut self, entries: &[ScoredMember]) -> Outcome {
        let remaining =
            self.len().checked_sub(entries.len() as u64).ok_or_else(|| damaged("more entries than members"))?;
        self.unindex(entries)?;
        match &mut self.body {
            Body::Packed(packed) => {
                for (_, name) in entries {
                    packed.remove(name)?;
                }
            }
            // If the set becomes empty, its elements are deleted as a range instead.
            Body::Pages(_, size) | Body::Ranked(_, size) if remaining == 0 => *size = 0,
            Body::Pages(pages, size) => {
                *size = remaining;
                pages.remove(self.ctx, entries)?;
            }
            Body::Ranked(ranked, size) => {
                *size = remaining;
                ranked.remove(self.ctx, entries);
            }
        }
        Ok(())
    }

    /// Writes the record if it has changed, or removes the key if the set is empty, and records the event.
    pub(super) fn save(self, event: &'static str) -> Outcome {
        self.ctx.notify(self.key, Class::Zset, event);
        if self.len() == 0 {
            self.ctx.notify(self.key, Class::Generic, "del");
            let (Body::Pages(Pages { id, .. }, _) | Body::Ranked(Ranked { id, .. }, _)) = self.body else {
                return self.ctx.remove(self.key).map(drop);
            };
            self.ctx.editor().delete_collection(id);
            return self.ctx.remove_record(self.key);
        }
        self.put()
    }

    /// Writes the record if it has changed. The set must not be empty.
    pub(super) fn put(mut self) -> Outcome {
        match &mut self.body {
            Body::Packed(packed) => std::mem::take(packed).into_items().save(self.ctx, self.key, self.header),
            Body::Pages(pages, size) => {
                let header = Header { split: Some((pages.id, *size)), ..self.header };
                if header.split == self.header.split && pages.next_page == pages.stored_next_page {
                    return Ok(());
                }
                self.ctx.put_record(self.key, header, &[&format::split_payload(pages.next_page)])
            }
            Body::Ranked(ranked, size) => {
                let header = Header { split: Some((ranked.id, *size)), ..self.header };
                if header.split == self.header.split { Ok(()) } else { self.ctx.put_record(self.key, header, &[]) }
            }
        }
    }
}
