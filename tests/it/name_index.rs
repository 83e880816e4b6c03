//! `name-index` on a running server: its settings, its stored format, and what invalidates it.
#![allow(clippy::disallowed_methods, reason = "tests use the real OS")]

use std::path::Path;

use aidb_engine::{DB, Options, RepairOptions};
use aikv::config::Config;

use crate::support::{Process, Raw, eventually};

const STATE_KEY: &[u8] = b"\0featurename-index";

fn await_status(client: &mut Raw, status: &str) {
    eventually("the name index has settled", || {
        client.send("INFO disk\r\n");
        String::from_utf8(client.bulk().unwrap()).unwrap().contains(&format!("aidb_name_index:{status}\r\n"))
    });
}

/// Starts a server, waits for its index, calls `talk` and stops it.
fn with_index(dir: &Path, talk: impl FnOnce(&mut Raw)) {
    let server = Process::start(dir, &["--name-index", "yes", "--databases", "2"]);
    let mut client = server.connect();
    await_status(&mut client, "ready");
    talk(&mut client);
    assert_eq!(server.terminate(), Some(0));
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the index's state and entries, one to a line.
fn stored_index(dir: &Path) -> String {
    let db = DB::open(dir, Options::default()).unwrap();
    let entries = db.iter().map(Result::unwrap).filter(|entry| *entry.key == *STATE_KEY || entry.key[0] == 5);
    entries.map(|entry| format!("{}={}\n", hex(&entry.key), hex(&entry.value))).collect()
}

#[test]
fn the_index_is_stored_as_in_version_10_and_removed_without_a_trace() {
    let dir = tempfile::tempdir().unwrap();
    with_index(dir.path(), |client| client.ask("MSET a:1 v a:2 v b v\r\nMOVE a:2 1", "+OK\r\n:1\r\n"));
    assert_eq!(stored_index(dir.path()), include_str!("../../corpus/formats/v10/name_index.txt"));

    with_index(dir.path(), |client| {
        client.ask("KEYS a:*\r\nCONFIG SET name-index no", "*1\r\n$3\r\na:1\r\n+OK\r\n");
        await_status(client, "off");
    });
    assert_eq!(stored_index(dir.path()), "");
}

#[test]
fn an_index_is_rebuilt_after_a_repair_that_knows_nothing_of_it() {
    let dir = tempfile::tempdir().unwrap();
    with_index(dir.path(), |client| client.ask("SET a:1 v", "+OK\r\n"));
    let db = DB::open(dir.path(), Options::default()).unwrap();
    db.delete(b"\x05\0\0\0\0a:1").unwrap();
    db.close().unwrap();
    // The missing entry shows that an ordinary restart keeps the index.
    with_index(dir.path(), |client| client.ask("KEYS a:*", "*0\r\n"));

    std::fs::write(dir.path().join("CURRENT"), "corrupt").unwrap();
    assert!(aidb_engine::repair(dir.path(), RepairOptions::default()).unwrap().needed);
    with_index(dir.path(), |client| client.ask("KEYS a:*", "*1\r\n$3\r\na:1\r\n"));
}

#[test]
fn the_index_is_rejected_in_a_cluster() {
    let mut config = Config::default();
    config.set("cluster-enabled", "yes").unwrap();
    let error = config.changed(&[("name-index", "yes")]).unwrap_err().1.unwrap();
    assert!(error.contains("not supported in cluster mode"), "{error}");
}
