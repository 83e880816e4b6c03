//! The history of client calls and results that the checkers verify.
//!
//! Client fibers record the history, and the checkers read it after each incarnation of the process. It is stored
//! outside the simulated process, so it survives crashes. A logical clock advances on every call and return, which
//! captures the real-time order of operations.
//!
//! Only the current incarnation is kept in full. Once a reopened database has been fully read and validated, its
//! contents become the new [`History::base`]. Earlier commits are used only to decide whether at-rest corruption could
//! have lost the newest of them.

pub use super::evidence::{Stop, Time};
use crate::check::value::{KeyId, Stamp, StepId, filtered_step};
use crate::runtime::env::{Shown, clock_restarts, expiry_clock_bounds, is_damaged};
use std::collections::{BTreeMap, BTreeSet};

/// The durability that a write was promised, in increasing strength.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Promise {
    /// None: it may be lost with the process.
    None,
    /// It survives a process crash.
    Process,
    /// It survives a power loss.
    Power,
}

/// How a write ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The process died before the write returned, or it returned an error: it may be present or absent.
    Unknown,
    /// It was refused before any byte was written: it must be absent.
    Refused,
    /// It was acknowledged at `at` with these sequence numbers, both included.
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
    /// Its number in the case.
    pub step: StepId,
    /// Its writes, at most one for each key: a value or an operand, or `None` for a delete.
    pub writes: Vec<(KeyId, Option<Stamp>)>,
    /// The number of its operations, including several on one key. It takes this many sequence numbers.
    pub operations: u64,
    /// The durability that its acknowledgement promises.
    pub promise: Promise,
    /// When it was called.
    pub called: Time,
    /// How it ended.
    pub ending: Ending,
}

impl Commit {
    /// Returns (first, last) sequence number if it was acknowledged.
    pub fn seqs(&self) -> Option<(u64, u64)> {
        match self.ending {
            Ending::Acknowledged { first, last, .. } => Some((first, last)),
            _ => None,
        }
    }

    /// Returns when it was acknowledged.
    pub fn acknowledged(&self) -> Option<Time> {
        match self.ending {
            Ending::Acknowledged { at, .. } => Some(at),
            _ => None,
        }
    }
}

/// The complete result of one reader for the keys from `start` to before `end`.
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
    /// The operation that opened it, for the message.
    pub step: StepId,
    /// The moment at which the open was called.
    pub called: Time,
    /// The moment at which the open returned; for a get, when the get returned.
    pub opened: Time,
    /// The sequence number of the view, if it reports one.
    pub seq: Option<u64>,
    /// Whether a separate database instance served the read, so that its expiry clock is unknown.
    pub late: bool,
    /// The reads through it.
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
    /// Successful calls that make all earlier writes durable: the moment of the call, and the durability.
    pub persists: Vec<(Time, Promise)>,
    /// The values that may disappear without a delete.
    pub fading: Fading,
    /// The history that led to the base, without the views.
    pub former: Option<Box<History>>,
    clock: Time,
}

/// Values subject to expiry or filtering, and the clock readings that determine their visibility.
#[derive(Clone, Debug, Default)]
pub struct Fading {
    /// By key and step: the earliest and the latest moment at which the value may expire.
    expiries: BTreeMap<(KeyId, StepId), (u64, u64)>,
    /// Values with a TTL that were absent after a reopen, but may reappear after a crash if they have not certainly
    /// expired.
    limbo: BTreeSet<(KeyId, Stamp)>,
    /// For each moment, the earliest and latest time that the clock has shown since.
    shown: Vec<(Time, Shown)>,
    /// When the database was last opened.
    opened: Time,
    /// Whether a filter removes values.
    pub filtered: bool,
}

/// Whether a reader may have seen a value that was the newest at some point, and whether it may have missed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct May {
    /// It may have been present.
    pub there: bool,
    /// It may have been absent.
    pub absent: bool,
}

impl Fading {
    /// Records that `step` writes a value of `key` that expires `ttl_us` after its commit, which is called now.
    pub fn expires(&mut self, key: KeyId, step: StepId, ttl_us: u64) {
        let from = expiry_clock_bounds().since.saturating_add(ttl_us);
        self.expiries.insert((key, step), (from, u64::MAX));
    }

    /// Records that the commit has ended.
    pub fn committed(&mut self, key: KeyId, step: StepId, ttl_us: u64) {
        if let Some((_, to)) = self.expiries.get_mut(&(key, step)) {
            *to = expiry_clock_bounds().ever.saturating_add(ttl_us);
        }
    }

    fn tick(&mut self, now: Time) {
        let shown = expiry_clock_bounds();
        if self.shown.last().is_none_or(|(_, last)| *last != shown) {
            self.shown.push((now, shown));
        }
    }

    fn shown_at(&self, time: Time) -> Shown {
        let at = self.shown.partition_point(|(from, _)| *from <= time);
        at.checked_sub(1).map_or_else(Shown::default, |at| self.shown[at].1)
    }

    /// Returns bounds on the expiry time used by a reader that was requested at `called` and open by `there`.
    pub fn moments(&self, called: Time, there: Time) -> (u64, u64) {
        (self.shown_at(called).since, self.shown_at(there).ever)
    }

    /// Returns bounds on the expiry time used by the full scan after an open.
    pub fn moments_of_opening(&self) -> (u64, u64) {
        self.moments(self.opened, Time::MAX)
    }

    /// Returns whether a reader between `moments` may find or miss `stamp`, the newest value of `key`.
    pub fn may(&self, key: KeyId, stamp: Stamp, moments: (u64, u64)) -> May {
        let filtered = self.filtered && filtered_step(stamp.step);
        let expiry = if stamp.is_merged() { None } else { self.expiries.get(&(key, stamp.step)) };
        match expiry {
            None => May { there: true, absent: filtered },
            Some((from, to)) => May { there: *to > moments.0, absent: filtered || *from <= moments.1 },
        }
    }

    /// Returns whether `stamp` may have returned after a crash.
    pub fn may_be_back(&self, key: KeyId, stamp: Stamp, moments: (u64, u64)) -> bool {
        self.limbo.contains(&(key, stamp)) && self.may(key, stamp, moments).there
    }

    /// Returns whether a reader between `moments` may find `seen` in a key whose newest value is `held`.
    pub fn same(&self, key: KeyId, held: Option<Stamp>, seen: Option<Stamp>, moments: (u64, u64)) -> bool {
        match (held, seen) {
            (None, Some(seen)) => self.may_be_back(key, seen, moments),
            (Some(held), None) => self.may(key, held, moments).absent,
            (Some(held), Some(seen)) => held == seen && self.may(key, held, moments).there,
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
    pub fn restart(&mut self, base: BTreeMap<KeyId, Stamp>, base_seq: u64) {
        let stamps = self.commits.iter().flat_map(|commit| &commit.writes);
        let stamps = stamps.filter_map(|(key, stamp)| Some((*key, (*stamp)?)));
        let before = self.base.iter().map(|(key, stamp)| (*key, *stamp));
        let gone = stamps.chain(before).filter(|(key, stamp)| {
            self.fading.expiries.contains_key(&(*key, stamp.step)) && base.get(key) != Some(stamp)
        });
        let gone: Vec<_> = gone.collect();
        self.fading.limbo.extend(gone);
        self.views.clear();
        let next = History { base, base_seq, fading: self.fading.clone(), clock: self.clock, ..History::default() };
        let former = std::mem::replace(self, next);

        // Incarnations without commits change nothing.
        self.former = if former.commits.is_empty() { former.former } else { Some(Box::new(former)) };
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
