//! Tests migration from servers with modules via snapshots, streams and logs, including source-specific behavior and
//! skipped types.

use super::*;
use crate::command::Replayer;
use crate::command::find_command;
use crate::command::module_settings::{BloomDefaults, LeftOut};
use crate::command::replica::{AnnouncedCopy, StreamApplier, Target, go_on, load_copy};
use crate::persistence::append_only::Replay;
use crate::persistence::append_only::format::put_command;
use crate::persistence::rdb::put_about;
use crate::psync::handshake::SnapshotEnd;
use crate::psync::{History, ReplicationId};
use aidb_env::Env;

const EMPTY_A_DOCUMENT: &str = r#"JSON.SET cart $ {"tea":1};JSON.DEL cart $.tea"#;
/// An encoded Redis 8 array named `cells`, with a cursor, a short string and an integer.
const ARRAY_KEY: &[u8] = b"\x1c\x05cells\x02\x01\x00\x00\x03\x01x\x06\x01\x0c\0\0\0\0\0\0\0";

/// Builds an RDB file from encoded `keys`, as written by the given Redis `version`.
fn snapshot(version: Option<&str>, keys: &[u8]) -> Vec<u8> {
    let mut file = b"REDIS0012".to_vec();
    if let Some(version) = version {
        put_about(&mut file, "redis-ver", version);
    }
    [&file, keys, b"\xff\0\0\0\0\0\0\0\0"].concat()
}

/// Encodes a time series for an RDB file if `key` is given, or for a `DUMP` payload otherwise.
fn series(key: Option<&[u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    for field in [Field::Begin(ModuleId::new(b"TSDB-TYPE", 6)), Field::Integer(7), Field::Double(0.5), Field::End] {
        field.put(&mut out, key, false);
    }
    out
}

impl Client {
    fn targets(&self) -> Vec<Target<'_>> {
        vec![Target { group: 0, databases: &self.databases, term: self.databases.term() }]
    }

    /// Performs a full resync from a master that sends `snapshot`.
    fn copy(&self, snapshot: Vec<u8>) -> Result<(), String> {
        let master = Some(("master".to_owned(), 1));
        self.databases.follow(master.clone(), ReplicationId([1; 20])).unwrap();
        let history = History { master, ..History::new(ReplicationId([2; 20])) };
        let copy = AnnouncedCopy { history, offset: 9, end: SnapshotEnd::After(snapshot.len() as u64) };
        let more = move |to: &mut Vec<u8>| {
            to.extend_from_slice(&snapshot);
            Ok(())
        };
        let loaded = load_copy(&Env::current(), (1, &mut self.targets()), copy, more, &mut || (), &mut |_| Ok(()));
        loaded.map(drop).map_err(|error| error.to_string())
    }

    /// Applies semicolon-separated requests as if they came from the master.
    fn apply(&self, requests: &str) -> Result<(), String> {
        for request in requests.split(';') {
            self.apply_one(&split(request))?;
        }
        Ok(())
    }

    fn apply_one(&self, args: &[&[u8]]) -> Result<(), String> {
        let mut stream = Vec::new();
        put_command(&mut stream, args);
        self.apply_stream(stream)
    }

    fn apply_stream(&self, mut stream: Vec<u8>) -> Result<(), String> {
        let mut applier = StreamApplier::new(&Env::current(), 1, &self.targets(), find_command).unwrap();
        applier.take(&mut stream, &mut |_| Err("unknown".to_owned()))?;
        match applier.commit(&mut |_, _| ()).unwrap().diverged.pop() {
            Some(failed) => Err(failed.error),
            None => Ok(()),
        }
    }

    fn leave_out(&self, types: &str) {
        self.databases.module_settings().leave_out(types.parse().unwrap());
    }
}

fn replay(replayer: &mut Replayer<'_>, requests: &str) -> Result<(), String> {
    for request in requests.split(';') {
        replayer.command(&split(request))?;
    }
    Ok(())
}

#[test]
fn an_emptied_document_stays_unless_redis_8_has_deleted_it() {
    for (version, expected) in [(Some("7.4.1"), "{}"), (None, "{}"), (Some("8.0.0"), "nil"), (Some("10.2.0"), "nil")] {
        let mut replica = memory();
        replica.copy(snapshot(version, b"")).unwrap();
        replica.apply(EMPTY_A_DOCUMENT).unwrap();
        replica.expect(&format!("JSON.GET cart => {expected}"));

        let base = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&base, snapshot(version, b"")).unwrap();
        let mut loaded = memory();
        let mut replayer = Replayer::new(Env::current(), &loaded.databases, START_MS);
        replayer.snapshot(base.path()).unwrap();
        replay(&mut replayer, EMPTY_A_DOCUMENT).unwrap();
        drop(replayer);
        loaded.expect(&format!("JSON.GET cart => {expected}"));
    }
}

#[test]
fn a_successor_of_redis_8_is_an_unknown_source() {
    let mut replica = memory();
    replica.copy(snapshot(Some("8.8.0"), b"")).unwrap();
    let known = replica.databases.stream_state().unwrap().unwrap();
    go_on(&mut replica.targets(), known, Some(ReplicationId([3; 20]))).unwrap();
    replica.apply(EMPTY_A_DOCUMENT).unwrap();
    replica.expect("JSON.GET cart => {}");
}

#[test]
fn a_replica_accepts_replication_only_syntax() {
    let mut replica = memory();
    replica.copy(snapshot(None, b"")).unwrap();
    replica.apply(EMPTY_A_DOCUMENT).unwrap();
    let requests = r#"JSON.SET cart $ {"a~b":3,"l":[1,2,3,4],"x":0} NX;JSON.NUMPOWBY cart a~b 2;JSON.ARRPOP cart FORMAT EXPAND $.l 0;
        JSON.ARRPOP cart $.l last;JSON.DEL cart $.x more;JSON.DEL cart $.l[?@=~"("||@==2];JSON.MERGE cart $ {"y":1} FORMAT JSON"#;
    replica.apply(&requests.replace("\n        ", "")).unwrap();
    replica.expect(r#"JSON.GET cart => {"a~b":9,"l":[3],"y":1}"#);
}

#[test]
fn an_import_aborts_on_a_data_error() {
    let client = memory();
    let mut replayer = Replayer::new(Env::current(), &client.databases, START_MS);
    replay(&mut replayer, "JSON.SET none $.a 1;SET a 1;LPUSH a 1").unwrap();
    assert_eq!(replayer.failed_commands(), 2);
    replayer.set_strict(true);
    assert!(replay(&mut replayer, "JSON.SET none $.a 1").unwrap_err().contains("--skip-failed"));
}

#[test]
fn snapshot_load_skips_only_the_configured_types() {
    let keys = [&series(Some(b"a"))[..], ARRAY_KEY, &series(Some(b"b")), b"\x00\x04kept\x011"].concat();
    let mut replica = memory();
    assert!(replica.copy(snapshot(None, &keys)).unwrap_err().contains("`leave-out-types TSDB-TYPE`"));
    replica.leave_out("tsdb-type");
    assert!(replica.copy(snapshot(None, &keys)).unwrap_err().contains("a Redis 8 array"));
    replica.leave_out("array, TSDB-TYPE");
    replica.copy(snapshot(None, &keys)).unwrap();

    replica.expect("KEYS * => (kept)");
    let counts: Vec<_> =
        replica.databases.module_settings().left_out().map(|skipped| (skipped.name, skipped.keys)).collect();
    assert_eq!(counts, [("TSDB-TYPE", 2), ("array", 1)]);
}

#[test]
fn a_skipped_key_still_overwrites_its_destination() {
    let mut payload = series(None);
    end_payload(&mut payload);
    let restore: [&[u8]; 5] = [b"RESTORE", b"c", b"0", &payload, b"REPLACE"];
    let mut replica = memory();
    replica.copy(snapshot(None, b"")).unwrap();
    assert!(replica.apply("TS.ADD t 1 1").unwrap_err().contains("`leave-out-types TSDB-TYPE`"));
    assert!(replica.apply_one(&restore).unwrap_err().contains("`leave-out-types TSDB-TYPE`"));

    replica.leave_out("TSDB-TYPE");
    replica.apply("MSET a 1 b 2 c 3 d 4;TS.ADD t 1 1;PEXPIREAT t 9;COPY t a REPLACE;RENAME t b;RENAMENX b e").unwrap();
    replica.apply_one(&restore).unwrap();
    assert!(replica.apply("CF.ADD f x").is_err());

    replica.expect("KEYS * => (d)");
    let counts: Vec<_> = replica.databases.module_settings().left_out().collect();
    assert_eq!(counts, [LeftOut { name: "TSDB-TYPE", keys: 1, commands: 1 }]);
}

#[test]
fn a_noop_copy_from_an_older_release_keeps_its_destination() {
    let requests = "MSET kept 1 replaced 2 t 3;DEL t;COPY t kept REPLACE;DEL t;TS.ADD t 1 1;COPY t replaced REPLACE";

    let mut loaded = memory();
    loaded.leave_out("TSDB-TYPE");
    replay(&mut Replayer::new(Env::current(), &loaded.databases, START_MS), requests).unwrap();
    loaded.expect("KEYS * => (kept)");

    let mut stream = Vec::new();
    for request in requests.split(';') {
        put_command(&mut stream, &split(request));
    }
    let mut replica = memory();
    replica.leave_out("TSDB-TYPE");
    replica.copy(snapshot(None, b"")).unwrap();
    replica.apply_stream(stream).unwrap();
    replica.expect("KEYS * => (kept)");
}

#[test]
fn index_commands_are_skipped_unless_they_delete_documents() {
    let definitions = "FT._CREATEIFNX i SCHEMA a TAG;_FT.CREATE j SCHEMA a TAG;FT._ALIASADDIFNX k i;FT.DROPINDEX j;\
                       FT._DROPINDEXIFX i DD _FORCEKEEPDOCS";
    let replica = memory();
    replica.copy(snapshot(None, b"")).unwrap();
    replica.apply(definitions).unwrap();
    assert!(replica.apply("FT.DROPINDEX i DD").is_err());
    assert_eq!(replica.databases.module_settings().index_commands(), 5);

    let loaded = memory();
    replay(&mut Replayer::new(Env::current(), &loaded.databases, START_MS), definitions).unwrap();
}

#[test]
fn new_filters_use_and_log_the_configured_defaults() {
    let dir = tempfile::tempdir().unwrap();
    let mut client = logged(&dir, START_MS);
    let settings = BloomDefaults { error_rate: 0.0001, capacity: 2000, expansion: 4 };
    client.databases.module_settings().set_bloom_defaults(settings);
    client.expect(
        "BF.ADD a x => :1
        BF.INFO a => (+Capacity :2000 +Size :5256 +Number of filters :1 +Number of items inserted :1 +Expansion rate :4)
        BF.INSERT b CAPACITY 5 NONSCALING ITEMS x => (:1)
        BF.RESERVE c 0.1 5 => +OK
        BF.INFO c EXPANSION => (:4)",
    );
    assert_reloads(client, &dir);
}

#[test]
fn a_replica_counts_the_filters_whose_parameters_it_cannot_know() {
    let replica = memory();
    replica.copy(snapshot(None, b"")).unwrap();
    replica.apply("BF.RESERVE a 0.1 5 EXPANSION 2;BF.ADD a x;BF.RESERVE b 0.1 5 NONSCALING").unwrap();
    assert_eq!(replica.databases.module_settings().guessed_filters(), 0);
    replica.apply("BF.ADD c x;BF.ADD c y;BF.RESERVE d 0.1 5").unwrap();
    assert_eq!(replica.databases.module_settings().guessed_filters(), 2);
}
