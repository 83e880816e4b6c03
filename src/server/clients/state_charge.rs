//! [`StateCharge`] and [`ServerCharge`]: account for *state*, the memory that requests leave behind outside the data,
//! such as subscriptions, watched keys, users and scripts.
//!
//! Waiting does not free state, so the pool, the caches and finally the memtables shrink to make room for it. More is
//! refused only if it would take the pool's minimum, which other clients need for their writes, or if the process is
//! measured to be full. Large holders are refused first, and the first few kilobytes never are, so that one client
//! cannot keep the others from subscribing or running transactions.
//!
//! **Invariant:** state leaves the pool its minimum, apart from an allowance for small holders, and a closed session
//! holds none. **Checked by** `state_between_requests_is_bounded_and_released`. **Tripped by**
//! `server_state_uncharged` and `server_definitions_uncharged`.

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use super::{Client, Clients, SharedLimits};
use aidb_engine::base::memory_pool::ProcessMemory;
use aidb_env::planted;

/// The error reply when a client's charge is refused.
pub(crate) const TOO_MUCH_STATE: &str = "OOM not enough memory for more subscriptions, watched or awaited keys, \
    tracking prefixes or client names: use fewer, or give the server more memory";
/// The error reply when the server's charge is refused.
pub(crate) const TOO_MANY_DEFINITIONS: &str =
    "OOM not enough memory for more users, function libraries or scripts: delete some, or give the server more memory";
/// A charge may always grow to this size.
const GUARANTEED_BYTES: usize = 4 << 10;
/// The process is measured whenever the total grows by this much.
const CHECK_INTERVAL_BYTES: usize = 256 << 10;
/// What the program and the smallest memtables take.
const BASE_BYTES: usize = 12 << 20;
/// The memory that may be allocated before a measurement has an effect.
const REACTION_BYTES: usize = 12 << 20;

/// Returns the resident size from which a process with this memory `limit` is about to be killed.
pub(crate) fn emergency_bytes(limit: usize) -> usize {
    limit - REACTION_BYTES.clamp(limit / 16, limit / 8)
}

/// The sum of all charges.
#[derive(Default)]
pub(super) struct StateBudget {
    charged: AtomicUsize,
    /// The part of `charged` that was counted again for each further client that shares it.
    duplicated: AtomicUsize,
    /// The process's memory limit, or 0 if it is unknown.
    process_limit: AtomicUsize,
    make_room: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl fmt::Debug for StateBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateBudget").field("used", &self.used()).finish_non_exhaustive()
    }
}

impl StateBudget {
    fn used(&self) -> usize {
        self.charged.load(Relaxed).saturating_sub(self.duplicated.load(Relaxed))
    }

    /// Records that `bytes` of one client's charge are shared with another client.
    pub(super) fn share(&self, bytes: usize) {
        self.duplicated.fetch_add(bytes, Relaxed);
    }

    pub(super) fn unshare(&self, bytes: usize) {
        self.duplicated.fetch_sub(bytes, Relaxed);
    }
}

impl SharedLimits {
    /// Returns whether a charge of `held` bytes may grow by `bytes`.
    fn admits(&self, held: usize, bytes: usize) -> bool {
        let limit = self.state.process_limit.load(Relaxed);
        if limit == 0 || bytes == 0 || held + bytes <= GUARANTEED_BYTES {
            return true;
        }

        let used = self.state.used();
        let total = used + bytes;
        let allowance = if held + bytes > limit / 64 { 0 } else { limit / 64 };
        let total_max = limit - limit / 8 - BASE_BYTES.min(limit / 32 * 3) + allowance;
        if total > total_max {
            // Charges are estimates, so a measurement overrules them.
            return self.fits_below(total_max, bytes) == Some(true);
        }

        // An in-memory dataset or the memtables may leave less than that.
        let is_check_due = total > limit / 32 && total / CHECK_INTERVAL_BYTES > used / CHECK_INTERVAL_BYTES;
        !is_check_due || self.fits_below(emergency_bytes(limit) - limit / 32 + allowance, bytes) != Some(false)
    }

    /// Returns whether the process stays within `resident_max` if it allocates `bytes`, after freeing its caches if
    /// necessary. Returns `None` if it cannot be measured.
    #[cold]
    fn fits_below(&self, resident_max: usize, bytes: usize) -> Option<bool> {
        let process = self.memory.process()?;
        let fits = || process.resident_bytes() + bytes <= resident_max;
        if fits() {
            return Some(true);
        }
        self.state.make_room.get()?();
        Some(fits())
    }
}

impl Client {
    /// Returns whether this client may add `bytes` to a kind of state that takes `held` bytes. A master always may.
    pub(crate) fn may_add_state(&self, held: usize, bytes: usize) -> bool {
        self.shared.admits(held, bytes)
    }

    /// Returns whether the process can briefly take `bytes` for a request that cannot wait for them.
    pub(crate) fn may_borrow(&self, bytes: usize) -> bool {
        let limit = self.shared.state.process_limit.load(Relaxed);
        bytes <= CHECK_INTERVAL_BYTES || self.shared.fits_below(emergency_bytes(limit), bytes) != Some(false)
    }

    /// Returns the sum of this client's charges.
    pub(crate) fn state_bytes(&self) -> usize {
        self.memory.state_bytes.load(Relaxed)
    }
}

/// The memory of one kind of state of one client, which is released on drop.
#[derive(Debug, Default)]
pub(crate) struct StateCharge {
    client: Option<Arc<Client>>,
    bytes: usize,
}

impl StateCharge {
    /// Returns whether the charge may grow by `bytes`.
    pub(crate) fn admits(&self, client: &Client, bytes: usize) -> bool {
        client.may_add_state(self.bytes, bytes)
    }

    /// Adds `bytes`, whether or not there is room.
    pub(crate) fn grow(&mut self, client: &Arc<Client>, bytes: usize) {
        planted!("server_state_uncharged" => return);
        let client = self.client.get_or_insert_with(|| client.clone());
        client.shared.state.charged.fetch_add(bytes, Relaxed);
        client.memory.state_bytes.fetch_add(bytes, Relaxed);
        self.bytes += bytes;
    }

    pub(crate) fn shrink(&mut self, bytes: usize) {
        let Some(client) = &self.client else { return };
        client.shared.state.charged.fetch_sub(bytes, Relaxed);
        client.memory.state_bytes.fetch_sub(bytes, Relaxed);
        self.bytes -= bytes;
    }

    /// Changes the charge to `bytes`, unless there is no room for that.
    #[must_use]
    pub(crate) fn try_resize(&mut self, client: &Arc<Client>, bytes: usize) -> bool {
        let is_admitted = self.admits(client, bytes.saturating_sub(self.bytes));
        if is_admitted {
            self.shrink(self.bytes);
            self.grow(client, bytes);
        }
        is_admitted
    }
}

impl Drop for StateCharge {
    fn drop(&mut self) {
        self.shrink(self.bytes);
    }
}

/// The memory of one kind of state that outlives its client. Change it under the lock of that state.
#[derive(Debug, Default)]
pub(crate) struct ServerCharge {
    shared: OnceLock<Arc<SharedLimits>>,
    bytes: AtomicUsize,
}

impl ServerCharge {
    /// Counts this charge along with those of `clients` from now on.
    pub(crate) fn attach(&self, clients: &Clients) {
        planted!("server_definitions_uncharged" => return);
        assert!(self.shared.set(clients.shared.clone()).is_ok(), "a charge belongs to one server");
        clients.shared.state.charged.fetch_add(self.bytes(), Relaxed);
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Returns whether there is room for a charge of `bytes` in place of the current one.
    pub(crate) fn may_become(&self, bytes: usize) -> bool {
        self.shared.get().is_none_or(|shared| shared.admits(self.bytes(), bytes.saturating_sub(self.bytes())))
    }

    /// Changes the charge, whether or not there is room.
    pub(crate) fn set(&self, bytes: usize) {
        let before = self.bytes.swap(bytes, Relaxed);
        if let Some(shared) = self.shared.get() {
            shared.state.charged.fetch_add(bytes.wrapping_sub(before), Relaxed);
        }
    }

    pub(crate) fn process(&self) -> Option<ProcessMemory> {
        self.shared.get()?.memory.process()
    }

    /// Returns how much more the process can allocate without being killed, if that is known.
    pub(crate) fn process_room(&self) -> Option<usize> {
        let shared = self.shared.get()?;
        let limit = shared.state.process_limit.load(Relaxed);
        // A process beyond its limit relies on swap or a soft limit.
        let room = limit.checked_sub(self.process()?.resident_bytes())?;
        Some(room - room / 8)
    }
}

impl Clients {
    /// Sets the process's memory limit.
    pub(crate) fn fit_state_into(&self, process_limit: Option<u64>) {
        let limit = process_limit.and_then(|limit| usize::try_from(limit).ok());
        self.shared.state.process_limit.store(limit.unwrap_or(0), Relaxed);
    }

    /// Sets how to free memory before a charge is refused. `make_room` may be called under the locks of any state.
    pub(crate) fn make_room_with(&self, make_room: Box<dyn Fn() + Send + Sync>) {
        assert!(self.shared.state.make_room.set(make_room).is_ok(), "a server has one way to make room");
    }

    /// Returns the memory of all state.
    pub(crate) fn state_bytes(&self) -> usize {
        self.shared.state.used()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_is_refused_only_after_the_caches_have_made_room() {
        static RESIDENT: AtomicUsize = AtomicUsize::new(0);
        for limit in [32 << 20, 512 << 20, 3 << 30] {
            let clients = Clients::default();
            clients.fit_state_into(Some(limit as u64));
            let process = ProcessMemory::new(limit, || Some(RESIDENT.load(Relaxed)), || (), || ());
            clients.shared.memory.pool().set_process(Some(process));
            let charge = ServerCharge::default();
            charge.attach(&clients);

            // The caches take half of the memory, and the dataset a quarter.
            RESIDENT.store(limit / 4 * 3, Relaxed);
            clients.make_room_with(Box::new(move || RESIDENT.store(limit / 4, Relaxed)));
            assert!(charge.may_become(limit / 16) && RESIDENT.load(Relaxed) > limit / 4);
            assert!(charge.may_become(limit / 16 * 9) && !charge.may_become(limit / 4 * 3));
        }
    }
}
