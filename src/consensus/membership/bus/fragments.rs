//! Splits large messages into fragments and reassembles them, so that heartbeats can share their connection.
//!
//! A single entry can occupy a slow link for longer than an election timeout. The sender therefore checks for urgent
//! messages before every frame, and keeps frames small.
//!
//! **Invariant:** an urgent message waits for at most one fragment, in addition to the data already in socket buffers.
//! **Checked by** `a_heartbeat_overtakes_a_large_message`.

use crate::membership::knobs;
use std::io;

use tokio::io::{AsyncRead, AsyncWriteExt, BufReader};

use super::frame::{Meter, Outbox, read, write_frame};
use super::transport::broken;
use crate::cluster::frames::format::{
    BODY_BYTES_MAX, FRAME_HEAD_BYTES, FrameKind, FramePart, decode_part_head, is_intact, part_head,
};
use aidb_env::Mutex;

/// A heartbeat cannot overtake data in the socket's send buffer, which would otherwise grow to several megabytes.
pub(super) const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// Writes messages to a peer, interleaved with the urgent ones in its outbox.
pub(super) struct Fragmenter<'a> {
    pub(super) outbox: &'a Mutex<Outbox>,
    pub(super) sent: &'a Meter,
    pub(super) fragment_bytes: usize,
}

impl Fragmenter<'_> {
    pub(super) async fn write(
        &self,
        writer: &mut (impl AsyncWriteExt + Unpin),
        kind: FrameKind,
        body: &[u8],
    ) -> io::Result<()> {
        if !knobs::FRAGMENT_BYTES.record(body.len() > self.fragment_bytes) {
            return write_frame(writer, kind, body).await;
        }

        self.outbox.lock().is_fragmenting = true;
        let mut fragments = body.chunks(self.fragment_bytes).peekable();
        while let Some(fragment) = fragments.next() {
            self.write_urgent(writer).await?;
            let part = if fragments.peek().is_some() { FramePart::Fragment } else { FramePart::LastFragment };
            writer.write_all(&part_head(kind, part, fragment)).await?;
            writer.write_all(fragment).await?;
        }
        self.outbox.lock().is_fragmenting = false;
        Ok(())
    }

    pub(super) async fn write_urgent(&self, writer: &mut (impl AsyncWriteExt + Unpin)) -> io::Result<()> {
        let urgent = std::mem::take(&mut self.outbox.lock().urgent);
        for message in urgent {
            write_frame(writer, FrameKind::Raft, &message).await?;
            self.sent.count(&message);
        }
        Ok(())
    }
}

/// Holds the fragments of a connection's incomplete message.
#[derive(Default)]
pub(super) struct Reassembler {
    partial: Vec<u8>,
}

impl Reassembler {
    /// Reads frames until a message is complete, and leaves it in `body`, which must be empty.
    pub(super) async fn read(
        &mut self,
        reader: &mut BufReader<impl AsyncRead + Unpin>,
        body: &mut Vec<u8>,
    ) -> io::Result<FrameKind> {
        loop {
            read(reader, body, FRAME_HEAD_BYTES).await?;
            let head = body[..].try_into().expect("the slice has the right length");
            body.clear();
            let (kind, part, len) =
                decode_part_head(head).ok_or_else(|| broken("the peer does not speak the cluster bus protocol"))?;

            let buffer = if part == FramePart::Whole { &mut *body } else { &mut self.partial };
            let start = buffer.len();
            if start + len > BODY_BYTES_MAX {
                return Err(broken("a fragmented message exceeds the size limit"));
            }
            read(reader, buffer, len).await?;
            if !is_intact(&head, &buffer[start..]) {
                return Err(broken("a message was corrupted in transit"));
            }

            if part == FramePart::LastFragment {
                std::mem::swap(body, &mut self.partial);
            }
            if part != FramePart::Fragment {
                return Ok(kind);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queues a heartbeat once a large message has filled the socket. Returns how many bytes of that message arrive
    /// before the heartbeat.
    async fn bytes_before_heartbeat() -> usize {
        let large: Vec<u8> = b"0123456".repeat(100_000);
        let outbox = Mutex::<Outbox>::default();
        let sent = Meter::default();
        let fragment_bytes = knobs::FRAGMENT_BYTES.get();
        let fragmenter = Fragmenter { outbox: &outbox, sent: &sent, fragment_bytes };
        let (mut writer, reader) = tokio::io::duplex(16 << 10);

        let send = async {
            fragmenter.write(&mut writer, FrameKind::Ask, &large).await.unwrap();
            fragmenter.write_urgent(&mut writer).await.unwrap();
        };
        let receive = async {
            outbox.lock().push_urgent("heartbeat".into());
            let mut reader = BufReader::new(reader);
            let mut reassembler = Reassembler::default();
            let mut ahead = None;
            for _ in 0..2 {
                let mut body = Vec::new();
                let is_large = reassembler.read(&mut reader, &mut body).await.unwrap() == FrameKind::Ask;
                assert!(body == if is_large { &large[..] } else { b"heartbeat" });
                ahead.get_or_insert(if is_large { body.len() } else { reassembler.partial.len() });
            }
            ahead.unwrap()
        };
        tokio::join!(biased; send, receive).1
    }

    #[tokio::test]
    async fn a_heartbeat_overtakes_a_large_message() {
        assert_eq!(bytes_before_heartbeat().await, knobs::FRAGMENT_BYTES.get());
    }
}
