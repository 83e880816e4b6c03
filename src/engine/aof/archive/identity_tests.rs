//! Tests a swapped archive: nothing is uploaded to it, no local segment is lost, and archiving catches up later.

use super::lifecycle_tests::{DIR, Store, archived, lose_manifest, new, open};
use super::test_storage::TestStorage;
use super::upload::Progress;
use crate::base::Error;
use crate::log::LogError;
use crate::log::names::ARCHIVE;
use crate::log::test_env::TestEnv;
use std::path::Path;
use std::sync::Arc;

fn mounted(id: &str) -> (TestEnv, Arc<TestStorage>) {
    let (env, storage) = new();
    storage.set_identity(id);
    (env, storage)
}

/// Runs the archiver for a while, and returns the errors that it reports.
fn run_archiver(store: &mut Store) -> Vec<Error> {
    let mut reported = Vec::new();
    for _ in 0..100 {
        match store.archiver.step() {
            Ok(Progress::Waits(time)) => store.env.advance(time.as_nanos() as u64),
            Ok(_) => {}
            Err(error) => reported.push(error),
        }
    }
    reported
}

#[test]
fn an_unmounted_archive_is_reported_once_and_not_written() {
    let (env, storage) = mounted("disk");
    let mut store = archived(&env, &storage);
    storage.set_identity("empty mount point");
    let disk = storage.swap(Default::default());
    store.append(20).unwrap();
    store.truncate(11).unwrap();
    let reported = run_archiver(&mut store);
    let causes: Vec<_> = reported.iter().map(LogError::of).collect();
    assert!(!causes.is_empty() && causes.len() <= 2, "expected one error each for puts and deletes: {reported:?}");
    assert!(reported.iter().all(|error| error.to_string().contains("cannot use the test's archive")), "{reported:?}");
    assert_eq!(storage.keys(), [""; 0]);
    assert_eq!(store.local(), [8, 9, 10, 11, 12, 13]);

    // The same holds after a restart.
    drop(store);
    let mut store = open(&env, &storage).unwrap();
    assert!(!run_archiver(&mut store).is_empty());

    // Reopening adds one segment.
    assert_eq!((storage.keys().len(), store.local().len()), (0, 7));
    storage.set_identity("disk");
    storage.swap(disk);
    store.settle_ignoring_errors();
    assert_eq!(store.local().len(), 2);
    assert_eq!(storage.keys(), store.archived_keys());
    assert_eq!(store.ids().unwrap(), Vec::from_iter(11..=62));
}

#[test]
fn the_first_archive_is_recorded_while_still_empty() {
    let (env, storage) = mounted("disk");
    let mut store = open(&env, &storage).unwrap();
    storage.set_identity("empty mount point");
    store.append(22).unwrap();
    assert_eq!(run_archiver(&mut store).len(), 1);
    assert_eq!((storage.keys().len(), store.local().len()), (0, 5));
    // After the user removes the stored ID, this archive is accepted.
    env.forget(&Path::new(DIR).join(ARCHIVE));
    drop(store);
    let mut store = open(&env, &storage).unwrap();
    store.settle().unwrap();
    assert_eq!((storage.keys().len(), store.local().len()), (5, 2));
}

#[test]
fn an_archive_with_the_segments_is_accepted_despite_its_identity() {
    for known in [false, true] {
        // Covers both a moved archive and one from an older release that stored no ID.
        let (env, storage) = if known { mounted("disk") } else { new() };
        let store = archived(&env, &storage);
        drop(store);
        storage.set_identity("another disk");
        let mut store = open(&env, &storage).unwrap();
        store.append(10).unwrap();
        store.settle().unwrap();
        assert_eq!((storage.keys().len(), store.local().len()), (11, 2));
        assert_eq!(env.read(&Path::new(DIR).join(ARCHIVE)), b"another disk\n");
    }

    let (env, storage) = new();
    drop(archived(&env, &storage));
    storage.set_identity("empty mount point");
    storage.swap(Default::default());
    let mut store = open(&env, &storage).unwrap();
    store.append(10).unwrap();
    assert_eq!((run_archiver(&mut store).len(), storage.keys().len()), (1, 0), "unmounted archive with no stored ID");
}

#[test]
fn a_manifest_is_not_rebuilt_from_another_archive() {
    let (env, storage) = mounted("disk");
    drop(archived(&env, &storage));
    lose_manifest(&env);
    storage.set_identity("empty mount point");
    let disk = storage.swap(Default::default());
    let error = open(&env, &storage).err().unwrap();
    assert!(error.to_string().contains("mount its disk"), "{error}");
    storage.set_identity("disk");
    storage.swap(disk);
    assert_eq!(open(&env, &storage).unwrap().ids().unwrap(), Vec::from_iter(1..=42));
}
