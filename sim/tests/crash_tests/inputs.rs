//! Generated inputs: how they shrink in each mode, and how a failure from a seed or a fuzzer replays.

use crate::{assert_fails, is_child, run_child, sync};
use aidb::env::yield_point;
use aidb_sim::fs::blocking as fs;
use aidb_sim::net::{TcpListener, TcpStream};
use aidb_sim::{FaultConfig, REPLAY, Rate, Simulated, Test, roll};
use arbitrary::Arbitrary;
use std::cell::Cell;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

#[derive(Clone, Copy, Debug, PartialEq, Arbitrary)]
enum Op {
    Safe(u8),
    /// A crash in the middle of it leaves a lock file behind.
    Locked,
}

fn execute(op: Op) -> io::Result<()> {
    assert!(!fs::exists("lock")?, "the lock is stale");
    match op {
        Op::Safe(value) => fs::write("value", [value]).and_then(|()| sync("value")),
        Op::Locked => fs::write("lock", "").and_then(|()| fs::remove_file("lock")),
    }
}

fn execute_rest(ops: &[Op], done: &Cell<usize>) -> io::Result<()> {
    while let Some(op) = ops.get(done.get()) {
        execute(*op)?;
        done.set(done.get() + 1);
    }
    Ok(())
}

fn blocking_test(test: Test) {
    test.input::<Vec<Op>>().run(|_, ops, done| execute_rest(ops, done), |_, _, _| Ok(()));
}

fn service_test(test: Test) {
    test.input::<Vec<Op>>().services(|sim, ops| {
        sim.host("api", async |_| {
            aidb_sim::spawn_blocking(|| execute(Op::Safe(0))).await??;
            let listener = TcpListener::bind("0.0.0.0:80").await?;
            loop {
                let (mut stream, _) = listener.accept().await?;
                let op = if stream.read_u8().await? == 0 { Op::Locked } else { Op::Safe(1) };
                aidb_sim::spawn_blocking(move || execute(op)).await??;
                stream.write_u8(0).await?;
            }
        });
        sim.client("user", async move {
            for op in ops {
                let request = async {
                    let mut stream = TcpStream::connect("api:80").await?;
                    stream.write_u8((op != Op::Locked).into()).await?;
                    stream.read_u8().await
                };
                let _ = tokio::time::timeout(Duration::from_secs(1), request).await;
            }
            sim.settle().await;
            Ok(())
        });
    });
}

const SHRUNK: [&str; 3] = ["the lock is stale", "  input: [Locked]\n", "faults to 1 in"];

#[test]
fn an_input_shrinks_together_with_its_fault() {
    for first in [0, 100, 200, 300] {
        assert_fails(&SHRUNK, || blocking_test(aidb_sim::test(first..first + 100)));
    }
}

#[test]
fn shrinking_does_not_slip_into_another_failure() {
    assert_fails(&["data was lost"], || {
        aidb_sim::test(0..50).input::<Vec<u8>>().run(
            |_, bytes, _: &()| fs::write("file", bytes),
            |_, bytes, _| {
                let last = bytes.last().expect("the input is empty");
                assert!(fs::read("file").unwrap_or_default().ends_with(&[*last]), "data was lost");
                Ok(())
            },
        );
    });
}

#[test]
fn the_input_of_nodes_shrinks() {
    assert_fails(&SHRUNK, || {
        aidb_sim::test(0..100)
            .nodes(2)
            .input::<Vec<Op>>()
            .run(|node, ops, done| if node.number() == 2 { execute_rest(ops, done) } else { Ok(()) }, |_, _, _| Ok(()));
    });
}

#[test]
fn the_input_of_a_service_shrinks() {
    assert_fails(&SHRUNK, || service_test(aidb_sim::test(0..100).quiet().hermetic()));
}

#[test]
fn a_struct_shrinks_to_small_values_and_short_inner_lists() {
    #[derive(Debug, Arbitrary)]
    struct Workload {
        limit: u8,
        batches: Vec<Vec<u8>>,
    }

    assert_fails(&["input: Workload { limit: 1, batches: [[1]] }", "without any random fault"], || {
        aidb_sim::test(0..100).input::<Workload>().run(
            |_, workload, (): &()| {
                let is_odd = |value: &u8| value % 2 == 1;
                assert!(workload.limit == 0 || !workload.batches.iter().flatten().any(is_odd));
                fs::write("file", "")
            },
            |_, _, ()| Ok(()),
        );
    });
}

#[test]
fn an_input_shrinks_although_the_failure_needs_a_thread_switch() {
    assert_fails(&["an update was lost", "input: [(), ()]\n", "thread switches"], || {
        aidb_sim::test(0..100).quiet().faults(|_| FaultConfig::default()).input::<Vec<()>>().run(
            |env, ops, (): &()| {
                let count = Rc::new(Cell::new(0));
                let spawn = |()| {
                    let count = Rc::clone(&count);
                    env.spawn_local("adder", move || {
                        let before = count.get();
                        drop(aidb::env::Mutex::<()>::new(()).lock());
                        count.set(before + 1);
                    })
                };
                for thread in ops.iter().copied().map(spawn).collect::<Vec<_>>() {
                    thread.join();
                }
                assert!(count.get() == ops.len(), "an update was lost");
                yield_point();
                Ok::<_, String>(())
            },
            |_, _, ()| Ok(()),
        );
    });
}

/// Returns the first random bytes that make `test` fail, and its report.
fn fuzz_until_failure(test: fn(Test)) -> (Vec<u8>, String) {
    let attempt = |attempt| {
        let data: Vec<u8> = (0..40).map(|index| roll(attempt, "data", index) as u8).collect();
        let panic = catch_unwind(AssertUnwindSafe(|| test(aidb_sim::fuzz(&data).quiet()))).err()?;
        Some((data, *panic.downcast().unwrap()))
    };
    (0..1000).find_map(attempt).expect("no bytes make the test fail")
}

fn assert_find_replays(test: fn(Test)) {
    if is_child() {
        return test(aidb_sim::test(0..0));
    }
    let (data, report) = fuzz_until_failure(test);
    assert!(SHRUNK.iter().all(|text| report.contains(text)), "{report}");

    let dir = tempfile::tempdir().unwrap();
    let artifact = dir.path().join("crash-0123abcd");
    std::fs::write(&artifact, data).unwrap();
    let saved = report.split_once("SIM_REPLAY=").unwrap().1.split_once(" cargo test").unwrap().0;
    let fault = report.lines().find(|line| line.starts_with("    ")).expect(&report);
    for file in [saved, artifact.to_str().unwrap()] {
        let replay = run_child(&[(REPLAY, file)]);
        assert!(replay.contains("  input: [Locked]\n") && replay.contains(fault), "{report}\n{replay}");
    }
}

#[test]
fn a_fuzzers_find_replays_in_the_test() {
    assert_find_replays(blocking_test);
}

#[test]
fn a_fuzzers_find_replays_in_a_hermetic_service_test() {
    assert_find_replays(|test| service_test(test.hermetic()));
}

#[test]
fn a_fuzzer_injects_only_the_faults_that_the_test_allows() {
    let only_stalls = |_| FaultConfig { stall: Rate::one_in(2), ..FaultConfig::default() };
    for attempt in 0..100 {
        let data: Vec<u8> = (0..40).map(|index| roll(attempt, "data", index) as u8).collect();
        blocking_test(aidb_sim::fuzz(&data).faults(only_stalls));
    }
}

#[test]
fn a_replay_notices_that_the_input_has_another_type() {
    match std::env::var("INPUT").as_deref() {
        Ok("none") => return aidb_sim::test(0..0).run(|_, (): &()| fs::write("file", ""), |_, ()| Ok(())),
        Ok(_) => return aidb_sim::test(0..0).input::<u8>().run(|_, _, (): &()| fs::write("a", ""), |_, _, ()| Ok(())),
        Err(_) => {}
    }
    let report = assert_fails(&SHRUNK, || blocking_test(aidb_sim::test(0..100)));
    let saved = report.split_once("SIM_REPLAY=").unwrap().1.split_once(" cargo test").unwrap().0;
    assert!(run_child(&[(REPLAY, saved), ("INPUT", "none")]).contains("with another input type"));
    assert!(run_child(&[(REPLAY, saved), ("INPUT", "u8")]).contains("was saved with the input [Locked], which now"));
}
