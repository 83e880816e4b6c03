//! Judges each batch when it goes to the store, while it holds its locks.
//!
//! **Invariants.** Each reply is that of the [reference](super::reference). A command sees a time from after its locks were taken. Keys
//! vanish only when they are due, or as `maxmemory-policy` allows. A transaction runs exactly if its watched keys are unchanged. Blocked
//! clients are served in their order, by the batch that fills their key, and never after they have left.

use super::content::{Content, DbKey, KeyValue, LIBRARY, is_modified, put};
use super::history::{KeyChange, WriteSet};
use super::session::Execution;
use super::{Judged, Place, ServerModel, Words, ensure, keys_of, now_ns, script_calls, show, spec_of, wall};
use crate::check::evidence::Time;
use crate::check::redis::model::Call;
use crate::check::redis::reply::Reply;
use aidb::command::db::{Class, ObservedCommand, ObservedCommit};
use aidb::command::registry::{EXCLUSIVE, READONLY, WHOLE, WRITE};
use aidb::resp::Protocol;
use std::rc::Rc;

/// Parts of errors that depend on the server's state, and not on the data. Such a command has no effect.
const REFUSALS: [&str; 12] = [
    " storage",
    "READONLY",
    "MISCONF",
    "NOREPLICAS",
    "OOM ",
    "ACL ",
    "slot",
    "luster",
    "Script killed",
    "of args",
    "from script",
    "read-only scripts",
];

const HOUR_US: u64 = 3_600_000_000;
const QUEUEINGS_MAX: u32 = 8;
/// The time in which a deposed leader sends its blocked clients away.
const REDIRECTED_NS: u64 = 1_500_000_000;

/// A command that a batch has run.
#[derive(Clone)]
pub(super) struct RanCommand {
    pub(super) db: usize,
    now_us: u64,
    pub(super) args: Words,
    pub(super) reply: Reply,
    protocol: Protocol,
    /// The blocked client that it serves.
    served: Option<Rc<Waiter>>,
}

/// A blocked client.
pub(super) struct Waiter {
    pub(super) id: usize,
    place: Place,
    since: Time,
    /// Its request as it was sent, and as it is repeated.
    request: RanCommand,
    args: Words,
    keys: Vec<DbKey>,
}

/// A key that a session watches.
pub(super) struct KeyWatch {
    pub(super) place: Place,
    key: DbKey,
    value: Option<Rc<KeyValue>>,
    /// Whether the transaction must be refused, and whether it may be.
    is_changed: bool,
    pub(super) is_touched: bool,
}

/// A batch between its locks and the store's answer.
#[derive(Default)]
pub(super) struct OpenBatch {
    began: Time,
    wall: (u64, i64),
    /// The writes that were acknowledged when it began.
    required: WriteSet,
    commands: Vec<RanCommand>,
    blocks: bool,
    /// For each command: its moment, and the number of changes up to its end.
    ends: Vec<(Time, usize)>,
    changes: Rc<[KeyChange]>,
    number: Option<usize>,
    is_relayed: bool,
    messages: Vec<usize>,
}

/// A content that a batch is changing.
struct Draft {
    content: Content,
    changes: Vec<KeyChange>,
    request: Rc<str>,
    unit: Time,
    /// Whether a database was flushed or swapped.
    has_exchange: bool,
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
fn judge_notices(changes: &[KeyChange], commit: &ObservedCommit<'_>) -> Judged {
    let is_noted =
        |(db, key): &DbKey| commit.plan.changes().any(|noted| noted.modifies && (noted.db, noted.key) == (*db, key));
    let is_silent = |change: &&KeyChange| {
        change.key != LIBRARY
            && !is_noted(&change.key)
            && change.delta(commit.now_ms) != 0
            && is_modified(change.before.as_ref(), change.after.as_ref())
    };
    changes.iter().find(is_silent).map_or(Ok(()), |KeyChange { key, request, .. }| {
        Err(("stale-cache", format!("a key changes without a notice; {} by {request}", key.1.escape_ascii())))
    })
}

impl ServerModel {
    pub(super) fn begin_batch(&mut self, place: Place) {
        let required = self.acknowledged.get(&place.group).cloned().unwrap_or_default();
        let batch = OpenBatch { began: self.tick(), wall: wall(place.node), required, ..OpenBatch::default() };
        self.batches.insert(place.fiber, batch);
        self.queueings.remove(&place.fiber);
    }

    /// Checks that a session gets its turn. It queues again only for the further locks of blocked clients, or after a stall.
    pub(crate) fn judge_queueing(&mut self, fiber: u32) -> Judged {
        let count = *self.queueings.entry(fiber).and_modify(|count| *count += 1).or_insert(1);
        ensure(count <= QUEUEINGS_MAX, "starved", || "a session queues for its locks again and again".to_owned())
    }

    /// Records that a request is refused in the queue, so that the next one counts anew.
    pub(crate) fn end_queueing(&mut self, fiber: u32) {
        self.queueings.remove(&fiber);
    }

    pub(super) fn note_command(&mut self, place: Place, ran: ObservedCommand<'_>) -> Judged {
        let ObservedCommand { db, now_us, args, mut reply, protocol, waiter } = ran;
        let args: Words = args.iter().map(|arg| arg.to_vec()).collect();
        let reply = Reply::read(&mut reply).unwrap_or(Reply::Null);
        let served = self.waiters.extract_if(.., |known| Some(known.id) == waiter).last();
        ensure(served.is_some() == waiter.is_some(), "wrong-wait", || {
            format!("a client is served after it has left; {}", show(&args))
        })?;
        let is_live = self.copy(place).content.is_some() && now_us > 0 && waiter.is_none();
        let batch = self.batches.entry(place.fiber).or_default();
        let (after_us, offset) = wall(place.node);

        if is_live && self.is_cluster {
            self.clock_error_us = self
                .clock_error_us
                .max(now_us.abs_diff(wall(0).0).min(now_us.abs_diff(wall(0).0 + batch.wall.0 - after_us)));
        } else if is_live && offset == batch.wall.1 {
            let why = || {
                format!(
                    "a command sees a time outside its locks; {} at {now_us}, locked at {}",
                    show(&args),
                    batch.wall.0
                )
            };
            // An operator may have set the clock, and set it back, while the batch ran.
            let is_stepped = self.has_clock_stepped && now_us.abs_diff(after_us) > HOUR_US;
            ensure(is_stepped || (batch.wall.0..=after_us).contains(&now_us), "time-goes-back", why)?;
        }

        crate::host::log(|| {
            format!("runs {} in database {db} at {}: {:.100}", show(&args), now_us / 1000, reply.to_string())
        });
        batch.commands.push(RanCommand { db, now_us, args, reply, protocol, served });
        Ok(())
    }

    pub(super) fn note_blocked(&mut self, place: Place, id: usize, args: &[Vec<u8>], keys: &[usize]) {
        let since = self.tick();
        let batch = self.batches.entry(place.fiber).or_default();
        let request =
            batch.commands.iter().rfind(|command| command.served.is_none()).expect("a command blocks").clone();
        batch.blocks = true;
        let keys = keys.iter().map(|at| (request.db, args[*at].clone())).collect();
        self.waiters.push(Rc::new(Waiter { id, place, since, request, args: args.to_vec(), keys }));
    }

    /// Checks that a blocked client has not stayed at a node that no longer leads.
    pub(super) fn judge_leaving(&mut self, id: usize) -> Judged {
        let Some(waiter) = self.waiters.extract_if(.., |known| known.id == id).last() else { return Ok(()) };
        let is_due = self.is_cluster && !self.may_be_late;
        let copy = self.copy(waiter.place);
        let waited_ns = now_ns() - copy.deposed_ns;
        ensure(!is_due || copy.content.is_some() || waited_ns < REDIRECTED_NS, "wrong-wait", || {
            format!("a blocked client stays at a node that no longer leads; {}", show(&waiter.args))
        })
    }

    pub(super) fn forget_waiters(&mut self, node: u8) {
        self.waiters.retain(|waiter| waiter.place.node != node);
    }

    pub(super) fn note_watch(&mut self, place: Place, key: DbKey, now_ms: u64) {
        self.ever_watched.insert((place.fiber, key.clone()));
        let content = self.copy(place).content.as_ref();
        let value = content.and_then(|content| content.get(&key)).filter(|value| !value.is_due(now_ms)).cloned();
        // During a load the value is unknown. A watch without a key allows both outcomes.
        let (key, is_touched) = if content.is_some() { (key, false) } else { (DbKey::default(), true) };
        self.watches.push(KeyWatch { place, key, value, is_changed: false, is_touched });
    }

    /// Judges the decision on a transaction.
    pub(super) fn judge_watches(&mut self, place: Place, now_ms: u64, runs: bool) -> Judged {
        let Some(content) = self.copies.get(&(place.node, place.group)).and_then(|copy| copy.content.as_ref()) else {
            return Ok(());
        };
        let own = || self.watches.iter().filter(|watch| watch.place == place);
        let changed = own().find(|watch| {
            // A key that had expired before the watch comes back when the clock is set back.
            let now = content
                .get(&watch.key)
                .filter(|value| !value.is_due(now_ms) && (watch.value.is_some() || watch.is_touched));
            watch.is_changed || is_modified(watch.value.as_ref(), now)
        });
        let name = || changed.or(own().next()).map_or(String::new(), |watch| watch.key.1.escape_ascii().to_string());
        ensure(!runs || changed.is_none(), "wrong-watch", || {
            format!("EXEC runs although a watched key has changed; {}", name())
        })?;
        let has_cause =
            runs || changed.is_some() || own().any(|watch| watch.is_touched) || self.is_cluster && own().count() == 0;
        ensure(has_cause, "wrong-watch", || format!("EXEC is refused although no watched key was written; {}", name()))
    }

    /// Runs a batch on the node's content, and adds its write to the history.
    pub(super) fn judge_batch(&mut self, place: Place, commit: &ObservedCommit<'_>) -> Judged {
        let mut batch = self.batches.remove(&place.fiber).unwrap_or_default();
        let first_ms = batch.commands.first().map_or(commit.now_ms, |command| command.now_us / 1000);
        if commit.is_transaction && !batch.commands.is_empty() {
            self.judge_watches(place, first_ms, true)?;
        }

        self.horizon_ms = self.horizon_ms.max(commit.now_ms);
        let Some(content) = self.copy(place).content.take() else {
            batch.ends = vec![(self.clock, 0); batch.commands.len()];
            batch.required = WriteSet::default();
            if self.copy(place).is_unreadable {
                self.counts.operations += batch.commands.len() as u64;
                self.counts.unjudged += batch.commands.len() as u64;
                self.history.incomplete.extend((commit.has_changes && !commit.is_relayed).then_some(place.group));
            }
            self.batches.insert(place.fiber, batch);
            return Ok(());
        };

        let mut draft = Draft {
            content,
            changes: Vec::new(),
            request: "expiry or eviction".into(),
            unit: self.tick(),
            has_exchange: false,
        };
        if batch.commands.iter().all(|command| command.served.is_some()) {
            self.remove_keys(place, &mut draft, commit, true)?;
        }

        self.judge_commands(place, &mut draft, &mut batch, commit)?;
        self.remove_keys(place, &mut draft, commit, false)?;
        let Draft { mut content, mut changes, request, has_exchange, .. } = draft;
        if !has_exchange {
            judge_notices(&changes, commit)?;
        }

        let is_foreign = commit.is_at_replica && commit.has_changes && !changes.is_empty();
        ensure(!is_foreign, "copy-apart", || format!("a replica changes its data by itself; {request}"))?;
        if !commit.has_changes && changes.iter().all(|change| change.delta(self.horizon_ms) == 0) {
            // Reads leave expired data in the store of a replica, and during a pause.
            undo(&mut content, &std::mem::take(&mut changes));
        }

        batch.changes = changes.into();
        batch.is_relayed = commit.is_relayed;
        let copy = self.copies.entry((place.node, place.group)).or_default();
        if !batch.changes.is_empty() && !commit.is_relayed {
            let branch = *copy.branch.get_or_insert_with(|| {
                let mut base = content.clone();
                undo(&mut base, &batch.changes);
                self.history.branch(place.group, base, copy.has.clone())
            });
            batch.number = Some(self.history.append(branch, batch.changes.clone()));
        }

        copy.content = Some(content);
        // A transaction without data belongs to none of several groups.
        if self.groups == 1
            || !commit.is_transaction
            || !batch.commands.is_empty()
            || self.watches.iter().any(|watch| watch.place == place)
        {
            batch.messages = self.place_messages(place, commit, batch.began);
        }
        self.batches.insert(place.fiber, batch);
        Ok(())
    }

    /// Runs the commands of a batch, and checks that each serves the clients that wait for it.
    fn judge_commands(
        &mut self,
        place: Place,
        draft: &mut Draft,
        batch: &mut OpenBatch,
        commit: &ObservedCommit<'_>,
    ) -> Judged {
        let mut offered = 0;
        for command in &batch.commands {
            if let Some(waiter) = &command.served {
                let named = spec_of(&command.args).map(|spec| keys_of(spec, &command.args)[0]);
                self.judge_waiters(
                    place,
                    &draft.content,
                    &|key| key.0 == command.db && Some(&key.1) == named,
                    waiter.since,
                    commit.now_ms,
                );
            } else if !commit.is_transaction {
                self.judge_offer(place, draft, offered, batch.began, commit.now_ms);
                offered = draft.changes.len();
            }

            draft.unit = if commit.is_transaction { draft.unit } else { self.tick() };
            draft.request = format!("`{}` at node {}", show(&command.args), place.node).into();
            self.judge_command(place, draft, command, commit.is_transaction)?;
            batch.ends.push((draft.unit, draft.changes.len()));
        }
        self.judge_offer(place, draft, offered, batch.began, commit.now_ms);
        Ok(())
    }

    /// Follows the expiries and evictions that the server reports, as far as they are legal.
    fn remove_keys(
        &mut self,
        place: Place,
        draft: &mut Draft,
        commit: &ObservedCommit<'_>,
        is_maintenance: bool,
    ) -> Judged {
        for (at, change) in commit.plan.changes().enumerate() {
            let key = (change.db, change.key.to_vec());
            // The reference may have dropped expired fields earlier than the server.
            for watch in &mut self.watches {
                watch.is_touched |= change.event == "hexpired" && watch.key == key;
            }

            // A key may also expire after the batch has written it, when that looks for clients to serve.
            let is_last = || commit.plan.changes().skip(at + 1).all(|later| later.key != change.key);
            let is_new =
                draft.changes.iter().all(|known| known.key != key) || change.class == Class::Expired && is_last();
            let Some(value) = draft.content.get(&key).filter(|_| is_new) else { continue };
            let policy = self.setting(place.node, "maxmemory-policy");
            let is_legal = match change.class {
                Class::Expired => value.is_due(commit.now_ms),
                Class::Evicted => {
                    policy.starts_with("allkeys") || policy.starts_with("volatile") && value.entry.expiry.is_some()
                }
                _ if change.event == "hexpired" && is_maintenance => {
                    let call = Call { args: &[b"HLEN".to_vec(), key.1], now_ms: commit.now_ms, given: &Reply::Null };
                    let changes = self.reference.run(&draft.content, key.0, call, Protocol::Resp2).changes;
                    for (key, value) in changes {
                        draft.put(key, value);
                    }
                    continue;
                }
                _ => continue,
            };
            ensure(is_legal || !is_maintenance, "lost-key", || {
                format!("a key is {} without a cause; {}", change.event, key.1.escape_ascii())
            })?;
            if is_legal {
                draft.unit = self.tick();
                draft.put(key, None);
            }
        }
        Ok(())
    }

    fn judge_command(&mut self, place: Place, draft: &mut Draft, command: &RanCommand, is_isolated: bool) -> Judged {
        let RanCommand { db, now_us, args, reply, protocol, .. } = command;
        let is_refused = reply.error().is_some_and(|text| REFUSALS.iter().any(|part| text.contains(part)));
        let Some(spec) = spec_of(args).filter(|_| !is_refused) else { return Ok(()) };
        if let Some(calls) = script_calls(args) {
            let fails = calls.iter().any(|call| call[0] == b"fail");
            let is_right = if fails { reply.error().is_some() } else { reply.elements().len() == calls.len() };
            ensure(is_right, "wrong-reply", || format!("a script has a wrong reply; {reply} to {}", draft.request))?;
            let mut db = *db;
            for (args, reply) in calls.into_iter().zip(reply.elements()) {
                let writes = spec_of(&args).is_some_and(|called| called.has(WRITE)) && reply.error().is_none();
                ensure(!writes || spec.name != "eval_ro", "wrong-rights", || {
                    format!("EVAL_RO writes; {}", show(&args))
                })?;
                db = super::selected(&args, reply).unwrap_or(db);
                let call = RanCommand {
                    db,
                    now_us: *now_us,
                    args,
                    reply: reply.clone(),
                    protocol: Protocol::Resp2,
                    served: None,
                };
                self.judge_command(place, draft, &call, true)?;
            }
            return Ok(());
        }

        if spec.name == "function|load" && !self.is_cluster {
            draft.put(LIBRARY, args.last().map(|code| KeyValue::library(code)));
        }
        if spec.name.starts_with("bf.") {
            self.reference.set_bloom_defaults(self.bloom_defaults(place.node));
        }

        // Outside scripts and transactions, a listing locks no key.
        let expected = match spec.has(WHOLE | READONLY) && !is_isolated {
            true => Default::default(),
            false => {
                self.reference.run(&draft.content, *db, Call { args, now_ms: now_us / 1000, given: reply }, *protocol)
            }
        };

        self.counts.operations += 1;
        self.counts.unjudged += u64::from(expected.reply.is_none());
        if let Some(why) = expected.objection {
            return Err(("wrong-reply", format!("{} is wrong; {}: {why}", spec.name, show(args))));
        }

        draft.has_exchange |= spec.has(EXCLUSIVE);
        let named = keys_of(spec, args);
        let may_write = !spec.has(READONLY) || spec.name == "pfcount";
        for watch in self.watches.iter_mut().filter(|watch| watch.place.node == place.node && may_write) {
            watch.is_touched |= spec.has(EXCLUSIVE) || named.contains(&&watch.key.1);
        }

        for (key, value) in expected.changes {
            let last = self.copy(place).written_us.insert(key.clone(), *now_us);
            let goes_back =
                last.is_some_and(|last| last > *now_us) && *now_us > 0 && !self.is_cluster && !self.has_clock_stepped;
            ensure(!goes_back, "time-goes-back", || {
                format!("a command sees an earlier time than the one before it; {}", draft.request)
            })?;
            draft.put(key, value);
        }
        Ok(())
    }

    /// Checks that the changes from number `from` on have left no blocked client with something to take.
    fn judge_offer(&mut self, place: Place, draft: &Draft, from: usize, began: Time, now_ms: u64) {
        let is_filled = |key: &DbKey| {
            draft.changes[from..]
                .iter()
                .any(|change| change.key == *key && is_modified(change.before.as_ref(), change.after.as_ref()))
        };
        self.judge_waiters(place, &draft.content, &is_filled, began, now_ms);
    }

    /// Checks that no client which has waited for such a key since `before` could be served.
    fn judge_waiters(
        &mut self,
        place: Place,
        content: &Content,
        is_it: &dyn Fn(&DbKey) -> bool,
        before: Time,
        now_ms: u64,
    ) {
        for waiter in
            self.waiters.clone().iter().filter(|waiter| waiter.place.node == place.node && waiter.since < before)
        {
            // A client goes on waiting if it has lost its rights, or if its command is refused or fails in the store.
            if !waiter.keys.iter().any(is_it) || self.is_restricted(waiter.place) || self.may_refuse {
                continue;
            }

            let mut content = content.clone();
            content.retain(|key, _| is_it(key) || !waiter.keys.contains(key));
            let call = Call { args: &waiter.args, now_ms, given: &Reply::Null };
            let reply = self.reference.run(&content, waiter.request.db, call, Protocol::Resp2).reply;
            if let Some(reply) = reply.filter(|reply| !matches!(reply, Reply::Null | Reply::Error(_))) {
                self.passed_over.insert(
                    place.fiber,
                    format!("a blocked client is passed over; {} could have {reply}", show(&waiter.args)),
                );
            }
        }
    }

    /// Records the store's answer to a batch, and passes its replies to their sessions.
    pub(super) fn end_batch(&mut self, place: Place, is_stored: bool, has_written: bool) -> Judged {
        let Some(batch) = self.batches.remove(&place.fiber) else { return Ok(()) };
        self.passed_over.remove(&place.fiber).filter(|_| has_written).map_or(Ok(()), |why| Err(("wrong-wait", why)))?;
        let is_paused = self.paused_until_ns.get(&place.node).is_some_and(|until| *until > now_ns());
        if is_paused
            && has_written
            && !batch.is_relayed
            && !batch.commands.is_empty()
            && let Some(change) = batch.changes.iter().find(|change| change.delta(self.horizon_ms) != 0)
        {
            return Err(("broken-pause", format!("a client writes during a pause; {}", change.request)));
        }

        let now = self.tick();
        let copy = self.copies.entry((place.node, place.group)).or_default();
        for number in &batch.number {
            self.history.writes[*number].is_stored = Some(is_stored);
        }

        if let Some(content) = copy.content.as_mut().filter(|_| !is_stored) {
            undo(content, &batch.changes);
        } else if let Some(number) = batch.number {
            for set in [&mut copy.has, &mut copy.own, &mut copy.ever] {
                set.insert(number);
            }
        }

        for change @ KeyChange { key, after, unit, request, .. } in batch.changes.iter().filter(|_| is_stored) {
            // A request counts as a whole: two swaps in one script leave the databases as they were.
            let own = || batch.changes.iter().filter(|other| other.key == *key && Rc::ptr_eq(&other.request, request));
            let first = own().next().unwrap_or(change);
            let last = own().next_back().unwrap_or(change);
            let modifies = is_modified(first.before.as_ref(), last.after.as_ref());
            self.modified.extend(
                modifies.then(|| ((place.node, key.1.clone()), (*unit, now, place.fiber))).filter(|_| *key != LIBRARY),
            );
            for watch in self.watches.iter_mut().filter(|watch| watch.place.node == place.node && watch.key == *key) {
                let is_alive = last.after.as_ref().is_some_and(|value| !value.is_due(self.horizon_ms));
                watch.is_changed |= modifies && (watch.value.is_some() || is_alive);
                watch.is_touched |= watch.value.is_some() || after.is_some();
            }
        }

        if has_written {
            copy.disk_seq = super::disk(place.node, |disk| disk.seq);
        }
        if batch.is_relayed && is_stored && !batch.commands.is_empty() && copy.content.is_some() {
            self.adopt(place, "after a batch of its master")?;
        }

        self.commit_messages(place, &batch.messages, is_stored);
        self.hand_over(place, batch, is_stored, has_written);
        Ok(())
    }

    fn hand_over(&mut self, place: Place, batch: OpenBatch, is_stored: bool, has_written: bool) {
        let rests_on = self.copy(place).has.clone();
        let disk_seq = self.copy(place).disk_seq;
        let mut from = 0;
        let blocked = batch.commands.iter().rposition(|command| command.served.is_none()).filter(|_| batch.blocks);
        for (at, (mut command, (unit, end))) in batch.commands.into_iter().zip(batch.ends).enumerate() {
            let changes = batch.changes.get(std::mem::replace(&mut from, end)..end).unwrap_or_default();
            let is_write =
                changes.iter().fold(0, |sum, change| sum ^ change.delta(self.horizon_ms)) != 0 && blocked != Some(at);
            if is_write && !is_stored {
                return;
            }

            let waiter = command.served.take();
            for waiter in &waiter {
                command.args.clone_from(&waiter.request.args);
            }

            let write = batch.number.filter(|_| is_write && has_written);
            let began = batch.began;
            let rests_on = rests_on.clone();
            let required = batch.required.clone();
            let execution = Execution { command, place, began, unit, write, rests_on, required, disk_seq };
            self.note_execution(waiter.map_or(place, |waiter| waiter.place), execution);
        }
    }
}
