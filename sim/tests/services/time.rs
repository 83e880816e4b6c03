//! Long workloads: idle time, long faults, and where the faults land.

use crate::{
    ADD, READ, SECOND, assert_fails, blocking, call, counter, execute, fault_free, quiet_test, run_child, with_counter,
};
use aidb::env::Env;
use aidb_sim::{FaultConfig, Rate, Sim};
use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc::unbounded_channel;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout};

fn one_fault_free_seed() -> aidb_sim::Test {
    quiet_test(0..1).faults(|_| FaultConfig::default())
}

#[test]
fn an_idle_hour_takes_few_steps() {
    with_counter(one_fault_free_seed().hermetic(), async |sim| {
        sim.crash("api").await;
        tokio::spawn(tokio::task::yield_now());
        sleep(3600 * SECOND).await;
        timeout(SECOND / 20, call("api", READ)).await??;
        assert!(aidb_sim::turmoil::elapsed() >= 3600 * SECOND);

        // A runtime parks twice in each step, and an hour has 720,000 steps.
        let parks = Handle::current().metrics().worker_park_count(0);
        assert!(parks < 200, "{parks} parks");
        Ok(())
    });
}

#[test]
fn a_direct_turmoil_dependency_sees_all_time() {
    const LOCKFILE: &str = r#"
        [[package]]
        name = "service"
        dependencies = [
         "aidb-sim",
         "transport",
        ]

        [[package]]
        name = "transport"
        dependencies = [
         "turmoil 0.7.2",
        ]"#;

    if std::env::var_os("HAS_TURMOIL").is_some() {
        return with_counter(one_fault_free_seed().hermetic(), async |_| {
            let start = turmoil::elapsed();
            sleep(3 * SECOND).await;
            assert_eq!(turmoil::elapsed(), start + 3 * SECOND);
            Ok(())
        });
    }

    let package = tempfile::tempdir().unwrap();
    std::fs::write(package.path().join("Cargo.lock"), LOCKFILE).unwrap();
    let variables = [("HAS_TURMOIL", "1"), ("CARGO_MANIFEST_DIR", package.path().to_str().unwrap())];
    let text = run_child("time::a_direct_turmoil_dependency_sees_all_time", &variables);
    assert!(text.contains("use aidb_sim::turmoil instead"), "{text}");
}

/// Sleeps for random times below `2^bits` ms. Many of them end together with a step, or follow a yield.
async fn check_timers(sim: Sim, env: Env, bits: u64) {
    let origin = (Instant::now(), env.now(), aidb_sim::turmoil::elapsed());
    for _ in 0..60 {
        let duration = Duration::from_millis(sim.random(0..1 << sim.random(1..bits)));
        for duration in [duration, SECOND / 200, SECOND / 200] {
            let start = Instant::now();
            if sim.random(0..2) == 0 {
                tokio::task::yield_now().await;
            }
            sleep(duration).await;
            assert_eq!(start.elapsed(), duration);
            assert_eq!(origin.2 + origin.0.elapsed(), aidb_sim::turmoil::elapsed());
            assert!(origin.0.elapsed().abs_diff(env.now().since(origin.1)) <= SECOND / 100);
        }
    }
}

#[test]
fn timers_are_exact() {
    for (test, bits) in [(fault_free().hermetic(), 20), (one_fault_free_seed(), 9)] {
        test.services(|sim| {
            let (done, mut finished) = unbounded_channel();
            for host in ["a", "b"] {
                let done = done.clone();
                sim.host(host, move |env| {
                    let done = done.clone();
                    // The driver cannot see these tasks being polled.
                    let spawned = tokio::spawn(check_timers(sim, env.clone(), bits));
                    let local = spawn_local(check_timers(sim, env.clone(), bits));
                    tokio::spawn(async move { done.send(spawned.await.and(local.await)) });
                    counter(env)
                });
            }
            sim.client("user", async move {
                sim.crash("a").await;
                for _ in 0..2 {
                    finished.recv().await.ok_or("the hosts are gone")??;
                }
                Ok(())
            });
        });
    }
}

#[test]
fn a_timer_that_fires_with_every_step_is_not_skipped() {
    with_counter(one_fault_free_seed().hermetic(), async |_| {
        // Between steps, this task is always in the run queue and has no timer.
        let ticker = tokio::spawn(async {
            let start = Instant::now();
            for _ in 0..20 {
                sleep(SECOND / 200).await;
            }
            start.elapsed()
        });
        assert_eq!(ticker.await?, SECOND / 10);
        Ok(())
    });
}

#[test]
#[allow(clippy::disallowed_types, reason = "a task cannot take a simulated lock")]
fn a_job_shares_the_clock_and_timers_of_its_runtime() {
    with_counter(one_fault_free_seed().hermetic(), async |_| {
        for length in [SECOND / 10, 7 * SECOND, 100 * SECOND] {
            let start = Instant::now();
            let timer = Arc::new(std::sync::Mutex::new(Box::pin(sleep(10 * length))));
            let shared = timer.clone();
            let runtime = Handle::current();
            let job = aidb_sim::spawn_blocking(move || {
                aidb_sim::host::env().sleep(length);
                let context = runtime.enter();
                shared.lock().unwrap().as_mut().reset(Instant::now() + length);
                drop(context);
                aidb_sim::host::env().sleep(3 * length);
            });
            poll_fn(|context| timer.lock().unwrap().as_mut().poll(context)).await;
            assert!(start.elapsed().abs_diff(2 * length) <= SECOND / 100, "{:?}", start.elapsed());
            job.await?;
        }
        Ok(())
    });
}

#[test]
fn wakeups_from_outside_end_idle_time() {
    async fn takes(expected: Duration, steps_max: u32, work: impl Future) {
        let start = Instant::now();
        work.await;
        assert!(start.elapsed().abs_diff(expected) <= SECOND / 200 * steps_max, "{:?}", start.elapsed());
    }

    one_fault_free_seed().hermetic().services(|sim| {
        sim.set_timeout(3600 * SECOND);
        let (sender, mut hosts) = unbounded_channel();
        sim.host("api", move |env| {
            sender.send((env.clone(), Handle::current())).unwrap();
            counter(env)
        });
        let checks = async move {
            let (env, runtime) = hosts.recv().await.unwrap();
            for length in [SECOND / 10, 7 * SECOND, 1000 * SECOND] {
                takes(length, 1, blocking(&env, move |env| env.sleep(length))).await;
                takes(length, 2, runtime.spawn(async move { sleep(length).await })).await;
                let job_env = env.clone();
                takes(length, 2, runtime.spawn(async move { blocking(&job_env, move |env| env.sleep(length)).await }))
                    .await;
                let timer = sleep(2 * length);
                let start_timer_late = move |env: Env| {
                    env.sleep(length);
                    aidb_sim::block_on(timer);
                };
                takes(2 * length, 2, blocking(&env, start_timer_late)).await;
                sim.partition("api", "user", length);
                takes(length, 6, call("api", READ)).await;
                sim.pause("api", length);
                takes(length, 6, call("api", READ)).await;
            }
        };
        sim.client("user", async { Ok(spawn_local(checks).await?) });
    });
}

#[test]
fn only_a_hermetic_test_is_paused() {
    let pauses = |_| FaultConfig { stall: Rate(1), pause_ns_max: 120_000_000_000, ..FaultConfig::default() };
    with_counter(quiet_test(0..20).faults(pauses), async |_| {
        for _ in 0..10 {
            timeout(SECOND / 20, call("api", ADD)).await??;
        }
        Ok(())
    });
    assert_fails(&["`sim.pause` cannot stop spawned tasks", "call `.hermetic()`"], || {
        with_counter(one_fault_free_seed(), async |sim| {
            sim.pause("api", SECOND);
            Ok(())
        });
    });
}

#[test]
fn a_pause_freezes_storage_traffic_and_the_main_task() {
    fault_free().hermetic().services(|sim| {
        sim.host("api", move |env| async move {
            let job_env = env.clone();
            let start = Instant::now();
            sim.pause("api", SECOND);
            let job = tokio::spawn(async move { blocking(&job_env, |env| env.now()).await });
            sleep(SECOND / 10).await;
            assert!(start.elapsed() >= SECOND && Duration::from_nanos(job.await?.0) >= SECOND);
            counter(env).await
        });
        sim.client("user", async move {
            sim.pause("api", Duration::MAX);
            assert!(timeout(SECOND, call("api", READ)).await.is_err());
            sim.settle().await;
            assert_eq!(call("api", ADD).await?, 1);
            Ok(())
        });
    });
}

#[test]
fn a_hermetic_pause_stops_spawned_tasks() {
    one_fault_free_seed().hermetic().services(|sim| {
        let (sender, mut ticks) = unbounded_channel();
        sim.host("api", move |env| {
            let sender = sender.clone();
            tokio::spawn(async move {
                while sender.send(Instant::now()).is_ok() {
                    sleep(SECOND / 1000).await;
                }
            });
            counter(env)
        });
        sim.client("user", async move {
            for (length, crashes) in [(SECOND / 10, false), (SECOND, true), (100 * SECOND, false)] {
                sim.pause("api", length);
                sleep(SECOND / 50).await;
                while ticks.try_recv().is_ok() {}
                sleep(length / 2).await;
                assert!(ticks.is_empty(), "a task ran during the pause");
                if crashes {
                    sim.crash("api").await;
                }

                let tick = ticks.recv().await.ok_or("the host is gone")?;
                assert!(tick.elapsed().max(tick - Instant::now()) <= SECOND / 20, "the clock has not caught up");
                call("api", ADD).await?;
            }
            Ok(())
        });
    });
}

#[test]
fn pauses_and_downtime_can_outlast_a_lease() {
    let long = FaultConfig { pause_ns_max: 120_000_000_000, ..FaultConfig::default() };
    let kinds = [
        ("api: pause of", FaultConfig { stall: Rate(1), ..long.clone() }),
        ("is delayed by", FaultConfig { crash: Rate::one_in(5), crashes_max: 9, ..long }),
    ];
    for (fault, config) in kinds {
        assert_fails(&["the lease expired", fault], || {
            with_counter(quiet_test(0..300).hermetic().shrink_runs(0).faults(move |_| config.clone()), async |_| {
                for _ in 0..10 {
                    assert!(timeout(30 * SECOND, call("api", ADD)).await.is_ok(), "the lease expired");
                }
                Ok(())
            });
        });
    }
}

#[test]
fn crashes_reach_the_end_of_a_long_workload() {
    assert_fails(&["interrupted after an hour"], || {
        quiet_test(0..30).shrink_runs(0).services(|sim| {
            sim.set_tick(30 * SECOND);
            sim.set_timeout(20_000 * SECOND);
            let writes = Rc::new(Cell::new(0));
            sim.host("job", move |env| {
                let writes = writes.clone();
                async move {
                    assert!(writes.get() < 200, "interrupted after an hour");
                    sleep(SECOND).await;
                    loop {
                        blocking(&env, |env| execute(&env, ADD)).await?;
                        writes.set(writes.get() + 1);
                    }
                }
            });
            sim.client("user", async {
                sleep(12_000 * SECOND).await;
                Ok(())
            });
        });
    });
}

#[test]
fn most_restarts_come_after_the_first_request() {
    let restarts = Rc::new([Cell::new(0), Cell::new(0)]);
    quiet_test(0..20).services(|sim| {
        let has_begun = Rc::new(Cell::new(false));
        let (phase, restarts) = (has_begun.clone(), restarts.clone());
        let is_restart = Cell::new(false);
        sim.host("api", move |env| {
            restarts[usize::from(phase.get())].update(|count| count + u32::from(is_restart.replace(true)));
            async {
                let _db = aidb::DB::builder("/data").open_async_in(env.clone()).await?;
                counter(env).await
            }
        });
        sim.client("user", async move {
            has_begun.set(true);
            for _ in 0..10 {
                let _ = call("api", ADD).await;
            }
            Ok(())
        });
    });
    assert!(restarts[1].get() > restarts[0].get(), "{restarts:?}");
}
