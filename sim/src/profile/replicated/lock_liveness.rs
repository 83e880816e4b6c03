//! Checks that a free lock with a healthy waiter is granted, and reports `idle-lock` otherwise.
//!
//! The workload's short TTLs and faults would hide a blocked queue, so this check runs after it, on the same disks. A
//! random node holds or waits for the lock, and a healthy waiter queues behind it. All use a TTL of an hour, so expiry
//! cannot unblock the queue. The check then disrupts the first node. The lock must be granted within seconds, while the
//! disruption lasts.

use super::drive::MapRun;
use crate::base::chooser::Salted;
use crate::host::world;
use crate::{SimEnv, SimNet, roll};
use aidb::env::{Env, EnvJoin};
use aidb::replicated::{Cluster, Replicated};
use aidb::{Options, Result, WriteBatch};
use std::collections::BTreeMap;
use std::time::Duration;

const LOCK: &str = "liveness";
const TTL: Duration = Duration::from_secs(3600);
/// Allows for an election and for a node to detect its own lag.
const GRANT_TIME: Duration = Duration::from_secs(12);
const DISK_FAULT_TIME: Duration = Duration::from_secs(16);
const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// Time for the nodes to connect and catch up, and for a call to reach the leader.
const SETTLE_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Disruption {
    HungDisk,
    FullDisk,
    Restart,
    UnlockInOutage,
}

struct LockCluster<'r> {
    env: &'r SimEnv,
    run: &'r MapRun,
    machines: Vec<SimEnv>,
    nodes: BTreeMap<u8, Replicated<SimEnv>>,
}

/// Runs the check. All nodes must have stopped, and the random faults must have ended.
pub(super) fn check(env: &SimEnv, run: &MapRun) {
    use Disruption::{FullDisk, HungDisk, Restart, UnlockInOutage};
    let mut random = Salted::new(roll(run.seed, "lock liveness", 1));
    let disruption = random.pick(&[HungDisk, FullDisk, Restart, Restart, UnlockInOutage]);
    let count = run.workload.nodes;
    let victim = 1 + random.below(count.into()) as u8;
    env.tell(|| format!("checking lock liveness: {disruption:?} on node {victim}"));

    let machines = (1..=count).map(|node| world().begin(node)).collect();
    let mut cluster = LockCluster { env, run, machines, nodes: BTreeMap::new() };
    let healthy = victim % count + 1;
    let outcome = cluster.open_all().and_then(|()| match disruption {
        HungDisk | FullDisk => cluster.break_disk(victim, healthy, disruption),
        Restart => cluster.restart(victim, healthy, random.one_in(2)),
        UnlockInOutage => cluster.unlock_in_outage(victim, healthy),
    });
    if let Err(error) = outcome {
        env.violation("no-progress", format!("a call failed on a healthy node; {disruption:?}: {error}"));
    }
}

impl LockCluster<'_> {
    /// Opens the nodes that are closed, and waits until all have caught up.
    fn open_all(&mut self) -> Result<()> {
        let workload = &self.run.workload;
        for (node, machine) in (1..).zip(&self.machines) {
            if self.nodes.contains_key(&node) {
                continue;
            }
            self.run.history.borrow_mut().note_restart(node);
            let cluster = Cluster::over(SimNet::new(node, workload.nodes));
            let cluster = cluster.log_bytes(workload.log_bytes).timeout(CALL_TIMEOUT);
            self.nodes.insert(node, Replicated::open_in(machine.clone(), "/db", cluster, Options::default())?);
        }

        for db in self.nodes.values() {
            db.to_async().with_timeout(2 * GRANT_TIME).snapshot().wait()?;
        }
        self.env.sleep(SETTLE_TIME);
        Ok(())
    }

    /// The rule: nobody is using the lock, so `node` must get it.
    fn require_grant(&self, node: u8, after: &str) -> Result<()> {
        match self.nodes[&node].to_async().lock(LOCK, TTL).wait_timeout(GRANT_TIME) {
            Some(lock) => lock.map(drop),
            None => self.env.violation("idle-lock", format!("a healthy waiter did not get a free lock after {after}")),
        }
    }

    fn break_disk(&self, victim: u8, healthy: u8, disruption: Disruption) -> Result<()> {
        // A leader whose disk hangs cannot reach its successor, so its leases expire by their TTL instead.
        self.nodes[&victim].transfer_leadership()?;
        let holder = self.nodes[&healthy].lock(LOCK, TTL)?;
        let waiting = self.nodes[&victim].to_async().lock(LOCK, TTL);
        let waiter = self.env.spawn_local("lagging waiter", move || {
            if !matches!(waiting.wait_timeout(DISK_FAULT_TIME + GRANT_TIME), Some(Ok(_))) {
                SimEnv::default().violation("idle-lock", "a waiter did not get a free lock after its disk recovered");
            }
        });
        self.env.sleep(SETTLE_TIME);

        let set_quota = |quota| world().disks[usize::from(victim)].borrow_mut().quota = quota;
        if disruption == Disruption::HungDisk {
            self.env.delay_syncs(victim, DISK_FAULT_TIME, DISK_FAULT_TIME);
        } else {
            set_quota(Some(("/db/", 0)));
            // Use up the space that the log has reserved.
            let mut ballast = WriteBatch::new();
            for _ in 0..6 {
                ballast.delete([b'~'; 50_000]);
            }
            self.nodes[&healthy].write(ballast)?;
        }

        holder.unlock()?;
        self.require_grant(healthy, "another waiter's disk failed")?;
        set_quota(None);
        waiter.join();
        Ok(())
    }

    fn restart(&mut self, victim: u8, healthy: u8, changes_leader: bool) -> Result<()> {
        let db = &self.nodes[&victim];
        let _holder = db.lock(LOCK, TTL)?;
        let _candidate = db.election(LOCK).campaign("dead", TTL);
        let plain = db.grant(TTL)?;
        let bystander = self.nodes[&healthy].lock("bystander", TTL)?;
        for lease in [&plain, bystander.lease()] {
            self.run.history.borrow_mut().note_promise(lease.id().0, u64::MAX);
        }

        // Closing a node with live handles leaves their leases behind, just as a crash does.
        self.nodes.remove(&victim);
        if changes_leader {
            self.nodes[&healthy].transfer_leadership()?;
        }
        self.open_all()?;
        self.require_grant(healthy, "its holder restarted")?;
        self.run.history.borrow_mut().release(bystander.token());
        Ok(())
    }

    fn unlock_in_outage(&mut self, victim: u8, healthy: u8) -> Result<()> {
        let holder = self.nodes[&victim].lock(LOCK, TTL)?;
        self.nodes.retain(|node, _| *node == victim);
        self.env.sleep(CALL_TIMEOUT);
        assert!(holder.unlock().is_err(), "an unlock needs a quorum");

        self.open_all()?;
        self.require_grant(healthy, "an unlock during an outage")
    }
}
