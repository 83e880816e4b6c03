//! Tests the switch to compact WAL frames: the bytes that it saves, and its format marker.

use super::{key, tiny};
use crate::base::release::{Need, Release};
use crate::log::test_env::TestEnv;
use crate::lsm::data::manifest::format::decode_file;
use crate::lsm::data::manifest::read_current;
use crate::lsm::files::file_names::manifest_name;
use crate::lsm::handles::ops::backup::restore_in;
use crate::lsm::{DB, Durability, Options, RepairOptions, repair_in};
use crate::{KeyRing, Result};
use std::path::Path;

const VALUE: [u8; 100] = [7; 100];

fn options() -> Options {
    let durability = Durability::Os;
    Options { durability, memtable_bytes: 4 << 20, wal_segment_bytes: 256 << 10, ..tiny() }
}

fn open(env: &TestEnv, dir: &str) -> Result<DB> {
    DB::open_in(env.env(), Path::new(dir), options())
}

/// Writes until the WAL thread has switched to compact frames, and then the keys that [`assert_has_keys`] expects.
fn compact_engine(env: &TestEnv) -> DB {
    let engine = open(env, "db").unwrap();
    while !engine.core().log.has_compact_segments() {
        engine.put("filler", VALUE).unwrap();
        std::thread::yield_now();
    }

    for number in 0..20 {
        engine.put(key(number), VALUE).unwrap();
    }
    engine.core().log.sync_to(engine.core().log.end()).unwrap();
    engine
}

fn assert_has_keys(engine: &DB) {
    for number in 0..20 {
        assert_eq!(engine.get(key(number)).unwrap().as_deref(), Some(&VALUE[..]));
    }
}

fn marked_feature(env: &TestEnv, dir: &str) -> Option<String> {
    let number = read_current(env, Path::new(dir)).unwrap();
    let (mut edits, _) = decode_file(&env.read(&Path::new(dir).join(manifest_name(number))), number, None).unwrap();
    edits.remove(0).mark.map(|mark| mark.feature)
}

fn has_version_three(env: &TestEnv, dir: &str) -> bool {
    let is_segment = |path: &Path| path.starts_with(dir) && path.extension().is_some_and(|kind| kind == "log");
    env.files().iter().any(|path| is_segment(path) && env.read(path)[11] == 3)
}

/// Returns the WAL bytes that a put adds to a 16-byte key and a value of `value_bytes`. It takes the least of a few
/// puts, because one frame each second has a full header.
fn overhead_bytes(engine: &DB, value_bytes: usize) -> u64 {
    let put = |_| {
        let before = engine.core().log.stats().bytes;
        engine.put([1; 16], vec![2; value_bytes]).unwrap();
        engine.core().log.stats().bytes - before - 16 - value_bytes as u64
    };
    (0..3).map(put).min().unwrap()
}

#[test]
fn a_put_has_twenty_bytes_of_overhead_instead_of_sixty() {
    let env = TestEnv::default();
    let engine = compact_engine(&env);
    assert_eq!(overhead_bytes(&engine, 100), 20);
    let with_each_padding: Vec<_> = (101..109).map(|value_bytes| overhead_bytes(&engine, value_bytes)).collect();
    assert_eq!(with_each_padding, [19, 26, 25, 24, 23, 22, 21, 20]);
    engine.close().unwrap();

    let synced = Options { durability: Durability::Sync, ..options() };
    let engine = DB::open_in(env.env(), Path::new("db"), synced).unwrap();
    assert_eq!(overhead_bytes(&engine, 100), 20);
    engine.close().unwrap();

    assert_eq!(overhead_bytes(&open(&env, "new").unwrap(), 100), 60);
}

#[test]
fn the_switch_releases_the_space_of_the_segment_that_it_ends() {
    let env = TestEnv::default();
    let options = Options { wal_segment_bytes: 4 << 20, ..options() };
    let engine = DB::open_in(env.env(), Path::new("db"), options).unwrap();
    // Once this much is unsynced, the next write preallocates the whole segment.
    for key in ["first", "second"] {
        engine.put(key, vec![7; 200 << 10]).unwrap();
    }
    while !engine.core().log.has_compact_segments() {
        engine.put("filler", VALUE).unwrap();
        std::thread::yield_now();
    }

    // Closing would flush, and drop the segment.
    engine.persist(Durability::Sync).unwrap();
    let segments = engine.core().log.segments();
    let last_full = segments.iter().rfind(|segment| env.read(&segment.path)[11] != 3).unwrap();
    let used = last_full.end_lsn.unwrap().0 - last_full.base_lsn.0;
    let file_bytes = env.read(&last_full.path).len() as u64;
    assert!(file_bytes <= used + (8 << 10), "{file_bytes} bytes for {used}");
}

#[test]
fn encrypted_databases_keep_full_frames() {
    let encryption = Some(KeyRing::new(1, [(1, [7; 32])]).unwrap());
    for options in [Options { keeps_wal_layout: true, ..options() }, Options { encryption, ..options() }] {
        let env = TestEnv::default();
        let engine = DB::open_in(env.env(), Path::new("db"), options).unwrap();
        for number in 0..4000 {
            engine.put(key(number), VALUE).unwrap();
        }
        assert!(!has_version_three(&env, "db") && !engine.core().gate.marks_compact_wal());
    }
}

#[test]
fn the_marker_wraps_that_of_the_data() {
    let env = TestEnv::default();
    let engine = compact_engine(&env);
    assert_eq!((marked_feature(&env, "db").unwrap(), engine.needed_release()), ("compact-wal".to_owned(), None));
    engine.require(Need { release: Release::V0_3_0, feature: "json" }).unwrap();
    assert_eq!(marked_feature(&env, "db").unwrap(), "compact-wal (and 0.3.0 for json)");
    assert_eq!(open(&env.fork_durable(), "db").unwrap().needed_release(), Some(Release::V0_3_0));
}

#[test]
fn marker_covers_compact_segments_after_any_crash() {
    let assert_is_covered = |env: &TestEnv| {
        env.lose_power();
        assert!(!has_version_three(env, "db") || marked_feature(env, "db").is_some());
    };

    let source = TestEnv::default();
    let _running = compact_engine(&source);
    assert_is_covered(&source.fork_durable());
    for operations in 0.. {
        let env = source.fork_durable();
        env.die_at(Some(env.operations() + operations));
        let is_done = open(&env, "db").is_ok();
        assert_is_covered(&env);
        assert_has_keys(&open(&env, "db").unwrap());
        if is_done {
            break;
        }
    }
}

#[test]
fn copies_have_full_frames_and_no_marker() {
    let env = TestEnv::default();
    let engine = compact_engine(&env);
    engine.checkpoint("copy").unwrap();
    engine.backup("backups").unwrap();
    restore_in(&env, "backups", None, "restored", None).unwrap();
    for dir in ["copy", "restored"] {
        assert_eq!((marked_feature(&env, dir), has_version_three(&env, dir)), (None, false), "{dir}");
        assert_has_keys(&open(&env, dir).unwrap());
    }

    let view = DB::open_read_only_in(env.env(), "db", options()).unwrap();
    assert_eq!(view.get(key(19)).unwrap().as_deref(), Some(&VALUE[..]));
}

#[test]
fn repair_reads_compact_frames_and_keeps_them_covered() {
    let source = TestEnv::default();
    let engine = compact_engine(&source);
    engine.flush().unwrap();
    for number in 0..20 {
        engine.put(key(number), VALUE).unwrap();
    }
    engine.core().log.sync_to(engine.core().log.end()).unwrap();

    for extension in [None, Some("sst")] {
        let env = source.fork_durable();
        let table =
            env.files().into_iter().find(|path| extension.is_some_and(|kind| path.extension() == Some(kind.as_ref())));
        env.put(table.as_deref().unwrap_or(Path::new("db/CURRENT")), b"damaged".to_vec());
        repair_in(&env, "db", RepairOptions::default()).unwrap();
        assert!(!has_version_three(&env, "db/wal") || marked_feature(&env, "db").is_some());
        assert_has_keys(&open(&env, "db").unwrap());
    }
}
