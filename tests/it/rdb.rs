//! RDB files end to end: persistence of in-memory data, corrupt files, and import and export with the `aidb` CLI.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use crate::support::{Process, Raw, command, eventually, request};

const MEMORY: &[&str] = &["--engine", "memory", "--save", "3600 1000"];

/// Runs the `aidb` CLI and returns its exit code and output.
fn aidb(words: &[&OsStr]) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_aidb")).args(words).output().expect("aidb runs");
    let said = String::from_utf8(output.stdout).expect("text") + &String::from_utf8_lossy(&output.stderr);
    (output.status.code(), said)
}

/// Returns an AOF as Redis 6 writes it with `rdbchecksum no`: the RDB file `snapshot`, followed by `command`.
pub(crate) fn single_file_aof(snapshot: &Path, command: &[&str]) -> Vec<u8> {
    let (header, checksum) = (b"REDIS0009", [0; 8]);
    let snapshot = std::fs::read(snapshot).expect("a snapshot");
    let content = &snapshot[header.len()..snapshot.len() - checksum.len()];
    [header, content, &checksum, request(command).as_ref()].concat()
}

#[test]
fn in_memory_data_survives_a_clean_shutdown_with_save_points() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = Process::start(dir.path(), MEMORY);
    let mut client = server.connect();
    client.ask("RPUSH list a b", ":2\r\n");
    client.ask("SAVE", "+OK\r\n");
    client.ask("SET later 1", "+OK\r\n");
    assert_eq!(server.terminate(), Some(0));
    let server = Process::start(dir.path(), MEMORY);
    let mut client = server.connect();
    client.ask("MGET later list", "*2\r\n$1\r\n1\r\n$-1\r\n");
    client.ask("DEL later", ":1\r\n");
    client.send("SHUTDOWN NOSAVE\r\n");
    assert_eq!(client.rest(), "");
    assert_eq!(server.wait(), Some(0));
    let server = Process::start(dir.path(), MEMORY);
    server.connect().ask("DBSIZE", ":2\r\n");
}

#[test]
fn a_snapshot_is_plain_when_so_configured() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = Process::start(dir.path(), MEMORY);
    let mut client = server.connect();
    let value = "long ".repeat(1000);
    client.send(request(&["SET", "key", &value]));
    client.expect("+OK\r\n");
    let has_value = || {
        let bytes = std::fs::read(dir.path().join("dump.rdb")).expect("a snapshot");
        (bytes.windows(value.len()).any(|window| window == value.as_bytes()), bytes.ends_with(&[0; 8]))
    };
    client.ask("SAVE", "+OK\r\n");
    assert_eq!(has_value(), (false, false), "it is compressed and has a checksum");
    client.ask("CONFIG SET rdbcompression no rdbchecksum no", "+OK\r\n");
    client.ask("SAVE", "+OK\r\n");
    assert_eq!(has_value(), (true, true));
    client.send("SHUTDOWN NOSAVE\r\n");
    assert_eq!(server.wait(), Some(0));
    Process::start(dir.path(), MEMORY).connect().ask("STRLEN key", ":5000\r\n");
}

/// Returns the value of `field` in `INFO persistence`.
fn info_field(client: &mut Raw, field: &str) -> String {
    client.send("INFO persistence\r\n");
    let text = String::from_utf8(client.bulk().expect("text")).expect("text");
    let line = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    line.expect("a known field").to_owned()
}

#[test]
fn a_failed_save_keeps_the_data_and_refuses_writes() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = Process::start(dir.path(), MEMORY);
    let mut client = server.connect();
    client.ask("SET key value", "+OK\r\n");

    // A directory with this name keeps the file from being written.
    let scratch = dir.path().join("dump.rdb");
    std::fs::create_dir_all(scratch.join("taken")).expect("made");
    server.signal("TERM");
    eventually("a save fails", || info_field(&mut client, "rdb_last_bgsave_status") != "ok");
    client.ask("GET key", "$5\r\nvalue\r\n");
    assert!(client.line_after("SET key 2").starts_with("-MISCONF"));
    client.send(request(&["EVAL", "return redis.call('GET', 'key')", "0"]));
    client.expect("$5\r\nvalue\r\n");
    client.send(request(&["EVAL", "return redis.call('DEL', 'key')", "0"]));
    assert!(client.line().starts_with("-MISCONF"));
    client.ask("CONFIG SET stop-writes-on-bgsave-error no", "+OK\r\n");
    client.ask("SET key 2", "+OK\r\n");
    client.ask("CONFIG SET stop-writes-on-bgsave-error yes", "+OK\r\n");
    assert!(client.line_after("SET key 3").starts_with("-MISCONF"));
    std::fs::remove_dir_all(&scratch).expect("removed");
    client.ask("SAVE", "+OK\r\n");
    client.ask("SET key 4", "+OK\r\n");
    assert_eq!(server.terminate(), Some(0));
    Process::start(dir.path(), MEMORY).connect().ask("GET key", "$1\r\n4\r\n");
}

#[test]
fn flushed_data_does_not_reappear() {
    let dir = tempfile::tempdir().expect("a directory");
    let transaction = [request(&["MULTI"]), request(&["FLUSHALL"]), request(&["EXEC"])].concat();
    let script = request(&["EVAL", "return redis.call('FLUSHALL')", "0"]);
    let in_transaction = "+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n";
    for (flush, replies) in [(request(&["FLUSHALL"]), "+OK\r\n"), (transaction, in_transaction), (script, "+OK\r\n")] {
        let server = Process::start(dir.path(), MEMORY);
        let mut client = server.connect();
        client.ask("SET key value", "+OK\r\n");
        client.ask("SAVE", "+OK\r\n");
        client.send(flush);
        client.expect(replies);
        server.kill();
        Process::start(dir.path(), MEMORY).connect().ask("DBSIZE", ":0\r\n");
    }
}

#[test]
fn each_changed_element_counts_for_save_points() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = Process::start(dir.path(), &["--engine", "memory", "--save", "1 100"]);
    let mut client = server.connect();
    let members: Vec<String> = (0..100).map(|number| number.to_string()).collect();
    client.ask(&format!("SADD set {}", members[..50].join(" ")), ":50\r\n");
    assert_eq!(info_field(&mut client, "rdb_changes_since_last_save"), "50");
    client.ask(&format!("RPUSH list {}", members[50..].join(" ")), ":50\r\n");
    eventually("all is saved", || info_field(&mut client, "rdb_changes_since_last_save") == "0");
    server.kill();
    Process::start(dir.path(), MEMORY).connect().ask("LLEN list", ":50\r\n");
}

#[test]
fn a_corrupt_file_is_reported_and_left_alone() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("dump.rdb");
    std::fs::write(&path, b"REDIS0010\x00\x01k\x3f").expect("written");
    let output = command(dir.path(), MEMORY).output().expect("aikv runs");
    let text = String::from_utf8(output.stderr).expect("text");
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("dump.rdb, at offset 13: 63 bytes should follow"), "{text}");
    assert_eq!(std::fs::read(&path).expect("it is there"), b"REDIS0010\x00\x01k\x3f");
}

#[test]
fn the_cli_imports_and_exports_rdb_files() {
    let scratch = tempfile::tempdir().expect("a directory");
    let [memory, disk, file] = ["memory", "disk", "out.rdb"].map(|name| scratch.path().join(name));
    std::fs::create_dir(&memory).expect("made");
    let server = Process::start(&memory, MEMORY);
    server.connect().ask("ZADD z 1.5 a", ":1\r\n");
    assert_eq!(server.terminate(), Some(0));

    let dump = memory.join("dump.rdb");
    let import = ["import".as_ref(), dump.as_os_str(), "--data-dir".as_ref(), disk.as_os_str()];
    let (code, text) = aidb(&import);
    assert!(code == Some(0) && text.contains("1 key imported"), "{text}");
    let (code, text) = aidb(&import);
    assert!(code == Some(1) && text.contains("has 1 key: pass --replace"), "{text}");
    let server = Process::start(&disk, &[]);
    server.connect().ask("ZSCORE z a", "$3\r\n1.5\r\n");
    assert_eq!(server.terminate(), Some(0));
    let (code, text) = aidb(&["export".as_ref(), file.as_os_str(), "--data-dir".as_ref(), disk.as_os_str()]);
    assert!(code == Some(0) && text.contains("1 key exported"), "{text}");
    assert!(file.is_file());
}

#[test]
fn an_import_of_a_single_file_aof_includes_the_commands_after_its_snapshot() {
    let dir = tempfile::tempdir().expect("a directory");
    let source = dir.path().join("source");
    let server = Process::start(&source, MEMORY);
    server.connect().ask("SET a old", "+OK\r\n");
    assert_eq!(server.terminate(), Some(0));
    let log = single_file_aof(&source.join("dump.rdb"), &["SET", "a", "new"]);

    let data = dir.path().join("data");
    for (name, status, message) in [
        ("appendonly.bak", 1, "commands follow the snapshot"),
        ("appendonly.aof.1.base.aof", 1, "only one part"),
        ("appendonly.aof", 0, "1 command imported"),
    ] {
        let file = source.join(name);
        std::fs::write(&file, &log).expect("a log");
        let (code, said) = aidb(&["import".as_ref(), file.as_os_str(), "--data-dir".as_ref(), data.as_os_str()]);
        assert!(code == Some(status) && said.contains(message), "{said}");
        std::fs::remove_file(file).expect("removed");
    }
    Process::start(&data, &[]).connect().ask("GET a", "$3\r\nnew\r\n");
}

#[test]
fn an_import_never_passes_over_a_log_in_silence() {
    let dir = tempfile::tempdir().expect("a directory");
    let source = dir.path().join("source");
    for name in ["orders.aof", "sessions.aof"] {
        let server = Process::start(&source, &[MEMORY, &["--appendonly", "yes", "--appendfilename", name]].concat());
        server.connect().ask(&format!("SET {name} 1"), "+OK\r\n");
        assert_eq!(server.terminate(), Some(0));
    }

    for (number, (name, status, message)) in [
        ("appendonlydir", 1, "several logs (orders.aof.manifest, sessions.aof.manifest)"),
        ("appendonlydir/orders.aof.1.base.rdb", 1, "only one part"),
        ("appendonlydir/orders.aof.manifest", 0, "commands imported"),
        ("dump.rdb", 1, "may have newer writes"),
    ]
    .into_iter()
    .enumerate()
    {
        let file = source.join(name);
        let data = dir.path().join(number.to_string());
        let (code, said) = aidb(&["import".as_ref(), file.as_os_str(), "--data-dir".as_ref(), data.as_os_str()]);
        assert!(code == Some(status) && said.contains(message), "{said}");
    }
    Process::start(&dir.path().join("2"), &[]).connect().ask("KEYS *", "*1\r\n$10\r\norders.aof\r\n");
}

#[test]
fn a_single_file_aof_replaces_keys_only_if_no_commands_follow_its_snapshot() {
    let dir = tempfile::tempdir().expect("a directory");
    let [source, data, file] = ["source", "data", "appendonly.aof"].map(|name| dir.path().join(name));
    for (dir, flags, write) in [(&source, MEMORY, "SET a new"), (&data, &[], "SET a old")] {
        let server = Process::start(dir, flags);
        server.connect().ask(write, "+OK\r\n");
        assert_eq!(server.terminate(), Some(0));
    }

    let dump = source.join("dump.rdb");
    for (log, status, message, value) in [
        (single_file_aof(&dump, &["DEL", "a"]), 1, "needs an empty --data-dir", "$3\r\nold\r\n"),
        (std::fs::read(&dump).expect("a snapshot"), 0, "1 key imported", "$3\r\nnew\r\n"),
    ] {
        std::fs::write(&file, log).expect("a log");
        let (code, said) =
            aidb(&["import".as_ref(), file.as_os_str(), "--replace".as_ref(), "--data-dir".as_ref(), data.as_os_str()]);
        assert!(code == Some(status) && said.contains(message), "{said}");
        Process::start(&data, &[]).connect().ask("GET a", value);
    }
}

#[test]
fn a_failed_aof_import_leaves_the_functions_unchanged() {
    let dir = tempfile::tempdir().expect("a directory");
    let [log, data] = ["appendonly.aof", "data"].map(|name| dir.path().join(name));
    for (name, last, status) in [("kept", "DEL", 0), ("dropped", "LPOP", 1)] {
        let library = format!("#!lua name={name}\nredis.register_function('{name}', function() return 1 end)");
        let commands: [&[&str]; 3] = [&["FUNCTION", "LOAD", &library], &["SET", "a", "1"], &[last, "a"]];
        std::fs::write(&log, commands.map(request).concat()).expect("a log");
        let (code, said) = aidb(&["import".as_ref(), log.as_os_str(), "--data-dir".as_ref(), data.as_os_str()]);
        assert_eq!(code, Some(status), "{said}");
    }

    let server = Process::start(&data, &[]);
    server.connect().ask("FCALL kept 0", ":1\r\n");
    server.connect().ask("FCALL dropped 0", "-ERR Function not found\r\n");
}

#[test]
fn a_server_refuses_the_data_of_an_interrupted_aof_import() {
    let dir = tempfile::tempdir().expect("a directory");
    let [log, data] = ["appendonly.aof", "data"].map(|name| dir.path().join(name));
    std::fs::write(&log, request(&["INCR", "n"]).repeat(1_000_000)).expect("a log");

    let mut import = Command::new(env!("CARGO_BIN_EXE_aidb"));
    let mut import = import.arg("import").arg(log).arg("--data-dir").arg(&data).spawn().expect("aidb starts");
    eventually("the import starts", || data.join("INCOMPLETE").exists());
    import.kill().expect("aidb runs");
    assert!(!import.wait().expect("aidb exits").success());

    let said = crate::cluster::refusal(&data, &[]);
    assert!(said.contains("did not finish"), "{said}");
}

#[test]
fn an_import_fails_on_unsupported_data_unless_skipping_is_allowed() {
    let dir = tempfile::tempdir().expect("a directory");
    let log = dir.path().join("appendonlydir");
    let commands: [&[&str]; 3] = [&["SET", "a", "1"], &["TS.ADD", "t", "1", "1"], &["LPUSH", "a", "1"]];
    std::fs::create_dir(&log).expect("a free name");
    std::fs::write(log.join("a.manifest"), "file a.1.incr.aof seq 1 type i\n").expect("a manifest");
    std::fs::write(log.join("a.1.incr.aof"), commands.map(request).concat()).expect("a log");
    let data = dir.path().join("data");
    let import = |flags: &[&str]| {
        let mut words = vec!["import".as_ref(), log.as_os_str(), "--data-dir".as_ref(), data.as_os_str()];
        words.extend(flags.iter().map(OsStr::new));
        aidb(&words)
    };

    let (code, said) = import(&[]);
    assert!(code == Some(1) && said.contains("leave-out-types TSDB-TYPE"), "{said}");
    let (code, said) = import(&["--leave-out-types", "TSDB-TYPE"]);
    assert!(code == Some(1) && said.contains("'lpush' does not fit the data"), "{said}");
    let (code, said) = import(&["--leave-out-types", "TSDB-TYPE", "--skip-failed"]);
    assert!(code == Some(0) && said.contains("1 command imported"), "{said}");
    assert!(
        said.contains("1 command of the type TSDB-TYPE") && said.contains("1 command that failed during replay"),
        "{said}"
    );
}

#[test]
fn a_refused_import_takes_no_space() {
    let scratch = tempfile::tempdir().expect("a directory");
    let [file, disk] = ["cut.rdb", "disk"].map(|name| scratch.path().join(name));
    // A truncated file with an 8 MiB incompressible value.
    let mut rdb = b"REDIS0010\x00\x01k\x80\x00\x80\x00\x00".to_vec();
    let numbers = (0..1_u64 << 20).map(|number| aidb_engine::base::hash::hash64(&number.to_le_bytes(), 0));
    rdb.extend(numbers.flat_map(u64::to_le_bytes));
    std::fs::write(&file, rdb).expect("written");
    let (code, text) = aidb(&["import".as_ref(), file.as_os_str(), "--data-dir".as_ref(), disk.as_os_str()]);
    assert!(code == Some(1) && text.contains("cut.rdb, at offset 8388625"), "{text}");
    let mut dirs = vec![disk];
    let mut bytes = 0;

    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).expect("listed") {
            let entry = entry.expect("listed");
            let about = entry.metadata().expect("known");
            bytes += about.blocks() * 512;
            dirs.extend(about.is_dir().then(|| entry.path()));
        }
    }
    assert!(bytes < 1 << 20, "{bytes} bytes are left");
}

#[test]
fn a_change_of_functions_counts_as_unsaved() {
    let dir = tempfile::tempdir().unwrap();
    let server = Process::start(dir.path(), &["--engine", "memory"]);
    let mut client = server.connect();
    client.ask(
        r##"FUNCTION LOAD "#!lua name=a\nredis.register_function('one', function() return 1 end)""##,
        "$1\r\na\r\n",
    );
    assert_eq!(info_field(&mut client, "rdb_changes_since_last_save"), "1");
}

#[test]
fn an_import_skips_the_member_ttls_of_keydb_only_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let [file, data] = ["keydb.rdb", "data"].map(|name| dir.path().join(name));
    let set = b"REDIS0009\xfe\0\x02\x01s\x01\x01m".as_slice();
    let ttl = b"\xfa\x13keydb-subexpire-key\x01m\xfa\x14keydb-subexpire-when\x011";
    std::fs::write(&file, [set, ttl, b"\xff", &[0; 8]].concat()).unwrap();

    let import = ["import".as_ref(), file.as_os_str(), "--data-dir".as_ref(), data.as_os_str()];
    let (code, text) = aidb(&import);
    assert!(code == Some(1) && text.contains("--allow-incomplete"), "{text}");
    let (code, text) = aidb(&[&import[..], &["--allow-incomplete".as_ref()]].concat());
    assert!(code == Some(0) && text.contains("EXPIREMEMBER") && text.contains("count=1"), "{text}");
}
