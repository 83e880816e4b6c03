//! Tests a store with all features enabled: every corrupted byte is reported, concurrent commits cause no false
//! positives, and encryption, compression, archiving, retention and rebuilding work together.

use super::super::SegmentStatus;
use super::super::archive::ArchiveStorage;
use super::super::archive::test_storage::TestStorage;
use super::super::cursor::CursorStart;
use super::*;
use crate::base::coding::put_u64;
use crate::base::test_scale::sampled;
use crate::log::format::HEADER_BYTES;
use crate::log::names::{MANIFEST_DIR, segment_name};
use crate::log::test_env::TestEnv;
use crate::log::{Damage, KeyRing, LogError};
use std::collections::BTreeSet;
use std::time::Duration;

const DIR: &str = "aof";
const HOUR: u64 = 3_600_000_000;

/// A compression level and an optional key ring.
type Encoding = (Option<i32>, Option<KeyRing>);

fn ring(current: u32) -> KeyRing {
    KeyRing::new(current, (1..=current).map(|id| (id, [id as u8; 32]))).unwrap()
}

fn encodings() -> [Encoding; 4] {
    [(None, None), (Some(3), None), (None, Some(ring(1))), (Some(3), Some(ring(1)))]
}

fn config(storage: &Arc<TestStorage>, segment_bytes: u64, encoding: &Encoding) -> AofConfig {
    let storage = storage.clone() as Arc<dyn ArchiveStorage>;
    AofConfig {
        segment_bytes,
        // The tests drive background work manually.
        background_interval: Duration::from_secs(3600),
        preallocate: false,
        compression_level: encoding.0,
        encryption: encoding.1.clone(),
        archive: Some(ArchiveConfig::new(storage)),
        ..AofConfig::default()
    }
}

fn open(env: &TestEnv, config: &AofConfig) -> Aof {
    Aof::open(env.env(), DIR, config.clone()).unwrap().0
}

/// Returns a slightly compressible record.
fn record(id: u64) -> Vec<u8> {
    let mut record = vec![id as u8; 180 + id as usize % 7];
    for at in 0..90 {
        put_u64(&mut record, crate::base::hash::hash64(b"record", id * 100 + at));
    }
    record
}

fn fill(aof: &Aof, ids: std::ops::Range<u64>) {
    for id in ids {
        drop(aof.append(&record(id)).unwrap());
    }
    aof.flush().unwrap();
    // Write a MARK so that read-only views see every record as durable.
    aof.shared.log.mark().unwrap();
}

fn archive(aof: &Aof) {
    aof.shared.archive_once();
    assert!(aof.background_errors().is_empty(), "{:?}", aof.background_errors());
}

/// Runs retention and archiving until `has_happened` returns true. One round may not be enough, because the background
/// thread seals segments concurrently.
fn run_rounds_until(aof: &Aof, event: &str, has_happened: impl Fn() -> bool) {
    super::archive_tests::eventually(event, || {
        aof.shared.retain_once().unwrap();
        archive(aof);
        has_happened()
    });
}

/// Reads everything. Returns the first ID and the one after the last.
fn read_id_range(cursor: crate::aof::Cursor) -> (u64, u64) {
    let mut ids: Option<(u64, u64)> = None;
    for read in cursor {
        let read = read.unwrap();
        assert!(ids.is_none_or(|(_, next)| next == read.id));
        assert!(read.bytes[..] == record(read.id), "record {}", read.id);
        ids = Some((ids.map_or(read.id, |(first, _)| first), read.id + 1));
    }
    ids.unwrap()
}

/// Picks offsets to corrupt in a `len`-byte file, favoring structure boundaries.
fn sample(len: u64) -> BTreeSet<u64> {
    let around = |at: u64| at.saturating_sub(1)..at + 1;
    let mut sample: BTreeSet<u64> = (0..len).step_by(len as usize / 13 + 1).collect();
    // Fields of headers; a frame; blocks.
    sample.extend((0..128).step_by(19));
    for at in [4, 11, 32, 64, 128, 256, HEADER_BYTES as u64, 4096 + 40, 64 << 10].map(around) {
        sample.extend(at);
    }

    sample.extend((4096..4200).step_by(23));
    // Footer; index, summary, seal and trailer.
    sample.extend((len.saturating_sub(160)..len).step_by(17));
    sample.extend(around(len - 1));
    let all: Vec<u64> = sample.range(..len).copied().collect();
    sampled(0..all.len() as u64, 18).map(|number| all[number as usize]).collect()
}

#[test]
#[ignore = "long: run with --ignored"]
fn each_changed_byte_is_reported_exactly() {
    for (number, encoding) in encodings().into_iter().enumerate() {
        let env = TestEnv::default();
        let storage = Arc::new(TestStorage::default());
        let segment_bytes = if number == 3 { 72 << 10 } else { 8 << 10 };
        let config = config(&storage, segment_bytes, &encoding);
        let aof = open(&env, &config);
        fill(&aof, 1..segment_bytes / 1000 * 3);
        archive(&aof);
        let reader = Aof::open_read_only(env.env(), DIR, config.clone()).unwrap();
        let assert_reported = |what: &str, at: u64, file: &Path| {
            let result = match at % 3 {
                0 => aof.verify(),
                1 => reader.verify(),
                _ => Aof::verify_read_only(env.env(), DIR, &config),
            };
            let faults = result.unwrap().faults;
            let locations: Vec<_> =
                faults.iter().map(|Damage { file, offset, .. }| (file.as_path(), *offset)).collect();
            assert_eq!(locations, [(file, at)], "encoding {number}, {what}: {faults:?}");
        };

        for segment in aof.shared.log.segments() {
            // No frame records the last mark as durable, so a change of its last byte counts as a torn write.
            let end = segment.end_lsn.unwrap_or(Lsn(aof.shared.log.written().0 - 1));
            for at in sample(HEADER_BYTES as u64 + end.0 - segment.base_lsn.0) {
                env.damage(&segment.path, |bytes| bytes[at as usize] ^= 0x41);
                assert_reported("segment", at, &segment.path);
                env.damage(&segment.path, |bytes| bytes[at as usize] ^= 0x41);
            }
        }

        let path = Path::new(DIR).join(MANIFEST_DIR).join(segment_name(1));
        let end = env.read(&path).iter().rposition(|byte| *byte != 0).unwrap();
        for at in sample(end as u64) {
            env.damage(&path, |bytes| bytes[at as usize] ^= 0x80);
            assert_reported("manifest", at, &path);
            env.damage(&path, |bytes| bytes[at as usize] ^= 0x80);
        }

        let keys = storage.keys();
        assert!(keys.len() > 1);
        for key in [&keys[0], &keys[keys.len() - 1]] {
            let mut len = 0;
            storage.change(|objects| len = objects[key].len() as u64);
            for at in sample(len) {
                storage.change(|objects| objects.get_mut(key).unwrap()[at as usize] ^= 1);
                assert_reported("object", at, Path::new(key));
                storage.change(|objects| objects.get_mut(key).unwrap()[at as usize] ^= 1);
            }
        }

        let clean = aof.verify().unwrap();
        assert!(clean.is_clean() && clean.objects == keys.len() as u64, "{clean:?}");
        assert_eq!((reader.verify().unwrap().records, clean.records), (clean.records, aof.next_id() - 1));
        aof.close().unwrap();
    }
}

#[test]
fn all_corruption_of_an_object_is_reported() {
    let env = TestEnv::default();
    let storage = Arc::new(TestStorage::default());
    let config = config(&storage, 200 << 10, &encodings()[3]);
    let aof = open(&env, &config);
    fill(&aof, 1..600);
    archive(&aof);
    let key = storage.keys().remove(0);
    let mut len = 0;

    // Header, a block, another block, summary, trailer.
    let offsets = |len: usize| [20, 500, 120_000, len - 64 - 16 - 3, len - 5];
    storage.change(|objects| {
        let object = objects.get_mut(&key).unwrap();
        len = object.len();
        for at in offsets(len) {
            object[at] ^= 0x22;
        }
    });

    let faults = aof.verify().unwrap().faults;
    let locations: Vec<_> =
        faults.iter().map(|Damage { file, offset, .. }| (file.to_str().unwrap(), *offset)).collect();
    assert_eq!(locations, offsets(len).map(|at| (key.as_str(), at as u64)), "{faults:?}");
    storage.change(|objects| objects.get_mut(&key).unwrap().truncate(len - 100));
    let faults = aof.verify().unwrap().faults;
    assert!(faults.len() == 1 && faults[0].offset == len as u64 - 100, "{faults:?}");
    aof.close().unwrap();
}

#[test]
fn verify_reports_nothing_during_concurrent_commits_and_appends() {
    let env = TestEnv::default();
    let storage = Arc::new(TestStorage::default());
    let config = config(&storage, 16 << 10, &encodings()[3]);
    let aof = open(&env, &config);
    fill(&aof, 1..100);
    let reader = Aof::open_read_only(env.env(), DIR, config).unwrap();
    let writer = aof.clone();
    let done = Arc::new(AtomicBool::new(false));
    let is_done = done.clone();
    let thread = env.clone().spawn("writer", move || {
        let name = "n".repeat(256);
        for id in 100..100 + crate::base::test_scale::scaled(200, 1500) {
            writer.pin(&name, id - 50).unwrap();
            drop(writer.append(&record(id)).unwrap());
            if id % 20 == 0 {
                writer.flush().unwrap();
                writer.truncate_before(id - 60).unwrap();
                writer.shared.archive_once();
            }
        }
        is_done.store(true, Ordering::Release);
    });

    let mut checks = 0;
    while !done.load(Ordering::Acquire) || checks < 3 {
        let report = aof.verify().unwrap();
        assert!(report.is_clean() && report.objects < 100, "{report:?}");
        let report = reader.verify().unwrap();
        assert!(report.is_clean(), "{report:?}");
        checks += 1;
    }

    assert!(thread.unwrap().join());
    assert!(aof.background_errors().is_empty(), "{:?}", aof.background_errors());
    aof.close().unwrap();
}

#[test]
#[ignore = "long: run with --ignored"]
fn all_features_work_together() {
    for encoding in encodings() {
        let env = TestEnv::default();
        let storage = Arc::new(TestStorage::default());
        let config = AofConfig {
            retention: Retention { age: Some(Duration::from_secs(3600)), bytes: None },
            ..config(&storage, 16 << 10, &encoding)
        };
        env.set_wall(100 * HOUR);
        let aof = open(&env, &config);
        fill(&aof, 1..200);
        run_rounds_until(&aof, "the first upload", || !storage.keys().is_empty());
        let before = storage.keys();
        env.advance(2 * HOUR * 1000);
        env.set_wall(102 * HOUR);
        fill(&aof, 200..400);
        run_rounds_until(&aof, "object expiry", || aof.first_id() >= 150 && !storage.keys().contains(&before[0]));

        // The segment that holds both expired and live records is retained.
        let first = aof.first_id();
        assert!(first < 200, "{first}");
        assert_eq!(read_id_range(aof.cursor(CursorStart::First).unwrap()), (first, 400));
        assert_eq!(
            LogError::of(&aof.read(first - 1).unwrap_err()),
            Some(&LogError::Truncated { id: first - 1, first })
        );
        aof.close().unwrap();

        // Rotate the key.
        let config = AofConfig { encryption: encoding.1.as_ref().map(|_| ring(2)), ..config };
        let aof = open(&env, &config);
        aof.seal().unwrap();
        fill(&aof, 400..600);
        let is_archived = |entry: &&SegmentEntry| entry.status == SegmentStatus::LocalDeleted;
        run_rounds_until(&aof, "segments leave the disk", || aof.segments().iter().filter(is_archived).count() > 10);
        assert_eq!(read_id_range(aof.cursor(CursorStart::First).unwrap()), (first, 600));
        let entries = aof.segments();
        let archived = entries.iter().filter(is_archived).count() as u64;
        aof.close().unwrap();
        for path in env.files().iter().filter(|path| path.starts_with(Path::new(DIR).join(MANIFEST_DIR))) {
            env.forget(path);
        }

        let (aof, report) = Aof::open(env.env(), DIR, config.clone()).unwrap();
        assert!(report.archive.rebuilt);
        let rebuilt_entries = aof.segments();
        for entry in entries.iter().filter(|entry| entry.status == SegmentStatus::LocalDeleted) {
            assert_eq!(
                rebuilt_entries.iter().find(|other| other.number == entry.number),
                Some(entry),
                "both checksums and all"
            );
        }

        // The manifest had the exact first ID, so without it the log begins with the whole segment.
        let first = rebuilt_entries[0].base_id;
        assert_eq!(read_id_range(aof.cursor(CursorStart::First).unwrap()), (first, 600));
        let checks = [aof.verify(), Aof::verify_read_only(env.env(), DIR, &config)];
        for report in checks.map(|report| report.unwrap()) {
            assert!(report.is_clean() && report.records == 600 - first && report.objects >= archived, "{report:?}");
        }

        let reader = Aof::open_read_only(env.env(), DIR, config.clone()).unwrap();
        assert_eq!(read_id_range(reader.cursor(CursorStart::First).unwrap()), (first, 600));
        aof.close().unwrap();
        if encoding.1.is_some() {
            let without = AofConfig { encryption: Some(KeyRing::new(2, [(2, [2; 32])]).unwrap()), ..config };
            let aof = open(&env, &without);
            assert_eq!(aof.read(599).unwrap().bytes[..], record(599)[..]);
            let error = aof.read(first).unwrap_err().to_string();
            assert!(error.contains("is not among the given keys"), "{error}");
            assert!(aof.verify().unwrap_err().to_string().contains("is not among the given keys"));
            aof.close().unwrap();
        }
    }
}

#[test]
fn archive_scan_bounds_requests_and_memory() {
    let env = TestEnv::default();
    let storage = Arc::new(TestStorage::default());
    let mut config = config(&storage, 2 << 20, &encodings()[0]);
    let aof = open(&env, &config);
    fill(&aof, 1..8001);
    archive(&aof);
    let local = |entry: &SegmentEntry| entry.status != SegmentStatus::LocalDeleted;
    let remote = aof.segments().iter().filter(|entry| !local(entry)).count() as u64;
    assert!(remote >= 2, "{remote}");
    aof.close().unwrap();
    let blocks = remote * 32;

    for (cache_bytes, requests_max) in [(64 << 20, 12), (1 << 20, 14), (256 << 10, 24)] {
        let defaults = ArchiveConfig::new(storage.clone() as Arc<dyn ArchiveStorage>);
        config.archive = Some(ArchiveConfig { cache_bytes, ..defaults });
        let aof = open(&env, &config);
        let before = storage.reads();
        assert_eq!(read_id_range(aof.cursor(CursorStart::First).unwrap()), (1, 8001));
        let requests = storage.reads() - before;
        assert!(
            requests <= remote * requests_max && requests < blocks,
            "{requests} requests for {blocks} blocks, {cache_bytes}"
        );
        assert!(aof.shared.archive.cache_stats().bytes <= cache_bytes as u64);
        if cache_bytes == 64 << 20 {
            let before = storage.reads();
            assert_eq!(read_id_range(aof.cursor(CursorStart::First).unwrap()), (1, 8001));
            assert!(storage.reads() - before <= remote * 2, "a second scan reads only metadata");
        }

        // Reading one record of many needs the object's metadata and one block.
        let before = storage.reads();
        assert_eq!(aof.read(1000).unwrap().id, 1000);
        assert!(storage.reads() - before <= 4);
        aof.close().unwrap();
    }
}

#[test]
fn records_lost_to_a_failed_sync_are_a_torn_tail_not_corruption() {
    let env = TestEnv::default();
    let aof = open(&env, &config(&Arc::default(), 64 << 10, &(None, None)));
    fill(&aof, 1..5);
    drop(aof.append(&record(5)).unwrap());
    aof.shared.log.write_out().unwrap();
    env.fail_sync_in(0);
    aof.flush().unwrap_err();

    // Simulate the kernel evicting the unsynced page.
    let lost = HEADER_BYTES + aof.durable().0 as usize;
    env.damage(&Path::new(DIR).join(segment_name(1)), |bytes| bytes[lost..].fill(0));
    let report = aof.verify().unwrap();
    assert_eq!((report.faults, report.records), (vec![], 4));
    assert!(report.torn_bytes > 800, "{}", report.torn_bytes);
}
