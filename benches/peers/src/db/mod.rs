//! `peers db`: this repository's engine compared with RocksDB, fjall, redb and LMDB.
//!
//! Each table cell (system, workload) runs in a child process with its own directory. Systems alternate within a
//! workload, and workloads within a round, so that changes in machine load affect all of them equally. Figures come
//! from the round with the median rate, and ratios are the median of the per-round ratios. All systems use 64 MiB
//! memtables, 4 KiB blocks, 10-bit filters, LZ4 and the same block cache size, and sync their log only in the synced
//! fills. The `ours`, `rocks`, `fjall`, `redb` and `lmdb` modules document their other settings.
//!
//! [`workload`] describes the workloads. Except for the fills, each starts from a database that was loaded in random
//! order and has finished compacting. Read workloads also warm the cache with one entry from each block, although
//! the `-fresh` and `-reopened` ones neither wait nor warm. Only the workload itself is timed. Once compactions have finished again,
//! the child measures amplification and verifies the contents. The data, operations and result checks are shared with
//! `aidb bench`, and a wrong result fails the cell.
//!
//! | figure | meaning |
//! |---|---|
//! | CPU us/op | process CPU time during the workload, including background threads |
//! | space | total file size after compactions, divided by the size of the live keys and values |
//! | write | bytes written to files (`/proc/self/io`), divided by the size of the keys and values put |
//! | memory | peak resident size from the start of the workload until compactions have finished |
//!
//! Without the feature `engines` only this repository's engine can be measured.

#[cfg(not(feature = "engines"))]
mod absent;
mod child;
#[cfg(feature = "engines")]
mod fjall;
#[cfg(feature = "engines")]
mod lmdb;
mod order;
mod ours;
#[cfg(feature = "engines")]
mod redb;
mod report;
#[cfg(feature = "engines")]
mod rocks;
mod run;
mod system;
mod work;
mod workload;

#[path = "../../../../src/server/bin/aidb/bench/client.rs"]
mod client;
#[allow(dead_code, reason = "`aidb bench` uses the rest")]
#[path = "../../../../src/server/bin/aidb/bench/data.rs"]
mod data;
#[allow(dead_code, reason = "`aidb bench` uses the rest")]
#[path = "../../../../src/server/bin/aidb/bench/meter.rs"]
mod meter;
#[path = "../../../../src/server/bin/aidb/bench/store.rs"]
mod store;

#[cfg(not(feature = "engines"))]
use absent::{self as fjall, self as lmdb, self as redb, self as rocks};

pub use child::Part;

use crate::Result;
use crate::arguments::Arguments;
use std::path::{Path, PathBuf};
use system::System;
use workload::Workload;

/// The usage of `peers db`.
pub const HELP: &str = "\
peers db [--quick] [--rounds N] [--num N] [--value BYTES] [--cache MIB] [--ms N] [--only SYSTEM,..] [--workloads W,..]
         [--dir DIR]
    Compares engines. SYSTEM: aidb, rocksdb, fjall, redb, lmdb; all but aidb need a build with --features engines.
    W: fillseq, fillrandom, -x2, -x8, fillpaced, fillbatch, -x2, -x8, fillsync-x1, -x8, -x32, overwrite, readrandom,
    readrandom-cold, readrandom-fresh, readmissing, seekrandom, seekrandom-later, readseq, readreverse,
    readwhilewriting, deletes-then-scan, ycsb-a, -b, -c, -e, -f, readrandom-reopened, readseq-reopened,
    multiget-device, ycsb-a-cold, ycsb-e-after-a.
    --num entries [2000000] of 16 B keys and --value B values [100], a block cache of --cache MiB [256], --rounds [3];
    synced fills run for --ms each [2000]. --quick: 200000 entries, 1 round, 500 ms.";

/// The instructions to build the other engines.
pub const HOW_TO_BUILD: &str = "built without the other engines, so there is nothing to compare with: \
    cargo run --release --features engines -- db (RocksDB takes a quarter of an hour to build, and needs libclang)";

/// Runs the comparison that `words` select.
pub fn compare(words: &[&str]) -> Result<()> {
    let mut plan = run::Plan {
        rounds: 3,
        num: 2_000_000,
        value_bytes: 100,
        cache_bytes: 256 << 20,
        ms: 2000,
        systems: System::ALL.into_iter().filter(|system| system.is_built()).collect(),
        workloads: Workload::all(),
        dir: std::env::temp_dir(),
    };
    let mut arguments = Arguments::new(words, HELP);
    while let Some(name) = arguments.next() {
        match name {
            "--quick" => (plan.rounds, plan.num, plan.ms) = (1, 200_000, 500),
            "--rounds" => plan.rounds = arguments.number()?.max(1) as usize,
            "--num" => plan.num = arguments.number()?.max(1000),
            "--value" => plan.value_bytes = arguments.number()?.clamp(2, 1 << 20) as usize,
            "--cache" => plan.cache_bytes = (arguments.number()?.clamp(1, 1 << 20) as usize) << 20,
            "--ms" => plan.ms = arguments.number()?.max(1),
            "--only" => plan.systems = arguments.list(System::parse)?,
            "--workloads" => plan.workloads = arguments.list(Workload::parse)?,
            "--dir" => plan.dir = PathBuf::from(arguments.value()?),
            _ => return Err(arguments.wrong()),
        }
    }
    if !plan.systems.iter().all(|system| system.is_built()) {
        return Err(HOW_TO_BUILD.into());
    }
    if !System::Rocksdb.is_built() {
        eprintln!("peers: {HOW_TO_BUILD}");
    }
    run::run(&plan)
}

/// Measures one cell in this process and prints the results. `numbers` holds the entry count, value size, cache size
/// and synced fill duration in milliseconds.
pub fn measure(name: &str, workload: &str, numbers: [&str; 4], dir: &Path, part: Part) -> Result<()> {
    let system = System::parse(name).ok_or(format!("unknown system {name}"))?;
    let workload = Workload::parse(workload).ok_or(format!("unknown workload {workload}"))?;
    let number = |at: usize| numbers[at].parse::<u64>().map_err(|_| format!("{} is not a number", numbers[at]));
    let run = child::Run {
        workload,
        num: number(0)?,
        value_bytes: number(1)? as usize,
        cache_bytes: number(2)? as usize,
        ms: number(3)?,
    };
    child::measure(system, &run, dir, part)
}
