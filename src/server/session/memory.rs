//! Keeps a session's buffers and requests within the memory pool.
//!
//! A session reserves before it grows its input buffer and before it executes requests, and keeps the reservation until
//! the cluster has confirmed them. If the pool denies it, the session stops reading or executing and waits in
//! `MemoryPressure`, while it continues to send replies. Small requests skip all of this; under pressure they merely
//! run in smaller batches.
//!
//! **Invariant:** the requests and replies that sessions hold stay within the pool's hard limit, apart from a small
//! allowance per session, and a closed session holds nothing. **Tripped by** `server_replies_uncharged`. **Checked by**
//! `concurrent_readers_stay_within_the_pool`.

use std::pin::Pin;

use super::{KEPT_BYTES_MAX, Parked, READ_BYTES_BUSY, Session, execute};
use crate::command::request_memory::SMALL_BYTES_MAX;
use crate::env::Env;
use crate::planted;
use crate::server::commands::{Flow, Wait, transaction};
use crate::server::host::HostEnv;
use crate::server::storage::footprint::Footprint;
use crate::server::storage::pressure::{Demand, Priority};
use crate::server::table::request::BATCH_BYTES_MAX;
use aidb_command::internal::{SpecExt, UNQUEUED};

/// Buffers are charged in multiples of this size, rounded down, so that most batches leave the pool untouched.
const GRANULE_BYTES: usize = 16 << 10;
/// The input buffer grows to this size without a reservation, unless such buffers have overdrawn the pool.
const SMALL_INPUT_BYTES: usize = 64 << 10;
/// The input buffer may always grow to this size.
const GUARANTEED_INPUT_BYTES: usize = 4 << 10;
/// The input or output at which a batch ends under pressure.
const PRESSED_BATCH_BYTES: usize = 16 << 10;
/// What an empty reply buffer keeps under pressure. There are two for each of thousands of connections.
const PRESSED_IDLE_BYTES: usize = 512;
/// The buffer for a long argument grows by at most this factor in one step.
const INPUT_GROWTH: usize = 4;
/// The most memory of a finished batch that is kept for reuse.
const RETAINED_BYTES_MAX: usize = 4 << 20;
/// How long a client keeps priority while it sends a request or a transaction.
const PRIORITY_SECONDS_MAX: u32 = 10;

/// What a session waits for memory for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Input,
    Request,
}

struct PoolWait {
    purpose: Purpose,
    demand: Demand,
    reserved: Pin<Box<dyn Future<Output = Option<Priority>> + Send>>,
}

/// A session's standing with the pool.
#[derive(Default)]
pub(super) struct SessionMemory {
    wait: Option<PoolWait>,
    priority: Option<Priority>,
    priority_seconds: u32,
    /// Whether the pool was under pressure when the session last used it.
    is_pressed: bool,
    /// The scratch memory that the executor keeps from a large batch.
    pub(super) retained_bytes: usize,
    /// Whether any bytes were transferred since the last upkeep.
    pub(super) has_progress: bool,
    /// Whether the peer has stopped reading until it has sent its whole pipeline.
    pub(super) is_write_only: bool,
}

impl SessionMemory {
    #[inline]
    pub(super) fn blocks_requests(&self) -> bool {
        self.wait.as_ref().is_some_and(|wait| wait.purpose == Purpose::Request)
    }

    #[inline]
    pub(super) fn is_waiting(&self) -> bool {
        self.wait.is_some()
    }

    /// Returns the input or output at which the next batch ends.
    #[inline]
    pub(super) fn batch_bytes_max(&self) -> usize {
        if self.is_pressed { PRESSED_BATCH_BYTES } else { BATCH_BYTES_MAX }
    }

    /// Completes when the wait is over, with priority unless the memory was refused.
    pub(super) async fn reserved(&mut self) {
        match &mut self.wait {
            Some(wait) => self.priority = wait.reserved.as_mut().await,
            None => std::future::pending().await,
        }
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
    fn request_bytes(&self) -> usize {
        self.input.capacity() + self.parser.memory() + self.state.queue.as_ref().map_or(0, transaction::Queue::bytes)
    }

    #[inline]
    fn buffer_bytes(&self) -> usize {
        let reply_bytes = resident_bytes(self.state.out.len(), self.state.out.capacity()) + self.transport.held_bytes();
        planted!(HostEnv, "server_replies_uncharged" => let reply_bytes = 0);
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

    #[cold]
    fn set_charge(&mut self, work: usize) {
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

    /// Returns the capacity above which an empty input buffer is shrunk.
    #[inline]
    pub(super) fn kept_input_bytes(&self) -> usize {
        if self.memory.is_pressed { SMALL_INPUT_BYTES } else { KEPT_BYTES_MAX }
    }

    /// Grows the input buffer for the next read. Returns false if it is full and the pool has no memory for it.
    #[inline]
    pub(super) fn make_room(&mut self) -> bool {
        let spare = self.input.capacity() - self.input.len();
        spare >= self.read_bytes / 2 || self.grow_input(spare) || spare > 0
    }

    fn grow_input(&mut self, spare: usize) -> bool {
        let received = self.input.len();
        let missing = self.parser.missing(received);
        // A buffer below the read size must grow anyway, or a pipeline would run in tiny batches.
        let argument_fits = missing > 0 && missing <= spare && self.input.capacity() >= self.read_bytes;
        if self.memory.is_waiting() || argument_fits {
            return false;
        }

        let mut capacity = (received + self.read_bytes).max(2 * self.input.capacity());
        let is_long_argument = missing > self.read_bytes.max(received / 8);
        if is_long_argument {
            // Grow with the bytes received instead of trusting the announced length. The allocator retains outgrown
            // buffers for a while, so derive the sizes by dividing the final length, which keeps their sum to a third
            // of it. The extra space is for the options that may follow the argument.
            capacity = received + missing + READ_BYTES_BUSY;
            while capacity > (INPUT_GROWTH * (received + self.read_bytes)).max(received + (1 << 20)) {
                capacity /= INPUT_GROWTH;
            }
        }

        let free_bytes = if self.server.pressure.is_overdrawn() { GUARANTEED_INPUT_BYTES } else { SMALL_INPUT_BYTES };
        let is_stuck = spare == 0 && received >= free_bytes;
        if capacity > free_bytes && !self.reserve_input(capacity, is_stuck, is_long_argument) {
            capacity = free_bytes;
        }
        if capacity <= self.input.capacity() {
            return false;
        }
        self.input.reserve_exact(capacity - received);
        true
    }

    /// Reserves an input buffer of `capacity`, or starts to wait for it if nothing else can be read.
    fn reserve_input(&mut self, capacity: usize, is_stuck: bool, is_long_argument: bool) -> bool {
        self.charge_buffers();
        let received = self.input.len();
        let needed = capacity - self.input.capacity() + self.parser.memory();

        // Reserve all the memory that a long argument will need at once, or partial uploads would fill the pool and
        // none could run.
        let missing = self.parser.missing(received);
        let is_upload = is_long_argument && received >= SMALL_INPUT_BYTES;
        let lifetime_bytes = missing + (received + missing) * self.server.footprint().copies;
        let wanted = if is_upload { needed.max(lifetime_bytes) } else { needed };

        let memory = self.state.client.memory();
        if memory.work() >= if self.memory.priority.is_some() { needed } else { wanted } {
            return true;
        }

        // The slack keeps the estimates of later steps within this reservation.
        let wanted = wanted + SMALL_BYTES_MAX;
        if memory.try_reserve(wanted) {
            return true;
        }

        // Complete requests free their part of the buffer by running, unless the peer never reads their replies.
        if is_stuck && (!self.more || self.memory.is_write_only) {
            self.wait_for_memory(Purpose::Input, Demand { needed, wanted, is_retry: false });
        }
        false
    }

    /// Reserves the working set of the next parsed requests. Returns how many may run.
    #[inline]
    pub(super) fn reserve_requests(&mut self) -> Result<usize, Wait> {
        let (bytes, args) = self.parser.complete_size();
        let queued_bytes = self.state.queue.as_ref().map_or(0, transaction::Queue::bytes);
        if Footprint::MAX.of_any(bytes, args) + queued_bytes <= SMALL_BYTES_MAX && !self.memory.is_waiting() {
            return Ok(self.parser.len() - self.next);
        }
        self.reserve_large_requests(queued_bytes)
    }

    fn reserve_large_requests(&mut self, queued_bytes: usize) -> Result<usize, Wait> {
        // Executing requests frees input, so more of it may not be needed after all.
        self.memory.wait = None;
        if self.state.lacks_memory {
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
        if self.state.client.memory().work() > 0 || self.memory.priority.is_some() {
            // A request keeps its reservation in the lock queue.
            if flow != Flow::Wait(Wait::Locks) || self.executor.executed > 0 {
                self.release_working_set(self.server.pressure.is_high());
            }
        } else if self.state.out.len() >= GRANULE_BYTES {
            self.charge_buffers();
        }
    }

    /// Queues for the memory of the next request, after freeing what its last attempt has left behind.
    pub(super) fn wait_for_working_set(&mut self, demand: Demand) {
        if demand.is_retry {
            self.state.out.buffer().shrink_to(PRESSED_BATCH_BYTES);
            self.release_working_set(true);
        }
        self.wait_for_memory(Purpose::Request, demand);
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
            self.release_priority();
        }
    }

    fn release_priority(&mut self) {
        self.memory.priority = None;
        self.memory.priority_seconds = 0;
    }

    fn wait_for_memory(&mut self, purpose: Purpose, demand: Demand) {
        self.state.turn = Default::default();
        self.set_charge(0);
        let memory = self.state.client.memory().clone();
        let priority = self.memory.priority.take();
        let reserved = Box::pin(self.server.pressure.clone().reserve(memory, priority, demand, self.request_bytes()));
        self.memory.wait = Some(PoolWait { purpose, demand, reserved });
    }

    /// Continues after [`SessionMemory::reserved`]. If the memory was refused, the request is rejected.
    #[cold]
    pub(super) fn end_memory_wait(&mut self) {
        let Some(PoolWait { purpose, demand, .. }) = self.memory.wait.take() else { return };
        self.memory.has_progress = true;
        self.upkeep.schedule();
        if self.memory.priority.is_some() {
            return;
        }

        if self.ending {
            // The next leader may still execute the request, so it must not get an error reply here.
            return;
        }

        self.server.stats.memory_rejections.add(1);
        let client = &self.state.client;
        let pool = &self.server.pressure.pool;
        tracing::warn!(
            client = %client.id,
            address = %client.peer,
            needed_bytes = %demand.needed,
            pool_used_bytes = %pool.used(),
            pool_limit_bytes = %pool.hard_limit(),
            "request rejected: the server does not have enough memory for it"
        );

        match purpose {
            Purpose::Request => self.state.lacks_memory = true,
            // An error would be mistaken for the reply to an earlier request.
            Purpose::Input if self.more || !matches!(self.parked, Parked::No) => client.evict(),
            Purpose::Input => {
                self.state.out.error(transaction::LACKS_MEMORY);
                self.ending = true;
            }
        }
    }

    /// Detects a stalled peer, and takes back what was reserved for requests that it has not sent. Called once a second
    /// while the session holds memory.
    pub(super) fn check_progress(&mut self) {
        let has_progress = std::mem::take(&mut self.memory.has_progress);
        let has_output = !self.transport.is_empty();
        let waits_for_server = self.memory.is_waiting() || !matches!(self.parked, Parked::No);
        self.state.client.note_second(!has_progress && (has_output || !waits_for_server));
        self.memory.is_write_only |= !has_progress && has_output;

        self.memory.priority_seconds += u32::from(self.memory.priority.is_some());

        // A slow upload can continue on its reservation. It may have to queue again to run, so there must be room for
        // it among the waiting clients.
        let is_upload_covered = self.state.client.memory().work() > self.input.capacity()
            && self.server.pressure.can_park(self.input.len() + self.parser.missing(self.input.len()));
        if !has_progress || is_upload_covered || self.memory.priority_seconds > PRIORITY_SECONDS_MAX {
            self.release_priority();
        }
        self.set_charge(if has_progress { self.state.client.memory().work() } else { 0 });
        if self.state.client.memory().bytes() > 0 || self.memory.priority.is_some() {
            self.upkeep.schedule();
        }
    }

    /// Frees the buffers of a session that serves no more requests, and returns their memory to the pool.
    pub(super) fn release_memory(&mut self) {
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
