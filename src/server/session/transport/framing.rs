//! [`Framing`]: wraps the output of a resumable connection for its entry node, the one that the client is connected to.
//!
//! Each frame says how much input has been answered and how the session's state has changed, which is all that the
//! entry node needs to [resume](crate::resume) the connection on another leader. The methods that this file
//! adds to [`Transport`] have no effect on a plain connection.
#![cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "this build has no cluster support"))]

use super::{Progress, Transport};
use crate::clients::call;
use crate::commands::SessionState;
use crate::resume::format::OutputHead;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Exit {
    #[default]
    Close,
    Detach,
    /// The connection becomes a replication link.
    Replicate,
    /// The last frame has said so.
    Replicating,
    /// The session has sent its last frame, or is abandoned.
    Done,
}

/// What precedes the replies in a frame.
pub(super) struct FramePrefix {
    head: OutputHead,
    /// The changes to the session's state.
    records: Vec<u8>,
}

/// The position of a session in its connection's input and output.
#[derive(Default)]
pub(super) struct Framing {
    /// The input offset of the start of the input buffer.
    consumed: u64,
    /// The input offset in the last frame.
    answered: u64,
    /// Whether the last executed request was withdrawn while it was blocked.
    is_withdrawn: bool,
    wants_ack: bool,
    /// Whether the entry node has the whole state as of the last frame.
    is_state_saved: bool,
    /// The frame to send after the replies that are being streamed.
    trailer: Option<FramePrefix>,
    /// What the session does when it ends.
    exit: Exit,
    /// The number of bytes in the send buffer that the client will not see.
    pub(super) overhead_bytes: usize,
}

impl Transport {
    /// Creates the transport for a resumable connection whose input continues at `offset`.
    pub(in crate::session) fn framed(offset: u64, is_resumed: bool) -> Transport {
        // The entry node withholds a resumed connection's input until it gets a frame, which `wants_ack` ensures.
        let framing = Framing { consumed: offset, answered: offset, wants_ack: is_resumed, ..Framing::default() };
        Transport { framing: Some(Box::new(framing)), ..Transport::default() }
    }

    /// Returns whether another session can take over the requests that this one leaves unanswered.
    #[inline]
    pub(in crate::session) fn is_resumable(&self) -> bool {
        self.framing.is_some()
    }

    /// Returns the offset of the session's input buffer in the connection's input.
    pub(in crate::session) fn input_offset(&self) -> u64 {
        self.framing.as_ref().map_or(0, |framing| framing.consumed)
    }

    /// Returns whether the last frame has been loaded, or the session is abandoned.
    pub(in crate::session) fn has_ended(&self) -> bool {
        self.framing.as_ref().is_some_and(|framing| matches!(framing.exit, Exit::Done | Exit::Replicating))
    }

    /// Records that `bytes` were removed from the input buffer.
    #[inline]
    pub(in crate::session) fn consume(&mut self, bytes: usize) {
        if let Some(framing) = &mut self.framing {
            framing.consumed += bytes as u64;
        }
    }

    /// Asks the entry node to acknowledge the next frame.
    #[inline]
    pub(in crate::session) fn request_ack(&mut self) {
        if let Some(framing) = &mut self.framing {
            framing.wants_ack = true;
        }
    }

    /// Reports the last executed request as unanswered.
    #[inline]
    pub(in crate::session) fn withdraw_request(&mut self) {
        if let Some(framing) = &mut self.framing {
            framing.is_withdrawn = true;
        }
    }

    /// Makes the last frame move the connection to its next session, instead of closing it.
    #[inline]
    pub(in crate::session) fn detach(&mut self) {
        if let Some(framing) = &mut self.framing {
            framing.exit = Exit::Detach;
        }
    }

    /// Makes the last frame leave the connection open for a replica.
    pub(in crate::session) fn keep_open(&mut self) {
        if let Some(framing) = self.framing.as_mut().filter(|framing| framing.exit == Exit::Close) {
            framing.exit = Exit::Replicate;
        }
    }

    /// If that frame has been sent, returns the head of an endless one, which carries everything for the replica.
    pub(in crate::session) fn replication_head(&self) -> Option<OutputHead> {
        let framing = self.framing.as_ref().filter(|framing| framing.exit == Exit::Replicating && self.is_empty())?;
        Some(OutputHead { answered: framing.answered, reply_bytes: OutputHead::ENDLESS, ..OutputHead::default() })
    }

    /// Drops all further replies, so that the receipts decide what has happened.
    #[inline]
    pub(in crate::session) fn abandon(&mut self) {
        if let Some(framing) = &mut self.framing {
            framing.exit = Exit::Done;
        }
    }
}

impl Framing {
    /// Returns the prefix for the session's unsent replies, or `None` if there is no need for a frame.
    pub(super) fn next_frame(&mut self, state: &mut SessionState, progress: Progress<'_>) -> Option<FramePrefix> {
        if matches!(self.exit, Exit::Done | Exit::Replicating) {
            state.out.truncate(0);
            return None;
        }
        let is_pending = self.is_withdrawn || progress.is_pending;
        let answered = self.consumed + progress.parser.bytes_before(progress.executed - usize::from(is_pending)) as u64;
        if answered == 0 && !is_pending && !progress.is_last && !self.wants_ack && state.out.is_empty() {
            // A new connection's state can wait for its first reply.
            return None;
        }

        let (records, state_flags) = state.take_state_changes(self.answered, is_pending);
        let resumable = state.resumable.as_mut()?;
        let mut flags = state_flags;
        if std::mem::take(&mut self.wants_ack) {
            flags |= OutputHead::WANTS_ACK;
        }
        if progress.is_last && self.exit == Exit::Replicate {
            flags |= OutputHead::UNRESUMABLE;
            self.exit = Exit::Replicating;
        } else if progress.is_last {
            let detaches = self.exit == Exit::Detach && state.client.called(call::KILL) == 0;
            flags |= if detaches { OutputHead::DETACHES } else { OutputHead::CLOSES };
            self.exit = Exit::Done;
        }

        if answered == self.answered && state.out.is_empty() && records.is_empty() && flags == state_flags {
            return None;
        }
        self.answered = answered;
        self.is_state_saved = flags & OutputHead::UNRESUMABLE == 0;
        resumable.journal.note_sent(answered, state.out.complete_replies(state.out.len()));
        Some(FramePrefix { head: OutputHead { flags, answered, ..OutputHead::default() }, records })
    }

    /// Frames a chunk of output that answers no input, and may end within a message unless it `is_last`.
    pub(super) fn wrap_chunk(&mut self, output: &mut Vec<u8>, is_last: bool) {
        let flags = if is_last && self.is_state_saved { 0 } else { OutputHead::UNRESUMABLE };
        let head = OutputHead { flags, answered: self.answered, ..OutputHead::default() };
        self.wrap(output, &FramePrefix { head, records: Vec::new() });
    }

    /// Holds back the frame for replies that will be streamed, since their requests are unanswered until the last chunk.
    pub(super) fn prepare_trailer(&mut self, state: &mut SessionState, progress: Progress<'_>) {
        let answered = self.answered;
        self.trailer = self.next_frame(state, progress);
        self.answered = answered;
    }

    /// Writes the frame that ends a stream to the empty `output`.
    pub(super) fn write_trailer(&mut self, output: &mut Vec<u8>) {
        if let Some(trailer) = self.trailer.take() {
            self.answered = trailer.head.answered;
            self.wrap(output, &trailer);
        }
    }

    /// Turns `output` into a frame.
    pub(super) fn wrap(&mut self, output: &mut Vec<u8>, FramePrefix { head, records }: &FramePrefix) {
        let reply_bytes = output.len();
        let mut prefix =
            OutputHead { state_bytes: records.len() as u32, reply_bytes: reply_bytes as u64, ..*head }.encode();
        prefix.extend_from_slice(records);
        self.overhead_bytes = prefix.len();

        output.reserve_exact(prefix.len());
        output.extend_from_slice(&prefix);
        output.copy_within(..reply_bytes, prefix.len());
        output[..prefix.len()].copy_from_slice(&prefix);
    }
}
