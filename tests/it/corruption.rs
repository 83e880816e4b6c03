//! File corruption in a database, a single server and a replica. `sim/tests` covers corruption on cluster nodes.
#![allow(clippy::disallowed_methods, reason = "tests use the real OS")]

use crate::backups::tool;
use crate::cluster::{Client, Cluster, until};
use crate::support::{Process, Raw, free_port};
use aidb_engine::{DB, Options};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Flips a bit in the first file in `dir` whose name contains `part`.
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
    (0..100).map(|at| format!("{:016x}", aidb_engine::base::hash::hash64(&[at], key))).collect()
}

#[test]
fn a_scrub_finds_corruption_and_rewrites_the_manifest() {
    let dir = tempfile::tempdir().unwrap();
    let open = |seconds| {
        let scrub_every = Some(Duration::from_secs(seconds));
        // The switch to compact WAL frames would also replace the MANIFEST.
        let options =
            Options { scrub_every, keeps_wal_layout: true, wal_segment_bytes: 16 << 10, ..Options::default() };
        DB::open(dir.path(), options).unwrap()
    };
    let db = open(1);
    db.put("key", noise(0)).and_then(|_| db.flush()).unwrap();
    for key in 0..30 {
        db.put(key.to_string(), noise(key)).unwrap();
    }

    let table = flip(dir.path(), ".sst");
    let manifest = flip(dir.path(), "MANIFEST");
    until(|| {
        (!manifest.exists() && !db.corruption_errors().is_empty() && db.scrub_status().ended_seconds.is_some())
            .then_some(())
    });
    assert_eq!(db.statistics().flushes, 1, "the WAL is intact");
    db.close().unwrap();

    // The corruption is remembered even though no scrub is due.
    let db = open(1 << 20);
    assert_eq!(until(|| db.corruption_errors().pop()).damaged_file(), Some(&*table));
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
fn a_replica_replaces_corrupt_files_by_a_full_resync() {
    let first = tempfile::tempdir().unwrap();
    let second = tempfile::tempdir().unwrap();
    let master = Process::start(first.path(), &[]);
    let mut writer = master.connect();
    let address = format!("127.0.0.1 {}", master.address.port());
    for key in 0..40 {
        writer.ask(&format!("SET {key} {}", noise(key)), "+OK\r\n");
    }

    for part in ["", "MANIFEST", ".sst"] {
        let damaged = (!part.is_empty()).then(|| flip(second.path(), part));
        let replica = Process::start(second.path(), &["--replicaof", &address, "--scrub-every", "1s"]);
        let mut reader = replica.connect();
        until_info(&mut reader, if damaged.is_some() { "aidb_disk_repairs:1" } else { "master_link_status:up" });
        until_info(&mut reader, "aidb_health:healthy");
        for key in 0..40 {
            assert_eq!(text_after(&mut reader, &format!("GET {key}")), noise(key));
        }
        assert!(!second.path().join("damaged").exists());
        assert_eq!(replica.terminate(), Some(0));
    }
}

/// Starts a master with 40 keys in its tables, and a replica that has them. Returns the port of the master too.
fn master_with_replica(first: &Path, second: &Path, flags: &[&str]) -> (Process, Process, String) {
    let port = free_port().port().to_string();
    let flags = [&["--port", &port, "--memtable-bytes", "65536"], flags].concat();
    let master = Process::start(first, &flags);
    let mut writer = master.connect();
    for key in 0..40 {
        writer.ask(&format!("SET {key} {}", noise(key)), "+OK\r\n");
    }
    until(|| (!text_after(&mut writer, "INFO disk").contains("aidb_disk_table_bytes:0\r")).then_some(()));

    let replica = Process::start(second, &["--replicaof", &format!("127.0.0.1 {port}")]);
    until_info(&mut replica.connect(), "master_link_status:up");
    (master, replica, port)
}

#[test]
fn a_replica_rolls_back_to_a_backup_only_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().join("backups");
    let flags = ["--backup-target", target.to_str().unwrap(), "--backup-restore-if-empty", "yes"];
    let (master, replica, port) = master_with_replica(&dir.path().join("lost"), &dir.path().join("replica"), &flags);
    let mut writer = master.connect();
    writer.ask("BACKUP", "+OK\r\n");
    writer.ask("SET later 1", "+OK\r\n");
    writer.ask("WAIT 1 0", ":1\r\n");
    replica.connect().ask(&format!("REPLICAOF 127.0.0.1 {port}"), "+OK Already connected to specified master\r\n");
    master.kill();

    let _master = Process::start(&dir.path().join("empty"), &[&["--port", &port], &flags[..]].concat());
    let mut reader = replica.connect();
    until_info(&mut reader, "may have restored a backup");
    reader.ask("DBSIZE", ":41\r\n");

    reader.line_after(&format!("REPLICAOF 127.0.0.1 {port}"));
    until_info(&mut reader, "master_link_status:up");
    reader.ask("DBSIZE", ":40\r\n");

    // A server that is restored as a replica has nothing to lose.
    let restored = dir.path().join("restored");
    tool(&["restore", target.to_str().unwrap(), restored.to_str().unwrap(), "--number", "1"]).unwrap();
    let second = Process::start(&restored, &["--replicaof", &format!("127.0.0.1 {port}")]);
    until_info(&mut second.connect(), "master_link_status:up");
}

#[test]
fn a_corrupt_master_advises_a_failover_and_its_repair_spares_the_replica() {
    let first = tempfile::tempdir().unwrap();
    let second = tempfile::tempdir().unwrap();
    let (master, replica, port) = master_with_replica(first.path(), second.path(), &[]);
    flip(first.path(), ".sst");
    let mut client = master.connect();
    client.ask("CONFIG SET scrub-every 1s", "+OK\r\n");
    until_info(&mut client, "send FAILOVER");
    assert_eq!(master.terminate(), Some(0));

    let repair = Command::new(env!("CARGO_BIN_EXE_aidb")).arg("repair").arg(first.path()).output().unwrap();
    assert_eq!(repair.status.code(), Some(1), "{repair:?}");
    let master = Process::start(first.path(), &["--port", &port]);
    let mut client = master.connect();
    let left = (0..40).filter(|key| client.line_after(&format!("EXISTS {key}")).starts_with(":1")).count();
    assert!(left < 40);
    client.ask("DBSIZE", &format!(":{left}\r\n"));

    // The replica has the only copy of the other keys.
    let mut reader = replica.connect();
    until_info(&mut reader, "may have restored a backup or lost its data");
    reader.ask("DBSIZE", ":40\r\n");
    reader.line_after(&format!("REPLICAOF 127.0.0.1 {port}"));
    until_info(&mut reader, &format!("db0:keys={left},"));
}

#[test]
fn an_import_at_the_master_counts_as_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let [data, file] = ["master", "dump.rdb"].map(|name| format!("{}/{name}", dir.path().display()));
    let (master, replica, port) = master_with_replica(data.as_ref(), &dir.path().join("replica"), &[]);
    assert_eq!(master.terminate(), Some(0));
    tool(&["export", &file, "--data-dir", &data]).unwrap();

    let master = Process::start(data.as_ref(), &["--port", &port]);
    master.connect().ask("SET later 1", "+OK\r\n");
    let mut reader = replica.connect();
    until_info(&mut reader, "db0:keys=41,");
    assert_eq!(master.terminate(), Some(0));

    tool(&["import", &file, "--data-dir", &data, "--replace"]).unwrap();
    let _master = Process::start(data.as_ref(), &["--port", &port]);
    until_info(&mut reader, "may have restored a backup");
    reader.ask("DBSIZE", ":41\r\n");
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_cluster_recovers_from_a_repaired_survivor_with_the_right_count() {
    let flags = ["--cluster-groups", "1", "--memtable-bytes", "65536"];
    let mut cluster = Cluster::start_with(&flags);
    let addresses = cluster.addresses.clone();
    let mut client = Client::new(&addresses);
    for key in 0..40 {
        until(|| client.ask(&["SET", &key.to_string(), &noise(key)]).then_some(()));
    }

    let survivor = cluster.dir.path().join("0");
    until(|| (!text_after(&mut cluster.node(0).connect(), "INFO disk").contains("table_bytes:0\r")).then_some(()));
    cluster.nodes.fill_with(|| None);

    flip(&survivor.join("cluster"), ".sst");
    let said = tool(&["repair", survivor.to_str().unwrap()]).unwrap_err();
    assert!(said.contains("are lost"), "{said}");
    let own = ["--port", &addresses[0].port().to_string(), "--cluster-nodes", &cluster.list(), "--cluster-recover"];
    let _survivor = Process::start(&survivor, &[&own[..], &flags[..]].concat());
    for lost in [1, 2] {
        std::fs::remove_dir_all(cluster.dir.path().join(lost.to_string())).unwrap();
        cluster.revive(lost);
    }

    let mut number = |request: &[&str]| -> usize {
        until(|| client.ask(request).then(|| client.reply.trim_matches([':', '\r', '\n']).parse().unwrap()))
    };
    let left: usize = (0..40).map(|key| number(&["EXISTS", &key.to_string()])).sum();
    assert!(left < 40);
    assert_eq!(number(&["DBSIZE"]), left);
}
