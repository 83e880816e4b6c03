//! Flow control for appends, which keeps a slow link from carrying the same entries twice.
//!
//! raft-rs takes a heartbeat reply from a lagging follower as a sign that the earlier entries were lost, although the
//! heartbeat may merely have overtaken them. It also sends more than a link can queue, and the follower rejects
//! everything after the first dropped message. A leader therefore follows two rules:
//!
//! - It looks for a follower's position, and for lost messages, with empty appends that queue behind the entries.
//! - While a follower is far behind, its window grows by one message per acknowledgement, and shrinks to a single
//!   message whenever the link is backlogged.
//!
//! **Invariant:** a link that loses nothing carries each large entry once. **Tripped by** `raft_entries_resent_early`.

use super::storage::RaftStorage;
use super::{HEARTBEAT_TICKS, RaftCore};
use crate::raft::knobs;
use crate::raft::wire::format::{Message, MessageKind};
use ::raft::eraftpb as proto;
use ::raft::{ProgressState, RawNode};
use aidb_engine::base::Result;
use aidb_env::Net;
use aidb_env::planted;

/// A backlogged link is still checked for lost entries at this interval, in case the backlog never clears.
const RESEND_TICKS: u64 = 50;

type RaftNode = RawNode<RaftStorage>;

impl RaftCore {
    /// Like [`step`](Self::step), but limits the entries that a leader sends in response.
    pub(in crate::raft) fn step_with_backpressure(&mut self, message: Message, net: &dyn Net) -> Result<()> {
        let sender = message.sender();
        let is_heartbeat = message.kind == MessageKind::HeartbeatReply;
        let is_reply = is_heartbeat || message.kind == MessageKind::AppendEntriesReply;
        planted!("raft_entries_resent_early" => let is_reply = false);
        if !is_reply || message.term != self.node.raft.term || !self.is_leader() {
            return self.step(message);
        }

        let is_resend_due = self.ticks % RESEND_TICKS < HEARTBEAT_TICKS as u64;
        // A full disk accepts empty appends, so only entries can show that the follower is able to continue.
        let is_full = self.full.contains(&sender);
        self.step_by(message, |node, message| {
            let Some(progress) = node.raft.prs().get(sender.0) else { return };
            let is_probing = progress.state == ProgressState::Probe;
            let may_probe = message.reject || progress.state != ProgressState::Replicate;
            let is_behind = progress.matched < node.raft.raft_log.last_index();
            let has_unsent = progress.next_idx <= node.raft.raft_log.last_index();
            let awaits_window = has_unsent && progress.ins.count() > 0;
            let is_acknowledgement = !is_heartbeat && !message.reject;
            let confirms_position = is_acknowledgement && is_probing && message.index + 1 == progress.next_idx;

            if is_heartbeat && is_behind && !is_resend_due && net.is_backlogged(sender.node()) {
                return deliver_silently(node, message);
            }
            if is_heartbeat && awaits_window && send_empty_append(node, sender.0) {
                return deliver_silently(node, message);
            }
            if is_acknowledgement {
                resize_window(node, &message, &|| net.is_backlogged(sender.node()));
            }

            let queued = node.raft.msgs.len();
            // Ignore the result: the sender is a known member in the current term.
            let _ = node.step(message);
            if may_probe && is_behind && !is_full {
                continue_probing(node, sender.0, confirms_position, queued);
            }
        })
    }
}

/// Delivers a heartbeat reply without sending any entries.
fn deliver_silently(node: &mut RaftNode, reply: proto::Message) {
    let follower = reply.from;
    let Some(progress) = node.raft.mut_prs().get_mut(follower) else { return };
    // raft-rs sends nothing to a follower in the snapshot state, but still counts its reply.
    let before = (std::mem::replace(&mut progress.state, ProgressState::Snapshot), progress.paused);
    // Ignore the result: the sender is a known member in the current term.
    let _ = node.step(reply);
    if let Some(progress) = node.raft.mut_prs().get_mut(follower) {
        (progress.state, progress.paused) = before;
    }
}

/// Asks whether `follower` has everything that was sent. Returns false if the log has dropped those entries.
fn send_empty_append(node: &mut RaftNode, follower: u64) -> bool {
    let raft = &mut node.raft;
    let Some(index) = raft.prs().get(follower).map(|progress| progress.next_idx - 1) else { return false };
    let Ok(log_term @ 1..) = raft.raft_log.term(index) else { return false };

    let mut append = proto::Message { from: raft.id, to: follower, index, log_term, ..Default::default() };
    append.msg_type = proto::MessageType::MsgAppend;
    append.term = raft.term;
    append.commit = raft.raft_log.committed;
    raft.msgs.push(append);
    true
}

/// Sets how many messages may be in flight once `acknowledgement` has been delivered.
fn resize_window(node: &mut RaftNode, acknowledgement: &proto::Message, is_backlogged: &dyn Fn() -> bool) {
    let Some(progress) = node.raft.prs().get(acknowledgement.from) else { return };
    let entries = node.store().log.entries();
    let first_missing = progress.matched.max(acknowledgement.index).saturating_add(1);
    let missing_bytes = entries.span_from(first_missing);
    let is_far_behind = knobs::UNACKNOWLEDGED_BYTES_MAX.is_exceeded(missing_bytes)
        || knobs::MESSAGE_BYTES_MAX.is_exceeded(missing_bytes)
            && entries.span_from(progress.next_idx.max(first_missing)) > 0;

    let messages_max = if !is_far_behind {
        knobs::MESSAGES_IN_FLIGHT_MAX.get()
    } else if is_backlogged() {
        1
    } else {
        knobs::MESSAGES_IN_FLIGHT_MAX.cap(progress.ins.count() + 1)
    };
    node.raft.adjust_max_inflight_msgs(acknowledgement.from, messages_max);
}

/// Starts replicating if a probe `is_confirmed`. Otherwise empties the large probes after the first `queued` messages.
fn continue_probing(node: &mut RaftNode, follower: u64, is_confirmed: bool, queued: usize) {
    let progress = node.raft.mut_prs().get_mut(follower);
    let Some(progress) = progress.filter(|progress| progress.state == ProgressState::Probe) else { return };
    if is_confirmed && progress.pending_request_snapshot == 0 {
        // raft-rs ignores an acknowledgement that adds no entry.
        progress.become_replicate();
        return node.raft.send_append(follower);
    }

    for probe in node.raft.msgs[queued..].iter_mut().filter(|message| message.to == follower) {
        if knobs::PROBE_BYTES_MAX.is_exceeded(probe.entries.iter().map(|entry| entry.data.len()).sum()) {
            probe.take_entries();
        }
    }
}
