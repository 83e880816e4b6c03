//! Scenario tests for leases, locks, revisions, caches and mass expiry, in simulated time without random faults.

use super::scenarios::{SECOND, kind, scenario};
use super::{Map, open_map};
use aidb::env::Env;
use aidb::replicated::{ChangeKind, Cluster, Condition, Data, KnownNodes, LeaseId, Replicated, Revision, Txn};
use aidb::{ErrorKind, Options, Result, WriteBatch};
use aidb_sim::runtime::disk::delay_syncs;
use aidb_sim::{FaultConfig, SimNode, Simulated};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

/// Disks and addresses for nodes that a single thread controls. The first three are the initial members.
struct TestCluster {
    env: Env,
    disks: Vec<Env>,
    addresses: Vec<String>,
}

impl TestCluster {
    fn cluster(&self, node: usize) -> Cluster {
        let pause = |_: &mut Data, _: &[u8]| {
            Env::default().sleep(4 * SECOND);
            Ok(Vec::new())
        };
        Cluster::new(&self.addresses[node], &self.addresses[..3]).log_bytes(1 << 20).command("pause", pause)
    }

    fn open_with(&self, node: usize, cluster: Cluster, options: Options) -> Map {
        Replicated::open_in(self.disks[node].clone(), "/db", cluster, options).unwrap()
    }

    fn open(&self, node: usize) -> Map {
        self.open_with(node, self.cluster(node), Options::default())
    }

    /// Opens the three initial members and waits until they accept writes.
    fn open_three(&self) -> [Map; 3] {
        let nodes = [0, 1, 2].map(|node| self.open(node));
        nodes[0].put("ready", "").unwrap();
        nodes
    }
}

fn with_cluster(body: fn(&TestCluster) -> Result<()>) {
    let note = |node: &SimNode, addresses: &RefCell<Vec<String>>| {
        addresses.replace(node.net().addresses());
        Ok(())
    };
    let test = aidb_sim::test(0..1).faults(|_| FaultConfig::default()).shrink_runs(0);
    test.nodes(4).run(note, move |disks, addresses| {
        body(&TestCluster { env: Env::default(), disks: disks.to_vec(), addresses: addresses.take() })
    });
}

fn open_alone(node: &SimNode, cluster: impl FnOnce(Cluster) -> Cluster) -> Result<Map> {
    Replicated::open_in(node.env(), "/db", cluster(Cluster::over(node.net()).log_bytes(1 << 20)), Options::default())
}

#[test]
fn a_lease_outlasts_an_outage_and_its_holder_doubts_meanwhile() {
    with_cluster(|fixture| {
        let [db, second, third] = fixture.open_three();
        let lease = db.grant(2 * SECOND)?;
        let revision = db.put_with_lease("service", "up", lease.id())?;
        let mut watch = db.watch("service", revision);
        let mut strict = db.watch("service", revision).require_leader();

        drop((second, third));
        assert!(lease.lost().wait_timeout(2 * SECOND).is_some() && !lease.is_valid());
        assert_eq!(kind(strict.next_timeout(6 * SECOND)), ErrorKind::TimedOut);

        let _others = [1, 2].map(|node| fixture.open(node));
        assert_eq!(watch.next_timeout(5 * SECOND)?, None, "no renewal is a change");
        assert!(lease.is_valid() && db.get("service")?.is_some());
        Ok(())
    });
}

#[test]
fn puts_that_have_waited_through_an_outage_keep_their_keys() {
    with_cluster(|fixture| {
        let [db, second, third] = fixture.open_three();
        let mut watch = db.watch("service/", db.snapshot()?.revision());
        let is_over = Rc::new(Cell::new(false));
        let services = [0, 1, 2].map(|service| {
            let calls = db.to_async();
            let is_over = is_over.clone();
            fixture.env.spawn_local("service", move || {
                while !is_over.get() {
                    if calls.put_with_ttl(format!("service/{service}"), "up", 4 * SECOND).wait().is_ok() {
                        Env::default().sleep(SECOND * 3 / 2);
                    }
                }
            })
        });

        fixture.env.sleep(SECOND);
        drop((second, third));
        fixture.env.sleep(6 * SECOND);
        let _others = [1, 2].map(|node| fixture.open(node));
        assert_eq!(db.snapshot()?.prefix("service/").count(), 3);
        fixture.env.sleep(2 * SECOND);

        is_over.set(true);
        while let Some(change) = watch.next_timeout(SECOND / 10)? {
            assert_eq!(change.kind, ChangeKind::Put);
        }

        for service in services {
            service.join();
        }
        Ok(())
    });
}

#[test]
fn renewal_bypasses_slow_commands_and_writes_nothing() {
    with_cluster(|fixture| {
        let nodes = fixture.open_three();
        let leases = nodes.each_ref().map(|db| db.grant(SECOND).unwrap());
        let pause = nodes[0].to_async().call("pause", "");
        assert!(leases.iter().all(|lease| lease.lost().wait_timeout(SECOND).is_none()));
        pause.wait()?;

        let before = nodes[0].snapshot()?.revision();
        fixture.env.sleep(2 * SECOND);
        assert_eq!(nodes[0].snapshot()?.revision(), before);
        Ok(())
    });
}

#[test]
fn a_waiter_that_gives_up_before_its_grant_leaves_no_holder() {
    with_cluster(|fixture| {
        let nodes = fixture.open_three();
        for db in &nodes {
            let pause = nodes[0].to_async().call("pause", "");
            fixture.env.sleep(SECOND / 10);
            assert_eq!(kind(db.to_async().with_timeout(SECOND).lock("lock", 600 * SECOND).wait()), ErrorKind::TimedOut);
            pause.wait()?;

            nodes[0].to_async().with_timeout(2 * SECOND).lock("lock", SECOND).wait()?.unlock()?;
        }
        Ok(())
    });
}

#[test]
fn a_lock_that_is_dropped_in_a_long_outage_is_free_afterwards() {
    with_cluster(|fixture| {
        let [db, second, third] = fixture.open_three();
        let lock = db.lock("lock", 600 * SECOND)?;
        drop((second, third));
        drop(lock);
        assert_eq!(kind(db.grant(SECOND)), ErrorKind::TimedOut);
        fixture.env.sleep(5 * SECOND);

        let others = [1, 2].map(|node| fixture.open(node));
        let lock = db.to_async().with_timeout(10 * SECOND).lock("lock", 600 * SECOND).wait()?;

        // A pending revocation must not block `close`.
        drop(others);
        drop(lock);
        let began = fixture.env.now();
        drop(db.close());
        assert!(fixture.env.now().since(began) < 30 * SECOND);
        Ok(())
    });
}

#[test]
fn unrenewed_lease_expires_despite_repeated_elections() {
    with_cluster(|fixture| {
        let [first, second, holder] = fixture.open_three();
        let lease = holder.grant(SECOND)?;
        holder.put_with_lease("service", "up", lease.id())?;
        holder.close()?;
        assert!(lease.has_ended());

        let ends = (0..20).find(|_| {
            fixture.env.sleep(SECOND / 4);
            let leader = if first.status().unwrap().is_leader() { &first } else { &second };
            leader.transfer_leadership().unwrap();
            first.get("service").unwrap().is_none()
        });
        assert!(ends.is_some_and(|elections| elections >= 2), "{ends:?}");
        Ok(())
    });
}

#[test]
fn waiters_get_a_lock_in_their_order() {
    with_cluster(|fixture| {
        let nodes = fixture.open_three();
        let holder = nodes[0].lock("job", 5 * SECOND)?;
        assert!(nodes[1].try_lock("job", SECOND)?.is_none() && nodes[1].try_lock("job/1", SECOND)?.is_some());
        assert_eq!(kind(nodes[1].to_async().with_timeout(SECOND / 4).lock("job", SECOND).wait()), ErrorKind::TimedOut);

        let mut waiters = Vec::new();
        for number in 0..5 {
            waiters.push(nodes[number % 3].to_async().lock("job", 5 * SECOND));
            nodes[number % 3].put("entered", "")?;
        }

        // The second one gives up.
        drop(waiters.remove(1));

        // No write takes a lock from its holder.
        let mut batch = WriteBatch::new();
        batch.delete_range::<&[u8]>(..);
        nodes[1].write(batch)?;

        let mut holder = holder;
        for waiter in waiters {
            let fenced = Txn::new().when(holder.held()).put("work", "");
            assert!(nodes[2].transact(fenced.clone())?.succeeded);
            let token = holder.token();
            holder.unlock()?;

            holder = waiter.wait_timeout(SECOND).expect("it is its turn")?;
            assert!(holder.token() > token && holder.is_held() && !nodes[2].transact(fenced)?.succeeded);
        }
        Ok(())
    });
}

#[test]
fn the_next_candidate_leads_when_the_leader_is_gone() {
    with_cluster(|fixture| {
        let [first, second, observer] = fixture.open_three();
        let election = observer.election("scheduler");
        assert_eq!(election.leader().wait()?, None);

        let leadership = first.election("scheduler").campaign("first", SECOND).wait()?;
        first.put_with_lease("plan", "of the first", leadership.lease().id())?;
        let known = election.next_leader(None).wait()?.unwrap();
        assert_eq!((&known.value[..], known.token), (&b"first"[..], leadership.token()));

        let candidacy = second.election("scheduler").campaign("second", SECOND);
        first.close()?;
        assert!(!leadership.is_held());
        let successor = candidacy.wait()?;
        assert_eq!(second.get("plan")?, None);
        assert_eq!(election.next_leader(Some(&known)).wait()?.unwrap().token, successor.token());
        Ok(())
    });
}

#[test]
fn revisions_stay_exact_while_a_node_joins() {
    with_cluster(|fixture| {
        let nodes = fixture.open_three();
        let mut watch = nodes[1].watch("key", nodes[0].snapshot()?.revision());
        let joining = Cluster::join(&fixture.addresses[3], &fixture.addresses[0]).log_bytes(1 << 20);
        let fourth = fixture.open_with(3, joining, Options::default());

        let mut revisions = Vec::new();
        while !fourth.status()?.nodes.iter().all(|node| node.votes) || revisions.is_empty() {
            let calls = nodes.each_ref().map(|db| db.to_async().put_versioned("key", ""));
            revisions.extend(calls.map(|call| call.wait().unwrap()));
            fixture.env.sleep(SECOND / 50);
        }

        revisions.sort();
        for revision in &revisions {
            assert_eq!(watch.next().unwrap()?.revision, *revision);
        }

        let last = fourth.get_versioned("key")?.unwrap();
        assert_eq!((last.created, last.modified), (revisions[0], revisions[revisions.len() - 1]));
        Ok(())
    });
}

#[test]
fn tokens_and_conditions_stay_right_after_a_recovery() {
    with_cluster(|fixture| {
        let [db, second, third] = fixture.open_three();
        let before = db.put_versioned("key", "old")?;
        let lock = db.lock("lock", SECOND)?;
        db.snapshot()?;
        drop((db, second, third));

        let alone = Cluster::new(&fixture.addresses[0], &fixture.addresses[..1]).log_bytes(1 << 20).recover();
        let db = fixture.open_with(0, alone, Options::default());
        assert!(db.lock("lock", SECOND)?.token() > lock.token());
        assert!(!db.transact(Txn::new().when(Condition::modified("key", before)))?.succeeded);

        let seen = db.get_versioned("key")?.unwrap();
        let replace = Txn::new().when(Condition::unchanged_since("key", seen.modified)).put("key", "new");
        assert_eq!([db.transact(replace.clone())?.succeeded, db.transact(replace)?.succeeded], [true, false]);
        Ok(())
    });
}

#[test]
fn revisions_and_tokens_increase_across_recoveries_and_restores() {
    scenario(1, |node, _: &()| {
        let mut last = (Revision::default(), 0);
        let mut advance = |db: &Map| -> Result<()> {
            let seen = db.get_versioned("key")?.map_or(last.0, |key| key.modified);
            let now = (db.put_versioned("key", "")?, db.lock("lock", SECOND)?.token());
            assert!(last.0 <= seen && seen < now.0 && last.1 < now.1, "{last:?}, then {seen} and {now:?}");
            last = now;
            Ok(())
        };

        for round in 0..2 {
            let db = open_alone(node, |cluster| cluster)?;
            advance(&db)?;
            db.backup(format!("/backup{round}"))?;
            db.close()?;
            advance(&open_alone(node, Cluster::recover)?)?;
        }

        // Each restore loses writes whose revisions the application has seen.
        for round in [1, 0] {
            let cluster = Cluster::over(node.net()).log_bytes(1 << 20).bootstrap_from(format!("/backup{round}"));
            advance(&Replicated::open_in(node.env(), format!("/restored{round}"), cluster, Options::default())?)?;
        }
        Ok(())
    });
}

#[test]
fn a_waiter_on_a_hung_disk_is_skipped_and_a_holder_there_is_not() {
    with_cluster(|fixture| {
        let nodes = fixture.open_three();
        nodes[2].transfer_leadership()?;
        let kept = nodes[2].lock("kept", 5 * SECOND)?;
        let holder = nodes[0].lock("lock", 600 * SECOND)?;
        let waiting = nodes[2].to_async().lock("lock", 600 * SECOND);
        let token = Rc::new(Cell::new(0));
        let noted = token.clone();
        let waiter = fixture.env.spawn_local("waiter", move || noted.set(waiting.wait().unwrap().token()));
        nodes[2].put("queued", "")?;

        delay_syncs(3, 10 * SECOND, 10 * SECOND);
        holder.unlock()?;
        let next = nodes[1].to_async().with_timeout(7 * SECOND).lock("lock", SECOND).wait()?.token();
        waiter.join();
        assert!(token.get() > next && kept.is_held());
        Ok(())
    });
}

#[test]
fn a_failed_unlock_takes_effect_after_the_outage() {
    with_cluster(|fixture| {
        let db = fixture.open_with(0, fixture.cluster(0).timeout(4 * SECOND), Options::default());
        let others = [1, 2].map(|node| fixture.open(node));
        others[0].put("ready", "")?;
        let lock = db.lock("lock", 600 * SECOND)?;
        drop(others);
        fixture.env.sleep(3 * SECOND);
        assert_eq!(kind(lock.unlock()), ErrorKind::TimedOut);

        let other = fixture.open(1);
        other.to_async().with_timeout(10 * SECOND).lock("lock", SECOND).wait()?.unlock()
    });
}

#[test]
fn a_restart_releases_only_the_locks_of_its_node() {
    with_cluster(|fixture| {
        let [db, other, third] = fixture.open_three();
        let foreign = third.lock("foreign", 600 * SECOND)?;
        let _owned = db.lock("owned", 600 * SECOND)?;
        let plain = db.grant(600 * SECOND)?;
        db.put_with_lease("service", "up", plain.id())?;
        db.close()?;
        let db = fixture.open(0);
        assert!(db.try_lock("owned", SECOND)?.is_some());
        assert!(db.try_lock("foreign", SECOND)?.is_none() && db.get("service")?.is_some());

        for lease in [plain.id(), plain.id(), LeaseId(foreign.token()), LeaseId(u64::MAX)] {
            other.revoke(lease)?;
        }
        assert_eq!((db.get("service")?, kind(db.revoke(LeaseId(0)))), (None, ErrorKind::NotFound));
        let lock = db.try_lock("foreign", SECOND)?.expect("it was revoked");
        other.revoke(lock.lease().id())?;
        assert!(lock.lease().ended().wait_timeout(SECOND / 2).is_some());
        Ok(())
    });
}

#[test]
fn a_lock_taken_right_after_a_full_restart_has_an_owner() {
    with_cluster(|fixture| {
        let nodes = fixture.open_three();
        nodes[0].lock("lock", SECOND)?.unlock()?;
        drop(nodes);
        for _ in 0..4 {
            let [db, _other] = [0, 1].map(|node| fixture.open(node));
            let _held = db.try_lock("lock", 600 * SECOND)?.expect("the restart has released it");
            db.close()?;
        }
        Ok(())
    });
}

#[test]
fn a_lock_outlasts_a_restart_while_its_holder_may_be_alive() {
    scenario(1, |node, _: &()| {
        let db = open_alone(node, |cluster| cluster)?;
        let _lock = db.lock("lock", 600 * SECOND)?;
        db.close()?;

        // A handle that is reopening its directory holds only this file lock.
        let _reopening = node.env().disk().lock_dir("/db/node.lock".as_ref()).unwrap();
        let db = open_alone(node, |cluster| cluster)?;
        assert!(db.try_lock("lock", SECOND)?.is_none());
        db.close()
    });
}

#[test]
fn a_node_takes_no_lock_until_it_has_claimed_its_directory() {
    scenario(1, |node, _: &()| {
        let env = node.env();
        let obstacle = "/db/node.lock".as_ref();
        env.disk().create_dir_all("/db".as_ref()).unwrap();
        drop(env.disk().open(obstacle, aidb::env::OpenMode::CreateNew).unwrap());

        let db = open_alone(node, |cluster| cluster)?;
        db.put("key", "value")?;
        db.grant(SECOND)?.close()?;
        assert!(db.try_lock("lock", 600 * SECOND).unwrap_err().to_string().contains("node.lock"));

        env.disk().remove(obstacle).unwrap();
        env.sleep(SECOND);
        let _lock = db.lock("lock", 600 * SECOND)?;
        db.close()?;

        let db = open_alone(node, |cluster| cluster)?;
        assert!(db.try_lock("lock", SECOND)?.is_some(), "the restart has released it");
        db.close()
    });
}

#[test]
fn a_lease_takes_all_its_keys_and_no_other() {
    scenario(1, |node, _: &()| {
        let db = open_alone(node, |cluster| cluster)?;
        let lease = db.grant(SECOND)?;
        let id = lease.id();
        let mut batch = WriteBatch::new();

        // Attach more keys than one removal batch can hold.
        for key in 0..200u8 {
            batch.put([key; 400], "");
        }

        db.transact(Txn::new().then(batch).with_lease(id))?;

        // Detach three keys from the lease, each in a different way.
        db.put([1; 400], "plain")?;
        db.put_with_ttl([2; 400], "expiring", 100 * SECOND)?;
        let mut batch = WriteBatch::new();
        batch.delete_range([3; 400]..[4; 400]);
        batch.put([3; 400], "next");
        db.write(batch)?;
        assert_eq!(db.get_versioned([0; 400])?.unwrap().lease, Some(id));

        db.backup("/backup")?;
        let backup = aidb::DB::open_read_only_in(node.env(), "/backup", Options::default())?;
        assert_eq!(backup.iter().count(), 200);

        let mut watch = db.watch([0], db.snapshot()?.revision());
        lease.close()?;
        assert_eq!((db.snapshot()?.iter().count(), watch.next().unwrap()?.kind), (3, ChangeKind::Delete));
        for ended in [id, LeaseId(0)] {
            assert_eq!(kind(db.put_with_lease("late", "", ended)), ErrorKind::NotFound);
        }

        assert_eq!(kind(db.grant(SECOND / 100)), ErrorKind::InvalidArgument);

        node.env().sleep(2 * SECOND);
        let backup = aidb::DB::open_read_only_in(node.env(), "/backup", Options::default())?;
        assert_eq!(backup.iter().count(), 3, "nobody renews a lease in a backup");
        db.close()
    });
}

#[test]
fn calls_neither_wait_for_a_mass_expiry_nor_see_its_keys() {
    scenario(1, |node, _: &()| {
        let count = |data: &mut Data, _: &[u8]| Ok(vec![data.prefix("").count() as u8]);
        let open = || open_alone(node, |cluster| cluster.command("count", count));
        let db = open()?;
        let mut batch = WriteBatch::new();

        // The keys are so large that each expiry batch removes only one.
        for key in 0..40u8 {
            batch.put_with_ttl([key; 30_000], "", SECOND);
        }

        db.write(batch)?;
        let revision = db.snapshot()?.revision();
        db.close()?;
        node.env().sleep(2 * SECOND);

        let db = open()?;
        let last = [39; 30_000];
        assert_eq!((db.call("count", "")?, db.get(last)?, db.snapshot()?.iter().count()), (vec![0], None, 0));
        assert!(db.local().get(last)?.is_some(), "the removal is not over");

        let mut watch = db.watch(last, revision);
        assert!(db.compare_and_set(last, None, Some(b"next"))?);
        assert_eq!([watch.next().unwrap()?.kind, watch.next().unwrap()?.kind], [ChangeKind::Expire, ChangeKind::Put]);
        db.close()
    });
}

#[test]
fn a_quiet_watch_and_a_cache_outlast_the_log() {
    scenario(1, |node, _: &()| {
        let db = open_map(node, Cluster::over(node.net()))?;
        db.put("config/a", "1")?;
        let mut cache = db.cache("config/")?;
        let mut watch = db.watch("config/", db.snapshot()?.revision());
        db.put("config/b", "2")?;
        for _ in 0..20 {
            db.put("other", vec![0; 250_000])?;
        }

        node.env().sleep(SECOND);
        assert_eq!(kind(db.watch("config/", Revision::default()).next().unwrap()), ErrorKind::NotFound);

        assert_eq!(watch.next().unwrap()?.key, b"config/b");
        assert_eq!(watch.revision(), db.snapshot()?.revision());
        assert_eq!(cache.changed().wait()?.len(), 2);
        db.close()?;
        assert_eq!((kind(cache.changed().wait()), cache.get("config/b").is_some()), (ErrorKind::Closed, true));
        Ok(())
    });
}

#[test]
fn buggify_sometimes_invalidates_watch_revision() {
    let losses = Rc::new(RefCell::new(BTreeMap::new()));
    let noted = losses.clone();
    let test = aidb_sim::test(0..12).faults(|_| FaultConfig { buggify: true, ..FaultConfig::default() });
    let program = move |node: &SimNode, _: &()| {
        let db = open_alone(node, |cluster| cluster)?;
        let mut cache = db.cache("")?;
        let mut watch = db.watch("", db.snapshot()?.revision());
        let mut is_lost = false;
        for count in 1..10 {
            db.put([count as u8], "")?;
            is_lost = is_lost || watch.next().unwrap().is_err();
            while cache.current().len() < count {
                cache.changed().wait()?;
            }
        }
        *noted.borrow_mut().entry(is_lost).or_insert(0) += 1;
        db.close()
    };
    test.nodes(1).run(program, |_, ()| Ok(()));
    assert_eq!(losses.borrow().len(), 2, "{losses:?}");
}

#[test]
fn queries_that_have_timed_out_keep_their_permits() {
    scenario(1, |node, _: &()| {
        let started = Arc::new(AtomicU32::new(0));
        let counted = started.clone();
        let db = open_alone(node, |cluster| {
            cluster.command_timeout(SECOND).query("other", |_, _| Ok(Vec::new())).query("report", move |_, _| {
                if counted.fetch_add(1, Ordering::Relaxed) < 16 {
                    Env::default().sleep(5 * SECOND);
                }
                Ok(Vec::new())
            })
        })?;

        for _ in 0..3 {
            let calls: Vec<_> = (0..10).map(|_| db.to_async().query("report", "")).collect();
            assert!(calls.into_iter().all(|call| kind(call.wait()) == ErrorKind::TimedOut));
        }

        assert_eq!(started.load(Ordering::Relaxed), 16);
        db.query("other", "")?;
        node.env().sleep(5 * SECOND);
        db.query("report", "")?;
        db.close()
    });
}

#[test]
fn calls_beyond_the_limit_pass_while_the_leader_makes_progress() {
    scenario(1, |node, _: &()| {
        let db = open_alone(node, |cluster| cluster.waiting_bytes_max(1000))?;
        db.put("ready", "")?;
        let calls: Vec<_> = (0..50).map(|key| db.to_async().put([key], [0; 1000])).collect();
        for call in calls {
            call.wait()?;
        }
        db.close()
    });
}
