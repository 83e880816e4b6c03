//! Watch checker: compares what each watcher received with the commits in the history.
//!
//! **Invariant.** A watcher receives exactly the parts of the commits after its snapshot that are in its range, whole and
//! in order. It lags only for a reason, and a synced commit that it has received survives a power loss.
//!
//! **Tripped by** `watch_starts_late`, `watch_lag_unreported` and `watch_before_sync`.

use super::history::{Commit, Ending, Promise};
use super::value::{KeyId, Stamp};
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

pub(crate) struct Observed {
    pub(crate) range: Range<KeyId>,
    pub(crate) snapshot_seq: u64,
    pub(crate) is_snapshot_synced: bool,
    pub(crate) has_small_buffer: bool,
    pub(crate) batches: Vec<(u64, Effects)>,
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
    pub(crate) fn check(&self, commits: &[Commit]) -> Result<u64, String> {
        let mut durable = 0;
        for watch in &self.watches {
            let describe = |what| format!("the watcher of {:?} after {} {what:.300}", watch.range, watch.snapshot_seq);
            durable = durable.max(self.check_watch(commits, watch).map_err(describe)?);
        }
        Ok(durable)
    }

    /// Returns true if a running watcher has yet to receive an acknowledged commit.
    pub(crate) fn has_backlog(&self, commits: &[Commit]) -> bool {
        let mut running = self.watches.iter().filter(|watch| watch.state == WatchState::Reading);
        running.any(|watch| self.missed(commits, watch, u64::MAX).is_some())
    }

    fn check_watch(&self, commits: &[Commit], watch: &Observed) -> Result<u64, String> {
        let mut last = watch.snapshot_seq;
        let mut durable = if watch.is_snapshot_synced { last } else { 0 };
        for (seq, effects) in &watch.batches {
            // Without an acknowledgement, any commit with an unknown outcome could be the source.
            let known = commits.iter().filter_map(last_seq).find(|known| known == seq);
            let mut sources = Vec::from_iter(self.possible(commits));
            sources.retain(|(commit, events)| last_seq(commit) == known && events.explain(&watch.range, effects));
            if *seq <= last || sources.is_empty() {
                return Err(format!("received a wrong commit {seq} after {last}: {effects:?}"));
            }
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
        Ok(durable)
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
        due.find(|seq| watch.batches.iter().all(|(received, _)| received != seq))
    }
}

fn last_seq(commit: &Commit) -> Option<u64> {
    commit.seqs().map(|(_, last)| last)
}
