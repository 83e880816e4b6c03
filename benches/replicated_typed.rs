//! Compares typed calls on `Replicated` with untyped ones that do their own encoding, and measures the memory of a mirror
//! while it rebuilds.
//!
//! ```sh
//! TMPDIR=/dev/shm cargo bench --bench replicated_typed
//! ```
//!
//! One node on a file system in memory is the worst case, because no network or disk hides the cost of the types.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "measures real time and memory")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicIsize, Ordering::Relaxed};
use std::time::Instant;

use aidb::replicated::{Cluster, CommandDef, Data, MapEvent, Replicated, Txn};
use aidb::{MapDef, Options, Result};

const ROUNDS: usize = 15;
const CALLS: u64 = 4000;
const MIRRORED_ROWS: u64 = 1_000_000;
const ROWS: MapDef<u64, String> = MapDef::new("rows");
const LARGE: MapDef<u64, String> = MapDef::new("large");
const APPEND: CommandDef<u64, u64> = CommandDef::new("append");

/// Counts the bytes that the mirror's thread holds.
struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;
static HELD: AtomicIsize = AtomicIsize::new(0);
static PEAK: AtomicIsize = AtomicIsize::new(0);

thread_local!(static IS_MIRROR: Cell<bool> = const { Cell::new(false) });

#[expect(unsafe_code, reason = "an allocator cannot be written without it")]
// SAFETY: every call is forwarded unchanged to the system allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size().cast_signed());
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(-layout.size().cast_signed());
        // SAFETY: the caller upholds the same contract.
        unsafe { System.dealloc(pointer, layout) }
    }
}

fn count(bytes: isize) {
    if IS_MIRROR.get() {
        PEAK.fetch_max(HELD.fetch_add(bytes, Relaxed) + bytes, Relaxed);
    }
}

fn text(bytes: Option<aidb::Value>) -> Option<String> {
    bytes.map(|bytes| String::from_utf8(bytes.to_vec()).unwrap())
}

fn rewrite_untyped(data: &mut Data<'_>, key: &[u8]) -> Result<Vec<u8>> {
    let value = text(data.get(key)?).unwrap_or_default();
    data.put(key, &value)?;
    Ok((value.len() as u64).to_be_bytes().to_vec())
}

fn rewrite_typed(data: &mut Data<'_>, key: u64) -> Result<u64> {
    let mut rows = data.map(ROWS)?;
    let value = rows.get(&key)?.unwrap_or_default();
    rows.put(&key, &value)?;
    Ok(value.len() as u64)
}

/// Prints the median time of each kind of call, and the median of their ratios in alternating rounds.
fn compare(name: &str, calls: u64, typed: impl Fn(u64), untyped: impl Fn(u64)) {
    let time = |call: &dyn Fn(u64)| {
        let start = Instant::now();
        for key in 0..calls {
            call(key);
        }
        start.elapsed().as_secs_f64() * 1e6 / calls as f64
    };
    let rounds = Vec::from_iter((0..ROUNDS).map(|_| (time(&typed), time(&untyped))));
    let median = |of: fn(&(f64, f64)) -> f64| {
        let mut values = Vec::from_iter(rounds.iter().map(of));
        values.sort_by(f64::total_cmp);
        values[ROUNDS / 2]
    };
    let ratio = median(|(typed, untyped)| typed / untyped);
    println!("{name:22}{:10.2}{:10.2}{ratio:8.2}", median(|round| round.0), median(|round| round.1));
}

fn compare_calls(db: &Replicated, value_bytes: usize) {
    let rows = db.map(ROWS).unwrap();
    let value = "v".repeat(value_bytes);
    let calls = CALLS.min(4_000_000 / value_bytes as u64);
    let name = |call| format!("{call}, {value_bytes} B");

    compare(
        &name("put"),
        calls,
        |key| rows.put(&key, &value).unwrap(),
        |key| db.put(key.to_be_bytes(), &value).unwrap(),
    );
    compare(
        &name("get"),
        calls,
        |key| drop(rows.get(&key).unwrap()),
        |key| drop(text(db.get(key.to_be_bytes()).unwrap())),
    );
    compare(
        &name("command"),
        calls,
        |key| _ = db.invoke(APPEND, &key).unwrap(),
        |key| drop(db.call("append", key.to_be_bytes()).unwrap()),
    );
    compare(
        &name("local get"),
        calls,
        |key| drop(db.local().map(ROWS).unwrap().get(&key).unwrap()),
        |key| drop(text(db.local().get(key.to_be_bytes()).unwrap())),
    );
}

fn measure_mirror(db: &Replicated) {
    static FAILS_ONCE: AtomicBool = AtomicBool::new(false);
    let large = db.map(LARGE).unwrap();
    for first in (0..MIRRORED_ROWS).step_by(10_000) {
        let put = |txn: Txn, key: u64| txn.put_in(&large, &key, &format!("{key:0100}"));
        db.transact((first..first + 10_000).fold(Txn::new(), put)).unwrap();
    }

    let new = || {
        IS_MIRROR.set(true);
        BTreeMap::new()
    };
    let apply = |rows: &mut BTreeMap<u64, String>, event| match event {
        _ if FAILS_ONCE.swap(false, Relaxed) => std::panic::resume_unwind(Box::new("rebuild")),
        MapEvent::Put(key, value) => drop(rows.insert(key, value)),
        _ => {}
    };
    let mut mirror = db.mirror(new).follow(&large, apply).start().wait().unwrap();
    let loaded = HELD.load(Relaxed);

    // A failure makes the mirror rebuild, as lost history does.
    FAILS_ONCE.store(true, Relaxed);
    large.put(&0, "changed").unwrap();
    while mirror.changed().wait().and_then(|()| mirror.read(BTreeMap::len)).is_err() {}
    let ratio = PEAK.load(Relaxed) as f64 / loaded as f64;
    println!(
        "\na mirror of {MIRRORED_ROWS} rows holds {} MB, and {ratio:.2} times that while it rebuilds",
        loaded / 1_000_000
    );
}

pub(crate) fn main() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::new("127.0.0.1:23815", ["127.0.0.1:23815"]).log_bytes(64 << 20);
    let cluster = cluster.command("append", rewrite_untyped).define(APPEND, rewrite_typed);
    // The blocks that the mirror's thread reads would otherwise count as its own.
    let options = Options { block_cache_bytes: 1 << 20, ..Options::default() };
    let db = Replicated::open(dir.path(), cluster, options).unwrap();

    println!("{:22}{:>10}{:>10}{:>8}", "microseconds", "typed", "untyped", "ratio");
    for value_bytes in [10, 1000, 100_000] {
        compare_calls(&db, value_bytes);
    }
    measure_mirror(&db);
}
