//! Tests hermetic runs, the simulated file system, and what reports say about application code.
#![cfg(all(target_os = "linux", target_env = "gnu"))]
#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "ordinary application code is the subject")]

use aidb::env::Env;
use aidb::{DB, buggify, sometimes};
use aidb_sim::fs::{self, File};
use aidb_sim::{FaultConfig, REPLAY, Rate, Sim, SimResult, Test, spawn_blocking};
use std::cell::Cell;
use std::collections::HashSet;
use std::hint::black_box;
use std::io::{ErrorKind, SeekFrom, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime};
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use tokio::time::sleep;

const MS: Duration = Duration::from_millis(1);
const IS_CHILD: &str = "AIDB_SIM_CHILD";

fn fault_free() -> Test {
    aidb_sim::test(0..1).quiet().faults(|_| FaultConfig::default()).shrink_runs(0)
}

fn with_crashes() -> Test {
    aidb_sim::test(0..20).quiet().faults(|_| FaultConfig {
        crash: Rate::one_in(3),
        crashes_max: 3,
        ..FaultConfig::default()
    })
}

/// Restarts `main` on the host `api` until it returns `Ok`.
fn on_host<F: Future<Output = SimResult> + 'static>(test: Test, main: impl Fn(Sim, Env) -> F + 'static) {
    run_host(test, Rc::new(move |sim, env| Box::pin(main(sim, env))));
}

type Main = Pin<Box<dyn Future<Output = SimResult>>>;

fn run_host(test: Test, main: Rc<dyn Fn(Sim, Env) -> Main>) {
    test.services(|sim| {
        let main = main.clone();
        let (done, mut is_done) = tokio::sync::mpsc::unbounded_channel();
        sim.host("api", move |env| {
            let main = main(sim, env);
            let done = done.clone();
            async move {
                fs::try_exists("/").await?;
                main.await?;
                Ok(done.send(())?)
            }
        });
        sim.client("user", async move { Ok(is_done.recv().await.ok_or("the host is gone")?) });
    });
}

#[track_caller]
fn assert_fails(expected: &[&str], test: impl FnOnce()) -> String {
    let report = *catch_unwind(AssertUnwindSafe(test)).expect_err("the test passed").downcast::<String>().unwrap();
    assert!(expected.iter().all(|text| report.contains(text)), "expected {expected:?} in:\n{report}");
    assert!(!report.contains("differs from run to run"), "{report}");
    report
}

fn is_child() -> bool {
    std::env::var_os(IS_CHILD).is_some()
}

/// Runs the current test in another process, and returns its ID and output.
fn run_child(variables: &[(&str, &str)]) -> (u32, String) {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args([std::thread::current().name().unwrap(), "--exact", "--nocapture"]);
    command.envs([(IS_CHILD, "1"), ("RUST_BACKTRACE", "0")]).envs(variables.iter().copied());
    let child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    (child.id(), String::from_utf8(child.wait_with_output().unwrap().stderr).unwrap())
}

/// Samples everything that differs between two ordinary runs.
#[expect(unsafe_code, reason = "calls libc as C code and old crates do")]
async fn fingerprint() -> String {
    static CALLS: AtomicU64 = AtomicU64::new(0);
    let mut branches = String::new();
    for _ in 0..32 {
        branches.push(tokio::select! { () = async {} => 'a', () = async {} => 'b' });
    }

    let mut entropy = [0u64; 2];
    // SAFETY: each buffer has eight bytes, and `time` accepts null.
    let seconds = unsafe {
        libc::syscall(libc::SYS_getrandom, &raw mut entropy[0], 8usize, 0);
        libc::getentropy((&raw mut entropy[1]).cast(), 8);
        libc::time(std::ptr::null_mut())
    };
    assert_eq!(seconds as u64, SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs());

    let order: HashSet<u8> = (0..16).collect();
    let clocks = (SystemTime::now(), Instant::now());
    format!("{:?}", (branches, entropy, order, uuid::Uuid::new_v4(), clocks, CALLS.fetch_add(1, Relaxed)))
}

#[test]
fn ordinary_code_repeats_in_any_process() {
    if is_child() {
        return on_host(aidb_sim::test(0..6).faults(|_| FaultConfig::default()).hermetic(), async |_, _| {
            let line = format!("sample {}\n", fingerprint().await);
            eprint!("{line}");
            Ok(fs::write("sample", line).await?)
        });
    }

    let lines = |variable| run_child(&[variable]).1.lines().map(str::to_owned).collect::<HashSet<String>>();
    let serial = lines(("SIM_JOBS", "1"));
    assert_eq!(serial.len(), 7, "six different samples and the summary: {serial:#?}");
    assert_eq!(serial, lines(("SIM_JOBS", "4")));
    assert_eq!(serial.intersection(&lines((REPLAY, "4"))).count(), 1);
}

#[test]
fn a_failure_replays_in_the_process_that_the_user_started() {
    if is_child() {
        return on_host(with_crashes().hermetic(), async |_, _| {
            eprintln!("in process {}.", std::process::id());
            assert!(!fs::try_exists("half").await?, "found half of {}", fingerprint().await);
            fs::write("half", fingerprint().await).await?;
            Ok(fs::remove_file("half").await?)
        });
    }

    let report = run_child(&[]).1;
    let file = report.split_once("SIM_REPLAY=").expect(&report).1.split(' ').next().unwrap();
    let failure = report.lines().rfind(|line| line.contains("found half")).unwrap();
    let (process, replay) = run_child(&[(REPLAY, file)]);
    assert!(replay.contains(failure) && !replay.contains("warning"), "{report}\n{replay}");
    assert_eq!(replay.matches(&format!("in process {process}.")).count(), 2, "{replay}");
}

#[test]
fn std_clocks_agree_with_tokio_and_the_env() {
    on_host(fault_free().hermetic(), async |sim, env| {
        if File::create_new("restarted").await.is_ok() {
            sim.crash("api").await;
        }
        for duration in [MS, 7 * MS, 100 * MS, 3000 * MS] {
            let (start, date) = (Instant::now(), SystemTime::now());
            sleep(duration).await;
            assert!((duration..duration * 2).contains(&start.elapsed()));
            assert_eq!(date.elapsed()?, start.elapsed());

            let before = Instant::now();
            assert_eq!(before, tokio::time::Instant::now().into_std());
            assert!((before..=before + 10 * MS).contains(&spawn_blocking(Instant::now).await?));
            assert!(SystemTime::UNIX_EPOCH.elapsed()?.abs_diff(Duration::from_micros(env.wall().0)) <= 10 * MS);
        }
        Ok(())
    });
}

#[test]
fn the_feature_alone_changes_nothing() {
    let samples = Rc::new(Cell::new(HashSet::new()));
    for _ in 0..2 {
        let samples = samples.clone();
        on_host(fault_free(), move |_, _| {
            samples.set(
                samples.take().into_iter().chain([std::thread::spawn(uuid::Uuid::new_v4).join().unwrap()]).collect(),
            );
            async { Ok(()) }
        });
    }
    assert_eq!(samples.take().len(), 2);
}

#[test]
fn the_fallback_runs_in_this_process_and_says_so() {
    if is_child() {
        return on_host(fault_free().hermetic(), async |_, _| {
            Ok(writeln!(std::io::stderr(), "{}.", std::process::id())?)
        });
    }
    let (process, output) = run_child(&[("SIM_HERMETIC", "0")]);
    assert!(
        output.contains("is not hermetic") && output.contains(&format!("\n{process}.\n1 seeds passed")),
        "{output}"
    );
}

#[test]
fn a_passing_seed_that_diverges_is_reported() {
    if is_child() {
        return on_host(fault_free().hermetic(), async |_, _| {
            Ok(fs::write("pid", std::process::id().to_string()).await?)
        });
    }
    let output = run_child(&[]).1;
    assert!(output.starts_with("warning: seed 0 of") && output.contains("1 seeds passed"), "{output}");
}

#[test]
fn a_spin_is_reported_with_its_host_and_faults() {
    assert_fails(&["hangs: api spins", "api: process crash", "INFO recovering"], || {
        on_host(with_crashes().shrink_runs(0).hermetic().hang_timeout(80 * MS), async |_, _| {
            if File::create_new("lock").await.is_err() {
                tracing::info!("recovering");
                loop {
                    tokio::task::yield_now().await;
                }
            }
            Ok(fs::remove_file("lock").await?)
        });
    });
}

#[test]
fn a_deadlock_on_a_std_lock_is_reported() {
    assert_fails(&["hangs: api is blocked outside the simulation"], || {
        on_host(fault_free().hermetic().hang_timeout(80 * MS), async |_, _| {
            let lock = std::sync::Mutex::new(());
            let _guards = (lock.lock(), lock.lock());
            Ok(())
        });
    });
}

#[test]
fn a_job_that_waits_on_a_channel_is_told_to_use_block_on() {
    let receive = |test: Test, wait: fn(&Env, tokio::sync::oneshot::Receiver<()>)| {
        on_host(test, move |_, env| async move {
            let (sender, receiver) = tokio::sync::oneshot::channel();
            let job = spawn_blocking(move || wait(&env, receiver));
            sleep(20 * MS).await;
            sender.send(()).unwrap();
            Ok(job.await?)
        });
    };
    assert_fails(&["api is blocked in a spawn_blocking job", "aidb_sim::block_on"], || {
        receive(fault_free().hermetic(), |_, receiver| receiver.blocking_recv().unwrap());
    });
    assert_fails(&["has no tokio runtime", "aidb_sim::block_on"], || {
        receive(fault_free(), |_, receiver| tokio::runtime::Handle::current().block_on(receiver).unwrap());
    });
    for test in [fault_free().hermetic(), fault_free()] {
        receive(test, |_, receiver| aidb_sim::block_on(receiver).unwrap());
    }
    receive(fault_free().hermetic(), |env, mut receiver| {
        while receiver.try_recv().is_err() {
            env.sleep(MS);
        }
    });
}

#[test]
fn a_run_that_kills_its_process_is_shrunk() {
    fn recurse() {
        let frame = [0u8; 4096];
        black_box(recurse as fn())();
        black_box(&frame);
    }

    let deaths: [(fn(), &str); 3] = [
        (|| std::process::abort(), "dies: api aborted"),
        (|| std::process::exit(0), "dies: api called process::exit(0)"),
        (recurse, "dies: api overflowed its stack"),
    ];
    for (die, expected) in deaths {
        assert_fails(&[expected, "faults to 1 in", "api: process crash"], || {
            on_host(with_crashes().hermetic(), move |_, _| async move {
                if File::create_new("lock").await.is_err() {
                    die();
                }
                Ok(fs::remove_file("lock").await?)
            });
        });
    }
}

#[test]
fn escapes_are_refused_and_explained() {
    const PATH: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/escaped");
    let escapes: [(fn(), &str); 10] = [
        (|| drop(tokio::net::UnixStream::pair()), "used a real socket or pipe"),
        (|| drop(tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup())), "aidb_sim::signal"),
        (|| drop(std::fs::write(PATH, "data")), "aidb_sim::fs::blocking"),
        (|| drop(std::fs::create_dir(PATH)), "escaped on the real disk"),
        (|| drop(std::fs::File::open("/dev/urandom")), "read /dev/urandom"),
        (|| drop(std::net::TcpListener::bind("127.0.0.1:0")), "opened a real socket"),
        (|| drop(std::thread::spawn(|| ())), "started a real thread"),
        (|| drop(tokio::task::spawn_blocking(|| ())), "aidb_sim::spawn_blocking"),
        (|| std::thread::sleep(MS), "slept on the real clock"),
        (|| drop(Command::new("true").status()), "ran true"),
    ];
    for (escape, expected) in escapes {
        assert_fails(&["escape: api", expected], || {
            on_host(fault_free().hermetic(), move |_, _| async move {
                escape();
                Ok(())
            });
        });
    }
    assert!(!std::fs::exists(PATH).unwrap());
}

#[test]
fn a_file_from_before_the_run_is_an_escape_unless_allowed() {
    let write_log = |test: Test| {
        let log = Rc::new(tempfile::tempfile().unwrap());
        on_host(test.hermetic(), move |_, _| {
            let log = log.clone();
            async move { Ok(writeln!(&*log, "line")?) }
        });
    };
    if is_child() {
        return write_log(fault_free().allow_escapes());
    }
    assert_fails(&["escape: api wrote"], || write_log(fault_free()));
    let output = run_child(&[]).1;
    assert!(output.contains("which simulated faults do not reach") && output.contains("1 seeds passed"), "{output}");
}

#[test]
fn looking_for_a_simulated_file_on_the_real_disk_is_an_escape() {
    let lookups: [fn(&str) -> bool; 3] = [
        |path| std::path::Path::new(path).exists(),
        |path| std::fs::File::open(path).is_ok(),
        |path| std::fs::read_dir(path).is_ok(),
    ];
    for lookup in lookups {
        assert_fails(&["escape: api looked for its simulated file state", "try_exists"], || {
            on_host(fault_free().hermetic(), move |_, _| async move {
                fs::create_dir("state").await?;
                assert!(lookup(env!("CARGO_MANIFEST_DIR")) && lookup("state"));
                Ok(())
            });
        });
    }
}

#[test]
fn a_destructor_may_spawn_a_task_while_its_host_dies() {
    struct Guard;

    impl Drop for Guard {
        fn drop(&mut self) {
            tokio::spawn(async { panic!("a dead host ran a task") });
            spawn_blocking(|| panic!("a dead host ran a job"));
        }
    }

    on_host(fault_free(), async |sim, _| {
        if File::create_new("restarted").await.is_ok() {
            let _guard = Guard;
            sim.crash("api").await;
        }
        Ok(())
    });
}

#[test]
fn misuse_is_explained() {
    assert_fails(&["needs a client"], || fault_free().hermetic().services(|_| ()));
    assert_fails(&["a task cannot block"], || on_host(fault_free(), async |_, _| Ok(fs::blocking::write("a", "")?)));
    assert_fails(&["user: thread", "only hosts have"], || {
        fault_free().services(|sim| sim.client("user", async { Ok(fs::write("a", "").await?) }));
    });
    for builder in [std::thread::Builder::new(), std::thread::Builder::new().name("not a test".into())] {
        let test = || assert_fails(&["on the test's own thread"], || fault_free().hermetic().services(|_| ()));
        builder.spawn(test).unwrap().join().unwrap();
    }
}

#[test]
fn fault_pairs_are_enumerated_across_processes() {
    // The restart trusts a file that is only in the page cache.
    assert_fails(&["the marker outlived the data", "faults to 2 in"], || {
        let sync = |path| fs::blocking::File::open(path)?.sync_all();
        fault_free().hermetic().fault_pairs().only_at_the_end().run(
            move |_, (): &()| {
                let has_data = fs::blocking::read("data").is_ok_and(|data| data == b"x");
                assert!(has_data || !fs::blocking::exists("marker")?, "the marker outlived the data");
                if !has_data {
                    fs::blocking::write("data", "x")?;
                    sync("data")?;
                    sync(".")?;
                }
                fs::blocking::write("marker", "")?;
                sync(".")?;
                sync("data")
            },
            |_, ()| Ok(()),
        );
    });
}

#[test]
fn only_synced_files_and_names_survive_a_power_loss() {
    on_host(fault_free(), async |sim, _| {
        if !fs::try_exists("synced").await? {
            fs::write("unsynced", "data").await?;
            fs::write("synced", "data").await?;
            File::open("synced").await?.sync_all().await?;
            File::open(".").await?.sync_all().await?;
            File::create("unnamed").await?.sync_all().await?;
            fs::create_dir_all("dir/below").await?;
            sim.power_loss("api").await;
        }
        assert_eq!([fs::read_to_string("synced").await?, fs::read_to_string("unsynced").await?], ["data", ""]);
        assert!(!fs::try_exists("unnamed").await? && !fs::try_exists("dir").await?);
        Ok(())
    });
}

/// Describes the results of many file operations below `$root`.
macro_rules! exercise {
    ($fs:path, $root:expr) => {
        async {
            use $fs as files;
            let path = |name: &str| std::path::Path::new($root).join(name);
            let mut seen = Vec::new();
            let mut note = |result: std::io::Result<u64>| seen.push(result.map_err(|error| error.kind()));
            files::create_dir_all(path("a/b")).await?;

            for bits in 0..128 {
                let bit = |index: u8| bits >> index & 1 == 1;
                let name = path(&format!("a/b/{bits}"));
                if bit(6) {
                    files::write(&name, "old").await?;
                }
                let mut options = files::File::options();
                options.read(bit(0)).write(bit(1)).append(bit(2)).truncate(bit(3)).create(bit(4)).create_new(bit(5));
                match options.open(&name).await {
                    Ok(mut file) => {
                        file.write_all(b"x").await?;
                        note(Ok(file.flush().await.is_ok().into()));
                        note(Ok(file.read_u8().await.map_or(0, u64::from)));
                        note(Ok(file.metadata().await?.len()));
                    }
                    Err(error) => note(Err(error)),
                }
            }

            for bytes in [3, 3000, 3_000_000] {
                let mut file = files::File::create_new(path("a/new")).await?;
                file.write_all(&vec![7; bytes]).await?;
                note(file.seek(SeekFrom::End(-2)).await);
                file.set_len(bytes as u64 + 2).await?;
                note(file.read_u32().await.map(u64::from));
                note(file.seek(SeekFrom::Current(-9)).await);
                files::rename(path("a/new"), path("a/b/../file")).await?;
                note(files::copy(path("a/file"), path("a/copy")).await);
            }

            note(files::hard_link(path("a/file"), path("a/copy")).await.map(|()| 0));
            note(files::create_dir_all(path("a/file")).await.map(|()| 0));
            note(files::create_dir(path("x/y")).await.map(|()| 0));
            note(files::write(path("a"), "").await.map(|()| 0));
            note(files::read(path("a")).await.map(|_| 0));
            note(files::remove_dir(path("a")).await.map(|()| 0));
            note(files::rename(path("a"), path("a/b/c")).await.map(|()| 0));
            let mut entries = files::read_dir(path("a")).await?;
            while let Some(entry) = entries.next_entry().await? {
                assert_eq!(entry.file_type().await?.is_dir(), entry.file_name() == "b");
                note(Ok((entry.metadata().await?.is_file() == (entry.path() != path("a/b"))).into()));
            }
            files::remove_dir_all(path("a")).await?;
            note(files::try_exists(path("a")).await.map(u64::from));
            std::io::Result::Ok(seen)
        }
    };
}

#[test]
fn files_behave_like_tokios() {
    let dir = tempfile::tempdir().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let expected = runtime.block_on(exercise!(tokio::fs, dir.path())).unwrap();
    on_host(fault_free(), move |_, _| {
        let expected = expected.clone();
        async move {
            assert_eq!(exercise!(aidb_sim::fs, "root").await.unwrap(), expected);
            Ok(())
        }
    });
}

#[test]
fn concurrent_appends_do_not_overwrite_each_other() {
    let slow_disk = |_| FaultConfig { latency_ns_max: 1_000_000, ..FaultConfig::default() };
    on_host(aidb_sim::test(0..5).quiet().faults(slow_disk), async |_, _| {
        let append = || fs::blocking::File::options().append(true).create(true).open("log")?.write_all(b"x");
        for job in [append; 10].map(spawn_blocking) {
            job.await?.unwrap();
        }
        assert_eq!(fs::metadata("log").await?.len(), 10);
        Ok(())
    });
}

#[test]
fn a_fault_names_the_call_that_it_hit() {
    async fn credit(db: &aidb::AsyncDb) {
        let result = db.default_keyspace().put("credit", "1").await;
        assert!(result.is_ok(), "the credit failed");
    }

    let failing_syncs = |_| FaultConfig { sync_fail: Rate::one_in(30), ..FaultConfig::default() };
    let report = assert_fails(&["api: sync", ", during `put` "], || {
        on_host(aidb_sim::test(0..5).quiet().faults(failing_syncs).shrink_runs(0), async |_, env| {
            let db = DB::builder("data").open_async_in(env).await?;
            loop {
                credit(&db).await;
            }
        });
    });
    assert!(report.contains("`put` in `credit`") || report.contains("hermetic.rs:"), "{report}");
}

#[test]
fn sometimes_must_come_true_in_some_run() {
    let recover = async |_, _| {
        let created = File::create_new("lock").await;
        sometimes!(created.is_err_and(|error| error.kind() == ErrorKind::AlreadyExists), "the lock was stale");
        Ok(fs::remove_file("lock").await?)
    };
    on_host(with_crashes().hermetic().must_reach("the lock was stale"), recover);
    on_host(fault_free().may_miss("the lock was stale"), recover);
    assert_fails(&["never true in 1 seeds: [\"the lock was stale\"]"], || on_host(fault_free(), recover));
    assert_fails(&["[\"elsewhere\"]"], || on_host(with_crashes().must_reach("elsewhere"), recover));
}

#[test]
fn buggify_fires_only_among_random_faults() {
    fn fires() -> bool {
        (0..50).any(|_| buggify!())
    }

    let main = async |_, _| if fires() { panic!("the rare path") } else { Ok(()) };
    assert_fails(&["the rare path", "buggify! was true at"], || on_host(with_crashes(), main));
    on_host(aidb_sim::test(0..20).quiet().faults(|_| FaultConfig::default()), main);
    with_crashes().services(|sim| {
        sim.host("api", async |_| Ok(fs::write("file", "").await?));
        sim.client("user", async move {
            sim.settle().await;
            assert!(!fires());
            Ok(())
        });
    });
    assert!(!fires());
}

#[test]
fn dependencies_are_quiet_in_the_report_but_reach_the_subscriber() {
    if is_child() {
        tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
        return on_host(fault_free().hermetic(), async |_, _| {
            let file = "/home/ada/.cargo/registry/src/index/pool-1.0.0/src/lib.rs";
            tracing::info_span!("request", id = 7).in_scope(|| tracing::info!(log.file = file, "connecting"));
            tracing::warn!(log.file = file, "exhausted");
            panic!("the end")
        });
    }
    let output = run_child(&[]).1;
    let (log, summary) = output.split_once("the last events").expect(&output);
    assert!(log.contains("request{id=7}: hermetic: connecting"), "{output}");
    assert!(summary.contains("WARN exhausted") && !summary.contains("connecting"), "{output}");
}
