//! Durability checker: tracks the writes that each node must have, and checks them whenever a reply is sent or a node
//! exposes its contents.
//!
//! | from this moment on | a write survives |
//! |---|---|
//! | its reply, with a log | the end of the process |
//! | its reply, or one that reads its key, under `appendfsync always`; `WAITAOF`; [`SYNCED_NS`] under `everysec`; `SAVE`; a graceful shutdown | a power loss |
//! | without a log: twice that time under `save 1 1`; the reply to a later `FLUSHALL` | a power loss |
//! | in a cluster, any reply that depends on it | every fault |
//!
//! A fault may lose only writes that have not yet reached these points, and only on the affected node. If a log has
//! unsynced bytes when durability is promised, the node becomes a *suspect*: the profile immediately cuts its power and
//! checks what it recovers.

use super::content::{Content, DbKey, KeyValue, LIBRARY, differing};
use super::history::WriteSet;
use super::session::Execution;
use super::{
    CheckResult, Modification, Place, ServerModel, disk, ensure, has_bad_disk, keys_of, now_ns, show, spec_of, wall,
};
use crate::check::evidence::Time;
use crate::check::redis::reply::Reply;
use aidb_redis::command::db::Occasion;
use aidb_redis::command::registry::{BLOCKING, WRITE};
use aidb_redis::command::slot::{part_of, slot};
use aidb_sim::host::world;
use aidb_sim::runtime::exemptions::{Cause, DISK, DISK_OR_STALL, Nodes, applies, count, is_exempt, since};
use std::collections::BTreeMap;
use std::rc::Rc;

/// How long a write may take to become durable under `everysec`, unless the machine stalls.
pub(crate) const SYNCED_NS: u64 = 2_500_000_000;

/// Faults that allow a server to discard writes it previously held.
const DISCARD_CAUSES: &[Cause] = &[Cause::Crash, Cause::DiskError, Cause::Damage, Cause::OtherData, Cause::Roles];

/// One node's copy of a group's data.
#[derive(Default)]
pub(super) struct DataCopy {
    /// `None` while the node is loading or is not the group's leader.
    pub(super) content: Option<Content>,
    /// The history branch that the node appends to.
    pub(super) branch: Option<usize>,
    /// The writes that this copy currently contains.
    pub(super) has: WriteSet,
    /// The writes that originated on this node since its data was last replaced.
    pub(super) own: WriteSet,
    /// Every write that this copy has ever contained.
    pub(super) ever: WriteSet,
    /// The writes in `ever` that were missing when the contents were last matched to the history, and the time of that
    /// match.
    missing: WriteSet,
    pub(super) matched_ns: u64,
    /// Writes that were dropped under an exemption and have not been received again from their origin.
    exempt: WriteSet,
    /// The writes that must survive a process crash.
    crash_safe: WriteSet,
    /// The writes that must survive a power loss.
    durable: WriteSet,
    /// Writes awaiting a periodic sync or snapshot, each with the time from which its deadline is measured.
    awaiting_sync: Vec<(u64, WriteSet)>,
    /// The disk's operation number as of the latest write.
    pub(super) disk_seq: u64,
    /// The disk's data loss count when the process started.
    disk_losses: u64,
    /// Whether the process has finished loading its data.
    is_loaded: bool,
    /// The previous contents, while a load is replacing them.
    replaced: Option<Content>,
    /// When the node last lost leadership.
    pub(super) deposed_ns: u64,
    /// Whether the node is serving data that the model failed to read.
    pub(super) is_unreadable: bool,
    /// When each key was last changed by a command.
    pub(super) written_us: BTreeMap<DbKey, u64>,
}

impl DataCopy {
    fn clear_guarantees(&mut self) {
        self.own = WriteSet::default();
        self.crash_safe = WriteSet::default();
        self.durable = WriteSet::default();
        self.awaiting_sync.clear();
    }

    /// Records a full sync, which makes durable every `acknowledged` write that originated on this node and is still
    /// present.
    fn note_synced(&mut self, acknowledged: &WriteSet) {
        let synced = acknowledged.within(&self.has).within(&self.own);
        self.durable.add(&synced);
    }
}

impl ServerModel {
    pub(crate) fn has_log(&self, node: u8) -> bool {
        self.setting(node, "engine") != "memory" || self.setting(node, "appendonly") == "yes"
    }

    /// Returns whether a node syncs its log before it replies, as it does by default.
    pub(crate) fn syncs_always(&self, node: u8) -> bool {
        self.has_log(node) && ["", "always"].contains(&self.setting(node, "appendfsync"))
    }

    /// Returns whether a node syncs its log at least every second.
    pub(crate) fn syncs_in_time(&self, node: u8) -> bool {
        let may_skip_syncs = self.setting(node, "no-appendfsync-on-rewrite") == "yes";
        self.has_log(node) && self.setting(node, "appendfsync") != "no" && !may_skip_syncs
    }

    /// Records that a process is starting with the given settings.
    pub(crate) fn start_node(&mut self, node: u8, settings: BTreeMap<String, String>) {
        self.settings.insert(node, settings);
        self.causes.note_start(node);

        let losses = disk(node, |disk| disk.losses);
        let copy = self.copies.entry((node, 0)).or_default();
        if copy.disk_losses != losses {
            // The disk lost unsynced bytes, so only durable writes are required to survive.
            copy.disk_losses = losses;
            copy.crash_safe = WriteSet::default();
        }
    }

    /// Exempts the writes on a node's replaced or corrupted disk. A cluster must still retain them.
    pub(crate) fn exempt_disk(&mut self, node: u8) {
        self.copies.entry((node, 0)).or_default().clear_guarantees();
    }

    /// Records a process exit. A slow disk may delay a graceful shutdown, but the final sync is still required.
    pub(crate) fn end_node(&mut self, node: u8, is_graceful: bool) {
        self.note_last_role(node);
        let now_ns = now_ns();
        let persists = self.has_log(node) || !self.setting(node, "save").is_empty();
        let has_synced_all = is_graceful && persists && count("an orderly end syncs all writes", !has_bad_disk(node));
        // Save points follow the wall clock.
        let has_schedule = self.has_log(node) || !self.has_clock_stepped;
        let acknowledged = self.acknowledged.get(&0).cloned().unwrap_or_default();

        for (_, copy) in self.copies.range_mut((node, 0)..(node + 1, 0)) {
            for (replied_ns, writes) in copy.awaiting_sync.drain(..) {
                // A sync or snapshot that started before the write may delay the next one.
                let sync_window_ns = replied_ns.saturating_sub(2 * SYNCED_NS)..replied_ns + SYNCED_NS;
                let is_due = has_schedule && sync_window_ns.end < now_ns;
                if is_due && applies("a write is synced in time", DISK_OR_STALL, Nodes::One(node), sync_window_ns) {
                    copy.durable.add(&writes);
                }
            }
            if has_synced_all {
                copy.note_synced(&acknowledged);
            }

            copy.content = None;
            copy.has = WriteSet::default();
            copy.is_loaded = false;
        }

        self.forget_waiters(node);
        self.causes.note_stop(node);
        self.paused_until_ns.remove(&node);
    }

    /// Checks the durability guarantee implied by an outgoing reply.
    pub(super) fn acknowledge(&mut self, execution: &Execution) -> CheckResult {
        let place = execution.place;
        let promised = if self.is_cluster {
            self.check_reply_in_cluster(execution)?;
            execution.depends_on.clone()
        } else if is_reply_to_write(execution) {
            let local_writes = execution.depends_on.within(&self.copy(place).own);
            if self.has_log(place.node) {
                self.record_log_guarantee(execution, &local_writes);
            } else {
                self.record_snapshot_guarantee(execution, &local_writes);
            }
            local_writes
        } else {
            self.record_read_guarantee(execution);
            return Ok(());
        };

        self.acknowledged.entry(place.group).or_default().add(&promised);
        let now = self.tick();
        self.acknowledgements.push((now, promised));
        Ok(())
    }

    /// Checks that the leader has heard from a peer since the batch started, and that the reply reflects every write
    /// acknowledged before then.
    fn check_reply_in_cluster(&self, execution: &Execution) -> CheckResult {
        let Execution { command, place, began, depends_on, required, .. } = execution;
        self.require_answer(*place, *began, || show(&command.args))?;

        self.history.require(depends_on, required).map_err(|reason| {
            ("lost-write", format!("a reply does not reflect an acknowledged write; {}: {reason}", show(&command.args)))
        })
    }

    /// Records the durability that a reply guarantees for `writes` on a server with a log.
    fn record_log_guarantee(&mut self, execution: &Execution, writes: &WriteSet) {
        let place = execution.place;
        self.copy(place).crash_safe.add(writes);

        if self.syncs_always(place.node) {
            self.require_durable(place, writes, execution.disk_seq);
        } else if self.syncs_in_time(place.node) {
            self.copy(place).awaiting_sync.push((now_ns(), writes.clone()));
        }
    }

    /// Under `appendfsync always`, records that the writes to the keys that a command has read must survive.
    fn record_read_guarantee(&mut self, execution: &Execution) {
        let Execution { command, place, depends_on, disk_seq, .. } = execution;
        let Some(spec) = spec_of(&command.args) else { return };
        if !self.syncs_always(place.node) {
            return;
        }

        let keys = keys_of(spec, &command.args);
        let local_writes = depends_on.within(&self.copy(*place).own);
        let read = self.history.changing(&local_writes, |(db, key)| *db == command.db && keys.contains(&key));
        self.require_durable(*place, &read, *disk_seq);
    }

    /// Records the durability that a reply guarantees for `writes` on a server without a log.
    fn record_snapshot_guarantee(&mut self, execution: &Execution, writes: &WriteSet) {
        let place = execution.place;
        if self.setting(place.node, "save") != "1 1" {
            return;
        }
        // Allow twice as long for a snapshot as for a sync.
        self.copy(place).awaiting_sync.push((now_ns() + SYNCED_NS, writes.clone()));

        // `FLUSHALL` saves before it replies.
        let has_flushed = execution.command.args[0] == b"flushall" && execution.write.is_some();
        if has_flushed && count("FLUSHALL saves before its reply", !has_bad_disk(place.node)) {
            self.copy(place).durable.add(writes);
            self.suspects.push(place.node);
        }
    }

    /// Checks that a peer has responded to the group's leader since the batch `began`. The `cluster` profile checks for
    /// a full quorum.
    pub(super) fn require_answer(&self, place: Place, began: Time, what: impl FnOnce() -> String) -> CheckResult {
        let is_answered = self.answered.get(&(place.node, place.group)).is_some_and(|at| *at > began);
        ensure(is_answered, "unproved-reply", || {
            format!("a leader replied before hearing from any other node; {}", what())
        })
    }

    /// Records that `node` received a message for `group` from a peer.
    #[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only clusters need it"))]
    pub(crate) fn note_answer(&mut self, node: u8, group: usize) {
        let now = self.tick();
        self.answered.insert((node, group), now);
    }

    /// Records that `writes`, which were written by disk operation `disk_seq` or earlier, must survive a power loss.
    fn require_durable(&mut self, place: Place, writes: &WriteSet, disk_seq: u64) {
        if !self.has_log(place.node) {
            // The operator is enabling or disabling the log, so it will not be replayed at the next startup.
            return;
        }
        let copy = self.copy(place);
        if writes.without(&copy.durable).is_empty() {
            return;
        }
        copy.durable.add(writes);
        let losses_at_start = copy.disk_losses;

        // A failed sync may have dropped the bytes, so verify half of these cases by cutting the power.
        let may_have_failed_sync = is_exempt(DISK, Nodes::One(place.node), since(0)) && disk_seq.is_multiple_of(2);
        // The end marker holds no commits, and its length is never synced.
        let is_log = |path: &str| path.contains("/wal/") && !path.contains("/END-") || path.ends_with(".incr.aof");
        let seems_unsynced =
            disk(place.node, |disk| disk.losses != losses_at_start || disk.has_unsynced(disk_seq, is_log));
        if may_have_failed_sync || seems_unsynced {
            self.suspects.push(place.node);
        }
    }

    /// Checks the reply to `WAIT`, or to `WAITAOF` if `is_local` is given. `last` is the session's last write.
    pub(super) fn check_wait(&mut self, last: &Execution, is_local: Option<bool>, replicas: usize) -> CheckResult {
        let place = last.place;
        let Some(number) = last.write else { return Ok(()) };
        if self.is_cluster || !self.copy(place).own.has(number) {
            return Ok(());
        }

        let write = WriteSet::of_one(number);
        if is_local == Some(true) {
            self.require_durable(place, &write, last.disk_seq);
        }

        // The master may count any replica that has ever held the write, or whose contents are unknown.
        let mut countable = 0;
        let mut holders = Vec::new();
        for (&(node, _), copy) in &self.copies {
            if node != place.node && (copy.ever.has(number) || copy.is_unreadable) {
                countable += 1;
                if copy.has.has(number) {
                    holders.push((node, copy.disk_seq));
                }
            }
        }
        ensure(countable >= replicas, "wait-broken", || {
            format!("a master counted a replica that is missing a write; {replicas} for {}", show(&last.command.args))
        })?;

        // `WAITAOF` returns only a count, so we know which replicas have synced only if it counts all of them.
        if is_local.is_some() && countable == replicas {
            for (node, disk_seq) in holders {
                self.require_durable(Place { node, ..place }, &write, disk_seq);
            }
        }
        Ok(())
    }

    /// Checks that replicas have all writes from a master that is failing over or that waited for them before shutdown.
    /// A `successor` must have every write itself.
    pub(crate) fn check_handover(&self, master: u8, successor: Option<u8>) -> CheckResult {
        let master_copy = &self.copies[&(master, 0)];
        let mut replicated = WriteSet::default();
        for (&(node, _), copy) in &self.copies {
            if node != master && successor.is_none_or(|successor| node == successor) {
                // If a replica's contents are unknown, assume that it has every write.
                replicated.add(if copy.is_unreadable { &master_copy.has } else { &copy.ever });
            }
        }

        let written = master_copy.own.within(&master_copy.has);
        self.history
            .require(&replicated, &written)
            .map_err(|reason| ("lost-write", format!("a master left while its replicas were lagging; {reason}")))
    }

    /// Returns the non-exempt writes acknowledged before the given time.
    fn acknowledged_before(&self, moment: Time) -> WriteSet {
        let mut all = WriteSet::default();
        for (_, writes) in self.acknowledgements.iter().filter(|(at, _)| *at < moment) {
            all.add(writes);
        }
        all.without(&self.exempt)
    }

    /// Records the reply to a `SAVE` sent at time `requested`. Half of all saves are verified by cutting the power.
    pub(super) fn note_saved(&mut self, place: Place, requested: Time) {
        if self.has_log(place.node) {
            return;
        }

        let acknowledged = self.acknowledged_before(requested);
        self.copy(place).note_synced(&acknowledged);
        if requested.is_multiple_of(2) {
            self.suspects.push(place.node);
        }
    }

    /// Advances the horizon to the latest time that any clock has shown, and returns it. Comparisons ignore data that
    /// has expired by the horizon.
    pub(super) fn advance_horizon(&mut self) -> u64 {
        let peak_us = world().core.borrow().wall_peak_us;
        let latest_us = peak_us.max(wall(0).now_us);
        self.horizon_ms = self.horizon_ms.max(latest_us / 1000);
        self.horizon_ms
    }

    /// Determines which writes a node's new contents include. `has_lost_memory` is true if the node restarted without a
    /// log.
    pub(super) fn match_history(&mut self, place: Place, when: &str, has_lost_memory: bool) -> CheckResult {
        let horizon_ms = self.advance_horizon();
        let copy = self.copies.entry((place.node, place.group)).or_default();
        let content = copy.content.as_ref().expect("the node's contents have been captured");
        copy.has = self
            .history
            .explain(place.group, content, horizon_ms)
            .map_err(|reason| ("copy-apart", format!("a node has data that no master had, {when}; {reason}")))?;
        copy.ever.add(&copy.has);
        // The node's next write starts a new branch from these contents.
        copy.branch = None;

        if !self.is_cluster {
            self.exempt_discards(place, has_lost_memory);
        }
        Ok(())
    }

    /// Exempts the writes a node has dropped since its contents were last checked, if a qualifying fault hit it in that
    /// interval.
    fn exempt_discards(&mut self, place: Place, has_lost_memory: bool) {
        let mut held_at_origin = WriteSet::default();
        for (&(node, _), other) in &self.copies {
            if node != place.node {
                held_at_origin.add(&other.own.within(&other.has));
            }
        }

        let copy = self.copies.entry((place.node, place.group)).or_default();
        let missing = copy.ever.without(&copy.has);
        let discarded = missing.without(&copy.missing);
        let since_last = since(copy.matched_ns);
        copy.missing = missing;
        copy.matched_ns = now_ns();

        // A replica crash must not exempt writes that its master loses later.
        copy.exempt = copy.exempt.without(&copy.has.within(&held_at_origin));
        if discarded.is_empty() {
            return;
        }

        let has_cause = has_lost_memory || is_exempt(DISCARD_CAUSES, Nodes::One(place.node), since_last);
        if !count("a dropped write stays at the last master", !has_cause) {
            copy.exempt.add(&discarded);
            self.exempt.add(&discarded);
        }
    }

    /// Records that a load is about to replace a node's data. `may_differ` is true if the loaded data may be different.
    pub(super) fn begin_replacement(&mut self, place: Place, may_differ: bool) {
        self.loads += 1;
        let copy = self.copy(place);
        copy.replaced = copy.content.take();
        if may_differ && copy.is_loaded {
            copy.clear_guarantees();
            copy.has = WriteSet::default();
        }
    }

    /// Records that all loads have finished, so their client cache invalidations are now due.
    pub(crate) fn end_loads(&mut self) {
        for modification in self.modified.values_mut() {
            modification.ended = modification.ended.min(self.clock);
        }
    }

    /// Checks a node's database contents, captured under all locks. `None` means that it is not serving them.
    pub(crate) fn check_content(
        &mut self,
        place: Place,
        occasion: Occasion,
        read: Result<Option<Content>, String>,
    ) -> CheckResult {
        if let Err(reason) = &read {
            ensure(has_bad_disk(place.node), "error-without-cause", || {
                format!("a node cannot read its data; {reason}")
            })?;
        }
        let copy = self.copy(place);
        if occasion != Occasion::Inspection {
            copy.is_unreadable = read.is_err();
        }

        // In a cluster the library is metadata, which the register checker covers.
        let mut content = read.unwrap_or_default();
        if self.is_cluster
            && let Some(content) = &mut content
        {
            content.remove(&LIBRARY);
        }

        // The model adopts a cluster node's contents when the node is elected, not at startup.
        let should_adopt = match occasion {
            Occasion::Start => !self.is_cluster,
            Occasion::Replacement => true,
            Occasion::Inspection => false,
        };
        if should_adopt {
            return self.adopt_content(place, occasion, content);
        }

        let Some(found) = content else { return Ok(()) };
        let Some(expected) = self.content(place.node, place.group) else { return Ok(()) };
        self.history
            .compare(&found, expected, self.horizon_ms)
            .map_err(|reason| ("copy-apart", format!("a store differs from its committed batches; {reason}")))
    }

    /// Adopts a node's contents after a start, load or election, and checks that they include its durable writes.
    fn adopt_content(&mut self, place: Place, occasion: Occasion, content: Option<Content>) -> CheckResult {
        self.touch_watches(|watch| watch.place.node == place.node);

        let copy = self.copies.entry((place.node, place.group)).or_default();
        let mut promised = std::mem::take(&mut copy.has);
        if copy.content.is_some() {
            copy.deposed_ns = now_ns();
        }
        // Data loaded during startup is checked only when startup completes.
        copy.is_loaded |= occasion == Occasion::Start || self.is_cluster;
        copy.content = if copy.is_loaded { content } else { None };
        copy.disk_seq = disk(place.node, |disk| disk.seq);

        let replaced = copy.replaced.take();
        let Some(content) = &copy.content else { return Ok(()) };
        if !self.is_cluster
            && let Some(replaced) = &replaced
        {
            // Every key that the load changed must be invalidated in client caches.
            for key in differing(replaced, content, self.horizon_ms) {
                if *key != LIBRARY {
                    let modification = Modification { changed: self.clock, ended: Time::MAX, author: 0 };
                    self.modified.insert((place.node, key.1.clone()), modification);
                }
            }
        }

        let when = if occasion == Occasion::Start { "after startup" } else { "after a load or an election" };
        let has_lost_memory = occasion == Occasion::Start && !self.has_log(place.node);
        self.match_history(place, when, has_lost_memory)?;
        if self.is_cluster {
            // In a cluster, lost writes are detected by checking each of the leader's replies instead.
            return Ok(());
        }

        let copy = &self.copies[&(place.node, place.group)];
        promised.add(&copy.crash_safe);
        promised.add(&copy.durable);
        self.history
            .require(&copy.has, &promised)
            .map_err(|reason| ("lost-write", format!("a durable write was lost {when}; {reason}")))
    }

    /// Checks a backup or a follower's copy, which must contain every write acknowledged before it was `requested`.
    pub(crate) fn check_backup(&mut self, mut content: Content, requested: Time) -> Result<(), String> {
        let horizon_ms = self.advance_horizon();
        if self.is_cluster {
            content.remove(&LIBRARY);
        }

        let mut has = WriteSet::default();
        for group in 0..self.groups {
            let group_content = content.extract_if(.., |key, _| part_of(slot(&key.1), self.groups) == group).collect();
            let writes = self
                .history
                .explain(group, &group_content, horizon_ms)
                .map_err(|reason| format!("a copy has data that no master had; {reason}"))?;
            has.add(&writes);
        }

        self.history
            .require(&has, &self.acknowledged_before(requested))
            .map_err(|reason| format!("a backup is missing an acknowledged write; {reason}"))
    }

    /// Checks that a master has every non-exempt acknowledged write and no expired keys, and that all nodes at its
    /// offset have the same contents.
    pub(crate) fn check_settled(&mut self, master: u8) -> CheckResult {
        let horizon_ms = self.advance_horizon();
        let master_copy = &self.copies[&(master, 0)].content;

        let now_ms = wall(master).now_us / 1000;
        if let Some(((_, name), _)) = master_copy.iter().flatten().find(|(_, value)| value.is_due(now_ms)) {
            return Err(("no-progress", format!("an expired key was never removed; {}", name.escape_ascii())));
        }

        // Writes that expired or cancelled out may be attributed to only one of two identical copies, so take the
        // union.
        let mut has = WriteSet::default();
        let mut required = self.acknowledged.get(&0).cloned().unwrap_or_default();
        for copy in self.copies.values() {
            has.add(&copy.has);
            required = required.without(&copy.exempt);
        }
        self.history
            .require(&has, &required)
            .map_err(|reason| ("lost-write", format!("the final master is missing an acknowledged write; {reason}")))?;

        let Some(expected) = master_copy else { return Ok(()) };
        for found in self.copies.values().filter_map(|copy| copy.content.as_ref()) {
            self.history
                .compare(found, expected, horizon_ms)
                .map_err(|reason| ("copy-apart", format!("a replica differs from its master; {reason}")))?;
        }
        Ok(())
    }

    /// Returns the keys in the node's database 0 that have neither a key TTL nor field TTLs.
    pub(crate) fn lasting_keys(&self, node: u8) -> BTreeMap<Vec<u8>, Rc<KeyValue>> {
        let mut persistent = BTreeMap::new();
        for (_, copy) in self.copies.range((node, 0)..(node + 1, 0)) {
            for ((db, name), value) in copy.content.iter().flatten() {
                if *db == 0 && value.lasts() {
                    persistent.insert(name.clone(), value.clone());
                }
            }
        }
        persistent
    }

    /// Returns whether any node still stores a key in database 0, even an expired one.
    pub(crate) fn stores(&self, name: &str) -> bool {
        let key = (0, name.into());
        self.copies.values().filter_map(|copy| copy.content.as_ref()).any(|content| content.contains_key(&key))
    }

    /// Counts the keys that a node serves in a database, and those among them that have an expiry time.
    pub(crate) fn key_counts(&self, node: u8, db: usize) -> [usize; 2] {
        let all = (0..self.groups).filter_map(|group| self.content(node, group)).flatten();
        let keys = all.filter(|(key, _)| key.0 == db);
        [keys.clone().count(), keys.filter(|(_, value)| value.entry.expiry.is_some()).count()]
    }

    /// Returns the live data size, counting the largest copy of each group.
    pub(crate) fn live_bytes(&self) -> u64 {
        let mut largest = vec![0; self.groups];
        for (&(_, group), copy) in &self.copies {
            let bytes = copy.content.iter().flatten().map(|((_, name), value)| name.len() as u64 + value.bytes()).sum();
            largest[group] = u64::max(largest[group], bytes);
        }
        largest.iter().sum()
    }

    /// Records that the operator changed a setting at runtime.
    pub(crate) fn note_setting(&mut self, node: u8, name: &str, value: &str) {
        self.settings.entry(node).or_default().insert(name.to_owned(), value.to_owned());
    }

    /// Returns the source code of the function library stored on `node`.
    pub(crate) fn library(&self, node: u8) -> Option<&[u8]> {
        let library = self.content(node, 0)?.get(&LIBRARY)?;
        Some(&library.payload)
    }

    /// Returns whether `node` is serving `group`.
    pub(crate) fn serves(&self, node: u8, group: usize) -> bool {
        self.content(node, group).is_some()
    }
}

/// Returns whether a reply acknowledges a write. A write command that changed nothing also counts, unless it timed out.
fn is_reply_to_write(execution: &Execution) -> bool {
    if execution.write.is_some() {
        return true;
    }
    let Some(spec) = spec_of(&execution.command.args) else { return false };
    let has_timed_out = spec.has(BLOCKING) && execution.command.reply == Reply::Null;
    spec.has(WRITE) && !has_timed_out
}
