//! Charges clients' unsent messages to the memory pool, and evicts clients that keep the pool full.
//!
//! Messages are posted under locks, so they cannot wait for memory. They are charged regardless of the pool's limits,
//! and `MemoryPressure` is then asked to make room. A message is charged once, however many subscribers share it, and
//! not at all while they keep up.

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use tokio::sync::Notify;

use super::{Client, Clients, Outbox};
use crate::metrics::stats::Counter;
use aidb_engine::base::memory_pool::{MemoryPool, ProcessMemory, Reservation};
use aidb_redis::command::request_memory::is_exhausted;
use aidb_redis::command::request_memory::{RequestMemory, SMALL_BYTES_MAX};

/// An outbox up to this size is not charged.
const FREE_OUTBOX_BYTES: u64 = 16 << 10;
/// The allocations that accompany a charged message.
const MESSAGE_OVERHEAD_BYTES: usize = 128;
/// A client is stalled once it has neither sent nor read anything for this long.
const STALLED_SECONDS: u32 = if cfg!(test) { 1 } else { 5 };

/// The pool, as all clients share it.
#[derive(Debug, Default)]
pub(super) struct ClientPool {
    pool: OnceLock<Arc<MemoryPool>>,
    overdrawn: Notify,
    evictions: Counter,
}

impl ClientPool {
    pub(super) fn pool(&self) -> &Arc<MemoryPool> {
        self.pool.get_or_init(Arc::default)
    }

    /// Returns how to measure the process, which is not known before the pool is set.
    pub(super) fn process(&self) -> Option<ProcessMemory> {
        self.pool.get()?.process()
    }

    fn report_overdraft(&self) {
        if self.pool().used() > self.pool().hard_limit() / 4 * 3 {
            self.overdrawn.notify_one();
        }
    }
}

/// The memory that one client holds.
#[derive(Debug)]
pub(super) struct ClientMemory {
    requests: Arc<RequestMemory>,
    /// The size of the outbox, readable without its lock.
    pub(super) outbox_bytes: AtomicUsize,
    /// Messages that the session has collected but not yet copied to its send buffer.
    backlog_bytes: AtomicUsize,
    pub(super) state_bytes: AtomicUsize,
    stalled_seconds: AtomicU32,
}

impl ClientMemory {
    pub(super) fn new(shared: &ClientPool) -> ClientMemory {
        ClientMemory {
            requests: Arc::new(RequestMemory::new(shared.pool())),
            outbox_bytes: 0.into(),
            backlog_bytes: 0.into(),
            state_bytes: 0.into(),
            stalled_seconds: 0.into(),
        }
    }
}

/// An encoded message for any number of clients.
pub(super) struct SharedFrame {
    pub(super) bytes: Bytes,
    is_charged: bool,
}

impl From<Bytes> for SharedFrame {
    fn from(bytes: Bytes) -> SharedFrame {
        SharedFrame { bytes, is_charged: false }
    }
}

/// Keeps a message charged until its last receiver has dropped it.
struct ChargedFrame {
    bytes: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for ChargedFrame {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Client {
    /// Returns the client's share of the pool.
    #[inline]
    pub(crate) fn memory(&self) -> &Arc<RequestMemory> {
        &self.memory.requests
    }

    /// Charges a `frame` that is about to join `outbox`. Returns false if the client has to be evicted right away,
    /// because publishers are filling the pool faster than it is relieved.
    #[inline]
    pub(super) fn charge_message(&self, outbox: &mut Outbox, frame: &mut SharedFrame) -> bool {
        if outbox.bytes <= FREE_OUTBOX_BYTES {
            return true;
        }

        let pool = self.shared.memory.pool();
        if !std::mem::replace(&mut frame.is_charged, true) {
            // Each matching pattern needs its own copy, so even one message can fill the process.
            if frame.bytes.len() < pool.used() / 8 && is_exhausted(pool, 0) {
                frame.is_charged = false;
                return false;
            }
            let mut reservation = pool.reservation();
            reservation.resize(frame.bytes.len() + MESSAGE_OVERHEAD_BYTES);
            let bytes = std::mem::take(&mut frame.bytes);
            frame.bytes = Bytes::from_owner(ChargedFrame { bytes, _reservation: reservation });
        }
        let list_bytes = outbox.frames.capacity() * size_of::<Bytes>();
        outbox.reservation.get_or_insert_with(|| pool.reservation()).resize(list_bytes);

        self.report_overdraft();
        !self.lags() || pool.used() <= pool.hard_limit().saturating_add(pool.shared_limit() / 4)
    }

    /// Asks for room if memory that was taken without waiting has nearly filled the pool.
    pub(crate) fn report_overdraft(&self) {
        self.shared.memory.report_overdraft();
    }

    /// Returns whether the outbox is too large to copy to the send buffer at once.
    #[inline]
    pub(crate) fn has_large_outbox(&self) -> bool {
        self.memory.outbox_bytes.load(Relaxed) > SMALL_BYTES_MAX
    }

    pub(crate) fn set_backlog_bytes(&self, bytes: usize) {
        self.memory.backlog_bytes.store(bytes, Relaxed);
    }

    fn message_bytes(&self) -> usize {
        self.memory.outbox_bytes.load(Relaxed) + self.memory.backlog_bytes.load(Relaxed)
    }

    /// Returns whether the client is far behind with reading its messages.
    pub(crate) fn lags(&self) -> bool {
        self.message_bytes() > SMALL_BYTES_MAX
    }

    /// Returns the client's part of the pool, including messages that it shares with others.
    pub(crate) fn pooled_bytes(&self) -> usize {
        self.memory().bytes() + self.message_bytes()
    }

    /// Records whether the session has spent the last second waiting for its peer in vain.
    pub(crate) fn note_second(&self, was_stalled: bool) {
        let seconds = &self.memory.stalled_seconds;
        seconds.store(if was_stalled { seconds.load(Relaxed).saturating_add(1) } else { 0 }, Relaxed);
    }

    /// Returns whether the client holds a significant amount of memory without making progress.
    pub(crate) fn is_stalled(&self) -> bool {
        self.is_unresponsive() && self.pooled_bytes() > SMALL_BYTES_MAX
    }

    /// Returns whether the session has been waiting for its peer for several seconds.
    pub(crate) fn is_unresponsive(&self) -> bool {
        self.memory.stalled_seconds.load(Relaxed) >= STALLED_SECONDS
    }

    /// Disconnects the client to free its memory.
    pub(crate) fn evict(&self) {
        self.evict_because(
            "the server is short of memory, and this client is not reading its output or finishing its request",
        );
    }

    /// Disconnects the client to protect the others, and logs the `reason`.
    pub(crate) fn evict_because(&self, reason: &str) {
        if self.is_killed() {
            return;
        }
        self.shared.memory.evictions.add(1);
        tracing::warn!(
            client = %self.id,
            address = %self.peer,
            bytes = %(self.pooled_bytes() + self.state_bytes()),
            "client closed: {reason}"
        );
        self.kill();
    }
}

impl Clients {
    /// Sets the pool that clients are charged to.
    pub(crate) fn set_pool(&self, pool: Arc<MemoryPool>) {
        assert!(self.shared.memory.pool.set(pool).is_ok(), "the pool is set before the first client connects");
    }

    /// Like [`Client::report_overdraft`], for memory that belongs to no client.
    pub(crate) fn report_overdraft(&self) {
        self.shared.memory.report_overdraft();
    }

    /// Completes after a client has [reported an overdraft](Client::report_overdraft).
    pub(crate) async fn overdrawn(&self) {
        self.shared.memory.overdrawn.notified().await;
    }

    /// Disconnects the candidate that holds the most of the pool. Returns false if there is none.
    pub(crate) fn evict_largest(&self, is_candidate: &dyn Fn(&Client) -> bool) -> bool {
        let clients = self.all().into_iter().filter(|client| is_candidate(client));
        let evictable = clients.filter(|client| !client.notes(|notes| notes.no_evict));
        let Some(largest) = evictable.max_by_key(|client| client.pooled_bytes()) else { return false };
        largest.evict();
        true
    }

    /// Returns how many clients were disconnected to free memory.
    pub(crate) fn evictions(&self) -> u64 {
        self.shared.memory.evictions.get()
    }

    /// Resets the disconnection counters, for `CONFIG RESETSTAT`.
    pub(crate) fn reset_counts(&self) {
        self.shared.overflows.store(0, Relaxed);
        self.shared.memory.evictions.set(0);
    }
}
