//! [`IncomingMemory`]: charges the large entries that a follower receives to the memory pool.
//!
//! A follower cannot refuse an entry, so the charge ignores the pool's limits. It makes the server shrink its caches,
//! and makes large client requests wait until the entry has been applied.

use crate::cluster::knobs;
use aidb_engine::base::memory_pool::Reservation;
use std::sync::Arc;

/// An entry exists as a message, in a log frame and in the engine's write batch.
const ENTRY_COPIES: usize = 3;

/// The reservation for a group's latest large entry. Earlier ones leave the entry cache when it arrives.
pub(super) struct IncomingMemory {
    reservation: Reservation,
    index: u64,
    on_charge: Arc<dyn Fn() + Send + Sync>,
}

impl IncomingMemory {
    pub(super) fn new(reservation: Reservation, on_charge: Arc<dyn Fn() + Send + Sync>) -> IncomingMemory {
        IncomingMemory { reservation, index: 0, on_charge }
    }

    /// Returns whether an entry of this size is charged.
    pub(super) fn covers(bytes: usize) -> bool {
        knobs::CHARGED_BYTES_MIN.is_reached(bytes)
    }

    pub(super) fn charge(&mut self, index: u64, bytes: usize) {
        self.index = index;
        self.reservation.resize(ENTRY_COPIES * bytes);
        (self.on_charge)();
    }

    /// Releases the reservation if its entry is at or before `applied`.
    pub(super) fn release_through(&mut self, applied: u64) {
        if self.index <= applied {
            self.reservation.resize(0);
        }
    }
}
