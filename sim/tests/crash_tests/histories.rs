//! A service whose clients only record their requests, and leave crashes and timeouts to the history checker.

use crate::{assert_fails, sync};
use aidb::env::{Env, planted};
use aidb_sim::fs::blocking as fs;
use aidb_sim::history::{History, Model};
use aidb_sim::net::{TcpListener, TcpStream};
use aidb_sim::{SimResult, Test};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Counter(u8);

#[derive(Clone, Copy, Debug, PartialEq, arbitrary::Arbitrary)]
enum Op {
    Get,
    Increment,
}

impl Model for Counter {
    type Op = Op;
    type Reply = u8;

    fn apply(&mut self, op: &Op) -> u8 {
        self.0 += u8::from(*op == Op::Increment);
        self.0
    }
}

/// Replaces the file for every request, so that no reply depends on unsynced data.
fn execute(increment: u8) -> io::Result<u8> {
    let count = increment + if fs::exists("count")? { fs::read("count")?[0] } else { 0 };
    let _ = fs::remove_file("new");
    fs::write("new", [count])?;
    sync("new")?;
    fs::rename("new", "count")?;
    if !planted("rename_not_synced") {
        sync(".")?;
    }
    Ok(count)
}

async fn serve(_: Env) -> SimResult {
    aidb_sim::fs::try_exists("count").await?;
    let listener = TcpListener::bind("0.0.0.0:80").await?;
    loop {
        let (mut stream, _) = listener.accept().await?;
        let Ok(increment) = stream.read_u8().await else { continue };
        let count = aidb_sim::spawn_blocking(move || execute(increment)).await??;
        let _ = stream.write_u8(count).await;
    }
}

async fn request(history: &History<Counter>, op: Op) {
    let call = history.call(op);
    let send = async {
        let Ok(mut stream) = TcpStream::connect("counter:80").await else { return call.rejected() };
        if stream.write_u8((op == Op::Increment).into()).await.is_ok()
            && let Ok(count) = stream.read_u8().await
        {
            call.reply(count);
        }
    };
    let _ = tokio::time::timeout(Duration::from_millis(100), send).await;
}

fn crash_test(test: Test) {
    test.quiet().input::<[Vec<Op>; 2]>().services(|sim, inputs| {
        let history = History::new();
        sim.host("counter", serve);
        for (name, ops) in ["first", "second"].into_iter().zip(inputs) {
            let history = history.clone();
            sim.client(name, async move {
                for op in ops {
                    request(&history, op).await;
                }
                sim.settle().await;
                request(&history, Op::Get).await;
                Ok(history.check(&Counter(0))?)
            });
        }
    });
}

#[test]
fn a_correct_service_passes_despite_crashes_and_timeouts() {
    crash_test(aidb_sim::test(0..aidb_sim::test_scale::scaled(20, 1000)));
}

#[test]
fn a_lost_write_is_reported_with_the_operations_that_conflict() {
    let expected = [
        "not linearizable",
        "call 0: Increment returned 1\n",
        "Get returned 0, but the model returns 1",
        "faults to 1 in",
        "call 0 returns 1",
    ];
    let report = assert_fails(&expected, || crash_test(aidb_sim::test(0..100).plant("rename_not_synced")));
    assert!(report.contains("input: [[Increment], []]") || report.contains("input: [[], [Increment]]"), "{report}");
}

#[test]
fn a_history_that_proves_nothing_fails_the_test() {
    let run = |is_shared: bool, is_checked: bool| {
        aidb_sim::test(0..3).quiet().services(move |sim| {
            let history = History::new();
            sim.host("counter", serve);
            sim.client("user", async move {
                sim.settle().await;
                request(&history, Op::Get).await;
                let checked = if is_shared { history } else { History::new() };
                Ok(if is_checked { checked.check(&Counter(0)) } else { Ok(()) }?)
            });
        });
    };
    run(true, true);
    assert_fails(&["never checks them"], || run(true, false));
    assert_fails(&["every model would pass"], || run(false, true));
}
