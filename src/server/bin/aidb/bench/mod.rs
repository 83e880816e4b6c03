//! `aidb bench`: measures the engine with db_bench's workloads and verifies every result.
//!
//! [`run`] runs the workloads in order. Each starts its threads ([`work`]), times them ([`meter`]) and becomes one
//! [`report::Row`]. The calling thread waits and draws a progress bar. After a workload that writes, it waits for
//! flushes and compactions outside the timing, so that amplification counts all of the work.
//!
//! `benches/peers` compiles `client`, `data`, `meter` and `store` too, and runs them on other engines.
//!
//! The workload definitions follow `db_bench.cc` in LevelDB and RocksDB.

mod client;
mod data;
mod dir;
mod meter;
mod options;
mod report;
mod store;
mod work;
mod workload;

pub(crate) use options::{HELP, Options};

use aidb_engine::{DB, Durability, Statistics, WriteOptions};
use client::{Target, shares};
use data::{Ledger, Values};
use dir::BenchDir;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use meter::{Outcome, Progress};
use report::Row;
use std::io::{IsTerminal, Write};
use std::path::Path;
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};
use store::Aidb;
use work::Job;
use workload::Workload;

const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the workloads in `options`.
pub(crate) fn run(options: &Options) -> Result<(), String> {
    options.check()?;
    let workloads = options.workloads();
    let dir = BenchDir::take(options)?;
    let json_on_stdout = options.json.as_deref() == Some(Path::new("-"));
    let print = |line: &str| {
        // Ignore write errors, because a closed pipe only means that the reader has seen enough.
        let _ =
            if json_on_stdout { writeln!(std::io::stderr(), "{line}") } else { writeln!(std::io::stdout(), "{line}") };
    };
    print(&format!(
        "{} keys of {} B with values of {} B, {} threads, durability {}, in {}",
        options.num,
        options.key_bytes,
        options.value_bytes,
        options.threads,
        options.durability.name(),
        dir.dir().display()
    ));

    print(&report::head());
    let mut bench = Bench::new(options, &dir)?;
    let mut rows = Vec::new();
    for workload in workloads {
        let row = bench.run(workload).map_err(|error| format!("{}: {error}", workload.name()))?;
        print(&report::line(&row));
        rows.push(row);
    }

    bench.close()?;
    if let Some(file) = &options.json {
        let json = report::json(options, dir.dir(), &rows)? + "\n";
        if json_on_stdout {
            std::io::stdout()
                .write_all(json.as_bytes())
                .map_err(|error| format!("cannot write the results: {error}"))?;
        } else {
            std::fs::write(file, json).map_err(|error| format!("cannot write {}: {error}", file.display()))?;
        }
    }
    Ok(())
}

/// The database under test and its expected contents.
struct Bench<'a> {
    options: &'a Options,
    dir: &'a BenchDir,
    values: Values,
    /// `None` until the first workload has run.
    loaded: Option<(DB, Ledger)>,
}

impl<'a> Bench<'a> {
    fn new(options: &'a Options, dir: &'a BenchDir) -> Result<Bench<'a>, String> {
        let values = Values::new(options.value_bytes, options.seed);
        Ok(Bench { options, dir, values, loaded: None })
    }

    /// Returns an empty database for a fill workload, and the previously loaded one for any other.
    fn prepare(&mut self, workload: Workload) -> Result<(DB, Ledger), String> {
        let loaded = self.loaded.take();
        let ledger = if workload.is_fill() {
            if let Some((db, _)) = loaded {
                db.close().map_err(|error| error.to_string())?;
            }
            self.dir.clear()?;
            Ledger::new(self.options.num)
        } else if let Some(loaded) = loaded {
            return Ok(loaded);
        } else {
            let missing = "no data is loaded: run a fill first, such as fillrandom";
            self.dir.load_state(self.options)?.ok_or(missing)?
        };
        let db = DB::open(self.dir.database(), self.options.engine()).map_err(|error| error.to_string())?;
        Ok((db, ledger))
    }

    fn run(&mut self, workload: Workload) -> Result<Row, String> {
        let (db, mut ledger) = self.prepare(workload)?;
        let generation = match workload.writes() {
            true => ledger
                .last
                .checked_add(1)
                .ok_or("this database has reached the limit of 255 write workloads: begin with a fill")?,
            false => 0,
        };
        if workload.writes() {
            self.dir.delete_state()?;
            ledger.last = generation;
        }

        let progress = Progress::default();
        let store = &Aidb(
            db.clone(),
            WriteOptions { durability: (workload == Workload::FillSync).then_some(Durability::Sync) },
        );
        let target =
            Target { store, key_bytes: self.options.key_bytes, values: &self.values, ledger: &ledger, generation };
        let job = Job { db: &db, options: self.options, target, progress: &progress };
        let before = db.statistics();
        let mut row = self.measure(workload, &job)?;
        if workload.writes() {
            if !self.options.no_settle {
                settle(&db, self.options).map_err(|error| error.to_string())?;
            }
            row.write_amplification = write_amplification(&before, &db.statistics());
            self.dir.save_state(self.options, &ledger)?;
        }

        let live_bytes = ledger.present() * u64::from(self.options.key_bytes + self.options.value_bytes);
        row.space_amplification = (live_bytes > 0).then(|| self.dir.database_bytes() as f64 / live_bytes as f64);
        self.loaded = Some((db, ledger));
        Ok(row)
    }

    /// Spawns the workload's threads, waits for them and combines their measurements.
    fn measure(&self, workload: Workload, job: &Job<'_>) -> Result<Row, String> {
        let reads = self.options.reads.unwrap_or(self.options.num);
        let operations = workload.operations(self.options.num, reads);
        let bar = bar(&workload.name(), operations, self.options.no_progress);
        let cpu = meter::process_cpu();
        let start = Instant::now();
        let (outcomes, background) = std::thread::scope(|scope| {
            let parts = shares(operations, self.options.threads).enumerate();
            let threads: Vec<_> = parts
                .map(|(thread, range)| {
                    scope.spawn(move || stop_on_error(job, job.work(workload, thread as u32, range)))
                })
                .collect();
            let mut background = None;
            if workload == Workload::ReadWhileWriting {
                background = Some(scope.spawn(|| stop_on_error(job, job.write_concurrently())));
            }
            while !bar.is_hidden() && threads.iter().any(|thread| !thread.is_finished()) {
                bar.set_position(job.progress.done());
                std::thread::sleep(POLL_INTERVAL);
            }

            let outcomes: Result<Vec<Outcome>, String> = threads.into_iter().map(join_worker).collect();
            job.progress.stop();
            (outcomes, background.map(join_worker))
        });

        let cpu = meter::process_cpu().saturating_sub(cpu);
        bar.finish_and_clear();
        let outcomes = outcomes?;
        let background = background.transpose()?;
        let end = outcomes.iter().map(|outcome| outcome.end).max().unwrap_or(start);
        let elapsed = end.saturating_duration_since(start);
        let sample = workload.entries_per_sample(self.options.batch);
        let mut row = Row::new(workload, sample, &outcomes, elapsed, cpu);
        row.retries = workload.is_transactional().then(|| job.progress.retries());
        row.writer_ops_per_second = background.map(|writer| writer.operations as f64 / row.seconds);
        Ok(row)
    }

    fn close(self) -> Result<(), String> {
        match self.loaded {
            Some((db, _)) => db.close().map_err(|error| error.to_string()),
            None => Ok(()),
        }
    }
}

/// Passes `outcome` through, stopping the other threads if it is an error.
fn stop_on_error(job: &Job<'_>, outcome: Result<Outcome, String>) -> Result<Outcome, String> {
    if outcome.is_err() {
        job.progress.stop();
    }
    outcome
}

fn join_worker(thread: ScopedJoinHandle<'_, Result<Outcome, String>>) -> Result<Outcome, String> {
    thread.join().unwrap_or_else(|_| Err("a workload thread panicked".into()))
}

/// Flushes the memtable, then waits up to [`SETTLE_TIMEOUT`] for pending compactions.
fn settle(db: &DB, options: &Options) -> aidb_engine::Result<()> {
    db.flush()?;
    let engine = options.engine();
    let needs_compaction = |statistics: &Statistics| {
        let mut bytes_max = engine.level_bytes_base;
        let mut over_target = false;
        for level in statistics.levels.iter().skip(1).take(engine.levels_max.saturating_sub(2)) {
            over_target |= level.bytes > bytes_max;
            bytes_max = bytes_max.saturating_mul(engine.level_size_multiplier);
        }
        over_target || statistics.levels.first().is_some_and(|level| level.files >= engine.l0_compaction_files as u64)
    };

    let start = Instant::now();
    while needs_compaction(&db.statistics()) && start.elapsed() < SETTLE_TIMEOUT {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Returns the write amplification between two statistics snapshots: file bytes written per user byte.
fn write_amplification(before: &Statistics, after: &Statistics) -> Option<f64> {
    let written = |stats: &Statistics| stats.wal.bytes + stats.flush_bytes + stats.compaction_bytes_written;
    let user_bytes = after.write_bytes.saturating_sub(before.write_bytes);
    (user_bytes > 0).then(|| written(after).saturating_sub(written(before)) as f64 / user_bytes as f64)
}

/// Creates a progress bar on standard error. It is hidden unless standard error is a terminal.
fn bar(name: &str, operations: u64, hidden: bool) -> ProgressBar {
    if hidden || !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{prefix:17} [{wide_bar}] {human_pos}/{human_len} {per_sec} eta {eta}")
        .map_or_else(|_| ProgressStyle::default_bar(), |style| style.progress_chars("=> "));
    ProgressBar::with_draw_target(Some(operations), ProgressDrawTarget::stderr())
        .with_style(style)
        .with_prefix(name.to_string())
}
