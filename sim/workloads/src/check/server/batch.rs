//! Checks each batch as it is submitted to the store, while it still holds its locks.
//!
//! **Invariants.** Every reply matches the [reference](super::reference). The time a command sees is read after its
//! locks are acquired. Keys disappear only on expiry or as `maxmemory-policy` allows. No client writes during a pause.

use super::content::{Content, DbKey, KeyValue, LIBRARY, is_modified, put};
use super::errors::{is_refused_by_state, is_ruled_out};
use super::history::{KeyChange, WriteSet, total_delta};
use super::reference::Expected;
use super::session::Execution;
use super::waiters::Waiter;
use super::{
    CheckResult, Modification, Place, ServerModel, WallReading, Words, disk, ensure, keys_of, now_ns, script_calls,
    script_fails, selected, show, spec_of, wall,
};
use crate::check::evidence::Time;
use crate::check::redis::model::Call;
use crate::check::redis::reply::Reply;
use aidb_redis::command::db::{Class, ObservedCommand, ObservedCommit};
use aidb_redis::command::registry::{BLOCKING, EXCLUSIVE, READONLY, Spec, WHOLE, WRITE};
use aidb_redis::resp::Protocol;
use aidb_sim::runtime::exemptions::count;
use std::rc::Rc;

const HOUR_US: u64 = 3_600_000_000;
/// Maximum number of times that a request may queue for its locks.
const QUEUEINGS_MAX: u32 = 8;

/// A command that a batch has run.
#[derive(Clone)]
pub(super) struct RanCommand {
    pub(super) db: usize,
    now_us: u64,
    pub(super) args: Words,
    pub(super) reply: Reply,
    protocol: Protocol,
    /// The blocked client on whose behalf the command ran.
    served: Option<Rc<Waiter>>,
    /// Whether the next replicated command belongs to the same transaction of the master.
    transaction_continues: bool,
}

/// A batch that has taken its locks and is waiting for the store's result.
#[derive(Clone, Default)]
pub(super) struct OpenBatch {
    place: Place,
    /// The logical time at which the batch acquired its locks. `locked` holds the node's wall time at that point.
    began: Time,
    locked: WallReading,
    /// The writes that were acknowledged when it began.
    required: WriteSet,
    commands: Vec<RanCommand>,
    /// Whether the batch's own client blocked on its last command.
    blocks: bool,
    /// One per command, filled in once the batch has been checked.
    ends: Vec<CommandEnd>,
    changes: Rc<[KeyChange]>,
    /// The index of the batch's write in the history.
    number: Option<usize>,
    /// Whether the batch was replicated from a master.
    is_relayed: bool,
    /// Indexes of the messages that it publishes.
    messages: Vec<usize>,
}

/// Marks where a command ends within its batch.
#[derive(Clone, Copy)]
struct CommandEnd {
    /// When its changes become visible.
    unit: Time,
    /// The number of changes in the batch up to and including this command.
    changes: usize,
}

impl OpenBatch {
    /// Returns the index of the last command that did not run on behalf of a blocked client.
    fn last_own_command(&self) -> Option<usize> {
        self.commands.iter().rposition(|command| command.served.is_none())
    }

    /// Records that the batch's client blocked on its last command, and returns that command.
    pub(super) fn block(&mut self) -> RanCommand {
        let at = self.last_own_command().expect("a command blocks");
        self.blocks = true;
        self.commands[at].clone()
    }
}

/// A working copy of the database contents, to which a batch's changes are applied.
struct Draft {
    content: Content,
    changes: Vec<KeyChange>,
    /// The request to which subsequent changes are attributed.
    request: Rc<str>,
    unit: Time,
    /// Whether a database was flushed or swapped.
    has_flush_or_swap: bool,
    /// Whether the server's own batch has any changes.
    is_written: bool,
}

impl Draft {
    fn put(&mut self, key: DbKey, after: Option<Rc<KeyValue>>) {
        let before = put(&mut self.content, &key, after.clone());
        self.changes.push(KeyChange { key, before, after, request: self.request.clone(), unit: self.unit });
    }
}

fn undo(content: &mut Content, changes: &[KeyChange]) {
    for change in changes.iter().rev() {
        put(content, &change.key, change.before.clone());
    }
}

/// Checks that a batch reports each key that it changes. Watches, client caches and keyspace events depend on that.
fn check_notifications(changes: &[KeyChange], commit: &ObservedCommit<'_>) -> CheckResult {
    for change in changes.iter().filter(|change| change.key != LIBRARY) {
        let (db, name) = &change.key;
        let is_noted = commit.plan.changes().any(|noted| noted.modifies && noted.db == *db && noted.key == name);
        if !is_noted && change.delta(commit.now_ms) != 0 && change.modifies() {
            let why = format!("a key changed without a notification; {} by {}", name.escape_ascii(), change.request);
            return Err(("stale-cache", why));
        }
    }
    Ok(())
}

impl ServerModel {
    pub(super) fn begin_batch(&mut self, place: Place) {
        let required = self.acknowledged.get(&place.group).cloned().unwrap_or_default();
        let batch = OpenBatch { place, began: self.tick(), locked: wall(place.node), required, ..OpenBatch::default() };
        self.batches.insert(place.fiber, batch);
        self.queueings.remove(&place.fiber);
    }

    /// Checks that a session is not starved. It may requeue only to take extra locks for blocked clients, or after a
    /// stall.
    pub(crate) fn check_queueing(&mut self, fiber: u32) -> CheckResult {
        let count = self.queueings.entry(fiber).or_insert(0);
        *count += 1;
        ensure(*count <= QUEUEINGS_MAX, "starved", || "a session was requeued for its locks too many times".to_owned())
    }

    /// Records that a request was rejected while queued, so that counting restarts with the next one.
    pub(crate) fn end_queueing(&mut self, fiber: u32) {
        self.queueings.remove(&fiber);
    }

    /// Adds a command to its fiber's open batch. The reply is checked along with the batch.
    pub(super) fn note_command(&mut self, place: Place, ran: ObservedCommand<'_>) -> CheckResult {
        let ObservedCommand { db, now_us, args, mut reply, protocol, waiter } = ran;
        let args: Words = args.iter().map(|arg| arg.to_vec()).collect();
        let reply = Reply::read(&mut reply).unwrap_or(Reply::Null);

        let mut served = None;
        if let Some(id) = waiter {
            served = self.take_waiter(id);
            ensure(served.is_some(), "wrong-wait", || {
                format!("a client was served after it disconnected; {}", show(&args))
            })?;
        }

        // A replica executes replicated commands at time 0.
        let has_own_time = now_us > 0 && waiter.is_none();
        let is_serving = self.copy(place).content.is_some();
        let locked = self.batches.entry(place.fiber).or_default().locked;
        if is_serving && has_own_time {
            if self.is_cluster {
                self.measure_clock_error(place, locked, now_us);
            } else {
                self.check_time(place, locked, now_us, &args)?;
            }
        }

        aidb_sim::host::log(|| {
            format!("runs {} in database {db} at {}: {:.100}", show(&args), now_us / 1000, reply.to_string())
        });
        let batch = self.batches.entry(place.fiber).or_default();
        batch.commands.push(RanCommand { db, now_us, args, reply, protocol, served, transaction_continues: false });
        Ok(())
    }

    /// Records that a replica's latest command is not the last of its transaction.
    pub(crate) fn continue_transaction(&mut self, place: Place) {
        if let Some(command) = self.batches.entry(place.fiber).or_default().commands.last_mut() {
            command.transaction_continues = true;
        }
    }

    /// Records a cluster command's clock error, relative to the true time now or at lock acquisition, whichever is
    /// closer.
    fn measure_clock_error(&mut self, place: Place, locked: WallReading, seen_us: u64) {
        let true_now_us = wall(0).now_us;
        let true_locked_us = true_now_us + locked.now_us - wall(place.node).now_us;
        let error_us = seen_us.abs_diff(true_now_us).min(seen_us.abs_diff(true_locked_us));
        self.clock_error_us = self.clock_error_us.max(error_us);
    }

    /// Checks that a command's timestamp lies between lock acquisition and now.
    fn check_time(&self, place: Place, locked: WallReading, seen_us: u64, args: &Words) -> CheckResult {
        let current = wall(place.node);
        if current.ahead_us != locked.ahead_us {
            // The clock was stepped after the locks were acquired.
            return Ok(());
        }
        if self.has_clock_stepped && seen_us.abs_diff(current.now_us) > HOUR_US {
            // An operator may have set the clock, and set it back, while the batch ran.
            return Ok(());
        }

        ensure((locked.now_us..=current.now_us).contains(&seen_us), "time-goes-back", || {
            format!(
                "a command saw a time at which it did not hold its locks; {} at {seen_us}, locked at {}",
                show(args),
                locked.now_us
            )
        })
    }

    /// Runs a batch on the node's content, and adds its write to the history.
    pub(super) fn check_batch(&mut self, place: Place, commit: &ObservedCommit<'_>) -> CheckResult {
        let mut batch = self.batches.remove(&place.fiber).unwrap_or_default();
        if commit.is_transaction
            && let Some(first) = batch.commands.first()
        {
            self.check_watches(place, first.now_us / 1000, true)?;
        }

        self.horizon_ms = self.horizon_ms.max(commit.now_ms);
        let Some(content) = self.copy(place).content.take() else {
            self.leave_unchecked(place, batch, commit);
            return Ok(());
        };

        let (content, changes) = self.run_batch(place, content, &mut batch, commit)?;
        batch.changes = changes.into();
        batch.is_relayed = commit.is_relayed;
        // The master has already added a replicated write to the history.
        if !batch.changes.is_empty() && !commit.is_relayed {
            batch.number = Some(self.record_write(place, &content, &batch.changes));
        }
        self.copy(place).content = Some(content);

        // With multiple groups, a transaction that accesses no data belongs to no group.
        let has_data = !batch.commands.is_empty() || self.watches.iter().any(|watch| watch.place == place);
        if (self.groups == 1 || !commit.is_transaction || has_data) && !self.is_superseded(place.fiber) {
            batch.messages = self.place_messages(place, commit, batch.began);
        }

        self.batches.insert(place.fiber, batch);
        Ok(())
    }

    /// Tracks a batch without checking it, because its node's contents are unknown. Its sessions still get their
    /// replies.
    fn leave_unchecked(&mut self, place: Place, mut batch: OpenBatch, commit: &ObservedCommit<'_>) {
        batch.ends = vec![CommandEnd { unit: self.clock, changes: 0 }; batch.commands.len()];
        batch.required = WriteSet::default();

        if self.copy(place).is_unreadable {
            self.counts.operations += batch.commands.len() as u64;
            self.counts.unjudged += batch.commands.len() as u64;
            if commit.has_changes && !commit.is_relayed {
                self.history.incomplete.push(place.group);
            }
        }
        self.batches.insert(place.fiber, batch);
    }

    /// Checks a batch's commands, expiries and evictions. Returns the resulting contents and the changes.
    fn run_batch(
        &mut self,
        place: Place,
        content: Content,
        batch: &mut OpenBatch,
        commit: &ObservedCommit<'_>,
    ) -> Result<(Content, Vec<KeyChange>), (&'static str, String)> {
        let mut draft = Draft {
            is_written: commit.has_changes,
            content,
            changes: Vec::new(),
            request: "expiry or eviction".into(),
            unit: self.tick(),
            has_flush_or_swap: false,
        };

        // A batch without client commands comes from active expiry or eviction.
        if batch.last_own_command().is_none() {
            self.remove_keys(place, &mut draft, commit, true)?;
        }
        self.check_commands(place, &mut draft, batch, commit)?;
        self.remove_keys(place, &mut draft, commit, false)?;

        let Draft { mut content, mut changes, request, has_flush_or_swap, .. } = draft;
        if !has_flush_or_swap {
            check_notifications(&changes, commit)?;
        }
        if commit.is_at_replica && commit.has_changes && !changes.is_empty() {
            return Err(("copy-apart", format!("a replica modified its data independently; {request}")));
        }

        if !commit.has_changes && changes.iter().all(|change| change.delta(self.horizon_ms) == 0) {
            // Reads do not delete expired data on a replica or during a pause.
            undo(&mut content, &changes);
            changes.clear();
        }
        Ok((content, changes))
    }

    /// Appends `changes` to the history and returns the write's index. `content` must already include them.
    fn record_write(&mut self, place: Place, content: &Content, changes: &Rc<[KeyChange]>) -> usize {
        let copy = self.copies.entry((place.node, place.group)).or_default();
        let branch = match copy.branch {
            Some(branch) => branch,
            None => {
                // This is the node's first write since it took over its content.
                let mut base = content.clone();
                undo(&mut base, changes);
                self.history.branch(place.group, base, copy.has.clone())
            }
        };
        copy.branch = Some(branch);
        self.history.append(branch, changes.clone())
    }

    /// Runs a batch's commands, and checks that they wake the right blocked clients.
    fn check_commands(
        &mut self,
        place: Place,
        draft: &mut Draft,
        batch: &mut OpenBatch,
        commit: &ObservedCommit<'_>,
    ) -> CheckResult {
        // Number of changes already offered to blocked clients.
        let mut offered = 0;
        let mut is_in_transaction = commit.is_transaction;
        for command in &batch.commands {
            if let Some(waiter) = &command.served {
                // Blocked clients must be served in FIFO order for each key.
                let name = spec_of(&command.args).map(|spec| keys_of(spec, &command.args)[0]);
                let is_served_key = |key: &DbKey| key.0 == command.db && Some(&key.1) == name;
                self.note_passed_over(place, &draft.content, &is_served_key, waiter.since, commit.now_ms);
                if commit.is_relayed {
                    self.check_served_state(place, &draft.content, &command.args)?;
                }
            } else if !is_in_transaction {
                // A pipeline serves blocked clients after each command, and a transaction only at its end.
                self.check_offer(place, draft, offered, batch.began, commit.now_ms);
                offered = draft.changes.len();
            }

            if !commit.is_transaction {
                draft.unit = self.tick();
            }
            draft.request = format!("`{}` at node {}", show(&command.args), place.node).into();
            self.check_command(place, draft, command, commit.is_transaction)?;
            batch.ends.push(CommandEnd { unit: draft.unit, changes: draft.changes.len() });
            is_in_transaction = commit.is_transaction || command.transaction_continues;
        }

        self.check_offer(place, draft, offered, batch.began, commit.now_ms);
        Ok(())
    }

    /// Applies the valid expirations and evictions that the server reports.
    ///
    /// If the batch `is_maintenance`, no command explains a removal, and so an illegal one is a violation.
    fn remove_keys(
        &mut self,
        place: Place,
        draft: &mut Draft,
        commit: &ObservedCommit<'_>,
        is_maintenance: bool,
    ) -> CheckResult {
        for (at, change) in commit.plan.changes().enumerate() {
            let key = (change.db, change.key.to_vec());
            let has_expired_fields = change.event == "hexpired";
            if has_expired_fields {
                // The reference may have dropped expired fields earlier than the server.
                self.touch_watches(|watch| watch.key == key);
            }

            if draft.changes.iter().any(|known| known.key == key) {
                // A key may also expire after the batch has written it, while the batch is serving blocked clients.
                let expires_last = change.class == Class::Expired
                    && commit.plan.changes().skip(at + 1).all(|later| later.key != change.key);
                if !expires_last {
                    continue;
                }
            }
            let Some(value) = draft.content.get(&key) else { continue };

            let is_legal = match change.class {
                Class::Expired => value.is_due(commit.now_ms),
                Class::Evicted => self.may_evict(place.node, value),
                _ => {
                    if has_expired_fields && is_maintenance {
                        self.expire_fields(draft, key, commit.now_ms);
                    }
                    continue;
                }
            };

            if is_legal {
                draft.unit = self.tick();
                draft.put(key, None);
            } else if is_maintenance {
                let why = format!("a key was {} without a cause; {}", change.event, key.1.escape_ascii());
                return Err(("lost-key", why));
            }
        }
        Ok(())
    }

    fn may_evict(&self, node: u8, value: &KeyValue) -> bool {
        let limit = if self.setting(node, "engine") == "memory" { "maxmemory" } else { "maxdisk" };
        if matches!(self.setting(node, limit), "" | "0") {
            return false;
        }
        let policy = self.setting(node, "maxmemory-policy");
        policy.starts_with("allkeys") || (policy.starts_with("volatile") && value.entry.expiry.is_some())
    }

    /// Drops the expired fields of a hash, as a command that reads it does.
    fn expire_fields(&mut self, draft: &mut Draft, (db, name): DbKey, now_ms: u64) {
        let call = Call { args: &[b"HLEN".to_vec(), name], now_ms, given: &Reply::Null };
        let expected = self.reference.run(&draft.content, db, call, Protocol::Resp2);
        for (key, value) in expected.changes {
            draft.put(key, value);
        }
    }

    /// Checks a command's reply and adds its changes to the draft. `is_isolated` is true inside a script or
    /// transaction.
    fn check_command(
        &mut self,
        place: Place,
        draft: &mut Draft,
        command: &RanCommand,
        is_isolated: bool,
    ) -> CheckResult {
        let RanCommand { db, now_us, args, reply, protocol, .. } = command;
        let allows_downgrade = !self.setting(place.node, "compatible-with").is_empty();
        let is_refusal = |text| is_refused_by_state(text, self.is_cluster) || (allows_downgrade && is_ruled_out(text));
        let is_refused = reply.error().is_some_and(is_refusal);
        if !count("a command has the reply of the reference", !is_refused) {
            return Ok(());
        }
        let Some(spec) = spec_of(args) else { return Ok(()) };
        if let Some(calls) = script_calls(args) {
            return self.check_script(place, draft, command, spec, calls);
        }

        // Redis would block on such a command while loading the AOF or applying the replication stream.
        let is_logged = *now_us == 0 && command.served.is_none();
        ensure(!(is_logged && spec.has(BLOCKING)), "copy-apart", || {
            format!("a log contains a blocking command; {}", show(args))
        })?;

        if spec.name == "function|load" && !self.is_cluster {
            draft.put(LIBRARY, args.last().map(|code| KeyValue::library(code)));
        }
        if spec.name.starts_with("bf.") {
            self.reference.set_bloom_defaults(self.bloom_defaults(place.node));
        }

        let expected = if spec.has(WHOLE | READONLY) && !is_isolated {
            // Outside scripts and transactions, a listing locks no key.
            Expected::default()
        } else {
            let call = Call { args, now_ms: now_us / 1000, given: reply };
            self.reference.run(&draft.content, *db, call, *protocol)
        };

        self.counts.operations += 1;
        if expected.reply.is_none() {
            self.counts.unjudged += 1;
        }
        // While the node was a master, the reference may have dropped expired fields that its new master deletes only
        // now.
        let is_relayed_removal = is_logged && spec.name == "hdel" && !self.copy(place).own.is_empty();
        let has_removed_more =
            matches!((reply, &expected.reply), (Reply::Integer(given), Some(Reply::Integer(own))) if given > own);
        if let Some(why) = expected.mismatch
            && !(is_relayed_removal && has_removed_more)
        {
            return Err(("wrong-reply", format!("{} is wrong; {}: {why}", spec.name, show(args))));
        }

        let is_flush_or_swap = spec.has(EXCLUSIVE);
        draft.has_flush_or_swap |= is_flush_or_swap;
        // `PFCOUNT` may store its estimate.
        if !spec.has(READONLY) || spec.name == "pfcount" {
            let named = keys_of(spec, args);
            self.touch_watches(|watch| {
                watch.place.node == place.node && (is_flush_or_swap || named.contains(&&watch.key.1))
            });
        }

        let is_time_ordered = *now_us > 0 && !self.is_cluster && !self.has_clock_stepped;
        // A replica's reads share their locks, and leave the expired data that the reference removes.
        let is_write = draft.is_written || !spec.has(READONLY);
        for (key, value) in expected.changes {
            let last_us = if is_write { self.copy(place).written_us.insert(key.clone(), *now_us) } else { None };
            if is_time_ordered && last_us.is_some_and(|last_us| last_us > *now_us) {
                let why = format!("time went backwards between commands; {}", draft.request);
                return Err(("time-goes-back", why));
            }
            draft.put(key, value);
        }
        Ok(())
    }

    /// Checks the reply to a `script`, matching each of its `calls` with the corresponding element.
    fn check_script(
        &mut self,
        place: Place,
        draft: &mut Draft,
        script: &RanCommand,
        spec: &Spec,
        calls: Vec<Words>,
    ) -> CheckResult {
        let reply = &script.reply;
        let is_valid =
            if script_fails(&calls) { reply.error().is_some() } else { reply.elements().len() == calls.len() };
        ensure(is_valid, "wrong-reply", || format!("a script returned the wrong reply; {reply} to {}", draft.request))?;

        // A failed script's reply has no elements, so none of its calls are applied.
        let mut db = script.db;
        for (args, reply) in calls.into_iter().zip(reply.elements()) {
            let writes = spec_of(&args).is_some_and(|called| called.has(WRITE)) && reply.error().is_none();
            if writes && spec.name == "eval_ro" {
                return Err(("wrong-rights", format!("EVAL_RO modified data; {}", show(&args))));
            }

            db = selected(&args, reply).unwrap_or(db);
            let reply = reply.clone();
            let call = RanCommand {
                db,
                now_us: script.now_us,
                args,
                reply,
                protocol: Protocol::Resp2,
                served: None,
                transaction_continues: false,
            };
            self.check_command(place, draft, &call, true)?;
        }
        Ok(())
    }

    /// Checks that no client stays blocked on a key filled by the changes starting at index `from`.
    fn check_offer(&mut self, place: Place, draft: &Draft, from: usize, began: Time, now_ms: u64) {
        let offered = &draft.changes[from..];
        let is_filled = |key: &DbKey| offered.iter().any(|change| change.key == *key && change.modifies());
        self.note_passed_over(place, &draft.content, &is_filled, began, now_ms);
    }

    /// Records the store's answer to a batch, and passes its replies to their sessions.
    pub(super) fn end_batch(&mut self, place: Place, is_stored: bool, has_written: bool) -> CheckResult {
        let Some(batch) = self.batches.remove(&place.fiber) else { return Ok(()) };
        let passed_over = self.passed_over.remove(&place.fiber);
        if has_written {
            if let Some(why) = passed_over {
                return Err(("wrong-wait", why));
            }
            self.check_pause(place, &batch)?;
        }

        let now = self.tick();
        if let Some(number) = batch.number {
            self.history.note_answer(number, is_stored);
        }

        let copy = self.copy(place);
        if !is_stored {
            // If the leader has been deposed, there are no contents in which to undo the write.
            if let Some(content) = &mut copy.content {
                undo(content, &batch.changes);
            }
        } else if let Some(number) = batch.number {
            copy.has.insert(number);
            copy.own.insert(number);
            copy.ever.insert(number);
        }
        if has_written {
            copy.disk_seq = disk(place.node, |disk| disk.seq);
        }

        if is_stored {
            self.note_modifications(place, &batch.changes, now);
            if batch.is_relayed && !batch.commands.is_empty() && self.serves(place.node, place.group) {
                self.match_history(place, "after a batch from its master", false)?;
            }
        }

        self.commit_messages(place, &batch.messages, is_stored);
        self.release_replies(place, batch, is_stored, has_written, None);
        Ok(())
    }

    /// Checks that no client wrote during `CLIENT PAUSE`.
    fn check_pause(&self, place: Place, batch: &OpenBatch) -> CheckResult {
        let is_paused = self.paused_until_ns.get(&place.node).is_some_and(|until_ns| *until_ns > now_ns());
        let is_from_client = !batch.is_relayed && !batch.commands.is_empty();
        if is_paused
            && is_from_client
            && let Some(change) = batch.changes.iter().find(|change| change.delta(self.horizon_ms) != 0)
        {
            return Err(("broken-pause", format!("a client wrote during CLIENT PAUSE; {}", change.request)));
        }
        Ok(())
    }

    /// Records a committed batch's changes for the client-side caching and `WATCH` checks.
    fn note_modifications(&mut self, place: Place, changes: &[KeyChange], ended: Time) {
        for change in changes {
            // Only a request's net effect counts. For example, two swaps in one script cancel out.
            let is_same_request =
                |other: &&KeyChange| other.key == change.key && Rc::ptr_eq(&other.request, &change.request);
            let first = changes.iter().find(is_same_request).unwrap_or(change);
            let last = changes.iter().rfind(is_same_request).unwrap_or(change);
            let modifies = is_modified(first.before.as_ref(), last.after.as_ref());

            if modifies && change.key != LIBRARY {
                let modification = Modification { changed: change.unit, ended, author: place.fiber };
                self.modified.insert((place.node, change.key.1.clone()), modification);
            }

            let is_alive = last.after.as_ref().is_some_and(|value| !value.is_due(self.horizon_ms));
            for watch in &mut self.watches {
                if watch.place.node == place.node && watch.key == change.key {
                    let was_alive = watch.value.is_some();
                    watch.is_changed |= modifies && (was_alive || is_alive);
                    watch.is_touched |= was_alive || change.after.is_some();
                }
            }
        }
    }

    /// Lets the connection at `port` replay the batches whose threads have died or stalled while storing them.
    pub(super) fn release_open_batches(&mut self, port: u16) {
        let submitted: Vec<OpenBatch> = self.batches.values().filter(|batch| !batch.ends.is_empty()).cloned().collect();
        for batch in submitted {
            self.release_replies(batch.place, batch, true, true, Some(port));
        }
    }

    /// Hands a batch's results to their sessions, which may then send them. `only` restricts this to one client port.
    fn release_replies(
        &mut self,
        place: Place,
        batch: OpenBatch,
        is_stored: bool,
        has_written: bool,
        only: Option<u16>,
    ) {
        let copy = self.copy(place);
        let depends_on = copy.has.clone();
        let disk_seq = copy.disk_seq;
        let blocked = if batch.blocks { batch.last_own_command() } else { None };

        let mut first_change = 0;
        for (at, (mut command, end)) in batch.commands.into_iter().zip(batch.ends).enumerate() {
            // If the batch was rolled back, it has fewer changes than `ends` counts.
            let changes = batch.changes.get(first_change..end.changes).unwrap_or_default();
            first_change = end.changes;

            let is_write = total_delta(changes, self.horizon_ms) != 0 && blocked != Some(at);
            if is_write && !is_stored {
                // This reply and all later ones depend on a rejected write.
                return;
            }

            let mut receiver = place;
            if let Some(waiter) = command.served.take() {
                receiver = waiter.place;
                command.args.clone_from(&waiter.request.args);
            }

            let execution = Execution {
                command,
                place,
                began: batch.began,
                unit: end.unit,
                write: if is_write && has_written { batch.number } else { None },
                depends_on: depends_on.clone(),
                required: batch.required.clone(),
                disk_seq,
            };
            if only.is_none_or(|port| self.ports.get(&receiver.fiber) == Some(&port)) {
                self.note_execution(receiver, execution);
            }
        }
    }
}
