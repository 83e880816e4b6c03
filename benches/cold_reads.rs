//! The time of reads that need many blocks, when the files are on the device and when they are in the page cache.
//!
//! Run it with `cargo bench --bench cold_reads`, on Linux and with `$TMPDIR` on a real disk. Before each cold operation
//! it evicts the database's files from the page cache. The block cache is too small to matter. Each figure is a median.
//! To run only some rows, add `--` and any of `lookups`, `indexes`, `seeks` and `blobs`.

use aidb::env::{Env, File, OpenMode};
use aidb::{DB, Durability, Index, MapDef, Options};
use std::error::Error;
use std::hint::black_box;
use std::path::Path;

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

const ENTRIES: u64 = 500_000;
const VALUE_BYTES: usize = 200;
const BLOBS: u64 = 40_000;
const BLOB_BYTES: usize = 4000;
const BATCH_KEYS: u64 = 64;
const RANGE_ROWS: u64 = 100;
const PAGE_BYTES: u64 = 4096;

const ROWS: MapDef<u64, Vec<u8>> = MapDef::new("rows");
const BY_RANK: Index<Vec<u8>, u64> = Index::new("rank", |row| Some(u64::from_be_bytes(*row.first_chunk()?)));

/// Returns a pseudorandom number for each input.
fn mix(number: u64) -> u64 {
    let mixed = (number ^ 0x5555).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ (mixed >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 16
}

/// Permutes the numbers below `count`, so that neighbours end up far apart.
fn scatter(number: u64, count: u64) -> u64 {
    number * 154_043 % count
}

/// Returns a value that starts with `rank` and compresses to about half its size.
fn value(rank: u64, bytes: usize) -> Vec<u8> {
    let mut value = rank.to_be_bytes().to_vec();
    value.extend((0..bytes as u64 / 2).map(|at| mix(rank << 16 | at) as u8));
    value.resize(bytes, 0);
    value
}

fn options() -> Options {
    Options { durability: Durability::Buffered, block_cache_bytes: 1 << 20, ..Options::default() }
}

/// Opens the tables and blob files in `dir`.
fn data_files(dir: &Path) -> Result<Vec<File>> {
    let mut files = Vec::new();
    for entry in Env::os().disk().list(dir)? {
        let path = dir.join(entry.name);
        if path.extension().is_some_and(|extension| extension == "sst" || extension == "val") {
            files.push(Env::os().disk().open(&path, OpenMode::Read)?);
        }
    }
    Ok(files)
}

/// Prints the median time of `operation`, cold and then cached. Each call gets a different random number.
fn measure(name: &str, dir: &Path, cold_calls: u64, mut operation: impl FnMut(u64) -> Result) -> Result {
    let files = data_files(dir)?;
    let mut median = |calls: u64, is_cold: bool| -> Result<f64> {
        let mut times = Vec::new();
        for call in 0..calls {
            if is_cold {
                for file in &files {
                    file.evict(0, file.len()?.next_multiple_of(2 << 20));
                }
            }
            let start = Env::current().now();
            operation(mix(call))?;
            times.push(Env::current().now().since(start));
        }
        times.sort_unstable();
        Ok(times[times.len() / 2].as_secs_f64() * 1e6)
    };

    let cold = median(cold_calls, true)?;
    for file in &files {
        file.read_exact_at(&mut vec![0; file.len()? as usize], 0)?;
    }
    let cached = median(10 * cold_calls, false)?;
    println!("{name:<44} {cold:>9.0} us {cached:>9.1} us");
    Ok(())
}

/// Measures the device itself, by reading random pages of the largest file in `dir`.
fn device(dir: &Path) -> Result {
    let file = data_files(dir)?.into_iter().max_by_key(|file| file.len().unwrap_or(0)).ok_or("no table")?;
    let pages = file.len()? / PAGE_BYTES;
    for (name, starts_early) in [("64 pages of a file, one at a time", false), ("64 pages of a file, together", true)] {
        measure(name, dir, 200, |random| {
            let offsets = || (0..BATCH_KEYS).map(|at| mix(random + at) % pages * PAGE_BYTES);
            if starts_early {
                for offset in offsets() {
                    file.prefetch(offset, offset + PAGE_BYTES);
                }
            }
            for offset in offsets() {
                file.read_exact_at(&mut [0; PAGE_BYTES as usize], offset)?;
            }
            Ok(())
        })?;
    }
    Ok(())
}

fn lookups() -> Result {
    let dir = tempfile::tempdir()?;
    let db = DB::open(dir.path(), options())?;
    for number in 0..ENTRIES {
        db.put(number.to_be_bytes(), value(number, VALUE_BYTES))?;
    }
    db.force_compaction()?;

    let keys = |random: u64| (0..BATCH_KEYS).map(move |at| (mix(random + at) % ENTRIES).to_be_bytes());
    device(dir.path())?;
    measure("64 gets", dir.path(), 200, |random| {
        for key in keys(random) {
            black_box(db.get(key)?);
        }
        Ok(())
    })?;
    measure("multi_get of 64 keys", dir.path(), 200, |random| {
        assert!(db.multi_get(keys(random))?.iter().all(Option::is_some));
        Ok(())
    })
}

fn index_ranges() -> Result {
    let dir = tempfile::tempdir()?;
    let db = DB::open(dir.path(), options())?;
    let rows = db.migrate(ROWS).with(BY_RANK).open()?;
    for number in 0..ENTRIES {
        rows.put(&number, &value(scatter(number, ENTRIES), VALUE_BYTES))?;
    }
    db.force_compaction()?;

    measure("index range of 100 rows", dir.path(), 200, |random| {
        let first = random % (ENTRIES - RANGE_ROWS);
        let found = rows.by(BY_RANK).range(first..first + RANGE_ROWS).collect::<aidb::Result<Vec<_>>>()?;
        assert_eq!(found.len() as u64, RANGE_ROWS);
        Ok(())
    })
}

/// Writes `count` values in random order, with `flushes` flushes whose tables all overlap.
fn load_runs(db: &DB, count: u64, value_bytes: usize, flushes: u64) -> Result {
    for flush in 0..flushes {
        for number in (0..count).filter(|number| mix(*number) % flushes == flush) {
            db.put(number.to_be_bytes(), value(number, value_bytes))?;
        }
        db.flush()?;
    }
    Ok(())
}

fn scan(db: &DB, first: u64, entries: u64) -> Result {
    for entry in db.range(first.to_be_bytes()..).take(entries as usize) {
        black_box(entry?);
    }
    Ok(())
}

fn seeks() -> Result {
    let dir = tempfile::tempdir()?;
    let db = DB::open(dir.path(), options())?;
    let _pause = db.pause_compactions()?;
    load_runs(&db, ENTRIES, VALUE_BYTES, 6)?;

    measure("seek in 6 sorted runs", dir.path(), 1000, |random| scan(&db, random % ENTRIES, 1))
}

fn blob_scans(files: u64) -> Result {
    let dir = tempfile::tempdir()?;
    let db = DB::open(dir.path(), Options { separated_value_bytes_min: Some(1024), ..options() })?;
    load_runs(&db, BLOBS, BLOB_BYTES, files)?;
    db.force_compaction()?;

    let name = |entries: u64| format!("scan of {entries} values from {files} flushes");
    measure(&name(RANGE_ROWS), dir.path(), 200, |random| scan(&db, random % BLOBS, RANGE_ROWS))?;
    measure(&name(BLOBS), dir.path(), 3, |_| scan(&db, 0, BLOBS))
}

type Group = (&'static str, fn() -> Result);

const GROUPS: [Group; 5] = [
    ("lookups", lookups),
    ("indexes", index_ranges),
    ("seeks", seeks),
    ("blobs", || blob_scans(1)),
    ("blobs", || blob_scans(50)),
];

fn main() -> Result {
    println!("{:<44} {:>12} {:>12}", "", "cold", "page cache");
    let selected: Vec<String> = std::env::args().skip(1).filter(|argument| !argument.starts_with('-')).collect();
    for (name, group) in GROUPS {
        if selected.is_empty() || selected.iter().any(|selected| selected == name) {
            group()?;
        }
    }
    Ok(())
}
