//! [`Background`]: work that must not block a Raft worker. One thread flushes state machines, creates and deletes log
//! segments, and transfers snapshots.

use super::{Node, warn_unless_fatal};
use crate::raft::knobs;
use crate::raft::types::GroupId;
use crate::raft::wire::format::Message;
use aidb_engine::base::{Result, logging};
use aidb_env::{Condvar, Mutex};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

/// How often the background thread checks whether the log needs a new segment.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(200);

/// The background thread's work queue.
pub(super) struct Background {
    queue: Mutex<BackgroundQueue>,
    wakeup: Condvar,
    /// The group whose state machine should flush, 0 for none.
    group_to_flush: AtomicU32,
}

#[derive(Default)]
struct BackgroundQueue {
    snapshot_messages: Vec<(GroupId, Message)>,
    closed: bool,
}

impl Background {
    pub(super) fn new() -> Background {
        Background {
            queue: Mutex::new(BackgroundQueue::default()),
            wakeup: Condvar::default(),
            group_to_flush: AtomicU32::new(0),
        }
    }

    /// Queues snapshot messages. Overflow is dropped, which is safe because requests and offers are retried.
    pub(super) fn deliver(&self, messages: Vec<(GroupId, Message)>) {
        let mut queue = self.queue.lock();
        let queued = queue.snapshot_messages.len();
        let free = knobs::SNAPSHOT_MESSAGES_MAX.cap(queued + messages.len()).saturating_sub(queued);
        queue.snapshot_messages.extend(messages.into_iter().take(free));
        self.wakeup.notify_one();
    }

    /// Schedules a flush of the group's state machine, replacing any pending flush request.
    pub(super) fn request_flush(&self, group: GroupId) {
        self.group_to_flush.store(group.0, Relaxed);
    }

    fn take_flush_request(&self) -> Option<GroupId> {
        let group = self.group_to_flush.swap(0, Relaxed);
        (group != 0).then_some(GroupId(group))
    }

    pub(super) fn close(&self) {
        self.queue.lock().closed = true;
        self.wakeup.notify_one();
    }

    /// Blocks until messages arrive or maintenance is due. Returns `Break` once the node is closed.
    fn wait(&self) -> ControlFlow<()> {
        let mut queue = self.queue.lock();
        if queue.snapshot_messages.is_empty() && !queue.closed {
            self.wakeup.wait_for(&mut queue, MAINTENANCE_INTERVAL);
        }
        if queue.closed { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

impl Node {
    /// Runs one pass of background work: creates and deletes log segments, and transfers snapshots.
    ///
    /// # Errors
    /// Fails if the state machine cannot be written until it is reopened, in which case the node must stop.
    pub fn background_round(&self) -> Result<()> {
        if let Some(group) = self.background.take_flush_request()
            && let Err(error) = self.group(group).machine.flush()
        {
            warn_unless_fatal(error, "cannot truncate the Raft log yet")?;
        }

        if let Err(error) = self.log.maintain_files() {
            logging::debug!(%error, "cannot prepare the next log segment yet");
        }

        let messages = std::mem::take(&mut self.background.queue.lock().snapshot_messages);
        for (group, message) in messages {
            self.group(group).snapshots.handle(message)?;
        }
        for group in &self.groups {
            group.snapshots.probe_if_overdue();
        }
        Ok(())
    }

    /// Calls [`background_round`](Self::background_round) whenever there is work, until the node is closed. Run this on
    /// a dedicated thread.
    ///
    /// # Errors
    /// Same as [`background_round`](Self::background_round).
    pub fn run_background(&self) -> Result<()> {
        while self.background.wait().is_continue() {
            self.background_round()?;
        }
        Ok(())
    }
}
