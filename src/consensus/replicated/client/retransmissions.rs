//! [`Retransmissions`]: drops the repeats of a large attempt or answer while a slow link may still be carrying it.
//!
//! An unanswered attempt is repeated every few seconds, and each repeat is answered. The link reports when a frame has
//! left its queue, but not when it has arrived, so the rest of the way is estimated from the time in the queue.

use std::time::Duration;

use aidb_env::{Mono, NodeId};

/// The time allowed for a frame that fits in socket buffers.
const BUFFERED_TIME: Duration = Duration::from_millis(2500);
/// An answer takes this many times as long as the attempt was queued, because the leader sends a write on to its peers.
const ROUND_TRIP_FACTOR: u32 = 4;
/// A frame is repeated after this long even if the backlog never clears.
const HOLD_TIME_MAX: Duration = Duration::from_secs(120);
/// Each node has at most a write and a read in flight.
const FRAMES_MAX: usize = 2 * crate::cluster::metadata::NODES_MAX;

/// The receiver, the connection to it, and the attempt's number.
pub(crate) type FrameId = (NodeId, u64, u64);

struct SentFrame {
    id: FrameId,
    sent_at: Mono,
    hold_time: Duration,
}

/// The latest large frames that this node has sent.
#[derive(Default)]
pub(crate) struct Retransmissions(Vec<SentFrame>);

impl Retransmissions {
    /// Returns whether a frame should be sent now.
    pub(crate) fn admit(&mut self, id: FrameId, now: Mono, is_backlogged: bool) -> bool {
        if let Some(earlier) = self.0.iter_mut().find(|frame| frame.id == id) {
            let age = now.since(earlier.sent_at);
            if is_backlogged {
                earlier.hold_time = (BUFFERED_TIME + age * ROUND_TRIP_FACTOR).min(HOLD_TIME_MAX);
            }
            if age < earlier.hold_time {
                return false;
            }
        }

        self.0.retain(|frame| frame.id != id);
        self.0.truncate(FRAMES_MAX - 1);
        self.0.insert(0, SentFrame { id, sent_at: now, hold_time: BUFFERED_TIME });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeat_waits_in_proportion_to_the_backlog() {
        for (backlog_seconds, expected) in [(0, 3), (1, 7), (10, 43), (1000, 120)] {
            let mut frames = Retransmissions::default();
            let mut admit = |connection, second| {
                frames.admit(
                    (NodeId(2), connection, 7),
                    Mono(0).after(Duration::from_secs(second)),
                    second <= backlog_seconds,
                )
            };
            assert!(admit(1, 0));
            assert_eq!((1..200).find(|second| admit(1, *second)), Some(expected));
            assert!(admit(2, expected), "a new connection has lost the frame");
        }
    }
}
