//! Tests of the simulator's threads, locks, time, faults and replay.
#![allow(clippy::disallowed_methods, reason = "runs worlds on OS threads and in a child process")]

mod faults;
mod nodes;

use crate::{Exit, FaultEvent, Harness, Outcome, Rate, Schedule, Simulated, Violation, WorldConfig, run};
use aidb::env::{Condvar, Env, Mutex, OpenMode, RwLock, SyncKind};
use aidb_env::hooks;
use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

fn process(config: &WorldConfig, main: impl FnOnce(Env) + 'static) -> Outcome {
    run(config, |harness| {
        harness.run_process(main);
    })
}

fn kind(outcome: &Outcome) -> &str {
    outcome.violation.as_ref().map_or("", |violation| &violation.kind)
}

fn random(seed: u64) -> WorldConfig {
    WorldConfig { schedule: Schedule::Random { one_in: 2 }, ..WorldConfig::calm(seed) }
}

/// Spawns `count` threads and joins them. `body` receives each thread's index.
fn run_threads(env: &Env, name: &str, count: u64, body: impl Fn(&Env, u64) + Clone + 'static) {
    let spawn = |number| {
        let body = body.clone();
        let thread_env = env.clone();
        env.spawn_local(name, move || body(&thread_env, number))
    };
    let threads: Vec<_> = (0..count).map(spawn).collect();
    for thread in threads {
        assert!(thread.join());
    }
}

/// A workload that exercises threads, locks, a condition variable, clocks and the disk, and then exits cleanly.
fn busy(env: &Env) {
    let shared = Arc::new((Mutex::new(0u64), Condvar::default()));
    env.disk().create_dir_all(Path::new("/db")).ok();
    let cloned = Arc::clone(&shared);
    run_threads(env, "worker", 4, move |env, number| {
        let path = Path::new("/db").join(format!("file-{}-{number}", env.incarnation()));
        let Ok(file) = env.disk().open(&path, OpenMode::CreateNew) else { return };
        for round in 0..20 {
            let _ = file.write_at(&env.rand_u64().to_be_bytes(), round * 8);
            if hooks::buggify("sleep") {
                env.sleep(Duration::from_micros(number * 10));
            }
            let mut count = cloned.0.lock();
            *count += 1;
            cloned.1.notify_one();
            while *count < round {
                cloned.1.wait_for(&mut count, Duration::from_micros(50));
            }
            drop(count);
            let _ = file.sync(SyncKind::Data);
        }
        let _ = env.disk().sync_dir(Path::new("/db"));
        hooks::reached("worker done");
    });
    let _ = env.wall();
    env.note(*shared.0.lock(), String::new);
}

fn busy_body(harness: &mut Harness) {
    for _ in 0..6 {
        if harness.run_process(|env| busy(&env)) == Exit::Violated {
            return;
        }
    }
}

#[test]
fn same_seed_is_the_same_run() {
    for seed in 0..60 {
        let config = WorldConfig::swarm(seed);
        let first = run(&config, busy_body);
        let second = std::thread::scope(|scope| scope.spawn(|| run(&config, busy_body)).join().expect("no panic"));
        assert_eq!(first, second, "seed {seed}");
        assert_eq!(first.violation, None, "seed {seed}");
    }
}

#[test]
fn different_seeds_are_different_runs() {
    let hashes: std::collections::BTreeSet<u64> =
        (0..50).map(|seed| run(&WorldConfig::swarm(seed), busy_body).hash).collect();
    assert_eq!(hashes.len(), 50);
}

/// Prints run hashes. The next test runs this in a child process.
#[test]
#[ignore = "run by a_child_process_gives_the_same_hashes"]
fn print_hashes() {
    for seed in 0..30 {
        let outcome = run(&WorldConfig::swarm(seed), busy_body);
        println!("hash {seed} {:x} {:x} {}", outcome.hash, outcome.state_hash, outcome.events);
    }
}

#[test]
fn a_child_process_gives_the_same_hashes() {
    let executable = std::env::current_exe().expect("the path of this test");
    let child = std::process::Command::new(executable)
        .args(["--exact", "tests::print_hashes", "--ignored", "--nocapture"])
        .output()
        .expect("failed to rerun the test binary");
    let text = String::from_utf8_lossy(&child.stdout);
    for seed in 0..30 {
        let outcome = run(&WorldConfig::swarm(seed), busy_body);
        let line = format!("hash {seed} {:x} {:x} {}", outcome.hash, outcome.state_hash, outcome.events);
        assert!(text.contains(&line), "not in the child's output: {line}");
    }
}

#[test]
fn recording_adds_notes_without_changing_the_run() {
    let config = WorldConfig::swarm(3);
    let plain = run(&config, busy_body);
    let recorded = run(&WorldConfig { record_trace: true, record_switches: true, ..config }, busy_body);
    assert_eq!((plain.hash, plain.events), (recorded.hash, recorded.events));
    assert_eq!(recorded.trace.len() as u64, recorded.events);
    assert!(recorded.trace.iter().any(|event| event.note.contains("/db/file-1-0")));
}

#[test]
fn mutex_provides_mutual_exclusion() {
    for seed in 0..50 {
        let outcome = process(&random(seed), |env| {
            let counter = Arc::new(Mutex::new(0));
            let cloned = Arc::clone(&counter);
            run_threads(&env, "adder", 5, move |_, _| {
                for _ in 0..10 {
                    let mut count = cloned.lock();
                    let before = *count;
                    hooks::yield_point();
                    *count = before + 1;
                }
            });
            assert_eq!(*counter.lock(), 50);
        });
        assert_eq!(outcome.violation, None, "seed {seed}");
    }
}

#[test]
fn racy_update_is_found() {
    let racy = |env: Env| {
        let value = Rc::new(Cell::new(0));
        let cloned = Rc::clone(&value);
        run_threads(&env, "racer", 2, move |_, _| {
            let before = cloned.get();
            hooks::yield_point();
            cloned.set(before + 1);
        });
        assert_eq!(value.get(), 2, "an update is lost");
    };
    assert!((0..20).any(|seed| kind(&process(&WorldConfig::calm(seed), racy)) == Violation::PANIC));
}

#[test]
fn deadlock_is_found_and_names_the_threads() {
    let found = (0..50).find_map(|seed| {
        let outcome = process(&random(seed), |env| {
            let locks = Arc::new((Mutex::new(()), Mutex::new(())));
            let other = Arc::clone(&locks);
            let thread = env.spawn("backwards", move || {
                let _second = other.1.lock();
                let _first = other.0.lock();
            });
            let first = locks.0.lock();
            let second = locks.1.lock();
            drop((first, second));
            thread.expect("spawned").join();
        });
        outcome.violation
    });
    let violation = found.expect("some schedule deadlocks");
    assert_eq!(violation.kind, Violation::DEADLOCK);
    assert!(violation.message.contains("'backwards' waits for mutex"), "{violation}");
    assert!(violation.message.contains("held by 0 'main'"), "{violation}");
}

#[test]
fn lost_wakeup_is_found() {
    // The flag is checked outside the lock that the wait uses, so a notification in between is lost.
    let program = |env: Env| {
        let shared = Arc::new((Mutex::new(()), Condvar::default(), std::sync::atomic::AtomicBool::new(false)));
        let cloned = Arc::clone(&shared);
        let thread = env.spawn("setter", move || {
            hooks::yield_point();
            cloned.2.store(true, std::sync::atomic::Ordering::Relaxed);
            cloned.1.notify_one();
        });
        if !shared.2.load(std::sync::atomic::Ordering::Relaxed) {
            let mut guard = shared.0.lock();
            shared.1.wait(&mut guard);
        }
        thread.expect("spawned").join();
    };
    let kinds: Vec<String> = (0..100).map(|seed| kind(&process(&random(seed), program)).to_owned()).collect();
    assert!(kinds.iter().any(|kind| kind == Violation::DEADLOCK) && kinds.iter().any(String::is_empty));
}

#[test]
fn correct_condvar_never_loses_a_wakeup() {
    for seed in 0..200 {
        let mut config = random(seed);
        config.faults.spurious_wakeup = Rate::one_in(4);
        let outcome = process(&config, |env| {
            let queue = Arc::new((Mutex::new(Vec::new()), Condvar::default()));
            let cloned = Arc::clone(&queue);
            let consumer = env.spawn("consumer", move || {
                for expected in 0..10 {
                    let mut items = cloned.0.lock();
                    while items.is_empty() {
                        cloned.1.wait(&mut items);
                    }
                    assert_eq!(items.remove(0), expected);
                }
            });

            for item in 0..10 {
                queue.0.lock().push(item);
                queue.1.notify_one();
            }
            assert!(consumer.expect("spawned").join());
        });
        assert_eq!(outcome.violation, None, "seed {seed}");
    }
}

#[test]
fn timed_wait_expires_on_time() {
    let outcome = process(&WorldConfig::calm(1), |env| {
        let lock = Mutex::new(());
        let condvar = Condvar::default();
        let before = env.now();
        let mut guard = lock.lock();
        assert!(condvar.wait_for(&mut guard, Duration::from_secs(5)));
        let waited = env.now().since(before);
        assert!(waited >= Duration::from_secs(5) && waited < Duration::from_secs(6), "{waited:?}");
        env.sleep(Duration::from_secs(3600));
    });
    assert_eq!(outcome.violation, None);
    assert!(outcome.sim_ns > 3_605_000_000_000);
}

#[test]
fn readers_share_and_writers_exclude() {
    for seed in 0..50 {
        let outcome = process(&random(seed), |env| {
            let shared = Arc::new(RwLock::new((0, 0)));
            let cloned = Arc::clone(&shared);
            run_threads(&env, "thread", 6, move |_, number| {
                for _ in 0..5 {
                    if number < 2 {
                        let mut pair = cloned.write();
                        pair.0 += 1;
                        hooks::yield_point();
                        pair.1 += 1;
                    } else {
                        let pair = cloned.read();
                        hooks::yield_point();
                        assert_eq!(pair.0, pair.1);
                    }
                }
            });
            assert_eq!(*shared.read(), (10, 10));
        });
        assert_eq!(outcome.violation, None, "seed {seed}");
    }
}

#[test]
fn spinning_threads_make_progress_under_every_schedule() {
    let schedules = [
        Schedule::Calm,
        Schedule::Random { one_in: 100 },
        Schedule::Priority { changes: 2, horizon: 100 },
        Schedule::Explicit(vec![]),
    ];

    for schedule in schedules {
        let outcome = process(&WorldConfig { schedule, ..WorldConfig::calm(2) }, |env| {
            let done = Rc::new(Cell::new(false));
            let cloned = Rc::clone(&done);
            let thread = env.spawn_local("setter", move || cloned.set(true));
            while !done.get() {
                hooks::yield_point();
            }
            thread.join();
        });
        assert_eq!(outcome.violation, None);
    }
}

#[test]
fn endless_run_is_a_livelock() {
    let config = WorldConfig { steps_max: 10_000, ..WorldConfig::calm(1) };
    let outcome = process(&config, |_| {
        loop {
            hooks::yield_point();
        }
    });
    assert_eq!(kind(&outcome), Violation::LIVELOCK);
}

#[test]
fn thread_that_outlives_main_is_a_leak() {
    let blocked = |env: Env| {
        env.spawn_local("left behind", || {
            let lock = Mutex::new(());
            let condvar = Condvar::default();
            condvar.wait(&mut lock.lock());
        });
    };
    let outcome = process(&WorldConfig::calm(1), blocked);
    assert_eq!(kind(&outcome), Violation::LEAK);
    assert!(outcome.violation.unwrap().message.contains("'left behind'"));
    assert_eq!(process(&WorldConfig { leak_check: false, ..WorldConfig::calm(1) }, blocked).violation, None);
    let exits_soon = |env: Env| {
        let thread_env = env.clone();
        env.spawn_local("ends soon", move || thread_env.sleep(Duration::from_secs(1)));
    };
    assert_eq!(process(&WorldConfig::calm(1), exits_soon).violation, None);
}

#[test]
fn thread_panic_reports_message_and_location() {
    for seed in 0..20 {
        let outcome = process(&WorldConfig::calm(seed), |env| {
            let lock = Arc::new(Mutex::new(0));
            let held = Arc::clone(&lock);
            let thread = env.spawn("asserts", move || {
                let _guard = held.lock();
                assert_eq!(1 + 1, 3, "arithmetic");
            });
            thread.expect("spawned").join();
            *lock.lock() += 1;
        });
        let violation = outcome.violation.expect("it panicked");
        assert_eq!(violation.kind, Violation::PANIC);
        assert!(violation.message.contains("'asserts'") && violation.message.contains("arithmetic"), "{violation}");
        assert!(violation.message.contains(concat!(file!(), ":")), "{violation}");
    }
}

#[test]
fn body_panic_is_a_violation() {
    let outcome = run(&WorldConfig::calm(0), |_| panic!("oracle disagrees"));
    assert_eq!(kind(&outcome), Violation::BODY);
    assert!(outcome.violation.unwrap().message.contains("oracle disagrees"));
}

#[test]
fn first_checker_violation_ends_the_run() {
    let outcome = run(&WorldConfig::calm(0), |harness| {
        let exit = harness.run_process(|env| {
            env.spawn_local("other", || ()).join();
            env.violation("model", "a wrong value");
        });
        assert_eq!(exit, Exit::Violated);
        harness.violation("late", "not counted");
        assert_eq!(harness.run_process(|_| unreachable!("the run is over")), Exit::Violated);
    });
    assert_eq!(outcome.violation, Some(Violation { kind: "model".into(), message: "a wrong value".into() }));
}

/// A stand-in for an engine, whose destructor makes every kind of call that a real engine's might.
struct FakeEngine {
    env: Env,
    lock: Arc<Mutex<u32>>,
    dropped: Rc<Cell<u32>>,
}

impl Drop for FakeEngine {
    fn drop(&mut self) {
        self.dropped.set(self.dropped.get() + 1);
        *self.lock.lock() += 1;
        self.env.sleep(Duration::from_secs(1));
        assert!(self.env.disk().open(Path::new("/x"), OpenMode::CreateNew).is_err());
        assert!(self.env.spawn("too late", || ()).is_err());
        Condvar::default().wait(&mut self.lock.lock());
        Condvar::default().notify_all();
        hooks::yield_point();
    }
}

#[test]
fn killed_threads_unwind_without_blocking() {
    for seed in 0..50 {
        let config = WorldConfig { also: vec![FaultEvent::process_crash(seed % 6, seed % 2 == 0)], ..random(seed) };
        let dropped = Rc::new(Cell::new(0));
        let outcome = run(&config, |harness| {
            let counter = Rc::clone(&dropped);
            let exit = harness.run_process(move |env| {
                let lock = Arc::new(Mutex::new(0));
                let new_engine =
                    |env: &Env| FakeEngine { env: env.clone(), lock: Arc::clone(&lock), dropped: Rc::clone(&counter) };
                let one = new_engine(&env);
                let two = new_engine(&env);
                let thread_env = env.clone();
                env.spawn_local("holds the lock", move || {
                    let _guard = two.lock.lock();
                    thread_env.sleep(Duration::from_secs(1000));
                });
                let file = env.disk().open(Path::new("/f"), OpenMode::CreateNew).expect("no I/O errors are injected");
                let other = one.lock.clone();
                env.spawn_local("wants the lock", move || drop(other.lock()));
                for byte in 0..10 {
                    file.write_at(&[byte], u64::from(byte)).expect("no I/O errors are injected");
                }
                drop(one);
            });
            assert_eq!(exit, Exit::Crashed { power: false });
            assert_eq!(harness.run_process(|env| assert!(env.disk().list(Path::new("/")).is_ok())), Exit::Finished);
        });
        assert_eq!(outcome.violation, None, "seed {seed}");
        assert_eq!((outcome.crashes, outcome.incarnations), (1, 2));
        assert!(dropped.get() >= 1);
    }
}

#[test]
fn a_lock_of_a_simulation_refuses_to_block_another_thread() {
    let outcome = process(&WorldConfig::calm(1), |_| {
        let lock = Arc::new(Mutex::new(()));
        let other = Arc::clone(&lock);
        let _held = lock.lock();
        assert!(std::thread::spawn(move || drop(other.lock())).join().is_err(), "the lock has two holders");
    });
    assert_eq!(outcome.violation, None);
}

#[test]
fn blocking_destructor_is_reported_without_hanging() {
    struct BlocksOnDrop;
    impl Drop for BlocksOnDrop {
        fn drop(&mut self) {
            let lock = Mutex::new(());
            let condvar = Condvar::default();
            let mut guard = lock.lock();
            loop {
                condvar.wait(&mut guard);
            }
        }
    }

    // Use a separate OS thread, because abandoning a fiber mid-unwind leaves its thread permanently marked as
    // panicking.
    let config = WorldConfig { also: vec![FaultEvent::process_crash(0, false)], ..WorldConfig::calm(0) };
    let run = move || {
        let outcome = process(&config, |env| {
            let _blocker = BlocksOnDrop;
            let _ = env.disk().open(Path::new("/f"), OpenMode::CreateNew);
        });
        assert_eq!(kind(&outcome), Violation::DROP_BLOCKS);
    };
    std::thread::spawn(run).join().expect("the blocking destructor is detected");
}

#[test]
fn locks_work_outside_a_world_and_in_the_body() {
    let lock = Mutex::new(1);
    *lock.lock() += 1;
    assert!(lock.try_lock().is_some());
    let rwlock = RwLock::new(1);
    assert_eq!((*rwlock.read(), *rwlock.read()), (1, 1));
    let slot = Rc::new(RefCell::new(None));
    let outcome = run(&WorldConfig::calm(0), |harness| {
        let cloned = Rc::clone(&slot);
        harness.run_process(move |_| *cloned.borrow_mut() = Some(Mutex::new(5)));
        assert_eq!(*slot.borrow().as_ref().expect("the process stored a mutex").lock(), 5);
    });
    assert_eq!(outcome.violation, None);
    assert_eq!(*slot.borrow().as_ref().expect("the process stored a mutex").lock(), 5);
}

#[test]
fn planted_bugs_and_marks_are_seen() {
    let config = WorldConfig { planted: ["ack_early".to_owned()].into(), ..WorldConfig::calm(0) };
    let outcome = process(&config, |_| {
        assert!(hooks::planted("ack_early") && !hooks::planted("other"));
        hooks::reached("a.b");
        hooks::reached("a.b");
    });
    assert_eq!(outcome.violation, None);
    assert_eq!(outcome.marks.into_iter().collect::<Vec<_>>(), ["a.b"]);
}

#[test]
fn worlds_run_in_parallel_without_sharing() {
    let sequential: Vec<u64> = (0..8).map(|seed| run(&WorldConfig::swarm(seed), busy_body).hash).collect();
    let parallel: Vec<u64> = std::thread::scope(|scope| {
        let worlds: Vec<_> =
            (0..8).map(|seed| scope.spawn(move || run(&WorldConfig::swarm(seed), busy_body).hash)).collect();
        worlds.into_iter().map(|world| world.join().expect("no panic")).collect()
    });
    assert_eq!(sequential, parallel);
}
