//! Follows connections that are resumed on another session in a single-group cluster. The *entry node* holds the
//! client's socket and forwards its requests to the leader. An *attachment* links the connection to one session there.
//!
//! Replies are checked when a session sends them, but the entry node may never receive them. The model therefore keeps
//! a checkpoint before each undelivered output, and rolls the connection back when its attachment ends. The commands
//! that the old session executed remain available, because the next one may replay their replies.
//!
//! **Invariants.** A replayed reply comes from an execution of that request, whose write is never lost afterwards. It
//! is sent only after the leader has heard from another node. A resumed connection has its earlier state, its client
//! cache is flushed, and its watches count as changed. `profile/node/failover.rs` checks that nothing runs twice.

use super::history::WriteSet;
use super::session::{Execution, SessionModel, port_of};
use super::{CheckResult, Place, ServerModel, ensure};
use crate::check::evidence::Time;
use aidb_redis::command::db::AttachmentEvent;
use std::collections::VecDeque;

/// A session that serves a resumable connection.
pub(super) struct AttachedSession {
    port: u16,
    number: u64,
    began: Time,
    /// The length of the replay that it is about to send.
    replayed_bytes: usize,
}

/// A resumable connection.
#[derive(Default)]
pub(super) struct ResumableConnection {
    /// The entry node ignores attachments with lower numbers.
    current: u64,
    /// Attachments with lower numbers can no longer commit anything.
    confirmed: u64,
    sent_bytes: u64,
    received_bytes: u64,
    /// The connection before each output that the client has not received, by the number of bytes sent until then.
    checkpoints: VecDeque<(u64, SessionModel)>,
}

impl ServerModel {
    pub(crate) fn check_attachment(&mut self, place: Place, event: &AttachmentEvent) -> CheckResult {
        match *event {
            AttachmentEvent::Began { ref peer, number } => {
                let Some(port) = port_of(peer) else { return Ok(()) };
                let session = AttachedSession { port, number, began: self.tick(), replayed_bytes: 0 };
                self.attached.insert(place.fiber, session);
                self.resumable.entry(port).or_default();
            }
            AttachmentEvent::Resumed { replayed_bytes } if !self.is_detached(place.fiber) => {
                let Some(attached) = self.attached.get_mut(&place.fiber) else { return Ok(()) };
                attached.replayed_bytes = replayed_bytes;
                let AttachedSession { port, number, began, .. } = *attached;
                if let Some(session) = self.sessions.get_mut(&port) {
                    session.subscriber.note_moved(began, session.place.node);
                }
                self.release_open_batches(port);
                self.resumable.entry(port).or_default().confirmed = number;
                if replayed_bytes == 0 {
                    self.end_replay(port);
                }
            }
            AttachmentEvent::Ended { ref peer, number, delivered_bytes, is_in_doubt } => {
                let Some(port) = port_of(peer) else { return Ok(()) };
                aidb_sim::host::log(|| {
                    format!("ends attachment {number} of port {port} after {delivered_bytes} bytes")
                });
                self.roll_back(port, number, delivered_bytes, is_in_doubt)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns whether the entry node ignores a session's output.
    pub(super) fn is_detached(&self, fiber: u32) -> bool {
        self.attached.get(&fiber).is_some_and(|session| session.number < self.resumable[&session.port].current)
    }

    /// Returns whether a later session has taken over from this one.
    pub(super) fn is_superseded(&self, fiber: u32) -> bool {
        self.attached.get(&fiber).is_some_and(|session| session.number < self.resumable[&session.port].confirmed)
    }

    /// Lists the states to which a connection may be rolled back.
    pub(super) fn checkpoints_of(&mut self, port: u16) -> impl Iterator<Item = &mut SessionModel> {
        let connection = self.resumable.get_mut(&port).into_iter();
        connection.flat_map(|connection| &mut connection.checkpoints).map(|(_, session)| session)
    }

    /// Checks a session's output, which may start with a replay.
    pub(super) fn check_output(&mut self, place: Place, bytes: &[u8]) -> CheckResult {
        self.queueings.remove(&place.fiber);
        if self.is_detached(place.fiber) {
            return Ok(());
        }
        let Some(attached) = self.attached.get_mut(&place.fiber) else { return self.check_sent(place, bytes, false) };
        let (replay, rest) = bytes.split_at(std::mem::take(&mut attached.replayed_bytes));
        let AttachedSession { port, began, .. } = *attached;

        let connection = self.resumable.entry(port).or_default();
        if let Some(session) = self.sessions.get(&port) {
            connection.checkpoints.push_back((connection.sent_bytes, session.clone()));
        }
        connection.sent_bytes += bytes.len() as u64;

        if !replay.is_empty() {
            self.require_answer(place, began, || "a replay".to_owned())?;
            self.check_sent(place, replay, true)?;
            self.end_replay(port);
        }
        self.check_sent(place, rest, false)
    }

    /// Drops the checkpoints that precede what a client has received.
    pub(super) fn note_delivery(&mut self, port: u16, bytes: usize) {
        let Some(connection) = self.resumable.get_mut(&port) else { return };
        connection.received_bytes += bytes as u64;
        connection.checkpoints.retain(|(sent_bytes, _)| *sent_bytes >= connection.received_bytes);
    }

    /// Records the promise of a replayed reply. Other writes that its batch has seen may have been staged after it.
    pub(super) fn acknowledge_replay(&mut self, execution: &Execution) {
        let Some(promised) = execution.write.map(WriteSet::of_one) else { return };
        self.acknowledged.entry(execution.place.group).or_default().add(&promised);
        let now = self.tick();
        self.acknowledgements.push((now, promised));
    }

    fn end_replay(&mut self, port: u16) {
        if let Some(session) = self.sessions.get_mut(&port) {
            session.resume();
        }
    }

    fn roll_back(&mut self, port: u16, number: u64, delivered_bytes: u64, is_in_doubt: bool) -> CheckResult {
        let connection = self.resumable.entry(port).or_default();
        connection.current = number + 1;
        let lost_bytes = std::mem::replace(&mut connection.sent_bytes, delivered_bytes) - delivered_bytes;
        let checkpoint = connection.checkpoints.drain(..).find(|(sent_bytes, _)| *sent_bytes == delivered_bytes);
        let Some(session) = self.sessions.get_mut(&port) else { return Ok(()) };

        ensure(lost_bytes == 0 || is_in_doubt && checkpoint.is_some(), "lost-reply", || {
            format!("a connection is resumed with incomplete output; {lost_bytes} bytes are missing")
        })?;
        if let Some((_, checkpoint)) = checkpoint {
            session.roll_back(checkpoint, lost_bytes as usize);
        }
        Ok(())
    }
}
