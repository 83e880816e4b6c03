//! [`Inbox`]: a Raft worker's input queue, filled by other threads.
//!
//! In an idle cluster, waking the worker costs more than the work itself, so plain heartbeats and their replies stay
//! queued until the next tick. A *round* (one pass of the worker loop) handles them before it ticks, so they cannot
//! cause an early timeout.

use crate::raft::knobs;
use crate::raft::machine::{LeaderTerm, OnConfirmed};
use crate::raft::members::TargetMembership;
use crate::raft::types::{GroupId, ReplicaId};
use crate::raft::wire::format::{Message, MessageKind};
use aidb_engine::base::sorted_map::SortedMap;
use aidb_env::NodeId;

/// Input for a worker's next round.
#[derive(Default)]
pub(super) struct Inbox {
    pub(super) messages: Vec<(GroupId, Message)>,
    pub(super) bytes: usize,
    /// Confirmation requests.
    pub(super) confirms: Vec<(GroupId, LeaderTerm, OnConfirmed)>,
    /// Target memberships with their sequence numbers.
    pub(super) targets: Vec<(GroupId, u64, TargetMembership)>,
    /// Deferred groups to start.
    pub(super) begins: Vec<GroupId>,
    /// Peers whose processes have exited.
    pub(super) ended: Vec<NodeId>,
    /// Empty replicas that should replace the current ones.
    pub(super) renewals: SortedMap<GroupId, ReplicaId>,
    /// Whether any input must be handled before the next tick.
    pub(super) has_urgent_input: bool,
    pub(super) closed: bool,
    /// Ticks since the last message other than a heartbeat.
    quiet_ticks: u32,
}

impl Inbox {
    /// Returns whether the worker may sleep. If not, callers that add input do not need to wake it.
    pub(super) fn may_sleep(&self) -> bool {
        self.confirms.is_empty() && !self.has_urgent_input
    }

    pub(super) fn add(&mut self, messages: Vec<(GroupId, Message)>) {
        for (_, message) in &messages {
            if !matches!(message.kind, MessageKind::Heartbeat | MessageKind::HeartbeatReply) {
                self.quiet_ticks = 0;
            }

            let is_idle = knobs::IDLE_TICKS.is_reached(self.quiet_ticks);
            // A heartbeat with a context is urgent, because a read is waiting for it.
            let is_awaited = !message.context.is_empty();
            if !is_idle || is_awaited {
                self.has_urgent_input = true;
            }
        }
        self.messages.extend(messages);
    }

    /// Takes the input for a round.
    pub(super) fn take(&mut self, is_tick: bool) -> Inbox {
        let quiet_ticks = self.quiet_ticks.saturating_add(is_tick.into());
        std::mem::replace(self, Inbox { closed: self.closed, quiet_ticks, ..Inbox::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wakes(inbox: &mut Inbox, kind: MessageKind, context: &'static str) -> bool {
        inbox.add(vec![(
            GroupId(1),
            Message { context: context.into(), ..Message::new(kind, NodeId(1), NodeId(2), 1) },
        )]);
        let wakes = !inbox.may_sleep();
        assert_eq!(inbox.take(true).messages.len(), 1);
        wakes
    }

    #[test]
    fn plain_heartbeats_do_not_wake_an_idle_worker() {
        let inbox = &mut Inbox::default();
        for tick in 0..30 {
            assert_eq!(wakes(inbox, MessageKind::Heartbeat, ""), tick < knobs::IDLE_TICKS.get());
        }
        assert!(wakes(inbox, MessageKind::Heartbeat, "a read") && !wakes(inbox, MessageKind::HeartbeatReply, ""));
        assert!(wakes(inbox, MessageKind::AppendEntries, "") && wakes(inbox, MessageKind::HeartbeatReply, ""));
    }
}
