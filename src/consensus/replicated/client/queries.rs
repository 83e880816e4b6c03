//! [`QueryPermits`]: limits the number of threads that run a handle's queries.
//!
//! Threads cannot be killed, so a query holds its permit until it returns, even after its call has timed out. Permits
//! survive when the node is reopened. Each query name has its own permits, so a stuck query does not block the others.
//!
//! **Invariant:** queries use at most [`THREADS_MAX`] runtime threads, leaving the rest for the node and its shutdown.
//! **Checked by** `queries_that_have_timed_out_keep_their_permits`.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::replicated::leader::command_runner::guarded;
use crate::replicated::supervisor::Shared;
use crate::runtime::tasks::{timeout, unblock};
use aidb_engine::base::sorted_map::SortedMap;
use aidb_engine::base::{Error, Result};
use aidb_env::{Env, Mono};

/// Maximum number of concurrent calls to one query, and to all queries together.
const CALLS_MAX: usize = 16;
const THREADS_MAX: usize = 256;

/// The limits on concurrent queries.
pub(crate) struct QueryPermits {
    by_name: SortedMap<String, PermitPool>,
    total: PermitPool,
}

impl QueryPermits {
    pub(crate) fn new(names: impl Iterator<Item = String>) -> QueryPermits {
        let by_name = names.map(|name| (name, PermitPool::new(CALLS_MAX))).collect();
        QueryPermits { by_name, total: PermitPool::new(THREADS_MAX) }
    }
}

/// A semaphore that detects when all of its permits are stuck.
struct PermitPool {
    permits: Arc<Semaphore>,
    /// When a permit was last acquired or released.
    last_used: Arc<AtomicU64>,
}

impl PermitPool {
    fn new(permits: usize) -> PermitPool {
        PermitPool { permits: Arc::new(Semaphore::new(permits)), last_used: Arc::default() }
    }

    /// Waits for a permit. Returns `None` once all permits have been held for longer than the query timeout `time`.
    async fn acquire(&self, time: Duration) -> Option<OwnedSemaphorePermit> {
        let mut acquiring = pin!(self.permits.clone().acquire_owned());
        loop {
            let last_used = self.last_used.load(Ordering::SeqCst);
            let remaining = Mono(last_used).after(time).since(Env::current().now());
            if let Ok(permit) = timeout(remaining, &mut acquiring).await {
                self.last_used.fetch_max(Env::current().now().0, Ordering::SeqCst);
                return permit.ok();
            }
            let is_stuck = self.last_used.load(Ordering::SeqCst) == last_used;
            if is_stuck {
                return None;
            }
        }
    }
}

/// Runs the query `name` on a dedicated thread, waiting up to the command timeout.
pub(crate) async fn run_query<T: Send + 'static>(
    shared: &Shared,
    name: String,
    query: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let time = shared.cluster.command_time();
    let stuck = |what: String| {
        Error::timed_out(format_args!(
            "{what} have not returned in {time:?} and still hold their threads: restart this process if they are stuck"
        ))
    };
    let pool = &shared.queries.by_name[&name];
    let total = &shared.queries.total;
    let permits = [
        pool.acquire(time).await.ok_or_else(|| stuck(format!("{CALLS_MAX} earlier queries named {name:?}")))?,
        total.acquire(time).await.ok_or_else(|| stuck(format!("{THREADS_MAX} earlier queries")))?,
    ];

    let query_name = name.clone();
    let last_used = [pool.last_used.clone(), total.last_used.clone()];
    let running = unblock("query", move || {
        let reply = guarded("query", &query_name, query);
        for last_used in last_used {
            last_used.fetch_max(Env::current().now().0, Ordering::SeqCst);
        }
        drop(permits);
        reply
    });

    match timeout(time, running).await {
        Ok(Ok(reply)) => reply,
        Ok(Err(_)) => Err(Error::closed()),
        Err(_) => Err(Error::timed_out(format!(
            "the query {name:?} has not returned in {time:?}; see Cluster::command_timeout"
        ))),
    }
}
