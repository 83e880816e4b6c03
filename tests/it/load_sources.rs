//! Loading RDB files and AOFs never drops writes silently, and the remedies that its errors name work.
#![allow(clippy::disallowed_methods, reason = "tests use the real OS")]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aidb_env::Env;
use aidb_redis::command::{Context, Databases, MemoryStore, Replayer, dump};
use aidb_redis::persistence::append_only::Files;
use aidb_redis::persistence::append_only::LogPaths;
use aidb_redis::persistence::append_only::load::TailPolicy;
use aidb_redis::persistence::append_only::locate::{locate_log, objection_to_other_logs};
use aidb_redis::persistence::append_only::snapshots::{is_superseded, snapshots_in};

use crate::support::request;

/// An RDB file without keys or a checksum.
const EMPTY_SNAPSHOT: &[u8] = b"REDIS0009\xff\0\0\0\0\0\0\0\0";

fn encode(commands: &str) -> Vec<u8> {
    commands.split_terminator(';').flat_map(|command| request(&command.split(' ').collect::<Vec<_>>())).collect()
}

fn databases() -> Databases {
    Databases::open(Arc::new(MemoryStore::new()), 1).expect("a new store")
}

/// Writes a log of two files to `dir`, and returns the paths of its base, its increment and its manifest.
fn write_log(dir: &Path, base: &[u8], increment: &[u8]) -> [PathBuf; 3] {
    let manifest: &[u8] = b"file a.1.base.rdb seq 1 type b\nfile a.1.incr.aof seq 1 type i\n";
    [("a.1.base.rdb", base), ("a.1.incr.aof", increment), ("a.manifest", manifest)].map(|(name, bytes)| {
        fs::write(dir.join(name), bytes).expect("written");
        dir.join(name)
    })
}

/// Replays the log in `dir` with the most tolerant settings, and returns the number of its commands.
fn replay(dir: &Path) -> Result<u64, String> {
    let paths = LogPaths { data_dir: dir.to_owned(), dir_name: String::new(), file_name: "a".to_owned() };
    let policy = TailPolicy { allow_torn: true, corrupt_bytes_limit: Some(1000) };
    let databases = databases();
    let loaded = Files::find(&Env::current(), &paths).and_then(|files| {
        files.load(&Env::current(), &paths, policy, &mut Replayer::new(Env::current(), &databases, 0))
    });
    loaded.map(|loaded| loaded.commands).map_err(|error| error.to_string())
}

#[test]
fn a_link_to_one_part_stands_for_the_whole_log() {
    for (commands, is_whole) in [("SET a 1", false), ("", true)] {
        let dir = tempfile::tempdir().expect("a directory");
        let [base, increment, manifest] = write_log(dir.path(), EMPTY_SNAPSHOT, &encode(commands));
        let locate = |name: &str, target: &Path| {
            let links = tempfile::tempdir().expect("a directory");
            let link = links.path().join(name);
            std::os::unix::fs::symlink(target, &link).expect("a link");
            locate_log(&Env::current(), &link).map(|log| log.map(|log| log.file_name)).map_err(drop)
        };

        let whole_log = Some("a".to_owned());
        assert_eq!(locate("latest.aof", &increment), Ok(whole_log.clone()));
        assert_eq!(locate("latest.manifest", &manifest), Ok(whole_log.clone()));
        assert_eq!(locate("latest.rdb", &base), Ok(if is_whole { None } else { whole_log }));

        fs::remove_file(manifest).expect("removed");
        assert_eq!(locate("latest.rdb", &base).is_ok(), is_whole);
    }
}

#[test]
fn a_link_is_checked_against_the_logs_next_to_its_target() {
    let dir = tempfile::tempdir().expect("a directory");
    let links = tempfile::tempdir().expect("a directory");
    let link = links.path().join("latest.rdb");
    let target = dir.path().join("dump.rdb");
    fs::write(&target, EMPTY_SNAPSHOT).expect("written");
    std::os::unix::fs::symlink(&target, &link).expect("a link");

    let objection = || objection_to_other_logs(Env::current().disk(), &link, "appendonlydir");
    assert_eq!(objection(), None);
    fs::write(dir.path().join("orders.aof"), encode("SET a 1")).expect("written");
    assert!(objection().is_some_and(|objection| objection.contains("orders.aof")));
}

#[test]
fn commands_after_a_snapshot_are_never_ignored() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("dump.rdb");
    let load = |zeros: usize, rest: &[u8]| {
        fs::write(&path, [EMPTY_SNAPSHOT, &vec![0; zeros], rest].concat()).expect("written");
        let loaded = dump::load(&Env::current(), &databases(), &path, Context { now_ms: 0, seed: 0 }, &mut |_, _| ());
        loaded.map(drop).map_err(|error| error.to_string())
    };

    let command = encode("DEL a");
    assert!(load(0, &command).unwrap_err().contains("as an AOF"));
    for (zeros, rest) in [(1, &command[..]), (1 << 20, &command[..]), (512, &command[9..])] {
        let refusal = load(zeros, rest).unwrap_err();
        assert!(refusal.ends_with(&format!("truncate it to {} bytes", EMPTY_SNAPSHOT.len())), "{refusal}");
    }
    assert_eq!(load(4096, b""), Ok(()));
    assert_eq!(load(0, b"0123456789abcdef\r\n"), Ok(()));
}

#[test]
fn a_snapshot_does_not_hide_one_that_may_be_newer() {
    let snapshot = |time: &str, rest: &str| [b"REDIS0011\xfa\x05ctime\x01", time.as_bytes(), rest.as_bytes()].concat();
    for (name, bytes, may_be_newer) in [
        ("orders.rdb", snapshot("6", "a"), true),
        ("orders", snapshot("6", "a"), true),
        ("same-second.rdb", snapshot("5", "b"), true),
        ("undated.rdb", EMPTY_SNAPSHOT.to_vec(), true),
        ("older.rdb", snapshot("4", "b"), false),
        ("copy.rdb", snapshot("5", "a"), false),
        ("temp-77.rdb", snapshot("6", "a"), false),
        ("env", b"REDIS_PORT=6379".to_vec(), false),
    ] {
        let dir = tempfile::tempdir().expect("a directory");
        let dump = dir.path().join("dump.rdb");
        fs::write(&dump, snapshot("5", "a")).expect("written");
        fs::write(dir.path().join(name), bytes).expect("written");

        let snapshots = snapshots_in(Env::current().disk(), dir.path()).expect("a listing");
        assert_eq!(
            snapshots.iter().any(|other| !is_superseded(Env::current().disk(), other, &dump)),
            may_be_newer,
            "{name}"
        );
    }
}

#[test]
fn a_corrupt_command_name_gives_a_length_that_loads() {
    let valid = encode("SET a 1");
    for rest in ["SXT b 1;SET c 1", "MULTI;SET b 1;SXT b 1;EXEC", "MULTI;SET b 1;EXXC;SET c 1", "MULTI;MULTI;EXEC"] {
        let dir = tempfile::tempdir().expect("a directory");
        write_log(dir.path(), EMPTY_SNAPSHOT, &[valid.clone(), encode(rest)].concat());
        let refusal = replay(dir.path()).unwrap_err();
        assert!(refusal.ends_with(&format!("truncate it to {} bytes", valid.len())), "{refusal}");

        write_log(dir.path(), EMPTY_SNAPSHOT, &valid);
        assert_eq!(replay(dir.path()), Ok(1));
    }
}

#[test]
fn a_corrupt_base_needs_a_backup() {
    for base in ["REDIS0009?", "RXDIS0009?"] {
        let dir = tempfile::tempdir().expect("a directory");
        write_log(dir.path(), base.as_bytes(), b"");
        let refusal = replay(dir.path()).unwrap_err();
        assert!(refusal.ends_with("restore it from a backup"), "{refusal}");
    }
}

#[test]
fn a_manifest_can_be_repaired_as_its_errors_say() {
    let dir = tempfile::tempdir().expect("a directory");
    let [base, _, manifest] = write_log(dir.path(), EMPTY_SNAPSHOT, &encode("SET a 1"));
    fs::remove_file(base).expect("removed");
    assert!(replay(dir.path()).unwrap_err().contains("remove its line"));

    fs::write(&manifest, "?\n").expect("written");
    assert!(replay(dir.path()).unwrap_err().contains("`file NAME seq N type i`"));

    fs::write(&manifest, "file a.1.incr.aof seq 1 type i\n").expect("written");
    assert_eq!(replay(dir.path()), Ok(1));
}
