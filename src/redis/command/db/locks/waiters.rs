//! [`Waiters`]: the clients blocked on one key. No operation has to scan all of them.
//!
//! Clients that compete for the same data form a *line*, such as all clients popping from a list or all consumers in
//! one consumer group. If one client finds no data, neither would those behind it, so a batch skips them. Across lines,
//! clients are served in arrival order.

use super::blocked::BlockedClient;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

/// Identifies clients that compete for the same data: if one finds nothing, so would the rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::command) enum WaitingLine {
    List,
    SortedSet,
    /// A consumer group, identified by its name's hash.
    Group(u64),
    /// A client in a line by itself, identified by its arrival number.
    Alone(u64),
}

/// A client's position among a key's waiters. Later arrivals have higher numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WaiterPlace {
    pub(super) line: WaitingLine,
    pub(super) number: u64,
}

/// The clients blocked on one key, ordered by line and then by arrival.
#[derive(Default)]
pub(super) struct Waiters {
    by_place: BTreeMap<WaiterPlace, Arc<BlockedClient>>,
    /// The number of clients that are unblocked if their command fails.
    failing: usize,
    /// The clients' destination key hashes, with reference counts.
    targets: BTreeMap<u64, usize>,
}

impl Waiters {
    pub(super) fn is_empty(&self) -> bool {
        self.by_place.is_empty()
    }

    pub(super) fn has_failing(&self) -> bool {
        self.failing > 0
    }

    pub(super) fn targets(&self) -> impl Iterator<Item = u64> {
        self.targets.keys().copied()
    }

    /// Adds a client. Duplicates are ignored, because a request may list the same key twice.
    pub(super) fn add(&mut self, waiter: &Arc<BlockedClient>) {
        let was_queued = self.by_place.insert(waiter.place, waiter.clone()).is_some();
        if was_queued {
            return;
        }

        self.failing += usize::from(waiter.fails);
        for target in waiter.targets() {
            *self.targets.entry(*target).or_default() += 1;
        }
    }

    /// Removes a client if it is queued.
    pub(super) fn remove(&mut self, waiter: &BlockedClient) {
        let was_queued = self.by_place.remove(&waiter.place).is_some();
        if !was_queued {
            return;
        }

        self.failing -= usize::from(waiter.fails);
        for target in waiter.targets() {
            let count = self.targets.get_mut(target).expect("the target was counted when the waiter was added");
            *count -= 1;
            if *count == 0 {
                self.targets.remove(target);
            }
        }
    }

    /// Iterates over the client at the head of each line.
    pub(super) fn heads(&self) -> impl Iterator<Item = &Arc<BlockedClient>> {
        let first = self.by_place.values().next();
        std::iter::successors(first, |head| {
            let end_of_line = WaiterPlace { number: u64::MAX, ..head.place };
            self.after(end_of_line)
        })
    }

    /// Returns the next client after `place` in the same line.
    pub(super) fn next_in_line(&self, place: WaiterPlace) -> Option<&Arc<BlockedClient>> {
        self.after(place).filter(|next| next.place.line == place.line)
    }

    fn after(&self, place: WaiterPlace) -> Option<&Arc<BlockedClient>> {
        self.by_place.range((Excluded(place), Unbounded)).next().map(|(_, waiter)| waiter)
    }
}
