//! Tests read-only access and verification alongside a live writer: truncated records stay hidden, archived ones are
//! readable, and corruption is reported.

use super::super::archive::ArchiveStorage;
use super::super::archive::test_storage::TestStorage;
use super::super::cursor::CursorStart;
use super::*;
use crate::log::names::{MANIFEST_DIR, segment_name};
use crate::log::test_env::TestEnv;
use crate::log::verify::VerifyReport;
use crate::log::{Damage, LogError};
use std::time::Duration;

const DIR: &str = "aof";

fn config(storage: Option<&Arc<TestStorage>>) -> AofConfig {
    AofConfig {
        segment_bytes: 64 << 10,
        // The tests drive background work manually.
        background_interval: Duration::from_secs(3600),
        preallocate: false,
        archive: storage.map(|storage| ArchiveConfig::new(storage.clone() as Arc<dyn ArchiveStorage>)),
        ..AofConfig::default()
    }
}

fn open(env: &TestEnv, storage: Option<&Arc<TestStorage>>) -> Aof {
    Aof::open(env.env(), DIR, config(storage)).unwrap().0
}

fn reader(env: &TestEnv, storage: Option<&Arc<TestStorage>>) -> AofReader {
    Aof::open_read_only(env.env(), DIR, config(storage)).unwrap()
}

fn fill(aof: &Aof, ids: std::ops::Range<u64>) {
    for id in ids {
        drop(aof.append(format!("{id:01000}").as_bytes()).unwrap());
    }
    aof.flush().unwrap();
    // Write a MARK so that read-only views see every record as durable.
    aof.shared.log.mark().unwrap();
}

/// Reads everything, checks the bytes and returns the IDs.
fn read_ids(reader: &AofReader) -> Vec<u64> {
    let records = reader.cursor(CursorStart::First).unwrap().map(|record| record.unwrap());
    records
        .map(|record| {
            assert_eq!(&record.bytes[..], format!("{:01000}", record.id).as_bytes());
            record.id
        })
        .collect()
}

/// Archives all due segments, and drops their local files where possible.
fn archive(aof: &Aof) -> usize {
    aof.shared.archive_once();
    assert!(aof.background_errors().is_empty(), "{:?}", aof.background_errors());
    let evicted =
        aof.segments().iter().filter(|entry| entry.status == super::super::SegmentStatus::LocalDeleted).count();
    assert!(evicted > 2, "{evicted} segments have left the disk");
    evicted
}

fn locations(report: &VerifyReport) -> Vec<(&Path, u64)> {
    report.faults.iter().map(|Damage { file, offset, .. }| (file.as_path(), *offset)).collect()
}

#[test]
fn reader_hides_truncated_records() {
    let env = TestEnv::default();
    let aof = open(&env, None);
    fill(&aof, 1..301);
    let before = env.operations();
    let reader = reader(&env, None);
    assert_eq!(read_ids(&reader), (1..301).collect::<Vec<_>>());
    assert_eq!(env.operations(), before, "nothing was written");
    let mut cursor = reader.cursor(CursorStart::Id(20)).unwrap();
    assert_eq!(cursor.next_ref().unwrap().unwrap().id, 20);
    for first in [10, 150, 151, 290] {
        assert_eq!(aof.truncate_before(first).unwrap(), first);
        assert_eq!(read_ids(&reader), (first..301).collect::<Vec<_>>());
        let error = reader.read(first - 1).unwrap_err();
        assert_eq!(LogError::of(&error), Some(&LogError::Truncated { id: first - 1, first }));
    }

    // Enough commits that the manifest is rewritten many times.
    for round in 0..3000 {
        aof.pin("a pin with a name that is not short at all, so that the manifest grows", 290 + round % 10).unwrap();
    }

    aof.unpin("a pin with a name that is not short at all, so that the manifest grows").unwrap();
    assert_eq!(aof.truncate_before(295).unwrap(), 295);
    assert_eq!(read_ids(&reader), (295..301).collect::<Vec<_>>());
    aof.close().unwrap();
    let aof = open(&env, None);
    fill(&aof, 301..311);
    aof.truncate_before(299).unwrap();
    assert_eq!(read_ids(&reader), (299..311).collect::<Vec<_>>());
    assert!(reader.verify().unwrap().is_clean());
    aof.close().unwrap();
}

#[test]
fn a_reader_follows_the_writer_into_the_archive() {
    let env = TestEnv::default();
    let storage = Arc::new(TestStorage::default());
    let aof = open(&env, Some(&storage));
    fill(&aof, 1..501);
    let live_reader = reader(&env, Some(&storage));
    let mut cursor = live_reader.cursor(CursorStart::First).unwrap();
    for id in 1..6 {
        assert_eq!(cursor.next_ref().unwrap().unwrap().id, id);
    }

    archive(&aof);
    // The files of the dropped segments are overwritten.
    fill(&aof, 501..901);
    archive(&aof);
    assert_eq!(cursor.map(|record| record.unwrap().id).collect::<Vec<_>>(), (6..901).collect::<Vec<_>>());
    assert_eq!(read_ids(&live_reader), (1..901).collect::<Vec<_>>());
    assert_eq!(read_ids(&reader(&env, Some(&storage))), (1..901).collect::<Vec<_>>());
    assert_eq!(live_reader.read(3).unwrap().id, 3);
    for report in [live_reader.verify().unwrap(), aof.verify().unwrap()] {
        assert!(report.is_clean() && report.records == 900, "{report:?}");
    }

    let without = reader(&env, None);
    let local = read_ids(&without);
    assert!(local[0] > 100 && local.last() == Some(&900), "only local segments are visible");
    aof.truncate_before(450).unwrap();
    archive(&aof);
    assert_eq!(read_ids(&live_reader), (450..901).collect::<Vec<_>>());
    assert_eq!(LogError::of(&live_reader.read(3).unwrap_err()), Some(&LogError::Truncated { id: 3, first: 450 }));
    aof.close().unwrap();
    assert_eq!(read_ids(&live_reader), (450..901).collect::<Vec<_>>());
}

#[test]
fn reader_distinguishes_deleted_objects_from_lost_ones() {
    let env = TestEnv::default();
    let storage = Arc::new(TestStorage::default());
    let aof = open(&env, Some(&storage));
    fill(&aof, 1..501);
    archive(&aof);
    let live_reader = reader(&env, Some(&storage));

    // Both cursors have read a part of the first segment; one then seeks again.
    let mut cursors: Vec<_> = (0..2).map(|_| live_reader.cursor(CursorStart::First).unwrap()).collect();
    for cursor in &mut cursors {
        assert_eq!(cursor.next_ref().unwrap().unwrap().id, 1);
    }

    let read_all = |cursor: &mut super::super::Cursor| loop {
        match cursor.next_ref() {
            Some(Ok(record)) => assert!(record.id < 501),
            Some(Err(error)) => return Some(error),
            None => return None,
        }
    };

    aof.truncate_before(450).unwrap();
    aof.shared.archive_once();
    let entries = aof.segments();
    assert!(entries[0].base_id > 300, "objects are deleted: {entries:?}");
    let error = read_all(&mut cursors[0]).expect("the next segment is gone");
    assert!(matches!(LogError::of(&error), Some(LogError::Truncated { first: 450, .. })), "{error}");
    cursors[1].seek(CursorStart::First);
    assert_eq!(cursors[1].next_ref().unwrap().unwrap().id, 450);

    // Lose an object that the manifest still references.
    let entry = entries.iter().find(|entry| entry.status == super::super::SegmentStatus::LocalDeleted);
    if let Some(entry) = entry {
        storage.change(|objects| {
            objects.remove(&entry.archived_key);
        });
        let error = reader(&env, Some(&storage)).read(entry.base_id.max(450)).unwrap_err();
        assert!(error.is_corruption() && error.to_string().contains(&entry.archived_key), "{error}");
    }
    aof.close().unwrap();
}

#[test]
fn object_and_manifest_corruption_is_reported() {
    let env = TestEnv::default();
    let storage = Arc::new(TestStorage::default());
    let aof = open(&env, Some(&storage));
    fill(&aof, 1..301);
    archive(&aof);
    let reader = reader(&env, Some(&storage));
    let entries = aof.segments();
    let archived: Vec<_> = entries.iter().filter(|entry| !entry.archived_key.is_empty()).collect();

    for entry in [archived[1], archived[archived.len() - 1]] {
        let key = &entry.archived_key;
        for at in [0, 100, 5000, entry.archived_bytes / 2, entry.archived_bytes - 1] {
            storage.change(|objects| objects.get_mut(key).unwrap()[at as usize] ^= 0x10);
            for report in [reader.verify().unwrap(), aof.verify().unwrap()] {
                let locations = locations(&report);
                assert_eq!(locations, [(Path::new(key), at)], "{report:?}");
            }
            storage.change(|objects| objects.get_mut(key).unwrap()[at as usize] ^= 0x10);
        }

        let object = entry.archived_key.clone();
        let mut bytes = Vec::new();
        storage.change(|objects| bytes = objects.remove(&object).unwrap());
        for report in [reader.verify().unwrap(), aof.verify().unwrap()] {
            assert_eq!(locations(&report), [(Path::new(key), 0)], "the object is missing");
        }
        storage.change(|objects| {
            objects.insert(object, bytes);
        });
    }

    aof.close().unwrap();
    let path = &Path::new(DIR).join(MANIFEST_DIR).join(segment_name(1));
    for at in [20, 4096, 4100, 4096 + 70] {
        env.damage(path, |bytes| bytes[at] ^= 0x10);
        let report = reader.verify().unwrap();
        assert_eq!(locations(&report), [(path.as_path(), at as u64)], "{report:?}");
        let opened = Aof::open_read_only(env.env(), DIR, config(Some(&storage))).unwrap_err();
        assert!(opened.is_corruption() && opened.to_string().contains(&path.display().to_string()), "{opened}");
        env.damage(path, |bytes| bytes[at] ^= 0x10);
    }
    assert!(reader.verify().unwrap().is_clean());
}

#[test]
#[cfg(unix)]
#[expect(clippy::disallowed_methods, reason = "the test acts as an operator")]
fn writer_and_view_follow_their_directory_until_it_is_deleted() {
    let root = tempfile::tempdir().unwrap();
    let [dir, aside] = ["log", "aside"].map(|name| root.path().join(name));
    let config = AofConfig { segment_bytes: 8 << 10, preallocate: false, ..AofConfig::default() };
    let (log, _) = Aof::open(Env::current(), &dir, config.clone()).unwrap();
    let view = Aof::open_read_only(Env::current(), &dir, config.clone()).unwrap();

    std::fs::rename(&dir, &aside).unwrap();
    std::fs::create_dir(&dir).unwrap();
    for _ in 0..20 {
        log.append_sync(&[7; 1000]).unwrap();
    }
    log.close().unwrap();
    assert_eq!(view.cursor(CursorStart::First).unwrap().map(Result::unwrap).count(), 20);
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0);

    let (log, _) = Aof::open(Env::current(), &aside, config).unwrap();
    assert_eq!(log.next_id(), 21);
    std::fs::remove_dir_all(&aside).unwrap();
    assert!(log.append_sync(b"lost").unwrap_err().is_deleted());
    assert!(log.close().unwrap_err().is_deleted());
    assert!(!aside.exists());
}
