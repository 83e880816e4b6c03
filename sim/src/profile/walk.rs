//! Iterates forwards, backwards, from both ends or with a cursor, and records the entries seen.
//!
//! Used by the database clients. It immediately checks that each entry was written by some client, that cursor
//! positions are valid, and that an iterator stops after an error.

use super::database::Database;
use super::engine::value::{KeyId, Keys, Stamp, StepId};
use super::engine::workload::{Scan, Walk};
use super::shared::Shared;
use crate::SimEnv;
use crate::check::history::Sight;
use aidb::env::Env;
use aidb::lsm::DbIterator;
use std::ops::Bound;
use std::time::Duration;

/// Returns the bytes of `key`, or a bound after the last key.
fn bound(keys: &Keys, key: KeyId) -> &[u8] {
    if key < keys.count() { keys.bytes(key) } else { &[0xff; 64] }
}

/// Converts a key ID range to engine bounds, which are unbounded at either end of the key set.
pub(super) fn bounds(keys: &Keys, range: (KeyId, KeyId)) -> (Bound<&[u8]>, Bound<&[u8]>) {
    let start = if range.0 == 0 { Bound::Unbounded } else { Bound::Included(bound(keys, range.0)) };
    let end = if range.1 == keys.count() { Bound::Unbounded } else { Bound::Excluded(bound(keys, range.1)) };
    (start, end)
}

/// Executes step `id`'s scan over `range`.
pub(super) struct Walker<'a, S: Database> {
    pub(super) env: &'a SimEnv,
    pub(super) shared: &'a Shared<S>,
    pub(super) id: StepId,
    pub(super) scan: &'a Scan,
    pub(super) range: (KeyId, KeyId),
}

/// The result of advancing an iterator.
enum MoveResult {
    Entry(KeyId, Stamp),
    End,
    Error,
}

impl<S: Database> Walker<'_, S> {
    /// Runs the scan and returns the ranges covered, with the entries found in each.
    pub(super) fn walk(self, mut iterator: DbIterator) -> Vec<Sight> {
        let (start, end) = self.range;
        if let Walk::Cursor { seek, moves } = self.scan.walk {
            return self.cursor(iterator, seek, moves);
        }

        // For each end of the iterator, track how far it has advanced and the entries it returned.
        let mut front = (start, Vec::new());
        let mut back = (end, Vec::new());
        let mut forward = self.scan.walk != Walk::Backward;
        for at in 0..self.scan.limit {
            self.pause(at);
            match self.next(&mut iterator, forward) {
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
            forward ^= self.scan.walk == Walk::Inward;
        }

        back.1.reverse();
        let sights = [Sight { start, end: front.0, found: front.1 }, Sight { start: back.0, end, found: back.1 }];
        sights.into_iter().filter(|sight| sight.start < sight.end || !sight.found.is_empty()).collect()
    }

    /// Sleeps after the first entry, if the scan has a pause.
    fn pause(&self, entries: u16) {
        if entries == 1 && self.scan.pause_us > 0 {
            self.env.sleep(Duration::from_micros(self.scan.pause_us.into()));
        }
    }

    fn next(&self, iterator: &mut DbIterator, forward: bool) -> MoveResult {
        match if forward { iterator.next() } else { iterator.next_back() } {
            None => MoveResult::End,
            Some(Ok(entry)) => match self.shared.entry(self.id, &entry.key, &entry.value) {
                Some((key, stamp)) => MoveResult::Entry(key, stamp),
                None => MoveResult::Error,
            },
            Some(Err(error)) => {
                self.shared.record_error(|| format!("iterator in step {}", self.id), &error);
                let has_continued = (0..3).any(|at| {
                    let next = if (at % 2 == 0) == forward { iterator.next() } else { iterator.next_back() };
                    matches!(next, Some(Ok(_)))
                });
                if has_continued {
                    let message = format!("step {}: the iterator continued after an error: {error}", self.id);
                    self.shared.fail("iterator-after-error", message);
                }
                MoveResult::Error
            }
        }
    }

    fn cursor(self, iterator: DbIterator, seek: KeyId, moves: u64) -> Vec<Sight> {
        let shared = self.shared;
        let (start, end) = self.range;
        let mut sights = Vec::new();
        let result = (|| -> aidb::Result<()> {
            let mut cursor = iterator.into_cursor()?;
            let seek = seek.clamp(start, end.max(start));
            let backward = moves & 1 == 1;
            if seek >= shared.keys().count() {
                return Ok(());
            }

            let key = shared.keys().bytes(seek);
            if backward {
                cursor.seek_for_prev(key)?
            } else {
                cursor.seek(key)?
            }

            // The cursor's next entry must be in `low..high`, and any keys that it skips are absent.
            let (mut low, mut high) = if backward { (start, (seek + 1).min(end)) } else { (seek, end) };
            let mut back = backward;
            for at in 1..=self.scan.limit.min(40) {
                if !cursor.valid() {
                    sights.push(Sight { start: low, end: high.max(low), found: Vec::new() });
                    return Ok(());
                }
                let Some((key, stamp)) = shared.entry(self.id, cursor.key(), cursor.value()?) else { return Ok(()) };
                let (from, to) = if back { (key, high) } else { (low, key.saturating_add(1)) };
                if from >= to {
                    let message = format!("step {}: the cursor is at key {key}, outside {low}..{high}", self.id);
                    shared.fail("cursor", message);
                    return Ok(());
                }

                sights.push(Sight { start: from, end: to, found: vec![(key, stamp)] });
                self.pause(at);
                back = moves >> at & 1 == 1;
                (low, high) = if back { (start, key) } else { (key + 1, end) };
                if back { cursor.prev()? } else { cursor.next()? }
            }
            Ok(())
        })();
        if let Err(error) = result {
            shared.record_error(|| format!("cursor in step {}", self.id), &error);
        }
        sights
    }
}
