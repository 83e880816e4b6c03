//! [`Ranked`]: a large sorted set in memory. The store counts its entries, so it needs none of the pages and per-page
//! counts that give ranks on disk.
//!
//! **Invariant:** each member has one entry, and one element with its score (`check`). **Tripped by**
//! `cmd_old_score_kept`.

use super::format::{self, FIRST, Keys, LAST, RANKED_PAGE};
use super::handle::{ScoredMember, Visit};
use super::long::is_in_run;
use super::members;
use super::span::Span;
use crate::command::db::{ElementIndex, Use, damaged};
use crate::command::{Ctx, Failure, Outcome};
use aidb_env::planted;

/// Minimum number of entries that are removed in bulk: as a range, and their members in one pass over the tree.
const BULK_REMOVAL_MIN: usize = 8;

/// A command's handle to a large in-memory sorted set, which gets ranks from the store.
#[derive(Debug)]
pub(super) struct Ranked {
    pub(super) id: u64,
    pub(super) keys: Keys,
}

impl Ranked {
    pub(super) fn new(ctx: &Ctx<'_>, id: u64) -> Ranked {
        Ranked { id, keys: Keys::of(ctx, id) }
    }

    /// Counts the entries before a sort key.
    pub(super) fn count_before(&self, ctx: &Ctx<'_>, sort_key: &[u8]) -> Result<u64, Failure> {
        let count =
            ctx.element_index().count(&self.keys.entry(RANKED_PAGE, FIRST), &self.keys.entry(RANKED_PAGE, sort_key));
        Ok(count.ok_or_else(|| damaged("a sorted set without pages is not in memory"))?)
    }

    /// Visits the entries in `span`.
    pub(super) fn walk(&self, ctx: &Ctx<'_>, span: Span<'_>, visit: &mut Visit<'_>) -> Outcome {
        let mut from = self.keys.entry(RANKED_PAGE, span.low);
        let mut to = self.keys.entry(RANKED_PAGE, span.high);
        if span.skip > 0 {
            let Some(first) = ctx.element_index().nth(&from, &to, span.backward, span.skip) else { return Ok(()) };
            if span.backward { to = [first, vec![0]].concat() } else { from = first }
        }

        let mut walk = ctx.elements(&from, &to, span.backward)?;
        let mut visited_bytes = 0;
        for _ in 0..span.limit {
            let Some((key, value)) = walk.next()? else { break };
            let (_, score, name) =
                format::parse_entry(key, value).ok_or_else(|| damaged("malformed sorted set entry"))?;
            visited_bytes += size_of_val(&score) + name.len();
            ctx.reserve(Use::Visited, visited_bytes)?;
            if visit(score, name).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Sets a member's score. `old` is its current score, or `None` for a new member.
    pub(super) fn set(&self, ctx: &mut Ctx<'_>, name: &[u8], old: Option<f64>, score: f64) {
        planted!("cmd_old_score_kept" => let old = None);
        if let Some(old) = old {
            ctx.delete_element(&self.keys.scored_entry(RANKED_PAGE, old, name));
        }
        ctx.set_element(&self.keys.scored_entry(RANKED_PAGE, score, name), Some(format::long(name)));
        members::put(ctx, &self.keys, score, name);
    }

    /// Fast path for reading the first or last entry. Returns `None` if that member is long.
    pub(super) fn outermost(&self, ctx: &Ctx<'_>, from_end: bool) -> Option<ScoredMember> {
        let key = ctx.element_index().nth(
            &self.keys.entry(RANKED_PAGE, FIRST),
            &self.keys.entry(RANKED_PAGE, LAST),
            from_end,
            0,
        )?;
        let (_, score, name) = format::parse_entry(&key, &[])?;
        if is_in_run(&key) {
            return None;
        }
        Some((score, name.to_vec()))
    }

    /// Removes `entries`, which must be sorted.
    pub(super) fn remove(&self, ctx: &mut Ctx<'_>, entries: &[ScoredMember]) {
        let key_of = |(score, name): &ScoredMember| self.keys.scored_entry(RANKED_PAGE, *score, name);
        if let [entry] = entries {
            ctx.delete_element(&key_of(entry));
            return ctx.delete_element(&self.keys.member(&entry.1));
        }

        let is_bulk = entries.len() >= BULK_REMOVAL_MIN;
        if let [first, .., last] = entries
            && is_bulk
            && !is_in_run(&first.1)
            && !is_in_run(&last.1)
            && let from = key_of(first)
            && let to = [key_of(last), vec![0]].concat()
            && ctx.element_index().count(&from, &to) == Some(entries.len() as u64)
        {
            ctx.delete_elements(&from, &to);
        } else {
            for entry in entries {
                ctx.delete_element(&key_of(entry));
            }
        }

        let mut buffer = Vec::new();
        let members = self.keys.sorted_members(entries.iter().map(|(_, name)| &name[..]), &mut buffer);
        if is_bulk && ctx.is_in_place() {
            return ctx.editor().delete_all_in_place(&members);
        }
        ctx.element_index().warm(&members);
        for member in members {
            ctx.delete_element(member);
        }
    }
}

/// Prefetches into the CPU cache the members that the next `count` pops will remove from the set with these `keys`.
pub(in crate::command) fn warm_outermost(index: &ElementIndex<'_>, keys: &Keys, count: usize, from_end: bool) {
    let mut members = Vec::with_capacity(count);
    let (from, to) = (keys.entry(RANKED_PAGE, FIRST), keys.entry(RANKED_PAGE, LAST));
    index.visit_keys(&from, &to, from_end, count, &mut |entry| {
        members.extend(format::parse_entry(entry, &[]).map(|(_, _, name)| keys.member(name)));
    });
    index.warm(&members);
}
