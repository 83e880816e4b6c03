//! Delays shutdown for up to `shutdown-timeout` until replicas have caught up. `SHUTDOWN ABORT` cancels the wait.
//!
//! Writers are suspended meanwhile, so that the replicas can catch up and no client gets a reply to a write that they
//! lack.

use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use crate::clients::pause::{PauseCause, PauseScope};
use crate::config::setting;
use crate::error::ReplyError;
use crate::replication::Replication;
use aidb_env::hooks;

const NONE: u8 = 0;
const WAITING: u8 = 1;
const ABORTED: u8 = 2;
/// The interval for polling replica acknowledgements.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Tracks whether a shutdown is waiting for replicas.
#[derive(Debug, Default)]
pub(crate) struct PendingShutdown(AtomicU8);

impl PendingShutdown {
    /// Aborts the pending shutdown. Returns false if there is none.
    pub(crate) fn abort(&self) -> bool {
        self.0.compare_exchange(WAITING, ABORTED, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }
}

impl Replication {
    /// Returns whether a shutdown has to wait for a replica. A cluster's writes continue on its other nodes.
    pub(crate) fn has_lagging_replicas(&self) -> bool {
        let databases = self.backend.databases();
        self.cluster.is_none() && databases.stream().is_on() && !databases.follows() && !self.replicas.is_empty()
    }

    /// Blocks until every replica has caught up or `shutdown-timeout` expires.
    ///
    /// # Errors
    /// Returns an error reply if `SHUTDOWN ABORT` cancels the wait.
    pub(crate) fn await_replicas(&self) -> Result<(), ReplyError> {
        let databases = self.backend.databases();
        let pending = &self.pending_shutdown.0;
        let seconds = self.settings.value(setting::SHUTDOWN_TIMEOUT).as_secs();
        if seconds == 0 || !self.has_lagging_replicas() {
            return Ok(());
        }

        let deadline = self.env.now().after(Duration::from_secs(seconds));
        self.pause.begin(PauseCause::Shutdown, PauseScope::Writers, deadline);
        pending.store(WAITING, Ordering::Release);
        // Ignore the result: replicas acknowledge within a second even without `GETACK`.
        let _ = databases.propagate(&["REPLCONF", "GETACK", "*"]);
        while pending.load(Ordering::Acquire) == WAITING {
            let is_drained = self.pause.is_drained(&self.clients);
            let lagging = self.replicas.lagging(databases.stream().written());
            if is_drained && lagging == 0 {
                if !self.replicas.positions().is_empty() {
                    hooks::reached("server.replicas_caught_up");
                }
                break;
            }

            if self.env.now() >= deadline {
                tracing::warn!(
                    replicas = %lagging,
                    %seconds,
                    "shutting down although replicas lack the last writes; see shutdown-timeout"
                );
                break;
            }
            self.env.sleep(POLL_INTERVAL);
        }

        if pending.swap(NONE, Ordering::AcqRel) == ABORTED {
            self.pause.end(PauseCause::Shutdown);
            tracing::info!("shutdown aborted");
            return Err("ERR Errors trying to SHUTDOWN. Check logs.".into());
        }

        // Reject the paused writes, because they would never reach the replicas.
        databases.refuse_writes(true);
        Ok(())
    }
}
