//! [`QueryPermits`]: limits the number of threads that run a handle's queries.
//!
//! Threads cannot be killed, so a query holds its permit until it returns, even after its call has timed out. Permits
//! survive when the node is reopened.
//!
//! **Invariant:** queries use at most [`QUERIES_MAX`] runtime threads, leaving the rest for the node and its shutdown.
//! **Checked by** `queries_that_have_timed_out_keep_their_permits`.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::base::{Error, Result};
use crate::env::Mono;
use crate::replicated::leader::command_runner::guarded;
use crate::replicated::supervisor::Shared;
use crate::runtime::Platform;
use crate::runtime::tasks::{timeout, unblock};

/// Maximum number of concurrent queries.
const QUERIES_MAX: usize = 16;

/// A semaphore that limits concurrent queries.
pub(crate) struct QueryPermits {
    permits: Arc<Semaphore>,
    /// The last time at which a query has taken or returned a permit.
    last_used: Arc<AtomicU64>,
}

impl Default for QueryPermits {
    fn default() -> QueryPermits {
        QueryPermits { permits: Arc::new(Semaphore::new(QUERIES_MAX)), last_used: Arc::default() }
    }
}

impl QueryPermits {
    /// Waits for a permit. Returns `None` once all permits have been held for longer than the query timeout `time`.
    async fn acquire<P: Platform>(&self, time: Duration) -> Option<OwnedSemaphorePermit> {
        let mut acquiring = pin!(self.permits.clone().acquire_owned());
        loop {
            let last_used = self.last_used.load(Ordering::SeqCst);
            let left = Mono(last_used).after(time).since(P::current().now());
            if let Ok(permit) = timeout::<P, _>(left, &mut acquiring).await {
                self.last_used.fetch_max(P::current().now().0, Ordering::SeqCst);
                return permit.ok();
            }
            let is_stuck = self.last_used.load(Ordering::SeqCst) == last_used;
            if is_stuck {
                return None;
            }
        }
    }
}

/// Runs the query `name` on a thread of its own, and waits for it as long as a command may run.
pub(crate) async fn run_query<P: Platform>(
    shared: &Shared<P>,
    name: String,
    query: impl FnOnce() -> Result<Vec<u8>> + Send + 'static,
) -> Result<Vec<u8>> {
    let time = shared.cluster.command_time();
    let Some(permit) = shared.queries.acquire::<P>(time).await else {
        return Err(Error::timed_out(format_args!(
            "{QUERIES_MAX} earlier queries have not returned in {time:?} and still hold their threads: restart \
             this process if they are stuck"
        )));
    };

    let own_name = name.clone();
    let last_used = shared.queries.last_used.clone();
    let running = unblock::<P, _, _>("query", move || {
        let reply = guarded::<P, _>("query", &own_name, query);
        last_used.fetch_max(P::current().now().0, Ordering::SeqCst);
        drop(permit);
        reply
    });

    match timeout::<P, _>(time, running).await {
        Ok(Ok(reply)) => reply,
        Ok(Err(_)) => Err(Error::closed()),
        Err(_) => Err(Error::timed_out(format!(
            "the query {name:?} has not returned in {time:?}; see Cluster::command_timeout"
        ))),
    }
}
