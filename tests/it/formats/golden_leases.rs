//! Golden bytes of a replicated map with leases: the requests between its nodes, and a directory with a lock, a lease
//! and revisions.

use super::golden::same_as;
use super::{corpus, fuzz, rewriting};
use aidb_consensus::replicated::format::{
    Attempt, Check, KeyVersion, LeaseOrder, LockOwner, Lookup, Operation, Predicate, user_key,
};
use aidb_consensus::replicated::{ChangeKind, Cluster, Condition, Replicated, Revision, Txn};
use aidb_engine::{MapDef, Options, Postcard};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const CALLS: &str = "replicated-calls.txt";
const DIRECTORY: &str = "replicated-leases.tar.gz";

fn attempt(session: u64, request: &[u8]) -> Vec<u8> {
    [&Attempt::head(1, session, 1)[..], request].concat()
}

fn examples() -> Vec<(&'static str, Vec<u8>)> {
    let revision: Revision = "300.2@5f3a".parse().unwrap();
    let predicates = [
        Predicate::Exists,
        Predicate::Value(&b"value"[..]),
        Predicate::Created(revision),
        Predicate::Modified(revision),
        Predicate::UnchangedSince(revision),
        Predicate::Lease(7),
    ];
    let checks =
        predicates.map(|predicate| Check { is_negated: predicate == Predicate::Exists, key: &b"ka"[..], predicate });
    let transaction = Operation::Transaction { lease: 7, checks: checks.into(), then: &[1][..], otherwise: &[1][..] };
    let order = LeaseOrder { ttl_ms: 5000, lock: Some(&b"lock"[..]), value: &b"value"[..], only_if_free: true };

    vec![
        ("transaction", attempt(2, &transaction.request())),
        ("grant", attempt(2, &Operation::Grant(order).request())),
        ("revoke", attempt(2, &Operation::<&[u8]>::Revoke(7).request())),
        ("versioned", attempt(0, &Lookup::Versioned(user_key(b"a")).request())),
        ("renewal", attempt(0, &Lookup::Renewal(vec![7, 8]).request())),
        ("version", KeyVersion { created: revision, modified: revision, lease: 7 }.encode()),
    ]
}

#[test]
fn calls_are_sent_as_in_version_8() {
    assert_golden("formats/v8", examples());
}

#[test]
fn lock_owners_are_sent_as_in_version_9() {
    let owner = LockOwner::decode(b"0123456789abcdef").unwrap();
    let order = LeaseOrder { ttl_ms: 5000, lock: Some(&b"lock"[..]), value: &b"value"[..], only_if_free: true };
    let grant = attempt(2, &Operation::Grant(order).request_by(Some(owner)));
    assert_golden("formats/v9", vec![("owned", grant), ("orphans", attempt(0, &Lookup::Orphans(owner).request()))]);
}

fn assert_golden(dir: &str, examples: Vec<(&str, Vec<u8>)>) {
    let mut lines = String::new();
    for (name, bytes) in examples {
        fuzz::replicated::call(&bytes);
        lines += &format!("{name} {}\n", bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>());
        if rewriting() {
            fs::write(corpus("fuzz/replicated_call").join(name), bytes).unwrap();
        }
    }

    let golden = corpus(dir).join(CALLS);
    if rewriting() {
        fs::write(&golden, &lines).unwrap();
    }
    same_as(&golden, lines.as_bytes());
}

fn open_at(port: u16, dir: &Path) -> Replicated {
    let own = format!("127.{}.{}.100:{port}", 1 + std::process::id() / 250 % 250, 1 + std::process::id() % 250);
    let cluster = Cluster::new(&own, [&own]).log_bytes(1 << 20).timeout(Duration::from_secs(60));
    Replicated::open(dir, cluster, Options::default()).unwrap()
}

fn pack(dir: &Path, archive: &Path) {
    let mut tar = Command::new("tar");
    tar.args(["--owner=0", "--group=0", "--numeric-owner", "-czf"]).arg(archive).arg("-C").arg(dir).arg("node");
    assert!(tar.status().unwrap().success());
}

#[test]
fn a_directory_of_version_11_keeps_its_typed_maps() {
    const NAMES: MapDef<(u8, String), Option<u32>, Postcard> = MapDef::new("names").version(2);
    let archive = corpus("formats/v11").join("replicated_maps.tar.gz");
    // The other test has the first port.
    let open = |dir: &Path| open_at(7002, dir);
    if rewriting() {
        let dir = tempfile::tempdir().unwrap();
        let db = open(dir.path());
        db.map(NAMES).unwrap().put(&(1, "ada"), &Some(1000)).unwrap();
        db.close().unwrap();
        pack(dir.path(), &archive);
    }

    let dir = tempfile::tempdir().unwrap();
    assert!(Command::new("tar").arg("-xzf").arg(&archive).arg("-C").arg(dir.path()).status().unwrap().success());
    let db = open(dir.path());
    assert_eq!(db.map(NAMES).unwrap().first().unwrap(), Some(((1, "ada".to_owned()), Some(1000))));
    assert!(db.map(MapDef::<(u8, String), Option<i32>, Postcard>::new("names").version(2)).is_err());
    assert_eq!(db.snapshot().unwrap().iter().count(), 0);
}

#[test]
fn a_directory_of_version_8_keeps_its_leases_and_revisions() {
    let archive = corpus("formats/v8").join(DIRECTORY);
    let dir = tempfile::tempdir().unwrap();
    assert!(Command::new("tar").arg("-xzf").arg(&archive).arg("-C").arg(dir.path()).status().unwrap().success());

    let db = open_at(7001, dir.path());
    let [early, plan] = ["early", "plan"].map(|key| db.get_versioned(key).unwrap().unwrap());
    assert!(early.created == early.modified && early.modified < plan.created && plan.created < plan.modified);

    let leader = db.election("scheduler").leader().wait().unwrap().unwrap();
    assert_eq!((&leader.value[..], Some(leader.token)), (&b"first"[..], plan.lease.map(|lease| lease.0)));
    assert!(db.try_lock("scheduler", Duration::from_secs(60)).unwrap().is_none());
    assert!(db.transact(Txn::new().when(Condition::modified("plan", plan.modified))).unwrap().succeeded);

    let kinds: Vec<_> = db.watch("service", plan.modified).take(2).map(|change| change.unwrap().kind).collect();
    assert_eq!(kinds, [ChangeKind::Put, ChangeKind::Expire]);
}
