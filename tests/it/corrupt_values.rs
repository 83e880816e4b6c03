//! Corrupt blob values and table blocks in a server: `DEL` and `CORRUPTION`.
#![allow(clippy::disallowed_methods, reason = "tests use the real OS")]

use crate::support::{Process, Raw, eventually, free_port, request};
use aidb_engine::lsm::table::salvage::Salvage;
use aidb_engine::{Compression, DB, Options};
use aidb_env::Env;
use aidb_redis::command::format::parse_record_key;
use aidb_redis::command::{Context, Databases, EngineStore};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const FLAGS: [&str; 4] = ["--compression", "none", "--block-cache-bytes", "0"];

/// Returns a value that goes to a blob file, where [`corrupt`] changes it.
fn doomed() -> String {
    format!("{:20000}", "doomed")
}

fn corrupt(dir: &Path) {
    let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    for path in paths.filter(|path| path.extension().is_some_and(|extension| extension == "val")) {
        let mut bytes = std::fs::read(&path).unwrap();
        for at in 0..bytes.len() {
            if bytes[at..].starts_with(b"doomed") {
                bytes[at] ^= 1;
            }
        }
        std::io::Write::write_all(&mut std::fs::File::options().write(true).open(&path).unwrap(), &bytes).unwrap();
    }
}

fn store(client: &mut Raw, words: &[&str], reply: &str) {
    client.send(request(words));
    client.expect(reply);
}

fn until_info(client: &mut Raw, line: &str) {
    eventually(line, || {
        client.send("INFO everything\r\n");
        String::from_utf8(client.bulk().unwrap()).unwrap().contains(line)
    });
}

fn compact(client: &mut Raw, runs: u32) {
    client.ask("COMPACT", "+OK\r\n");
    until_info(client, &format!("aidb_compact_completed:{runs}"));
}

/// Returns the keys in a `CORRUPTION` reply, which must all be in database 3.
fn listed(client: &mut Raw, line: &str) -> Vec<String> {
    let header = client.line_after(line);
    let mut keys = Vec::new();
    for _ in 0..header[1..].trim().parse().expect(&header) {
        client.expect("*2\r\n:3\r\n");
        keys.push(String::from_utf8(client.bulk().unwrap()).unwrap());
    }
    keys.sort();
    keys
}

/// Stores the value of `inline` in its record, as release 0.1.0 did for strings of any length, and flushes.
fn grow_inline_record(dir: &Path) {
    let options =
        Options { compression: Compression::None, separated_value_bytes_min: Some(17_000), ..Options::default() };
    let db = DB::open(dir, options).unwrap();
    let is_inline = |raw: &[u8]| parse_record_key(raw).is_some_and(|(_, key)| key == b"inline");
    let record = db.iter().map(Result::unwrap).find(|entry| is_inline(&entry.key)).unwrap();
    db.put(&record.key, [&record.value, doomed().as_bytes()].concat()).unwrap();
    db.flush().unwrap();
}

#[test]
fn corrupt_keys_of_every_type_are_found_and_deleted() {
    let keys = ["hash", "inline", "list", "set", "stream", "string", "zset"];
    for uses_del in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let server = Process::start(dir.path(), &FLAGS);
        let client = &mut server.connect();
        client.ask("SELECT 3", "+OK\r\n");
        store(client, &["HSET", "hash", "small", "1", "large", &doomed()], ":2\r\n");
        store(client, &["SET", "inline", "text", "EX", "1000"], "+OK\r\n");
        store(client, &["RPUSH", "list", "small", &doomed()], ":2\r\n");
        store(client, &["SADD", "set", "small", &doomed().repeat(4)], ":2\r\n");
        store(client, &["XADD", "stream", "1-1", "field", &doomed()], "$3\r\n1-1\r\n");
        store(client, &["SET", "string", &doomed().repeat(4), "EX", "1000"], "+OK\r\n");
        store(client, &["ZADD", "zset", "1", "small", "2", &doomed().repeat(4)], ":2\r\n");
        store(client, &["SET", "intact", &"x".repeat(20_000)], "+OK\r\n");
        assert_eq!(server.terminate(), Some(0));
        grow_inline_record(dir.path());
        corrupt(dir.path());

        let server = Process::start(dir.path(), &FLAGS);
        let client = &mut server.connect();
        assert_eq!(listed(client, "CORRUPTION KEYS"), keys);
        compact(client, 1);
        until_info(client, "aidb_health:damaged");
        until_info(client, "CORRUPTION DISCARD");
        if uses_del {
            client.ask(&format!("SELECT 3\r\nDEL {}", keys.join(" ")), "+OK\r\n:7\r\n");
            compact(client, 2);
        } else {
            assert_eq!(listed(client, "CORRUPTION DISCARD"), keys);
        }
        until_info(client, "aidb_disk_damaged_files:0");
        server.kill();

        let store = EngineStore::new(DB::open(dir.path(), Options::default()).unwrap());
        let databases = Databases::open(Arc::new(store), 16).unwrap();
        assert!(!databases.discard_if_corrupt(3, b"intact", Context { now_ms: 1, seed: 1 }, &mut |_| {}).unwrap());
        assert_eq!(databases.size(3), (1, 0));
        assert_eq!(databases.check().unwrap(), Vec::<String>::new());
    }
}

#[test]
fn a_backup_succeeds_once_no_key_has_a_corrupt_value() {
    for removal in ["DEL doomed", "FLUSHALL", "CORRUPTION DISCARD"] {
        let [dir, target] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let flags = [&FLAGS[..], &["--backup-target", target.path().to_str().unwrap()]].concat();
        let server = Process::start(dir.path(), &flags);
        let client = &mut server.connect();
        store(client, &["SET", "doomed", &doomed()], "+OK\r\n");
        for number in 0..10 {
            store(client, &["SET", &format!("intact{number}"), &"x".repeat(20_000)], "+OK\r\n");
        }
        compact(client, 1);
        assert_eq!(server.terminate(), Some(0));
        corrupt(dir.path());

        let server = Process::start(dir.path(), &flags);
        if removal.starts_with("CORRUPTION") {
            assert!(server.connect().line_after("BACKUP").contains("CORRUPTION DISCARD"));
        }
        assert!(!server.connect().line_after(removal).starts_with('-'), "{removal}");
        server.connect().ask("BACKUP", "+OK\r\n");
    }
}

/// Returns the only table in `dir`, and the offset and first store key of each of its blocks.
fn blocks(dir: &Path) -> (PathBuf, Vec<(usize, Vec<u8>)>) {
    let mut paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let table = paths.find(|path| path.extension().is_some_and(|extension| extension == "sst")).unwrap();
    let number = table.file_stem().unwrap().to_str().unwrap().parse().unwrap();
    let mut blocks = Vec::new();
    let listed = Salvage::open(&Env::current(), &table, number, None).unwrap().blocks(&mut |handle, block| {
        let mut key = Vec::new();
        block.read(0, &mut key).unwrap();
        blocks.push((handle.offset as usize, key));
        Ok(())
    });
    listed.unwrap();
    (table, blocks)
}

/// Corrupts the block in the middle of those that start in `zone`.
fn corrupt_block(dir: &Path, zone: u8) {
    let (table, mut blocks) = blocks(dir);
    blocks.retain(|(_, key)| key[0] == zone);
    let mut bytes = std::fs::read(&table).unwrap();
    bytes[blocks[blocks.len() / 2].0 + 20] ^= 1;
    std::io::Write::write_all(&mut std::fs::File::options().write(true).open(&table).unwrap(), &bytes).unwrap();
}

/// Returns the names in a `CORRUPTION` reply about database 0.
fn lost_names(client: &mut Raw, line: &str) -> Vec<Option<Vec<u8>>> {
    let header = client.line_after(line);
    let name = |_| {
        client.expect("*2\r\n:0\r\n");
        client.bulk()
    };
    (0..header[1..].trim().parse().expect(&header)).map(name).collect()
}

fn integer(client: &mut Raw, line: &str) -> usize {
    let reply = client.line_after(line);
    reply[1..].trim().parse().expect(&reply)
}

#[test]
fn a_corrupt_block_in_any_zone_is_discarded_consistently() {
    const STRINGS: usize = 1500;
    const HASHES: usize = 6;
    const FIELDS: usize = 600;
    let flags = [&FLAGS[..], &["--name-index", "yes"]].concat();

    // The zones hold records, elements, expiry times and names.
    for (zone, compacts) in [(1, false), (1, true), (2, false), (2, true), (3, false), (5, true)] {
        let dir = tempfile::tempdir().unwrap();
        let server = Process::start(dir.path(), &flags);
        let client = &mut server.connect();
        for number in 0..STRINGS {
            client.ask(&format!("SET string:{number} {number} EX {}", 10_000 + number), "+OK\r\n");
        }
        for number in 0..HASHES {
            let fields: String = (0..FIELDS).map(|field| format!(" {field} {field:020}")).collect();
            assert_eq!(integer(client, &format!("HSET hash:{number}{fields}")), FIELDS);
        }
        compact(client, 1);
        assert_eq!(server.terminate(), Some(0));
        DB::open(dir.path(), Options::default()).unwrap().force_compaction().unwrap();
        corrupt_block(dir.path(), zone);

        let server = Process::start(dir.path(), &flags);
        let client = &mut server.connect();
        let lost = lost_names(client, "CORRUPTION KEYS");
        if compacts {
            compact(client, 1);
        }
        assert_eq!(lost.is_empty(), zone > 2);
        assert!(zone != 2 || lost.len() <= 2, "{lost:?}");
        assert_eq!(lost_names(client, "CORRUPTION DISCARD"), lost);
        until_info(client, "aidb_health:healthy");

        let remaining = STRINGS + HASHES - lost.len();
        assert_eq!(integer(client, "DBSIZE"), remaining);
        for name in lost.iter().flatten() {
            assert_eq!(integer(client, &format!("EXISTS {}", name.escape_ascii())), 0);
        }
        server.kill();

        let store = EngineStore::new(DB::open(dir.path(), Options::default()).unwrap());
        let databases = Databases::open(Arc::new(store), 16).unwrap();
        assert_eq!(databases.size(0).0, remaining as u64);
        assert_eq!(databases.check().unwrap(), Vec::<String>::new());
    }
}

#[test]
fn a_forced_discard_of_a_block_reaches_the_replica_on_request() {
    let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let master = Process::start(first.path(), &FLAGS);
    let replica = Process::start(second.path(), &["--replicaof", &format!("127.0.0.1 {}", master.address.port())]);
    let writer = &mut master.connect();
    for number in 0..1000 {
        writer.ask(&format!("SET {number} {number:050}"), "+OK\r\n");
    }
    writer.ask("WAIT 1 0", ":1\r\n");
    compact(writer, 1);
    corrupt_block(first.path(), 1);

    let lost = lost_names(writer, "CORRUPTION DISCARD FORCE");
    assert!(!lost.is_empty() && lost.iter().all(Option::is_none));
    writer.ask("SET later 1", "+OK\r\n");
    let reader = &mut replica.connect();
    until_info(reader, "or lost its data");
    reader.ask("DBSIZE", ":1000\r\n");
    reader.line_after(&format!("REPLICAOF 127.0.0.1 {}", master.address.port()));
    until_info(reader, &format!("db0:keys={},", 1001 - lost.len()));
}

#[test]
fn a_discard_reaches_replicas_only_if_forced() {
    let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let master = Process::start(first.path(), &FLAGS);
    let replica = Process::start(second.path(), &["--replicaof", &format!("127.0.0.1 {}", master.address.port())]);
    let writer = &mut master.connect();
    let reader = &mut replica.connect();
    writer.ask("SELECT 3", "+OK\r\n");
    store(writer, &["MSET", "bad", &doomed(), "good", "1"], "+OK\r\n");
    until_info(reader, "db3:keys=2,");
    writer.ask("WAIT 1 0", ":1\r\n");
    compact(writer, 1);
    corrupt(first.path());

    assert!(reader.line_after("CORRUPTION DISCARD").starts_with("-READONLY"));
    assert!(writer.line_after("CORRUPTION DISCARD").contains("FAILOVER"));
    assert_eq!(listed(writer, "CORRUPTION DISCARD FORCE"), ["bad"]);
    until_info(reader, "db3:keys=1,");
}

#[test]
fn a_cluster_node_without_peers_lists_and_deletes_corrupt_keys() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port().port().to_string();
    let bus_port = free_port().port().to_string();
    let nodes = format!("127.0.0.1:{port}@{bus_port}");
    let own = ["--port", &port, "--cluster-port", &bus_port, "--cluster-nodes", &nodes, "--cluster-groups", "1"];
    let node = Process::start(dir.path(), &[&FLAGS[..], &own].concat());
    let client = &mut node.connect();
    eventually("the node leads", || client.line_after("SET good 1").starts_with("+OK"));
    store(client, &["SET", "bad", &doomed()], "+OK\r\n");
    // Committing another entry ensures that the previous one has been applied to the engine.
    client.ask("SET good 2", "+OK\r\n");
    compact(client, 1);
    corrupt(&dir.path().join("cluster"));

    client.ask("CORRUPTION KEYS", "*1\r\n*2\r\n:0\r\n$3\r\nbad\r\n");
    assert!(client.line_after("CORRUPTION DISCARD FORCE").contains("repairs itself"));
    client.ask("DEL bad", ":1\r\n");
    client.ask("SET good 3", "+OK\r\n");
    compact(client, 2);
    until_info(client, "aidb_disk_damaged_files:0");
}
