//! Simulation tests for the raw log. Threads append, sync and drop segments under process crashes and power losses. The
//! log is then reopened and checked against its durability guarantees.
//!
//! The oracle records every appended frame by position. Recovery must return a byte-identical prefix that includes all
//! acknowledged frames. After bit rot, it may instead fail with an error that identifies the file. If the log was
//! closed cleanly, bit rot may only lose the frames right before the final MARK (a durability marker frame).
//!
//! These runs must also detect each of the log's planted bugs within a fixed number of seeds.
#![allow(clippy::disallowed_types, reason = "the oracle is shared between fibers of one OS thread")]

use aidb::env::Env;
use aidb::{Error, ErrorKind};
use aidb_engine::aof::{MARKS, PLANTED_BUGS};
use aidb_engine::log::{Append, FrameKind, Log, LogOptions, Lsn};
use aidb_env::hooks;
use aidb_sim::test_scale::{is_whole, scaled};
use aidb_sim::{Exit, Fault, FaultEvent, Harness, Outcome, Rate, Simulated, WorldConfig, roll, run};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;

const DIR: &str = "/wal";
/// Number of times that the process is started with faults enabled in each run.
const STARTS: u64 = 6;
/// How many bytes a single corruption can destroy: the MARK and the frames right before it.
const ROT_BYTES: u64 = 64 + 48;

/// Workload parameters, derived from the seed.
#[derive(Clone, Copy)]
struct Plan {
    seed: u64,
    threads: u64,
    steps: u64,
    payload_max: u64,
    segment_bytes: u64,
    buffer_bytes: usize,
}

impl Plan {
    fn new(seed: u64) -> Plan {
        let random = |label: &str, n: u64| roll(seed, label, 0) % n;
        Plan {
            seed,
            threads: 1 + random("threads", 4),
            steps: 4 + random("steps", 24),
            payload_max: [30, 300, 3000, 9000][random("payload", 4) as usize],
            segment_bytes: [8192, 8192, 16384, 65536][random("segment", 4) as usize],
            buffer_bytes: [0, 500, 1 << 20][random("buffer", 3) as usize],
        }
    }

    fn options(&self) -> LogOptions {
        LogOptions { segment_bytes: self.segment_bytes, buffer_bytes: self.buffer_bytes, ..LogOptions::default() }
    }
}

#[derive(Default)]
struct Oracle {
    /// Maps each frame's end position to its payload number.
    issued: BTreeMap<u64, u64>,
    /// Payload numbers of the appends that are still in progress.
    in_flight: BTreeSet<u64>,
    next: u64,
    acknowledged: u64,
    /// Frames before this position have reached the operating system, so they survive a process crash.
    written_to_os: u64,
    /// Frames before this position may be dropped.
    dropped: u64,
    /// Whether the previous process closed the log cleanly.
    closed: bool,
    /// A violation that only counts if no bit rot was injected. [`drive`] decides, because only the harness knows.
    tentative_violation: Option<String>,
}

/// Generates the payload for `number`.
fn payload(number: u64, max: u64) -> Vec<u8> {
    let len = roll(number, "len", 0) % max;
    let mut payload = format!("{number:016x}").into_bytes();
    payload.extend((0..len).map(|at| (roll(number, "byte", at / 64) >> (at % 8 * 8)) as u8));
    payload
}

fn payload_number(payload: &[u8]) -> Option<u64> {
    u64::from_str_radix(std::str::from_utf8(payload.get(..16)?).ok()?, 16).ok()
}

/// Checks the recovered frames against the oracle, and describes the first violation.
fn check_recovery(oracle: &Oracle, recovered: &[(u64, u64, u64)], corrupted: bool, closed: bool) -> Option<String> {
    if let Some(pair) = recovered.windows(2).find(|pair| pair[0].1 > pair[1].0) {
        return Some(format!("frames overlap: {pair:?}"));
    }
    for (_, end, number) in recovered {
        match oracle.issued.get(end) {
            Some(issued) if issued == number => {}
            None if oracle.in_flight.contains(number) => {}
            other => return Some(format!("frame {number:x} ends at {end}, where {other:x?} was issued")),
        }
    }

    let last = recovered.last().map_or(0, |frame| frame.1);
    let ends: BTreeSet<u64> = recovered.iter().map(|frame| frame.1).collect();
    let missing = oracle.issued.keys().find(|end| **end > oracle.dropped && **end <= last && !ends.contains(*end));
    if let Some(end) = missing {
        return Some(format!("the frame that ends at {end} is missing before {last}"));
    }

    let durable_end = match (corrupted, closed) {
        (false, _) => oracle.acknowledged.max(oracle.written_to_os),
        (true, true) => oracle.acknowledged.saturating_sub(ROT_BYTES),
        (true, false) => 0,
    };
    let mut lost = oracle.issued.range(last + 1..).map(|(end, _)| *end);
    let lost = lost.find(|end| *end > oracle.dropped && *end <= durable_end)?;
    Some(format!("the frame that ends at {lost} was acknowledged and is lost; the log ends at {last}"))
}

/// Resets the oracle to the recovered frames.
fn reset_oracle(oracle: &mut Oracle, recovered: &[(u64, u64, u64)]) {
    let last = recovered.last().map_or(0, |frame| frame.1);
    oracle.issued.split_off(&(last + 1));
    oracle.issued.extend(recovered.iter().map(|(_, end, number)| (*end, *number)));
    oracle.in_flight.clear();
    oracle.acknowledged = last;
    oracle.written_to_os = last;
}

/// Runs the process once: recovers the log, checks it, and appends more frames.
fn process(env: &Env, oracle: &Rc<RefCell<Oracle>>, plan: Plan, last: bool) {
    let closed = std::mem::take(&mut oracle.borrow_mut().closed);
    let mut recovered = Vec::new();
    let mut mismatch_lsn = None;
    let opened = Log::open(env.clone(), Path::new(DIR), plan.options(), &mut |frame| {
        let number = payload_number(frame.payload).filter(|number| payload(*number, plan.payload_max) == frame.payload);
        match number {
            Some(number) => recovered.push((frame.lsn.0, frame.end.0, number)),
            None => mismatch_lsn = mismatch_lsn.or(Some(frame.lsn.0)),
        }
        Ok(())
    });

    if let Some(lsn) = mismatch_lsn {
        env.violation("value", format!("the payload of the frame at {lsn} is not what was appended"));
    }
    let (log, report) = match opened {
        Ok(opened) => opened,
        // The log is too corrupt to open, so there is nothing more to check.
        Err(error) if matches!(error.kind(), ErrorKind::Corruption { .. }) => {
            oracle.borrow_mut().tentative_violation = Some(format!("no corruption was injected: {error}"));
            return;
        }
        Err(error) if last => env.violation("refused", format!("failed to open on a healthy disk: {error}")),
        Err(_) => return,
    };
    assert!(report.unknown.is_empty() && report.frames == recovered.len() as u64);
    let verdict = |corrupted| check_recovery(&oracle.borrow(), &recovered, corrupted, closed);
    if let Some(violation) = verdict(true) {
        env.violation("durability", violation);
    }

    let tentative_violation = verdict(false);
    if tentative_violation.is_some() {
        oracle.borrow_mut().tentative_violation = tentative_violation;
        return;
    }

    reset_oracle(&mut oracle.borrow_mut(), &recovered);
    let threads: Vec<_> = (0..plan.threads)
        .map(|thread| {
            let env = env.clone();
            let log = log.clone();
            let oracle = Rc::clone(oracle);
            env.clone().spawn_local(format!("appender {thread}"), move || {
                // A failure poisons the log, so the other threads will stop too.
                let _ = appender(&env, &log, &oracle, plan);
            })
        })
        .collect();
    for thread in threads {
        thread.join();
    }

    if env.below(2) == 0 && log.close().is_ok() {
        let end = log.end().0;
        let mut oracle = oracle.borrow_mut();
        oracle.acknowledged = oracle.acknowledged.max(end);
        oracle.closed = true;
    }
}

/// What a thread does after an append.
#[derive(Clone, Copy)]
enum AfterAppend {
    Sync,
    WriteOut,
    Mark,
    Truncate,
    Yield,
}

/// The actions to pick from. Repeating an action increases its weight.
const AFTER_APPEND: [AfterAppend; 8] = {
    use AfterAppend::{Mark, Sync, Truncate, WriteOut, Yield};
    [Sync, Sync, Sync, Sync, WriteOut, Mark, Truncate, Yield]
};

fn appender(env: &Env, log: &Log, oracle: &Rc<RefCell<Oracle>>, plan: Plan) -> Result<(), Error> {
    for _ in 0..plan.steps {
        oracle.borrow_mut().next += 1;
        let number = oracle.borrow().next;
        oracle.borrow_mut().in_flight.insert(number);
        let bytes = payload(number, plan.payload_max);
        let (head, tail) = bytes.split_at(8);
        let append = Append { kind: FrameKind::Data, count: 1, first_id: Some(number), tag: 0, parts: &[head, tail] };
        let end = log.append(&append)?.end;
        oracle.borrow_mut().in_flight.remove(&number);
        oracle.borrow_mut().issued.insert(end.0, number);

        match AFTER_APPEND[env.below(AFTER_APPEND.len() as u64) as usize] {
            AfterAppend::Sync => {
                log.sync_to(end)?;
                let mut oracle = oracle.borrow_mut();
                oracle.acknowledged = oracle.acknowledged.max(end.0);
                // Durability is tracked by position, so this also acknowledges other threads' frames.
                oracle.acknowledged = oracle.acknowledged.max(log.durable().0);
            }
            AfterAppend::WriteOut => {
                log.write_out()?;
                let mut oracle = oracle.borrow_mut();
                oracle.written_to_os = oracle.written_to_os.max(end.0);
            }
            AfterAppend::Mark => log.mark()?,
            AfterAppend::Truncate => {
                let durable = log.durable().0;
                let before = durable - env.below(durable + 1) / 2;
                let mut lock = oracle.borrow_mut();
                lock.dropped = lock.dropped.max(before);
                drop(lock);
                log.truncate_before(Lsn(before))?;
            }
            AfterAppend::Yield => hooks::yield_point(),
        }
    }
    Ok(())
}

fn drive(harness: &mut Harness, plan: Plan) {
    // Create the directory up front, because a failed sync could otherwise make it disappear without a trace.
    harness.env().disk().create_dir_all(Path::new(DIR)).expect("harness I/O cannot fail");
    let oracle = Rc::new(RefCell::new(Oracle::default()));
    for start in 0..=STARTS {
        let last = start == STARTS;
        if last {
            harness.set_crashes(false);
            harness.set_faults(false);
        }

        let process_oracle = Rc::clone(&oracle);
        let exit = harness.run_process(move |env| process(&env, &process_oracle, plan, last));
        let tentative_violation = oracle.borrow_mut().tentative_violation.take();
        if let Some(violation) = tentative_violation {
            if harness.damage().is_empty() {
                harness.violation("durability", violation);
            }
            return;
        }

        if matches!(exit, Exit::Violated) {
            return;
        }

        // Like a power loss, a failed sync can drop unsynced data from the page cache.
        let fails_syncs = |event: &FaultEvent| matches!(event.fault, Fault::SyncFail { .. } | Fault::NoSpace { .. });
        let mut loses_page_cache = exit == Exit::Crashed { power: true } || harness.fired().iter().any(fails_syncs);
        if !matches!(exit, Exit::Crashed { .. }) && !last && roll(plan.seed, "power", start).is_multiple_of(2) {
            harness.power_loss(harness.loss(start));
            loses_page_cache = true;
        }
        if loses_page_cache {
            oracle.borrow_mut().written_to_os = 0;
        }
    }
}

/// Runs one seed with `bugs` planted.
fn run_seed(seed: u64, bugs: &[&str]) -> Outcome {
    let mut config = WorldConfig::swarm(seed);
    // At the tail of the log, these two faults are indistinguishable from a write that never happened.
    config.faults.misdirected = Rate(0);
    config.faults.lost_write = Rate(0);
    // The final recovery needs a readable disk.
    config.faults.read_error_sticky_percent = 0;
    // Delayed threads would require more seeds, and these bugs do not need them.
    config.faults.behind = Rate(0);
    config.planted = bugs.iter().map(|bug| (*bug).to_owned()).collect();
    config.steps_max = 2_000_000;
    let plan = Plan::new(seed);
    run(&config, |harness| drive(harness, plan))
}

/// Returns how many seeds to run: `AIDB_SEEDS` if set, or else enough for a few seconds.
fn seeds() -> u64 {
    std::env::var("AIDB_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(scaled(100, 600))
}

#[test]
#[ignore = "long: run with --ignored"]
fn acknowledged_frames_survive_tolerated_faults() {
    let mut marks = BTreeSet::new();
    for seed in 0..seeds() {
        let outcome = run_seed(seed, &[]);
        assert_eq!(outcome.violation, None, "seed {seed}");
        marks.extend(outcome.marks);
    }
    // Unit tests cover the points that need a nearly full disk or 256 KiB frames. Bit rot before a MARK takes hundreds
    // of seeds to hit, so it has a dedicated scenario.
    let covered_elsewhere = ["aof.direct", "aof.no_reserve", "aof.damage_below_mark"];
    for mark in MARKS.iter().filter(|mark| !covered_elsewhere.contains(mark)) {
        assert!(marks.contains(*mark), "{mark} was never reached");
    }
}

/// Planted bugs that take many seeds to detect, so only full test runs check them.
const RARE_BUGS: [&str; 5] = [
    "aof_gap_ignored",
    "aof_ignore_sync_error",
    "aof_marks_ignored",
    "aof_marks_never_advance",
    "aof_refusal_drops_batch",
];

#[test]
#[ignore = "long: run with --ignored"]
fn every_planted_bug_is_found() {
    let mut missed = Vec::new();
    for (bug, label) in PLANTED_BUGS.iter().filter(|(bug, _)| is_whole() || !RARE_BUGS.contains(bug)) {
        match (0..1500).find(|seed| run_seed(*seed, &[bug]).violation.is_some()) {
            Some(seed) => println!("{bug}: seed {seed}"),
            None => missed.push(format!("{bug}: {label}")),
        }
    }
    assert!(missed.is_empty(), "not found: {missed:#?}");
}

#[test]
fn runs_are_deterministic() {
    for seed in 0..scaled(3, 20) {
        let first = run_seed(seed, &[]);
        let second = run_seed(seed, &[]);
        assert_eq!((first.hash, first.events), (second.hash, second.events), "seed {seed}");
    }
}
