//! Benchmarks the simulator, measuring switch points (calls where the scheduler may switch threads) and crash-recovery
//! cycles per second.
#![allow(clippy::disallowed_methods, reason = "measures real time")]

use aidb::env::{Mutex, OpenMode, SyncKind};
use aidb_sim::{Exit, FaultConfig, Harness, Rate, Schedule, Simulated, WorldConfig, run};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

/// Runs four threads that do nothing but contend for a lock.
fn contend_for_lock(harness: &mut Harness) {
    harness.run_process(|env| {
        let shared = Arc::new(Mutex::<u64>::new(0));
        let thread = |_| {
            let shared = Arc::clone(&shared);
            env.spawn_local("adder", move || {
                for _ in 0..100_000 {
                    *shared.lock() += 1;
                }
            })
        };
        let threads: Vec<_> = (0..4).map(thread).collect();
        for thread in threads {
            assert!(thread.join());
        }
    });
}

/// Appends to a file and syncs it, resuming after each crash until the file holds 4,000 bytes.
fn append_and_sync(harness: &mut Harness) {
    loop {
        let exit = harness.run_process(|env| {
            let path = Path::new("/log");
            let disk = env.disk();
            let file = disk.open(path, OpenMode::ReadWrite).or_else(|_| disk.open(path, OpenMode::CreateNew));
            let Ok(file) = file else { return };
            let _ = disk.sync_dir(Path::new("/"));
            let mut offset = file.len().unwrap_or(0);
            while offset < 4000 {
                let _ = file.write_at(&[7; 40], offset).and_then(|()| file.sync(SyncKind::Data));
                offset += 40;
            }
        });
        if !matches!(exit, Exit::Crashed { .. }) {
            break;
        }
    }
}

fn main() {
    for one_in in [1, 20] {
        let config = WorldConfig { schedule: Schedule::Random { one_in }, ..WorldConfig::calm(1) };
        let start = Instant::now();
        let outcome = run(&config, contend_for_lock);
        let ns = start.elapsed().as_nanos() as u64 / outcome.steps;
        println!("switching 1 in {one_in:>2}: {ns} ns a step, {} events, {:?}", outcome.events, outcome.violation);
    }

    let start = Instant::now();
    let mut crashes = 0;
    let mut steps = 0;
    for seed in 0..2000 {
        let faults =
            FaultConfig { crash: Rate::one_in(100), crashes_max: 3, crash_power_percent: 70, ..FaultConfig::default() };
        let outcome = run(&WorldConfig { faults, ..WorldConfig::calm(seed) }, append_and_sync);
        assert_eq!(outcome.violation, None);
        crashes += outcome.crashes;
        steps += outcome.steps;
    }

    let seconds = start.elapsed().as_secs_f64();
    println!(
        "2000 runs: {:.0} runs/s, {:.0} crashes/s, {:.0} ns a step",
        2000.0 / seconds,
        crashes as f64 / seconds,
        seconds * 1e9 / steps as f64
    );
}
