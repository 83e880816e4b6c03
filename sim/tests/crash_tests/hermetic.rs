//! What a hermetic test does to clocks, addresses and the destructors of a crashed process.
#![expect(clippy::disallowed_types, reason = "ordinary application code is the subject")]

use crate::{assert_fails, is_child, run_child};
use aidb::env::yield_point;
use aidb_sim::fs::blocking::{self as fs, File};
use aidb_sim::{FaultConfig, Rate, Simulated, Test};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};
use tokio::time::sleep;

const MS: Duration = Duration::from_millis(1);

fn fault_free() -> Test {
    aidb_sim::test(0..1).faults(|_| FaultConfig::default()).shrink_runs(0).hermetic()
}

fn with_crashes() -> Test {
    let crashes = |_| FaultConfig { crash: Rate::one_in(4), crashes_max: 3, ..FaultConfig::default() };
    aidb_sim::test(0..10).faults(crashes).hermetic()
}

#[test]
fn system_time_goes_back_in_a_blocking_program() {
    assert_fails(&["the clock went back", "faults to 1 in", "the clock jumps back by"], || {
        aidb_sim::test(0..100).hermetic().run(
            |_, (): &()| {
                let before = SystemTime::now();
                assert!(SystemTime::now() >= before, "the clock went back");
                fs::write("file", "")
            },
            |_, ()| Ok(()),
        );
    });
}

#[test]
fn system_time_differs_between_hosts_but_never_jumps_on_a_client() {
    assert_fails(&["the hosts disagree", "faults to 1 in", "at SystemTime reading 0"], || {
        aidb_sim::test(0..100).quiet().hermetic().services(|sim| {
            let offsets = Rc::new(RefCell::new(Vec::new()));
            for host in ["a", "b"] {
                let offsets = Rc::clone(&offsets);
                sim.host(host, move |_| {
                    offsets.borrow_mut().push(SystemTime::now() - aidb_sim::turmoil::sim_elapsed().unwrap_or_default());
                    async { Ok(aidb_sim::fs::write("file", "").await?) }
                });
            }
            sim.client("user", async move {
                let start = SystemTime::now();
                assert!((0..100).all(|_| SystemTime::now() == start), "the clock of a client jumped");
                let offsets = offsets.borrow();
                assert!(offsets[0].max(offsets[1]) < offsets[0].min(offsets[1]) + 500 * MS, "the hosts disagree");
                Ok(())
            });
        });
    });
}

fn poll_clocks() {
    for wait in [MS, 300 * MS] {
        let start = Instant::now();
        while start.elapsed() < wait {}
        assert!(start.elapsed() < wait + MS);
    }
    let date = SystemTime::now();
    while date.elapsed().unwrap() < MS {}
}

#[test]
fn a_clock_that_is_polled_advances() {
    fault_free().services(|sim| {
        poll_clocks();
        sim.host("api", async |_| {
            poll_clocks();
            let start = Instant::now();
            sleep(20 * MS).await;
            assert_eq!(start.elapsed(), 20 * MS, "the clock must not wait for simulated time to catch up");
            aidb_sim::spawn_blocking(poll_clocks).await?;
            aidb::sometimes!(true, "done");
            Ok(aidb_sim::fs::write("file", "").await?)
        });
        sim.client("user", async {
            sleep(200 * MS).await;
            Ok(())
        });
    });
}

#[test]
fn addresses_and_the_number_of_cores_repeat() {
    if is_child() {
        return aidb_sim::test(0..12).faults(|_| FaultConfig::default()).hermetic().run(
            |env, (): &()| {
                let local = 0u8;
                let (small, large) = (Box::new(0u8), vec![0u8; 1 << 20]);
                let addresses = [&raw const local, &raw const *small, large.as_ptr(), is_child as *const u8];
                let cores = std::thread::available_parallelism()?;
                io::stderr().write_all(format!("sample {} {addresses:?} {cores}\n", env.rand_u64()).as_bytes())?;
                fs::write("file", "")
            },
            |_, ()| Ok(()),
        );
    }

    let samples = |jobs| {
        let output = run_child(&[("SIM_JOBS", jobs)]);
        output.lines().filter(|line| line.starts_with("sample")).map(str::to_owned).collect::<BTreeSet<String>>()
    };
    let serial = samples("1");
    assert!(serial.len() == 12 && serial.iter().all(|sample| sample.ends_with(" 4")), "{serial:#?}");
    // A container may forbid this.
    if std::process::Command::new("setarch").args(["-R", "true"]).status().is_ok_and(|status| status.success()) {
        assert_eq!(serial, samples("5"));
    }
}

#[test]
fn fault_pairs_run_while_later_seeds_are_in_flight() {
    if is_child() {
        let test = aidb_sim::test(0..6).faults(|_| FaultConfig::default()).hermetic().fault_pairs();
        return test.run(|_, (): &()| fs::write("file", "data"), |_, ()| Ok(()));
    }
    let output = run_child(&[("SIM_JOBS", "6")]);
    assert!(output.contains("6 seeds passed in"), "{output}");
}

/// Holds a std lock while it writes, and takes it again in its destructor.
struct Store(Arc<Mutex<File>>);

impl Store {
    fn fill(&self) -> io::Result<()> {
        for _ in 0..10 {
            self.0.lock().unwrap().write_all(b"entry")?;
        }
        Ok(())
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        drop(self.0.lock().unwrap());
    }
}

#[test]
fn a_destructor_does_not_see_a_lock_that_a_crash_has_poisoned() {
    with_crashes().must_reach("a restart").run(
        |_, has_started: &Cell<bool>| {
            aidb::sometimes!(has_started.replace(true), "a restart");
            Store(Arc::new(Mutex::new(File::create("log")?))).fill()
        },
        |_, _| Ok(()),
    );
}

#[test]
fn a_destructor_does_not_wait_for_a_killed_thread() {
    aidb_sim::test(0..2)
        .faults(|_| FaultConfig { crash: Rate::one_in(4), crashes_max: 1, ..FaultConfig::default() })
        .hermetic()
        .hang_timeout(80 * MS)
        .run(
            |env, (): &()| {
                let store = Store(Arc::new(Mutex::new(File::create("log")?)));
                let shared = Store(Arc::clone(&store.0));
                env.spawn_local("writer", move || drop(shared.fill())).join();
                yield_point();
                Ok::<_, io::Error>(())
            },
            |_, ()| Ok(()),
        );
}

#[test]
fn a_dropped_task_does_not_see_a_lock_that_a_crash_has_poisoned() {
    with_crashes().quiet().services(|sim| {
        sim.host("api", async |_| {
            let store = Store(Arc::new(Mutex::new(aidb_sim::spawn_blocking(|| File::create("log")).await??)));
            let file = Arc::clone(&store.0);
            aidb_sim::spawn_blocking(move || file.lock().unwrap().write_all(b"entry")).await??;
            std::future::pending().await
        });
        sim.client("user", async move {
            sim.settle().await;
            Ok(())
        });
    });
}

#[test]
fn a_poisoned_lock_in_the_test_state_is_explained() {
    assert_fails(&["PoisonError", "A simulated crash unwinds"], || {
        with_crashes().run(|_, lock: &Mutex<()>| (lock.lock().unwrap(), fs::write("file", "data")).1, |_, _| Ok(()));
    });
}

#[test]
fn a_test_that_is_not_hermetic_warns_of_real_files() {
    if is_child() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("count");
        let program = move |_: &_, (): &()| fs::write("simulated", "").and(std::fs::write(&path, "real"));
        return aidb_sim::test(0..2).run(program, |_, ()| Ok(()));
    }
    let output = run_child(&[]);
    assert!(output.contains("changes real files") && output.contains("2 seeds passed"), "{output}");
}

/// Defines what AddressSanitizer would, to see that the wrapper calls it instead of glibc.
#[test]
#[expect(unsafe_code, reason = "stands in for a sanitizer")]
fn a_sanitizer_keeps_its_own_libc_functions() {
    #[unsafe(no_mangle)]
    extern "C" fn __interceptor_symlink(_: *const u8, _: *const u8) -> i32 {
        0
    }

    let dir = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("target", dir.path().join("missing/link")).unwrap();
}
