//! Checks a replica's applied state, after recovery, during snapshot installs and on request.
//!
//! **Invariants:**
//! - A view holds exactly one committed version, even if its generation is replaced while it is taken or read.
//! - The applied index determines the term, the membership and the data, and never decreases within a process.
//! - A replica switches to a generation only once its log durably names it, and keeps no keys of earlier ones.
//!
//! **Tripped by** `raft_part_begins_late`, `raft_old_life_applied` and `raft_tombstone_not_synced`.

use super::data;
use super::process::Process;
use super::shared::enforce;
use aidb::Result;
use aidb_consensus::cluster::format;
use aidb_consensus::cluster::format::Applied;
use aidb_consensus::raft::{Generation, LeaderTerm};
use aidb_redis::command::store::Store;
use aidb_sim::{Fault, Simulated};
use std::sync::Arc;
use std::time::Duration;

/// How many views a reader takes back to back while it waits for a snapshot to be installed.
const RACING_VIEWS_MAX: u32 = 24;

/// A replica's applied data at one moment.
struct View {
    data: Arc<dyn Store>,
    /// The applied index that the replica had published before.
    applied_min: u64,
}

impl Process {
    pub(super) fn inspect(&self, group: usize) -> Result<()> {
        self.check_view(group, &self.view(group))
    }

    /// Reads a replica while it switches to a snapshot that it has just received.
    pub(super) fn inspect_install(&self, group: usize) -> Result<()> {
        let store = self.node.store(group);
        let replaced = store.generation();
        let mut view = self.view(group);

        // Any request starts a round, which would otherwise wait for the next tick.
        self.node.ask(group, LeaderTerm(0), Box::new(drop));
        for _ in 0..RACING_VIEWS_MAX {
            if store.generation() != replaced {
                break;
            }
            view = self.view(group);
        }

        self.env.sleep(Duration::from_millis(20));
        self.check_view(group, &view)
    }

    /// Checks a replica that has left the generation `replaced`.
    pub(super) fn inspect_switch(&self, group: usize, replaced: Generation) -> Result<()> {
        let current = self.node.store(group).generation();
        if self.shared.durable_state(self.number, group).is_none_or(|state| state.life < current) {
            let what = format!("node {} uses {current:?}, which its durable log does not name", self.number);
            self.env.violation("broken-promise", what);
        }

        // The worker may still be deleting `replaced`, but has finished with the generation before it.
        if let Some(older) = self.groups[group].replaced.replace(Some(replaced)) {
            let mut keys = self.node.engine().range(format::engine_key(older, b"")..format::engine_end(older));
            let was_full = || self.env.fired().iter().any(|event| matches!(event.fault, Fault::NoSpace { .. }));
            if keys.next().transpose()?.is_some() && !was_full() {
                self.env.violation("unbounded", format!("node {} keeps the replaced {older:?}", self.number));
            }
        }
        self.inspect(group)
    }

    /// Checks a node that was just opened and has no threads yet.
    pub(super) fn inspect_recovery(&self) -> Result<()> {
        let current: Vec<_> = self.shared.groups().map(|group| Some(self.node.store(group).generation())).collect();
        for entry in self.node.engine().iter() {
            if !current.contains(&format::generation_of(&entry?.key)) {
                self.env.violation("unbounded", format!("node {} recovers an unused generation", self.number));
            }
        }
        for group in self.shared.groups() {
            self.inspect(group)?;
        }
        Ok(())
    }

    fn view(&self, group: usize) -> View {
        let replica = self.node.replica(group);
        let (applied, _) = self.node.progress(group);
        let data = self.node.store(group).applied_data();
        View { data, applied_min: if self.node.replica(group) == replica { applied } else { 0 } }
    }

    fn check_view(&self, group: usize, View { data, applied_min }: &View) -> Result<()> {
        let node = self.number;
        let version = data::version_of(&**data)?;
        let content = self.shared.group(group, |group| group.versions.content(version));
        if let Some(difference) = data::difference(&**data, &content, 0..content.len(), false)? {
            self.env
                .violation("replicas-apart", format!("node {node} has applied version {version}, but {difference}"));
        }
        enforce("not-linearizable", self.shared.group(group, |group| group.versions.commit(version)));

        let record = data.get(&format::applied_key(Generation::FIRST)[format::GENERATION_BYTES..])?;
        let record = record.as_deref().unwrap_or_default();
        // A new group's log begins after entry 1, which is never applied.
        let applied = Applied::decode(record).map_or(1, |applied| applied.last.index);
        let may_be_discarded = record.is_empty() && self.shared.discarding(group) == Some(node);
        if applied < *applied_min && !may_be_discarded {
            let what = format!("node {node} has applied entry {applied_min}, but its data is at entry {applied}");
            self.env.violation("replicas-apart", what);
        }

        let version = version.to_le_bytes();
        let entries = if self.shared.has_databases { data::database_entries(&**data)? } else { Vec::new() };
        let state = entries.iter().map(|(key, value)| (&key[..], &value[..])).chain([(record, &version[..])]);
        enforce("replicas-apart", self.shared.replicas(group, |replicas| replicas.holds(node, applied, state)));
        Ok(())
    }
}
