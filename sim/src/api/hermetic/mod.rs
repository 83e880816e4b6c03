//! Hermetic tests: each run has its own process, in which libc's clocks and entropy follow the seed.
//!
//! Seeding libc is not enough, because tokio derives the order of `select!` from a process-wide counter, and
//! applications have statics of their own. Nor can the test simply fork, since other tests share its process.
//!
//! | file | role |
//! |---|---|
//! | `supervisor.rs` | starts the test binary again with only this test, and relays its output and verdict |
//! | `forks.rs` | forks that supervisor once per run, on all cores |
//! | `child.rs` | executes one run on a new thread, and notices if it hangs |
//! | `addresses.rs` | makes memory addresses repeat |
//! | `death.rs` | saves the faults and trace of a run that hangs or aborts |
//! | `interpose.rs` | defines the libc functions, which consult `sandbox.rs` on a run's thread |
//! | `lockfile.rs` | decides whether idle time may be skipped |
//!
//! **Invariant:** the outcome of a run depends neither on earlier runs nor on the number of cores. **Checked by**
//! `ordinary_code_repeats_in_any_process`.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "manages real processes, outside the world")]

mod lockfile;

use super::test::runner::Search;
use super::test::{Test, test_name};
use std::time::Duration;

cfg_select! {
    all(
        target_os = "linux",
        target_env = "gnu",
        any(target_arch = "x86_64", target_arch = "aarch64"),
        not(target_feature = "crt-static")
    ) => {
        mod addresses;
        mod child;
        mod death;
        mod forks;
        mod interpose;
        mod sandbox;
        mod supervisor;

        const SEARCH: Option<Search> = Some(supervisor::search);
    }
    _ => {
        const SEARCH: Option<Search> = None;
    }
}

/// Set this environment variable to 0 to run hermetic tests as on an unsupported system.
const ENABLED: &str = "SIM_HERMETIC";

impl Test {
    /// Runs each seed in its own process, so that ordinary code repeats exactly.
    ///
    /// `std::time` shows the simulated time, and the seed determines `HashMap` order, random numbers, UUIDs and
    /// `select!`. A run fails if it spins, aborts or exits, if it uses a real socket, thread, subprocess or
    /// `thread::sleep`, or if a host writes a real file. Seeds run on all cores, or on as many as the environment
    /// variable `SIM_JOBS` says, and a few are repeated, with a warning if they diverge. A service test also skips idle
    /// time, and gets long pauses, partitions and downtime.
    ///
    /// `SystemTime` jumps among the other faults, a loop that polls a clock makes it advance, and the machine has four
    /// cores. A crash that a destructor would not survive, such as one that poisons its lock, runs no destructors.
    ///
    /// The test function is started again in a second process, so **the code before the test runs twice, and changes
    /// that a run makes to captured variables or statics are lost.** Count events with [`aidb::sometimes!`] instead.
    ///
    /// This needs Linux with glibc, on x86-64 or AArch64. Elsewhere, or with `SIM_HERMETIC=0`, it only prints a warning.
    pub fn hermetic(mut self) -> Test {
        let is_disabled = std::env::var_os(ENABLED).is_some_and(|value| value == "0");
        self.isolation.is_requested = true;
        self.isolation.no_skipping = *lockfile::NO_SKIPPING;
        self.isolation.search = if is_disabled { None } else { SEARCH };
        if !self.is_hermetic() {
            let cause = if is_disabled { "SIM_HERMETIC is 0" } else { "it needs Linux with glibc" };
            self.warn(&format!(
                "{} is not hermetic, because {cause}: std::time is real, failures may not replay, no random fault is \
                 long, a pause does not stop spawned tasks, and real files, sockets and threads go unnoticed",
                test_name()
            ));
        }
        self
    }

    /// Lets a [hermetic](Self::hermetic) test use real files, sockets and threads, with a warning instead of a failure.
    /// Idle time is then no longer skipped.
    pub fn allow_escapes(mut self) -> Test {
        self.isolation.allows_escapes = true;
        self
    }

    /// Sets how long a [hermetic](Self::hermetic) run may compute or block without letting simulated time advance. The
    /// default is ten seconds, and time spent waiting for a CPU does not count.
    pub fn hang_timeout(mut self, timeout: Duration) -> Test {
        self.isolation.hang_timeout = timeout;
        self
    }
}
