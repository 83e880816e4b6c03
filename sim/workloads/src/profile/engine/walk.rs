//! Iterates forwards, backwards, from both ends or with a cursor, and records the entries seen.
//!
//! It immediately checks that each entry was written by some client, that cursor positions are valid, and that an
//! iterator stops after an error.

use super::Shared;
use super::op::{Scan, Walk};
use super::raw::pair;
use super::space::{Entries, Pair};
use crate::check::history::Sight;
use crate::check::value::{KeyId, Stamp, StepId};
use aidb::Result;
use aidb::env::Env;
use aidb::lsm::Cursor;
use std::time::Duration;

/// The most moves that a cursor makes in one scan.
const MOVES_MAX: u16 = 40;

impl Entries<'_> {
    /// Returns the entry at the front or back. An iterator with one direction ignores `forward`.
    pub(super) fn advance(&mut self, forward: bool) -> Option<Result<Pair>> {
        match self {
            Entries::Raw(iterator) => {
                if forward { iterator.next() } else { iterator.next_back() }.map(|it| it.map(pair))
            }
            Entries::BothEnds(iterator) if forward => iterator.next(),
            Entries::BothEnds(iterator) => iterator.next_back(),
            Entries::OneWay(iterator) => iterator.next(),
        }
    }
}

/// Executes step `id`'s scan, whose span is resolved.
pub(super) struct Walker<'a> {
    pub(super) shared: &'a Shared,
    pub(super) id: StepId,
    pub(super) scan: &'a Scan,
}

/// The result of advancing an iterator.
enum MoveResult {
    Entry(KeyId, Stamp),
    End,
    Error,
}

impl Walker<'_> {
    /// Runs the scan and returns the ranges covered, with the entries found in each.
    pub(super) fn walk(self, entries: Entries<'_>) -> Vec<Sight> {
        let (walk, mut entries) = match (self.scan.walk, entries) {
            (Walk::Cursor { seek, moves }, Entries::Raw(iterator)) => {
                let mut sights = Vec::new();
                let moved =
                    iterator.into_cursor().and_then(|mut it| self.move_cursor(&mut it, seek, moves, &mut sights));
                if let Err(error) = moved {
                    self.shared.record_error(|| format!("cursor in step {}", self.id), &error);
                }
                return sights;
            }
            (_, entries @ Entries::OneWay(_)) => (Walk::straight(self.scan.is_reversed()), entries),
            (Walk::Cursor { .. }, entries) => (Walk::Inward, entries),
            (walk, entries) => (walk, entries),
        };

        // For each end of the iterator, track how far it has advanced and the entries it returned.
        let (start, end) = (self.scan.span.start, self.scan.span.end);
        let mut front = (start, Vec::new());
        let mut back = (end, Vec::new());
        let mut forward = walk != Walk::Backward;
        for at in 0..self.scan.limit {
            self.pause(at);
            match self.next(&mut entries, forward) {
                MoveResult::Entry(key, stamp) if forward => {
                    front.1.push((key, stamp));
                    front.0 = key.saturating_add(1);
                }
                MoveResult::Entry(key, stamp) => {
                    back.1.push((key, stamp));
                    back.0 = key;
                }
                MoveResult::End => {
                    // The two ends have met, so any key in the range that was not returned is absent.
                    front.1.extend(back.1.into_iter().rev());
                    return vec![Sight { start, end, found: front.1 }];
                }
                MoveResult::Error => break,
            }
            forward ^= walk == Walk::Inward;
        }

        back.1.reverse();
        let sights = [Sight { start, end: front.0, found: front.1 }, Sight { start: back.0, end, found: back.1 }];
        sights.into_iter().filter(|sight| sight.start < sight.end || !sight.found.is_empty()).collect()
    }

    /// Sleeps after the first entry, if the scan has a pause.
    fn pause(&self, entries: u16) {
        if entries == 1 && self.scan.pause_us > 0 {
            Env::current().sleep(Duration::from_micros(self.scan.pause_us.into()));
        }
    }

    fn next(&self, entries: &mut Entries<'_>, forward: bool) -> MoveResult {
        match entries.advance(forward) {
            None => MoveResult::End,
            Some(Ok((key, value))) => match self.shared.entry(self.id, &key, &value) {
                Some((key, stamp)) => MoveResult::Entry(key, stamp),
                None => MoveResult::Error,
            },
            Some(Err(error)) => {
                self.shared.record_error(|| format!("iterator in step {}", self.id), &error);
                if (0..3).any(|at| matches!(entries.advance((at % 2 == 0) == forward), Some(Ok(_)))) {
                    let message = format!("step {}: the iterator continued after an error: {error}", self.id);
                    self.shared.fail("iterator-after-error", message);
                }
                MoveResult::Error
            }
        }
    }

    /// Seeks a cursor that is bounded by the span, and then moves it back for each set bit of `moves`.
    pub(super) fn move_cursor(
        &self,
        cursor: &mut Cursor,
        seek: KeyId,
        moves: u64,
        sights: &mut Vec<Sight>,
    ) -> Result<()> {
        let shared = self.shared;
        let (start, end) = (self.scan.span.start, self.scan.span.end);
        let seek = seek.clamp(start, end);
        let mut back = moves & 1 == 1;
        match back {
            true if seek == end => cursor.seek_to_last()?,
            true => cursor.seek_for_prev(shared.keys().bytes(seek))?,
            false if seek == start => cursor.seek_to_first()?,
            false if seek == shared.keys().count() => return Ok(()),
            false => cursor.seek(shared.keys().bytes(seek))?,
        }

        // The cursor's next entry must be in `low..high`, and any keys that it skips are absent.
        let (mut low, mut high) = if back { (start, (seek + 1).min(end)) } else { (seek, end) };
        for at in 1..=self.scan.limit.min(MOVES_MAX) {
            if !cursor.valid() {
                sights.push(Sight { start: low, end: high.max(low), found: Vec::new() });
                return Ok(());
            }
            let entry = match at % 2 {
                0 => shared.entry(self.id, cursor.key(), &cursor.value_owned()?),
                _ => shared.entry(self.id, cursor.key(), cursor.value()?),
            };
            let Some((key, stamp)) = entry else { return Ok(()) };
            if !(low..high).contains(&key) {
                shared.fail("cursor", format!("step {}: the cursor is at key {key}, outside {low}..{high}", self.id));
                return Ok(());
            }

            let (from, to) = if back { (key, high) } else { (low, key + 1) };
            sights.push(Sight { start: from, end: to, found: vec![(key, stamp)] });
            self.pause(at);
            back = moves >> at & 1 == 1;
            (low, high) = if back { (start, key) } else { (key + 1, end) };
            if back { cursor.prev()? } else { cursor.next()? }
        }
        Ok(())
    }
}
