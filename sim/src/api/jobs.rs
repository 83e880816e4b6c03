//! [`spawn_blocking`]: blocking work on a simulated thread of the calling host.

use crate::runtime::{host, world};
use aidb::env::Env;
use aidb_engine::internal::JobEvent;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// A simulated replacement for `tokio::task::spawn_blocking`, which it calls outside a simulation.
///
/// `job` runs on a simulated thread, so it dies with its host, and may use [`fs::blocking`](crate::fs::blocking) and
/// the blocking calls of a store. It must not hold a std lock across those, or wait on a std or tokio channel.
///
/// # Panics
/// Panics if it is not called from a task. A panic in `job` fails the test.
pub fn spawn_blocking<F, R>(job: F) -> JoinHandle<R>
where
    F: FnOnce() -> R + Send + 'static,
    R: Send + 'static,
{
    if world::current().is_none() { tokio::task::spawn_blocking(job) } else { tokio::spawn(offload(job)) }
}

/// Starts `job`, which runs to its end even if the returned future is dropped.
pub(super) fn offload<R: Send + 'static>(job: impl FnOnce() -> R + Send + 'static) -> impl Future<Output = R> {
    let (sender, receiver) = oneshot::channel();
    start(Box::new(move || drop(sender.send(job()))));
    async {
        match receiver.await {
            Ok(result) => result,
            // The host has died, and this task is about to be dropped.
            Err(_) => std::future::pending().await,
        }
    }
}

fn start(job: Box<dyn FnOnce() + Send>) {
    let env = host::env();
    let id = (&raw const *job).addr();
    env.observe(&JobEvent::Submitted(id));
    // This fails only while the host is being killed.
    let _ = env.spawn_blocking(Box::new(move || {
        host::env().observe(&JobEvent::Started(id));
        job();
    }));
}
