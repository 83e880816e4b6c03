//! What 0.2.0 has added to `aidb::replicated`: revisions on keys, transactions, leases, locks, elections, caches and recovery.

use crate::Done;
use aidb::replicated::{AsyncReplicated, Cache, Cached, Call, Cluster, Condition, Data, Elected, Election, Lease};
use aidb::replicated::{LeaseId, Lock, Replicated, Revision, Txn, TxnOutcome, Versioned, Wait, Watch};
use aidb::{Options, Result, Value, WriteBatch};
use aidb_released::server::{PATIENCE, free_ports};
use std::collections::HashSet;
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::time::Duration;

const DAY: Duration = Duration::from_secs(86_400);

/// Attaches a key to the lease with this number, if that lasts.
fn attach(data: &mut Data, number: &[u8]) -> Result<Vec<u8>> {
    let lease = LeaseId(String::from_utf8_lossy(number).parse().unwrap_or(0));
    let lasts: bool = data.has_lease(lease)?;
    if lasts {
        data.put_with_lease("by a command", "", lease)?;
    }
    Ok(vec![lasts.into()])
}

pub fn shared<T: Send + Sync + Debug + 'static>(item: T) -> T {
    item
}

fn sent<T: Send + Debug + Unpin>(item: T) -> T {
    item
}

/// Ends leases by ID, which 0.3.0 added.
fn revocations(db: &Replicated) -> Result<()> {
    let leases = [db.grant(DAY)?, db.grant(DAY)?];
    db.revoke(leases[0].id())?;
    let call: Call<()> = db.to_async().revoke(leases[1].id());
    call.wait()?;
    assert!(leases.iter().all(|lease| db.put_with_lease("revoked", "", lease.id()).is_err()));
    Ok(())
}

pub fn all(dir: &Path) -> Done {
    let own = format!("127.0.0.1:{}", free_ports(1).map_err(|why| why.to_string())?[0]);
    let cluster = Cluster::new(&own, [&own]).timeout(PATIENCE).command("attach", attach);
    let db = Replicated::open(dir, cluster.clone(), Options::default())?;
    transactions(&db)?;
    leases(&db)?;
    locks(&db)?;
    caches(&db)?;
    revocations(&db)?;

    let runtime = tokio::runtime::Builder::new_multi_thread().build()?;
    runtime.block_on(runtime.spawn(awaited(db.to_async().with_timeout(PATIENCE))))??;
    db.close()?;

    // The fixture `map/recovered` has run them.
    let _: Cluster = cluster.recover().recover_with("other").recover_with(PathBuf::from("third"));
    Ok(())
}

fn transactions(db: &Replicated) -> Done {
    let created: Revision = db.put_versioned("plan", "A")?;
    let modified: Revision = db.put_versioned(b"plan", vec![b'B'])?;
    let seen: Versioned = shared(db.get_versioned("plan")?.ok_or("no plan")?);
    fields!(seen => value: Value, created: Revision, modified: Revision, lease: Option<LeaseId>);
    assert_eq!((seen.created, seen.modified, seen.lease), (created, modified, None));
    assert_eq!(db.snapshot()?.get_versioned("plan")?, Some(seen.clone()));

    let conditions = [
        Condition::exists("plan"),
        Condition::absent("other"),
        Condition::value("plan", "B"),
        Condition::created("plan", created),
        Condition::modified("plan", modified),
        Condition::unchanged_since("plan", modified),
        !Condition::lease(LeaseId(1)),
    ];
    assert!(shared(conditions[0].clone()) != conditions[1]);
    let txn: Txn = conditions.into_iter().fold(Txn::new(), Txn::when).put("plan", "C").delete("other");
    let txn = shared(txn.then(WriteBatch::new()).otherwise(WriteBatch::new()));

    let mut watch: Watch = db.watch("plan", modified).require_leader();
    let outcome: TxnOutcome = shared(db.transact(txn.clone())?);
    fields!(outcome => succeeded: bool, revision: Revision);
    assert!(outcome.succeeded && !db.transact(txn)?.succeeded && db.transact(Txn::default())? != outcome);
    assert!(watch.next_timeout(PATIENCE)?.is_some());
    Ok(())
}

fn leases(db: &Replicated) -> Done {
    let lease: Lease = shared(db.grant(DAY)?);
    let id: LeaseId = lease.id();
    let LeaseId(number): LeaseId = id;
    assert!(id.to_string() == number.to_string() && id > LeaseId(0) && HashSet::from([id]).contains(&id));
    assert!(lease.is_valid() && !lease.has_ended() && lease.remaining() > Duration::ZERO);
    fields!(db.statistics() => leases: u64);

    let _: Revision = db.put_with_lease("service", "up", id)?;
    db.transact(Txn::new().put("by a transaction", "").with_lease(id))?;
    assert_eq!(db.call("attach", number.to_string())?, [1]);

    let lost: Wait<'static, ()> = sent(lease.lost());
    let ended: Wait<'static, ()> = lease.ended();
    assert_eq!(lost.wait_timeout(Duration::ZERO), None);
    lease.close()?;
    ended.wait();
    assert_eq!(db.get("by a command")?, None);
    Ok(())
}

fn locks(db: &Replicated) -> Done {
    let lock: Lock = shared(db.lock("report", DAY)?);
    let other: Option<Lock> = db.try_lock(b"report", DAY)?;
    assert!(other.is_none() && lock.is_held() && db.transact(Txn::new().when(lock.held()))?.succeeded);
    let _: (&Lease, Wait<'static, ()>) = (lock.lease(), lock.lost());
    let token: u64 = lock.token();
    lock.unlock()?;

    let election: Election = shared(db.election("scheduler")).clone();
    let leadership: Lock = election.campaign("me", DAY).wait()?;
    let leader: Elected = shared(election.leader().wait()?.ok_or("no leader")?);
    fields!(leader => value: Value, token: u64);
    assert!(leader.token > token && election.next_leader(None).wait()? == Some(leader.clone()));
    drop(leadership);
    assert_eq!(election.next_leader(Some(&leader)).wait()?, None);
    Ok(())
}

fn caches(db: &Replicated) -> Done {
    let mut cache: Cache = shared(db.cache("web/")?);
    let empty: Cached = shared(cache.current()).clone();
    db.put("web/a", "up")?;
    let changed: Wait<'_, Result<Cached>> = cache.changed();
    let keys: Cached = changed.wait()?;
    assert!(empty.is_empty() && keys.len() == 1 && keys.revision() > empty.revision());

    let value: Option<Value> = cache.get("web/a");
    let last: Option<(&[u8], &Value)> = keys.iter().next_back();
    assert!(keys.get("web/a") == value.as_ref() && last.is_some() && keys.iter().len() == 1);
    Ok(())
}

async fn awaited(db: AsyncReplicated) -> Result<()> {
    let put: Call<Revision> = db.put_versioned("async", "1");
    let revision = put.await?;
    let get: Call<Option<Versioned>> = db.get_versioned("async");
    assert_eq!(Some(revision), get.await?.map(|seen| seen.modified));
    let transact: Call<TxnOutcome> = db.transact(Txn::new());
    assert!(transact.await?.succeeded);

    let grant: Wait<'static, Result<Lease>> = db.grant(DAY);
    let lease = grant.await?;
    let _: Revision = db.put_with_lease("async", "2", lease.id()).await?;
    let close: Call<()> = lease.close_async();
    close.await?;

    let lock: Lock = db.lock("async", DAY).await?;
    let other: Option<Lock> = db.try_lock("async", DAY).await?;
    assert!(other.is_none() && db.election("async").leader().await?.is_some());
    let unlock: Call<()> = lock.unlock_async();
    unlock.await?;

    let cache: Call<Cache> = db.cache("web/");
    assert!(cache.await?.get("web/a").is_some());
    Ok(())
}
