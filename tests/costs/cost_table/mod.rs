//! The cost table: event counts for every data command and for the library, compared with the baselines in
//! `tests/costs/figures`.
//!
//! No figure is a time, so the machine may be busy. `docs/testing/suite.md` explains how to rewrite the files.
//!
//! | file | rows |
//! |---|---|
//! | `disk`, `memory` | the data commands, one file per type and size, on both sides of the main encoding limits |
//! | `edited` | selected types and sizes on disk after 30 small updates; the last row is the mean of 300 more |
//! | `library` | the engine and the record log, plus trees and `Replicated` under the simulator's clock |
//! | `library/cold_get.txt` | read system calls and bytes for a lookup that misses the block cache |
//! | `library/amplification.txt` | bytes written and disk space of six steady-state workloads |
//! | `code_size.txt` | functions in the debug engine and the release server, checked by `.ci/run release-costs` |
//! | `instructions.txt`, `release` | instruction counts for the debug and release builds |
//!
//! | column | counts, per step |
//! |---|---|
//! | allocations, allocated | allocations by the calling thread and their bytes, in the cheapest step |
//! | gets | point reads from the engine, of which a cached record needs none |
//! | operations, written | write batch entries and their bytes |
//! | blocks | block cache lookups |
//!
//! Each [`Column`] tolerates a factor and a small absolute allowance. Except in `edited`, a write row starts from a
//! freshly written key, so its mean includes the cost of the first update. `INFO` has rows only in `release`, and other
//! server commands such as `EVAL` and `PUBLISH` have none.
//!
//! The debug instruction counts are relative, so they all rise when `GET` gets cheaper. The release counts are for
//! x86-64, leave out the five commands that pick a random element, and can move with the compiler version. For
//! `.ci/run release-costs`, `RELEASE_AIKV` names an existing, unstripped binary, and
//! `AIDB_COST_RATIOS=1 RUST_TEST_NOCAPTURE=1` prints measured / recorded for each row.

#[cfg(target_os = "linux")]
mod code_size;
mod commands;
mod instructions;
mod library;
#[cfg(target_os = "linux")]
mod release;
mod sheet;
mod workloads;

use aidb_engine::DB;
use sheet::{Column, Sheet};
use std::path::{Path, PathBuf};

const COLUMNS: &[Column] = &[
    Column { name: "allocations", factor: 1.05, allowance: 0.5 },
    Column { name: "allocated", factor: 1.10, allowance: 128.0 },
    Column { name: "gets", factor: 1.05, allowance: 0.3 },
    Column { name: "operations", factor: 1.05, allowance: 0.2 },
    Column { name: "written", factor: 1.05, allowance: 8.0 },
    Column { name: "blocks", factor: 1.20, allowance: 0.5 },
];

fn figures_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(format!("tests/costs/figures/{name}.txt"))
}

/// Returns a deterministic pseudorandom number.
fn scattered(number: usize) -> usize {
    ((number as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize
}

/// Accumulates the cost of a row's steps.
///
/// Allocations are taken from the cheapest step, because any step may happen to grow a buffer or a memtable. Engine
/// counters are averaged.
struct Meter {
    engine: Option<DB>,
    steps: u64,
    allocations: u64,
    allocated_bytes: u64,
    engine_counts: [u64; 4],
}

impl Meter {
    fn new(engine: Option<DB>) -> Meter {
        let engine_counts = engine_counts(engine.as_ref());
        Meter { engine, steps: 0, allocations: u64::MAX, allocated_bytes: u64::MAX, engine_counts }
    }

    fn step(&mut self, work: impl FnOnce()) {
        let allocated = allocation_counter::measure(work);
        self.steps += 1;
        self.allocations = self.allocations.min(allocated.count_total);
        self.allocated_bytes = self.allocated_bytes.min(allocated.bytes_total);
    }

    /// Returns a figure for each of the [`COLUMNS`].
    fn figures(&self) -> Vec<f64> {
        let mut figures = vec![self.allocations as f64, self.allocated_bytes as f64];
        for (now, before) in engine_counts(self.engine.as_ref()).into_iter().zip(self.engine_counts) {
            figures.push((now - before) as f64 / self.steps as f64);
        }
        figures
    }
}

fn engine_counts(engine: Option<&DB>) -> [u64; 4] {
    let Some(all) = engine.map(DB::statistics) else { return [0; 4] };
    [all.gets, all.write_operations, all.write_bytes, all.cache_hits + all.cache_misses]
}

fn sheet_of(rows: &[(&str, f64)]) -> Sheet {
    let mut sheet = Sheet::new(&COLUMNS[..1]);
    for (name, allocations) in rows {
        sheet.add(name.to_string(), &[*allocations]);
    }
    sheet
}

#[test]
fn every_kind_of_difference_is_reported() {
    let committed = sheet_of(&[("same", 100.0), ("more", 100.0), ("less", 100.0), ("old", 1.0)]).rewritten("");
    let measured = sheet_of(&[("same", 104.0), ("more", 107.0), ("less", 90.0), ("young", 1.0)]);

    let expected =
        ["HIGHER  more: allocations 100 -> 107", "lower   less: allocations 100 -> 90", "new     young", "gone    old"];
    assert_eq!(measured.differences(&committed), expected);
    assert!(measured.differences(&measured.rewritten(&committed)).is_empty());
}

#[test]
fn small_regressions_accumulate_across_rewrites() {
    let first = sheet_of(&[("row", 100.0)]).rewritten("");
    let second = sheet_of(&[("row", 104.0)]).rewritten(&first);

    assert_eq!(sheet_of(&[("row", 108.0)]).differences(&second), ["HIGHER  row: allocations 100 -> 108"]);
}
