//! Measures one table cell in a child process: loads a store, runs a workload, and prints its cost and disk usage.

use super::client::Target;
use super::data::{Ledger, Values};
use super::meter::Progress;
use super::store::Scan;
use super::system::{KEY_BYTES, Settings, System};
use super::work::{Measured, Work};
use super::workload::Workload;
use crate::Result;
use crate::children::child;
use crate::process;
use std::path::Path;

/// The parameters of a cell.
#[derive(Clone, Copy, Debug)]
pub struct Run {
    /// The workload.
    pub workload: Workload,
    /// The number of entries in the database.
    pub num: u64,
    /// The value size.
    pub value_bytes: usize,
    /// The block cache size.
    pub cache_bytes: usize,
    /// The duration of a synced fill in milliseconds.
    pub ms: u64,
}

impl Run {
    /// Returns the entry size.
    pub fn entry_bytes(&self) -> u64 {
        (KEY_BYTES + self.value_bytes) as u64
    }

    /// Returns the cache size, which is smaller for the workloads that test misses.
    fn cache_bytes(&self) -> usize {
        match self.workload {
            Workload::ReadRandomCold | Workload::YcsbCold => (self.num * self.entry_bytes() / 4) as usize,
            Workload::MultiGetDevice => 1 << 20,
            _ => self.cache_bytes,
        }
    }

    /// Returns the number of keys that a fully cached workload reads, starting from the first.
    pub fn hot_keys(&self) -> u64 {
        (self.cache_bytes as u64 / 2 / self.entry_bytes()).clamp(1, self.num)
    }
}

/// The part of a cell that a process runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// Only the load, for a workload that reopens the database.
    Load,
    /// The measurement and everything else.
    Measure,
}

/// Measures a system and prints the results.
pub fn measure(system: System, run: &Run, dir: &Path, part: Part) -> Result<()> {
    if part == Part::Measure && run.workload.reopens() {
        load_in_child(system, run, dir)?;
    }

    let settings = Settings { dir, cache_bytes: run.cache_bytes(), sync: run.workload.syncs() };
    let store = system.open(&settings)?;
    let has_inserts = matches!(run.workload, Workload::Ycsb('e') | Workload::YcsbAfterUpdates);
    let inserts = if has_inserts { run.workload.operations(run.num) } else { 0 };
    let mut values = Values::new(run.value_bytes as u32, 42);
    // Verifying every value would take a quarter of a fast scan and flatten the ratios, so verify one in 16.
    values.unchecked_bits = 15;
    let (values, ledger) = (&values, &Ledger::new(run.num + inserts));
    let target = Target { store: &*store, key_bytes: KEY_BYTES as u32, values, ledger, generation: 2 };
    let work = Work { target, subject: &*store, dir, run, progress: Progress::default() };
    if part == Part::Load {
        work.load()?;
        return store.close();
    }

    if run.workload.reopens() {
        work.expect_loaded();
    } else if !run.workload.fills() {
        work.load()?;
    }
    if !run.workload.reopens() && !matches!(run.workload, Workload::ReadRandomFresh | Workload::SeekRandomFresh) {
        if !run.workload.fills() {
            store.settle()?;
            process::wait_until_quiet()?;
            work.warm()?;
        }
        // Flush the load's dirty pages, so that they do not count toward the workload.
        rustix::fs::sync();
    }
    work.prepare()?;
    process::forget_peak()?;
    let before = process::written_bytes()?;
    let measured = work.measure()?;
    print(&measured);
    if let Some(part) = store.filter_part() {
        println!("filter {part}");
    }
    store.settle()?;
    process::wait_until_quiet()?;
    rustix::fs::sync();
    println!("rss {}", process::peak_bytes()?);
    if run.workload.writes() {
        println!("write {}", (process::written_bytes()? - before) as f64 / measured.outcome.bytes.max(1) as f64);
        println!("space {}", process::disk_bytes(dir)? as f64 / (ledger.present() * run.entry_bytes()) as f64);
    }
    work.scan(Scan::All)?;
    store.close()
}

fn load_in_child(system: System, run: &Run, dir: &Path) -> Result<()> {
    let numbers = [run.num, run.value_bytes as u64, run.cache_bytes as u64, run.ms].map(|number| number.to_string());
    let [num, value, cache, ms] = &numbers;
    child(&["db-load", system.name(), &run.workload.name(), num, value, cache, ms, &dir.to_string_lossy()], &[])
        .map(drop)
}

fn print(measured: &Measured) {
    const MICROS: f64 = 1e3;
    println!("records {}\nseconds {}", measured.outcome.operations, measured.seconds);
    println!("cpu {}", measured.cpu.as_secs_f64() * 1e6 / measured.outcome.operations.max(1) as f64);
    for (name, part) in [("p50", 0.5), ("p99", 0.99), ("p999", 0.999), ("max", 1.0)] {
        println!("{name} {}", measured.outcome.latency.value_at_quantile(part) as f64 / MICROS);
    }
    if let Some(rate) = measured.beside {
        println!("beside {rate}");
    }
}
