//! [`WatchedExpiries`]: follows the events of one watcher, and knows which of its keys may or must expire by when.
//!
//! The history has only bounds on each expiry time and on the clock, so an order is wrong only if the bounds rule it out.

use super::history::{Commit, Fading};
use super::value::KeyId;
use super::watches::{Effect, Effects, Observed};
use std::collections::BTreeMap;

/// The bounds for a key that could not be read from the snapshot.
const UNKNOWN: (u64, u64) = (0, u64::MAX);

pub(super) struct WatchedExpiries<'a> {
    fading: &'a Fading,
    /// Bounds on the expiry time of each value that has one.
    pending: BTreeMap<KeyId, (u64, u64)>,
    /// The same for each key whose last event was its expiry.
    expired: BTreeMap<KeyId, (u64, u64)>,
    /// Expiries that may have overtaken a merge, and can therefore arrive again.
    repeatable: BTreeMap<KeyId, (u64, u64)>,
    /// A lower bound on the time of the latest expiry that has been delivered.
    delivered: u64,
}

impl<'a> WatchedExpiries<'a> {
    pub(super) fn new(fading: &'a Fading, watch: &Observed) -> Self {
        let is_read = |key: &KeyId| watch.snapshot.iter().any(|sight| (sight.start..sight.end).contains(key));
        let mut pending =
            BTreeMap::from_iter(watch.range.clone().filter(|key| !is_read(key)).map(|key| (key, UNKNOWN)));
        for &(key, stamp) in watch.snapshot.iter().flat_map(|sight| &sight.found) {
            let may = fading.may_after_expiry(key, stamp);
            if may.absent
                && let Some((from, to)) = fading.expiry(key, stamp)
            {
                pending.insert(key, (from, if may.there { u64::MAX } else { to }));
            }
        }
        WatchedExpiries { fading, pending, expired: BTreeMap::new(), repeatable: BTreeMap::new(), delivered: 0 }
    }

    /// Follows events that belong to no commit, and have arrived by the time `clock_max`.
    pub(super) fn expire(&mut self, effects: &Effects, clock_max: u64) -> Result<(), String> {
        for (keys, effect) in effects {
            match self.pending.remove(&keys.start).or_else(|| self.repeatable.remove(&keys.start)) {
                Some((from, to)) if *effect == Effect::Delete && from <= clock_max => {
                    self.delivered = self.delivered.max(from);
                    self.expired.insert(keys.start, (from, to));
                }
                _ => return Err(format!("received {effect:?} for key {} without a commit or an expiry", keys.start)),
            }
        }
        Ok(())
    }

    /// Follows the commit `seq`, which is one of `sources`.
    pub(super) fn commit<'c>(
        &mut self,
        seq: u64,
        sources: impl Iterator<Item = &'c Commit>,
        effects: &Effects,
    ) -> Result<(), String> {
        let (mut earliest, mut latest) = (u64::MAX, 0);
        for commit in sources {
            let (called, acknowledged) =
                self.fading.moments(commit.called, commit.acknowledged().unwrap_or(commit.called));
            earliest = earliest.min(called);
            latest = latest.max(if commit.acknowledged().is_some() { acknowledged } else { u64::MAX });
        }
        if let Some(key) = self.overdue(earliest) {
            return Err(format!("missed the expiry of key {key} before commit {seq}"));
        }
        if latest < self.delivered {
            return Err(format!("received commit {seq} after a later expiry"));
        }

        for (keys, effect) in effects {
            if !matches!(effect, Effect::Merge(_)) {
                self.expired.retain(|key, _| !keys.contains(key));
                self.repeatable.retain(|key, _| !keys.contains(key));
            }
            match *effect {
                // An operand expires with the value below it.
                Effect::Merge(_) => {
                    let overtaken = self.expired.remove_entry(&keys.start).filter(|(_, (_, to))| earliest <= *to);
                    self.repeatable.extend(overtaken);
                }
                Effect::Put { stamp, expires: true } => {
                    self.pending.insert(keys.start, self.fading.expiry(keys.start, stamp).unwrap_or(UNKNOWN));
                }
                _ => self.pending.retain(|key, _| !keys.contains(key)),
            }
        }
        Ok(())
    }

    /// Returns a key that has certainly expired by the time `clock`.
    pub(super) fn overdue(&self, clock: u64) -> Option<KeyId> {
        self.pending.iter().find(|(_, (_, to))| *to <= clock).map(|(key, _)| *key)
    }
}
