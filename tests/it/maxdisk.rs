//! `maxdisk` on a running server: rejection, eviction, and its bounds on file size and hit rate.
#![allow(clippy::disallowed_methods, reason = "tests use the real OS")]

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use aidb_engine::base::hash::scatter;

use crate::budget::figure;
use crate::support::{InProcess, Raw, eventually, request};

const MAXDISK: usize = 16 << 20;

fn settings<'a>(dir: &'a Path, maxdisk: &'a str, policy: &'a str) -> Vec<(&'a str, &'a str)> {
    let dir = dir.to_str().expect("a name in UTF-8");
    vec![("engine", "aidb"), ("dir", dir), ("compression", "none"), ("maxdisk", maxdisk), ("maxmemory-policy", policy)]
}

fn start(dir: &Path, maxdisk: &str, policy: &str) -> InProcess {
    InProcess::start(&settings(dir, maxdisk, policy))
}

/// Returns the total size of the files below `dir`. Listing the names first keeps a compaction's output from being
/// counted together with the inputs of an earlier one.
fn file_bytes(dir: &Path) -> u64 {
    let entries: Vec<_> = std::fs::read_dir(dir).unwrap().flatten().collect();
    let bytes = |entry: &std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => file_bytes(&entry.path()),
        found => found.map_or(0, |found| found.len()),
    };
    entries.iter().map(bytes).sum()
}

#[test]
fn a_full_server_rejects_writes_until_its_policy_can_evict() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(dir.path(), "0", "volatile-lfu");
    let mut client = server.connect();
    let value = "v".repeat(100_000);
    for key in 0..100 {
        client.send(request(&["SET", &key.to_string(), &value]));
        client.expect("+OK\r\n");
    }

    client.ask("CONFIG SET maxdisk 8mb", "+OK\r\n");
    eventually("writes are rejected", || client.line_after("SET more 1").contains("exceeds 'maxdisk'"));
    client.ask("STRLEN 0\r\nSTRLEN 0\r\nOBJECT FREQ 0\r\nDEL 1", ":100000\r\n:100000\r\n:6\r\n:1\r\n");
    assert_eq!(figure(&mut client, "evicted_keys"), 0);

    client.ask("CONFIG SET maxmemory-policy allkeys-lfu", "+OK\r\n");
    client.ask("SET more 1", "+OK\r\n");
    eventually("the files shrink", || file_bytes(dir.path()) < 9 << 20);
    assert!((10..40).contains(&figure(&mut client, "evicted_keys")));
    client.ask("EXISTS 0", ":1\r\n");
}

#[test]
fn a_corrupt_block_rejects_writes_only_if_the_format_cannot_go_around_it() {
    write_beside_a_corrupt_block(false);
    write_beside_a_corrupt_block(true);
}

fn write_beside_a_corrupt_block(is_compatible: bool) {
    let dir = tempfile::tempdir().unwrap();
    let start = || {
        let mut settings = settings(dir.path(), "8mb", "allkeys-lru");
        settings.extend(is_compatible.then_some(("compatible-with", "0.5.0")));
        InProcess::start(&settings)
    };
    let value = "v".repeat(1000);
    let set = |client: &mut Raw, key: usize| client.line_after(&format!("SET {key} {value}"));
    let server = start();
    let mut client = server.connect();
    assert!((0..6000).all(|key| set(&mut client, key) == "+OK\r\n"));
    drop((client, server));

    let files = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
    let tables = files.filter(|path| path.extension().is_some_and(|extension| extension == "sst"));
    let table = tables.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let mut bytes = std::fs::read(&table).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(table, bytes).unwrap();

    let server = start();
    let mut client = server.connect();
    let refusal = (6000..40_000).map(|key| set(&mut client, key)).find(|reply| reply.starts_with("-OOM"));
    assert_eq!(
        refusal.as_ref().map(|refusal| refusal.contains("corruption")),
        is_compatible.then_some(true),
        "{refusal:?}"
    );
    assert!(file_bytes(dir.path()) < (8 << 20) * 6 / 5);

    client.ask("FLUSHALL", "+OK\r\n");
    eventually("writes resume", || set(&mut client, 0) == "+OK\r\n");
}

/// An exact LRU cache.
#[derive(Default)]
struct ExactLru {
    last_use: BTreeMap<usize, u64>,
    by_age: BTreeMap<u64, usize>,
}

impl ExactLru {
    /// Uses `key` at time `now`, and returns whether it was cached.
    fn access(&mut self, key: usize, now: u64, capacity: usize) -> bool {
        let is_hit = self.last_use.insert(key, now).and_then(|before| self.by_age.remove(&before)).is_some();
        self.by_age.insert(now, key);
        if self.by_age.len() > capacity {
            self.last_use.remove(&self.by_age.pop_first().unwrap().1);
        }
        is_hit
    }
}

/// Reads keys with a Zipf distribution from five times `capacity`, and stores each miss. Returns the hit rates of the
/// server and of exact LRU in percent, after a warm-up.
fn run_zipf_load(client: &mut Raw, capacity: usize, value: &str) -> (f64, f64) {
    let mut total = 0.0;
    let mut cumulative = Vec::new();
    for rank in 1..=5 * capacity {
        total += (rank as f64).powf(-0.9);
        cumulative.push(total);
    }

    let warm_up = 5 * capacity as u64;
    let measured = 12 * capacity as u64;
    let mut exact = ExactLru::default();
    let (mut hits, mut exact_hits) = (0, 0);
    for now in 0..warm_up + measured {
        let point = scatter(now) as f64 / u64::MAX as f64 * total;
        let key = cumulative.partition_point(|sum| *sum < point);
        let is_exact_hit = exact.access(key, now, capacity);

        client.send(request(&["GET", &key.to_string()]));
        let is_hit = client.bulk().is_some();
        if !is_hit {
            client.send(request(&["SET", &key.to_string(), value]));
            client.expect("+OK\r\n");
        }

        hits += u32::from(is_hit && now >= warm_up);
        exact_hits += u32::from(is_exact_hit && now >= warm_up);
    }
    let percent = |count| f64::from(count) * 100.0 / measured as f64;
    (percent(hits), percent(exact_hits))
}

/// Runs `load` against an LRU cache. Also returns the peak size of the data directory, relative to `maxdisk`.
fn with_peak_size<T: Send>(load: impl FnOnce(&mut Raw) -> T + Send) -> (T, f64) {
    let dir = tempfile::tempdir().unwrap();
    let server = start(dir.path(), &MAXDISK.to_string(), "allkeys-lru");
    let mut client = server.connect();

    std::thread::scope(|scope| {
        let load = scope.spawn(|| load(&mut client));
        let mut peak_bytes = 0;
        while !load.is_finished() {
            peak_bytes = peak_bytes.max(file_bytes(dir.path()));
            std::thread::sleep(Duration::from_millis(10));
        }
        (load.join().unwrap(), peak_bytes as f64 / MAXDISK as f64)
    })
}

#[test]
#[ignore = "long: run with --ignored"]
fn writers_that_outrun_compaction_stay_within_maxdisk() {
    let value = "v".repeat(16_000);
    let ((), peak) = with_peak_size(|client| {
        for batch in 0..3 * MAXDISK / value.len() / 8 {
            let requests: Vec<_> = (0..8).map(|key| request(&["SET", &format!("{batch}.{key}"), &value])).collect();
            client.send(requests.concat());
            client.expect("+OK\r\n".repeat(8));
        }
        assert!(figure(client, "aidb_maxdisk_live_bytes") > MAXDISK as u64 / 5 * 4, "too many keys were evicted");
    });
    println!("files peak at {peak:.3}x");
    assert!(peak <= 1.2);
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_zipf_load_stays_within_maxdisk_and_close_to_exact_lru() {
    // The smaller values stay in tables, and the larger ones go to blob files.
    for value_bytes in [16_000, 60_000] {
        let ((hit_rate, exact_rate), peak) =
            with_peak_size(|client| run_zipf_load(client, MAXDISK / value_bytes, &"v".repeat(value_bytes)));
        println!(
            "{value_bytes}-byte values: {hit_rate:.1}% hits, exact LRU {exact_rate:.1}%, files peak at {peak:.3}x"
        );
        assert!(peak <= 1.2 && hit_rate >= exact_rate - 5.0);
    }
}
