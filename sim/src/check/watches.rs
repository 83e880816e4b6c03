//! Watch checker: compares what each watcher received with what the writers committed.
//!
//! **Invariant.** A watcher receives exactly the parts of the commits after its snapshot that are in its range, whole and
//! in order. It lags only for a reason, and a synced commit that it has received survives a power loss.
//!
//! **Tripped by** `watch_starts_late`, `watch_lag_unreported` and `watch_before_sync`.

use std::ops::Range;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Effect {
    Put {
        value: Vec<u8>,
        expires: bool,
    },
    Merge(Vec<u8>),
    Delete,
    DeleteRange,
    /// Matches no event, so a watcher must stop before it.
    Ingest,
}

/// Operations on one-byte keys.
pub(crate) type Effects = Vec<(Range<u8>, Effect)>;

pub(crate) struct WatchedCommit {
    pub(crate) effects: Effects,
    pub(crate) is_synced: bool,
    /// Known once the commit is acknowledged.
    pub(crate) seq: Option<u64>,
}

impl WatchedCommit {
    fn within(&self, range: &Range<u8>) -> Effects {
        let clamp = |keys: &Range<u8>| keys.start.max(range.start)..keys.end.min(range.end);
        let clamped = self.effects.iter().map(|(keys, effect)| (clamp(keys), effect.clone()));
        clamped.filter(|(keys, _)| !keys.is_empty()).collect()
    }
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
    pub(crate) range: Range<u8>,
    pub(crate) snapshot_seq: u64,
    pub(crate) has_small_buffer: bool,
    pub(crate) batches: Vec<(u64, Effects)>,
    pub(crate) state: WatchState,
}

/// The commits and watches since the database was opened.
#[derive(Default)]
pub(crate) struct WatchHistory {
    pub(crate) commits: Vec<WatchedCommit>,
    pub(crate) watches: Vec<Observed>,
}

impl WatchHistory {
    /// Returns the highest sequence number that a watcher was entitled to consider durable.
    pub(crate) fn check(&self) -> Result<u64, String> {
        let mut durable = 0;
        for watch in &self.watches {
            let describe = |what| format!("the watcher of {:?} after {} {what:.300}", watch.range, watch.snapshot_seq);
            durable = durable.max(self.check_watch(watch).map_err(describe)?);
        }
        Ok(durable)
    }

    /// Returns true if a running watcher has yet to receive an acknowledged commit.
    pub(crate) fn has_backlog(&self) -> bool {
        self.watches.iter().any(|watch| watch.state == WatchState::Reading && self.missed(watch, u64::MAX).is_some())
    }

    fn check_watch(&self, watch: &Observed) -> Result<u64, String> {
        let mut last = watch.snapshot_seq;
        let mut durable = last;
        for (seq, effects) in &watch.batches {
            // Without an acknowledgement, any commit with an unknown outcome could be the source.
            let known = self.commits.iter().filter_map(|commit| commit.seq).find(|known| known == seq);
            let is_source = |commit: &&WatchedCommit| commit.seq == known && commit.within(&watch.range) == *effects;
            let sources = Vec::from_iter(self.commits.iter().filter(is_source));
            if *seq <= last || sources.is_empty() {
                return Err(format!("received a wrong commit {seq} after {last}: {effects:?}"));
            }
            last = *seq;
            if sources.iter().all(|commit| commit.is_synced) {
                durable = last;
            }
        }

        if let Some(seq) = self.missed(watch, if watch.state == WatchState::Complete { u64::MAX } else { last }) {
            return Err(format!("missed commit {seq}"));
        }
        let ingests = |commit: &WatchedCommit| matches!(commit.within(&watch.range)[..], [(_, Effect::Ingest)]);
        if watch.state == WatchState::Lagged && !watch.has_small_buffer && !self.commits.iter().any(ingests) {
            return Err("lagged for no reason".into());
        }
        Ok(durable)
    }

    fn missed(&self, watch: &Observed, through: u64) -> Option<u64> {
        let relevant = self.commits.iter().filter(|commit| !commit.within(&watch.range).is_empty());
        let mut due =
            relevant.filter_map(|commit| commit.seq).filter(|seq| watch.snapshot_seq < *seq && *seq <= through);
        due.find(|seq| watch.batches.iter().all(|(received, _)| received != seq))
    }
}
