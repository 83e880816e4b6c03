//! Grows a session's input buffer within the memory pool.
//!
//! A small buffer needs no reservation. If the pool denies a larger one, the session stops reading, and it queues for
//! memory unless executing the requests that it already has will make room.

use super::{KEPT_BYTES_MAX, READ_BYTES_BUSY, Session};
use crate::storage::pressure::Demand;
use aidb_redis::command::request_memory::SMALL_BYTES_MAX;

/// The input buffer grows to this size without a reservation, unless such buffers have overdrawn the pool.
const SMALL_INPUT_BYTES: usize = 64 << 10;
/// The input buffer may always grow to this size.
const GUARANTEED_INPUT_BYTES: usize = 4 << 10;
/// The buffer for a long argument grows by at most this factor in one step.
const INPUT_GROWTH: usize = 4;

impl Session {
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
        if self.memory_ticket.is_some() || argument_fits {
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
        if memory.work() >= if self.memory.grant.is_some() { needed } else { wanted } {
            return true;
        }

        // The slack keeps the estimates of later steps within this reservation.
        let wanted = wanted + SMALL_BYTES_MAX;
        if memory.try_reserve(wanted) {
            return true;
        }

        // Complete requests free their part of the buffer by running, unless the peer never reads their replies.
        if is_stuck && (!self.more || self.memory.is_write_only) {
            self.queue_for_memory(Demand { needed, wanted, is_retry: false });
        }
        false
    }
}
