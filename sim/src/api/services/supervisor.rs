//! The lifecycle of a host's process: when it counts as up, and when it is paused, stopped and restarted.
//!
//! The driver calls these functions between steps, and [`Sim`](super::Sim) calls some of them from a task.

use super::state::{self, Node, RestartPolicy, State, Status, now_ns};
use crate::runtime::tasks::JOB_THREAD;
use crate::{Fault, host, roll};
use std::time::Duration;

/// A host whose storage never goes idle counts as up after this long, not counting disk stalls.
const STARTUP_MAX: Duration = Duration::from_secs(3);
/// A host that keeps failing within this time of its start is in a crash loop, which keeps `settle` from returning.
const CRASH_LOOP_MAX: Duration = Duration::from_secs(5);
/// Upper bounds on the supervisor's reaction time, in milliseconds. Each seed picks one.
const REACTION_MS_MAX: [u64; 4] = [10, 50, 200, 1000];
/// How long a process may take to exit after `SIGTERM`. This is the default of Kubernetes.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// How long a store's background threads may take to notice that a full disk has space again.
const DISK_FULL_RECOVERY_MIN: Duration = Duration::from_millis(250);
const DISK_FULL_RECOVERY_MAX: Duration = Duration::from_secs(5);
// Marks that make a passing test print a warning.
const ENDLESS_JOB: &str = "gap: had to kill a host whose blocking job outlasted its main function and grace period";
const IGNORED_SIGTERM: &str = "gap: had to kill a host that was still running 30 seconds after SIGTERM";

pub(super) fn start(node: u8, host: &mut Node) {
    let world = host::world();
    world.begin(node);
    let mut machines = world.machines.borrow_mut();
    machines.get(node).disk_errors_ns = None;
    machines.get(node).has_io_error = false;
    machines.get(node).unfinished_jobs = 0;

    host.status = Status::Starting { deadline_ns: state::after(STARTUP_MAX) };
    host.starts += 1;
    host.is_stop_requested = false;
    host.is_shutdown_delayed = false;
    host.stable_at_ns = state::after((2 * host.failed_after).min(CRASH_LOOP_MAX));
    state::log(node, || if host.starts == 1 { "starts" } else { "restarts" }.to_owned());
}

/// Records that a host's process has ended, and schedules its restart.
pub(super) fn mark_down(node: u8, host: &mut Node, lost_power: bool, downtime_ns: u64) {
    // A fault has cut the exit short.
    if matches!(host.status, Status::Exiting { deadline_ns } if now_ns() < deadline_ns) && has_unfinished_jobs(node) {
        host.exit = None;
    }

    let until_ns = reaction_time(node, host).saturating_add(downtime_ns);
    host.status = Status::Down { until_ns, has_power: !lost_power };
    host.is_restart_delayed = downtime_ns > 0;
    host.restart_at_ns = None;
    host.paused_until_ns = None;
    host.stop_signal = None;

    let was_terminated = host.kill_at_ns.take().is_some();
    match host.exit.take() {
        Some(true) if !was_terminated => host.status = Status::Finished,
        Some(_) => {}
        None => state::log(node, || if lost_power { "loses power" } else { "is killed" }.to_owned()),
    }
}

/// Returns the time at which the supervisor will react to an event that happens now.
fn reaction_time(node: u8, host: &Node) -> u64 {
    let seed = host::world().seed();
    let ms_max = REACTION_MS_MAX[roll(seed, "supervisor", 0) as usize % REACTION_MS_MAX.len()];
    // Backing off keeps a host that can never start from using up the CPU.
    let backoff_ms = (host.starts.saturating_sub(10) * 50).min(2000);
    let ms = backoff_ms + roll(seed, "reaction", host.starts << 8 | u64::from(node)) % ms_max;
    state::after(Duration::from_millis(ms))
}

/// Lets a host whose main function has just returned wait for its blocking jobs, as tokio's runtime does. Returns
/// whether it has any, in which case the caller must drop its tasks.
pub(super) fn begin_exit(state: &mut State, node: u8) -> bool {
    let host = state.node(node);
    if host.exit.is_none() || !host.status.is_running() || host.paused_until_ns.is_some() {
        return false;
    }
    if !has_unfinished_jobs(node) {
        return false;
    }

    host.status = Status::Exiting { deadline_ns: host.kill_at_ns.unwrap_or(state::after(GRACE_PERIOD)) };
    host.restart_at_ns = None;
    state.is_active = true;
    true
}

fn has_unfinished_jobs(node: u8) -> bool {
    host::world().machines.borrow_mut().get(node).unfinished_jobs > 0
}

/// Notices that a running host has come up, has exited, or needs a restart.
pub(super) fn supervise(state: &mut State, node: u8) {
    let world = host::world();
    let now_ns = now_ns();
    let host = state.node(node);
    match host.status {
        Status::Down { .. } | Status::Finished => return,
        Status::Exiting { deadline_ns } if has_unfinished_jobs(node) => {
            if deadline_ns <= now_ns {
                if !host.is_shutdown_delayed {
                    world.core.borrow_mut().coverage_points.insert(ENDLESS_JOB);
                }
                state.crashes.push((node, None));
            }
            return;
        }
        _ if host.exit.is_some() => return state.crashes.push((node, None)),
        Status::Starting { .. } if host.paused_until_ns.is_some() => {
            host.status = Status::Starting { deadline_ns: state::after(STARTUP_MAX) };
        }
        Status::Starting { deadline_ns } if !has_jobs(node) || deadline_ns + stalled_ns() <= now_ns => {
            host.status = Status::Up;
        }
        _ => {}
    }

    let mut machines = world.machines.borrow_mut();
    let has_failed = machines.get(node).has_io_error;
    if has_failed && host.restart_at_ns.is_none() && matches!(host.policy, RestartPolicy::AfterIoError) {
        host.restart_at_ns = Some(reaction_time(node, host));
    }

    if host.restart_at_ns.is_some_and(|at_ns| at_ns <= now_ns) {
        state::log(node, || "needs a restart after a disk error".to_owned());
        state.crashes.push((node, None));
    } else if host.kill_at_ns.is_some_and(|at_ns| at_ns <= now_ns) {
        state::log(node, || format!("has not exited {GRACE_PERIOD:?} after SIGTERM"));
        if !host.is_shutdown_delayed {
            world.core.borrow_mut().coverage_points.insert(IGNORED_SIGTERM);
        }
        state.crashes.push((node, None));
    } else if host.paused_until_ns.take_if(|until_ns| *until_ns <= now_ns).is_some() {
        world.core.borrow_mut().resume_node(node);
        state::log(node, || "resumes".to_owned());
        state.is_active = true;
    }
}

/// Returns when a host will next need the driver's attention, unless one of its tasks or threads runs before that.
pub(super) fn next_action_ns(state: &mut State, node: u8) -> u64 {
    let world = host::world();
    let is_paused = state.is_paused(node);
    let last_step_ns = state.clock.saturating_sub(state.tick).as_nanos() as u64;
    let host = state.node(node);
    let has_failed = matches!(host.policy, RestartPolicy::AfterIoError)
        && world.machines.borrow_mut().get(node).has_io_error
        && host.restart_at_ns.is_none();

    let status_ns = match host.status {
        _ if world.core.borrow().crashed[usize::from(node)].is_some() => 0,
        Status::Down { until_ns, .. } => until_ns,
        Status::Finished => u64::MAX,
        Status::Exiting { deadline_ns } if has_unfinished_jobs(node) => deadline_ns,
        Status::Exiting { .. } => 0,
        _ if has_failed || is_paused != host.frozen_at.is_some() => 0,
        Status::Starting { .. } if host.paused_until_ns.is_some() => u64::MAX,
        Status::Starting { deadline_ns } if has_jobs(node) => deadline_ns + stalled_ns(),
        Status::Starting { .. } => 0,
        Status::Up | Status::Settling => u64::MAX,
    };
    let stable_at_ns = Some(host.stable_at_ns).filter(|at_ns| *at_ns > last_step_ns);
    [host.restart_at_ns, host.kill_at_ns, host.paused_until_ns, stable_at_ns]
        .into_iter()
        .flatten()
        .fold(status_ns, u64::min)
}

pub(super) fn has_jobs(node: u8) -> bool {
    host::world().core.borrow().live_threads().any(|(_, thread)| thread.node == node && thread.name == JOB_THREAD)
}

/// Returns the total length of the disk stalls so far, which bounds how long they can have delayed a host.
fn stalled_ns() -> u64 {
    let world = host::world();
    let core = world.core.borrow();
    core.faults.fired.iter().map(|event| if let Fault::Stall { ns } = event.fault { ns } else { 0 }).sum()
}

/// Freezes a running host's threads. Its tasks and its traffic wait for them.
pub(super) fn pause(node: u8, host: &mut Node, duration: Duration) {
    if host.status.is_running() {
        host::world().core.borrow_mut().pause_node(node);
        host.is_shutdown_delayed = true;
        host.paused_until_ns = host.paused_until_ns.max(Some(state::after(duration)));
        state::log(node, || format!("is paused for {duration:.1?}"));
    }
}

/// Sends `SIGTERM` to a running host, which kills it unless it has a handler.
pub(super) fn terminate(state: &mut State, node: u8) {
    let host = state.node(node);
    if !host.status.is_running() || host.kill_at_ns.is_some() {
        return;
    }
    state::log(node, || "is sent SIGTERM".to_owned());
    host.kill_at_ns = Some(state::after(GRACE_PERIOD));
    host.is_shutdown_delayed = host.paused_until_ns.is_some();
    if host.stop_signal.is_none() {
        state.crashes.push((node, None));
    }
}

/// Lets a pause or a long downtime end at the next step.
pub(super) fn end_long_fault(host: &mut Node) {
    host.paused_until_ns = host.paused_until_ns.and(Some(0));
    if let Status::Down { until_ns, .. } = &mut host.status
        && host.is_restart_delayed
    {
        *until_ns = 0;
    }
}

/// Repairs a host for `settle`, and returns how long it may take to recover through no fault of its own.
pub(super) fn repair(node: u8, host: &mut Node) -> Duration {
    let world = host::world();
    let mut machines = world.machines.borrow_mut();
    let machine = machines.get(node);
    machine.disk_full_until_ns = 0;
    machine.fails_next_sync = false;

    // Wait for any storage calls that are still blocked on a stalled disk.
    if host.status == Status::Up {
        host.status = Status::Starting { deadline_ns: state::after(STARTUP_MAX) };
    }

    let mut recovery = if host.kill_at_ns.is_some() { GRACE_PERIOD } else { Duration::ZERO };
    if let Some((first_ns, last_ns)) = machine.disk_errors_ns
        && !machine.has_io_error
    {
        // A store backs off exponentially, so it recovers quickly from a disk that was full only briefly.
        let backoff = Duration::from_nanos(last_ns - first_ns + stalled_ns());
        let delay = (DISK_FULL_RECOVERY_MIN + backoff).min(DISK_FULL_RECOVERY_MAX);
        host.stable_at_ns = host.stable_at_ns.max(last_ns + delay.as_nanos() as u64);
        recovery += delay;
    }
    if let RestartPolicy::HealthCheck(period, _) = host.policy {
        host.needs_health_check = true;
        recovery = recovery.saturating_add(period.saturating_mul(4));
    }
    recovery
}
