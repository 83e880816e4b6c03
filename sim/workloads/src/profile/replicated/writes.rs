//! The operations that write keys.
//!
//! Every put has a unique value. A call with several edits also puts a marker key before and after them, so that the
//! model can find the call in the log whatever its edits are.

use super::client::{MapClient, call, now_ns, text};
use super::command::{RUN, Script, ScriptReport};
use super::workload::{Api, CommandEnding, Delay, Edit, Expiry, Fate, KEYS, Key, QueuedCall, ReadMethod, Slot, Test};
use crate::check::replicated::{Lifetime, MapEdit, MapHistory, MapMoment, ModelKey};
use aidb::replicated::{Call, Condition, LeaseId, Revision, Txn, Versioned};
use aidb::{ErrorKind, Result, WriteBatch};
use std::time::Duration;

/// The marker keys, which sort before and after all others, because a command's puts reach the log in key order.
const FIRST: &str = "!";
const LAST: &str = "~";
/// A run switches to new idempotency keys after this many steps.
const ONCE_STEPS: u64 = 12;

/// A transaction's condition, in a form that the model can evaluate.
pub(super) struct Guard {
    key: Key,
    test: Test,
    is_negated: bool,
    seen: Option<Versioned>,
    /// For [`Test::Held`], the lease and its condition.
    held: Option<(u64, Condition)>,
}

impl Guard {
    fn condition(&self) -> Condition {
        let key = self.key.get();
        let condition = match (self.test, &self.seen, &self.held) {
            (_, _, Some((_, held))) => held.clone(),
            (Test::Absent, ..) => Condition::absent(key),
            (Test::Value, Some(seen), _) => Condition::value(key, &seen.value),
            (Test::Modified, Some(seen), _) => Condition::modified(key, seen.modified),
            (Test::UnchangedSince, Some(seen), _) => Condition::unchanged_since(key, seen.modified),
            (Test::Created, Some(seen), _) => Condition::created(key, seen.created),
            _ => Condition::exists(key),
        };
        if self.is_negated { !condition } else { condition }
    }

    /// Returns whether the condition may have had the result `succeeded` in the call that made `edits`.
    fn allows(&self, history: &MapHistory, edits: &[MapEdit], succeeded: bool) -> bool {
        let held = succeeded != self.is_negated;
        if let Some((lease, _)) = self.held {
            return history.had_lease(edits, lease) == held;
        }
        let holds = |model: Option<&ModelKey>| match (self.test, &self.seen, model) {
            (Test::Absent, ..) => model.is_none(),
            (Test::Value, Some(seen), Some(model)) => model.value == text(&seen.value),
            (Test::Modified | Test::UnchangedSince, Some(seen), Some(model)) => {
                history.shows(model.modified, seen.modified)
            }
            (Test::Created, Some(seen), Some(model)) => history.shows(model.created, seen.created),
            _ => model.is_some(),
        };
        history.may_have_seen(edits, false, self.key.get(), |model| holds(model) == held)
    }
}

/// A call of a pipeline that has started.
enum Started {
    Write(Call<()>),
    Command(Call<Vec<u8>>),
}

impl MapClient {
    /// Generates a unique value and registers it with the model.
    fn new_value(&self, lifetime: Lifetime) -> String {
        let number = self.run.with(|state| {
            state.values_made += 1;
            state.values_made
        });
        let value = format!("{}.{number}", self.node.number());
        self.history(|history| history.announce(&value, lifetime, now_ns()));
        value
    }

    fn new_put(&self, key: &str, lifetime: Lifetime) -> MapEdit {
        MapEdit::Put { key: key.to_owned(), value: self.new_value(lifetime), lifetime }
    }

    fn lifetime(&self, expiry: Expiry) -> Lifetime {
        match expiry {
            Expiry::Never => Lifetime::Lasting,
            Expiry::Ttl(ttl) => Lifetime::TtlMs(ttl.get()),
            Expiry::Lease(slot) => {
                self.handles.holder(slot).map_or(Lifetime::Lasting, |holder| Lifetime::Lease(holder.id()))
            }
        }
    }

    /// Gives `edits` their values and markers. `adjust` returns the lifetime that the call can give to a put.
    fn prepare(&self, edits: &[Edit], adjust: impl Fn(Lifetime) -> Lifetime) -> Vec<MapEdit> {
        let put = |key: &str, expiry| self.new_put(key, adjust(self.lifetime(expiry)));
        let mut prepared = vec![put(FIRST, Expiry::Never)];
        for edit in edits {
            prepared.push(match *edit {
                Edit::Put(key) => put(key.get(), Expiry::Never),
                Edit::PutWithTtl(key, ttl) => put(key.get(), Expiry::Ttl(ttl)),
                Edit::PutAllWithTtl(ttl) => {
                    prepared.extend(KEYS.map(|key| put(key.get(), Expiry::Ttl(ttl))));
                    continue;
                }
                Edit::PutWithLease(key, slot) => put(key.get(), Expiry::Lease(slot)),
                Edit::Delete(key) => MapEdit::Delete(key.get().to_owned()),
                Edit::DeleteRange(span) => {
                    MapEdit::DeleteRange(span.get().0.to_owned(), span.get().1.map(str::to_owned))
                }
            });
        }
        prepared.push(put(LAST, Expiry::Never));
        prepared
    }

    /// Checks that a call which failed with a definite error never takes effect.
    fn check_error<T>(&self, edits: &[MapEdit], outcome: Result<T>) -> Result<T> {
        if outcome.as_ref().is_err_and(|error| *error.kind() != ErrorKind::Unknown) {
            self.check(|history| history.check_refusal(edits));
        }
        outcome
    }

    /// Checks the outcome of a call that started at `began`, and that may return the revision of its last write.
    fn check_write(&self, edits: &[MapEdit], began: MapMoment, outcome: Result<Option<Revision>>) -> Result<()> {
        let returned = self.check_error(edits, outcome)?;
        let revision = self.check(|history| history.check_edits(edits, false, began));
        let is_right = returned.is_none_or(|returned| returned == revision);
        self.require(is_right, "wrong-revision", || format!("the put at {revision} returned {returned:?}"));
        Ok(())
    }

    pub(super) fn put(&self, key: Key, expiry: Expiry, is_versioned: bool, api: Api) -> Result<()> {
        let key = key.get();
        let lifetime = self.lifetime(expiry);
        let value = &self.new_value(lifetime);

        let began = self.now();
        let outcome = match lifetime {
            Lifetime::Lasting if is_versioned => call!(self, api, put_versioned(key, value)).map(Some),
            Lifetime::Lasting => call!(self, api, put(key, value)).map(|()| None),
            Lifetime::TtlMs(ms) => call!(self, api, put_with_ttl(key, value, Duration::from_millis(ms))).map(|()| None),
            Lifetime::Lease(lease) => call!(self, api, put_with_lease(key, value, LeaseId(lease))).map(Some),
        };
        self.check_write(&[MapEdit::Put { key: key.to_owned(), value: value.clone(), lifetime }], began, outcome)
    }

    pub(super) fn rewrite(&self, key: Key, expiry: Expiry) -> Result<()> {
        let Some(value) = self.get(key, ReadMethod::Get, Api::Blocking)? else { return Ok(()) };
        let lifetime = self.lifetime(expiry);

        // Put a unique value first, so that the model can identify the call.
        let first =
            self.new_put(FIRST, if matches!(lifetime, Lifetime::Lease(_)) { lifetime } else { Lifetime::Lasting });
        let name = self.history(|history| history.announce_repetition(&first, lifetime, now_ns()));
        let put = |value| MapEdit::Put { key: key.get().to_owned(), value, lifetime };
        let batch = batch_of(&[first.clone(), put(value)]);

        let began = self.now();
        let outcome = match lifetime {
            Lifetime::Lease(lease) => self.db.transact(Txn::new().then(batch).with_lease(LeaseId(lease))).map(drop),
            _ => self.db.write(batch),
        };
        self.check_write(&[first, put(name)], began, outcome.map(|()| None))?;
        self.get_versioned(key, Api::Blocking).map(drop)
    }

    pub(super) fn delete(&self, key: Key, api: Api) -> Result<()> {
        let began = self.now();
        call!(self, api, delete(key.get()))?;
        self.check(|history| history.check_delete(key.get(), began, None));
        Ok(())
    }

    pub(super) fn write(&self, edits: &[Edit], then_read: Option<Key>, api: Api) -> Result<()> {
        let edits = self.prepare(edits, without_lease);
        let mut batch = batch_of(&edits);
        add_ballast(&mut batch, self.run.workload.ballast_bytes);

        let began = self.now();
        self.check_write(&edits, began, call!(self, api, write(batch)).map(|()| None))?;
        then_read.map_or(Ok(()), |key| self.get(key, ReadMethod::Get, api).map(drop))
    }

    pub(super) fn compare_and_set(&self, key: Key, delay: Delay, deletes: bool, api: Api) -> Result<()> {
        let old = self.get(key, ReadMethod::Get, Api::Blocking)?;
        let key = key.get();
        self.sleep_ms(delay.get());
        let new = if deletes && old.is_some() { None } else { Some(self.new_value(Lifetime::Lasting)) };
        let put = |value| MapEdit::Put { key: key.to_owned(), value, lifetime: Lifetime::Lasting };
        let edits = Vec::from_iter(new.clone().map(put));
        let is_old = |model: Option<&ModelKey>| model.map(|model| &model.value) == old.as_ref();

        let began = self.now();
        let outcome = call!(
            self,
            api,
            compare_and_set(key, old.as_ref().map(String::as_bytes), new.as_ref().map(String::as_bytes))
        );
        let is_valid = if !self.check_error(&edits, outcome)? {
            self.check(|history| history.check_refusal(&edits));
            self.history(|history| history.check_read(key, began, |model| !is_old(model)))
        } else if new.is_some() {
            self.check_write(&edits, began, Ok(None))?;
            self.history(|history| history.may_have_seen(&edits, false, key, is_old))
        } else {
            self.check(|history| history.check_delete(key, began, old.as_deref()));
            true
        };
        self.require(is_valid, "wrong-outcome", || format!("a compare-and-set on {key} misjudged the value {old:?}"));
        Ok(())
    }

    pub(super) fn guard(&self, key: Key, test: Test, is_negated: bool) -> Result<Guard> {
        let holder = if let Test::Held(slot) = test { self.handles.holder(slot) } else { None };
        let held = holder.map(|holder| (holder.id(), holder.condition()));
        let seen = if held.is_some() { None } else { self.get_versioned(key, Api::Blocking)? };
        Ok(Guard { key, test, is_negated, seen, held })
    }

    pub(super) fn transact(&self, guard: &Guard, branches: [&[Edit]; 2], lease: Option<Slot>, api: Api) -> Result<()> {
        let lease = lease.and_then(|slot| self.handles.holder(slot)).map(|holder| holder.id());
        let adjust = |lifetime| lease.map_or(without_lease(lifetime), Lifetime::Lease);
        let [then, otherwise] = branches.map(|edits| self.prepare(edits, adjust));
        let mut txn = Txn::new().when(guard.condition()).then(batch_of(&then)).otherwise(batch_of(&otherwise));
        if let Some(lease) = lease {
            txn = txn.with_lease(LeaseId(lease));
        }

        let began = self.now();
        let outcome = self.check_error(&[&then[..], &otherwise].concat(), call!(self, api, transact(txn)))?;
        let (written, unwritten) = if outcome.succeeded { (then, otherwise) } else { (otherwise, then) };
        self.check(|history| history.check_refusal(&unwritten));
        self.check_write(&written, began, Ok(Some(outcome.revision)))?;

        let is_valid = self.history(|history| guard.allows(history, &written, outcome.succeeded));
        self.require(is_valid, "wrong-outcome", || format!("a transaction chose the wrong batch; {:?}", guard.test));
        Ok(())
    }

    pub(super) fn command(
        &self,
        read: Key,
        edits: &[Edit],
        once: Option<Slot>,
        ending: CommandEnding,
        api: Api,
    ) -> Result<()> {
        let once = once.map(|slot| format!("{slot:?} {}", self.run.steps_started.get() / ONCE_STEPS));
        let call = || {
            let edits = self.prepare(edits, |lifetime| lifetime);
            let script = Script { read: read.get().to_owned(), edits, fails: matches!(ending, CommandEnding::Fails) };
            let began = self.now();
            let outcome = match &once {
                Some(once) => {
                    self.history(|history| history.announce_once(&script.edits, once, self.run.call_retention()));
                    call!(self, api, call_once(once, RUN, script.encode()))
                }
                None => call!(self, api, call(RUN, script.encode())),
            };
            self.check_command(&script, began, outcome)
        };

        let outcome = call();
        let CommandEnding::Repeats(delay) = ending else { return outcome };
        self.sleep_ms(delay.get());
        call()
    }

    fn check_command(&self, sent: &Script, mut began: MapMoment, outcome: Result<Vec<u8>>) -> Result<()> {
        let reply = self.check_error(&sent.edits, outcome)?;
        let report =
            serde_json::from_slice(&reply).map_err(|error| ("wrong-outcome", format!("a reply is malformed: {error}")));
        let ScriptReport { script: Script { read, edits, .. }, seen, is_consistent } = self.run.enforce(report);
        if edits != sent.edits {
            self.check(|history| history.check_replay(&sent.edits, &edits));
            began = MapMoment::default();
        }
        self.check(|history| history.check_edits(&edits, true, began));

        let shows = |model: Option<&ModelKey>| model.map(|model| &model.value) == seen.as_ref();
        let is_valid = self.history(|history| history.may_have_seen(&edits, true, &read, shows));
        self.require(is_valid, "wrong-read", || format!("a command saw {seen:?} in {read}"));
        self.require(is_consistent, "wrong-read", || format!("a command's reads and writes of {read} disagree"));
        Ok(())
    }

    pub(super) fn pipeline(&self, key: Key, calls: &[QueuedCall]) -> Result<()> {
        let script = |call: &QueuedCall| {
            let edit = call.ttl.map_or(Edit::Put(key), |ttl| Edit::PutWithTtl(key, ttl));
            Script { read: key.get().to_owned(), edits: self.prepare(&[edit], without_lease), fails: false }
        };
        let scripts: Vec<Script> = calls.iter().map(script).collect();
        self.history(|history| history.announce_order(scripts.iter().map(|script| &script.edits[..])));

        let began = self.now();
        let start = |(call, script): (&QueuedCall, &Script)| {
            let mut db = self.db.to_async();
            if let Fate::Deadline(timeout) = call.fate {
                db = db.with_timeout(Duration::from_millis(timeout.get()));
            }
            if call.is_command {
                Started::Command(db.call(RUN, script.encode()))
            } else {
                Started::Write(db.write(batch_of(&script.edits)))
            }
        };
        let all_started: Vec<Started> = calls.iter().zip(&scripts).map(start).collect();

        let mut awaited = Vec::new();
        for ((call, script), started) in calls.iter().zip(&scripts).zip(all_started) {
            let is_cancelled = matches!(call.fate, Fate::Cancelled)
                && match &started {
                    Started::Write(call) => call.cancel(),
                    Started::Command(call) => call.cancel(),
                };
            if is_cancelled {
                self.check(|history| history.check_refusal(&script.edits));
            }
            if !matches!(call.fate, Fate::Dropped) {
                awaited.push((script, started));
            }
        }

        let mut outcome = Ok(());
        for (script, started) in awaited {
            outcome = outcome.and(match started {
                Started::Write(call) => self.check_write(&script.edits, began, call.wait().map(|()| None)),
                Started::Command(call) => self.check_command(script, began, call.wait()),
            });
        }
        outcome
    }
}

/// A batch cannot attach single keys to a lease.
fn without_lease(lifetime: Lifetime) -> Lifetime {
    if matches!(lifetime, Lifetime::Lease(_)) { Lifetime::Lasting } else { lifetime }
}

fn batch_of(edits: &[MapEdit]) -> WriteBatch {
    let mut batch = WriteBatch::new();
    for edit in edits {
        match edit {
            MapEdit::Put { key, value, lifetime: Lifetime::TtlMs(ms) } => {
                batch.put_with_ttl(key, value, Duration::from_millis(*ms))
            }
            MapEdit::Put { key, value, .. } => batch.put(key, value),
            MapEdit::Delete(key) => batch.delete(key),
            MapEdit::DeleteRange(from, Some(to)) => batch.delete_range(from.as_str()..to.as_str()),
            MapEdit::DeleteRange(from, None) => batch.delete_range(from.as_str()..),
        };
    }
    batch
}

/// Grows the log by deleting long keys, so that the model has no large values to store.
pub(super) fn add_ballast(batch: &mut WriteBatch, bytes: u32) {
    for _ in 0..bytes / 50_000 {
        batch.delete([b'~'; 50_000]);
    }
}
