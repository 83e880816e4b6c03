//! [`FanOut`]: bounds the memory of the replies that one batch makes for blocked clients.
//!
//! One `XADD` can serve thousands of readers, under locks and without a chance to wait for memory. Once their replies
//! take a noticeable part of the pool, clients with equal replies share one copy, which their sessions send in small
//! chunks. A reply that can neither be shared nor fit in the process becomes an error.
//!
//! **Invariant:** a shared reply is charged once, until its last receiver has sent it. **Checked by**
//! `blocked_readers_share_one_copy_of_a_large_entry`.

use crate::command::model::request_memory::is_exhausted;
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;
use aidb_engine::base::memory_pool::{MemoryPool, Reservation};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// A batch's private replies may take the pool's shared limit divided by this number, and so may the chunks in flight.
const POOL_SHARE: usize = 4;
/// The range of chunk sizes. A reply that fits in the smallest chunk is not worth sharing.
const CHUNK_BYTES_MIN: usize = 2 << 10;
const CHUNK_BYTES_MAX: usize = 256 << 10;
/// The part of a shared reply that each client gets a copy of.
const HEAD_BYTES: usize = 16;
/// How many of the latest shared replies a new reply is compared with.
const CANDIDATES_MAX: usize = 64;
const LACKS_MEMORY: Failure = Failure::Text(
    "OOM not enough memory for the replies to all blocked clients: retry, or give the server more memory",
);

struct SharedReply {
    bytes: Vec<u8>,
    receivers: AtomicUsize,
    _reservation: Reservation,
}

/// The replies that a batch has made for blocked clients so far.
#[derive(Default)]
pub(in crate::command::db) struct FanOut {
    private_bytes: usize,
    /// What the sessions will allocate to stream replies that are not shared.
    upcoming_bytes: usize,
    shared: Vec<Arc<SharedReply>>,
}

impl FanOut {
    /// Accounts for the reply in `out`, and may replace most of it with a deferred part that reads a shared copy.
    ///
    /// # Errors
    /// There is no memory for the reply, so its command must be rolled back.
    pub(super) fn admit(&mut self, pool: &Arc<MemoryPool>, out: &mut Encoder, may_share: bool) -> Outcome {
        let budget = pool.shared_limit() / POOL_SHARE;
        let is_large = out.len() > CHUNK_BYTES_MIN && self.private_bytes > budget;
        if !is_large || !may_share || out.has_deferred() {
            if is_large && is_exhausted(pool, self.upcoming_bytes) {
                return Err(LACKS_MEMORY);
            }
            self.private_bytes += out.len();
            self.upcoming_bytes += if out.has_deferred() { 2 * out.len() } else { 0 };
            return Ok(());
        }

        let reply = self.intern(pool, out.bytes())?;
        reply.receivers.fetch_add(1, Relaxed);
        *out.buffer() = reply.bytes[..HEAD_BYTES].to_vec();
        let mut sent = HEAD_BYTES;
        out.defer(Box::new(move |out| {
            let chunk_bytes = (budget / reply.receivers.load(Relaxed)).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX);
            let end = reply.bytes.len().min(sent + chunk_bytes);
            out.raw(&reply.bytes[sent..end]);
            sent = end;
            Ok(end == reply.bytes.len())
        }));
        Ok(())
    }

    /// Finds or makes the shared copy of `bytes`.
    fn intern(&mut self, pool: &Arc<MemoryPool>, bytes: &[u8]) -> Result<Arc<SharedReply>, Failure> {
        if let Some(equal) = self.shared.iter().rev().take(CANDIDATES_MAX).find(|reply| reply.bytes == bytes) {
            return Ok(equal.clone());
        }
        if is_exhausted(pool, self.upcoming_bytes) {
            return Err(LACKS_MEMORY);
        }

        let mut reservation = pool.reservation();
        reservation.resize(bytes.len());
        let reply = Arc::new(SharedReply { bytes: bytes.to_vec(), receivers: 0.into(), _reservation: reservation });
        self.shared.push(reply.clone());
        self.upcoming_bytes += bytes.len().min(CHUNK_BYTES_MAX);
        Ok(reply)
    }
}
