//! `aidb repair` on a server's directory, where a key may lose only some of its entries.
#![allow(clippy::disallowed_methods, reason = "tests use the real OS")]

use crate::support::{Process, Raw, command, request};
use aidb_engine::{Compression, DB, Error, Options, RepairOptions};
use aidb_env::Env;
use aidb_redis::command::db::format::{IDS_KEY, LAYOUT_KEY};
use aidb_redis::command::format::{ELEMENT_PREFIX_BYTES, Zone, parse_record_key};
use aidb_redis::command::repair::{Finding, repair_directory};
use aidb_redis::command::{Databases, EngineStore};
use std::path::{Path, PathBuf};
use std::sync::Arc;

fn run(client: &mut Raw, words: &[&str]) {
    client.send(request(words));
    let reply = client.line();
    assert!(!reply.starts_with('-'), "{}: {reply}", words[0]);
    if reply.starts_with('$') {
        client.line();
    }
}

fn open(dir: &Path, has_blobs: bool) -> DB {
    let separated_value_bytes_min = has_blobs.then_some(500);
    DB::open(dir, Options { compression: Compression::None, separated_value_bytes_min, ..Options::default() }).unwrap()
}

/// Flushes the writes of `fill` to a new table.
fn write_table(dir: &Path, has_blobs: bool, fill: impl FnOnce(&mut Raw)) {
    let server = Process::start(dir, &["--compression", "none"]);
    fill(&mut server.connect());
    server.kill();
    open(dir, has_blobs).flush().unwrap();
}

fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
}

/// Returns `len` bytes, of which [`corrupt`] changes one in the middle.
fn doomed(len: usize) -> String {
    format!("{0}doomed{0}", "x".repeat(len / 2 - 3))
}

fn corrupt(dir: &Path) {
    for path in [files(dir, "sst"), files(dir, "val")].concat() {
        let mut bytes = std::fs::read(&path).unwrap();
        for at in 0..bytes.len() {
            if bytes[at] == b'd' && bytes[at..].starts_with(b"doomed") {
                bytes[at] ^= 1;
            }
        }
        std::fs::write(path, bytes).unwrap();
    }
}

/// Drops entries without a trace, as the repair of an earlier release did.
fn lose(dir: &Path, mut is_lost: impl FnMut(&[u8]) -> bool) {
    let db = open(dir, false);
    for entry in db.iter().map(Result::unwrap).filter(|entry| is_lost(&entry.key)) {
        db.delete(&entry.key).unwrap();
    }
    std::fs::create_dir(dir.join("lost")).unwrap();
}

/// Repairs `dir`, checks that it is consistent and has `keys` keys, and returns the report.
fn repair(dir: &Path, deleted: &[&str], keys: u64) -> String {
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_aidb")).arg("repair").arg(dir).output().unwrap();
    let report = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let lines = report.lines().filter(|line| line.ends_with("is deleted"));
    let mut named: Vec<_> = lines.map(|line| line.split('"').nth(1).unwrap()).collect();
    named.sort_unstable();
    assert_eq!(named, deleted, "{report}");
    assert!(deleted.is_empty() || output.status.code() == Some(1));

    let databases = Databases::open(Arc::new(EngineStore::new(open(dir, false))), 16).unwrap();
    assert_eq!(databases.check().unwrap(), Vec::<String>::new(), "{report}");
    assert_eq!(databases.size(0).0, keys, "{report}");
    report
}

#[test]
fn keys_of_every_type_that_lost_a_blob_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let value = &doomed(80_000);
    write_table(dir.path(), true, |client| {
        run(client, &["MSET", "overwritten", &"y".repeat(80_000), "rewritten", value]);
    });
    write_table(dir.path(), true, |client| {
        run(client, &["MSET", "overwritten", value, "rewritten", &"y".repeat(80_000)]);
        run(client, &["HSET", "hash", "small", "1", "large", value]);
        run(client, &["JSON.SET", "json", "$", &format!("[\"{value}\"]")]);
        run(client, &["RPUSH", "list", "small", value]);
        run(client, &["SADD", "set", "small", value]);
        run(client, &["SETRANGE", "sparse", "20000000", value]);
        run(client, &["SETRANGE", "intact", "20000000", &"y".repeat(1000)]);
        run(client, &["XADD", "stream", "1-1", "field", value]);
        run(client, &["SET", "string", &doomed(600_000), "EX", "1000"]);
        run(client, &["ZADD", "zset", "1", "small", "2", value]);
    });
    corrupt(dir.path());

    let deleted = ["hash", "json", "list", "overwritten", "set", "sparse", "stream", "string", "zset"];
    let report = repair(dir.path(), &deleted, 2);
    let remains = report.lines().find_map(|line| line.strip_prefix("the remains of the deleted keys are in ")).unwrap();
    Process::start(Path::new(remains), &[]).connect().ask("HGET hash small", "$1\r\n1\r\n");
    Process::start(dir.path(), &[]).connect().ask("DEL intact\r\nSAVE", ":1\r\n+OK\r\n");
}

#[test]
fn a_lost_table_spares_the_whole_keys_within_its_range() {
    let dir = tempfile::tempdir().unwrap();
    let value = &"x".repeat(80_000);
    write_table(dir.path(), false, |client| {
        run(client, &["MSET", "older", value, "edited", value]);
        run(client, &["HSET", "hash", "field", value]);
    });
    let older = files(dir.path(), "sst");
    write_table(dir.path(), false, |client| {
        run(client, &["SET", "edited", &"y".repeat(80_000)]);
        run(client, &["BF.ADD", "bloom", "item"]);
        run(client, &["SET", "lost", "1", "EX", "1000"]);
    });
    let lost = files(dir.path(), "sst").into_iter().find(|path| !older.contains(path)).unwrap();
    write_table(dir.path(), false, |client| {
        run(client, &["EXPIRE", "edited", "1000"]);
        run(client, &["EXPIRE", "bloom", "1000"]);
        run(client, &["SET", "newer", value]);
    });

    std::fs::write(lost, b"").unwrap();
    repair(dir.path(), &["bloom", "edited"], 3);
}

#[test]
fn an_interrupted_repair_keeps_the_server_from_starting() {
    let dir = tempfile::tempdir().unwrap();
    write_table(dir.path(), false, |client| run(client, &["SETRANGE", "sparse", "100000", &doomed(200_000)]));
    corrupt(dir.path());

    for is_late in [false, true] {
        let interrupted = repair_directory(&Env::current(), dir.path(), RepairOptions::default(), &mut |finding| {
            let stops = !is_late || matches!(finding, Finding::Saved(_));
            if stops { Err(Error::invalid_argument("interrupted")) } else { Ok(()) }
        });
        assert!(interrupted.unwrap_err().to_string().contains("interrupted"));
        let server = command(dir.path(), &[]).output().unwrap();
        assert!(String::from_utf8_lossy(&server.stderr).contains("run `aidb repair` again"), "{server:?}");
    }
    repair(dir.path(), &["sparse"], 0);
    Process::start(dir.path(), &[]).connect().ask("EXISTS sparse", ":0\r\n");
}

#[test]
fn a_corrupt_name_index_is_rebuilt_and_is_no_loss() {
    let dir = tempfile::tempdir().unwrap();
    let start = || Process::start(dir.path(), &["--compression", "none", "--name-index", "yes"]);
    let name = |number: u32| format!("{number:04}{}", doomed(200));
    let server = start();
    let mut client = server.connect();
    for number in 0..200 {
        run(&mut client, &["SET", &name(number), "1"]);
    }
    server.kill();
    open(dir.path(), false).force_compaction().unwrap();

    // The name index follows everything else in the table.
    let [table] = &files(dir.path(), "sst")[..] else { panic!("there is one table") };
    let mut bytes = std::fs::read(table).unwrap();
    let names = Vec::from_iter((0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"doomed")));
    bytes[names[300]] ^= 1;
    std::fs::write(table, bytes).unwrap();

    let options = RepairOptions { dry_run: true, ..RepairOptions::default() };
    assert!(!repair_directory(&Env::current(), dir.path(), options, &mut |_| Ok(())).unwrap());
    let report = repair(dir.path(), &[], 200);
    assert!(report.contains("the server rebuilds") && !report.contains("are lost"), "{report}");
    assert!(!report.contains("full resync"), "{report}");

    let server = start();
    let mut client = server.connect();
    client.send(request(&["KEYS", "01*"]));
    assert!(client.line().starts_with("*100"));
}

#[test]
fn a_corrupt_journal_puts_every_large_string_in_doubt() {
    for len in [0, 7, 50] {
        let dir = tempfile::tempdir().unwrap();
        write_table(dir.path(), false, |client| run(client, &["MSET", "large", &doomed(20_000), "small", "1"]));
        std::fs::write(dir.path().join("REPAIRING-KEYS"), vec![1; len]).unwrap();
        repair(dir.path(), &["large"], 1);
    }
}

#[test]
fn lost_metadata_is_rebuilt() {
    for loses_all_records in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        write_table(dir.path(), false, |client| {
            if !loses_all_records {
                client.ask("SET flushed 1\r\nFLUSHDB", "+OK\r\n+OK\r\n");
            }
            for key in ["kept", "nameless"] {
                run(client, &["HSET", key, "field", &doomed(20_000)]);
                run(client, &["EXPIRE", key, "1000"]);
            }
        });
        lose(dir.path(), |raw| match parse_record_key(raw) {
            Some((_, key)) => loses_all_records || key == b"nameless",
            None => raw == LAYOUT_KEY || raw == IDS_KEY || raw.ends_with(b"kept"),
        });

        repair(dir.path(), &[], u64::from(!loses_all_records));
        assert_eq!(open(dir.path(), false).get(IDS_KEY).unwrap().is_none(), loses_all_records);
    }
}

#[test]
fn a_wrong_stored_count_is_an_error_until_the_next_repair() {
    /// A sorted set without this element cannot even be opened.
    const LAST_FENCE: &[u8] = &[0xff; 8];

    let dir = tempfile::tempdir().unwrap();
    write_table(dir.path(), false, |client| {
        let value = &doomed(20_000);
        run(client, &["HSET", "hash", "a", value, "b", "2"]);
        run(client, &["SADD", "set", "a", value]);
        run(client, &["RPUSH", "list", "a", value]);
        run(client, &["ZADD", "zset", "1", "a", "2", value]);
        run(client, &["XGROUP", "CREATE", "stream", "group", "0", "MKSTREAM"]);
        run(client, &["SET", "string", value]);
    });
    lose(dir.path(), |raw| {
        raw[0] == Zone::Element as u8 && raw.len() > ELEMENT_PREFIX_BYTES && !raw.ends_with(LAST_FENCE)
    });

    let server = Process::start(dir.path(), &[]);
    let client = &mut server.connect();
    let lines = "HGETALL hash,HKEYS hash,HVALS hash,HRANDFIELD hash 1,HRANDFIELD hash 5,HRANDFIELD hash -5,\
        SMEMBERS set,SRANDMEMBER set 1,SRANDMEMBER set -5,SPOP set 5,LRANGE list 0 -1,LPOP list 2,\
        ZRANGE zset 0 -1,ZRANDMEMBER zset,ZRANDMEMBER zset -5,XINFO GROUPS stream,XINFO STREAM stream FULL";
    for line in lines.split(',') {
        let reply = client.line_after(line);
        assert!(reply.starts_with('-') && reply.contains("corruption"), "{line}: {reply}");
    }
    server.kill();
    repair(dir.path(), &["hash", "list", "set", "stream", "string", "zset"], 0);
}

#[test]
fn a_streamed_reply_that_lacks_members_closes_the_connection() {
    let dir = tempfile::tempdir().unwrap();
    write_table(dir.path(), false, |client| {
        for field in ["first", "second", "missing"] {
            run(client, &["HSET", "hash", field, &doomed(300_000)]);
        }
    });
    lose(dir.path(), |raw| raw.ends_with(b"missing"));

    let server = Process::start(dir.path(), &[]);
    let client = &mut server.connect();
    client.send("HKEYS hash\r\nPING\r\n");
    assert!(!client.rest().contains("PONG"));
}

#[test]
fn an_empty_table_is_not_said_to_have_entries() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("000007.sst"), b"").unwrap();
    let report = aidb_engine::repair(dir.path(), RepairOptions::default()).unwrap().to_string();
    assert!(report.contains("000007.sst has no readable entries") && !report.contains("default keyspace"), "{report}");
}
