//! Checks what the manual promises will eventually happen once the clients have stopped.
//!
//! **Invariants,** reported as `no-progress` unless they hold within a minute of the last fault:
//! - Every node reports a leader and the intended members.
//! - Short leases and TTLs expire, even while leadership keeps moving, and so do short-lived deduplication records.
//! - A lease whose handle was dropped is revoked, as long as its node stays open.
//! - Every watch, cache and mirror catches up, and every node's snapshot equals the model.
//! - Once its handles are gone, a node counts no calls, leases or watches.
//!
//! **Invariant,** reported as `idle-lock`: once its holders let go, the lock whose TTL is an hour reaches a healthy
//! waiter within seconds, whichever nodes have restarted and even while another waiter's disk is hung or full.

use super::client::{MapClient, now_ns, set_disk_full};
use super::leases::{Holder, LASTING_LOCK};
use super::shared::{INITIAL_NODES, Stage};
use super::workload::{Api, BrokenDisk, LeaseTtl};
use super::writes::add_ballast;
use aidb::{Result, WriteBatch};
use aidb_env::hooks;
use aidb_sim::runtime::disk::delay_syncs;
use aidb_sim::runtime::net::address_of;
use aidb_sim::runtime::nodes::end_faults;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Allows for an election and for a node to detect its own lag.
const GRANT_TIME: Duration = Duration::from_secs(12);
const DISK_FAULT_TIME: Duration = Duration::from_secs(16);
/// Time for the nodes to connect and catch up, and for a call to reach the leader.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Transfers at this interval keep every leader from outlasting a lease.
const CHURN_INTERVAL: Duration = Duration::from_millis(260);
/// The production value of the knob `replicated.retry_ms`.
const RETRY_TIMEOUT_MS: u64 = 1000;
/// Enough to use up the space that a log has reserved.
const FILLER_BYTES: u32 = 300_000;

impl MapClient {
    pub(super) fn finish(&self) -> Result<()> {
        if self.handles.full_until_ns.get().is_some() {
            self.await_that("its disk has space", || self.handles.full_until_ns.get().is_none())?;
        }
        self.meet(Stage::StepsDone)?;
        if !self.run.members().contains(&self.node.number()) {
            self.keep_only(|_| false);
            return Ok(());
        }

        if self.run.workload.settings.calms_early {
            end_faults(1);
        }
        self.keep_only(Holder::is_lasting_lock);
        self.await_that("it sees the intended members", || self.has_intended_members())?;
        self.await_that("the transient data is gone", || self.has_lost_transient_data())?;
        self.await_that("its views catch up", || self.has_caught_up() && self.take_view(false, Api::Blocking).is_ok())?;
        if self.handles.mirror.borrow().is_some() {
            self.await_that("its mirror catches up", || self.read_mirror(true).is_ok())?;
        }
        if self.run.with(|state| state.uses_lasting_lock) {
            self.pass_lasting_lock()?;
        }
        self.reach(Stage::LockGranted);

        self.keep_only(|_| false);
        drop((self.handles.watches.take(), self.handles.caches.take(), self.handles.mirror.take()));
        self.await_that("it is idle", || {
            let statistics = self.db.statistics();
            statistics.waiting_calls + statistics.waiting_bytes + statistics.leases + statistics.watches == 0
        })
    }

    fn reach(&self, stage: Stage) {
        self.run.with(|state| state.stages.insert(self.node.number(), stage));
    }

    /// Waits for the other members to reach `stage`.
    fn meet(&self, stage: Stage) -> Result<()> {
        self.reach(stage);
        self.await_that(&format!("all nodes reach {stage:?}"), || self.run.have_all_reached(stage))
    }

    fn keep_only(&self, keeps: fn(&Holder) -> bool) {
        self.handles.keeps.set(keeps);
        self.handles.audit_holders();
    }

    fn has_intended_members(&self) -> bool {
        let Some(status) = self.db.changes().next() else { return false };
        if let Some(leaving) = self.run.with(|state| state.leaving).map(address_of)
            && status.nodes.iter().any(|node| node.address == leaving)
        {
            // Ignore the result: the next poll retries.
            let _ = self.db.forget(leaving);
            return false;
        }
        let members = self.run.members();
        let votes = |member: &u8| status.nodes.iter().any(|node| node.votes && node.address == address_of(*member));
        status.leader.is_some() && status.nodes.len() == members.len() && members.iter().all(votes)
    }

    fn has_lost_transient_data(&self) -> bool {
        let settings = self.run.workload.settings;
        if settings.churns_at_end && self.history(|history| history.has_brief_leases()) {
            self.node.env().sleep(CHURN_INTERVAL);
            // Ignore the result: the next poll retries.
            let _ = self.db.transfer_leadership();
        }

        // The other nodes make calls again once they have seen that the records are gone.
        let forgets_calls = settings.retention_ms.is_some() && !self.run.with(|state| state.has_forgotten_calls);
        let members = self.run.members();
        let is_gone = self
            .history(|history| !(history.has_transient_data(&members) || forgets_calls && history.remembers_calls()));
        self.run.with(|state| state.has_forgotten_calls |= is_gone);
        is_gone
    }

    fn pass_lasting_lock(&self) -> Result<()> {
        let env = self.node.env();
        self.meet(Stage::Quiet)?;
        end_faults(1);

        // A stalled command would hold up the lock, and its transfers could make the broken disk's node the leader.
        self.run.stall.store(false, Ordering::Relaxed);
        self.await_that("leadership rests", || Some(now_ns()) >= self.run.with(|state| state.churns_until_ns))?;
        self.await_that("it has caught up", || self.db.delete(LASTING_LOCK).is_ok() && self.db.snapshot().is_ok())?;
        env.sleep(SETTLE_TIME);
        self.meet(Stage::Calm)?;

        let may_be_blocked = || self.run.with(|state| state.may_block_lasting_lock);
        if !may_be_blocked() {
            self.require_grant()?;
        }
        self.reach(Stage::LockGranted);
        self.keep_only(|_| false);

        let deadline_ns = now_ns() + (DISK_FAULT_TIME + GRANT_TIME).as_nanos() as u64;
        self.await_that("its waiters get the lock", || {
            if may_be_blocked() {
                // Break the lock by hand, as the manual describes. The next poll retries after an error.
                let _ = self.look_up_leader(LeaseTtl::Hour, true, Api::Blocking);
            }
            let is_done = self.handles.waiters.get() == 0;
            self.require(is_done || now_ns() < deadline_ns, "idle-lock", || {
                "a waiter did not get a free lock".to_owned()
            });
            is_done
        })
    }

    fn require_grant(&self) -> Result<()> {
        let number = self.node.number();
        let fault = self.run.workload.settings.broken_disk;
        let victim = fault.map(|(BrokenDisk::Hung(node) | BrokenDisk::Full(node))| node.get());
        let is_prober = number == victim.map_or(1, |victim| victim % INITIAL_NODES + 1);

        if victim == Some(number) {
            // A leader whose disk hangs cannot reach its successor, so its leases expire by their TTL instead.
            self.await_that("another node leads", || self.db.transfer_leadership().is_ok())?;
            self.node.env().sleep(SETTLE_TIME);
            match fault {
                Some(BrokenDisk::Full(_)) => set_disk_full(number, true),
                _ => delay_syncs(number, DISK_FAULT_TIME, DISK_FAULT_TIME),
            }
        }
        self.meet(Stage::DiskBroken)?;
        if is_prober && matches!(fault, Some(BrokenDisk::Full(_))) {
            let mut filler = WriteBatch::new();
            add_ballast(&mut filler, FILLER_BYTES);
            self.await_that("the log is full", || self.db.write(filler.clone()).is_ok())?;
        }
        self.meet(Stage::LogFilled)?;

        self.keep_only(|_| false);
        if is_prober {
            let outcome = self.probe_lasting_lock();
            let is_excused = self.run.with(|state| state.may_block_lasting_lock);
            self.require(outcome.is_ok() || is_excused, "idle-lock", || {
                format!("a healthy waiter did not get a free lock; {fault:?}, {outcome:?}")
            });
        }
        let outcome = self.meet(Stage::LockGranted);
        set_disk_full(number, false);
        outcome
    }

    /// Takes and releases the lasting lock, waiting for [`GRANT_TIME`] at most.
    fn probe_lasting_lock(&self) -> Result<()> {
        let ttl = Duration::from_millis(LeaseTtl::Hour.get());
        let lock = |time| self.db.to_async().with_timeout(time).lock(LASTING_LOCK, ttl).wait().map(drop);
        let deadline_ns = now_ns() + GRANT_TIME.as_nanos() as u64;
        let resends_early = || hooks::limit("replicated.retry_ms", RETRY_TIMEOUT_MS) < RETRY_TIMEOUT_MS;

        match lock(GRANT_TIME) {
            // A call that was sent twice fails if its session has expired, because the first copy may have run. A
            // healthy leader answers before the second copy unless the retry timeout is lowered.
            Err(error) if error.to_string().contains("session has expired") && resends_early() => {
                lock(Duration::from_nanos(deadline_ns.saturating_sub(now_ns())))
            }
            outcome => outcome,
        }
    }
}
