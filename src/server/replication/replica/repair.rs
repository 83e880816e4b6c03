//! [`ReplicaRepair`]: repairs a replica by running a full resync and then dropping its corrupt tables.
//!
//! A full resync writes under fresh key prefixes (*epochs*), so it depends on no older table. If it fails, the replica
//! resumes streaming and retries later, since the master may be corrupt too.
//!
//! **Invariant:** a resync starts only after a delayed second read confirms the corruption. Corrupt data is kept until
//! the resync has replaced it. If there is no room for both, it is deleted once the master has started sending and has
//! reported no corruption of its own. **Checked by** `a_replica_replaces_corrupt_files_by_a_full_resync` and
//! `sim/workloads/src/profile/node/fault_scenarios.rs`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::status::LinkState;
use crate::replication::Replication;
use aidb_engine::base::Result;
use aidb_engine::base::health::{RepairHistory, RepairStatus};
use aidb_engine::base::key::SeqNum;
use aidb_engine::lsm::corruption::{REMEDY_DISCARD, is_discardable};
use aidb_engine::lsm::{DB, WAY_OUT, WAY_OUT_BY_FAILOVER};
use aidb_env::{Env, Mono};
use aidb_env::{Mutex, hooks};

/// Initial retry delay after a failed resync. It doubles up to 64 times this value.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// Minimum delay before a second read confirms corruption.
const CONFIRM_DELAY: Duration = Duration::from_millis(200);

/// The state of a replica's corruption repair.
#[derive(Default)]
pub(crate) struct ReplicaRepair {
    /// Tells the link to reconnect and request a full resync.
    pub(super) wants_copy: AtomicBool,
    /// Whether a resync ran out of space because the corrupt data was still on disk.
    pub(super) lacks_space: AtomicBool,
    state: Mutex<RepairState>,
}

#[derive(Default)]
struct RepairState {
    history: RepairHistory,
    /// The current repair's attempt count, and the time of its next attempt.
    next: Option<(u32, Mono)>,
    /// Corrupt tables still pinned by snapshots, and the sequence number at which they were replaced.
    replaced: Option<(Vec<u64>, SeqNum)>,
    repairs: u64,
}

impl ReplicaRepair {
    pub(crate) fn is_failing(&self) -> bool {
        self.state.lock().history.is_failing(Env::current().wall().0 / 1000)
    }

    /// Returns the number of completed repairs.
    pub(crate) fn count(&self) -> u64 {
        self.state.lock().repairs
    }

    fn end(&self) {
        let mut state = self.state.lock();
        state.next = None;
        state.replaced = None;
        state.history.ended_ms = Env::current().wall().0 / 1000;
        state.repairs += 1;
        for flag in &[&self.lacks_space, &self.wants_copy] {
            flag.store(false, Ordering::Relaxed);
        }
        tracing::info!("the repair is complete: the damaged files are deleted");
    }
}

impl Replication {
    /// Returns the engine, or `None` on a cluster node, which has its own repair mechanism.
    pub(super) fn own_engine(&self) -> Option<&DB> {
        if self.cluster.is_some() { None } else { self.backend.engine() }
    }

    pub(super) fn damaged_tables(&self) -> Vec<u64> {
        self.own_engine().map(DB::damaged_tables).iter().flatten().map(|table| table.number).collect()
    }

    fn is_damaged(&self) -> bool {
        !self.damaged_tables().is_empty() || self.backend.aside.lock().is_some()
    }

    fn can_discard(&self) -> bool {
        let errors = self.own_engine().map(DB::corruption_errors).unwrap_or_default();
        !errors.is_empty() && errors.iter().all(is_discardable)
    }

    /// Returns the repair status or remedy for a corrupt standalone server.
    pub(crate) fn repair_status(&self) -> RepairStatus {
        let copied_bytes = self.replica.copied_bytes();
        let is_replaced = self.repair.state.lock().replaced.is_some();
        let words = match self.replica.role() {
            None if !self.replicas.positions().is_empty() => WAY_OUT_BY_FAILOVER,
            None if self.can_discard() => REMEDY_DISCARD,
            None => WAY_OUT,
            Some(_) if is_replaced => {
                "the copy is complete, and the damaged files go once no backup or view reads them"
            }
            Some(_) if copied_bytes.is_some() => "the repair copies the data of the master",
            Some((_, LinkState::Up, _)) => "the repair pauses before its next copy of the master",
            Some(_) => "the repair waits for a link to the master: see master_link_error in INFO replication",
        };
        RepairStatus { words, groups_left: usize::from(!is_replaced), copied_bytes: copied_bytes.unwrap_or(0) }
    }

    /// Advances the repair, if any. Call this once a second from a thread that may block.
    pub(crate) fn advance_repair(&self) {
        self.drop_replaced().unwrap_or_else(|error| tracing::warn!(%error, "the repair failed and will be retried"));
        if let Some(engine) = self.own_engine() {
            engine.set_has_replicas(!self.replicas.positions().is_empty());
        }

        if !self.try_start_attempt() {
            return;
        }
        if let Some(engine) = self.own_engine() {
            engine.check_damage_again();
        }
        if self.is_damaged() {
            hooks::reached("server.replica_repairs");
            self.repair.wants_copy.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether a resync attempt is due, and if so schedules the next one.
    fn try_start_attempt(&self) -> bool {
        let link = match self.replica.role() {
            Some((_, link, _)) if self.is_damaged() => Some(link),
            _ => None,
        };
        let RepairState { history, next, replaced, .. } = &mut *self.repair.state.lock();
        if link.is_none() || replaced.is_some() {
            *next = None;
            // Transient corruption does not justify flushing the data before the next resync.
            self.repair.lacks_space.store(false, Ordering::Relaxed);
            self.repair.wants_copy.store(false, Ordering::Relaxed);
            return false;
        }

        let now = self.env.now();
        let (count, due) = next.get_or_insert_with(|| {
            let delay = history.begin(self.env.wall().0 / 1000).max(CONFIRM_DELAY);
            (0, now.after(delay))
        });
        if now < *due || link == Some(LinkState::Copying) {
            return false;
        }

        *due = now.after(RETRY_DELAY * (1 << (*count).min(6)));
        *count += 1;
        true
    }

    /// Records that a full resync ran out of space.
    pub(super) fn note_lack_of_space(&self) {
        if self.is_damaged() {
            self.repair.lacks_space.store(true, Ordering::Relaxed);
            self.repair.wants_copy.store(true, Ordering::Relaxed);
        }
    }

    /// Deletes quarantined files and `tables`, which predate the current databases.
    pub(super) fn drop_corrupt_tables(&self, tables: Vec<u64>) -> Result<()> {
        let aside = self.backend.aside.lock().clone();
        let Some(engine) = self.own_engine() else { return Ok(()) };
        if tables.is_empty() && aside.is_none() {
            return Ok(());
        }

        self.backend.databases().rewrite_id_bound()?;
        let seq = engine.flush_copy()?;
        if let Some(aside) = aside {
            aside.remove()?;
        }
        *self.backend.aside.lock() = None;
        self.repair.state.lock().replaced = Some((tables, seq));
        self.drop_replaced()
    }

    fn drop_replaced(&self) -> Result<()> {
        let replaced = self.repair.state.lock().replaced.clone();
        if let Some(((tables, seq), engine)) = replaced.zip(self.own_engine())
            && (tables.is_empty() || engine.drop_damaged(&tables, seq)?)
            && self.repair.state.lock().replaced.take().is_some()
        {
            self.repair.end();
        }
        Ok(())
    }
}
