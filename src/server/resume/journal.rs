//! [`Journal`]: stores a session's replies in the batches of its writes, so that the next leader can replay them.
//!
//! Each batch that writes adds one *receipt*, which holds the replies up to its last write. It omits those that are in
//! an earlier receipt, or that the client's node (the *entry node*) has acknowledged. A receipt's key is reused once it
//! is acknowledged, so a client without pipelining has a single key, and a long pipeline stores each reply only once.
//!
//! **Invariant:** the receipts hold every reply between the acknowledged offset and the last write. That includes
//! reads, because a repeated `GET` would see the `SET` that followed it. **Tripped by** `resume_reads_unreceipted`.
//!
//! **Invariant:** a blocked client's receipt is in the batch that serves it. **Tripped by**
//! `resume_waiter_unreceipted`.
//!
//! **Limits:** a write waits for an acknowledgement rather than store more than [`BACKLOG_BYTES_MAX`] of earlier
//! replies, or more than [`READ_BYTES_MAX`] of replies to reads. If its own reply is too large, the receipt only
//! records that the connection cannot be resumed before it.

use std::collections::VecDeque;
use std::sync::Arc;

use super::attachments::Attachment;
use super::format::{KILLED_PART, Receipt, ResumePoint, put_segment, segment_bytes_until};
use aidb_engine::base::Result;
use aidb_engine::base::sort::SharedSort;
use aidb_env::planted;
use aidb_redis::command::db::{BlockedClient, WaiterReceipt};
use aidb_redis::command::store::Store;
use aidb_redis::command::{Batch, Message};
use aidb_redis::resp::Encoder;

/// Maximum size of the unacknowledged replies that are kept for the next receipt.
const BACKLOG_BYTES_MAX: usize = 64 << 10;
/// Maximum size of the replies to consecutive reads that are stored with the following write.
const READ_BYTES_MAX: usize = 4 << 10;
/// The same limit between two writes of a pipeline, where waiting costs an additional sync.
const READ_BYTES_BETWEEN_WRITES_MAX: usize = 32 << 10;
/// Maximum size of a receipt, which leaves 1 MiB for the reply to the write.
const RECEIPT_BYTES_MAX: usize = (1 << 20) + 2 * BACKLOG_BYTES_MAX;
/// Maximum number of receipts per connection.
const PARTS_MAX: usize = 1024;

/// Returns the size of the unsent replies, counting a streamed reply as too large for any receipt.
pub(crate) fn unsent_bytes(out: &Encoder) -> usize {
    out.len() + if out.has_deferred() { RECEIPT_BYTES_MAX } else { 0 }
}

/// A receipt's part number, and the input offset that it answers.
#[derive(Clone, Copy)]
struct Part {
    number: u16,
    answered: u64,
}

/// Tracks which of a session's replies are acknowledged or stored.
pub(crate) struct Journal {
    pub(crate) attachment: Arc<Attachment>,
    /// The input offsets before and after each parsed request, and the index of the one being executed.
    pub(crate) boundaries: Vec<u64>,
    pub(crate) current: usize,
    /// The state records for the next receipt.
    pub(crate) state: Vec<u8>,
    /// Whether `CLIENT REPLY` suppresses the current request's reply.
    pub(crate) is_silent: bool,
    in_doubt_until: u64,
    /// The messages that were removed from the running batch, because an earlier session may have published them.
    pub(crate) withheld: Vec<Message>,
    /// The input offset after the last write command, and the size of the replies to reads since then.
    wrote_until: u64,
    read_bytes: usize,

    /// Segments that were sent but are not stored.
    backlog: Vec<u8>,
    /// The input offset up to which replies were sent or stored.
    covered: u64,
    /// The number of bytes at the start of the unsent replies that no receipt needs any more.
    settled_bytes: usize,
    /// The input offset that must be acknowledged before the next write.
    awaited: u64,
    /// Until this offset is acknowledged, writes do not wait and their receipts are incomplete.
    waived_until: u64,
    /// The stored receipts, oldest first.
    parts: VecDeque<Part>,
    /// The receipt in the uncommitted batch, and where its replies end.
    uncommitted: Option<(Part, usize)>,
    /// The receipt that is stored if the blocked request is served.
    of_waiter: Option<Part>,
}

impl Journal {
    /// Opens a connection's journal, and advances `point` past its receipts. Also returns their replies. Returns `None`
    /// if the connection cannot be resumed.
    pub(crate) fn open(
        attachment: Arc<Attachment>,
        store: &dyn Store,
        point: &mut ResumePoint,
    ) -> Result<Option<(Journal, Vec<u8>)>> {
        let acknowledged = point.answered;
        attachment.acknowledge(acknowledged);
        let mut values = Vec::new();
        if !point.is_start() {
            if store.get(&attachment.id.receipt_key(KILLED_PART))?.is_some() {
                return Ok(None);
            }
            for number in KILLED_PART + 1..=u16::MAX {
                let Some(value) = store.get(&attachment.id.receipt_key(number))? else { break };
                values.push((number, value));
            }
        }

        let receipts = values.iter().map(|(number, value)| Some((*number, Receipt::decode(value)?)));
        let Some(mut receipts) = receipts.collect::<Option<Vec<_>>>() else { return Ok(None) };
        receipts.order_by_key(|(_, receipt)| receipt.answered);
        let mut replay = Vec::new();
        for (_, receipt) in receipts.iter().filter(|(_, receipt)| receipt.answered > acknowledged) {
            if !receipt.is_complete {
                return Ok(None);
            }
            for (_, replies) in receipt.segments.iter().filter(|(answered, _)| *answered > acknowledged) {
                replay.extend_from_slice(replies);
            }
            point.state.extend_from_slice(receipt.state);
            point.answered = receipt.answered;
        }

        let parts = receipts.iter().map(|(number, receipt)| Part { number: *number, answered: receipt.answered });
        let journal = Journal {
            attachment,
            boundaries: Vec::new(),
            current: 0,
            state: Vec::new(),
            is_silent: false,
            in_doubt_until: point.in_doubt_until,
            withheld: Vec::new(),
            wrote_until: 0,
            read_bytes: 0,
            backlog: Vec::new(),
            covered: point.answered,
            settled_bytes: replay.len(),
            awaited: 0,
            waived_until: 0,
            parts: parts.collect(),
            uncommitted: None,
            of_waiter: None,
        };
        Ok(Some((journal, replay)))
    }

    /// Returns the input offset after `requests` requests, counted from the current one.
    pub(crate) fn offset_after(&self, requests: usize) -> u64 {
        self.boundaries[self.current + requests]
    }

    /// Returns whether an earlier session may have executed the current request, although without writing.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.offset_after(1) <= self.in_doubt_until
    }

    /// Returns the input offset up to which the next leader is sure to learn the replies and the state.
    pub(crate) fn safe_until(&self) -> u64 {
        self.attachment.acknowledged().max(self.parts.back().map_or(0, |part| part.answered))
    }

    /// Returns whether the current request has to wait for an acknowledgement before it may write.
    pub(crate) fn blocks_writes(&mut self, unsent_bytes: usize) -> bool {
        let acknowledged = self.attachment.acknowledged();
        if acknowledged >= self.offset_after(0) {
            // Only messages are unsent, and those may be lost.
            self.backlog.clear();
            self.settled_bytes = unsent_bytes;
            self.read_bytes = 0;
            return false;
        }
        self.backlog.drain(..segment_bytes_until(&self.backlog, acknowledged));
        let lacks_room = self.is_full(unsent_bytes) || usize::from(self.free_part()) > PARTS_MAX;
        (acknowledged < self.awaited || lacks_room) && !self.is_waived()
    }

    /// Lets writes proceed although `offset` is not acknowledged. A failover before their replies closes the connection.
    pub(crate) fn waive(&mut self, offset: u64) {
        self.waived_until = offset;
    }

    fn is_waived(&self) -> bool {
        self.attachment.acknowledged() < self.waived_until
    }

    /// Records the reply to the last of the next `requests` data commands.
    #[inline]
    pub(crate) fn note_reply(&mut self, requests: usize, may_write: bool, reply_bytes: usize) {
        if may_write {
            self.wrote_until = self.offset_after(requests);
            self.read_bytes = 0;
        } else {
            self.read_bytes = self.read_bytes.saturating_add(reply_bytes);
        }
    }

    /// Returns whether too many replies would precede a write in its receipt.
    #[inline]
    pub(crate) fn is_full(&self, unsent_bytes: usize) -> bool {
        let bytes = self.backlog.len() + unsent_bytes.saturating_sub(self.settled_bytes);
        let read_bytes = self.read_bytes.min(bytes);
        bytes > BACKLOG_BYTES_MAX
            || read_bytes > READ_BYTES_BETWEEN_WRITES_MAX
            || read_bytes > READ_BYTES_MAX && self.wrote_until <= self.attachment.acknowledged()
    }

    /// Records that the unsent replies, which end at the input offset `answered`, are being sent. They are `None` if
    /// they are not all in memory.
    pub(crate) fn note_sent(&mut self, answered: u64, unsent: Option<&[u8]>) {
        if answered > self.covered {
            self.covered = answered;
            match unsent {
                Some(unsent) if !self.is_full(unsent.len()) => {
                    put_segment(&mut self.backlog, answered, unsent.get(self.settled_bytes..).unwrap_or_default());
                }
                _ => {
                    self.backlog = Vec::new();
                    self.awaited = answered;
                }
            }
        }
        self.settled_bytes = 0;
    }

    /// Adds a receipt for the next `requests` requests to their batch. `unsent` ends with their replies.
    pub(crate) fn add_receipt(&mut self, batch: &mut Batch<'_>, requests: usize, unsent: Option<&[u8]>) {
        let part = Part { number: self.free_part(), answered: self.offset_after(requests) };
        let value = self.encode(part.answered, unsent).unwrap_or_else(|| Receipt::too_large(part.answered));
        batch.put_receipt(&self.attachment.claim_key(part.number), &value);
        self.uncommitted = Some((part, unsent.map_or(0, <[u8]>::len)));
    }

    /// Records the outcome of a batch.
    pub(crate) fn end_batch(&mut self, is_stored: bool) {
        if let Some((part, unsent_bytes)) = self.uncommitted.take()
            && is_stored
        {
            self.note_stored(part, unsent_bytes);
        }
    }

    /// Prepares the receipt for a write that blocks after `requests` others. If its own batch stores a receipt too, the
    /// new one includes and replaces it.
    pub(crate) fn add_waiter(&mut self, waiter: &BlockedClient, requests: usize, unsent: Option<&[u8]>) {
        planted!("resume_waiter_unreceipted" => return);
        let part = Part { number: self.free_part(), answered: self.offset_after(requests + 1) };
        let start = self.encode(self.offset_after(requests), unsent);
        let attachment = self.attachment.clone();
        waiter.set_receipt(Box::new(PreparedReceipt { attachment, part, start, is_silent: self.is_silent }));
        self.of_waiter = Some(part);
    }

    /// Records that the blocked request ending at `answered` was served, and that its reply is the last unsent one.
    pub(crate) fn note_served(&mut self, answered: u64, unsent_bytes: usize) {
        if let Some(part) = self.of_waiter.take().filter(|part| part.answered == answered) {
            self.note_stored(part, unsent_bytes);
        }
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.backlog.capacity() + self.state.capacity() + self.boundaries.capacity() * size_of::<u64>()
    }

    /// Frees the buffers of an idle session. Its next request acknowledges the dropped replies.
    pub(crate) fn free_memory(&mut self) {
        self.awaited = self.covered;
        (self.backlog, self.state, self.boundaries) = Default::default();
    }

    fn free_part(&self) -> u16 {
        match self.parts.front().zip(self.parts.back()) {
            // An incomplete receipt makes all earlier ones useless.
            Some((_, newest)) if self.is_waived() => newest.number,
            Some((oldest, _)) if oldest.answered <= self.attachment.acknowledged() => oldest.number,
            _ => KILLED_PART + 1 + self.parts.len() as u16,
        }
    }

    /// Encodes a receipt, unless it would be too large.
    fn encode(&self, answered: u64, unsent: Option<&[u8]>) -> Option<Vec<u8>> {
        let replies = &unsent?[self.settled_bytes..];
        let segment_bytes = self.backlog.len() + replies.len();
        if self.state.len() + segment_bytes > RECEIPT_BYTES_MAX || self.is_waived() {
            return None;
        }

        let backlog = &self.backlog[..];
        planted!("resume_reads_unreceipted" => let backlog = &[][..]);
        let mut value = Receipt::begin(&self.state, segment_bytes);
        value.extend_from_slice(backlog);
        put_segment(&mut value, answered, replies);
        Some(value)
    }

    fn note_stored(&mut self, part: Part, unsent_bytes: usize) {
        self.parts.pop_front_if(|oldest| oldest.number == part.number);
        self.parts.pop_back_if(|newest| newest.number == part.number);
        self.parts.push_back(part);
        self.backlog.clear();
        self.covered = part.answered;
        self.wrote_until = self.wrote_until.max(part.answered);
        self.settled_bytes = unsent_bytes;
    }
}

/// A blocked client's receipt, which lacks only the last reply.
struct PreparedReceipt {
    attachment: Arc<Attachment>,
    part: Part,
    start: Option<Vec<u8>>,
    is_silent: bool,
}

impl WaiterReceipt for PreparedReceipt {
    fn opening(&self) -> u64 {
        self.attachment.opening
    }

    fn complete(&self, reply: Option<&[u8]>) -> (Vec<u8>, Vec<u8>) {
        let reply = if self.is_silent { Some(&[][..]) } else { reply };
        let value = match self.start.clone().zip(reply) {
            Some((mut value, reply)) if value.len() + reply.len() <= RECEIPT_BYTES_MAX => {
                put_segment(&mut value, self.part.answered, reply);
                value
            }
            _ => Receipt::too_large(self.part.answered),
        };
        (self.attachment.claim_key(self.part.number), value)
    }
}
