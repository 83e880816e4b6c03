//! [`LargeEntries`]: entries that may take longer to write than an election timeout.
//!
//! A node sends nothing while it writes such entries, so it first tells the followers in every group it leads to
//! suspend their timeouts. On a slow link the writing and applying start much later, so the suspension is renewed when
//! the entries have been transmitted.

use super::worker::WorkerState;
use super::{Node, TICK};
use crate::raft::knobs;
use crate::raft::outbox::Outbox;
use crate::raft::wire::format::Message;
use aidb_env::{Env, Mono};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

/// Assumed minimum disk throughput, in bytes per tick.
const BYTES_PER_TICK: usize = 1 << 20;

/// Tracks the node's most recent write of large entries.
#[derive(Default)]
pub(super) struct LargeEntries {
    bytes: AtomicUsize,
    /// When all nodes should have finished writing, in monotonic nanoseconds, or 0 if there has been no large entry.
    busy_until: AtomicU64,
}

impl LargeEntries {
    /// Returns whether any node may still be writing large entries.
    pub(super) fn are_in_flight(&self, now: Mono) -> bool {
        now.0 < self.busy_until.load(Relaxed)
    }

    fn record(&self, bytes: usize, now: Mono) {
        let busy_until = now.after(TICK * ticks_to_write(bytes) as u32);
        self.bytes.store(bytes, Relaxed);
        self.busy_until.store(busy_until.0, Relaxed);
    }

    /// Returns the ticks of silence to announce, while the entries are in flight.
    fn silent_ticks(&self, env: &Env) -> Option<u64> {
        // Most nodes never have a large entry, and need not read the clock.
        let busy_until = self.busy_until.load(Relaxed);
        if busy_until == 0 || env.now().0 >= busy_until {
            return None;
        }
        Some(ticks_to_write(self.bytes.load(Relaxed)))
    }
}

impl Node {
    /// Warns followers that this leader will be silent during the write, if `bytes` is large enough to need it.
    pub(super) fn announce_if_large(&self, bytes: usize) {
        if knobs::LARGE_BYTES.is_reached(bytes) {
            self.large_entries.record(bytes, self.env.now());
            self.repeat_announcement();
        }
    }

    /// Suspends the timeouts again if a link has finished sending this worker's large entry since the last tick.
    pub(super) fn renew_suspension(&self, state: &mut WorkerState) {
        let finished = state.receiving_large.extract_if(.., |node, _| !self.net.is_backlogged(*node));
        let Some(bytes) = finished.map(|(_, bytes)| bytes).max() else { return };

        self.announce_if_large(bytes);
        for driver in &mut state.drivers {
            driver.core.suspend_timeouts(ticks_to_write(bytes));
        }
    }

    /// Records the nodes that have not received a large entry by the time this node has written it.
    pub(super) fn note_slow_receivers(&self, state: &mut WorkerState, bytes: usize) {
        let nodes = state.drivers.iter().flat_map(|driver| driver.core.others()).map(|replica| replica.node());
        state.receiving_large.extend(nodes.filter(|node| self.net.is_backlogged(*node)).map(|node| (node, bytes)));
    }

    /// Repeats the announcement until it expires, because a regular heartbeat would cancel it at the receiver.
    pub(super) fn repeat_announcement(&self) {
        let Some(ticks) = self.large_entries.silent_ticks(&self.env) else { return };

        let mut outbox = Outbox::new(&*self.net);
        for group in &self.groups {
            let own = group.replica();
            let Some(lead) = group.leader_term() else { continue };
            let members = group.members.lock().clone();
            for follower in members.all().filter(|member| *member != own) {
                outbox.send(group.id, &Message::last_heartbeat(own, follower, lead.0, ticks));
            }
        }
        outbox.flush();
    }
}

/// Returns an upper estimate of the ticks needed to write `bytes` bytes.
pub(super) fn ticks_to_write(bytes: usize) -> u64 {
    // An entry that is only large because the knob is lowered counts as the smallest large one.
    (bytes.max(knobs::LARGE_BYTES.spec.production as usize) / BYTES_PER_TICK) as u64
}
