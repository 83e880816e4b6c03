//! Short writes, clean exits, and the source line that a report names.

use crate::{assert_fails, is_child, run_child};
use aidb::env::Env;
use aidb::{DB, MapDef};
use aidb_sim::fs::blocking::File;
use aidb_sim::net::{TcpListener, TcpStream};
use aidb_sim::{FaultConfig, Rate, SimResult, Test, block_on, spawn_blocking};
use std::io::Write;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

/// The lowest rate of failed writes, which enables short ones.
fn short_writes() -> Test {
    aidb_sim::test(0..30).quiet().faults(|_| FaultConfig { write_fail: Rate(1), ..FaultConfig::default() })
}

fn on_host(test: Test, main: impl AsyncFn() -> SimResult + Copy + 'static) {
    test.services(|sim| {
        sim.host("api", move |_| async move {
            aidb_sim::fs::try_exists("/").await?;
            main().await
        });
        sim.client("user", async {
            sleep(SECOND / 5).await;
            Ok(())
        });
    });
}

#[test]
fn a_bare_write_is_short_by_default() {
    assert_fails(&["    file write ", " accepts only part of its buffer, during `write`"], || {
        aidb_sim::test(0..200)
            .run(|_, (): &()| File::create("file")?.write(b"record").map(|count| assert_eq!(count, 6)), |_, ()| Ok(()));
    });
}

#[test]
fn async_files_and_sockets_have_short_writes() {
    assert_fails(&["api: file write 0 accepts only part"], || {
        on_host(short_writes(), async || {
            assert_eq!(aidb_sim::fs::File::create("file").await?.write(b"record").await?, 6);
            Ok(())
        });
    });
    assert_fails(&["api: TCP write 0 accepts only part"], || {
        on_host(short_writes(), async || {
            let _listener = TcpListener::bind("0.0.0.0:80").await?;
            assert_eq!(TcpStream::connect("api:80").await?.write(b"record").await?, 6);
            Ok(())
        });
    });
}

#[test]
fn write_all_loses_nothing_and_does_not_split_an_append() {
    on_host(short_writes(), async || {
        let append = |record: [u8; 2]| {
            spawn_blocking(move || File::options().append(true).create(true).open("log")?.write_all(&record))
        };
        for job in [[1, 1], [2, 2], [3, 3]].map(append) {
            job.await??;
        }
        assert!(aidb_sim::fs::read("log").await?.chunks(2).all(|record| record[0] == record[1]));

        let listener = TcpListener::bind("0.0.0.0:80").await?;
        TcpStream::connect("api:80").await?.write_all(b"record").await?;
        let mut received = String::new();
        listener.accept().await?.0.read_to_string(&mut received).await?;
        assert_eq!(received, "record");
        Ok(())
    });
}

fn fault_free() -> Test {
    aidb_sim::test(0..2).quiet().faults(|_| FaultConfig::default()).hermetic()
}

/// Exits on SIGTERM. A spawned task owns the channel of a writer, which takes two seconds to save its state.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
async fn save_on_exit(env: Env) -> SimResult {
    let mut terminate = aidb_sim::signal::unix::signal(aidb_sim::signal::unix::SignalKind::terminate())?;
    let listener = TcpListener::bind("0.0.0.0:80").await?;
    let is_saved = aidb_sim::fs::try_exists("saved").await?;
    let (sender, receiver) = tokio::sync::oneshot::channel::<()>();
    tokio::spawn(async move {
        let _sender = sender;
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.write_u8(is_saved.into()).await;
        }
    });
    spawn_blocking(move || {
        let _ = block_on(receiver);
        aidb::env::Env::sleep(&env, 2 * SECOND);
        aidb_sim::fs::blocking::write("saved", "")
    });
    terminate.recv().await;
    Ok(())
}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
async fn is_saved() -> std::io::Result<bool> {
    Ok(TcpStream::connect("api:80").await?.read_u8().await? == 1)
}

#[test]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn a_clean_exit_drops_the_tasks_and_waits_for_the_jobs() {
    fault_free().services(|sim| {
        sim.host("api", save_on_exit);
        sim.client("user", async move {
            let interrupt = async {
                sleep(SECOND).await;
                let reply = tokio::time::timeout(SECOND / 10, is_saved()).await;
                assert!(!matches!(reply, Ok(Ok(_))), "a task outlived the main function");
                sim.crash("api").await;
            };
            tokio::join!(sim.terminate("api"), interrupt);
            assert!(!is_saved().await?);

            let start = tokio::time::Instant::now();
            sim.terminate("api").await;
            assert!(is_saved().await? && start.elapsed() < 10 * SECOND);
            Ok(())
        });
    });
}

#[test]
fn a_job_that_never_ends_is_killed_with_a_warning() {
    if is_child() {
        return fault_free().services(|sim| {
            sim.set_tick(SECOND / 10);
            sim.host("api", async |_| {
                aidb_sim::fs::write("file", "").await?;
                spawn_blocking(|| block_on(std::future::pending::<()>()));
                Ok(())
            });
            sim.client("user", async { Ok(()) });
        });
    }
    let output = run_child(&[]);
    assert!(output.contains("blocking job outlasted") && output.contains("2 seeds passed"), "{output}");
}

#[test]
fn a_fault_in_a_blocking_program_names_the_call_that_it_hit() {
    const LEDGER: MapDef<String, u64> = MapDef::new("ledger");

    fn book(env: &Env, (): &()) -> aidb::Result<()> {
        let ledger = DB::builder("/db").open_in(env.clone())?.map(LEDGER)?;
        assert_eq!(ledger.get("debit")?, ledger.get("credit")?);
        for amount in 1..=3 {
            ledger.put("debit", &amount)?;
            ledger.put("credit", &amount)?;
        }
        Ok(())
    }

    let report =
        assert_fails(&["faults to 1 in", ", during `put` "], || aidb_sim::test(0..100).run(book, |_, ()| Ok(())));
    assert!(report.contains("`put` in `book`") || report.contains("`put` at "), "{report}");
}
