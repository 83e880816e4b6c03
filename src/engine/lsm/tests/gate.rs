//! Tests that the format marker is durable, is preserved in copies, and respects `compatible_with`.

use crate::base::ErrorKind;
use crate::base::release::{Need, Release};
use crate::log::test_env::TestEnv;
use crate::lsm::data::manifest::format::{VersionEdit, decode_file, encode_file};
use crate::lsm::data::manifest::read_current;
use crate::lsm::files::file_names::manifest_name;
use crate::lsm::handles::ops::backup::restore_in;
use crate::lsm::{ColdStorage, DB, Mark, Options, RepairOptions, repair_in};
use std::path::Path;

const OLD_FEATURE: Need<'_> = Need { release: Release::V0_1_1, feature: "former" };
const NEW_FEATURE: Need<'_> = Need { release: Release::CURRENT, feature: "latest" };

fn open(env: &TestEnv, dir: &str, compatible_with: Option<Release>) -> crate::Result<DB> {
    DB::open_in(env.env(), Path::new(dir), Options { compatible_with, ..super::tiny() })
}

/// Returns the number of the current MANIFEST, and its first record.
fn read_manifest(env: &TestEnv, dir: &str) -> (u64, VersionEdit) {
    let number = read_current(env, Path::new(dir)).unwrap();
    let (mut edits, _) = decode_file(&env.read(&Path::new(dir).join(manifest_name(number))), number, None).unwrap();
    (number, edits.remove(0))
}

/// Returns the release that the data needs apart from the WAL, which may switch to compact frames at any time.
fn marked_release(env: &TestEnv, dir: &str) -> Option<String> {
    read_manifest(env, dir).1.mark?.without_compact_wal().map(|mark| mark.release)
}

#[test]
fn format_marker_is_durable_and_monotonic() {
    let env = TestEnv::default();
    let engine = open(&env, "db", None).unwrap();
    assert_eq!(marked_release(&env, "db"), None);

    engine.require(OLD_FEATURE).unwrap();
    assert_eq!(marked_release(&env.fork_durable(), "db").unwrap(), "0.1.1");

    engine.require(NEW_FEATURE).unwrap();
    let operations = env.operations();
    engine.require(OLD_FEATURE).unwrap();
    assert_eq!(env.operations(), operations, "a requirement that is already met should cause no I/O");
    assert_eq!(read_manifest(&env, "db").1.mark, Some(Mark::of(NEW_FEATURE)));
}

#[test]
fn a_format_marker_outlives_new_manifests_copies_and_repairs() {
    let env = TestEnv::default();
    let engine = open(&env, "db", None).unwrap();
    engine.require(OLD_FEATURE).unwrap();
    let (first, _) = read_manifest(&env, "db");
    for number in 0.. {
        engine.put(super::key(number), "value").unwrap();
        engine.flush().unwrap();
        if read_manifest(&env, "db").0 != first {
            break;
        }
    }

    engine.checkpoint("copy").unwrap();
    engine.backup("backups").unwrap();
    engine.close().unwrap();
    restore_in(&env, "backups", None, "restored", None).unwrap();
    env.put(Path::new("db/CURRENT"), b"damaged".to_vec());
    repair_in(&env, "db", RepairOptions::default()).unwrap();

    for dir in ["db", "copy", "restored"] {
        assert_eq!(open(&env, dir, None).unwrap().needed_release(), Some(Release::V0_1_1), "{dir}");
        assert_eq!(marked_release(&env, dir).unwrap(), "0.1.1", "{dir}");
        assert!(String::from_utf8_lossy(&env.read(&Path::new(dir).join("COLD"))).contains("NEEDS AIDB 0.2.0"));
        assert_eq!(ColdStorage::of_in(&env, dir).unwrap(), None);
    }
}

#[test]
fn downgrade_is_possible_until_a_newer_feature_is_used() {
    let env = TestEnv::default();
    open(&env, "db", None).unwrap().require(OLD_FEATURE).unwrap();

    let engine = open(&env, "db", Some(Release::PREVIOUS)).unwrap();
    engine.require(OLD_FEATURE).unwrap();
    assert!(engine.require(NEW_FEATURE).unwrap_err().to_string().contains("compatible-with"));
    engine.close().unwrap();
    assert_eq!(marked_release(&env, "db").unwrap(), "0.1.1");

    open(&env, "db", None).unwrap().require(NEW_FEATURE).unwrap();
    let error = open(&env, "db", Some(Release::PREVIOUS)).map(drop).unwrap_err();
    assert!(error.to_string().contains("for the feature latest"), "{error}");
}

#[test]
fn an_older_release_is_refused_before_anything_is_created() {
    let env = TestEnv::default();
    let error = open(&env, "db", Some(Release::V0_4_0)).map(drop).unwrap_err();
    assert!(error.to_string().contains("remove that setting") && env.files().is_empty(), "{error}");
}

#[test]
fn a_newer_format_marker_is_rejected_but_not_as_corruption() {
    let env = TestEnv::default();
    open(&env, "db", None).unwrap().close().unwrap();
    let (number, mut edit) = read_manifest(&env, "db");
    edit.mark = Some(Mark { release: "9.0.0".to_owned(), feature: "unheard-of".to_owned() });
    env.put(&Path::new("db").join(manifest_name(number)), encode_file(number, &edit, None));

    let errors = [
        open(&env, "db", None).map(drop),
        DB::open_read_only_in(env.env(), Path::new("db"), Options::default()).map(drop),
        repair_in(&env, "db", RepairOptions::default()).map(drop),
    ];
    for error in errors.map(Result::unwrap_err) {
        assert_eq!(*error.kind(), ErrorKind::InvalidArgument);
        assert!(error.to_string().contains("needs release 9.0.0 or later, for the feature unheard-of"), "{error}");
    }
}

#[test]
fn format_marker_write_is_retried_after_full_disk() {
    let env = TestEnv::default();
    let engine = open(&env, "db", None).unwrap();
    env.fill_at(env.writes()..u64::MAX);
    assert_eq!(*engine.require(OLD_FEATURE).unwrap_err().kind(), ErrorKind::NoSpace);

    env.fill_at(0..0);
    engine.put("key", "value").unwrap();
    // The flush thread catches up between two flushes.
    engine.flush().unwrap();
    engine.put("key", "value").unwrap();
    engine.flush().unwrap();
    assert_eq!(marked_release(&env, "db").unwrap(), "0.1.1");
}

#[test]
fn repair_restores_format_marker_without_manifest() {
    for need in [OLD_FEATURE, NEW_FEATURE] {
        let env = TestEnv::default();
        let engine = open(&env, "db", None).unwrap();
        engine.require(need).unwrap();
        engine.put("key", "value").unwrap();
        engine.close().unwrap();

        env.forget(&Path::new("db").join(manifest_name(read_manifest(&env, "db").0)));
        repair_in(&env, "db", RepairOptions::default()).unwrap();
        assert_eq!(read_manifest(&env, "db").1.mark, Some(Mark::of(need)));
    }
}

#[test]
fn corrupt_cold_file_does_not_block_tools_or_repair() {
    let env = TestEnv::default();
    let engine = open(&env, "db", None).unwrap();
    engine.require(NEW_FEATURE).unwrap();
    engine.put("key", "value").unwrap();
    engine.flush().unwrap();
    engine.close().unwrap();

    env.put(Path::new("db/COLD"), b"damaged".to_vec());
    assert_eq!(ColdStorage::of_in(&env, "db").unwrap(), None);
    assert!(!repair_in(&env, "db", RepairOptions::default()).unwrap().needed);

    // Without the MANIFEST, repair cannot tell whether there are cold tables.
    env.put(Path::new("db/CURRENT"), b"damaged".to_vec());
    let error = repair_in(&env, "db", RepairOptions::default()).unwrap_err();
    assert!(error.to_string().ends_with("remove the file if there is no cold directory"), "{error}");
    env.forget(Path::new("db/COLD"));
    repair_in(&env, "db", RepairOptions::default()).unwrap();
    assert!(open(&env, "db", None).unwrap().get("key").unwrap().is_some());
}
