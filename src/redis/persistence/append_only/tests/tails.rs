//! Tests for what a power loss or corruption leaves at the end of a log.

use super::*;
use crate::persistence::append_only::load::TailPolicy;
use aidb_env::Env;
use std::path::PathBuf;

fn increment(dir: &TempDir, number: usize) -> PathBuf {
    dir.path().join(format!("appendonlydir/appendonly.aof.{number}.incr.aof"))
}

/// Creates a log whose increments have these contents.
fn log_of(increments: &[&[u8]]) -> TempDir {
    let dir = log_dir(&vec![""; increments.len()], 0);
    for (number, bytes) in (1..).zip(increments) {
        fs::write(increment(&dir, number), bytes).unwrap();
    }
    dir
}

fn load_with_limit(dir: &TempDir, allow_torn: bool, limit: u64) -> Result<Loaded> {
    let paths = paths(dir.path());
    let policy = TailPolicy { allow_torn, corrupt_bytes_limit: Some(limit) };
    Files::find(&Env::current(), &paths)?.load(&Env::current(), &paths, policy, &mut StringStore::default())
}

#[test]
fn zeros_at_any_offset_load_like_a_truncation_there() {
    let whole = [encode("SET a 1\0\0"), b"#TS:1\r\n".to_vec(), encode("MULTI;SET a \0\0;SET b 2;EXEC;DEL a")].concat();
    let dir = log_of(&[b""]);
    let load_bytes = |bytes: &[u8], allow_torn| {
        fs::write(increment(&dir, 1), bytes).unwrap();
        load(dir.path(), allow_torn).map(|(data, _, loaded)| (data, loaded.bytes))
    };

    for kept in 0..=whole.len() {
        let truncated = load_bytes(&whole[..kept], true).unwrap();
        for zeros in [1, 2, 3, 4, (whole.len() - kept).max(1), 4096 - kept] {
            let zeroed = [&whole[..kept], &vec![0; zeros]].concat();
            assert_eq!(load_bytes(&zeroed, true).unwrap(), truncated, "{zeros} zeros at {kept}");
            assert!(load_bytes(&zeroed, false).unwrap_err().to_string().contains("aof-load-truncated"));
        }
    }
}

#[test]
fn megabytes_of_zeros_are_truncated_before_the_next_append() {
    let first = encode("SET a 1");
    let large = encode(&format!("SET b {}", "x".repeat(1 << 20)));
    for kept in [0, 300 << 10, large.len() - 2, large.len() - 1] {
        let dir = log_of(&[&[&first, &large[..kept], &vec![0; 3 << 20]].concat(), &[0; 100]]);
        let (_, log) = open(dir.path());
        append(&log, 0, "SET c 3");
        drop(log);

        let (data, ..) = load(dir.path(), false).unwrap();
        assert_eq!(data.strings.into_values().collect::<Vec<_>>(), ["1", "3"], "{kept}");
    }
}

#[test]
fn a_writer_resumes_before_the_zeros() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("own.aof");
    fs::write(&path, [encode("DEL a"), vec![0; 5000]].concat()).unwrap();
    assert_eq!(load_aof(&Env::current(), &path).unwrap(), [["DEL", "a"]]);

    AofWriter::open_in(Env::current(), &path, AofSyncPolicy::Always)
        .unwrap()
        .log_command(&["DEL".into(), "b".into()])
        .unwrap();
    assert_eq!(fs::read(&path).unwrap(), encode("DEL a;DEL b"));
}

#[test]
fn zeros_that_data_follows_are_corruption() {
    let command = &encode("SET a 1")[..];
    let zeros = &[0; 512][..];
    for dir in [
        log_of(&[&[command, zeros, command].concat()]),
        log_of(&[&[command, zeros, command, zeros].concat()]),
        log_of(&[&[command, b"#TS", zeros, b"\r\n", command].concat()]),
        log_of(&[&[command, zeros].concat(), command]),
    ] {
        let refusal = load(dir.path(), true).unwrap_err().to_string();
        assert!(refusal.contains(&format!("truncate it to {} bytes", command.len())), "{refusal}");
    }
}

#[test]
fn a_corrupt_tail_is_discarded_only_below_the_limit() {
    let command = &encode("SET a 1")[..];
    let wrong_length = [b"*1\r\n$999\r\n", command].concat();
    for (transaction, tail) in [(&b""[..], &b"garbage"[..]), (&encode("MULTI;DEL a"), b"*x"), (b"", &wrong_length)] {
        let dir = log_of(&[&[command, transaction, tail].concat()]);
        let enough = tail.len() as u64 + 1;
        let refusal = load_with_limit(&dir, true, enough - 1).unwrap_err().to_string();
        assert!(refusal.ends_with(&format!("aof-load-corrupt-tail-max-size to {enough}")), "{refusal}");

        let loaded = load_with_limit(&dir, false, enough).unwrap();
        assert_eq!((loaded.commands, loaded.torn), (1, Some((increment(&dir, 1), command.len() as u64))));
    }

    assert!(load_with_limit(&log_of(&[&[command, &[0; 9]].concat()]), false, 10).is_ok());
    for dir in [log_of(&[b"garbage", command]), log_of(&[&encode("SOT a 1")]), log_of(&[&command[..9]])] {
        assert!(load_with_limit(&dir, false, 1000).is_err());
    }
}

#[test]
fn a_rewritten_base_is_never_torn() {
    for (kind, bytes) in [("rdb", &[][..]), ("rdb", &[0; 90]), ("aof", &[0; 90]), ("aof", &encode("SET a 1")[..9])] {
        let dir = log_of(&[b""]);
        let paths = paths(dir.path());
        let base = format!("appendonly.aof.1.base.{kind}");
        let increments = fs::read_to_string(paths.manifest()).unwrap();
        fs::write(paths.manifest(), format!("file {base} seq 1 type b\n{increments}")).unwrap();
        fs::write(paths.dir().join(&base), bytes).unwrap();

        let refusal = load_with_limit(&dir, true, 1000).unwrap_err().to_string();
        assert!(refusal.contains(&base) && refusal.contains("backup"), "{refusal}");
    }
}
