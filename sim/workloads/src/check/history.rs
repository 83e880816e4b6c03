//! The history of client calls and results that the checkers verify.
//!
//! Client fibers record the history, and the checkers read it after each *incarnation*, which is one execution of the
//! process from start to exit or crash. It is stored outside the simulated process, so it survives crashes. A logical
//! clock advances on every call and return, which captures the real-time order of operations.
//!
//! Only the current incarnation is kept in full. Once a reopened database has been fully read and validated, its
//! contents become the new [`History::base`]. Earlier commits are used only to decide whether at-rest corruption could
//! have lost the newest of them.

pub use super::evidence::{Stop, Time};
use crate::check::value::{KeyId, Stamp, StepId, filtered_step, operands};
use aidb_sim::runtime::env::{Shown, clock_restarts, expiry_clock_bounds, is_damaged};
use std::collections::{BTreeMap, BTreeSet};

/// A write's durability guarantee, from weakest to strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Promise {
    /// The write may be lost in a process crash.
    None,
    /// The write survives a process crash.
    Process,
    /// The write survives a power loss.
    Power,
}

/// A write's outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The write failed, or the process died before it returned, so it may be present or absent.
    Unknown,
    /// The write was rejected before anything was written, so it must be absent.
    Refused,
    /// The write was acknowledged with sequence numbers `first..=last`.
    Acknowledged {
        /// The time of the acknowledgement.
        at: Time,
        /// The sequence number of its first operation.
        first: u64,
        /// The sequence number of its last operation.
        last: u64,
    },
}

/// One batch of writes.
#[derive(Clone, Debug)]
pub struct Commit {
    /// The step that issued the batch.
    pub step: StepId,
    /// At most one write per key: a value, a merge operand, or `None` for a delete.
    pub writes: Vec<(KeyId, Option<Stamp>)>,
    /// How many sequence numbers the batch consumes: one per operation, even if several affect the same key.
    pub operations: u64,
    /// The durability guaranteed once the batch is acknowledged.
    pub promise: Promise,
    /// When the write was called.
    pub called: Time,
    /// The outcome.
    pub ending: Ending,
}

impl Commit {
    /// Returns the first and last sequence numbers if the commit was acknowledged.
    pub fn seqs(&self) -> Option<(u64, u64)> {
        match self.ending {
            Ending::Acknowledged { first, last, .. } => Some((first, last)),
            _ => None,
        }
    }

    /// Returns when the commit was acknowledged.
    pub fn acknowledged(&self) -> Option<Time> {
        match self.ending {
            Ending::Acknowledged { at, .. } => Some(at),
            _ => None,
        }
    }
}

/// Everything that one read found in the key range `start..end`.
#[derive(Clone, Debug)]
pub struct Sight {
    /// The first key of the range.
    pub start: KeyId,
    /// The first key after the range.
    pub end: KeyId,
    /// The keys that had a value, ascending.
    pub found: Vec<(KeyId, Stamp)>,
}

/// One consistent view: a get, an iterator, or a snapshot with all reads through it.
#[derive(Clone, Debug)]
pub struct View {
    /// The step that opened the view, for error messages.
    pub step: StepId,
    /// When the view was requested.
    pub called: Time,
    /// When the call that opened the view returned.
    pub opened: Time,
    /// The sequence number of the view, if it reports one.
    pub seq: Option<u64>,
    /// Whether a separate database instance served the read, so that its expiry clock is unknown.
    pub late: bool,
    /// Whether an unfinished transaction made the reads, so that they may include commits whose sync is in progress.
    pub is_tentative: bool,
    /// The reads made through the view.
    pub sights: Vec<Sight>,
}

/// One incarnation's operations, and the database contents at its start.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// The content of the database when this incarnation was opened.
    pub base: BTreeMap<KeyId, Stamp>,
    /// The highest sequence number known to be in the baseline.
    pub base_seq: u64,
    /// All writes since the database was opened.
    pub commits: Vec<Commit>,
    /// All reads since the database was opened.
    pub views: Vec<View>,
    /// Successful calls that persisted all earlier writes, as `(call time, guarantee)`.
    pub persists: Vec<(Time, Promise)>,
    /// The values that may disappear without a delete.
    pub fading: Fading,
    /// The previous incarnation's history, without its views.
    pub former: Option<Box<History>>,
    clock: Time,
}

/// Values subject to expiry or filtering, and the clock readings that determine their visibility.
#[derive(Clone, Debug, Default)]
pub struct Fading {
    /// Bounds on each value's expiry time, by key and step.
    expiries: BTreeMap<(KeyId, StepId), (u64, u64)>,
    /// Bounds on the time at which each merge operand was written, by key and step.
    merge_times: BTreeMap<(KeyId, StepId), (u64, u64)>,
    /// The steps of the operands in each value that was read and is based on an expiring put.
    operands: BTreeMap<(KeyId, Stamp), Vec<StepId>>,
    /// The puts that were absent after a reopen, perhaps because they had expired. A crash can set the clock back, so
    /// they may reappear.
    may_reappear: BTreeSet<(KeyId, StepId)>,
    /// The expiry clock's bounds, recorded at each logical time when they changed.
    clock_readings: Vec<(Time, Shown)>,
    /// When the database was last opened.
    opened: Time,
    /// Whether a filter removes values.
    pub filtered: bool,
}

/// The valid outcomes of reading a value that can expire or be filtered out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct May {
    /// The reader may find the value.
    pub there: bool,
    /// The reader may find nothing.
    pub absent: bool,
}

impl Fading {
    /// Records that `step` is about to commit a value for `key` with a TTL of `ttl_us`.
    pub fn expires(&mut self, key: KeyId, step: StepId, ttl_us: u64) {
        let from = expiry_clock_bounds().since.saturating_add(ttl_us);
        self.expiries.insert((key, step), (from, u64::MAX));
    }

    /// Records that the commit has returned, which puts an upper bound on the expiry time.
    pub fn committed(&mut self, key: KeyId, step: StepId, ttl_us: u64) {
        if let Some((_, to)) = self.expiries.get_mut(&(key, step)) {
            *to = expiry_clock_bounds().ever.saturating_add(ttl_us);
        }
    }

    /// Records what `step` is about to commit to `key`: a value with `ttl_us`, which counts from `started` at the
    /// earliest, or else a value or operand without one.
    pub(crate) fn writes(&mut self, key: KeyId, stamp: Stamp, ttl_us: Option<u64>, started: Time) {
        let since = self.clock_bounds_at(started).since;
        match ttl_us {
            Some(ttl_us) => self.expiries.insert((key, stamp.step), (since.saturating_add(ttl_us), u64::MAX)),
            None => self.expiries.remove(&(key, stamp.step)),
        };
        if stamp.is_operand() {
            self.merge_times.insert((key, stamp.step), (since, u64::MAX));
        }
    }

    /// Records that the commit of [`writes`](Self::writes) has returned.
    pub(crate) fn wrote(&mut self, key: KeyId, stamp: Stamp, ttl_us: Option<u64>) {
        if let Some(ttl_us) = ttl_us {
            self.committed(key, stamp.step, ttl_us);
        }
        if let Some((_, to)) = self.merge_times.get_mut(&(key, stamp.step)) {
            *to = expiry_clock_bounds().ever;
        }
    }

    /// Returns bounds on the expiry time of a value, if it has one.
    pub(crate) fn expiry(&self, key: KeyId, stamp: Stamp) -> Option<(u64, u64)> {
        self.expiries.get(&(key, stamp.put_step()?)).copied()
    }

    /// Records that a read of `key` returned `value`, which decodes to `stamp`.
    pub(crate) fn note_read(&mut self, key: KeyId, stamp: Stamp, value: &[u8]) {
        if stamp.is_merged() && self.expiry(key, stamp).is_some() {
            let steps = || operands(value).iter().map(|operand| operand.step).collect();
            self.operands.entry((key, stamp)).or_insert_with(steps);
        }
    }

    /// Returns what may become of `key`, which was [read](Self::note_read) as `stamp`, once its put has expired.
    ///
    /// The key remains if one of its operands was written after the expiry. Only a reader whose clock is behind, as
    /// after a crash, sees such an operand on top of the put.
    pub(crate) fn may_after_expiry(&self, key: KeyId, stamp: Stamp) -> May {
        let Some((from, to)) = self.expiry(key, stamp) else { return May { there: true, absent: false } };
        let steps = self.operands.get(&(key, stamp)).into_iter().flatten();
        let times = Vec::from_iter(steps.filter_map(|step| self.merge_times.get(&(key, *step))));
        May {
            there: times.iter().any(|(_, latest)| from <= *latest),
            absent: times.iter().all(|(earliest, _)| *earliest < to),
        }
    }

    /// Returns the result of writing `stamp` to a key that held `before`. An operand expires with the value that it was
    /// merged into, and begins a new value if that had already expired.
    pub(crate) fn apply(&self, key: KeyId, stamp: Stamp, before: Option<Stamp>) -> Stamp {
        let expiry = if stamp.is_operand() { before.and_then(|before| self.expiry(key, before)) } else { None };
        match expiry.zip(self.merge_times.get(&(key, stamp.step))) {
            Some(((_, expired), (earliest, _))) if expired <= *earliest => stamp.onto(None),
            Some(((alive, _), (_, latest))) if alive <= *latest => stamp.ambiguous(),
            _ => stamp.onto(before),
        }
    }

    /// Returns whether an operand was written after the put below `stamp` had expired. A reader whose clock is behind,
    /// as after a crash, still sees that operand on top of the put.
    fn outlives_base(&self, key: KeyId, stamp: Stamp) -> bool {
        let Some((expired, _)) = self.expiry(key, stamp) else { return false };
        let mut merges = self.merge_times.range((key, 0)..=(key, StepId::MAX));
        stamp.is_merged() && merges.any(|(_, (_, written))| expired <= *written)
    }

    fn tick(&mut self, now: Time) {
        let bounds = expiry_clock_bounds();
        if self.clock_readings.last().is_none_or(|(_, last)| *last != bounds) {
            self.clock_readings.push((now, bounds));
        }
    }

    fn clock_bounds_at(&self, time: Time) -> Shown {
        let at = self.clock_readings.partition_point(|(from, _)| *from <= time);
        at.checked_sub(1).map_or_else(Shown::default, |at| self.clock_readings[at].1)
    }

    /// Returns bounds on the expiry time used by a reader that was requested at `called` and open by `opened`.
    pub fn moments(&self, called: Time, opened: Time) -> (u64, u64) {
        (self.clock_bounds_at(called).since, self.clock_bounds_at(opened).ever)
    }

    /// Returns bounds on the expiry time used by the full scan after an open.
    pub fn moments_of_opening(&self) -> (u64, u64) {
        self.moments(self.opened, Time::MAX)
    }

    /// Returns the valid outcomes of reading `stamp`, the latest value of `key`, with the clock within `moments`.
    pub fn may(&self, key: KeyId, stamp: Stamp, moments: (u64, u64)) -> May {
        let filtered = self.filtered && filtered_step(stamp.step);
        match self.expiry(key, stamp) {
            None => May { there: true, absent: filtered },
            Some((from, to)) => May { there: to > moments.0, absent: filtered || from <= moments.1 },
        }
    }

    /// Returns whether `stamp` may have reappeared after a crash.
    pub fn may_be_back(&self, key: KeyId, stamp: Stamp, moments: (u64, u64)) -> bool {
        stamp.put_step().is_some_and(|step| self.may_reappear.contains(&(key, step)))
            && self.may(key, stamp, moments).there
    }

    /// Returns whether a read may return `seen` when the key holds `latest` and the clock is within `moments`.
    pub fn same(&self, key: KeyId, latest: Option<Stamp>, seen: Option<Stamp>, moments: (u64, u64)) -> bool {
        match (latest, seen) {
            (Some(latest), seen) if latest.is_ambiguous() => seen.is_none_or(|seen| seen.step == latest.step),
            (None, Some(seen)) => self.may_be_back(key, seen, moments),
            (Some(latest), None) => self.may(key, latest, moments).absent,
            (Some(latest), Some(seen)) => {
                let regains_base =
                    latest.put_step().is_none() && latest.step == seen.step && self.outlives_base(key, seen);
                (latest == seen || regains_base) && self.may(key, seen, moments).there
            }
            (None, None) => true,
        }
    }
}

impl History {
    /// Advances the logical clock and returns the new timestamp.
    pub fn tick(&mut self) -> Time {
        self.clock += 1;
        self.fading.tick(self.clock);
        self.clock
    }

    /// Starts the next incarnation from `base`.
    pub fn restart(&mut self, mut base: BTreeMap<KeyId, Stamp>, base_seq: u64) {
        for (key, stamp) in &mut base {
            if self.fading.outlives_base(*key, *stamp) {
                *stamp = stamp.ambiguous();
            }
        }

        let stamps = self.commits.iter().flat_map(|commit| &commit.writes);
        let stamps = stamps.filter_map(|(key, stamp)| Some((*key, (*stamp)?)));
        let before = self.base.iter().map(|(key, stamp)| (*key, *stamp));
        let (_, read_by) = self.fading.moments_of_opening();
        let vanished = stamps.chain(before).filter(|(key, stamp)| {
            !base.contains_key(key) && self.fading.expiry(*key, *stamp).is_some_and(|(from, _)| from <= read_by)
        });
        let vanished = Vec::from_iter(vanished.filter_map(|(key, stamp)| Some((key, stamp.put_step()?))));
        self.fading.may_reappear.extend(vanished);
        self.views.clear();
        let next = History { base, base_seq, fading: self.fading.clone(), clock: self.clock, ..History::default() };
        let previous = std::mem::replace(self, next);

        // Skip incarnations without commits, because they have nothing to lose.
        self.former = if previous.commits.is_empty() { previous.former } else { Some(Box::new(previous)) };
    }

    /// Records that the database is being opened. After a clean close (`closed`), the expiry clock must not go
    /// backwards.
    pub fn opens(&mut self, closed: bool) {
        clock_restarts(closed && !is_damaged());
        let now = self.tick();
        self.fading.opened = now;
    }

    /// Returns a commit's final durability guarantee, from its acknowledgement or a later persist.
    pub fn promise(&self, commit: &Commit) -> Promise {
        let Some(acknowledged) = commit.acknowledged() else { return Promise::None };
        let persisted =
            self.persists.iter().filter(|(called, _)| *called > acknowledged).map(|(_, promise)| *promise).max();
        commit.promise.max(persisted.unwrap_or(Promise::None))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::value::{decode, encode};

    const KEY: KeyId = 7;

    /// Reads a put that expires between 100 and 105, below the first `count` of the operands written at `times`.
    fn after_expiry(times: &[(u64, u64)], count: usize) -> May {
        let mut fading = Fading::default();
        fading.expiries.insert((KEY, 0), (100, 105));
        fading.merge_times.extend((1..).zip(times).map(|(step, time)| ((KEY, step), *time)));

        let mut value = encode(KEY, Stamp::put(0, 30));
        value.extend((1..).take(count).flat_map(|step| encode(KEY, Stamp::operand(step, 20))));
        let stamp = decode(KEY, &value).unwrap();
        fading.note_read(KEY, stamp, &value);
        fading.may_after_expiry(KEY, stamp)
    }

    #[test]
    fn only_an_operand_from_after_the_expiry_keeps_a_key_alive() {
        let expires = May { there: false, absent: true };
        let remains = May { there: true, absent: false };

        assert_eq!(after_expiry(&[], 0), expires);
        assert_eq!(after_expiry(&[(90, 99)], 1), expires);
        assert_eq!(after_expiry(&[(105, 110)], 1), remains);
        assert_eq!(after_expiry(&[(99, 101)], 1), May { there: true, absent: true }, "the bounds overlap");
        assert_eq!(after_expiry(&[(105, 110), (90, 99)], 2), remains, "the clock went back between the merges");
        assert_eq!(after_expiry(&[(90, 99), (105, 110)], 1), expires, "the value lacks the late operand");
    }
}
