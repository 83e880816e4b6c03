//! Tests the sharing of pieces (file chunks), corruption, concurrent writers, and a crash at every write.

use super::*;
use crate::command::store::Store;
use crate::command::{Context, Databases, EngineStore, MemoryStore, Plan, dump, find_command};
use crate::resp::{Encoder, Protocol};
use aidb_engine::aof::archive::{ObjectSource, PutOutcome};
use aidb_engine::log::test_env::TestEnv;
use aidb_engine::lsm::{DB, Options};
use aidb_env::{OpenMode, read_file};
use std::cell::Cell;
use std::sync::atomic::{AtomicI64, Ordering};

const NOW: Context = Context { now_ms: 1_000, seed: 7 };

/// A server's databases and backup repository.
struct TestServer {
    databases: Databases,
    engine: Option<DB>,
    repository: Repository,
    scratch: PathBuf,
}

impl TestServer {
    fn open(dir: &Path, is_on_disk: bool, keys: Option<KeyRing>) -> TestServer {
        let options = Options { encryption: keys.clone(), ..Options::default() };
        let engine = is_on_disk.then(|| DB::open_in(Env::current(), dir.join("data"), options).unwrap());
        let store: Arc<dyn Store> = match engine.clone() {
            Some(engine) => Arc::new(EngineStore::new(engine)),
            None => Arc::new(MemoryStore::new()),
        };
        let repository = Repository::open(Env::current(), dir.join("backups").to_str().unwrap(), keys).unwrap();
        TestServer { databases: Databases::open(store, 2).unwrap(), engine, repository, scratch: dir.join("scratch") }
    }

    fn source(&self) -> BackupSource<'_> {
        let snapshots = vec![self.databases.freeze(0).unwrap()];
        let users = b"user bookkeeper\n".to_vec();
        BackupSource { origin: 7, now_ms: 5, snapshots, engine: self.engine.as_ref(), remote: Vec::new(), users }
    }

    fn back_up(&self, request: &str) -> Result<BackupManifest> {
        run_command(&self.databases, request);
        self.repository.create(self.source(), BackupContext::default()).map(|created| created.manifest)
    }

    /// Starts a backup and cancels it after the first piece.
    fn interrupt(&self) {
        let repository = self.repository.clone();
        let before = self.repository.pieces().unwrap();
        let has_written = move || repository.pieces().unwrap().keys().any(|id| !before.contains_key(id));
        self.repository.create(self.source(), checking(has_written)).unwrap_err();
    }

    /// Creates an on-disk server with key `k` in a fully compacted table, which will not be rewritten.
    fn with_table(dir: &Path) -> TestServer {
        let server = TestServer::open(dir, true, None);
        run_command(&server.databases, "set k v");
        server.engine.as_ref().unwrap().force_compaction().unwrap();
        server
    }

    fn backup_health(&self) -> Vec<(u64, bool)> {
        self.repository.catalog().unwrap().iter().map(|backup| (backup.number, backup.is_sound)).collect()
    }

    /// Restores a backup and returns the value of `k`.
    fn restored_value(&self, number: u64) -> Result<String> {
        let groups = [Databases::open(Arc::new(MemoryStore::new()), 2)?];
        self.repository.backup(Some(number))?.load(&groups, NOW, &self.scratch, &mut |_, _| ())?;
        Ok(run_command(&groups[0], "get k"))
    }
}

/// Runs `request` against database 1 and returns the last line of the reply.
fn run_command(databases: &Databases, request: &str) -> String {
    let words: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
    let (run, spec) = find_command(&words).unwrap();
    let mut plan = Plan::new();
    let mut out = Encoder::new(Protocol::Resp2);
    plan.add(spec, &words);
    let mut batch = databases.begin(&mut plan, NOW);
    let _ = batch.execute(1, run, spec, &words, &mut out);
    batch.commit().unwrap();
    String::from_utf8_lossy(out.bytes()).lines().last().unwrap().to_owned()
}

fn flip_a_bit(path: &Path) {
    let flipped = read_file(Env::current().disk(), path).unwrap()[20] ^ 1;
    Env::current().disk().open(path, OpenMode::ReadWrite).unwrap().write_at(&[flipped], 20).unwrap();
}

fn checking(is_cancelled: impl Fn() -> bool + 'static) -> BackupContext {
    BackupContext { is_cancelled: Some(Box::new(is_cancelled)), ..BackupContext::default() }
}

#[test]
fn backup_excludes_writes_after_its_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let server = TestServer::open(dir.path(), true, None);
    run_command(&server.databases, "set k then");
    let source = server.source();
    run_command(&server.databases, "flushall");
    run_command(&server.databases, "set k now");
    server.engine.as_ref().unwrap().force_compaction().unwrap();
    server.repository.create(source, BackupContext::default()).unwrap();
    assert_eq!(server.restored_value(1).unwrap(), "then");
}

#[test]
fn shared_pieces_survive_purge_and_corruption_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let server = TestServer::with_table(dir.path());
    let first = server.back_up("get k").unwrap();
    let second = server.back_up("get k").unwrap();
    assert!(second.new_bytes() < first.new_bytes());
    assert_eq!(server.repository.purge(1, Some(7)).unwrap(), 1);
    assert_eq!(server.repository.pieces().unwrap().len(), second.pieces().count());
    assert_eq!(server.restored_value(2).unwrap(), "v");

    let table = &second.files[0].0;
    let piece = server.repository.path(&second.files[0].1[0].id.key());
    flip_a_bit(&piece);
    assert!(server.restored_value(2).unwrap_err().to_string().contains(piece.to_str().unwrap()));
    Env::current().disk().remove(&piece).unwrap();
    assert_eq!(server.restored_value(server.back_up("get k").unwrap().number).unwrap(), "v");
    flip_a_bit(&dir.path().join("data").join(table));
    assert!(server.repository.create(server.source(), BackupContext::default()).unwrap_err().is_corruption());
}

#[test]
fn a_corrupt_manifest_keeps_its_pieces_without_blocking_purges() {
    let dir = tempfile::tempdir().unwrap();
    let server = TestServer::open(dir.path(), false, None);
    for number in 1..=3 {
        server.back_up(&format!("set k {number}")).unwrap();
    }

    let manifest_path = server.repository.path(&manifest_key(1));
    flip_a_bit(&manifest_path);
    assert_eq!(server.repository.purge(1, Some(7)).unwrap(), 1);
    flip_a_bit(&manifest_path);
    assert_eq!([1, 3].map(|number| server.restored_value(number).unwrap()), ["1", "3"]);
    flip_a_bit(&manifest_path);
    assert_eq!(server.repository.purge(1, None).unwrap(), 1);
    assert_eq!(server.repository.storage.list("").unwrap().len(), 2);
}

#[test]
fn encrypted_backup_has_no_plaintext_and_requires_key() {
    for is_on_disk in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let mut server = TestServer::open(dir.path(), is_on_disk, KeyRing::new(1, [(1, [7; 32])]).ok());
        server.back_up("set k bookkeeper").unwrap();
        for object in server.repository.storage.list("").unwrap() {
            let bytes = server.repository.storage.read(&object.key, 0..object.bytes).unwrap();
            assert!(!String::from_utf8_lossy(&bytes).contains("bookkeeper"), "{}", object.key);
        }
        assert_eq!(server.restored_value(1).unwrap(), "bookkeeper");
        assert_eq!(server.repository.backup(None).unwrap().users, b"user bookkeeper\n");
        server.repository.keys = None;
        assert_eq!(*server.restored_value(1).unwrap_err().kind(), ErrorKind::Key);
    }
}

#[test]
fn a_superseded_backup_fails_and_the_next_one_removes_its_leftovers() {
    for step in 0..4 {
        let dir = tempfile::tempdir().unwrap();
        let [slow, fast] = [true, false].map(|is_on_disk| TestServer::open(dir.path(), is_on_disk, None));
        run_command(&slow.databases, "set k slow");
        let steps = Cell::new(0);
        let overtake = move || {
            if steps.replace(steps.get() + 1) == step {
                fast.back_up("set k fast").and_then(|_| fast.repository.purge(1, Some(7))).unwrap();
            }
            false
        };
        assert_eq!(*slow.repository.create(slow.source(), checking(overtake)).unwrap_err().kind(), ErrorKind::Conflict);
        let restored_value =
            slow.repository.numbers().unwrap().into_iter().map(|number| slow.restored_value(number).unwrap());
        assert_eq!(restored_value.collect::<Vec<_>>(), ["fast"]);
        let next = slow.back_up("get k").unwrap();
        slow.repository.purge(1, Some(7)).unwrap();
        assert_eq!(slow.repository.storage.list("").unwrap().len(), next.pieces().count() + 1);
    }
}

/// Simulates a writer crash after `steps` steps. Each mutation has one step before it is applied and one before it
/// returns.
#[derive(Debug)]
struct FaultyStorage {
    storage: Arc<dyn ArchiveStorage>,
    steps: AtomicI64,
    /// Deletes are denied for keys with this prefix.
    locked_prefix: Option<&'static str>,
}

impl FaultyStorage {
    fn mutate<R>(&self, mutate: impl FnOnce() -> Result<R>) -> Result<R> {
        let step = || if self.steps.fetch_sub(1, Ordering::Relaxed) > 0 { Ok(()) } else { Err(Error::closed()) };
        step().and_then(|()| mutate()).and_then(|result| step().map(|()| result))
    }
}

impl ArchiveStorage for FaultyStorage {
    fn put_new(&self, key: &str, source: &dyn ObjectSource) -> Result<PutOutcome> {
        self.mutate(|| self.storage.put_new(key, source))
    }

    fn delete(&self, key: &str) -> Result<()> {
        if self.locked_prefix.is_some_and(|prefix| key.starts_with(prefix)) {
            return Err(Error::read_only());
        }
        self.mutate(|| self.storage.delete(key))
    }

    fn head(&self, key: &str) -> Result<Option<u64>> {
        self.storage.head(key)
    }

    fn read(&self, key: &str, range: std::ops::Range<u64>) -> Result<Vec<u8>> {
        self.storage.read(key, range)
    }

    fn list(&self, prefix: &str) -> Result<Vec<ObjectInfo>> {
        self.storage.list(prefix)
    }
}

#[test]
fn backups_stay_intact_after_crash_at_any_write() {
    for operation in 0_i64.. {
        let dir = tempfile::tempdir().unwrap();
        let mut server = TestServer::open(dir.path(), false, None);
        server.back_up("set k 1").unwrap();
        server.repository.storage = Arc::new(FaultyStorage {
            storage: server.repository.storage,
            steps: operation.into(),
            locked_prefix: None,
        });
        let is_created = server.back_up("set k 2").is_ok();
        let is_purged = is_created && server.repository.purge(1, Some(7)).is_ok();
        let server = TestServer::open(dir.path(), false, None);
        let numbers = server.repository.numbers().unwrap();
        assert!(numbers.contains(if is_created { &2 } else { &1 }), "at {operation}");
        for number in numbers {
            assert_eq!(server.restored_value(number).unwrap(), number.to_string());
        }

        server.back_up("set k 3").and_then(|_| server.repository.purge(1, Some(7))).unwrap();
        assert_eq!(server.repository.storage.list("").unwrap().len(), 2, "at {operation}");
        if is_purged {
            return assert!(operation > 5);
        }
    }
}

#[test]
fn manifest_rejects_path_traversal() {
    for (name, is_valid) in [("000007.sst", true), ("../x", false), ("/x", false), ("..", false), ("", false)] {
        let manifest =
            BackupManifest { databases: 1, files: vec![(name.to_owned(), Vec::new())], ..Default::default() };
        assert_eq!(BackupManifest::decode(&manifest.encode(), 0).is_ok(), is_valid, "{name}");
    }
}

#[test]
fn reuploading_a_corrupt_piece_repairs_earlier_backups() {
    let dir = tempfile::tempdir().unwrap();
    let server = TestServer::with_table(dir.path());
    flip_a_bit(&server.repository.path(&server.back_up("get k").unwrap().files[0].1[0].id.key()));
    let damaged_pieces = || server.repository.create(server.source(), BackupContext::default()).unwrap().damaged_pieces;
    assert_eq!([damaged_pieces(), damaged_pieces()], [1, 0]);
    assert_eq!([1, 2, 3].map(|number| server.restored_value(number).unwrap()), ["v"; 3]);
    assert_eq!(server.backup_health(), [(1, true), (2, true), (3, true)]);
    server.repository.purge(1, None).unwrap();
    assert_eq!(server.repository.storage.list(format::DAMAGED).unwrap(), []);
}

#[test]
fn a_backup_is_listed_as_corrupt_until_it_verifies() {
    let dir = tempfile::tempdir().unwrap();
    let server = TestServer::open(dir.path(), false, None);
    let [_, second, _] = [1, 2, 3].map(|value| server.back_up(&format!("set k {value}")).unwrap());
    let piece = server.repository.path(&second.dump[0].id.key());
    flip_a_bit(&piece);
    server.back_up("set k 4").and_then(|_| server.repository.purge(3, Some(7))).unwrap();
    assert_eq!(server.backup_health(), [(1, true), (2, false), (3, true), (4, true)]);
    for is_sound in [true, false] {
        flip_a_bit(&piece);
        let verified = server.repository.backup(Some(2)).unwrap().verify(&server.scratch, &mut |_, _| ());
        assert_eq!((verified.is_ok(), server.backup_health()[1].1), (is_sound, is_sound));
    }
}

#[test]
fn an_attempt_reuses_only_intact_claimed_pieces() {
    for (is_corrupt, is_claimed) in [(false, true), (true, true), (false, false)] {
        let dir = tempfile::tempdir().unwrap();
        let server = TestServer::with_table(dir.path());
        server.interrupt();
        let (first, _) = server.repository.pieces().unwrap().pop_first().unwrap();
        if is_corrupt {
            flip_a_bit(&server.repository.path(&first.key()));
        }
        if !is_claimed {
            server.repository.storage.delete(&first.claim().unwrap().key()).unwrap();
        }

        let next = server.back_up("get k").unwrap();
        assert_eq!(next.files[0].1[0].id == first, is_claimed && !is_corrupt);
        assert_eq!(server.repository.pieces().unwrap().len(), next.pieces().count());
        assert_eq!(server.restored_value(next.number).unwrap(), "v");
    }
}

#[test]
fn denied_deletes_leave_backups_intact() {
    for locked_prefix in ["", MANIFESTS, "manifests/000002"] {
        let dir = tempfile::tempdir().unwrap();
        let mut server = TestServer::with_table(dir.path());
        server.repository.storage = Arc::new(FaultyStorage {
            storage: server.repository.storage,
            steps: i64::MAX.into(),
            locked_prefix: Some(locked_prefix),
        });
        server.interrupt();
        for number in 2..=4 {
            assert_eq!(server.back_up(&format!("set k {number}")).unwrap().number, number);
        }

        server.repository.purge(1, Some(7)).unwrap_err();
        let numbers = server.repository.numbers().unwrap();
        assert_eq!(numbers.contains(&3), !locked_prefix.ends_with('2'));
        for number in numbers {
            assert_eq!(server.restored_value(number).unwrap(), number.to_string());
        }
    }
}

#[test]
fn backup_fails_if_target_is_unmounted_midway() {
    for is_on_disk in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let server = TestServer::open(dir.path(), is_on_disk, None);
        let [share, away] = ["backups", "away"].map(|name| dir.path().join(name));
        let unmount = move || {
            Env::current().disk().rename(&share, &away).is_ok() && Env::current().disk().create_dir_all(&share).is_err()
        };
        assert!(
            server.repository.create(server.source(), checking(unmount)).unwrap_err().to_string().contains("has lost")
        );
    }
}

#[test]
fn restore_picks_the_newest_backup_only_if_unambiguous() {
    const OTHER: u64 = 1 << 40;
    // Each case lists its backups as `(origin, keys)`, then the expected manual and unattended choices.
    for (backups, expected) in [
        (&[(7, 0), (7, 5)][..], [Some(2), Some(2)]),
        (&[(7, 5), (7, 0)], [None, Some(2)]),
        (&[(7, 5), (OTHER, 0)], [None, Some(1)]),
        (&[(7, 5), (OTHER, 1)], [None, None]),
        (&[(7, 5), (8, 5)], [Some(2), Some(2)]),
        (&[(7, 5), (8, 5), (7, 5)], [None, None]),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let repository = TestServer::open(dir.path(), false, None).repository;
        for (number, &(origin, keys)) in (1..).zip(backups) {
            let manifest = BackupManifest { origin, number, keys, databases: 1, ..Default::default() };
            repository.storage.put_new(&manifest_key(number), &manifest.encode().as_slice()).unwrap();
        }
        let choices = [repository.choose(), repository.choose_unattended("", false)];
        assert_eq!(choices.map(|choice| choice.unwrap().number("").ok().flatten()), expected, "{backups:?}");
    }
}

#[test]
fn an_unattended_restore_prefers_the_servers_own_backups() {
    // Each case lists its backups as `(origin, writer)`, then the choices of `a` with a default and a chosen name.
    for (backups, expected) in [
        (&[(7, "a"), (8, "b")][..], [None, Some(1)]),
        (&[(7, "a"), (8, "b"), (7, "a"), (8, "b")], [Some(3), Some(3)]),
        (&[(1 << 40, "b"), (7, "a")], [Some(2), Some(2)]),
        (&[(7, "a"), (7, "renamed")], [Some(2), Some(2)]),
        (&[(7, "a"), (8, "b"), (9, "a")], [Some(3), Some(3)]),
        (&[(7, "a"), (8, "a"), (7, "a")], [None, None]),
        (&[(7, "b"), (8, "c")], [Some(2), Some(2)]),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let repository = TestServer::open(dir.path(), false, None).repository;
        for (number, &(origin, writer)) in (1..).zip(backups) {
            let settings = [(super::format::WRITER.to_owned(), writer.to_owned())].into();
            let manifest = BackupManifest { origin, number, keys: 5, databases: 1, settings, ..Default::default() };
            repository.storage.put_new(&manifest_key(number), &manifest.encode().as_slice()).unwrap();
        }
        let choices = [false, true].map(|is_chosen| repository.choose_unattended("a", is_chosen).unwrap());
        assert_eq!(choices.map(|choice| choice.number("").ok().flatten()), expected, "{backups:?}");
    }
}

#[test]
fn settings_follow_the_other_fields_in_version_2() {
    let settings = [("engine".to_owned(), "memory".to_owned())].into();
    let manifest = BackupManifest { origin: 7, number: 1, databases: 16, settings, ..Default::default() };
    let bytes = manifest.encode();
    assert_eq!(
        bytes[..bytes.len() - 4],
        *b"AIKVBKUP\x02\0\0\0\x07\0\0\0\0\0\0\0\x01\0\0\x10\0\0\0\0\0\x01\x06engine\x06memory"
    );
    assert_eq!(BackupManifest::decode(&bytes, 1), Ok(manifest));
}

#[test]
fn an_export_that_does_not_fit_fails_before_writes_are_rejected() {
    const DATA_BYTES: u64 = 2 << 20;
    let env = TestEnv::default();
    let options = Options { compression: aidb_engine::Compression::None, ..Options::default() };
    let engine = DB::open_in(env.env(), "/data", options).unwrap();
    let databases = Databases::open(Arc::new(EngineStore::new(engine.clone())), 2).unwrap();
    databases.protect_reserve_of(&engine);
    run_command(&databases, &format!("set large {}", "x".repeat(DATA_BYTES as usize)));
    engine.force_compaction().unwrap();

    let repository = Repository::open(env.env(), "/backups", None).unwrap();
    let snapshots = || vec![databases.freeze(0).unwrap()];
    let uncompressed = crate::persistence::rdb::SaveOptions { compresses: false, has_checksum: false };
    let save = || dump::save(&env, &snapshots(), "/dump.rdb".as_ref(), uncompressed, &mut |_| Ok(())).map(drop);
    let rewrite = || dump::save_commands(&env, &snapshots()[0], "/base.aof".as_ref()).map(drop);
    let back_up = || {
        let source = BackupSource {
            origin: 7,
            now_ms: 5,
            snapshots: snapshots(),
            engine: Some(&engine),
            remote: Vec::new(),
            users: Vec::new(),
        };
        repository.create(source, BackupContext::default()).map(drop)
    };

    for export in [&save as &dyn Fn() -> Result<()>, &rewrite, &back_up] {
        // The export would fit on the disk, but only by using the reserved space.
        env.set_room(Some(DATA_BYTES * 5 / 4));
        let exported = export();
        engine.measure_disk();
        assert_eq!(run_command(&databases, "set k v"), "+OK");
        assert_eq!(exported.unwrap_err().kind(), &ErrorKind::NoSpace);
    }

    env.set_room(Some(DATA_BYTES * 4));
    save().unwrap();
    rewrite().unwrap();
}
