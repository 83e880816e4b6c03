//! Tests for finding the log to load, when there are several or parts of one are missing.

use super::*;
use crate::persistence::append_only::locate::{exists, locate_log, logs_in, objection_to_other_logs};
use aidb_env::Env;

fn located(path: &Path) -> Result<Option<String>, String> {
    locate_log(&Env::current(), path).map(|log| log.map(|log| log.file_name)).map_err(|error| error.to_string())
}

#[test]
fn a_second_log_needs_a_choice() {
    for other in ["orders.aof.manifest", "orders.aof.3.incr.aof", "orders.aof"] {
        let dir = log_dir(&["SET a 1"], 0);
        let log = paths(dir.path()).dir();
        fs::write(log.join(other), "?").unwrap();

        let refusal = located(&log).unwrap_err();
        assert!(refusal.contains(other) && refusal.contains("appendonly.aof.manifest"), "{refusal}");
        assert_eq!(located(&log.join("appendonly.aof.manifest")), Ok(Some("appendonly.aof".to_owned())));
    }
}

#[test]
fn temporary_files_are_not_logs() {
    let dir = log_dir(&["SET a 1"], 0);
    let log = paths(dir.path()).dir();
    for name in ["temp-appendonly.aof.manifest", "temp-rewriteaof-7.aof", "._appendonly.aof.manifest"] {
        fs::write(log.join(name), "?").unwrap();
    }
    assert_eq!(located(&log), Ok(Some("appendonly.aof".to_owned())));

    fs::create_dir(log.join("below")).unwrap();
    assert_eq!(located(&log.join("below/..")), Ok(Some("appendonly.aof".to_owned())));
}

#[test]
fn a_base_stands_for_its_log_only_if_no_commands_follow() {
    for (commands, is_whole) in [("", true), ("SET a 1", false)] {
        let dir = log_dir(&[commands], 0);
        let base = paths(dir.path()).dir().join("appendonly.aof.1.base.rdb");
        fs::write(&base, "REDIS0011").unwrap();

        assert_eq!(located(&base).is_ok(), is_whole);
        assert_eq!(objection_to_other_logs(Env::current().disk(), &base, "appendonlydir"), None);
    }
}

#[test]
fn a_file_next_to_a_log_may_be_outdated() {
    let dir = log_dir(&["SET a 1"], 0);
    for name in ["dump.rdb", "appendonly.aof"] {
        let objection =
            objection_to_other_logs(Env::current().disk(), &dir.path().join(name), "appendonlydir").unwrap();
        assert!(objection.contains("appendonlydir/appendonly.aof.manifest"), "{objection}");
    }
}

#[test]
fn a_single_file_is_not_confused_with_parts_of_the_same_name() {
    let dir = log_dir(&["SET a 1"], 0);
    let paths = paths(dir.path());
    let file = paths.dir().join("appendonly.aof");
    fs::write(&file, encode("SET a 2")).unwrap();
    assert!(located(&file).unwrap_err().contains("does not list this file"));

    fs::remove_file(paths.manifest()).unwrap();
    assert_eq!(located(&file), Ok(Some("appendonly.aof".to_owned())));
    assert!(objection_to_other_logs(Env::current().disk(), &file, "appendonlydir").unwrap().contains("1.incr.aof"));
}

#[test]
fn an_unfinished_first_log_is_not_an_empty_dataset() {
    let dir = tempfile::tempdir().unwrap();
    drop(CommandLog::begin(Env::current(), paths(dir.path())).unwrap());
    assert!(located(&paths(dir.path()).dir()).unwrap_err().contains("RDB file"));
}

#[test]
fn a_legacy_file_does_not_hide_parts_that_have_lost_their_manifest() {
    let dir = log_dir(&["SET a new"], 0);
    fs::remove_file(paths(dir.path()).manifest()).unwrap();
    fs::write(dir.path().join("appendonly.aof"), encode("SET a old")).unwrap();
    assert!(load(dir.path(), true).unwrap_err().to_string().contains("the manifest is missing"));
}

#[cfg(unix)]
#[test]
fn an_unreadable_path_is_not_a_missing_one() {
    // Not even root can open a link to itself.
    let dir = tempfile::tempdir().unwrap();
    let log = paths(dir.path()).dir();
    std::os::unix::fs::symlink(&log, &log).unwrap();

    assert!(exists(Env::current().disk(), &log).is_err() && located(&log).is_err());
    assert!(logs_in(Env::current().disk(), dir.path(), "appendonlydir").is_err());
}
