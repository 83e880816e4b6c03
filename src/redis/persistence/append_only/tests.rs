//! Tests for loading command logs, rejecting invalid ones without modifying them, and crash recovery.
#![allow(clippy::disallowed_methods, reason = "looks at the files from outside")]

mod checksums;
mod sources;
mod tails;

use super::*;
use crate::persistence::append_only::load::TailPolicy;
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_engine::log::test_env::TestEnv;
use aidb_env::Env;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use tempfile::TempDir;

/// A minimal string store that replays `SET`, `DEL` and `APPEND`.
#[derive(Debug, Default, PartialEq)]
struct StringStore {
    db: u32,
    strings: BTreeMap<(u32, String), String>,
}

impl Replay for StringStore {
    fn snapshot(&mut self, path: &Path) -> Result<u64> {
        Err(Error::persistence(path, 0, "no snapshots here"))
    }

    fn command(&mut self, args: &[&[u8]]) -> Result<(), String> {
        let words: Vec<String> = args.iter().map(|arg| String::from_utf8_lossy(arg).into_owned()).collect();
        match &words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["SELECT", db] => self.db = db.parse().map_err(|_| "no number".to_owned())?,
            ["SET", key, value] => {
                self.strings.insert((self.db, (*key).to_owned()), (*value).to_owned());
            }
            ["APPEND", key, value] => *self.strings.entry((self.db, (*key).to_owned())).or_default() += value,
            ["DEL", key] => {
                self.strings.remove(&(self.db, (*key).to_owned()));
            }
            other => return Err(format!("unknown command {other:?}")),
        }
        Ok(())
    }
}

fn paths(dir: &Path) -> LogPaths {
    LogPaths { data_dir: dir.to_path_buf(), dir_name: "appendonlydir".into(), file_name: "appendonly.aof".into() }
}

fn encode(commands: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for command in commands.split(';') {
        format::put_command(&mut bytes, &command.split_whitespace().collect::<Vec<_>>());
    }
    bytes
}

/// Adds the checksum annotations that a process writes around these appends.
fn with_checksums(appends: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for mut items in appends {
        format::put_checksum(&mut items, bytes.is_empty());
        bytes.extend(items);
    }
    bytes
}

/// Creates a directory with the given increments, and removes the last `cut` bytes.
fn log_dir(increments: &[&str], cut: usize) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("appendonlydir");
    fs::create_dir(&log).unwrap();
    let mut manifest = String::new();
    for (number, commands) in (1..).zip(increments) {
        let mut bytes = if commands.is_empty() { Vec::new() } else { encode(commands) };
        if number == increments.len() {
            bytes.truncate(bytes.len() - cut);
        }
        fs::write(log.join(format!("appendonly.aof.{number}.incr.aof")), bytes).unwrap();
        manifest += &format!("file appendonly.aof.{number}.incr.aof seq {number} type i\n");
    }
    fs::write(log.join("appendonly.aof.manifest"), manifest).unwrap();
    dir
}

fn load(dir: &Path, allow_torn: bool) -> Result<(StringStore, Files, Loaded)> {
    let paths = paths(dir);
    let mut data = StringStore::default();
    let files = Files::find(&Env::current(), &paths)?;
    let loaded =
        files.load(&Env::current(), &paths, TailPolicy { allow_torn, corrupt_bytes_limit: None }, &mut data)?;
    Ok((data, files, loaded))
}

fn open(dir: &Path) -> (StringStore, CommandLog) {
    let (data, files, loaded) = load(dir, true).unwrap();
    (data, CommandLog::open(Env::current(), paths(dir), files, &loaded).unwrap())
}

fn append(log: &CommandLog, db: u32, commands: &str) {
    let commands: Vec<_> = commands.split(';').map(encode).collect();
    log.append(commands.iter().map(|command| (db, &command[..]))).unwrap();
}

/// Returns every file in a directory with its content.
fn snapshot(dir: &Path) -> BTreeMap<std::path::PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.append(&mut snapshot(&path));
        } else {
            files.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    files
}

fn value(data: &StringStore, key: &str) -> Option<String> {
    data.strings.get(&(0, key.to_owned())).cloned()
}

#[test]
fn a_torn_tail_is_skipped_then_truncated() {
    let commands = "SET a 1;MULTI;SET a 2;SET b 2;EXEC";
    let total_len = encode(commands).len();
    for cut in 1..total_len {
        let dir = log_dir(&[commands], cut);
        let (data, _, loaded) = load(dir.path(), true).unwrap();
        let kept = if total_len - cut < encode("SET a 1").len() { 0 } else { encode("SET a 1").len() };
        assert_eq!(value(&data, "a"), (kept > 0).then(|| "1".to_owned()), "{cut}");
        assert_eq!((value(&data, "b"), loaded.bytes), (None, kept as u64), "{cut}");
        let before = snapshot(dir.path());
        if total_len - cut > kept {
            let refused = load(dir.path(), false).unwrap_err();
            let ErrorKind::Persistence { offset, .. } = refused.kind() else { panic!("{refused:?}") };
            assert_eq!((*offset, snapshot(dir.path())), (kept as u64, before), "{refused}");
        }

        let (_, log) = open(dir.path());
        append(&log, 0, "SET c 3");
        drop(log);
        let (data, ..) = load(dir.path(), false).unwrap();
        assert_eq!((value(&data, "b"), value(&data, "c")), (None, Some("3".to_owned())), "{cut}");
    }
}

#[test]
fn corruption_reports_its_offset_and_modifies_nothing() {
    let dir = |change: fn(&mut Vec<u8>)| {
        let dir = log_dir(&["SET a 1;SET bb 22;SET c 3;SET d 4"], 0);
        let path = dir.path().join("appendonlydir/appendonly.aof.1.incr.aof");
        let mut bytes = fs::read(&path).unwrap();
        change(&mut bytes);
        fs::write(path, bytes).unwrap();
        dir
    };

    let second = encode("SET a 1").len();
    for (corrupt, offset, what) in [
        (dir(|bytes| bytes[27] = b'!'), second, "corrupt log: expected"),
        (dir(|bytes| bytes[32] = b'9'), second, "corrupt log: expected"),
        (dir(|bytes| drop(bytes.splice(32..33, *b"900000"))), second, "wrong length"),
        (dir(|bytes| bytes.extend(b"\0\0\0x")), 4 * second + 2, "corrupt log: expected"),
        (dir(|bytes| bytes[35..38].copy_from_slice(b"SOT")), second, "unknown command"),
    ] {
        let before = snapshot(corrupt.path());
        let error = load(corrupt.path(), true).unwrap_err();
        let text = error.to_string();
        assert!(text.contains(what) && text.contains("1.incr.aof"), "{text}");
        let ErrorKind::Persistence { offset: at, .. } = error.kind() else { panic!("{error:?}") };
        assert!((offset..offset + 20).contains(&(*at as usize)), "{text}");
        assert_eq!(snapshot(corrupt.path()), before);
    }
}

#[test]
fn files_that_are_missing_or_torn_in_the_middle_are_refused() {
    let dir = log_dir(&["SET a 1", "SET b 2"], 0);
    let first = dir.path().join("appendonlydir/appendonly.aof.1.incr.aof");
    let bytes = fs::read(&first).unwrap();
    fs::write(&first, &bytes[..bytes.len() - 3]).unwrap();
    assert!(load(dir.path(), true).unwrap_err().to_string().contains("the log continues in"));
    fs::remove_file(&first).unwrap();
    assert!(load(dir.path(), true).unwrap_err().to_string().contains("which is missing"));
    fs::remove_file(dir.path().join("appendonlydir/appendonly.aof.manifest")).unwrap();
    assert!(load(dir.path(), true).unwrap_err().to_string().contains("move it away"));

    // A torn file may be followed by an empty one, because an increment is listed before it is first written.
    let dir = log_dir(&["SET a 1", ""], 0);
    let first = dir.path().join("appendonlydir/appendonly.aof.1.incr.aof");
    fs::write(&first, &bytes[..bytes.len() - 3]).unwrap();
    drop(open(dir.path()));
    assert_eq!(fs::read(first).unwrap(), b"");
}

#[test]
fn a_legacy_single_file_log_is_upgraded() {
    let dir = tempfile::tempdir().unwrap();
    let old = dir.path().join("appendonly.aof");
    fs::write(&old, encode("SET a 1")).unwrap();
    let (data, log) = open(dir.path());
    assert_eq!(value(&data, "a").unwrap(), "1");
    append(&log, 0, "SET b 2");
    drop(log);
    assert!(!old.exists());

    // Simulate a crash after the manifest was written but before the file was moved.
    fs::rename(dir.path().join("appendonlydir/appendonly.aof"), &old).unwrap();
    let (data, log) = open(dir.path());
    assert_eq!((value(&data, "a").unwrap(), value(&data, "b").unwrap()), ("1".to_owned(), "2".to_owned()));
    assert!(!old.exists());
    assert_eq!(log.bytes() as usize, encode("SET a 1").len() + with_checksums([encode("SELECT 0;SET b 2")]).len());
}

#[test]
fn batches_are_atomic_and_select_their_databases() {
    let dir = tempfile::tempdir().unwrap();
    let (_, log) = open(dir.path());
    append(&log, 3, "SET a 1");
    let first = encode("SET a 2");
    let second = encode("SET b 2");
    log.append([(3, &first[..]), (0, &second[..])].into_iter()).unwrap();
    append(&log, 0, "SET c 3");
    log.append(std::iter::empty()).unwrap();
    log.sync().unwrap();
    assert_eq!(CommandLog::begin(Env::current(), paths(dir.path())).unwrap_err().kind(), &ErrorKind::Locked);
    drop(log);
    let written = fs::read(dir.path().join("appendonlydir/appendonly.aof.1.incr.aof")).unwrap();
    let expected = ["SELECT 3;SET a 1", "MULTI;SET a 2;SELECT 0;SET b 2;EXEC", "SET c 3"];
    assert_eq!(String::from_utf8(written), String::from_utf8(with_checksums(expected.map(encode))));
}

/// Timestamp annotations are written when enabled and skipped on load.
#[test]
fn timestamp_annotations_do_not_affect_loading() {
    let dir = tempfile::tempdir().unwrap();
    let (_, log) = open(dir.path());
    log.set_dated(true);
    append(&log, 0, "SET a 1");
    log.set_dated(false);
    append(&log, 0, "SET b 2");
    drop(log);
    let files = snapshot(dir.path());
    let dated = files.values().filter(|bytes| bytes.starts_with(b"#CRC:start\r\n#TS:")).count();
    assert_eq!(dated, 1, "the timestamp must precede its commands");
    let (data, _) = open(dir.path());
    assert_eq!((value(&data, "a").unwrap(), value(&data, "b").unwrap()), ("1".to_owned(), "2".to_owned()));
}

#[test]
fn a_rewrite_keeps_the_data_at_every_step() {
    let dir = tempfile::tempdir().unwrap();
    let (_, log) = open(dir.path());
    append(&log, 0, "SET a 1;APPEND a 1");
    let mut expected = "11".to_owned();
    for round in 0..3 {
        let mut check = |log: &CommandLog| {
            let (data, ..) = load(dir.path(), false).unwrap();
            assert_eq!(value(&data, "a").as_ref(), Some(&expected), "{round}");
            append(log, 0, "APPEND a x");
            expected.push('x');
        };
        check(&log);
        let prepared = log.prepare().unwrap();
        check(&log);
        let switched = log.switch(prepared).unwrap();
        let (data, ..) = load(dir.path(), false).unwrap();
        check(&log);
        if round == 1 {
            log.give_up(&switched);
            continue;
        }

        fs::write(&switched.base, encode(&format!("SET a {}", value(&data, "a").unwrap()))).unwrap();
        check(&log);
        log.finish(switched, false).unwrap();
        check(&log);
    }

    drop(log);
    let names: Vec<_> = snapshot(dir.path()).into_keys().map(|path| path.file_name().unwrap().to_owned()).collect();
    assert_eq!(
        names,
        ["LOCK", "appendonly.aof.2.base.aof", "appendonly.aof.4.incr.aof", "appendonly.aof.manifest"],
        "obsolete files must be removed"
    );
    let (data, log) = open(dir.path());
    assert_eq!(value(&data, "a"), Some(expected));
    assert_eq!(log.bytes(), load(dir.path(), false).unwrap().2.bytes);
}

#[test]
fn rewrite_removes_stale_base_in_other_format() {
    let dir = tempfile::tempdir().unwrap();
    let (_, log) = open(dir.path());
    let leftover = dir.path().join("appendonlydir/appendonly.aof.1.base.rdb");
    fs::write(&leftover, "complete, but in no manifest").unwrap();

    let switched = log.switch(log.prepare().unwrap()).unwrap();
    fs::write(&switched.base, encode("SET a 1")).unwrap();
    log.finish(switched, false).unwrap();
    assert!(!leftover.exists());
    assert_eq!(value(&load(dir.path(), false).unwrap().0, "a").as_deref(), Some("1"));
}

#[test]
fn a_log_that_begins_late_is_named_with_its_base() {
    let dir = tempfile::tempdir().unwrap();
    let (_, log) = open(dir.path());
    append(&log, 0, "SET old 1");
    drop(log);
    let (log, switched) = CommandLog::begin(Env::current(), paths(dir.path())).unwrap();
    append(&log, 0, "SET b 2");
    assert_eq!(
        value(&load(dir.path(), false).unwrap().0, "old").as_deref(),
        Some("1"),
        "the old log must load until the new base is written"
    );
    fs::write(&switched.base, encode("SET a 1")).unwrap();
    log.finish(switched, false).unwrap();
    append(&log, 0, "SET c 3");
    let (data, ..) = load(dir.path(), false).unwrap();
    assert_eq!(data.strings.into_values().collect::<Vec<_>>(), ["1", "2", "3"]);
}

#[test]
fn interrupted_first_log_can_be_restarted() {
    let dir = tempfile::tempdir().unwrap();
    let (log, switched) = CommandLog::begin(Env::current(), paths(dir.path())).unwrap();
    fs::write(&switched.base, encode("SET a 1")).unwrap();
    // Simulate a crash after the base was renamed but before the manifest listed it.
    fs::rename(&switched.base, dir.path().join("appendonlydir/appendonly.aof.1.base.aof")).unwrap();
    drop(log);
    assert!(load(dir.path(), false).unwrap().1.is_empty());
    let (log, switched) = CommandLog::begin(Env::current(), paths(dir.path())).unwrap();
    fs::write(&switched.base, encode("SET b 2")).unwrap();
    log.finish(switched, false).unwrap();
    drop(log);
    assert_eq!(load(dir.path(), false).unwrap().0.strings.into_values().collect::<Vec<_>>(), ["2"]);
    let leftover = snapshot(dir.path()).into_keys().filter(|path| path.to_string_lossy().contains(".1."));
    assert_eq!(leftover.count(), 0, "the interrupted log's files must be removed");
}

#[test]
fn appends_resume_once_disk_space_is_available() {
    let dir = tempfile::tempdir().unwrap();
    let env = TestEnv::system();
    let log = CommandLog::open(env.env(), paths(dir.path()), Files::default(), &Loaded::default()).unwrap();
    let set = |key: &str| log.append([(0, &encode(&format!("SET {key} 1"))[..])].into_iter());
    set("a").unwrap();
    env.fail_writes(true);
    env.take_steps();
    assert!(set("b").is_err());
    assert_eq!(env.take_steps(), "sts", "the file must be synced before and after truncating");
    assert!(log.try_append().is_err() && !log.is_stopped());
    env.fail_writes(false);
    log.try_append().unwrap();
    set("c").unwrap();
    let (data, ..) = load(dir.path(), false).unwrap();
    assert_eq!(data.strings.into_keys().map(|(_, key)| key).collect::<Vec<_>>(), ["a", "c"]);
}

/// After a failed sync, the log must load however much of the increment survived, and a rewrite re-enables appends.
#[test]
fn a_failed_sync_stops_the_log_until_it_is_rewritten() {
    let dir = tempfile::tempdir().unwrap();
    let env = TestEnv::system();
    let log = CommandLog::open(env.env(), paths(dir.path()), Files::default(), &Loaded::default()).unwrap();
    let set = |key: &str| log.append([(0, &encode(&format!("SET {key} 1"))[..])].into_iter());
    let keys =
        || load(dir.path(), true).map(|(data, ..)| data.strings.into_keys().map(|(_, key)| key).collect::<Vec<_>>());
    set("a").unwrap();
    env.fail_syncs(true);
    assert!(log.sync().is_err());
    assert!(log.prepare().is_err(), "the disk still fails");
    env.fail_syncs(false);
    let refused = set("b").unwrap_err();
    assert!(
        refused.to_string().contains("BGREWRITEAOF") && refused.to_string().contains("device is gone"),
        "{refused}"
    );
    assert!(log.sync().is_err(), "earlier appends may have been lost");

    let first = dir.path().join("appendonlydir/appendonly.aof.1.incr.aof");
    let switched = log.switch(log.prepare().unwrap()).unwrap();
    assert!(set("c").is_err() && log.is_stopped(), "appends must fail until there is a new base");
    let bytes = fs::read(&first).unwrap();
    fs::write(&first, &bytes[..bytes.len() - format::checksum_line(0).len() - 3]).unwrap();
    assert_eq!(keys().unwrap(), [""; 0], "the torn command must be dropped");
    fs::write(&switched.base, encode("SET a 1")).unwrap();
    log.finish(switched, false).unwrap();
    set("d").unwrap();
    log.sync().unwrap();
    assert_eq!(keys().unwrap(), ["a", "d"]);
}

#[test]
#[cfg(unix)]
fn a_deleted_or_overwritten_file_stops_the_log_until_it_is_rewritten() {
    for (victim, is_deleted) in
        [("1.base.aof", true), ("manifest", true), ("manifest", false), ("2.incr.aof", true), ("2.incr.aof", false)]
    {
        let dir = tempfile::tempdir().unwrap();
        let victim = dir.path().join(format!("appendonlydir/appendonly.aof.{victim}"));
        let log = CommandLog::open(Env::current(), paths(dir.path()), Files::default(), &Loaded::default()).unwrap();
        let set = |key: &str| log.append([(0, &encode(&format!("SET {key} 1"))[..])].into_iter());
        let rewrite = |base: &str| {
            let switched = log.switch(log.prepare().unwrap()).unwrap();
            fs::write(&switched.base, encode(base)).unwrap();
            log.finish(switched, false).unwrap();
        };
        let older = fs::read(&victim).unwrap_or_default();
        rewrite("SET a 1");
        set("b").unwrap();
        log.check_files().unwrap();

        if is_deleted { fs::remove_file(&victim) } else { fs::write(&victim, older) }.unwrap();
        assert!(log.check_files().is_err() && set("c").is_err(), "{victim:?}");
        rewrite("SET a 1; SET b 1");
        set("d").unwrap();
        log.check_files().unwrap();
        assert_eq!(load(dir.path(), true).unwrap().0.strings.len(), 3);
    }
}

#[test]
fn replaced_dataset_blocks_appends_until_rewrite() {
    let dir = tempfile::tempdir().unwrap();
    let log = CommandLog::open(Env::current(), paths(dir.path()), Files::default(), &Loaded::default()).unwrap();
    let set = |key: &str| log.append([(0, &encode(&format!("SET {key} 1"))[..])].into_iter());
    let switch = || log.switch(log.prepare().unwrap()).unwrap();
    let finish = |switched: Switched, base: &str| {
        fs::write(&switched.base, encode(base)).unwrap();
        log.finish(switched, false).unwrap();
    };
    set("old").unwrap();
    let earlier = switch();
    log.outdate();
    finish(earlier, "SET old 1");
    assert!(
        set("a").unwrap_err().to_string().contains("missing the most recently loaded"),
        "a rewrite that started before the replacement must not re-enable appends"
    );
    log.give_up(&switch());
    assert!(set("b").is_err() && log.try_append().is_err());

    finish(switch(), "SET copied 1");
    set("c").unwrap();
    log.sync().unwrap();
    let keys: Vec<_> = load(dir.path(), true).unwrap().0.strings.into_keys().map(|(_, key)| key).collect();
    assert_eq!(keys, ["c", "copied"]);
}

#[test]
fn a_writer_resumes_after_the_last_complete_command() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("own.aof");
    let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
    for (policy, torn) in [
        (AofSyncPolicy::EverySecond, "*2\r\n$3\r\nDEL"),
        (AofSyncPolicy::No, "*1\r\n$5\r\nMULTI\r\n*2\r\n$3\r\nDEL\r\n$1\r\na\r\n"),
        (AofSyncPolicy::Always, ""),
    ] {
        let writer = AofWriter::open_in(Env::current(), &path, policy).unwrap();
        writer.log_command(&words("SET key value")).unwrap();
        writer.sync().unwrap();
        assert_eq!(writer.log_command(&[]).unwrap_err().kind(), &ErrorKind::InvalidArgument);
        drop(writer);
        let bytes = fs::read(&path).unwrap();
        fs::write(&path, [&bytes, torn.as_bytes()].concat()).unwrap();
    }
    assert_eq!(
        load_aof(&Env::current(), &path).unwrap(),
        [words("SET key value"), words("SET key value"), words("SET key value")]
    );
    assert_eq!(load_aof(&Env::current(), dir.path().join("none")).unwrap_err().kind(), &ErrorKind::NotFound);
}

/// Regression test: if a snapshot's only key was a hash whose fields had all expired, the base file contained an empty
/// string under an empty key.
#[test]
fn end_key_without_begin_key_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut file = CommandFile::create(&Env::current(), &dir.path().join("base")).unwrap();
    file.end_key().unwrap();
    assert_eq!(file.finish().unwrap(), 0);
}

/// Regression test: if writing a replica's position failed during a rewrite, the old files were removed anyway and no
/// later sync wrote the position.
#[test]
fn annotations_survive_a_rewrite_on_a_failing_disk() {
    let dir = log_dir(&["SET a 1"], 0);
    let env = TestEnv::system();
    let (_, files, loaded) = load(dir.path(), false).unwrap();
    let log = CommandLog::open(env.env(), paths(dir.path()), files, &loaded).unwrap();
    let switched = log.switch(log.prepare().unwrap()).unwrap();
    log.defer_annotations(|out| out.extend_from_slice(b"#REACHED:9:0\r\n"));
    fs::write(&switched.base, encode("SET a 1")).unwrap();
    env.fail_writes(true);
    let refused = log.finish(switched, false).unwrap_err().to_string();
    assert!(refused.contains("2.incr.aof"), "the rewrite stops at the annotations: {refused}");
    assert_eq!(*log.sync().unwrap_err().kind(), ErrorKind::NoSpace);
    env.fail_writes(false);
    log.sync().unwrap();
    let read = |name: &str| fs::read(paths(dir.path()).dir().join(name)).unwrap();
    assert_eq!(read("appendonly.aof.1.incr.aof"), encode("SET a 1"));
    assert_eq!(read("appendonly.aof.2.incr.aof"), with_checksums([b"#REACHED:9:0\r\n".to_vec()]));
}
