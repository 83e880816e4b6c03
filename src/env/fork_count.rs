//! [`forks`]: tells a forked child from its parent, cheaply enough for every get and put.

use crate::{hooks, simulation, system};
use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};

/// 0 until the fork handler is registered, and then 1. A child inherits the value and increments it.
static FORKS: AtomicU64 = AtomicU64::new(0);

/// Returns a number that differs between a forked child and its parent. Handles made before the fork belong to the
/// parent, whose threads do not run in the child.
///
/// A simulated process never forks, and a test can pretend to by setting the limit `env.forks`.
#[inline]
pub fn forks() -> u64 {
    if simulation::is_running() {
        return 0;
    }
    match FORKS.load(Ordering::Relaxed) {
        0 => start_counting(),
        count => hooks::limit("env.forks", count),
    }
}

#[cold]
fn start_counting() -> u64 {
    extern "C" fn forked() {
        FORKS.fetch_add(1, Ordering::Relaxed);
    }

    static REGISTERED: Once = Once::new();
    REGISTERED.call_once(|| {
        system::on_fork(forked);
        FORKS.fetch_add(1, Ordering::Relaxed);
    });
    forks()
}
