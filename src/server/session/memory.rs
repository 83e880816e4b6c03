//! Keeps a session's buffers and requests within the memory pool.
//!
//! A session charges its buffers, and reserves a working set before it executes requests, which it keeps until the
//! cluster has confirmed them. If the pool denies that, the request has to [wait](super::wait). Small requests skip all
//! of this; under pressure they merely run in smaller batches.
//!
//! **Invariant:** the requests and replies that sessions hold stay within the pool's hard limit, apart from a small
//! allowance per session, and a closed session holds nothing. **Tripped by** `server_replies_uncharged`. **Checked by**
//! `concurrent_readers_stay_within_the_pool`.

use super::{KEPT_BYTES_MAX, Parked, READ_BYTES_BUSY, Session, execute};
use crate::commands::{Flow, Wait, transaction};
use crate::storage::footprint::Footprint;
use crate::storage::pressure::{Demand, Grant};
use crate::table::request::BATCH_BYTES_MAX;
use aidb_env::planted;
use aidb_redis::command::registry::tags::UNQUEUED;
use aidb_redis::command::request_memory::SMALL_BYTES_MAX;

/// Buffers are charged in multiples of this size, rounded down, so that most batches leave the pool untouched.
const GRANULE_BYTES: usize = 16 << 10;
/// The input or output at which a batch ends under pressure.
const PRESSED_BATCH_BYTES: usize = 16 << 10;
/// What an empty reply buffer keeps under pressure. There are two for each of thousands of connections.
const PRESSED_IDLE_BYTES: usize = 512;
/// The most memory of a finished batch that is kept for reuse.
const RETAINED_BYTES_MAX: usize = 4 << 20;
/// A long request that grows by less than this in a second counts as stalled.
const TRICKLE_BYTES: usize = 1 << 10;
/// How long a client keeps priority while it sends a request or a transaction.
const PRIORITY_SECONDS_MAX: u32 = 10;

/// A session's standing with the pool.
#[derive(Default)]
pub(super) struct SessionMemory {
    /// Held from a successful wait until the request or transaction is complete.
    pub(super) grant: Option<Grant>,
    priority_seconds: u32,
    /// Whether the pool was under pressure when the session last used it.
    pub(super) is_pressed: bool,
    /// The scratch memory that the executor keeps from a large batch.
    pub(super) retained_bytes: usize,
    /// Whether any bytes were transferred since the last upkeep.
    pub(super) has_progress: bool,
    /// The length of the input at the last upkeep.
    checked_input_bytes: usize,
    /// Whether the peer has stopped reading until it has sent its whole pipeline.
    pub(super) is_write_only: bool,
}

impl SessionMemory {
    /// Returns the input or output at which the next batch ends.
    #[inline]
    pub(super) fn batch_bytes_max(&self) -> usize {
        if self.is_pressed { PRESSED_BATCH_BYTES } else { BATCH_BYTES_MAX }
    }
}

/// Returns the resident size of a reply buffer. The spare capacity of a large one has never been touched.
#[inline]
pub(super) fn resident_bytes(len: usize, capacity: usize) -> usize {
    capacity.min(len + KEPT_BYTES_MAX)
}

impl Session {
    /// Returns the memory of the requests that have not been executed yet.
    #[inline]
    pub(super) fn request_bytes(&self) -> usize {
        self.input.capacity() + self.parser.memory() + self.state.queue.as_ref().map_or(0, transaction::Queue::bytes)
    }

    #[inline]
    fn buffer_bytes(&self) -> usize {
        let reply_bytes = resident_bytes(self.state.out.len(), self.state.out.capacity()) + self.transport.held_bytes();
        planted!("server_replies_uncharged" => let reply_bytes = 0);
        let bytes = self.request_bytes()
            + reply_bytes
            + self.backlog.list_bytes()
            + self.memory.retained_bytes
            + self.state.resumable.as_ref().map_or(0, |resumable| resumable.held_bytes());
        bytes / GRANULE_BYTES * GRANULE_BYTES
    }

    /// Reports the size of the buffers to the pool. Their growth comes out of the reserved working set.
    #[inline]
    pub(super) fn charge_buffers(&mut self) {
        let memory = self.state.client.memory();
        let bytes = self.buffer_bytes();
        if bytes != memory.buffers() || self.memory.is_pressed {
            self.set_charge(memory.work().saturating_sub(bytes.saturating_sub(memory.buffers())));
        }
    }

    /// Charges the buffers and a working set of `work` bytes, regardless of the pool's limits.
    #[cold]
    pub(super) fn set_charge(&mut self, work: usize) {
        self.memory.is_pressed = self.server.pressure.is_high();
        if self.memory.is_pressed {
            self.read_bytes = self.read_bytes.min(READ_BYTES_BUSY);
            self.transport.shrink_to(PRESSED_IDLE_BYTES);
            if self.state.out.is_empty() {
                self.state.out.buffer().shrink_to(PRESSED_IDLE_BYTES);
            }
        }

        let client = &self.state.client;
        let before = client.memory().bytes();
        client.memory().set(self.buffer_bytes(), work);
        if client.memory().bytes() > before {
            client.report_overdraft();
        }
    }

    /// Reserves the working set of the next parsed requests. Returns how many may run.
    #[inline]
    pub(super) fn reserve_requests(&mut self) -> Result<usize, Wait> {
        let (bytes, args) = self.parser.complete_size();
        let queued_bytes = self.state.queue.as_ref().map_or(0, transaction::Queue::bytes);
        if Footprint::MAX.of_any(bytes, args) + queued_bytes <= SMALL_BYTES_MAX && self.memory_ticket.is_none() {
            return Ok(self.parser.len() - self.next);
        }
        self.reserve_large_requests(queued_bytes)
    }

    fn reserve_large_requests(&mut self, queued_bytes: usize) -> Result<usize, Wait> {
        // Executing requests frees input, so more of it may not be needed after all.
        self.memory_ticket = None;
        if self.state.waited.lacks_memory {
            return Ok(1);
        }

        self.charge_buffers();
        let footprint = self.server.footprint();
        let (bytes, args) = self.parser.complete_size();
        if self.state.client.memory().try_reserve(footprint.of_any(bytes, args)) {
            return Ok(self.parser.len() - self.next);
        }

        // Fall back to as many requests as are small together, or to the first one alone.
        let mut args = Vec::new();
        let mut needed = 0;
        for index in self.next..self.parser.len() {
            args.clear();
            let request = execute::request(&self.server, self.parser.request(index, &self.input).iter(), &mut args);
            let Some(command) = request.command else { continue };
            needed += footprint.of(command, &args);
            if self.state.queue.is_none() && index == self.next {
                needed -= footprint.unused_by(command, &args, &self.server.pubsub);
            }
            if needed + if command.has_tag(UNQUEUED) { 0 } else { queued_bytes } <= SMALL_BYTES_MAX {
                continue;
            }

            if index > self.next || self.state.client.memory().try_reserve(needed) {
                return Ok((index - self.next).max(1));
            }
            return Err(Wait::Memory(Demand { needed, wanted: needed, is_retry: false }));
        }
        Ok(self.parser.len() - self.next)
    }

    /// Releases the working set of a finished batch.
    #[inline]
    pub(super) fn release_requests(&mut self, flow: Flow) {
        if self.state.client.memory().work() > 0 || self.memory.grant.is_some() {
            // A request keeps its reservation in the lock queue.
            if flow != Flow::Wait(Wait::Locks) || self.executor.executed > 0 {
                self.release_working_set(self.server.pressure.is_high());
            }
        } else if self.state.out.len() >= GRANULE_BYTES {
            self.charge_buffers();
        }
    }

    /// Frees what a request that was rolled back has left behind.
    pub(super) fn release_attempt(&mut self) {
        self.state.out.buffer().shrink_to(PRESSED_BATCH_BYTES);
        self.release_working_set(true);
    }

    fn release_working_set(&mut self, is_pool_short: bool) {
        let executed = self.executor.executed;
        self.memory.retained_bytes = self.executor.retained_bytes();
        if is_pool_short || self.memory.retained_bytes > RETAINED_BYTES_MAX {
            self.memory.retained_bytes = 0;
            self.executor.free_memory();
        }
        self.set_charge(0);

        // Priority lasts for one request, or for one transaction.
        let continues_transaction = self.state.queue.as_ref().is_some_and(|queue| queue.len() >= executed);
        if executed > 0 && !continues_transaction {
            self.release_grant();
        }
    }

    fn release_grant(&mut self) {
        self.memory.grant = None;
        self.memory.priority_seconds = 0;
    }

    /// Detects a stalled peer, and takes back what was reserved for requests that it has not sent. Called once a second
    /// while the session holds memory.
    pub(super) fn check_progress(&mut self) {
        let has_output = !self.transport.is_empty();
        let before = std::mem::replace(&mut self.memory.checked_input_bytes, self.input.len());
        let received = self.input.len().saturating_sub(before);
        let trickles = !has_output && before > SMALL_BYTES_MAX && (1..TRICKLE_BYTES).contains(&received);
        let has_progress = std::mem::take(&mut self.memory.has_progress) && !trickles;
        let waits_for_server = self.memory_ticket.is_some() || !matches!(self.parked, Parked::No);
        self.state.client.note_second(!has_progress && (has_output || !waits_for_server));
        self.memory.is_write_only |= !has_progress && has_output;

        self.memory.priority_seconds += u32::from(self.memory.grant.is_some());

        // A slow upload can continue on its reservation. It may have to queue again to run, so there must be room for
        // it among the waiting clients.
        let is_upload_covered = self.state.client.memory().work() > self.input.capacity()
            && self.server.pressure.can_park(self.input.len() + self.parser.missing(self.input.len()));
        if !has_progress || is_upload_covered || self.memory.priority_seconds > PRIORITY_SECONDS_MAX {
            self.release_grant();
        }
        self.set_charge(if has_progress { self.state.client.memory().work() } else { 0 });
        if self.state.client.memory().bytes() > 0 || self.memory.grant.is_some() {
            self.upkeep.schedule();
        }
    }

    /// Frees the buffers of a session that serves no more requests, and returns their memory to the pool.
    pub(super) fn release_memory(&mut self) {
        self.memory_ticket = None;
        self.memory = SessionMemory::default();
        self.backlog = Default::default();
        self.executor.free_memory();
        self.input = Vec::new();
        self.transport.discard();
        self.state.out.clear(0);
        self.state.queue = None;
        self.state.client.set_backlog_bytes(0);
        self.state.client.memory().set(0, 0);
    }
}
