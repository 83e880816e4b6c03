//! [`Worker`]: a set of groups that share a thread and an inbox. The thread works in *rounds*, each of which drains the
//! inbox and advances the groups, and sleeps between them.

use super::TICK;
use super::inbox::Inbox;
use crate::raft::core::PendingReady;
use crate::raft::group::GroupDriver;
use crate::raft::knobs;
use crate::raft::types::GroupId;
use crate::raft::wire::format::Message;
use aidb_env::{Condvar, Env, Mono, Mutex, NodeId, Underway};
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

/// Maximum batching delay, which applies while there are fewer than half as many new requests as in-flight ones. A
/// round with many requests costs little more than one with few.
const BATCH_DELAY: Duration = Duration::from_millis(1);

/// A set of groups that are processed in the same rounds.
pub(super) struct Worker {
    pub(super) inbox: Mutex<Inbox>,
    /// Wakes the worker thread when input arrives.
    pub(super) called: Condvar,
    /// Locked for the duration of each round.
    pub(super) state: Mutex<WorkerState>,
    pub(super) round: Underway,
}

/// Worker state that persists between rounds.
pub(super) struct WorkerState {
    /// Every n-th group of the node, in order, where n is `worker_count`.
    pub(super) drivers: Vec<GroupDriver>,
    worker_count: usize,
    /// The last round's frame, if it could not be written because the disk is full.
    pub(super) pending_frame: Option<PendingFrame>,
    /// The time of the next tick, and the number of ticks so far.
    pub(super) tick_at: Mono,
    pub(super) ticks: usize,
    /// When a round last handled requests.
    pub(super) proposed_at: Mono,
    /// The size of the large entry still being sent to each node, if any.
    pub(super) receiving_large: BTreeMap<NodeId, usize>,
}

/// A round's log frame, and the work that each group resumes once it is durable.
pub(super) struct PendingFrame {
    pub(super) bytes: Vec<u8>,
    pub(super) readies: Vec<(GroupId, PendingReady)>,
    /// The groups whose tombstones are in the frame. Tombstones never share a frame with other records.
    pub(super) renewed: Vec<GroupId>,
}

impl Worker {
    pub(super) fn new(drivers: Vec<GroupDriver>, worker_count: usize, now: Mono) -> Worker {
        let state = WorkerState {
            drivers,
            worker_count,
            pending_frame: None,
            tick_at: now.after(TICK),
            ticks: 0,
            proposed_at: now,
            receiving_large: BTreeMap::new(),
        };
        Worker {
            inbox: Default::default(),
            called: Default::default(),
            state: Mutex::new(state),
            round: Underway::default(),
        }
    }

    /// Queues the messages from a packet of size `bytes`. Drops them if the inbox is full, since Raft retransmits.
    pub(super) fn deliver(&self, messages: Vec<(GroupId, Message)>, bytes: usize) {
        let mut inbox = self.inbox.lock();
        if messages.is_empty() || knobs::INBOX_BYTES_MAX.is_reached(inbox.bytes) {
            return;
        }

        let may_be_asleep = inbox.may_sleep();
        inbox.bytes += bytes;
        inbox.add(messages);
        let must_wake = may_be_asleep && !inbox.may_sleep();
        drop(inbox);

        if must_wake {
            self.called.notify_one();
        }
    }

    /// Blocks until the next round is `due`, or input needs one sooner. Breaks if the node is closed.
    pub(super) fn wait(&self, env: &Env, due: Mono) -> ControlFlow<()> {
        // Rounds do not consume input while a frame is waiting for disk space.
        let awaits_space = self.state.lock().pending_frame.is_some();

        let mut inbox = self.inbox.lock();
        while inbox.may_sleep() || awaits_space {
            let remaining = due.since(env.now());
            if inbox.closed {
                return ControlFlow::Break(());
            }
            if remaining.is_zero() {
                break;
            }
            self.called.wait_for(&mut inbox, remaining);
        }
        ControlFlow::Continue(())
    }
}

impl WorkerState {
    /// Returns the driver for `group`, which must belong to this worker.
    pub(super) fn driver(&mut self, group: GroupId) -> &mut GroupDriver {
        let driver = &mut self.drivers[group.index() / self.worker_count];
        debug_assert_eq!(driver.group.id, group, "a group belongs to one worker");
        driver
    }

    /// Returns whether any group has a gap between its applied data and the start of its log.
    pub(super) fn lacks_data(&self) -> bool {
        self.drivers.iter().any(|driver| driver.core.lacks_data())
    }

    /// Returns whether new requests should wait for a larger batch.
    pub(super) fn is_batching(&self, now: Mono) -> bool {
        let mut queued = 0;
        let mut in_flight = 0;
        for driver in &self.drivers {
            queued += driver.confirms.queued_count();
            in_flight += driver.confirms.in_flight_count();
        }

        queued > 0 && queued * 2 < in_flight && now < self.proposed_at.after(BATCH_DELAY)
    }

    /// Returns when the next round is due, given that the last one left requests queued.
    pub(super) fn batch_deadline(&self, now: Mono) -> Mono {
        // The last round may have answered in-flight requests, which ends the batching delay.
        if self.is_batching(now) { self.proposed_at.after(BATCH_DELAY) } else { now }
    }
}
