//! Tests that the checksums in a log reveal corruption, and that other writers may ignore them.

use super::*;

/// Returns a directory with three appends from two processes, and the path of its increment.
fn written_log(second: &str) -> (TempDir, std::path::PathBuf) {
    let dir = log_dir(&[""], 0);
    for appends in [&["SET a 1000", second][..], &["SET c 3000"]] {
        let (_, log) = open(dir.path());
        for commands in appends {
            append(&log, 0, commands);
        }
    }
    let path = paths(dir.path()).dir().join("appendonly.aof.1.incr.aof");
    (dir, path)
}

#[test]
fn no_flipped_bit_changes_a_value() {
    let (dir, path) = written_log("SET b 2000; APPEND a 5");
    let intact = fs::read(&path).unwrap();
    let (expected, ..) = load(dir.path(), false).unwrap();
    for bit in 0..intact.len() * 8 {
        let mut corrupt = intact.clone();
        corrupt[bit / 8] ^= 1 << (bit % 8);
        fs::write(&path, corrupt).unwrap();
        if let Ok((loaded, ..)) = load(dir.path(), true) {
            assert_eq!(loaded, expected, "bit {} of byte {}", bit % 8, bit / 8);
        }
    }
}

#[test]
fn redis_may_truncate_the_log_at_a_command_and_append_to_it() {
    let (dir, path) = written_log("APPEND a 5");
    let intact = fs::read(&path).unwrap();
    for end in (1..=intact.len()).filter(|end| intact.get(*end).is_none_or(|byte| b"*#".contains(byte))) {
        fs::write(&path, [&intact[..end], &encode("SET d 4")].concat()).unwrap();
        append(&open(dir.path()).1, 0, "APPEND d 5");
        assert_eq!(value(&load(dir.path(), false).unwrap().0, "d").as_deref(), Some("45"), "{end}");
    }
}
