//! Tests `Replicated` calls, administration and misuse errors on real sockets and disks. The simulator covers faults.
#![allow(clippy::disallowed_methods, reason = "real directories and threads")]

mod typed;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use aidb_consensus::replicated::{AsyncReplicated, ChangeKind, Cluster, Data, Replicated, Txn, View, rescue};
use aidb_engine::{DB, Error, ErrorKind, Options, Result, WriteBatch};

const TIMEOUT: Duration = Duration::from_secs(60);
const SECRET: &str = "3q2+7wABAgMEBQYHCAkKCwwNDg8QERIT\n";

/// Node directories and addresses. The first three nodes are the initial members.
struct Site {
    dir: tempfile::TempDir,
    addresses: Vec<String>,
}

fn count(data: &mut Data, key: &[u8]) -> Result<Vec<u8>> {
    let next = vec![data.get(key)?.map_or(0, |count| count[0]) + 1];
    data.put(key, &next)?;
    match key {
        b"fails" => Err(Error::conflict("the seat is taken")),
        b"panics" => panic!("at seat 13"),
        _ => Ok(next),
    }
}

impl Site {
    /// Each test has its own loopback address, so that no other test takes a port while its node is down.
    fn new(number: u8) -> Site {
        let host = format!("127.{}.{}.{number}", 1 + std::process::id() / 250 % 250, 1 + std::process::id() % 250);
        Site { dir: tempfile::tempdir().unwrap(), addresses: (1..=5).map(|node| format!("{host}:700{node}")).collect() }
    }

    fn path(&self, name: impl ToString) -> PathBuf {
        self.dir.path().join(name.to_string())
    }

    fn cluster(&self, node: usize) -> Cluster {
        Cluster::new(&self.addresses[node], &self.addresses[..3]).command("count", count).timeout(TIMEOUT)
    }

    fn alone(&self) -> Cluster {
        Cluster::new(&self.addresses[0], &self.addresses[..1]).command("count", count).timeout(TIMEOUT)
    }

    fn open(&self, dir: impl ToString, cluster: Cluster) -> Result<Replicated> {
        Replicated::open(self.path(dir), cluster, Options::default())
    }

    fn three(&self) -> Vec<Replicated> {
        (0..3).map(|node| self.open(node, self.cluster(node)).unwrap()).collect()
    }
}

fn until<T>(mut holds: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        match holds() {
            Some(value) => return value,
            None => assert!(began.elapsed() < TIMEOUT, "timed out"),
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn keys(view: &View) -> Vec<String> {
    view.iter().map(|entry| String::from_utf8(entry.unwrap().key).unwrap()).collect()
}

#[track_caller]
fn refused<T: std::fmt::Debug>(result: Result<T>, kind: ErrorKind, words: &str) {
    let error = result.unwrap_err();
    assert!(*error.kind() == kind && error.to_string().contains(words), "{:?}: {error}", error.kind());
}

fn copy_dir(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

#[test]
fn closing_a_node_records_the_end_of_its_log() {
    let site = Site::new(78);
    let db = site.open("data", site.alone()).unwrap();
    db.put("key", "value").unwrap();
    db.close().unwrap();

    let names = std::fs::read_dir(site.path("data/node/raft")).unwrap().map(|entry| entry.unwrap().file_name());
    let marker = names.filter_map(|name| name.into_string().ok()).find(|name| name.starts_with("END-")).unwrap();
    assert!(!marker.ends_with("-0"), "{marker}");
}

#[test]
fn node_follows_its_directory_and_stops_once_that_is_emptied() {
    let site = Site::new(77);
    let db = site.open("data", site.alone()).unwrap();
    std::fs::rename(site.path("data"), site.path("aside")).unwrap();
    std::fs::create_dir(site.path("data")).unwrap();
    db.put("key", "value").unwrap();
    db.close().unwrap();
    assert_eq!(std::fs::read_dir(site.path("data")).unwrap().count(), 0);

    let db = site.open("aside", site.alone()).unwrap();
    assert!(db.get("key").unwrap().is_some());
    until(|| std::fs::remove_dir_all(site.path("aside/node")).ok());
    db.put("key", "lost").unwrap_err();
    until(|| db.get("key").err().filter(|error| error.to_string().contains("was deleted")));
    db.close().unwrap_err();
    assert!(!site.path("aside/node").exists(), "the node must not start again without its data");
}

#[test]
fn every_node_accepts_every_call() {
    let site = Site::new(1);
    std::fs::write(site.path("secret"), SECRET).unwrap();
    let open = |node| site.open(node, site.cluster(node).secret_file(site.path("secret"))).unwrap();
    let mut nodes: Vec<Replicated> = (0..3).map(open).collect();
    for (round, db) in (1..).zip(&nodes) {
        db.put("", format!("round {round}")).unwrap();
        assert!(nodes.iter().all(|db| db.get("").unwrap().unwrap() == *format!("round {round}").as_bytes()));
        assert_eq!(db.compare_and_set("owner", None, Some(b"")).unwrap(), round == 1);
        assert_eq!(
            (db.call("count", "n").unwrap(), db.call_once("order", "count", "m").unwrap()),
            (vec![round], vec![1])
        );
    }

    let before = nodes[1].snapshot().unwrap();
    let mut batch = WriteBatch::new();
    batch.put("zebra", "1");
    batch.delete_range("n"..);
    batch.put("pear", vec![7; 3 << 20]);
    nodes[2].write(batch).unwrap();
    nodes[0].delete("").unwrap();
    assert_eq!(keys(&before), ["", "m", "n", "owner"]);
    assert!(
        nodes.iter().all(|db| keys(&db.snapshot().unwrap()) == ["m", "pear"] && keys(&db.local()) == ["m", "pear"])
    );

    // Queue more calls than fit in one attempt. Closing waits for all of them.
    let db = nodes.pop().unwrap();
    let late = db.to_async();
    let begun = (0..600).map(|number| db.to_async().put("last", number.to_string()));
    let begun: Vec<_> = begun.collect();
    db.close().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    for call in begun {
        runtime.block_on(call).unwrap();
    }
    refused(late.put("last", "late").wait(), ErrorKind::Closed, "closed");
    assert_eq!(runtime.block_on(async { nodes[0].get("last") }).unwrap().unwrap(), b"599");
}

#[test]
fn a_call_that_fails_changes_nothing() {
    let site = Site::new(2);
    let db = site.open(0, site.alone()).unwrap();
    refused(db.call("count", "fails"), ErrorKind::Conflict, "the seat is taken");
    refused(
        db.call_once("order", "count", "panics"),
        ErrorKind::Panicked,
        "\"count\" panicked and changed nothing: at seat 13",
    );
    refused(db.call("cuont", "n"), ErrorKind::InvalidArgument, "has no command \"cuont\"");
    refused(db.put(vec![0; 65_001], "value"), ErrorKind::InvalidArgument, "a key of 65001 bytes");
    refused(db.put("large", vec![0; 100 << 20]), ErrorKind::InvalidArgument, "limit of 100 MiB");
    let mut batch = WriteBatch::new();
    batch.put("plain", "value");
    batch.merge("sum", "1");
    refused(db.write(batch), ErrorKind::InvalidArgument, "merges");
    assert_eq!(keys(&db.snapshot().unwrap()), [""; 0]);
    assert_eq!(db.call_once("order", "count", "n").unwrap(), [1], "a failure is not remembered");
    db.put(vec![0; 65_000], "value").unwrap();
    refused(db.forget("127.0.0.1:1"), ErrorKind::NotFound, &site.addresses[0]);
}

#[test]
fn idempotency_keys_expire() {
    let site = Site::new(3);
    let db = site.open(0, site.alone().remember(Duration::from_millis(100))).unwrap();
    assert_eq!(db.call_once("order", "count", "n").unwrap(), [1]);
    until(|| (db.call_once("order", "count", "n").unwrap() == [2]).then_some(()));
}

#[test]
fn wrong_settings_are_refused_at_once() {
    let site = Site::new(4);
    let invalid = ErrorKind::InvalidArgument;
    let own = &*site.addresses[0];
    let open = |cluster| site.open("new", cluster);
    for (cluster, words) in [
        (Cluster::new("7000", [own]), "\"7000\" is not a valid address"),
        (Cluster::new(own, [own, "", own]), "\"\" is not a valid address"),
        (Cluster::new("0.0.0.0:7000", [own]), "no node can connect to 0.0.0.0:7000"),
        (Cluster::new(own, &site.addresses[..2]), "1, or 3 to 7"),
        (Cluster::new(own, [own, own, own]), "twice"),
        (Cluster::new(own, &site.addresses[1..4]), "is not on the list"),
        (Cluster::new(own, [own, &site.addresses[1], "db3.invalid:7000"]), "the same Cluster::secret_file"),
        (site.alone().secret_file(site.path("lost")), "Cluster::secret_file: cannot read"),
    ] {
        refused(open(cluster), invalid.clone(), words);
    }

    assert!(!site.path("new").exists());
    DB::open(site.path("plain"), Options::default()).unwrap().close().unwrap();
    refused(site.open("plain", site.alone()), invalid.clone(), "Cluster::bootstrap_from");

    let db = open(site.alone()).unwrap();
    db.put("key", "value").unwrap();
    refused(open(site.alone()), ErrorKind::Io, "already in use");
    refused(open(Cluster::new(&site.addresses[1], &site.addresses[1..2])), ErrorKind::Locked, "is locked");
    refused(site.open("new/node", site.alone()), invalid, "the directory above it");
    assert_eq!(db.get("key").unwrap().unwrap(), b"value");
}

#[test]
fn mismatched_member_lists_are_reported() {
    let site = Site::new(5);
    let db = site.open(0, site.cluster(0).timeout(Duration::from_millis(200))).unwrap();
    let other = [1, 0, 2].map(|node| &site.addresses[node]);
    let _other = site.open(1, Cluster::new(other[0], other)).unwrap();
    let error =
        until(|| db.put("key", "value").err().filter(|error| error.to_string().contains("a different list of nodes")));
    refused(Err::<(), _>(error), ErrorKind::TimedOut, &format!("waiting for {} and {}", other[0], other[2]));
}

#[test]
fn nodes_join_are_replaced_and_leave() {
    let site = Site::new(6);
    let mut nodes = site.three();
    nodes[0].put("apple", "red").unwrap();
    let all_vote = |db: &Replicated, count: usize| {
        until(|| {
            let nodes = db.status().ok()?.nodes;
            (nodes.len() == count && nodes.iter().all(|node| node.votes && node.lag == Some(0))).then_some(())
        });
    };

    refused(nodes[0].forget(&site.addresses[2]), ErrorKind::InvalidArgument, "add one first");
    nodes.push(site.open(3, Cluster::join(&site.addresses[3], &site.addresses[1]).timeout(TIMEOUT)).unwrap());
    all_vote(&nodes[3], 4);
    assert_eq!(keys(&nodes[3].local()), ["apple"]);

    nodes[3].forget(&site.addresses[0]).unwrap();
    let gone = nodes.remove(0);
    until(|| gone.status().err().filter(|error| !error.is_retryable()));
    refused(gone.put("apple", "green"), ErrorKind::Closed, "has let this node go");
    gone.close().unwrap();
    all_vote(&nodes[0], 3);

    // The second initial node loses its disk.
    nodes.remove(0).close().unwrap();
    let empty = site.open("empty", site.cluster(1)).unwrap();
    assert_eq!(empty.snapshot().unwrap().get("apple").unwrap().unwrap(), b"red");
    all_vote(&empty, 3);
    assert!(empty.status().unwrap().to_string().contains(&format!("{} (this node): ", site.addresses[1])));
}

#[test]
fn a_restored_directory_is_refused() {
    let site = Site::new(7);
    let mut nodes = site.three();
    nodes[2].put("apple", "red").unwrap();
    nodes.pop().unwrap().close().unwrap();
    copy_dir(&site.path(2), &site.path("copy"));
    let db = site.open(2, site.cluster(2)).unwrap();
    db.put("apple", "green").unwrap();
    db.close().unwrap();

    let restored = site.open("copy", site.cluster(2)).unwrap();
    refused(restored.get("apple"), ErrorKind::Closed, "older copy");
    refused(restored.close(), ErrorKind::Closed, "Start the node with an empty directory");
    assert_eq!(nodes[0].get("apple").unwrap().unwrap(), b"green");
}

#[test]
fn a_backup_or_a_survivor_bootstraps_a_cluster() {
    let site = Site::new(8);
    let next = Site::new(9);
    let nodes = site.three();
    nodes[0].put("apple", "red").unwrap();
    nodes[1].backup(site.path("backup")).unwrap();
    refused(nodes[1].backup(site.path("backup")), ErrorKind::InvalidArgument, "is not empty");
    let backup = DB::open(site.path("backup"), Options::default()).unwrap();
    assert_eq!(backup.iter().map(|entry| entry.unwrap().key).collect::<Vec<_>>(), [b"apple"]);

    nodes[2].put("pear", "green").unwrap();
    nodes[2].snapshot().unwrap();
    refused(rescue([site.path(2)], site.path("rescued"), Options::default()), ErrorKind::Locked, "is locked");
    drop(nodes);
    rescue([site.path(2)], site.path("rescued"), Options::default()).unwrap();
    let open = |node| next.open(node, next.cluster(node).bootstrap_from(site.path("rescued"))).unwrap();
    let nodes: Vec<Replicated> = (0..3).map(open).collect();
    nodes[2].delete("apple").unwrap();
    assert!(nodes.iter().all(|db| keys(&db.snapshot().unwrap()) == ["pear"]));
    drop(nodes);
    let nodes: Vec<Replicated> = (0..3).map(open).collect();
    assert_eq!(keys(&nodes[0].snapshot().unwrap()), ["pear"], "the backup is read once");
    drop(nodes);

    // The first node loses its disk, and starts before the others.
    let first = || next.open("empty", next.cluster(0).bootstrap_from(site.path("rescued"))).unwrap();
    let reloaded = first();
    let others = [1, 2].map(open);
    refused(reloaded.get("apple"), ErrorKind::Closed, "start it with an empty directory");
    assert_eq!(keys(&others[0].snapshot().unwrap()), ["pear"]);
    drop(reloaded);
    std::fs::remove_dir_all(next.path("empty")).unwrap();
    assert_eq!(keys(&first().snapshot().unwrap()), ["pear"]);
}

#[test]
fn options_are_honoured_or_refused() {
    struct Nothing;
    impl aidb_engine::lsm::CompactionFilter for Nothing {
        fn name(&self) -> &str {
            "nothing"
        }
        fn filter(&self, _: usize, _: &[u8], _: &[u8]) -> aidb_engine::lsm::Verdict {
            aidb_engine::lsm::Verdict::Remove
        }
    }

    let site = Site::new(11);
    let invalid = ErrorKind::InvalidArgument;
    DB::open(site.path("backup"), Options::default()).unwrap().close().unwrap();
    let open = |options| Replicated::open(site.path(0), site.alone().bootstrap_from(site.path("backup")), options);
    let filtered = Options { compaction_filter: Some(std::sync::Arc::new(Nothing)), ..Options::default() };
    refused(open(filtered.clone()), invalid.clone(), "compaction_filter");
    refused(open(Options { create_if_missing: false, ..Options::default() }), invalid.clone(), "create_if_missing");
    refused(open(Options { levels_max: 1, ..Options::default() }), invalid.clone(), "levels_max");
    assert!(!site.path(0).exists());
    let once = Options { error_if_exists: true, ..Options::default() };
    open(once.clone()).unwrap().close().unwrap();
    refused(open(once), invalid.clone(), "error_if_exists");
    refused(rescue([site.path(0)], site.path("rescued"), filtered), invalid, "compaction_filter");
}

#[test]
fn a_bootstrap_node_that_lost_its_disk_serves_no_second_map() {
    let site = Site::new(12);
    let join =
        |node: usize| Cluster::join(&site.addresses[node], &site.addresses[usize::from(node == 0)]).timeout(TIMEOUT);
    let bootstrap = || Replicated::bootstrap(site.path(0), join(0), Options::default());
    bootstrap().unwrap();
    refused(bootstrap(), ErrorKind::InvalidArgument, "a cluster already");
    let nodes = [0, 1, 2].map(|node| site.open(node, join(node)).unwrap());
    for db in &nodes {
        until(|| (db.status().ok()?.nodes.iter().filter(|node| node.votes).count() == 3).then_some(()));
    }

    nodes[1].put("apple", "red").unwrap();
    drop(nodes);

    let second = site.open("empty", site.alone()).unwrap();
    second.put("apple", "green").unwrap();
    let others = [1, 2].map(|node| site.open(node, join(node)).unwrap());
    until(|| second.status().err());
    refused(second.get("apple"), ErrorKind::Closed, "has bootstrapped a second cluster");
    refused(second.local().get("apple"), ErrorKind::Closed, "Cluster::join");
    drop(second);
    refused(site.open("empty", site.alone()), ErrorKind::Io, "has bootstrapped a second cluster");
    let _first = site.open(0, join(0)).unwrap();
    assert_eq!(others[0].get("apple").unwrap().unwrap(), b"red");
}

#[test]
fn a_node_without_the_map_does_not_serve_an_empty_one() {
    let site = Site::new(13);
    refused(site.open(0, site.cluster(0)).unwrap().local().get("apple"), ErrorKind::TimedOut, "does not have the data");
    assert_eq!(site.open(1, site.alone()).unwrap().local().get("apple").unwrap(), None);
}

#[test]
fn a_backup_removes_no_foreign_file() {
    let site = Site::new(10);
    let db = site.open(0, site.alone()).unwrap();
    let notes = site.path("backup.partial/old/notes");
    std::fs::create_dir_all(site.path("backup.partial/old")).unwrap();
    std::fs::write(&notes, "mine").unwrap();
    refused(db.backup(site.path("backup")), ErrorKind::InvalidArgument, "backup.partial contains files");
    assert_eq!(std::fs::read(&notes).unwrap(), b"mine");
    std::fs::remove_file(notes).unwrap();
    db.backup(site.path("backup")).unwrap();
}

#[test]
fn a_large_backup_has_no_marker_for_compact_wal_frames() {
    let site = Site::new(17);
    let db = site.open(0, site.alone()).unwrap();
    for key in 0..64u8 {
        db.put([key], vec![key; 64 << 10]).unwrap();
    }
    db.backup(site.path("backup")).unwrap();

    let files = std::fs::read_dir(site.path("backup")).unwrap().map(|entry| entry.unwrap());
    let manifests: Vec<_> = files.filter(|file| file.file_name().to_string_lossy().starts_with("MANIFEST")).collect();
    assert_eq!(manifests.len(), 1);
    assert!(!String::from_utf8_lossy(&std::fs::read(manifests[0].path()).unwrap()).contains("compact-wal"));
}

#[test]
fn a_directory_of_an_earlier_release_keeps_its_keys_and_replies() {
    // The fixture comes from a single node of the `replicated` example, which was killed after two guests.
    let site = Site::new(15);
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/../../corpus/formats/v7/replicated.tar.gz");
    assert!(Command::new("tar").args(["-xzf", archive, "-C"]).arg(site.path("")).status().unwrap().success());
    let db = site.open("", site.alone()).unwrap();
    assert_eq!(keys(&db.snapshot().unwrap()), ["free/2A", "free/2B", "taken/ada", "taken/grace"]);
    assert_eq!(db.call_once("grace", "book", "grace").unwrap(), b"1B");
    db.put_with_ttl("taken/ada", "1A", Duration::ZERO).unwrap();
    let kinds: Vec<_> = db.watch("taken/ada", Default::default()).take(3).map(|change| change.unwrap().kind).collect();
    assert_eq!(kinds, [ChangeKind::Put, ChangeKind::Put, ChangeKind::Expire]);
}

#[test]
fn the_example_continues_after_its_leader_is_killed() {
    let example = Path::new(env!("CARGO_BIN_EXE_aikv")).with_file_name("examples/replicated");
    assert!(example.exists(), "build the examples first, with `cargo test --no-run`");
    let output = Command::new(example).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    let rest = "killed\ngrace: 1B\nedsger: 2A\nbarbara: 2B\nalan: sold out\n4 seats are taken\n";
    assert!(output.status.success() && printed.ends_with(rest), "{printed}{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
#[ignore = "long: waits for two leases to expire"]
fn the_example_elects_a_leader_through_a_freeze_and_a_kill() {
    let example = Path::new(env!("CARGO_BIN_EXE_aikv")).with_file_name("examples/leader_election");
    assert!(example.exists(), "build the examples first, with `cargo test --no-run`");
    let output = Command::new(example).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && printed.matches(" leads").count() >= 3,
        "{printed}{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
fn tasks_of_any_runtime_take_turns_at_a_lock() {
    let site = Site::new(16);
    let db = site.open(0, site.alone()).unwrap();
    db.put("count", [0]).unwrap();
    let mut cache = db.cache("count").unwrap();

    let increment = |db: AsyncReplicated| async move {
        let lock = db.lock("count", TIMEOUT).await?;
        let next = [db.get("count").await?.unwrap()[0] + 1];
        db.transact(Txn::new().when(lock.held()).put("count", next)).await?;
        lock.unlock_async().await
    };

    // This runtime has no timers.
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let tasks: Vec<_> = (0..20).map(|_| runtime.spawn(increment(db.to_async().with_timeout(TIMEOUT)))).collect();
    for task in tasks {
        runtime.block_on(task).unwrap().unwrap();
    }

    while cache.get("count").unwrap() != [20] {
        cache.changed().wait_timeout(TIMEOUT).unwrap().unwrap();
    }
    assert_eq!(db.statistics().leases, 0);
}
