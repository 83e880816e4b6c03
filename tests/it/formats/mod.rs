//! On-disk format tests. Golden files of every format version must stay readable and must be reproduced byte for byte.
//! Every fuzz seed must satisfy its target's properties.
//!
//! With `AIDB_REWRITE_GOLDEN=1` the tests write the golden files instead of comparing them.
//! Use that only for a new format version, or while none was released.
#![allow(clippy::disallowed_methods, reason = "reads the corpus, not a database")]

#[allow(unexpected_cfgs, reason = "the features of the fuzz package")]
#[path = "../../../fuzz/src/lib.rs"]
#[allow(unreachable_pub, reason = "a library when the fuzz targets use it")]
mod fuzz;

mod golden;
mod golden_backup;
#[cfg(target_os = "linux")]
mod golden_cluster;
mod golden_compact_wal;
mod golden_database;
mod golden_edited;
mod golden_encryption;
mod golden_json;
#[cfg(target_os = "linux")]
mod golden_leases;
mod golden_log;
mod golden_lost;
mod golden_mark;
mod golden_merges;
mod golden_partitions;
mod golden_ranges;
mod golden_records;
mod golden_values;
mod seeds;

use std::path::{Path, PathBuf};

fn corpus(dir: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join("corpus").join(dir)
}

/// Returns true if golden files must be written instead of compared.
fn rewriting() -> bool {
    std::env::var_os("AIDB_REWRITE_GOLDEN").is_some_and(|value| value == "1")
}
