//! The log over S3: segments are archived, leave the disk and are read back transparently.
#![allow(clippy::disallowed_methods, reason = "tests use the real OS")]

use aidb::aof::SegmentStatus;
use aidb::aof::archive::ArchiveStorage;
use aidb::aof::{Aof, AofConfig, ArchiveConfig, CursorStart};
use aidb::aof::{KeyRing, LogError};
use aidb::env::Env;
use aidb::{ErrorKind, Result};
use aidb_s3_tests::proxy::Action;
use aidb_s3_tests::target::{Target, noise};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The prefix of every record, to search for in objects.
const PLAIN: &[u8] = b"plain text of a record ";

/// A directory for a log, and the server with its archive.
struct Fixture {
    target: Target,
    dir: TempDir,
    compression: Option<i32>,
    keys: Option<KeyRing>,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture { target: Target::start(), dir: tempfile::tempdir().unwrap(), compression: None, keys: None }
    }

    fn config(&self) -> AofConfig {
        let storage: Arc<dyn ArchiveStorage> = Arc::new(self.target.storage());
        let archive = ArchiveConfig { local_segments: 0, cache_bytes: 1 << 20, ..ArchiveConfig::new(storage) };
        AofConfig {
            segment_bytes: 128 << 10,
            compression_level: self.compression,
            encryption: self.keys.clone(),
            archive: Some(archive),
            background_interval: Duration::from_millis(10),
            ..AofConfig::default()
        }
    }

    fn try_open(&self) -> Result<Aof> {
        Aof::open(Env::current(), self.dir.path(), self.config()).map(|(aof, _)| aof)
    }

    fn open(&self) -> Aof {
        self.try_open().unwrap()
    }

    /// Returns the objects of the log.
    fn objects(&self) -> Vec<String> {
        self.target.storage().list("").unwrap().into_iter().map(|object| object.key).collect()
    }
}

fn record(id: u64) -> Vec<u8> {
    let mut record = PLAIN.to_vec();
    record.extend_from_slice(&noise(id, id as usize * 37 % 2000));
    record
}

/// Appends records up to the id `end`, exclusive.
fn fill(aof: &Aof, end: u64) {
    for id in aof.next_id()..end {
        assert_eq!(aof.append(&record(id)).unwrap().ids(), id..id + 1);
    }
    aof.flush().unwrap();
}

/// Waits until `done`, for at most a minute.
fn wait_until(what: &str, done: impl Fn() -> bool) {
    let begun = Instant::now();
    while !done() {
        assert!(begun.elapsed() < Duration::from_secs(60), "{what}: not within a minute");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Seals the log and waits until only the active segment is on the disk.
fn archive_all(aof: &Aof) {
    aof.seal().unwrap();
    wait_until("archived", || {
        let kept = |status: SegmentStatus| matches!(status, SegmentStatus::Active | SegmentStatus::LocalDeleted);
        aof.segments().iter().all(|entry| kept(entry.status))
    });
}

fn count(aof: &Aof, status: SegmentStatus) -> usize {
    aof.segments().iter().filter(|entry| entry.status == status).count()
}

/// Reads the log from `from` to its end.
fn check_from(aof: &Aof, from: CursorStart, first: u64) {
    let mut expected = first;
    for found in aof.cursor(from).unwrap() {
        let found = found.unwrap();
        assert_eq!(found.id, expected);
        assert_eq!(found.bytes, record(expected));
        expected += 1;
    }
    assert_eq!(expected, aof.next_id());
}

fn check_all(aof: &Aof) {
    check_from(aof, CursorStart::First, 1);
    let end = aof.next_id();
    for id in [1, 2, end / 3, end / 2, end - 1] {
        assert_eq!(aof.read(id).unwrap().bytes, record(id));
        check_from(aof, CursorStart::Id(id), id);
    }
    check_from(aof, CursorStart::TailMinus(5), end - 5);
    let middle = aof.read(end / 2).unwrap();
    check_from(aof, CursorStart::Lsn(middle.lsn), middle.id);
}

fn segment_files(dir: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.is_file() && path.metadata().unwrap().len() > 4096).collect()
}

fn lifecycle(fixture: &Fixture) {
    let aof = fixture.open();
    fill(&aof, 1_000);
    archive_all(&aof);
    let archived = count(&aof, SegmentStatus::LocalDeleted);
    assert!(archived >= 4, "{archived} segments of a megabyte");
    assert!(segment_files(fixture.dir.path()).len() < archived, "archived segments are still on disk");
    assert_eq!(fixture.objects().len(), archived);
    check_all(&aof);
    fill(&aof, 1_500);
    check_all(&aof);
    aof.close().unwrap();

    let aof = fixture.open();
    assert_eq!(aof.next_id(), 1_500);
    check_all(&aof);
    archive_all(&aof);
    assert!(count(&aof, SegmentStatus::LocalDeleted) > archived);
    check_all(&aof);
    aof.close().unwrap();

    std::fs::remove_dir_all(fixture.dir.path().join("manifest")).unwrap();
    let aof = fixture.open();
    assert_eq!(aof.next_id(), 1_500);
    check_all(&aof);
    fill(&aof, 2_000);
    archive_all(&aof);
    check_all(&aof);
    aof.close().unwrap();
}

#[test]
fn archived_segments_are_read_back() {
    lifecycle(&Fixture::new());
}

#[test]
fn compressed_segments_are_read_back() {
    lifecycle(&Fixture { compression: Some(3), ..Fixture::new() });
}

#[test]
fn encrypted_segments_are_read_back() {
    lifecycle(&Fixture { keys: Some(KeyRing::new(1, [(1, [7; 32])]).unwrap()), ..Fixture::new() });
}

#[test]
fn compressed_and_encrypted_segments_are_read_back_and_leak_no_plaintext() {
    let keys = KeyRing::new(1, [(1, [7; 32])]).unwrap();
    let mut fixture = Fixture { compression: Some(3), keys: Some(keys), ..Fixture::new() };
    lifecycle(&fixture);
    let storage = fixture.target.storage();
    for key in fixture.objects() {
        let bytes = storage.head(&key).unwrap().unwrap();
        let object = storage.read(&key, 0..bytes).unwrap();
        assert!(!object.windows(PLAIN.len()).any(|window| window == PLAIN), "{key}");
    }
    // New segments use another key; reads still need the old one.
    fixture.keys = Some(KeyRing::new(2, [(1, [7; 32]), (2, [8; 32])]).unwrap());
    let aof = fixture.open();
    fill(&aof, 2_500);
    archive_all(&aof);
    check_all(&aof);
    aof.close().unwrap();
    fixture.keys = Some(KeyRing::new(2, [(2, [8; 32])]).unwrap());
    let refused = fixture.try_open().and_then(|aof| aof.read(1).map(|_| ()));
    assert_eq!(refused.unwrap_err().kind(), &ErrorKind::Key);
}

#[test]
fn network_faults_delay_archiving_but_lose_no_data() {
    let fixture = Fixture::new();
    let aof = fixture.open();
    let proxy = &fixture.target.proxy;
    proxy.plant("PUT", "", 3, Action::DoThenDrop);
    proxy.plant("PUT", "", 2, Action::Answer(409, "ConditionalRequestConflict"));
    proxy.plant("PUT", "", 2, Action::DoThenAnswer(500, "InternalError"));
    proxy.plant("HEAD", "", 3, Action::Answer(503, "SlowDown"));
    proxy.plant("GET", "", 2, Action::CutBody(70_000));
    proxy.plant("GET", "", 2, Action::Drop);
    fill(&aof, 1_000);
    archive_all(&aof);
    check_all(&aof);
    aof.close().unwrap();
    let aof = fixture.open();
    check_all(&aof);
    wait_until("collected", || fixture.objects().len() == count(&aof, SegmentStatus::LocalDeleted));
    aof.close().unwrap();
}

#[test]
fn an_archive_outage_is_reported_and_appends_continue() {
    let fixture = Fixture::new();
    let aof = fixture.open();
    fixture.target.proxy.plant("PUT", "", usize::MAX, Action::Answer(403, "AccessDenied"));
    for id in 1..300 {
        let _ = aof.append(&record(id)).unwrap();
    }
    aof.seal().unwrap();
    wait_until("reported", || !aof.background_errors().is_empty());
    let errors = aof.background_errors();
    assert!(errors.len() == 1 && errors[0].kind() == &ErrorKind::Remote, "once: {errors:?}");
    for id in 300..1_000 {
        let _ = aof.append(&record(id)).unwrap();
    }
    fixture.target.proxy.heal();
    wait_until("archived", || count(&aof, SegmentStatus::LocalDeleted) > 0);
    // Cursors return only durable records.
    aof.flush().unwrap();
    check_all(&aof);
    aof.close().unwrap();
}

#[test]
fn a_missing_object_is_named() {
    let fixture = Fixture::new();
    let aof = fixture.open();
    fill(&aof, 1_000);
    archive_all(&aof);
    aof.close().unwrap();
    let key = fixture.objects().remove(1);
    fixture.target.storage().delete(&key).unwrap();
    let said = match fixture.try_open() {
        Err(error) => error.to_string(),
        Ok(aof) => {
            let error = aof.cursor(CursorStart::First).unwrap().find_map(Result::err).expect("a segment is missing");
            assert!(matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Corruption { .. }), "{error:?}");
            error.to_string()
        }
    };
    assert!(said.contains(&key), "{said}");
}

#[test]
fn truncation_reaches_the_archive() {
    let fixture = Fixture::new();
    let aof = fixture.open();
    fill(&aof, 1_000);
    archive_all(&aof);
    let before = fixture.objects().len();
    aof.truncate_before(700).unwrap();
    wait_until("deleted", || fixture.objects().len() < before - 1);
    check_from(&aof, CursorStart::First, 700);
    let gone = aof.read(1).unwrap_err();
    assert!(matches!(LogError::of(&gone), Some(LogError::Truncated { .. })), "{gone}");
    aof.close().unwrap();
    let aof = fixture.open();
    check_from(&aof, CursorStart::First, 700);
}
