//! The database commands of the `aidb` CLI. Inspecting a live database does not modify it, and its copies can be
//! opened.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use aidb_engine::{ColdStorage, DB, Durability, KeyspaceOptions, Options, WriteBatch};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::{Process, image};

/// Runs `aidb`; returns its output, or its one-line error.
fn aidb(words: &[&str]) -> Result<String, String> {
    let output = Command::new(env!("CARGO_BIN_EXE_aidb")).args(words).output().expect("aidb runs");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    let out = text(output.stdout);
    let err = text(output.stderr);
    match output.status.code() {
        Some(0) => Ok(out),
        Some(1) => {
            assert!(err.starts_with("aidb: ") && err.lines().count() == 1, "{err}");
            Err(err)
        }
        code => panic!("{words:?} ended with {code:?}: {err}"),
    }
}

#[test]
fn closed_stderr_does_not_cause_a_panic() {
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let mut aidb = Command::new(env!("CARGO_BIN_EXE_aidb"));
    let status = aidb.args(["get", "/nowhere", "key"]).stderr(writer).status().expect("aidb runs");
    assert_eq!(status.code(), Some(1));
}

#[test]
fn get_and_scan_show_the_keys_of_a_server() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = Process::start(dir.path(), &["--appendfsync", "always"]);
    let mut client = server.connect();
    for request in ["MSET a 1 b 2", "RPUSH l x y", "JSON.SET j $ [1]", "SELECT 2", "SET a other"] {
        assert!(!client.line_after(request).starts_with('-'));
    }

    let run = |command, rest: &[&str]| aidb(&[&[command, dir.path().to_str().expect("text")], rest].concat());
    assert_eq!(["a", "l", "j"].map(|key| run("get", &[key]).unwrap()), ["1\n", "x\ny\n", "[1]\n"]);
    assert_eq!(run("get", &["a", "--db", "2"]).unwrap(), "other\n");
    assert!(
        run("get", &["c"]).is_err()
            && run("get", &["a", "--db", "16"]).is_err()
            && run("get", &["a", "--raw"]).is_err()
    );
    assert_eq!(run("scan", &[]).unwrap(), "a\t1\nb\t2\nj\t(ReJSON-RL)\nl\t(list)\n");
    assert_eq!(run("scan", &["--to", "l", "--reverse", "--limit", "2", "--keys"]).unwrap(), "j\nb\n");
}

#[test]
fn get_does_not_call_a_key_of_a_corrupt_server_missing() {
    let dir = tempfile::tempdir().expect("a directory");
    let name = dir.path().to_str().expect("text");
    let server = Process::start(dir.path(), &[]);
    server.connect().ask("SET a 1", "+OK\r\n");
    server.terminate();
    aidb(&["compact", name]).unwrap();

    let mut paths = std::fs::read_dir(name).unwrap().map(|entry| entry.unwrap().path());
    let table = paths.find(|path| path.extension().is_some_and(|extension| extension == "sst")).expect("a table");
    let mut bytes = std::fs::read(&table).unwrap();
    bytes[10] ^= 1;
    std::fs::write(&table, bytes).unwrap();

    let error = aidb(&["get", name, "a"]).unwrap_err();
    assert!(error.contains(".sst"), "{error}");
}

/// Zeroes `len` bytes, starting `before` bytes ahead of `needle`, in the file of `dir` that contains it.
fn zero_around(dir: &Path, needle: &[u8], before: usize, len: usize) {
    for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_file()) {
        let mut bytes = std::fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(needle.len()).position(|window| window == needle) {
            bytes[at - before..][..len].fill(0);
            return std::fs::write(path, bytes).unwrap();
        }
    }
    panic!("no file in {} has the value", dir.display());
}

#[test]
fn corruption_in_the_last_wal_segment_is_not_taken_for_its_end() {
    for (before, len) in [(0, 1), (100, 4096)] {
        let dir = tempfile::tempdir().expect("a directory");
        let server = Process::start(dir.path(), &["--appendfsync", "always"]);
        for value in ["first", "needle", &"x".repeat(8192), "last"] {
            server.connect().ask(&format!("SET a {value}"), "+OK\r\n");
        }
        server.kill();
        zero_around(&dir.path().join("wal"), b"needle", before, len);

        let error = aidb(&["get", dir.path().to_str().expect("text"), "a"]).unwrap_err();
        assert!(error.contains("it was durable"), "{error}");
    }
}

#[test]
fn a_directory_of_another_kind_is_reported() {
    for (files, kind) in [
        ("cluster/CURRENT", "a cluster node"),
        ("node/CURRENT", "a replicated map"),
        ("dump.rdb", "an in-memory server"),
        ("manifest 00000000000000000001.log", "a record log"),
        ("000001.sst", "aidb repair"),
    ] {
        let dir = tempfile::tempdir().expect("a directory");
        for file in files.split(' ').map(|name| dir.path().join(name)) {
            std::fs::create_dir_all(file.parent().expect("a parent"))
                .and_then(|()| std::fs::write(file, ""))
                .expect("written");
        }
        for command in ["verify", "compact"] {
            let error = aidb(&[command, dir.path().to_str().expect("text")]).unwrap_err();
            assert!(error.contains(kind), "{error}");
        }
    }
}

fn small() -> Options {
    Options { memtable_bytes: 4 << 10, table_bytes: 4 << 10, ..Options::default() }
}

/// An open database with tables and a log.
fn database(dir: &Path) -> DB {
    let db = DB::open(dir, Options { durability: Durability::Os, ..small() }).expect("it opens");
    let events = db.keyspace("events", KeyspaceOptions::default()).expect("a keyspace");
    for number in 0..300 {
        let mut batch = WriteBatch::new();
        batch.put(format!("user:{number:03}"), format!("value {number}\n"));
        batch.put_in(&events, [0, (number % 256) as u8], "event");
        db.write(batch).expect("written");
    }
    // No background work remains.
    db.force_compaction().expect("compacted");
    db.put("user:last", "in the log").expect("written");
    db
}

#[test]
fn inspecting_a_live_database_changes_nothing() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path().to_str().expect("text");
    let db = database(scratch.path());
    // The writer's background work may still change files but eventually stops, whereas the CLI would do so every time.
    let unchanged = (0..20).any(|_| {
        let before = image(scratch.path());
        look_everywhere(dir);
        image(scratch.path()) == before
    });
    assert!(unchanged, "read-only commands modified files");
    assert!(aidb(&["checkpoint", dir, "/nowhere"]).expect_err("it is open").contains("another process has it open"));
    db.close().expect("closed");
}

/// Runs every read-only subcommand on the database in `dir`.
fn look_everywhere(dir: &str) {
    assert_eq!(aidb(&["get", dir, "user:007"]).expect("found"), "value 7\n\n");
    assert_eq!(aidb(&["get", dir, "user:last"]).expect("found"), "in the log\n");
    assert_eq!(aidb(&["get", dir, "--keyspace", "events", "\\x00\\x07"]).expect("found"), "event\n");
    assert!(aidb(&["get", dir, "nobody"]).expect_err("no key").contains("nobody"));
    assert!(aidb(&["get", dir, "--keyspace", "nothing", "k"]).expect_err("no keyspace").contains("nothing"));
    assert_eq!(aidb(&["scan", dir]).expect("read").lines().count(), 301);
    assert_eq!(aidb(&["scan", dir, "--from", "user:298", "--to", "user:last"]).expect("read"), {
        "user:298\tvalue 298\\n\nuser:299\tvalue 299\\n\n"
    });
    let words = ["scan", dir, "--prefix", "user:", "--reverse", "--limit", "2", "--keys"];
    assert_eq!(aidb(&words).expect("read"), "user:last\nuser:299\n");
    assert_eq!(aidb(&["scan", dir, "--keyspace", "events", "--limit", "1", "--keys"]).expect("read"), "\\x00\\x00\n");
    let levels = aidb(&["levels", dir]).expect("read");
    assert!(levels.contains("  user:000..=") && levels.contains("keyspace events"), "{levels}");
    assert!(aidb(&["stats", dir]).expect("read").contains("amplification"));
    assert!(aidb(&["stats", "--prometheus", dir]).expect("read").contains("# TYPE aidb_engine_level_bytes gauge"));
    assert!(aidb(&["verify", dir]).expect("sound").contains("sound"));
}

#[test]
fn checkpoint_is_a_database_and_corruption_is_reported() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path().join("db");
    let copy = scratch.path().join("copy");
    let text = |path: &Path| path.to_str().expect("text").to_owned();
    database(&dir).close().expect("closed");
    aidb(&["checkpoint", &text(&dir), &text(&copy)]).expect("made");
    assert!(aidb(&["checkpoint", &text(&dir), &text(&copy)]).expect_err("there").contains("not empty"));
    assert_eq!(aidb(&["scan", &text(&copy)]), aidb(&["scan", &text(&dir)]));
    let table =
        image(&copy).into_keys().find(|path| path.extension().is_some_and(|ext| ext == "sst")).expect("a table");
    let mut bytes = std::fs::read(&table).expect("read");
    bytes[3] ^= 1;
    std::fs::remove_file(&table).expect("failed to remove the hard link");
    std::fs::write(&table, bytes).expect("written");
    assert!(aidb(&["verify", &text(&copy)]).is_err());
    assert!(aidb(&["verify", &text(&dir)]).expect("sound").contains("sound"));
    for command in ["get", "scan", "levels", "stats", "verify"] {
        let mut words = vec![command, "/nowhere"];
        words.extend((command == "get").then_some("key"));
        assert!(aidb(&words).expect_err("no database").contains("/nowhere"));
    }
}

#[test]
fn backups_are_made_listed_verified_purged_and_restored() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path().join("db");
    let backups = scratch.path().join("backups");
    let again = scratch.path().join("again");
    let text = |path: &Path| path.to_str().expect("text").to_owned();
    let dir = text(&dir);
    let backups = text(&backups);
    let again = text(&again);
    database(Path::new(&dir)).close().expect("closed");
    for number in 1..=3 {
        let made = aidb(&["backup", "create", &dir, &backups]).expect("made");
        assert!(made.starts_with(&format!("backup {number}: ")), "{made}");
    }

    let listed = aidb(&["backup", "list", &backups]).expect("listed");
    assert_eq!(listed.lines().count(), 3);
    assert!(aidb(&["backup", "verify", &backups]).expect("sound").contains("3 backups"));
    assert!(aidb(&["backup", "purge", &backups, "--keep", "2"]).expect("purged").contains("1 backups"));
    assert!(aidb(&["restore", &backups, &again, "--number", "1"]).expect_err("purged").contains("no backup 1"));
    std::fs::create_dir_all(Path::new(&again).join("lost+found")).expect("as on a new volume");
    aidb(&["restore", &backups, &again]).expect("restored");
    assert_eq!(aidb(&["scan", &again]), aidb(&["scan", &dir]));
    assert!(aidb(&["restore", &backups, &again]).expect_err("there").contains("not empty"));
    let table = image(Path::new(&backups)).into_keys().find(|path| path.extension().is_some_and(|is| is == "sst"));
    let table = table.expect("a table");
    std::fs::write(&table, "damage").expect("written");
    assert!(aidb(&["backup", "verify", &backups]).is_err());
    let refused = aidb(&["restore", &backups, &text(&scratch.path().join("none"))]).expect_err("damaged");
    assert!(refused.contains(&text(&table)) && refused.contains("offset"), "{refused}");
}

#[test]
fn a_range_is_compacted() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path().to_str().expect("text");
    let db = database(scratch.path());
    for number in 0..100 {
        db.delete(format!("user:{number:03}")).expect("deleted");
    }

    db.close().expect("closed");
    let tombstones = || {
        let levels = aidb(&["levels", dir]).expect("read");
        let columns =
            levels.lines().filter(|line| line.contains("..=")).filter_map(|line| line.split_whitespace().nth(4));
        columns.map(|count| count.parse::<u64>().expect("a number")).sum::<u64>()
    };

    assert!(aidb(&["compact", dir, "--keyspace", "nothing"]).expect_err("no keyspace").contains("nothing"));
    assert!(aidb(&["compact", dir, "--from", "user:0", "--to", "user:1"]).expect("done").contains("bytes of tables"));
    assert_eq!(tombstones(), 0);
    assert_eq!(aidb(&["scan", dir]).expect("read").lines().count(), 201);
    aidb(&["compact", dir, "--keyspace", "events"]).expect("done");
    aidb(&["compact", dir]).expect("done");
    assert!(aidb(&["compact", "/nowhere"]).expect_err("no database").contains("/nowhere"));
}

#[test]
fn the_cli_finds_the_cold_directory_automatically() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path().join("db");
    let cold = scratch.path().join("cold");
    let text = |path: &Path| path.to_str().expect("text").to_owned();
    database(&dir).close().expect("closed");
    let options = Options { cold: Some(ColdStorage::at(&cold)), ..small() };
    let db = DB::open(&dir, options).expect("it opens");
    db.force_compaction().expect("moved");
    db.close().expect("closed");
    look_everywhere(&text(&dir));
    assert!(aidb(&["levels", &text(&dir)]).expect("read").contains("in the cold directory"));
    assert!(aidb(&["stats", &text(&dir)]).expect("read").contains("in the cold one"));
    assert!(aidb(&["compact", &text(&dir)]).expect("done").contains("bytes of tables"));
    assert!(!aidb(&["repair", &text(&dir)]).expect("sound").contains("repaired"));
    assert!(aidb(&["dump", &text(&dir.join("COLD"))]).expect("sound").contains(&text(&cold)));
    std::fs::rename(&cold, scratch.path().join("moved")).expect("moved");
    for command in ["verify", "compact", "repair"] {
        let refused = aidb(&[command, &text(&dir)]).expect_err("it is not there");
        assert!(refused.contains(&text(&cold)), "{refused}");
    }
}

/// Changes a byte of `path`.
fn damage(path: &Path, at: usize) {
    let mut bytes = std::fs::read(path).expect("read");
    bytes[at] ^= 1;
    std::fs::write(path, bytes).expect("written");
}

#[test]
#[cfg(target_os = "linux")]
fn dump_does_not_decode_a_raft_log_as_a_wal() {
    let dir = tempfile::tempdir().expect("a directory");
    let address = crate::support::free_port();
    let flags =
        ["--port", &address.port().to_string(), "--cluster-nodes", &address.to_string(), "--cluster-groups", "1"];
    let server = Process::start(dir.path(), &flags);
    crate::support::eventually("the node accepts a write", || server.connect().line_after("SET a hello") == "+OK\r\n");
    server.terminate();

    let segment = dir.path().join("cluster/raft/00000000000000000001.log");
    let printed = aidb(&["dump", segment.to_str().expect("text")]).expect("sound");
    assert!(printed.contains("hello") && !printed.contains("shorter than its header"), "{printed}");
}

#[test]
fn dump_handles_every_file_and_skips_corruption() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path().join("db");
    let backups = scratch.path().join("backups");
    let text = |path: &Path| path.to_str().expect("text").to_owned();
    database(&dir).close().expect("closed");
    aidb(&["backup", "create", &text(&dir), &text(&backups)]).expect("made");
    let is_ours = |path: &PathBuf| !path.ends_with("LOCK") && path.extension().is_none_or(|is| is != "spare");
    let files = || image(scratch.path()).into_keys().filter(is_ours);
    let find = |what: &str| files().find(|path| text(path).contains(what)).unwrap_or_else(|| panic!("no {what}"));
    let dump = |path: &Path| aidb(&["dump", &text(path)]);
    for path in files().filter(|path| std::fs::metadata(path).expect("there").len() > 0) {
        assert!(
            dump(&path).is_ok_and(|text| text.contains('#') || text.starts_with("MANIFEST-")),
            "{}",
            path.display()
        );
    }

    let table = find(".sst");
    let whole = dump(&table).expect("sound");
    assert!(whole.contains("\tPut\tuser:007\tvalue 7\\n") || whole.contains("\tPut\t\\x00\\x07\tevent"), "{whole}");
    let two = aidb(&["dump", &text(&table), "--limit", "2"]).expect("sound");
    assert_eq!(two.lines().filter(|line| line.contains("\tPut\t")).count(), 2);

    // Only one block is lost, because the others can be found without the index.
    let entries = |text: &str| text.lines().filter(|line| line.contains("\tPut\t")).count();
    damage(&table, 3);
    assert!(dump(&table).expect_err("damaged").contains("is damaged"));
    damage(&table, 3);
    let len = std::fs::metadata(&table).expect("there").len() as usize;
    damage(&table, len - 100);
    let output = Command::new(env!("CARGO_BIN_EXE_aidb")).args(["dump", &text(&table)]).output();
    let output = output.expect("it runs");
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(!output.status.success() && printed.contains("footer: "), "{printed}");
    assert_eq!(entries(&printed), entries(&whole));
    let segment = find("wal/");
    assert!(dump(&segment).expect("sound").contains("\tPut\t"), "the dump should list WAL operations");
    damage(&find("BACKUP-"), 40);
    assert!(dump(&find("BACKUP-")).is_err());
    std::fs::write(scratch.path().join("other"), "text").expect("written");
    assert!(
        aidb(&["dump", &text(&scratch.path().join("other"))]).expect_err("not ours").contains("not a database file")
    );
}

#[test]
fn a_corrupt_database_is_repaired() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path().join("db");
    let name = dir.to_str().expect("text");
    database(&dir).close().expect("closed");
    let before = aidb(&["scan", name]).expect("read");
    assert!(aidb(&["repair", name]).expect("sound").starts_with("sound"));
    std::fs::remove_file(dir.join("CURRENT")).expect("removed");
    assert!(aidb(&["scan", name]).is_err());
    let dry = aidb(&["repair", name, "--dry-run"]).expect("nothing is lost");
    assert!(dry.starts_with("needs repair, and no entry is lost") && dry.contains("CURRENT"), "{dry}");
    let report = aidb(&["repair", name]).expect("nothing is lost");
    assert!(report.starts_with("repaired") && report.contains("moved to"), "{report}");
    assert_eq!(aidb(&["scan", name]).expect("read"), before);
    let is_table = |path: &PathBuf| path.parent() == Some(&dir) && path.extension().is_some_and(|is| is == "sst");
    let table = image(&dir).into_keys().find(is_table).expect("a table");
    damage(&table, 3);
    assert!(aidb(&["verify", name]).is_err());
    assert!(aidb(&["repair", name]).expect_err("a block is lost").contains("are lost"));
    assert!(aidb(&["verify", name]).expect("intact after the repair").contains("sound"));
    assert!(aidb(&["repair", name]).expect("sound").starts_with("sound"));
    assert!(dir.join("lost").join(table.file_name().expect("a name")).is_file());
    assert!(aidb(&["repair", "/nowhere"]).expect_err("no database").contains("/nowhere"));
}

#[test]
fn every_command_works_on_an_encrypted_database_with_its_keys_alone() {
    let scratch = tempfile::tempdir().expect("a directory");
    let text = |name: &str| scratch.path().join(name).to_str().expect("text").to_owned();
    let [dir, copy, backups, again, old, new] = ["db", "copy", "backups", "again", "old", "new"].map(text);
    let line = |number: u8| format!("{number} {}\n", format!("{number:02x}").repeat(32));
    std::fs::write(&old, line(1)).expect("written");
    std::fs::write(&new, line(1) + &line(2)).expect("written");
    let keys = aidb_engine::KeyRing::parse(&line(1)).expect("a key");
    let db = DB::open(&dir, Options { encryption: Some(keys), ..small() }).expect("it opens");
    for number in 0..300 {
        db.put(format!("user:{number:03}"), "value").expect("written");
    }

    db.force_compaction().expect("compacted");
    db.put("user:last", "in the log").expect("written");
    db.close().expect("closed");
    let commands: [&[&str]; 10] = [
        &["get", &dir, "user:last"],
        &["scan", &dir],
        &["levels", &dir],
        &["stats", &dir],
        &["verify", &dir],
        &["repair", &dir],
        &["checkpoint", &dir, &copy],
        &["backup", "create", &dir, &backups],
        &["backup", "verify", &backups],
        &["restore", &backups, &again],
    ];

    for command in commands {
        let refused = aidb(command).expect_err("there is no key");
        assert!(refused.contains("encryption key 1 is needed"), "{command:?}: {refused}");
        let output = aidb(&[command, &["--key-file", &old]].concat()).expect("with its key");
        assert!(!output.is_empty(), "{command:?}");
    }

    assert!(aidb(&["levels", &dir, "--key-file", &old]).expect("read").contains("    key 1  "));
    assert!(aidb(&["backup", "list", &backups]).expect("needs no key").contains("backup 1: "));
    for file in image(scratch.path()).into_keys().filter(|file| !file.ends_with("LOCK")) {
        let name = file.to_str().expect("text");
        let file = file.parent().expect("a directory");
        if file == scratch.path() || name.ends_with("spare") {
            continue;
        }
        let shown = aidb(&["dump", name, "--key-file", &old]).expect("with its key");
        assert!(aidb(&["dump", name]).map_or(true, |plain| plain != shown || !shown.contains("user:")), "{name}");
    }

    aidb(&["compact", &dir, "--key-file", &new]).expect("another key");
    std::fs::write(&new, line(2)).expect("written");
    assert_eq!(aidb(&["get", &dir, "user:last", "--key-file", &new]).expect("the new key is enough"), "in the log\n");
    assert!(aidb(&["stats", &dir, "--key-file", &new]).expect("read").contains("encrypted with key 2"));
    std::fs::write(&new, "2 not a key").expect("written");
    let refused = aidb(&["stats", &dir, "--key-file", &new]).expect_err("no key");
    assert!(refused.contains("line 1") && !refused.contains("not a key"), "{refused}");
}
