//! [`spawn_blocking`]: blocking work on a simulated thread of the calling host.

use super::services::allows_panics;
use crate::Simulated;
use crate::runtime::tasks::BLOCKING_CALL;
use crate::runtime::{host, world};
use aidb_engine::base::panics::message;
use aidb_engine::blocking::JobEvent;
use aidb_env::hooks;
use std::panic::resume_unwind;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// A simulated replacement for `tokio::task::spawn_blocking`, which it calls outside a simulation.
///
/// `job` runs on a simulated thread, so it dies with its host, and may use [`fs::blocking`](crate::fs::blocking) and
/// the blocking calls of a store. It must not hold a std lock across those, and needs [`block_on`] to wait for a task.
///
/// As with tokio, a process whose main function has returned waits for its jobs. It is killed after 30 seconds.
/// Aborting the handle does not stop the job either, but unlike with tokio, the handle then reports a cancellation.
///
/// # Panics
/// Panics if it is not called from a task. A panic in `job` fails the test, unless the host
/// [may panic](crate::Sim::allow_panics).
pub fn spawn_blocking<F, R>(job: F) -> JoinHandle<R>
where
    F: FnOnce() -> R + Send + 'static,
    R: Send + 'static,
{
    let Some(world) = world::current() else { return tokio::task::spawn_blocking(job) };
    let may_panic = world.tasks.node().is_some_and(allows_panics);
    let result = offload(move || if may_panic { world::catch_panic(job).map_err(check_panic) } else { Ok(job()) });
    tokio::spawn(async { result.await.unwrap_or_else(|text| panic!("{text}")) })
}

/// Returns the message of a job's panic, or keeps unwinding if the simulator has caused it.
fn check_panic(panic: Box<dyn std::any::Any + Send>) -> String {
    if host::world().killing() {
        resume_unwind(panic);
    }
    let text = message(&*panic);
    assert!(!text.contains(world::NO_RUNTIME), "{text}");
    text.to_owned()
}

/// Waits for `future` in a [`spawn_blocking`] job, while the rest of the simulation keeps running.
///
/// Use it instead of tokio's blocking calls: `block_on(receiver.recv())` replaces `receiver.blocking_recv()`. A future
/// that uses timers or sockets needs a task, as in `block_on(handle.spawn(future))`. Outside a simulation, this calls
/// `Handle::block_on`.
///
/// # Panics
/// Panics if it is called from a task.
pub fn block_on<F: Future>(future: F) -> F::Output {
    match world::caller() {
        world::Caller::Outside => tokio::runtime::Handle::current().block_on(future),
        world::Caller::Task(_) => panic!("a task called `block_on`, {BLOCKING_CALL}: await the future instead"),
        _ => host::block_on(future),
    }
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
    hooks::observe(&JobEvent::Submitted(id));
    let node = env.process().node;
    host::world().machines.borrow_mut().get(node).unfinished_jobs += 1;
    // This fails only while the host is being killed.
    let _ = env.spawn_blocking(Box::new(move || {
        hooks::observe(&JobEvent::Started(id));
        job();
        host::world().machines.borrow_mut().get(node).unfinished_jobs -= 1;
    }));
}
