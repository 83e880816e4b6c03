//! Watch checker: compares what each watcher received with the commits in the history.
//!
//! **Invariant.** A watcher receives exactly the parts of the commits after its snapshot that are in its range, whole and
//! in order. It lags only for a reason, and a synced commit that it has received survives a power loss.
//! It receives a deletion for each value that expires, in order with the commits, and none for a live value.
//!
//! **Tripped by** `watch_starts_late`, `watch_lag_unreported`, `watch_before_sync` and `watch_misses_expiry`.

use super::history::{Commit, Ending, History, Promise, Sight};
use super::value::{KeyId, Stamp};
use super::watched_expiries::WatchedExpiries;
use std::collections::BTreeMap;
use std::ops::Range;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Effect {
    Put {
        stamp: Stamp,
        expires: bool,
    },
    Merge(Stamp),
    Delete,
    DeleteRange,
    /// Matches no event, so a watcher must stop before it.
    Ingest,
}

pub(crate) type Effects = Vec<(Range<KeyId>, Effect)>;

/// The events that one commit causes.
pub(crate) struct Events {
    pub(crate) effects: Effects,
    /// False for a transaction, which may drop or combine writes to the same key.
    pub(crate) is_exact: bool,
}

impl Events {
    pub(crate) fn is_ingest(&self) -> bool {
        matches!(self.effects[..], [(_, Effect::Ingest), ..])
    }

    fn within(&self, range: &Range<KeyId>) -> Effects {
        let clamp = |keys: &Range<KeyId>| keys.start.max(range.start)..keys.end.min(range.end);
        let clamped = self.effects.iter().map(|(keys, effect)| (clamp(keys), *effect));
        clamped.filter(|(keys, _)| !keys.is_empty()).collect()
    }

    fn explain(&self, range: &Range<KeyId>, received: &Effects) -> bool {
        let expected = self.within(range);
        expected == *received || !self.is_exact && net(&expected) == net(received)
    }
}

/// Returns the value that each key is left with, and whether it expires.
fn net(effects: &Effects) -> BTreeMap<KeyId, (Option<Stamp>, bool)> {
    let mut net = BTreeMap::new();
    for (keys, effect) in effects {
        let after = match (*effect, net.get(&keys.start)) {
            (Effect::Put { stamp, expires }, _) => (Some(stamp), expires),
            (Effect::Merge(operand), Some(&(before, expires))) => (Some(operand.onto(before)), expires),
            (Effect::Merge(operand), None) => (Some(operand), false),
            (Effect::Delete | Effect::DeleteRange | Effect::Ingest, _) => (None, false),
        };
        net.extend(keys.clone().map(|key| (key, after)));
    }
    net
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum WatchState {
    Reading,
    /// It must have received every acknowledged commit.
    Complete,
    Lagged,
    /// It was dropped, or the engine failed.
    Stopped,
}

/// A batch of events that a watcher has received.
pub(crate) enum Delivery {
    Commit {
        seq: u64,
        effects: Effects,
    },
    /// Events that have left the watcher's sequence number unchanged.
    Expiry {
        effects: Effects,
        /// An upper bound on the expiry clock when they arrived.
        clock_max: u64,
    },
}

pub(crate) struct Observed {
    pub(crate) range: Range<KeyId>,
    pub(crate) snapshot_seq: u64,
    pub(crate) is_snapshot_synced: bool,
    pub(crate) has_small_buffer: bool,
    /// What has been read from the snapshot.
    pub(crate) snapshot: Vec<Sight>,
    pub(crate) deliveries: Vec<Delivery>,
    pub(crate) state: WatchState,
}

/// The watches since the database was opened.
#[derive(Default)]
pub(crate) struct WatchHistory {
    /// The events of each commit, by its index in the history.
    pub(crate) events: BTreeMap<usize, Events>,
    pub(crate) watches: Vec<Observed>,
}

impl WatchHistory {
    /// Returns the highest sequence number that a watcher was entitled to consider durable.
    pub(crate) fn check(&self, history: &History) -> Result<u64, String> {
        let mut durable = 0;
        for watch in &self.watches {
            let describe = |what| format!("the watcher of {:?} after {} {what:.300}", watch.range, watch.snapshot_seq);
            durable = durable.max(self.check_watch(history, watch).map_err(describe)?.0);
        }
        Ok(durable)
    }

    /// Describes an acknowledged commit, or an expiry up to the time `clock`, that a running watcher has yet to receive.
    pub(crate) fn backlog(&self, history: &History, clock: u64) -> Option<String> {
        let mut running = self.watches.iter().filter(|watch| watch.state == WatchState::Reading);
        running.find_map(|watch| {
            let commit = self.missed(&history.commits, watch, u64::MAX).map(|seq| format!("commit {seq}"));
            commit.or_else(|| {
                Some(format!("the expiry of key {}", self.check_watch(history, watch).ok()?.1.overdue(clock)?))
            })
        })
    }

    /// Returns the watcher's highest durable sequence number, and the expiries that are still to come.
    fn check_watch<'a>(&self, history: &'a History, watch: &Observed) -> Result<(u64, WatchedExpiries<'a>), String> {
        let commits = &history.commits[..];
        let mut expiries = WatchedExpiries::new(&history.fading, watch);
        let mut last = watch.snapshot_seq;
        let mut durable = if watch.is_snapshot_synced { last } else { 0 };
        for delivery in &watch.deliveries {
            let (seq, effects) = match delivery {
                Delivery::Commit { seq, effects } => (seq, effects),
                Delivery::Expiry { effects, clock_max } => {
                    expiries.expire(effects, *clock_max)?;
                    continue;
                }
            };

            // Without an acknowledgement, any commit with an unknown outcome could be the source.
            let known = commits.iter().filter_map(last_seq).find(|known| known == seq);
            let mut sources = Vec::from_iter(self.possible(commits));
            sources.retain(|(commit, events)| last_seq(commit) == known && events.explain(&watch.range, effects));
            if *seq <= last || sources.is_empty() {
                return Err(format!("received a wrong commit {seq} after {last}: {effects:?}"));
            }
            expiries.commit(*seq, sources.iter().map(|(commit, _)| *commit), effects)?;
            last = *seq;
            if sources.iter().all(|(commit, _)| commit.promise == Promise::Power) {
                durable = last;
            }
        }

        let through = if watch.state == WatchState::Complete { u64::MAX } else { last };
        if let Some(seq) = self.missed(commits, watch, through) {
            return Err(format!("missed commit {seq}"));
        }
        let ingests = |(_, events): (_, &Events)| events.is_ingest() && !events.within(&watch.range).is_empty();
        if watch.state == WatchState::Lagged && !watch.has_small_buffer && !self.possible(commits).any(ingests) {
            return Err("lagged for no reason".into());
        }
        Ok((durable, expiries))
    }

    /// Returns the commits that may have taken effect.
    fn possible<'a>(&'a self, commits: &'a [Commit]) -> impl Iterator<Item = (&'a Commit, &'a Events)> {
        let all = self.events.iter().map(|(index, events)| (&commits[*index], events));
        all.filter(|(commit, _)| commit.ending != Ending::Refused)
    }

    fn missed(&self, commits: &[Commit], watch: &Observed, through: u64) -> Option<u64> {
        let relevant = self.possible(commits).filter(|(_, events)| !events.within(&watch.range).is_empty());
        let is_due = |seq: &u64| watch.snapshot_seq < *seq && *seq <= through;
        let mut due = relevant.filter_map(|(commit, _)| last_seq(commit)).filter(is_due);
        due.find(|due| !watch.deliveries.iter().any(|it| matches!(it, Delivery::Commit { seq, .. } if seq == due)))
    }
}

fn last_seq(commit: &Commit) -> Option<u64> {
    commit.seqs().map(|(_, last)| last)
}
