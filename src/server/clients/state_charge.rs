//! [`StateCharge`]: bounds the memory that clients hold between requests, such as subscriptions and watched keys.
//!
//! Waiting does not free this memory, so it has its own budget, and both the pool and the caches shrink to make room
//! for it. A request that would exceed the budget is refused. Large holders are refused first, and the first few
//! kilobytes never are, so that one client cannot keep the others from subscribing or running transactions.
//!
//! **Invariant:** all charges together stay within 9/16 of the memory limit, apart from a small allowance for each, and
//! a closed session holds none. **Checked by** `state_between_requests_is_bounded_and_released`.
//! **Tripped by** `server_state_uncharged`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use super::{Client, Clients, SharedLimits};
use crate::env::Env;
use crate::planted;
use crate::server::host::HostEnv;

/// The error reply when a charge is refused.
pub(crate) const TOO_MUCH_STATE: &str = "OOM not enough memory for more subscriptions, watched or awaited keys, \
    tracking prefixes or client names: use fewer, or give the server more memory";
/// A charge may always grow to this size.
const GUARANTEED_BYTES: usize = 4 << 10;
/// The process is measured whenever the total grows by this much.
const CHECK_INTERVAL_BYTES: usize = 256 << 10;

/// The sum of all charges.
#[derive(Debug, Default)]
pub(super) struct StateBudget {
    used: AtomicUsize,
    /// The process's memory limit, or 0 if it is unknown.
    process_limit: AtomicUsize,
}

/// The memory of one kind of state of one client, which is released on drop.
#[derive(Debug, Default)]
pub(crate) struct StateCharge {
    shared: Option<Arc<SharedLimits>>,
    bytes: usize,
}

impl StateCharge {
    /// Returns whether the charge may grow by `bytes`.
    pub(crate) fn admits(&self, client: &Client, bytes: usize) -> bool {
        let budget = &client.shared.state;
        let limit = budget.process_limit.load(Relaxed);
        if limit == 0 || bytes == 0 || self.bytes + bytes <= GUARANTEED_BYTES {
            return true;
        }

        let used = budget.used.load(Relaxed);
        let total = used + bytes;
        if total > if self.bytes + bytes > limit / 64 { limit / 2 } else { limit / 16 * 9 } {
            return false;
        }
        // An in-memory dataset, or caches that have not shrunk yet, may leave less than the budget.
        let is_check_due = total > limit / 32 && total / CHECK_INTERVAL_BYTES > used / CHECK_INTERVAL_BYTES;
        let process = if is_check_due { client.shared.memory.pool().process() } else { None };
        process.is_none_or(|process| process.resident_bytes() + bytes <= process.full_bytes())
    }

    /// Adds `bytes`, regardless of the budget.
    pub(crate) fn grow(&mut self, client: &Client, bytes: usize) {
        planted!(HostEnv, "server_state_uncharged" => return);
        self.shared.get_or_insert_with(|| client.shared.clone()).state.used.fetch_add(bytes, Relaxed);
        self.bytes += bytes;
    }

    pub(crate) fn shrink(&mut self, bytes: usize) {
        let Some(shared) = &self.shared else { return };
        shared.state.used.fetch_sub(bytes, Relaxed);
        self.bytes -= bytes;
    }

    /// Changes the charge to `bytes`, unless the budget does not admit that.
    #[must_use]
    pub(crate) fn try_resize(&mut self, client: &Client, bytes: usize) -> bool {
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

impl Clients {
    /// Derives the budget from the process's memory limit.
    pub(crate) fn fit_state_into(&self, process_limit: Option<u64>) {
        let limit = process_limit.and_then(|limit| usize::try_from(limit).ok());
        self.shared.state.process_limit.store(limit.unwrap_or(0), Relaxed);
    }

    /// Returns the sum of all charges.
    pub(crate) fn state_bytes(&self) -> usize {
        self.shared.state.used.load(Relaxed)
    }
}
