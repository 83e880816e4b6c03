//! The writes that each copy must have, judged when a reply is sent and whenever a node shows its content.
//!
//! | from this moment on | a write survives |
//! |---|---|
//! | its reply, with a log | the end of the process |
//! | its reply under `appendfsync always`; `WAITAOF`; [`SYNCED_NS`] under `everysec`; `SAVE`; an orderly end | a power loss |
//! | without a log: twice that time under `save 1 1`; the reply to a later `FLUSHALL` | a power loss |
//! | in a cluster, any reply that rests on it | every fault |
//!
//! A fault excuses only the writes that have not reached their moment. If a log has unsynced bytes when a promise is made, the node
//! becomes a *suspect*: the profile cuts its power at once, so that its recovery decides.

use super::content::{Content, KeyValue, LIBRARY, differing};
use super::history::WriteSet;
use super::session::Execution;
use super::{Judged, Place, ServerModel, disk, ensure, now_ns, show, spec_of, wall};
use crate::check::evidence::Time;
use crate::check::redis::reply::Reply;
use crate::host::world;
use aidb::command::db::Occasion;
use aidb::command::registry::{BLOCKING, Spec, WRITE};
use aidb::command::slot::{part_of, slot};
use std::collections::BTreeMap;
use std::rc::Rc;

/// The time after which a write is durable under `everysec`, unless the machine stalls.
pub(crate) const SYNCED_NS: u64 = 2_500_000_000;

/// The data of one group at one node.
#[derive(Default)]
pub(super) struct DataCopy {
    /// `None` while the node loads it, or does not lead the group.
    pub(super) content: Option<Content>,
    /// The branch of the history to which it writes.
    pub(super) branch: Option<usize>,
    /// The writes that it has; that it has made since its data was last replaced; that it ever had.
    pub(super) has: WriteSet,
    pub(super) own: WriteSet,
    pub(super) ever: WriteSet,
    /// The writes that must survive its process, and a power loss.
    kept: WriteSet,
    durable: WriteSet,
    /// Writes that `everysec` has to sync, with the times of their replies.
    ageing: Vec<(u64, WriteSet)>,
    /// The last operation of the disk at its last write, and the disk's losses before its process began.
    pub(super) disk_seq: u64,
    disk_losses: u64,
    is_loaded: bool,
    /// The content that a load is replacing.
    replaced: Option<Content>,
    /// The time at which the node last stopped leading.
    pub(super) deposed_ns: u64,
    /// Whether the node serves a content that the model could not read.
    pub(super) is_unreadable: bool,
    /// The time of the last command that has changed each key.
    pub(super) written_us: BTreeMap<super::content::DbKey, u64>,
}

impl DataCopy {
    fn forget_promises(&mut self) {
        (self.own, self.kept, self.durable, self.ageing) = Default::default();
    }
}

impl ServerModel {
    pub(crate) fn has_log(&self, node: u8) -> bool {
        self.setting(node, "engine") != "memory" || self.setting(node, "appendonly") == "yes"
    }

    /// Records that a process begins, with these settings.
    pub(crate) fn start_node(&mut self, node: u8, settings: BTreeMap<String, String>) {
        self.settings.insert(node, settings);
        let losses = disk(node, |disk| disk.losses);
        let copy = self.copies.entry((node, 0)).or_default();
        if std::mem::replace(&mut copy.disk_losses, losses) != losses {
            copy.kept = WriteSet::default();
        }
    }

    /// Excuses the writes on a node's disk, which was replaced or damaged. A cluster must keep them all the same.
    pub(crate) fn excuse_disk(&mut self, node: u8) {
        self.copies.entry((node, 0)).or_default().forget_promises();
    }

    /// Records the end of a process. It `is_punctual` if nothing has delayed or failed its syncs.
    pub(crate) fn end_node(&mut self, node: u8, is_orderly: bool, is_punctual: bool) {
        let now_ns = now_ns();
        let saves = self.has_log(node) || !self.setting(node, "save").is_empty();
        let acknowledged = self.acknowledged.get(&0).cloned().unwrap_or_default();
        // Save points follow the wall clock.
        let is_timely = is_punctual && (self.has_log(node) || !self.has_clock_stepped);
        for (_, copy) in self.copies.range_mut((node, 0)..(node + 1, 0)) {
            let synced = copy.ageing.drain(..).filter(|(at_ns, _)| is_timely && at_ns + SYNCED_NS < now_ns);
            for (_, writes) in synced {
                copy.durable.add(&writes);
            }
            if is_orderly && is_punctual && saves {
                copy.durable.add(&acknowledged.within(&copy.has).within(&copy.own));
            }
            (copy.content, copy.has, copy.is_loaded) = Default::default();
        }
        self.forget_waiters(node);
        self.paused_until_ns.remove(&node);
    }

    /// Judges the promise in a reply that leaves a node.
    pub(super) fn acknowledge(&mut self, execution: &Execution) -> Judged {
        let Execution { command, place, began, rests_on, required, .. } = execution;
        let has_timed_out = |spec: &Spec| spec.has(BLOCKING) && command.reply == Reply::Null;
        let mut promised = rests_on.clone();
        if self.is_cluster {
            self.require_answer(*place, *began, || show(&command.args))?;
            let judged = self.history.require(rests_on, required);
            judged.map_err(|why| {
                ("lost-write", format!("a reply misses an acknowledged write; {}: {why}", show(&command.args)))
            })?;
        } else if execution.write.is_some()
            || spec_of(&command.args).is_some_and(|spec| spec.has(WRITE) && !has_timed_out(spec))
        {
            promised = promised.within(&self.copy(*place).own);
            if self.has_log(place.node) {
                self.copy(*place).kept.add(&promised);
                let is_suspended = self.setting(place.node, "no-appendfsync-on-rewrite") == "yes";
                match self.setting(place.node, "appendfsync") {
                    "always" => self.promise_durable(*place, &promised, execution.disk_seq),
                    policy if policy == "no" || is_suspended => {}
                    _ => self.copy(*place).ageing.push((now_ns(), promised.clone())),
                }
            } else if self.setting(place.node, "save") == "1 1" {
                self.copy(*place).ageing.push((now_ns() + SYNCED_NS, promised.clone()));
                if command.args[0] == b"flushall" && execution.write.is_some() && !self.may_refuse {
                    self.copy(*place).durable.add(&promised);
                    self.suspects.push(place.node);
                }
            }
        } else {
            return Ok(());
        }

        self.acknowledged.entry(place.group).or_default().add(&promised);
        let now = self.tick();
        self.acknowledgements.push((now, promised));
        Ok(())
    }

    /// Checks that another node has answered the leader of a group since a batch `began`. Profile `cluster` counts the majority.
    pub(super) fn require_answer(&self, place: Place, began: Time, what: impl FnOnce() -> String) -> Judged {
        let is_answered = self.answered.get(&(place.node, place.group)).is_some_and(|at| *at > began);
        ensure(is_answered, "unproved-reply", || {
            format!("a leader sends a result before any other node has answered; {}", what())
        })
    }

    /// Records that a node has got a message of a group from another one.
    pub(crate) fn note_answer(&mut self, node: u8, group: usize) {
        let now = self.tick();
        self.answered.insert((node, group), now);
    }

    fn promise_durable(&mut self, place: Place, writes: &WriteSet, disk_seq: u64) {
        let copy = self.copy(place);
        let is_new = writes.without(&copy.durable).numbers().next().is_some();
        let losses = copy.disk_losses;
        copy.durable.add(writes);
        let is_log = |path: &str| path.contains("/wal/") || path.ends_with(".incr.aof");
        // A failed sync may have dropped the bytes.
        let is_doubtful = self.may_refuse && disk_seq.is_multiple_of(2);
        if is_new
            && (is_doubtful || disk(place.node, |disk| disk.losses != losses || disk.has_unsynced(disk_seq, is_log)))
        {
            self.suspects.push(place.node);
        }
    }

    /// Judges the reply to `WAIT`, or to `WAITAOF` if `is_local` is given. `last` is the session's last write.
    pub(super) fn judge_wait(&mut self, last: &Execution, is_local: Option<bool>, replicas: usize) -> Judged {
        let place = last.place;
        let mut write = WriteSet::default();
        let Some(number) = last.write.filter(|number| !self.is_cluster && self.copy(place).own.has(*number)) else {
            return Ok(());
        };
        write.insert(number);
        if is_local == Some(true) {
            self.promise_durable(place, &write, last.disk_seq);
        }

        let having = self
            .copies
            .iter()
            .filter(|((node, _), copy)| *node != place.node && (copy.ever.has(number) || copy.is_unreadable));
        let having: Vec<_> = having.map(|((node, _), copy)| (*node, copy.has.has(number), copy.disk_seq)).collect();
        let why =
            || format!("a master counts a replica that lacks a write; {replicas} for {}", show(&last.command.args));
        ensure(having.len() >= replicas, "wait-broken", why)?;
        for (node, _, disk_seq) in
            having.iter().filter(|(_, has, _)| *has && is_local.is_some() && having.len() == replicas)
        {
            self.promise_durable(Place { node: *node, ..place }, &write, *disk_seq);
        }
        Ok(())
    }

    /// Checks that replicas have all writes of a master that hands over, or that has waited for them before its end.
    pub(crate) fn judge_handover(&self, master: u8) -> Judged {
        let own = &self.copies[&(master, 0)];
        let mut copied = WriteSet::default();
        for (_, copy) in self.copies.iter().filter(|((node, _), _)| *node != master) {
            copied.add(if copy.is_unreadable { &own.has } else { &copy.ever });
        }
        let judged = self.history.require(&copied, &own.own.within(&own.has));
        judged.map_err(|why| ("lost-write", format!("a master leaves while its replicas lag; {why}")))
    }

    fn acknowledged_before(&self, moment: Time) -> WriteSet {
        let mut all = WriteSet::default();
        for (_, writes) in self.acknowledgements.iter().filter(|(at, _)| *at < moment) {
            all.add(writes);
        }
        all.without(&self.excused)
    }

    /// Records the reply to a `SAVE` that was `requested` at that moment. A power loss tests half of them.
    pub(super) fn note_saved(&mut self, place: Place, requested: Time) {
        if !self.has_log(place.node) {
            let saved = self.acknowledged_before(requested);
            let copy = self.copy(place);
            copy.durable.add(&saved.within(&copy.has).within(&copy.own));
            self.suspects.extend(requested.is_multiple_of(2).then_some(place.node));
        }
    }

    /// Returns the latest time that any clock has shown.
    fn horizon(&mut self) -> u64 {
        self.horizon_ms = self.horizon_ms.max(wall(0).0.max(world().core.borrow().wall_peak_us) / 1000);
        self.horizon_ms
    }

    /// Finds the writes in a node's content, which is new.
    pub(super) fn adopt(&mut self, place: Place, when: &str) -> Judged {
        let horizon_ms = self.horizon();
        let copy = self.copies.entry((place.node, place.group)).or_default();
        let has = self.history.explain(place.group, copy.content.as_ref().expect("it is known"), horizon_ms);
        copy.has = has.map_err(|why| ("copy-apart", format!("a node has data that no master had, {when}; {why}")))?;
        copy.ever.add(&copy.has);
        copy.branch = None;
        let discarded = copy.ever.without(&copy.has);
        if !self.is_cluster && (self.may_discard || !self.has_log(place.node)) {
            self.excused.add(&discarded);
        }
        Ok(())
    }

    /// Records that a load is about to replace a node's data, by other data if it `may_differ`.
    pub(super) fn begin_replacement(&mut self, place: Place, may_differ: bool) {
        self.loads += 1;
        let copy = self.copy(place);
        copy.replaced = copy.content.take();
        if may_differ && copy.is_loaded {
            copy.forget_promises();
            copy.has = WriteSet::default();
        }
    }

    /// Records that the loads so far are complete, so that client caches must know of them.
    pub(crate) fn end_loads(&mut self) {
        for (_, ended, _) in self.modified.values_mut() {
            *ended = self.clock.min(*ended);
        }
    }

    /// Judges the content of a node's databases, which it shows under all locks. `None` means that it does not serve them.
    pub(crate) fn judge_content(
        &mut self,
        place: Place,
        occasion: Occasion,
        read: Result<Option<Content>, String>,
    ) -> Judged {
        if let Err(why) = &read {
            let is_damaged = self.may_refuse || disk(place.node, |disk| !disk.damage.is_empty());
            ensure(is_damaged, "error-without-cause", || format!("a node cannot read its data; {why}"))?;
        }
        if occasion != Occasion::Inspection {
            self.copy(place).is_unreadable = read.is_err();
        }

        let mut content = read.unwrap_or_default();
        if self.is_cluster {
            for content in &mut content {
                content.remove(&LIBRARY);
            }
        }

        let is_cluster = self.is_cluster;
        let copy = self.copies.entry((place.node, place.group)).or_default();
        if occasion == Occasion::Inspection || occasion == Occasion::Start && is_cluster {
            let judged = content
                .zip(copy.content.as_ref())
                .map(|(found, expected)| self.history.compare(&found, expected, self.horizon_ms));
            return judged
                .unwrap_or(Ok(()))
                .map_err(|why| ("copy-apart", format!("a store differs from its batches; {why}")));
        }

        copy.is_loaded |= occasion == Occasion::Start || is_cluster;
        let mut promised = std::mem::take(&mut copy.has);
        if copy.content.is_some() {
            copy.deposed_ns = now_ns();
        }

        copy.content = content.filter(|_| copy.is_loaded);
        if let Some((old, new)) = copy.replaced.take().zip(copy.content.as_ref()).filter(|_| !is_cluster) {
            let keys = differing(&old, new, self.horizon_ms).into_iter().filter(|key| **key != LIBRARY);
            self.modified.extend(keys.map(|key| ((place.node, key.1.clone()), (self.clock, Time::MAX, 0))));
        }

        copy.disk_seq = disk(place.node, |disk| disk.seq);
        for watch in &mut self.watches {
            watch.is_touched |= watch.place.node == place.node;
        }

        if copy.content.is_none() {
            return Ok(());
        }
        let when = if occasion == Occasion::Start { "after its start" } else { "after a load or an election" };
        self.adopt(place, when)?;
        let copy = &self.copies[&(place.node, place.group)];
        if is_cluster {
            return Ok(());
        }

        for writes in [&copy.kept, &copy.durable] {
            promised.add(writes);
        }
        self.history
            .require(&copy.has, &promised)
            .map_err(|why| ("lost-write", format!("a promised write is gone {when}; {why}")))
    }

    /// Judges a backup, or the copy of a follower. It must have the writes that were acknowledged before it was `requested`.
    pub(crate) fn judge_backup(&mut self, mut content: Content, requested: Time) -> Result<(), String> {
        let horizon_ms = self.horizon();
        let mut has = WriteSet::default();
        content.retain(|key, _| *key != LIBRARY || !self.is_cluster);
        for group in 0..self.groups {
            let own = content.extract_if(.., |key, _| part_of(slot(&key.1), self.groups) == group).collect();
            has.add(
                &self
                    .history
                    .explain(group, &own, horizon_ms)
                    .map_err(|why| format!("a copy has data that no master had; {why}"))?,
            );
        }

        self.history
            .require(&has, &self.acknowledged_before(requested))
            .map_err(|why| format!("a backup misses an acknowledged write; {why}"))
    }

    /// Checks that a master has every acknowledged write without an excuse and no expired key, and that all nodes at its offset have its content.
    pub(crate) fn judge_settled(&mut self, master: u8) -> Judged {
        let horizon_ms = self.horizon();
        let own = &self.copies[&(master, 0)];
        let due = own.content.iter().flatten().find(|(_, value)| value.is_due(wall(master).0 / 1000));
        due.map_or(Ok(()), |(key, _)| Err(("no-progress", format!("an expired key stays; {}", key.1.escape_ascii()))))?;

        // Writes that have expired or undone each other may count for only one of two equal copies.
        let mut has = WriteSet::default();
        for copy in self.copies.values() {
            has.add(&copy.has);
        }

        let judged = self.history.require(&has, &self.acknowledged_before(Time::MAX));
        judged.map_err(|why| ("lost-write", format!("the last master misses an acknowledged write; {why}")))?;
        for (found, expected) in self.copies.values().filter_map(|copy| copy.content.as_ref().zip(own.content.as_ref()))
        {
            self.history
                .compare(found, expected, horizon_ms)
                .map_err(|why| ("copy-apart", format!("a replica differs from its master; {why}")))?;
        }
        Ok(())
    }

    /// Returns the keys of a node's first database in which nothing expires.
    pub(crate) fn lasting_keys(&self, node: u8) -> BTreeMap<Vec<u8>, Rc<KeyValue>> {
        let all = self.copies.range((node, 0)..(node + 1, 0)).flat_map(|(_, copy)| copy.content.iter().flatten());
        all.filter(|(key, value)| key.0 == 0 && value.lasts())
            .map(|(key, value)| (key.1.clone(), value.clone()))
            .collect()
    }

    /// Returns the code of the library in a node's data.
    pub(crate) fn library(&self, node: u8) -> Option<&[u8]> {
        Some(&self.copies.get(&(node, 0))?.content.as_ref()?.get(&LIBRARY)?.payload)
    }

    /// Returns whether a node serves the data of a group.
    pub(crate) fn serves(&self, node: u8, group: usize) -> bool {
        self.copies.get(&(node, group)).is_some_and(|copy| copy.content.is_some())
    }
}
