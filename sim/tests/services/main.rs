//! Tests the runtime behind `Test::services`: its faults, its reports, and its explanations for common mistakes.
#![expect(clippy::disallowed_methods, reason = "reads reports from the real disk")]

#[cfg(all(feature = "replicated-map", target_os = "linux"))]
mod replicated;
mod supervisor;
mod tcp;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod time;

use aidb::env::{Env, OpenMode, SyncKind};
use aidb::{DB, Options};
use aidb_sim::turmoil::net::{TcpListener, TcpStream, UdpSocket};
use aidb_sim::{FaultConfig, Rate, Sim, SimResult, Test};
use std::cell::Cell;
use std::io;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

// Request codes for the counter service.
const READ: u8 = 0;
const ADD: u8 = 1;
const ADD_UNSYNCED: u8 = 2;

/// Many of these tests use turmoil's own streams or are not hermetic, because that has to keep working too.
fn quiet_test(seeds: Range<u64>) -> Test {
    aidb_sim::test(seeds).quiet()
}

fn fault_free() -> Test {
    quiet_test(0..2).faults(|_| FaultConfig::default())
}

#[track_caller]
fn assert_fails(expected: &[&str], test: impl FnOnce()) -> String {
    let panic = catch_unwind(AssertUnwindSafe(test)).expect_err("the test passed");
    let report =
        panic.downcast::<String>().map_or_else(|text| text.downcast::<&str>().unwrap().to_string(), |text| *text);
    assert!(expected.iter().all(|text| report.contains(text)), "expected {expected:?} in:\n{report}");
    report
}

/// Runs one of this file's tests in a child process, and returns its standard error.
fn run_child(test: &str, variables: &[(&str, &str)]) -> String {
    let mut command = Command::new(std::env::current_exe().unwrap());
    let output = command.args(["--exact", test, "--nocapture"]).envs(variables.iter().copied()).output().unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{text}");
    text
}

async fn blocking<T: Send + 'static>(env: &Env, job: impl FnOnce(Env) -> T + Send + 'static) -> T {
    let (reply, result) = tokio::sync::oneshot::channel();
    let job_env = env.clone();
    env.spawn_blocking(Box::new(move || drop(reply.send(job(job_env))))).unwrap();
    result.await.expect("a task outlived its host's threads")
}

/// Executes a request. The counter's value is stored as a file's length.
fn execute(env: &Env, request: u8) -> io::Result<u8> {
    let open = |mode| env.disk().open("/count".as_ref(), mode);
    let file = open(OpenMode::ReadWrite).or_else(|_| open(OpenMode::CreateNew))?;
    if request != READ {
        env.disk().sync_dir("/".as_ref())?;
        file.write_at(&[1], file.len()?)?;
    }
    let count = file.len()? as u8;
    if request == ADD {
        file.sync(SyncKind::Data)?;
    }
    Ok(count)
}

async fn counter(env: Env) -> SimResult {
    blocking(&env, |env| execute(&env, READ)).await?;
    let listener = TcpListener::bind("0.0.0.0:80").await?;
    loop {
        let (mut stream, _) = listener.accept().await?;
        let env = env.clone();
        tokio::spawn(async move {
            let request = stream.read_u8().await?;
            let count = blocking(&env, move |env| execute(&env, request)).await?;
            tracing::info!(count, "counted");
            stream.write_u8(count).await
        });
    }
}

async fn call(host: &str, request: u8) -> io::Result<u8> {
    let mut stream = TcpStream::connect((host, 80)).await?;
    stream.write_u8(request).await?;
    stream.read_u8().await
}

/// Runs `client` against a counter on the host `api`.
fn with_counter<F: Future<Output = SimResult> + 'static>(test: Test, client: impl Fn(Sim) -> F) {
    test.services(|sim| {
        sim.host("api", counter);
        sim.client("user", client(sim));
    });
}

#[test]
fn only_a_power_loss_discards_unsynced_writes() {
    with_counter(fault_free(), async |sim| {
        call("api", ADD).await?;
        call("api", ADD_UNSYNCED).await?;
        sim.crash("api").await;
        assert_eq!(call("api", READ).await?, 2);
        sim.power_loss("api").await;
        assert_eq!(call("api", READ).await?, 1);
        Ok(())
    });
}

#[test]
fn hosts_have_separate_disks_and_crash_independently() {
    fault_free().services(|sim| {
        for number in 0..10 {
            sim.host(&format!("host{number}"), counter);
        }
        sim.client("user", async move {
            assert_eq!((call("host8", ADD_UNSYNCED).await?, call("host9", ADD_UNSYNCED).await?), (1, 1));
            sim.power_loss("host9").await;
            sim.settle().await;
            assert_eq!((call("host8", READ).await?, call("host9", READ).await?), (1, 0));
            Ok(())
        });
    });
}

#[test]
fn a_host_can_crash_at_an_exact_line() {
    /// Submits a job when dropped, like the async store handles do.
    struct Cleanup(Env, std::sync::Arc<()>);

    impl Drop for Cleanup {
        fn drop(&mut self) {
            let captured = self.1.clone();
            self.0.spawn_blocking(Box::new(move || panic!("a dead process ran a job: {captured:?}"))).unwrap();
        }
    }

    let captured = std::sync::Arc::new(());
    fault_free().services(|sim| {
        let captured = captured.clone();
        sim.host("api", move |env| {
            let cleanup = Cleanup(env.clone(), captured.clone());
            async move {
                let _cleanup = cleanup;
                if blocking(&env, |env| execute(&env, ADD)).await? < 3 {
                    sim.crash("api").await;
                    unreachable!("the task survived the crash");
                }
                counter(env).await
            }
        });
        sim.client("user", async {
            assert_eq!(call("api", READ).await?, 3);
            Ok(())
        });
    });
    assert_eq!(std::sync::Arc::strong_count(&captured), 1, "a job was leaked");
}

#[test]
fn a_host_restarts_after_a_failed_sync() {
    with_counter(fault_free(), |sim| async move {
        let mut idle = TcpStream::connect("api:80").await?;
        sim.fail_next_sync("api");
        assert!(call("api", ADD).await.is_err());
        assert!(idle.read_u8().await.is_err());
        sim.settle().await;
        assert_eq!(call("api", ADD).await?, 1);
        Ok(())
    });
}

#[test]
fn faults_that_cannot_be_injected_cause_warnings() {
    if std::env::var_os("AIDB_SIM_CHILD").is_some() {
        return aidb_sim::test(0..1).services(|sim| {
            sim.set_tick(10 * SECOND);
            sim.set_timeout(600 * SECOND);
            sim.host("api", counter);
            sim.client("user", async {
                let _ = timeout(SECOND, call("api", READ)).await;
                sleep(900 * SECOND).await;
                Ok(())
            });
        });
    }
    let output = run_child("faults_that_cannot_be_injected_cause_warnings", &[("AIDB_SIM_CHILD", "1")]);
    assert!(output.contains("raise `sim.set_timeout`") && output.contains("use aidb_sim::net"), "{output}");
    assert!(output.starts_with("warning:") && output.contains("call `.hermetic()`"), "{output}");

    let output = run_child("supervisor::sigterm_restarts_a_host_within_the_grace_period", &[]);
    assert!(output.contains("still running 30 seconds after SIGTERM"), "{output}");
}

#[test]
fn a_failure_from_another_version_names_its_seed() {
    if std::env::var_os(aidb_sim::REPLAY).is_some() {
        assert_fails(&["run its seed again with SIM_REPLAY=18"], || fault_free().services(|_| {}));
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("shop-18.json");
    std::fs::write(&file, r#"{"format": 1, "test": "shop", "world": {"seed": 18}}"#).unwrap();
    run_child("a_failure_from_another_version_names_its_seed", &[(aidb_sim::REPLAY, file.to_str().unwrap())]);
}

#[test]
fn a_partition_delays_tcp_and_drops_udp() {
    fault_free().services(|sim| {
        sim.host("api", counter);
        sim.client("sender", async move {
            let socket = UdpSocket::bind("0.0.0.0:9").await?;
            sim.partition("api", "sender", SECOND);
            sim.partition("sender", "receiver", SECOND / 2);
            socket.send_to(&[1], "receiver:9").await?;
            let start = Instant::now();
            call("api", READ).await?;
            assert!(start.elapsed() >= SECOND);
            socket.send_to(&[2], "receiver:9").await?;
            Ok(())
        });
        sim.client("receiver", async {
            let socket = UdpSocket::bind("0.0.0.0:9").await?;
            timeout(SECOND / 10, call("api", READ)).await??;
            let mut datagram = [0];
            socket.recv_from(&mut datagram).await?;
            assert_eq!(datagram, [2]);
            Ok(())
        });
    });
}

#[test]
fn clients_wait_for_a_host_whose_disk_stalls() {
    let stalls = |_| FaultConfig { stall: Rate::one_in(1), stall_ns_max: 10_000_000_000, ..FaultConfig::default() };
    quiet_test(0..3).faults(stalls).services(|sim| {
        sim.set_tick(SECOND / 10);
        sim.host("api", counter);
        sim.client("user", async { Ok(TcpStream::connect("api:80").await.map(drop)?) });
    });
}

#[test]
fn settle_waits_for_every_client() {
    quiet_test(0..10).services(|sim| {
        let finished = Rc::new(Cell::new(0));
        sim.host("api", counter);
        for requests in [0, 5] {
            let finished = finished.clone();
            sim.client(&format!("user{requests}"), async move {
                for _ in 0..requests {
                    let _ = call("api", ADD).await;
                }
                finished.set(finished.get() + 1);
                sim.settle().await;
                assert_eq!(finished.get(), 2);
                timeout(SECOND / 10, call("api", ADD)).await??;
                Ok(())
            });
        }
    });
}

#[test]
fn the_async_record_log_keeps_acknowledged_records() {
    quiet_test(0..aidb_sim::test_scale::scaled(8, 300)).services(|sim| {
        sim.host("log", async |env| {
            let config = aidb::aof::AofConfig { segment_bytes: 8192, ..Default::default() };
            let log = aidb::async_aof::Aof::open_in(env, "/log", config).await?;
            let listener = TcpListener::bind("0.0.0.0:80").await?;
            loop {
                let (mut stream, _) = listener.accept().await?;
                let reply = match stream.read_u8().await? {
                    value @ 100.. => log.append_durable([value; 2000]).await? as u8,
                    id => log.run(move |log| Ok(log.read(id.into())?.bytes[0])).await?,
                };
                stream.write_u8(reply).await?;
            }
        });
        sim.client("user", async move {
            let mut acknowledged = Vec::new();
            for value in 100..106 {
                acknowledged.extend(call("log", value).await.map(|id| (id, value)));
            }
            sim.settle().await;
            acknowledged.push((call("log", 200).await?, 200));
            for (id, value) in acknowledged {
                assert_eq!(call("log", id).await?, value);
            }
            Ok(())
        });
    });
}

#[test]
fn a_network_fault_shrinks_to_one_event() {
    let test = quiet_test(0..20).faults(|_| FaultConfig { cut: Rate::one_in(1), ..FaultConfig::default() });
    assert_fails(&["user returned an error: deadline has elapsed", "faults to 1 in", "partition at second 0"], || {
        with_counter(test, async |_| Ok(timeout(SECOND / 2, call("api", READ)).await?.map(drop)?));
    });
}

#[test]
fn a_lost_write_is_reported_and_replayed() {
    let report = assert_fails(&["user: a write was lost", "power loss", "api: INFO counted count="], || {
        with_counter(quiet_test(0..100), async |sim| {
            let acknowledged = call("api", ADD_UNSYNCED).await.unwrap_or(0);
            sim.settle().await;
            assert!(call("api", READ).await? >= acknowledged, "a write was lost");
            Ok(())
        });
    });
    if std::env::var_os(aidb_sim::REPLAY).is_some() {
        return;
    }

    let word_after = |label| report.split_once(label).unwrap().1.split_whitespace().next().unwrap();
    let page = std::fs::read_to_string(word_after("report:")).unwrap();
    assert!(page.contains("<th>api<th>user") && page.contains("<td>INFO counted count=1<td>"), "{page}");
    let replay = run_child("a_lost_write_is_reported_and_replayed", &[(aidb_sim::REPLAY, word_after("SIM_REPLAY="))]);
    assert!(replay.contains(report.split_once("the last events").unwrap().1), "{report}\n{replay}");
}

#[test]
fn a_crash_closes_connections_in_a_fixed_order() {
    with_counter(quiet_test(0..8).faults(|_| FaultConfig::default()), async |sim| {
        let mut readers = tokio::task::JoinSet::new();
        for number in 0..7 {
            let mut stream = TcpStream::connect("api:80").await?;
            readers.spawn(async move { stream.read_u8().await.map_or(number, |_| u8::MAX) });
        }
        sim.crash("api").await;
        assert_eq!(readers.join_all().await, [0, 1, 2, 3, 4, 5, 6]);
        Ok(())
    });
}

#[test]
fn unbiased_select_is_seeded_or_reported() {
    let report = assert_fails(&["the end"], || {
        with_counter(fault_free().shrink_runs(0), async |_| {
            for _ in 0..40 {
                let request = tokio::select! { () = async {} => READ, () = async {} => ADD };
                call("api", request).await?;
            }
            Err("the end".into())
        });
    });
    assert_eq!(report.contains("select!"), !cfg!(tokio_unstable), "{report}");
}

/// Runs a host whose client only waits.
fn run_host<F: Future<Output = SimResult> + 'static>(main: impl Fn(Env) -> F + Clone + 'static) {
    fault_free().shrink_runs(0).services(|sim| {
        sim.set_tick(SECOND / 10);
        sim.set_timeout(SECOND);
        sim.host("api", main.clone());
        sim.client("user", async {
            sleep(SECOND).await;
            Ok(())
        });
    });
}

#[test]
fn a_blocking_call_in_a_task_is_explained() {
    let expected = ["api: a tokio task made a blocking call", "open_async_in"];
    let open = |env| DB::open_in(env, "/db", Options::default());
    assert_fails(&expected, || run_host(move |env| async move { Ok(open(env)?.close()?) }));
    assert_fails(&expected, || {
        run_host(move |env| async move { Ok(blocking(&env, open).await?.put("key", "value")?) })
    });
    assert_fails(&expected, || run_host(move |env| async move { Ok(blocking(&env, open).await.map(drop)?) }));
}

#[test]
fn a_broken_host_is_explained() {
    assert_fails(&["no-progress", "host api last failed with: bad config"], || {
        run_host(async |_| Err("bad config".into()))
    });
    assert_fails(&["api: in a handler"], || {
        run_host(async |env| {
            tokio::spawn(async { panic!("in a handler") });
            counter(env).await
        });
    });
    assert_fails(&["Replace tokio::net"], || {
        run_host(async |_| Ok(tokio::net::TcpListener::bind("127.0.0.1:0").await.map(drop)?));
    });
    assert_fails(&["never used the simulated disk"], || run_host(async |_| Ok(())));
    #[cfg(tokio_unstable)]
    assert_fails(&["tokio's blocking pool"], || {
        run_host(async |_| {
            tokio::task::spawn_blocking(|| ()).await?;
            std::future::pending().await
        });
    });
}

#[test]
fn a_crash_loop_fails_even_if_no_client_notices() {
    assert_fails(&["host looping last failed with: bad config"], || {
        fault_free().services(|sim| {
            sim.set_timeout(2 * SECOND);
            sim.host("counter", counter);
            sim.host("looping", |_| async {
                sleep(SECOND / 5).await;
                Err("bad config".into())
            });
            sim.client("idle", async move {
                sleep(SECOND).await;
                sim.settle().await;
                Ok(())
            });
        });
    });
}

#[test]
fn a_mistyped_host_fails_even_if_errors_are_tolerated() {
    assert_fails(&["no host or client is named \"typo\""], || {
        with_counter(fault_free(), |_| async {
            let _ = aidb_sim::http::get("http://typo/").await;
            Ok(())
        });
    });
}

#[test]
fn misuse_of_the_handle_is_explained() {
    assert_fails(&["needs a client"], || fault_free().services(|sim| sim.host("api", counter)));
    assert_fails(&["not from the setup closure"], || fault_free().services(|sim| sim.fail_next_sync("api")));
    assert_fails(&["whole milliseconds"], || fault_free().services(|sim| sim.set_tick(Duration::ZERO)));
    for (name, expected) in [("apj", "no host or client is named \"apj\""), ("user", "is a client")] {
        assert_fails(&[expected], || {
            with_counter(fault_free(), |sim| async move {
                sim.crash(name).await;
                Ok(())
            });
        });
    }
}

#[test]
fn stores_that_name_no_environment_stay_off_the_real_disk() {
    let dir = tempfile::tempdir().unwrap();
    let [path, same_path] = [(); 2].map(|()| dir.path().to_owned());
    aidb_sim::test(0..3).only_at_the_end().run(
        move |_, (): &()| {
            DB::open_in_memory(Options::default())?.put("cached", "value")?;
            DB::open(&path, Options::default())?.put("key", "value").map(drop)
        },
        move |_, ()| {
            assert!(DB::open(&same_path, Options::default())?.contains_key("key")?);
            Ok(())
        },
    );

    let path = dir.path().to_owned();
    run_host(move |_| {
        let builder = DB::builder(path.clone());
        async { Ok(builder.open_async().await?.close().await?) }
    });
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn only_a_quiet_test_lets_the_harness_capture_its_warnings() {
    let warns = |test: &str| {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", test]).env("AIDB_SIM_CHILD", "1").env_remove("RUST_TEST_NOCAPTURE");
        let output = command.output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
        String::from_utf8_lossy(&output.stderr).contains("warning:")
    };
    assert!(warns("faults_that_cannot_be_injected_cause_warnings"));
    assert!(!warns("a_test_that_also_uses_real_threads_passes_with_a_warning"));
}

#[test]
fn a_test_that_also_uses_real_threads_passes_with_a_warning() {
    const IS_CHILD: &str = "AIDB_SIM_CHILD";
    if std::env::var_os(IS_CHILD).is_some() {
        return with_counter(fault_free(), async |_| Ok(tokio::task::spawn_blocking(|| ()).await?));
    }
    let output = run_child("a_test_that_also_uses_real_threads_passes_with_a_warning", &[(IS_CHILD, "1")]);
    assert!(output.contains("threads run outside the simulation"), "{output}");
    assert!(output.contains("2 seeds passed with 0 process crashes"), "{output}");
}
