//! Damaged files of a database, a single server and a replica. `sim/tests` has those of nodes.
#![allow(clippy::disallowed_methods, reason = "a test is the outside world")]

use crate::cluster::until;
use crate::support::{Process, Raw};
use aidb::{DB, Options};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Flips a bit in the first file in `dir` whose name has `part`.
fn flip(dir: &Path, part: &str) -> PathBuf {
    let paths = || std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let path = paths().filter(|path| path.file_name().unwrap().to_string_lossy().contains(part)).min().unwrap();
    let mut bytes = std::fs::read(&path).unwrap();
    let at = if part == ".sst" { bytes.len() * 2 / 5 } else { 0 };
    bytes[at] ^= 1;
    std::io::Write::write_all(&mut std::fs::File::options().write(true).open(&path).unwrap(), &bytes).unwrap();
    path
}

fn noise(key: u64) -> String {
    (0..100).map(|at| format!("{:016x}", aidb::base::hash::hash64(&[at], key))).collect()
}

#[test]
fn a_scrub_finds_damage_and_writes_the_manifest_anew() {
    let dir = tempfile::tempdir().unwrap();
    let open = |seconds| {
        let scrub_every = Some(Duration::from_secs(seconds));
        DB::open(dir.path(), Options { scrub_every, wal_segment_bytes: 16 << 10, ..Options::default() }).unwrap()
    };
    let db = open(1);
    db.put("key", noise(0)).and_then(|_| db.flush()).unwrap();
    (0..30).for_each(|key| db.put(key.to_string(), noise(key)).unwrap());
    let (table, manifest) = (flip(dir.path(), ".sst"), flip(dir.path(), "MANIFEST"));
    until(|| {
        (!manifest.exists() && !db.damage().is_empty() && db.scrub_status().ended_seconds.is_some()).then_some(())
    });
    assert_eq!(db.statistics().flushes, 1, "the log is sound");
    db.close().unwrap();

    // No pass is due, and the damage is still known.
    let db = open(1 << 20);
    assert_eq!(until(|| db.damage().pop()).damaged_file(), Some(&*table));
    let error = db.get("key").unwrap_err();
    assert!(error.is_corruption() && !error.is_retryable() && error.to_string().contains("aidb repair"), "{error}");
}

fn text_after(client: &mut Raw, line: &str) -> String {
    client.send(format!("{line}\r\n"));
    String::from_utf8(client.bulk().unwrap()).unwrap()
}

fn until_info(client: &mut Raw, line: &str) {
    until(|| text_after(client, "INFO").contains(line).then_some(()));
}

#[test]
fn a_replica_replaces_damaged_files_by_a_full_copy() {
    let (first, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let master = Process::start(first.path(), &[]);
    let (mut writer, address) = (master.connect(), format!("127.0.0.1 {}", master.address.port()));
    (0..40).for_each(|key| writer.ask(&format!("SET {key} {}", noise(key)), "+OK\r\n"));
    for part in ["", "MANIFEST", ".sst"] {
        let damaged = (!part.is_empty()).then(|| flip(second.path(), part));
        let replica = Process::start(second.path(), &["--replicaof", &address, "--scrub-every", "1s"]);
        let mut reader = replica.connect();
        until_info(&mut reader, if damaged.is_some() { "aidb_disk_repairs:1" } else { "master_link_status:up" });
        until_info(&mut reader, "aidb_health:healthy");
        (0..40).for_each(|key| assert_eq!(text_after(&mut reader, &format!("GET {key}")), noise(key)));
        assert!(!second.path().join("damaged").exists());
        assert_eq!(replica.terminate(), Some(0));
    }
}
