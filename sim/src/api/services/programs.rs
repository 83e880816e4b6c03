//! The futures that turmoil runs: wrappers around the main functions of hosts and clients, and health checks.

use super::probes::watch_local_tasks;
use super::state::{self, HealthCheck, Main, Phase, RestartPolicy, Status, with_state};
use super::{SimResult, idle};
use crate::host;
use aidb_engine::base::panics::message;
use aidb_env::Env;
use std::error::Error;
use std::future::poll_fn;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

/// Returns the main task of a host's new process. Must be called in its runtime, outside a step.
pub(super) fn start_host(node: u8, main: Rc<dyn Fn(Env) -> Main>) -> impl Future<Output = SimResult> {
    // A new runtime's clock starts at zero, but the host's clock must not go back.
    idle::advance_clock(with_state(|state| state.clock));
    watch_local_tasks(run_host(node, main))
}

fn register_runtime(node: u8) {
    with_state(|state| state.node(node).runtime = Some(Handle::current()));
}

async fn run_host(node: u8, main: Rc<dyn Fn(Env) -> Main>) -> SimResult {
    register_runtime(node);
    #[cfg(tokio_unstable)]
    tokio::spawn(detect_blocking_pool());
    if let RestartPolicy::HealthCheck(period, check) = with_state(|state| state.node(node).policy.clone()) {
        tokio::task::spawn_local(check_health(node, period, check));
    }

    let started = Instant::now();
    let error = run_main(node, main(host::env())).await.err().map(|error| describe_error(&*error));
    let uptime = started.elapsed();
    state::log(node, || error.as_ref().map_or("exits".to_owned(), |error| format!("exits with an error: {error}")));
    with_state(|state| {
        let host = state.node(node);
        host.exit = Some(error.is_none());
        host.failed_after = if error.is_some() { uptime } else { Duration::ZERO };
        host.last_error = error;
    });
    // Never return, because turmoil drops a host's other tasks only if its main task is still running.
    std::future::pending().await
}

/// Turmoil drops a main future outside its runtime, where a destructor that spawns a task would panic.
struct DroppedInRuntime(Main, Handle);

impl Drop for DroppedInRuntime {
    fn drop(&mut self) {
        let _context = self.1.enter();
        self.0 = Box::pin(std::future::pending());
    }
}

/// Polls `main` whenever its node is not paused.
async fn run_main(node: u8, main: Main) -> SimResult {
    let mut main = DroppedInRuntime(main, Handle::current());
    loop {
        let until_paused = poll_fn(|context| {
            if with_state(|state| state.is_paused(node)) {
                return Poll::Ready(None);
            }
            with_state(|state| state.is_active = true);
            // The panic hook has already failed the test, unless the host may panic.
            let polled = catch_unwind(AssertUnwindSafe(|| main.0.as_mut().poll(context)));
            match polled {
                Ok(poll) => poll.map(Some),
                Err(panic) if state::allows_panics(node) => Poll::Ready(Some(Err(message(&*panic).into()))),
                Err(panic) => resume_unwind(panic),
            }
        });
        if let Some(result) = until_paused.await {
            return result;
        }
        state::wait_until(move |state| !state.is_paused(node)).await;
    }
}

/// Has the host killed as soon as a health check fails.
async fn check_health(node: u8, period: Duration, check: HealthCheck) {
    state::wait_until(move |state| state.node(node).status == Status::Up).await;
    loop {
        sleep(period).await;
        let is_awaited = with_state(|state| state.node(node).needs_health_check);
        if timeout(period, check()).await != Ok(true) {
            break;
        }
        with_state(|state| state.node(node).needs_health_check &= !is_awaited);
    }

    with_state(|state| {
        // A host that is shutting down keeps its grace period.
        if state.node(node).kill_at_ns.is_none() {
            state::log(node, || "fails its health check".to_owned());
            state.node(node).last_error = Some("a failed health check".to_owned());
            state.crashes.push((node, None));
        }
    });
}

/// Reports the use of tokio's blocking pool, which tokio reveals only in its unstable metrics.
#[cfg(tokio_unstable)]
async fn detect_blocking_pool() {
    let metrics = Handle::current().metrics();
    state::wait_until(move |_| metrics.num_blocking_threads() > 0).await;
    crate::api::test::note_escape(|| "used tokio's blocking pool (spawn_blocking or tokio::fs)".to_owned());
}

pub(super) async fn run_client(node: u8, main: Main) -> SimResult {
    register_runtime(node);
    state::wait_until(|state| state.phase >= Phase::Running).await;
    if let Err(error) = run_main(node, main).await {
        let error = describe_error(&*error);
        let (name, phase) = with_state(|state| (state.node(node).name.clone(), state.phase));
        let hint = "\n  Any request can fail until `sim.settle()` returns, so retry it or tolerate the error.";
        let hint = if phase == Phase::Settled { "" } else { hint };
        host::world().violate("client", format!("{name} returned an error: {error}{hint}"));
    }
    with_state(|state| state.node(node).status = Status::Finished);
    Ok(())
}

/// Adds the cause to turmoil's socket errors, whose message is only an address.
fn describe_error(error: &(dyn Error + 'static)) -> String {
    match error.downcast_ref::<io::Error>().map(io::Error::kind) {
        Some(kind @ (io::ErrorKind::ConnectionRefused | io::ErrorKind::AddrInUse)) => format!("{kind}: {error}"),
        _ => error.to_string(),
    }
}
