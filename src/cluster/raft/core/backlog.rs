//! Keeps a leader from resending entries that are still queued on a slow link.
//!
//! raft-rs takes a heartbeat reply from a lagging follower as a sign that the earlier entries were lost. On a
//! backlogged link the heartbeat has merely overtaken them, so every reply would add another copy to the queue.

use super::{HEARTBEAT_TICKS, RaftCore};
use crate::base::Result;
use crate::env::{Env, Net};
use crate::raft::wire::format::{Message, MessageKind};
use ::raft::ProgressState;

/// Entries are still resent at this interval, in case they were dropped and the backlog never clears.
const RESEND_TICKS: u64 = 50;

impl<E: Env> RaftCore<E> {
    /// Like [`step`](Self::step), but a heartbeat reply sends no entries while the link to its sender is backlogged.
    pub(in crate::raft) fn step_with_backpressure(&mut self, message: Message, net: &dyn Net) -> Result<()> {
        let sender = message.sender();
        let holds_back = message.kind == MessageKind::HeartbeatReply
            && message.term == self.node.raft.term
            && self.is_leader()
            && self.match_index(sender) < self.last()
            && self.ticks % RESEND_TICKS >= HEARTBEAT_TICKS as u64
            && net.is_backlogged(sender.node());
        if !holds_back {
            return self.step(message);
        }

        self.step_by(message, |node, message| {
            let Some(progress) = node.raft.mut_prs().get_mut(sender.0) else { return };
            // raft-rs sends nothing to a follower in the snapshot state, but still counts its reply.
            let before = (std::mem::replace(&mut progress.state, ProgressState::Snapshot), progress.paused);
            // Ignore the result: the sender is a known member in the current term.
            let _ = node.step(message);
            if let Some(progress) = node.raft.mut_prs().get_mut(sender.0) {
                (progress.state, progress.paused) = before;
            }
        })
    }
}
