//! When hosts are restarted: full disks, health checks and `SIGTERM`.

use crate::{ADD, READ, SECOND, assert_fails, blocking, call, counter, execute, fault_free, quiet_test};
use aidb::env::Env;
use aidb::{DB, MapDef};
use aidb_sim::net::TcpListener;
use aidb_sim::signal::unix::{SignalKind, signal};
use aidb_sim::test_scale::scaled;
use aidb_sim::{FaultConfig, Rate, SimResult, Simulated};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep};

const NOTES: MapDef<u8, Vec<u8>> = MapDef::new("notes");
const REJECTED: u8 = 0;

/// Stores a note of `1 << request` bytes, and replies with its process number. It never exits after an error.
async fn notes(env: Env) -> SimResult {
    let db = DB::builder("/data").open_async_in(env.clone()).await?;
    let notes = db.map(NOTES).await?;
    let listener = TcpListener::bind("0.0.0.0:80").await?;
    loop {
        let (mut stream, _) = listener.accept().await?;
        let request = stream.read_u8().await?;
        let stored = notes.put(&request, &vec![0; 1 << request]).await;
        stream.write_u8(stored.map_or(REJECTED, |()| env.incarnation() as u8)).await?;
    }
}

#[test]
fn a_host_outlives_a_full_disk() {
    fault_free().services(|sim| {
        sim.host("notes", notes);
        sim.client("user", async move {
            let process = call("notes", 0).await?;
            for size in [0, 10, 17] {
                sim.fill_disk("notes", SECOND);
                assert_eq!(call("notes", size).await?, REJECTED);
                sleep(SECOND).await;
                assert_eq!(call("notes", size).await?, process);
            }
            Ok(())
        });
    });
}

#[test]
fn a_store_accepts_writes_after_random_full_disks() {
    let faults = |seed: u64| FaultConfig {
        no_space: Rate::one_in(25),
        no_space_ios_max: 5,
        copy_on_write: seed.is_multiple_of(2),
        ..FaultConfig::default()
    };
    quiet_test(0..scaled(4, 150)).faults(faults).services(|sim| {
        sim.host("notes", notes);
        sim.client("user", async move {
            for _ in 0..10 {
                let _ = call("notes", sim.random(0..18) as u8).await;
            }
            sim.settle().await;
            assert_ne!(call("notes", 10).await?, REJECTED);
            Ok(())
        });
    });
}

#[test]
fn a_stuck_host_needs_a_health_check_that_notices() {
    let run = |configure: fn(aidb_sim::Sim)| {
        fault_free().shrink_runs(0).services(|sim| {
            sim.host("notes", notes);
            configure(sim);
            sim.client("user", async move {
                sim.fail_next_sync("notes");
                assert_eq!(call("notes", 0).await?, REJECTED);
                sim.settle().await;
                assert_ne!(call("notes", 0).await?, REJECTED, "it is stuck");
                Ok(())
            });
        });
    };
    assert_fails(&["it is stuck"], || run(|sim| sim.restart_only_on_exit("notes")));
    assert_fails(&["it is stuck"], || run(|sim| sim.health_check("notes", 10 * SECOND, async || true)));
    run(|sim| {
        sim.health_check("notes", 10 * SECOND, async || call("notes", 0).await.is_ok_and(|reply| reply != REJECTED))
    });
}

/// Runs the counter, and adds to it when it is asked to stop.
async fn graceful(env: Env) -> SimResult {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        biased;
        _ = terminate.recv() => Ok(blocking(&env, |env| execute(&env, ADD)).await.map(drop)?),
        result = counter(env.clone()) => result,
    }
}

#[test]
fn sigterm_restarts_a_host_within_the_grace_period() {
    fault_free().hermetic().services(|sim| {
        sim.host("graceful", graceful);
        sim.host("abrupt", counter);
        sim.host("stubborn", async |env| {
            tokio::spawn(aidb_sim::signal::ctrl_c());
            counter(env).await
        });
        sim.client("user", async move {
            for (host, count, seconds) in [("graceful", 1, 0..2), ("abrupt", 0, 0..2), ("stubborn", 0, 30..33)] {
                let start = Instant::now();
                sim.terminate(host).await;
                assert!(seconds.contains(&start.elapsed().as_secs()), "{host} took {:?}", start.elapsed());
                assert_eq!(call(host, READ).await?, count);
            }
            Ok(())
        });
    });
}

#[test]
fn sigterm_is_sent_at_random() {
    let test = quiet_test(0..100).faults(|_| FaultConfig { crash: Rate(1), ..FaultConfig::default() });
    assert_fails(&["faults to 1 in", "api: SIGTERM after busy step"], || {
        test.services(|sim| {
            sim.host("api", graceful);
            sim.client("user", async {
                for _ in 0..10 {
                    assert_eq!(call("api", READ).await.unwrap_or(0), 0);
                }
                Ok(())
            });
        });
    });
}

#[test]
#[cfg(not(tokio_unstable))]
fn an_allowed_panic_ends_a_task_or_restarts_the_host() {
    fault_free().services(|sim| {
        sim.host("api", async |env| {
            let db = aidb::DB::builder("/data").open_async_in(env.clone()).await?;
            let snapshot = db.snapshot().await?;
            let task = tokio::spawn(async move {
                let _snapshot = snapshot;
                panic!("in a task")
            });
            assert!(task.await.unwrap_err().is_panic());
            assert!(aidb_sim::spawn_blocking(|| panic!("in a job")).await.unwrap_err().is_panic());
            db.close().await?;
            assert!(blocking(&env, |env| execute(&env, ADD)).await? > 1, "in main");
            counter(env).await
        });
        sim.allow_panics("api");
        sim.client("user", async move {
            sim.settle().await;
            assert_eq!(call("api", READ).await?, 2);
            Ok(())
        });
    });
}

#[test]
fn allowing_panics_does_not_hide_a_refused_call() {
    assert_fails(&["a task called `block_on`"], || {
        fault_free().services(|sim| {
            sim.host("api", |env| {
                tokio::spawn(async { aidb_sim::block_on(async {}) });
                counter(env)
            });
            sim.allow_panics("api");
            sim.client("user", async { Ok(()) });
        });
    });
}
