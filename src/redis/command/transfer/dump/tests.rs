//! Tests that databases survive a round trip through files and payloads.

use super::{load, save};
use crate::command::db::format::{encode_library, function_key};
use crate::command::db::{Context, Databases};
use crate::command::store::{EngineStore, MemoryStore, Store};
use crate::command::testing::split;
use crate::resp::Protocol;
use aidb_engine::lsm::{DB, Options, WriteBatch};
use aidb_env::{Env, read_file, write_file_atomic};
use std::path::Path;
use std::sync::Arc;

const NOW: Context = Context { now_ms: 1_000_000, seed: 7 };

/// A test client that runs one request at a time.
struct Client(Databases);

impl Client {
    fn new(store: Arc<dyn Store>) -> Client {
        Client(Databases::open(store, 3).expect("opens"))
    }

    fn memory() -> Client {
        Client::new(Arc::new(MemoryStore::new().in_place()))
    }

    fn bytes(&self, db: usize, args: &[&[u8]]) -> Vec<u8> {
        self.0.reply_to(NOW, db, Protocol::Resp2, args)
    }

    fn run(&self, db: usize, request: &str) -> String {
        String::from_utf8_lossy(&self.bytes(db, &split(request))).into_owned()
    }

    /// Fills databases 0 and 2 with small and large values of each type.
    fn fill(&self) {
        for size in [3, 300] {
            for at in 0..size {
                self.run(0, &format!("rpush list{size} {at}"));
                self.run(0, &format!("sadd set{size} {at} m{at}"));
                self.run(0, &format!("hset hash{size} f{at} v{at}"));
                self.run(0, &format!("xadd stream{size} {}-1 f{at} v{at}", 5 + at * 1000));
                self.run(0, &format!("zadd zset{size} {} m{at}", (at * 7 % 50) as f64 / 4.0));
            }
            self.run(0, &format!("xgroup create stream{size} g 0"));
            self.run(0, &format!("xreadgroup GROUP g c COUNT {} STREAMS stream{size} >", size / 2));
            self.run(0, &format!("xdel stream{size} 5-1 1005-1"));
            self.run(0, &format!("set string{size} {}", "x".repeat(size * 100)));
        }

        self.run(0, "hpexpireat hash3 2000000 FIELDS 1 f1");
        self.run(0, "hpexpireat hash300 3000000 FIELDS 2 f1 f200");
        self.run(0, "pexpireat set300 4000000");
        self.run(2, "set other 007");
        let mut writes = WriteBatch::new();
        writes.put(function_key(b"lib"), encode_library(b"#!lua name=lib\nredis.register_function()"));
        self.0.store().write(&mut writes).expect("written");
    }

    /// Lists all data in an order that does not depend on the layout.
    fn contents(&self) -> Vec<String> {
        let snapshot = self.0.freeze(NOW.now_ms).expect("freezes");
        let libraries = snapshot.libraries().expect("read").into_iter();
        let mut contents: Vec<String> = libraries.map(|text| String::from_utf8_lossy(&text).into_owned()).collect();
        assert!(contents.len() <= 1);
        for (db, size) in (0..3).flat_map(|db| [(db, 3), (db, 300)]) {
            contents.push(self.run(db, "dbsize"));
            for template in [
                "lrange list@ 0 -1",
                "zrange zset@ 0 -1 WITHSCORES",
                "get string@",
                "xrange stream@ - +",
                "xinfo stream stream@ FULL 0",
                "pexpiretime set@",
                "get other",
            ] {
                contents.push(self.run(db, &template.replace('@', &size.to_string())));
            }

            for template in ["smembers set@", "hgetall hash@", "hpexpiretime hash@ FIELDS 3 f0 f1 f200"] {
                let reply = self.run(db, &template.replace('@', &size.to_string()));
                let mut lines: Vec<&str> = reply.split("\r\n").collect();
                lines.sort_unstable();
                contents.push(lines.join(" "));
            }
        }
        contents
    }

    fn check(&self) {
        assert_eq!(self.0.check().expect("reads"), Vec::<String>::new());
    }

    fn save(&self, path: &Path) -> super::Saved {
        let snapshot = self.0.freeze(NOW.now_ms).expect("freezes");
        save(&Env::current(), &[snapshot], path, Default::default(), &mut |_| Ok(())).expect("saved")
    }

    fn load(&self, path: &Path) -> aidb_engine::base::Result<super::Loaded> {
        load(&Env::current(), &self.0, path, NOW, &mut |_, _| ())
    }
}

#[test]
fn databases_round_trip_through_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("dump.rdb");
    let client = Client::memory();
    client.fill();
    let expected = client.contents();
    let saved = client.save(&path);
    assert_eq!(saved.keys, 13);

    // A load replaces the existing data in every database.
    let engine = DB::open(dir.path().join("data"), Options::default()).unwrap();
    for other in [Client::memory(), Client::new(Arc::new(EngineStore::new(engine)))] {
        other.run(1, "set old value");
        other.run(2, "rpush other a");
        assert_eq!(other.load(&path).unwrap().keys, 13);
        assert_eq!(other.contents(), expected);
        other.check();
        // The loaded databases accept writes, and can be saved again.
        other.run(0, "zadd zset300 5 new");
        other.run(0, "hdel hash300 f1");
        other.check();
        assert_eq!(other.save(&path).keys, 13);
        client.save(&path);
    }
}

#[test]
fn a_snapshot_excludes_later_writes() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("dump.rdb");
    let client = Client::memory();
    client.fill();
    let expected = client.contents();
    let snapshot = client.0.freeze(NOW.now_ms).unwrap();
    client.run(0, "flushall");
    client.run(0, "set string3 new");
    save(&Env::current(), &[snapshot], &path, Default::default(), &mut |_| Ok(())).unwrap();
    client.load(&path).unwrap();
    assert_eq!(client.contents(), expected);
    client.check();
}

#[test]
fn a_failed_load_keeps_the_existing_data() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("dump.rdb");
    let client = Client::memory();
    client.fill();
    client.save(&path);
    let file_bytes = read_file(Env::current().disk(), &path).unwrap();
    client.run(0, "flushall");
    client.run(1, "set kept value");
    for end in (0..file_bytes.len() - 8).step_by(file_bytes.len() / 23) {
        write_file_atomic(Env::current().disk(), &path, &file_bytes[..end]).unwrap();
        let error = client.load(&path).unwrap_err();
        assert!(matches!(error.kind(), aidb_engine::ErrorKind::Persistence { .. }), "{error}");
        client.check();
    }
    assert_eq!([client.run(0, "dbsize"), client.run(1, "get kept")], [":0\r\n", "$5\r\nvalue\r\n"]);
}

#[test]
fn duplicates_are_rejected() {
    let client = Client::memory();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("dump.rdb");
    for (sections, message) in [
        (&b"\x00\x01k\x01a\x00\x01k\x01b"[..], "duplicate key \"k\""),
        (b"\x02\x01k\x02\x01a\x01a", "a set has a member twice"),
        (b"\x04\x01k\x02\x01a\x01b\x01a\x01c", "a hash has a field twice"),
        (b"\x03\x01k\x02\x01a\x011\x01a\x012", "a sorted set has a member twice"),
        (b"\xfe\x03", "database 3 is out of range because only 3 exist"),
    ] {
        write_file_atomic(Env::current().disk(), &path, &[b"REDIS0001", sections, b"\xff"].concat()).unwrap();
        assert!(client.load(&path).unwrap_err().to_string().contains(message), "{message}");
    }

    // An empty list creates no key.
    write_file_atomic(Env::current().disk(), &path, b"REDIS0001\x01\x01k\x00\xff").unwrap();
    assert_eq!(client.load(&path).unwrap().keys, 0);
    client.check();
}

#[test]
fn values_round_trip_through_payloads() {
    let client = Client::memory();
    client.fill();
    let expected = client.contents();
    for kind in ["string", "list", "set", "hash", "zset", "stream"] {
        for size in [3, 300] {
            let key = format!("{kind}{size}");
            let reply = client.bytes(0, &[b"dump", key.as_bytes()]);
            let from = reply.iter().position(|&byte| byte == b'\n').unwrap() + 1;
            let payload = &reply[from..reply.len() - 2];
            let expiry: &[u8] = if key == "set300" { b"4000000" } else { b"0" };
            let restore = |options: &[&[u8]], payload: &[u8]| {
                let args = [&[&b"restore"[..], key.as_bytes(), expiry, payload, b"absttl"], options].concat();
                String::from_utf8_lossy(&client.bytes(0, &args)).into_owned()
            };
            assert_eq!(restore(&[], payload), "-BUSYKEY Target key name already exists.\r\n");
            let mut corrupted = payload.to_vec();
            corrupted[3] ^= 1;
            let checksum_error = "-ERR DUMP payload version or checksum are wrong\r\n";
            assert_eq!(restore(&[b"replace"], &corrupted), checksum_error);
            assert_eq!(restore(&[b"replace"], payload), "+OK\r\n");
        }
    }
    assert_eq!(client.contents(), expected);
    client.check();
}

#[test]
fn a_malformed_payload_leaves_the_key_unchanged() {
    let client = Client::memory();
    client.run(0, "rpush k a b");
    // A zero checksum disables verification.
    for value in [&b"\x02\x02\x01a\x01a"[..], b"\x01\x00", b"\x01\x05\x01a", b"\x63", b"\x00\x01ab"] {
        let payload = [value, b"\x09\0\0\0\0\0\0\0\0\0"].concat();
        let reply = client.bytes(0, &[b"restore", b"k", b"0", &payload, b"replace"]);
        assert_eq!(reply, b"-ERR Bad data format\r\n", "{value:?}");
    }
    assert_eq!(client.run(0, "lrange k 0 -1"), "*2\r\n$1\r\na\r\n$1\r\nb\r\n");
    client.check();
}
