//! Measures what overwrites cost with four shapes of the tree: bytes written, space on the disk, and blocks that a scan reads.
//!
//! ```text
//! cargo run --release --example overwrites [KEYS]
//! ```
//!
//! Each shape gets the keys in order, then half as many overwrites to settle, and then as many as there are keys. The last part counts.
#![allow(clippy::disallowed_methods, reason = "measures the directory from outside the engine")]

use aidb::{CompactionStyle, DB, Durability, Options, WriteBatch};
use std::error::Error;
use std::path::Path;

const VALUE_BYTES: usize = 1000;
const BATCH_KEYS: u64 = 100;
/// The space is measured, and the scans run, after this many batches.
const BATCHES_PER_SAMPLE: u64 = 20;
const SCANS_PER_SAMPLE: u64 = 10;
const SCAN_KEYS: usize = 10;

/// A xorshift generator, so that each shape gets the same writes.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    fn value(&mut self) -> Vec<u8> {
        (0..VALUE_BYTES / 8).flat_map(|_| self.next().to_le_bytes()).collect()
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let keys = std::env::args().nth(1).map_or(Ok(500_000), |text| text.parse::<u64>())?.max(BATCH_KEYS);
    let defaults = || Options {
        memory_bytes: Some(32 << 20),
        wal_segment_bytes: 4 << 20,
        durability: Durability::Os,
        ..Options::default()
    };

    println!("| options | bytes written | peak space | blocks that a short scan reads |\n|---|--:|--:|--:|");
    measure("the defaults", defaults(), keys)?;
    measure("level_size_multiplier: 5", Options { level_size_multiplier: 5, ..defaults() }, keys)?;
    measure("l0_compaction_files: 16", Options { l0_compaction_files: 16, l0_stall_files: 48, ..defaults() }, keys)?;
    measure("CompactionStyle::Tiered", Options { compaction_style: CompactionStyle::Tiered, ..defaults() }, keys)
}

fn measure(name: &str, options: Options, keys: u64) -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let db = DB::open(dir.path(), options)?;
    let random = &mut Random(1);
    let batches = keys / BATCH_KEYS;

    for number in 0..batches {
        let mut batch = WriteBatch::new();
        for key in number * BATCH_KEYS..(number + 1) * BATCH_KEYS {
            batch.put(key.to_be_bytes(), random.value());
        }
        db.write(batch)?;
    }
    for _ in 0..batches / 2 {
        overwrite(&db, random, keys)?;
    }

    let written_before = written_bytes(&db);
    let mut peak_bytes = 0;
    let mut blocks = 0;
    let mut scans = 0;
    for number in 0..batches {
        overwrite(&db, random, keys)?;
        if number.is_multiple_of(BATCHES_PER_SAMPLE) {
            peak_bytes = directory_bytes(dir.path())?.max(peak_bytes);
            blocks += scan(&db, random, keys)?;
            scans += SCANS_PER_SAMPLE;
        }
    }

    let data_bytes = keys as f64 * (8 + VALUE_BYTES) as f64;
    let written = (written_bytes(&db) - written_before) as f64 / data_bytes;
    let space = peak_bytes as f64 / data_bytes;
    println!("| {name} | {written:.1} | {space:.1} | {} |", blocks / scans);
    Ok(())
}

fn overwrite(db: &DB, random: &mut Random, keys: u64) -> aidb::Result<()> {
    let mut batch = WriteBatch::new();
    for _ in 0..BATCH_KEYS {
        batch.put((random.next() % keys).to_be_bytes(), random.value());
    }
    db.write(batch)?;
    Ok(())
}

/// Runs some short scans. Returns how many blocks they have read from files.
fn scan(db: &DB, random: &mut Random, keys: u64) -> aidb::Result<u64> {
    let misses_before = db.statistics().cache_misses;
    for _ in 0..SCANS_PER_SAMPLE {
        for entry in db.range((random.next() % keys).to_be_bytes()..).take(SCAN_KEYS) {
            entry?;
        }
    }
    Ok(db.statistics().cache_misses - misses_before)
}

fn written_bytes(db: &DB) -> u64 {
    let statistics = db.statistics();
    statistics.wal.bytes + statistics.flush_bytes + statistics.compaction_bytes_written
}

fn directory_bytes(dir: &Path) -> std::io::Result<u64> {
    // A compaction may remove a file while the others are listed.
    let files = std::fs::read_dir(dir)?.filter_map(|entry| entry.ok()?.metadata().ok());
    Ok(files.map(|file| file.len()).sum())
}
