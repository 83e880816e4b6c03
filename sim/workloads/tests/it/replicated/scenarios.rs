//! Slow, stuck and panicking commands, cancelled calls, restarts and full disks, in simulated time with no other
//! faults.

use super::{Map, open_map};
use aidb::env::{Env, Mutex};
use aidb::replicated::{ChangeKind, Cluster, Data, Replicated, Revision};
use aidb::{Error, ErrorKind, Options, Result, WriteBatch};
use aidb_sim::{FaultConfig, SimNode, Simulated};
use std::cell::Cell;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub(super) const SECOND: Duration = Duration::from_secs(1);

/// Runs `program` on each node and asserts that it fails only through [`kill`].
pub(super) fn scenario<K: Default + 'static>(nodes: u8, program: impl Fn(&SimNode, &K) -> Result<()> + 'static) {
    scenario_on(None, nodes, program);
}

fn scenario_on<K: Default + 'static>(
    capacity_bytes: Option<u64>,
    nodes: u8,
    program: impl Fn(&SimNode, &K) -> Result<()> + 'static,
) {
    let test = aidb_sim::test(0..1).faults(move |_| FaultConfig { capacity_bytes, ..FaultConfig::default() });
    let is_kill = |error: &Error| assert_eq!(error.to_string(), "killed");
    test.shrink_runs(0).nodes(nodes).run(move |node, state| program(node, state).inspect_err(is_kill), |_, _| Ok(()));
}

/// Terminates the process without closing the database.
fn kill(node: &SimNode, db: Map) -> Result<()> {
    node.env().spawn_local("holder", move || {
        Env::default().sleep(1000 * SECOND);
        drop(db);
    });
    Err(Error::not_found("killed"))
}

pub(super) fn kind<T: std::fmt::Debug>(result: Result<T>) -> ErrorKind {
    result.unwrap_err().kind().clone()
}

/// A command that sleeps for `key[0]` tenths of a second.
fn slow(data: &mut Data, key: &[u8]) -> Result<Vec<u8>> {
    data.put(key, "")?;
    Env::default().sleep(SECOND / 10 * key[0].into());
    Ok(Vec::new())
}

/// Returns a configuration with an `audit` command that reads after `delay`, and a cell that records whether those
/// reads failed.
fn cluster_with_audit(node: &SimNode, delay: Duration) -> (Cluster, Arc<OnceLock<[bool; 2]>>) {
    let failed = Arc::new(OnceLock::new());
    let outcome_slot = failed.clone();
    let audit = move |data: &mut Data, _: &[u8]| {
        data.put("audited", "")?;
        Env::default().sleep(delay);
        outcome_slot
            .set([data.get("apple").is_err(), data.prefix("").any(|entry| entry.is_err())])
            .expect("the command runs only once");
        Ok(Vec::new())
    };
    (Cluster::over(node.net()).command("audit", audit), failed)
}

fn noise(env: &Env, bytes: usize) -> Vec<u8> {
    let seed = env.bits();
    (0..bytes as u64 / 8).flat_map(|index| aidb_sim::roll(seed, "", index).to_le_bytes()).collect()
}

#[test]
fn no_call_times_out_while_the_leader_makes_progress() {
    scenario(3, |node, _: &()| {
        let db = open_map(node, Cluster::over(node.net()).command("slow", slow).timeout(2 * SECOND))?;
        db.to_async().with_timeout(30 * SECOND).put("apple", "red").wait()?;
        let calls = [12, 1, 1, 12].map(|tenths| db.to_async().call("slow", [tenths]));
        for call in calls {
            call.wait()?;
        }
        node.done();
        db.close()
    });
}

#[test]
fn stuck_command_fails_and_leader_steps_down() {
    scenario(3, |node, has_called: &Cell<bool>| {
        let (cluster, failed) = cluster_with_audit(node, 4 * SECOND);
        let node_id = node.number();
        let db = open_map(node, cluster.command_timeout(SECOND).command("where", move |_, _| Ok(vec![node_id])))?;
        db.put("apple", "red")?;
        let mut changes = db.changes();
        let before = db.status()?;

        if before.is_leader() && !has_called.replace(true) {
            let [stuck, next] = ["audit", "where"].map(|name| db.to_async().call(name, ""));
            assert_eq!(kind(stuck.wait()), ErrorKind::TimedOut);
            assert_ne!(next.wait()?, [node_id]);
            assert!(changes.any(|status| status.term > before.term && status.leader.is_some() && !status.is_leader()));
            db.put("apple", "green")?;
            assert_eq!((db.get("audited")?, db.statistics().stuck_commands), (None, vec!["audit".to_owned()]));
            db.close()?;
            assert_eq!(
                (failed.get(), changes.last().unwrap().leader),
                (None, None),
                "close must not wait for commands"
            );
            let _reopened = open_map(node, Cluster::over(node.net()))?;
            node.env().sleep(3 * SECOND);
            assert_eq!(failed.get(), Some(&[true; 2]));
        }

        node.done();
        assert!(has_called.get());
        Ok(())
    });
}

#[test]
fn the_reads_of_a_deposed_command_fail() {
    scenario(3, |node, _: &()| {
        let (cluster, failed) = cluster_with_audit(node, 6 * SECOND);
        let db = open_map(node, cluster)?;
        db.put("apple", "red")?;
        node.env().sleep(SECOND);
        if db.status()?.is_leader() {
            assert_eq!(kind(db.call("audit", "")), ErrorKind::Unknown);
            assert_eq!(failed.get(), Some(&[true; 2]));
        }
        node.env().sleep(SECOND);
        db.close()
    });
}

#[test]
fn a_panic_fails_only_its_call() {
    scenario(1, |node, _: &()| {
        let lock = Mutex::<()>::new(());
        let cluster =
            Cluster::over(node.net()).query("look", |_, _| panic!("refused")).command("pay", move |data, _| {
                let _held = lock.lock();
                let mut scan = data.prefix("");
                data.put("paid", "")?;
                panic!("refused after {:?}", scan.next())
            });
        let db = open_map(node, cluster)?;
        for outcome in [db.call("pay", ""), db.query("look", ""), db.call("pay", "")] {
            assert_eq!(kind(outcome), ErrorKind::Panicked);
        }
        assert_eq!(db.get("paid")?, None);
        db.close()
    });
}

#[test]
fn queued_calls_are_bounded_and_cancellable() {
    scenario(1, |node, _: &()| {
        let db = open_map(node, Cluster::over(node.net()).command("slow", slow).waiting_bytes_max(4000))?;
        let calls = db.to_async();
        db.put("large", [0; 8000])?;
        let running = calls.with_timeout(2 * SECOND).call("slow", [30]);
        node.block_on(node.sleep(SECOND / 2));
        let cancelled = calls.put("a", "");
        let late = calls.with_timeout(SECOND).put("b", "");
        let kept = calls.put("c", "");
        assert_eq!(kind(calls.put("d", [0; 3000]).wait()), ErrorKind::WouldBlock);
        assert_eq!((db.statistics().waiting_calls, db.statistics().running_command.unwrap().0), (4, "slow".to_owned()));
        assert_eq!((running.cancel(), cancelled.cancel(), cancelled.cancel()), (false, true, false));
        assert_eq!(
            [kind(cancelled.wait()), kind(late.wait()), kind(running.wait())],
            [ErrorKind::TimedOut, ErrorKind::TimedOut, ErrorKind::Unknown]
        );
        node.block_on(kept)?;
        assert_eq!(db.snapshot()?.range("a".."e").map(|entry| entry.unwrap().key).collect::<Vec<_>>(), [b"c"]);
        assert_eq!(db.statistics().waiting_bytes, 0);
        db.close()
    });
}

#[test]
fn abandoned_calls_are_bounded_while_awaited_calls_are_not() {
    const LIMIT: u64 = 8000;
    scenario(1, |node, _: &()| {
        let db = open_map(node, Cluster::over(node.net()).command("slow", slow).waiting_bytes_max(LIMIT))?;
        let calls = db.to_async();
        db.put("ready", "")?;

        // The leader is busy, but not for long enough to count as stalled.
        drop(calls.call("slow", [1]));
        for _ in 0..30 {
            drop(calls.put("abandoned", [0; 1000]));
            assert!(db.statistics().waiting_bytes <= LIMIT * 5 / 4);
        }
        assert_eq!(kind(calls.put("refused", [0; 1000]).wait()), ErrorKind::WouldBlock);
        db.put("drained", "")?;

        drop(calls.call("slow", [1]));
        let bulk_load: Vec<_> = (0..30).map(|_| calls.put("awaited", [0; 1000])).collect();
        assert!(db.statistics().waiting_bytes > 3 * LIMIT);
        for call in bulk_load {
            call.wait()?;
        }
        db.close()
    });
}

#[test]
fn awaited_calls_are_bounded_without_a_quorum() {
    const LIMIT: u64 = 8000;
    scenario(3, |node, _: &()| {
        if node.number() != 1 {
            return Ok(());
        }
        let db = open_map(node, Cluster::over(node.net()).waiting_bytes_max(LIMIT))?;
        let mut pending: Vec<_> = (0..30).map(|_| db.to_async().put("key", [0; 1000])).collect();
        assert!((LIMIT..=LIMIT * 5 / 4).contains(&db.statistics().waiting_bytes));
        assert_eq!(kind(pending.pop().unwrap().wait()), ErrorKind::WouldBlock);
        db.close()
    });
}

#[test]
fn killed_node_recovers_local_data_without_peers() {
    scenario(3, |node, was_killed: &[Cell<bool>; 3]| {
        if !was_killed[usize::from(node.number()) - 1].replace(true) {
            let db = open_map(node, Cluster::over(node.net()))?;
            db.put([node.number()], "")?;
            node.env().sleep(2 * SECOND);
            return kill(node, db);
        }
        // No two nodes run at the same time.
        node.env().sleep(6 * SECOND * node.number().into());
        let db = open_map(node, Cluster::over(node.net()))?;
        assert_eq!(db.local().iter().collect::<Result<Vec<_>>>()?.len(), 3);
        assert!(db.status()?.local_age.unwrap() > 6 * SECOND);
        db.close()
    });
}

#[test]
fn replies_are_not_kept_and_queries_write_nothing() {
    scenario(1, |node, _: &()| {
        let cluster = Cluster::over(node.net())
            .command("echo", |_, text| Ok(text.into()))
            .query("echo", |_, text| Ok(text.into()));
        let open = || Replicated::open_in(node.env(), "/db", cluster.clone().log_bytes(4 << 20), Options::default());
        for _ in 0..3 {
            let db = open()?;
            for _ in 0..5 {
                db.call("echo", noise(&node.env(), 1000))?;
            }
            let before = db.snapshot()?.revision();
            assert_eq!((db.query("echo", "hello")?, db.snapshot()?.revision()), (b"hello".to_vec(), before));
            db.close()?;
        }

        let engine = aidb::lsm::DB::open_read_only_in(node.env(), "/db/node", Options::default())?;
        assert_eq!(engine.iter().filter(|entry| entry.as_ref().unwrap().value.len() > 1000).count(), 1);
        Ok(())
    });
}

#[test]
fn a_watch_yields_each_kind_of_change_until_its_revision_is_gone() {
    scenario(1, |node, _: &()| {
        let db = open_map(node, Cluster::over(node.net()))?;
        let mut batch = WriteBatch::new();
        batch.delete_range("a".."z");
        batch.put_with_ttl("job/1", "", SECOND);
        batch.put("other", "");
        batch.delete("job/2");
        db.write(batch)?;
        let mut watch = db.watch("job/", Revision::default());
        let range = ChangeKind::DeleteRange { end: Some(b"job0".into()) };
        let expected = [
            ("job/", range, false),
            ("job/1", ChangeKind::Put, false),
            ("job/2", ChangeKind::Delete, true),
            ("job/1", ChangeKind::Expire, true),
        ];

        for (key, kind, ends_batch) in expected {
            let change = watch.next().unwrap()?;
            assert_eq!((change.key, change.kind, change.ends_batch), (key.into(), kind, ends_batch));
        }

        assert_eq!(watch.next_timeout(SECOND)?, None);
        assert_eq!(kind(db.watch("", "2.0@1".parse()?).next().unwrap()), ErrorKind::NotFound, "another cluster");
        for _ in 0..20 {
            db.put("job/3", vec![0; 250_000])?;
        }

        node.env().sleep(SECOND);
        assert_eq!(watch.next().unwrap()?.key, b"job/3", "the first change must still be buffered");
        assert_eq!((kind(watch.next().unwrap()), watch.next().is_none()), (ErrorKind::NotFound, true));
        let mut watch = db.watch("", db.snapshot()?.revision());
        db.close()?;
        assert_eq!(kind(watch.next().unwrap()), ErrorKind::Closed);
        Ok(())
    });
}

#[test]
fn keys_expire_after_bootstrap_from_backup() {
    scenario(1, |node, _: &()| {
        let db = open_map(node, Cluster::over(node.net()))?;
        let mut batch = WriteBatch::new();
        // Write more keys than a single expiry batch can remove.
        for key in 0..200u8 {
            batch.put_with_ttl([key; 400], "", 5 * SECOND);
        }

        batch.put("kept", "");
        db.write(batch)?;
        db.backup("/backup")?;
        db.close()?;
        let cluster = Cluster::over(node.net()).log_bytes(1 << 20).bootstrap_from("/backup");
        let open = || Replicated::open_in(node.env(), "/next", cluster.clone(), Options::default());
        assert!(open()?.snapshot()?.expires_at([7; 400])?.is_some());
        node.env().sleep(5 * SECOND);
        let db = open()?;
        assert_eq!((db.get([199; 400])?, db.snapshot()?.iter().count()), (None, 1));
        db.close()
    });
}

#[test]
fn keys_expire_on_a_full_disk() {
    scenario_on(Some(3 << 20), 1, |node, _: &()| {
        let cluster = Cluster::over(node.net()).log_bytes(8 << 20);
        let db = Replicated::open_in(node.env(), "/db", cluster, Options::default())?;
        // A full disk does not accept this many deletes.
        let mut batch = WriteBatch::new();
        for key in 0..40u8 {
            batch.put_with_ttl([key; 400], "", 20 * SECOND);
        }
        db.write(batch)?;

        let value = noise(&node.env(), 10_000);
        // Flushes free some space at first.
        for round in 0..5 {
            assert!((0..1000).any(|key| db.put(format!("filler/{round}/{key}"), &value).is_err()));
            node.env().sleep(2 * SECOND);
        }
        assert!(db.get([39; 400])?.is_some());

        node.env().sleep(11 * SECOND);
        assert_eq!(kind(db.put("filler", &value)), ErrorKind::NoSpace);
        assert_eq!((db.get([39; 400])?, db.snapshot()?.prefix([39]).count()), (None, 0));
        Ok(())
    });
}

#[test]
fn leases_that_expire_together_each_lose_their_keys_atomically() {
    // One lease's keys fit into a removal batch, but those of two do not.
    const KEYS: u8 = 40;
    scenario(1, |node, has_crashed: &Cell<bool>| {
        let db = open_map(node, Cluster::over(node.net()))?;
        if !has_crashed.replace(true) {
            for first in [0, KEYS] {
                let lease = db.grant(5 * SECOND)?;
                for key in first..first + KEYS {
                    db.put_with_lease([key; 400], "", lease.id())?;
                }
                // Dropping the lease would revoke it.
                std::mem::forget(lease);
            }
            return kill(node, db);
        }

        let mut watch = db.watch("", db.snapshot()?.revision());
        for removed in 1..=2 * KEYS {
            let change = watch.next().unwrap()?;
            assert!(!change.ends_batch || removed.is_multiple_of(KEYS), "a batch ends after {removed} keys");
        }
        db.close()
    });
}

/// Fills the disk, restarts, and checks that removing all keys with `delete` frees space.
fn free_a_full_disk(memtable_bytes: usize, delete: fn(&Map, u8) -> Result<()>) {
    scenario_on(Some(3 << 20), 1, move |node, _: &()| {
        let cluster = Cluster::over(node.net()).log_bytes(8 << 20);
        let value = noise(&node.env(), 10_000);
        let open = || {
            Replicated::open_in(node.env(), "/db", cluster.clone(), Options { memtable_bytes, ..Options::default() })
        };
        let db = open()?;
        let written = (0..=255).take_while(|key| db.put([*key], &value).is_ok()).count();
        drop(db);
        let db = open()?;
        delete(&db, written.try_into().expect("the disk fills"))?;
        node.env().sleep(5 * SECOND);
        for key in 0..20 {
            db.put([key], &value)?;
        }
        db.close()
    });
}

#[test]
fn a_range_delete_frees_a_full_disk_after_a_restart() {
    for memtable_bytes in [64 << 20, 1 << 20, 64 << 10] {
        free_a_full_disk(memtable_bytes, |db, last| {
            let mut batch = WriteBatch::new();
            batch.delete_range([0]..=[last]);
            db.write(batch)
        });
    }
}

#[test]
fn range_delete_frees_disk_filled_by_one_log_segment() {
    scenario_on(Some(4 << 20), 1, |node, _: &()| {
        let value = noise(&node.env(), 100_000);
        let open = || Replicated::open_in(node.env(), "/db", Cluster::over(node.net()), Options::default());
        let fill = |db: &Map| (0..=255).take_while(|key| db.put([*key], &value).is_ok()).count();
        let mut db = open()?;
        let written = fill(&db);
        for restarts in [true, false] {
            if restarts {
                drop(db);
                db = open()?;
            }
            let mut batch = WriteBatch::new();
            batch.delete_range::<&[u8]>(..);
            db.write(batch)?;
            node.env().sleep(5 * SECOND);
            assert!(fill(&db) > written / 2, "restarts: {restarts}");
        }
        Ok(())
    });
}

#[test]
fn point_deletes_free_a_full_disk_after_a_restart() {
    free_a_full_disk(1 << 20, |db, last| {
        let mut batch = WriteBatch::new();
        for key in 0..=last {
            batch.delete([key]);
        }
        db.write(batch)
    });
}

#[test]
fn writes_right_after_a_range_delete_do_not_keep_the_disk_full() {
    use aidb::env::OpenMode;
    scenario_on(Some(4 << 20), 1, |node, _: &()| {
        let env = node.env();
        let value = noise(&node.env(), 100_000);
        env.disk().open("/other".as_ref(), OpenMode::CreateNew).unwrap().write_at(&[1; 400_000], 0).unwrap();
        let db =
            Replicated::open_in(node.env(), "/db", Cluster::over(node.net()).log_bytes(16 << 20), Options::default())?;
        let fill = || (0..=255).take_while(|key| db.put([*key], &value).is_ok()).count();
        let written = fill();
        env.disk().remove("/other".as_ref()).unwrap();
        env.sleep(10 * SECOND);
        let mut batch = WriteBatch::new();
        batch.delete_range::<&[u8]>(..);
        db.write(batch)?;
        let early = fill();
        env.sleep(10 * SECOND);
        assert!(early > 0 && early + fill() > written / 3, "{early} values written immediately after the delete");
        Ok(())
    });
}
