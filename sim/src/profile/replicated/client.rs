//! [`MapClient`]: issues a step's calls and checks their outcomes against the model.

use super::drive::MapRun;
use super::waits::await_within;
use super::workload::MapAction;
use crate::base::chooser::Salted;
use crate::check::replicated::{Finding, Lifetime, MapMoment, ModelKey};
use crate::host::world;
use crate::profile::steps::StepId;
use crate::{SimEnv, SimNode, roll};
use aidb::env::{Env, Mono};
use aidb::replicated::{Cache, Condition, Data, Lease, Lock, Replicated, Revision, Txn, Versioned, Watch};
use aidb::{Error, ErrorKind, Result, Value, WriteBatch};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

/// The keys that calls compete for, and the prefixes that nodes watch.
const KEYS: [&str; 5] = ["a/1", "a/2", "a/2/x", "b/1", "c"];
pub(super) const PREFIXES: [&str; 4] = ["", "a/", "a/2", "b/"];
/// The ranges that calls delete.
const RANGES: [(&str, &str); 3] = [("a", "b"), ("a/2", "b/2"), ("a/1", "a/2/y")];
/// Marker keys that reveal what a call did. They lie outside the deleted ranges.
const THEN: &str = "then";
const OTHERWISE: &str = "otherwise";
const REPEATED: &str = "repeated";
pub(super) const LOCK: &str = "lock";
/// How often a holder checks its lease.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(40);

/// The deadlines of calls, in milliseconds.
const DEADLINES_MS: [u64; 3] = [5, 100, 1000];

/// Lower bound on elapsed simulated time, as a percentage of the time measured by a node's clock.
const TRUE_TIME_PERCENT: u64 = 98;

/// The ways to read a key.
#[derive(Clone, Copy)]
enum ReadKind {
    Plain,
    WithDeadline,
    ThroughSnapshot,
    Versioned,
}

const READS: [(ReadKind, u64); 4] =
    [(ReadKind::Plain, 1), (ReadKind::WithDeadline, 1), (ReadKind::ThroughSnapshot, 1), (ReadKind::Versioned, 2)];

/// The kinds of [`Condition`].
#[derive(Clone, Copy)]
enum ConditionKind {
    Exists,
    Value,
    Modified,
    UnchangedSince,
    Created,
}

const CONDITIONS: [ConditionKind; 5] = [
    ConditionKind::Exists,
    ConditionKind::Value,
    ConditionKind::Modified,
    ConditionKind::UnchangedSince,
    ConditionKind::Created,
];

/// The ways to take the lock.
#[derive(Clone, Copy)]
enum LockKind {
    Try,
    Campaign,
    Wait,
}

const LOCKS: [(LockKind, u64); 3] = [(LockKind::Try, 1), (LockKind::Campaign, 1), (LockKind::Wait, 2)];

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// A custom command taking `key value`. Writes `value` to the `THEN` key and returns the current value of `key`.
pub(super) fn copy_key(data: &mut Data<'_>, argument: &[u8]) -> Result<Vec<u8>> {
    let argument = text(argument);
    let (key, value) = argument.split_once(' ').expect("a key and a value");
    let found = data.get(key)?;
    let scanned = data.prefix(key).next().transpose()?.filter(|entry| entry.key == key.as_bytes());
    assert_eq!(found, scanned.map(|entry| entry.value), "a command's get and scan differ");

    data.put(THEN, value)?;
    Ok(found.map(Vec::from).unwrap_or_default())
}

/// A custom command taking `value key` or `value from to`. Deletes the key or range, then writes `value` to the `THEN`
/// key.
pub(super) fn remove_keys(data: &mut Data<'_>, argument: &[u8]) -> Result<Vec<u8>> {
    let argument = text(argument);
    let (value, keys) = argument.split_once(' ').expect("a value and keys");
    let left = if let Some((from, to)) = keys.split_once(' ') {
        data.delete_range::<&str>(from..to)?;
        data.range::<&str>(from..to).next().transpose()?.map(|entry| entry.value)
    } else {
        data.delete(keys)?;
        data.get(keys)?
    };
    assert_eq!(left, None, "a command sees a key that it has deleted");

    data.put(THEN, value)?;
    Ok(Vec::new())
}

/// Returns the exclusive end of the range containing only `key`.
fn end_of(key: &str) -> String {
    format!("{key}\0")
}

/// The handles that the clients of one process share.
pub(super) struct NodeHandles {
    number: u8,
    /// The prefix of the node's watch and cache. Only one client uses the watch at a time.
    prefix: &'static str,
    watch: RefCell<Option<Watch<SimEnv>>>,
    is_watching: Cell<bool>,
    cache: RefCell<Option<Rc<Cache<SimEnv>>>>,
    /// The leases that the process leaves behind.
    abandoned: RefCell<Vec<Lease<SimEnv>>>,
    pub(super) db: Replicated<SimEnv>,
}

impl NodeHandles {
    pub(super) fn new(db: Replicated<SimEnv>, number: u8, prefix: &'static str) -> NodeHandles {
        NodeHandles {
            number,
            prefix,
            watch: RefCell::default(),
            is_watching: Cell::new(false),
            cache: RefCell::default(),
            abandoned: RefCell::default(),
            db,
        }
    }

    /// Fails if the node has stopped permanently.
    pub(super) fn check_alive(&self) -> Result<()> {
        match self.db.status() {
            Err(error) if !error.is_retryable() => Err(error),
            _ => Ok(()),
        }
    }
}

/// Issues a step's calls and checks their outcomes against the model.
pub(super) struct MapClient {
    pub(super) node: SimNode,
    pub(super) run: Rc<MapRun>,
    pub(super) handles: Rc<NodeHandles>,
}

/// The random choices for one step.
struct StepChoices {
    id: StepId,
    random: Salted,
    values: u32,
}

impl StepChoices {
    fn one_of<T: Copy>(&mut self, choices: &[T]) -> T {
        self.random.pick(choices)
    }

    fn millis(&mut self, choices: &[u64]) -> Duration {
        Duration::from_millis(self.one_of(choices))
    }
}

impl MapClient {
    /// Runs a step. An error tells the process to exit.
    pub(super) fn step(&self, id: StepId, action: MapAction) -> Result<()> {
        let env = self.node.env();
        env.tell(|| format!("step {id} begins: {action:?}"));
        let choices = &mut StepChoices { id, random: Salted::new(roll(self.run.seed, "step", id.into())), values: 0 };

        let outcome = match action {
            MapAction::Put => self.put(choices),
            MapAction::PutExpiring => self.put_expiring(choices),
            MapAction::Delete => self.delete(choices),
            MapAction::Read => self.read(choices),
            MapAction::Transact => self.transact(choices),
            MapAction::Command => self.command(choices),
            MapAction::Register => self.register(choices),
            MapAction::Lock => self.lock(choices),
            MapAction::Watch => self.watch(choices.random.below(6), choices.one_of(&[false, false, true])),
            MapAction::Cache => self.inspect_cache().map(drop),
            MapAction::HandOver => self.db().transfer_leadership(),
            MapAction::Abandon => self.abandon(choices),
        };
        if let Err(error) = &outcome {
            env.tell(|| format!("step {id} failed: {error}"));
        }

        if !self.handles.abandoned.borrow().is_empty() {
            return Err(Error::not_found("the node abandons its lease"));
        }
        self.handles.check_alive()
    }

    fn db(&self) -> &Replicated<SimEnv> {
        &self.handles.db
    }

    fn now(&self) -> MapMoment {
        self.run.history.borrow().now()
    }

    fn enforce<T>(&self, verdict: std::result::Result<T, Finding>) -> T {
        self.run.enforce(&self.node.env(), verdict)
    }

    fn require(&self, holds: bool, kind: &'static str, message: impl FnOnce() -> String) {
        self.enforce(if holds { Ok(()) } else { Err((kind, message())) });
    }

    /// Generates a unique value and registers it with the model.
    fn new_value(&self, choices: &mut StepChoices, lifetime: Lifetime) -> String {
        choices.values += 1;
        let value = format!("{}.{}", choices.id, choices.values);
        self.run.history.borrow_mut().announce(&value, lifetime);
        value
    }

    /// Checks the outcome of a call that started at `began` and puts `values` on success.
    fn check_outcome<T>(&self, values: &[String], began: MapMoment, outcome: Result<T>) -> Result<T> {
        for value in values {
            let verdict = match &outcome {
                Ok(_) => self.run.history.borrow().check_put(value, began).map(drop),
                Err(error) if *error.kind() == ErrorKind::Unknown => Ok(()),
                Err(_) => self.run.history.borrow_mut().check_refusal(value),
            };
            self.enforce(verdict);
        }
        outcome
    }

    /// Checks the revision returned by the put of `value`.
    fn require_revision(&self, value: &str, began: MapMoment, returned: Revision) {
        let verdict = self.run.history.borrow().check_put(value, began);
        let revision = self.enforce(verdict);
        self.require(returned == revision, "wrong-revision", || format!("the put at {revision} returned {returned}"));
    }

    fn put(&self, choices: &mut StepChoices) -> Result<()> {
        let key = choices.one_of(&KEYS);
        if choices.random.one_in(3) {
            return self.put_again(choices, key, None);
        }

        let values = [self.new_value(choices, Lifetime::Lasting)];
        let began = self.now();
        if choices.one_of(&[false, true]) {
            let revision = self.check_outcome(&values, began, self.db().put_versioned(key, &values[0]))?;
            self.require_revision(&values[0], began, revision);
            return Ok(());
        }

        let mut batch = WriteBatch::new();
        batch.put(key, &values[0]);
        // Grow the log by deleting long keys, so that the model has no large values to store.
        for _ in 0..self.run.workload.ballast_bytes / 50_000 {
            batch.delete([b'~'; 50_000]);
        }
        self.check_outcome(&values, began, self.write(choices, batch))
    }

    /// Writes a batch, sometimes with a deadline.
    fn write(&self, choices: &mut StepChoices, batch: WriteBatch) -> Result<()> {
        if !choices.random.one_in(4) {
            return self.db().write(batch);
        }

        let time = choices.millis(&DEADLINES_MS);
        let call = self.db().to_async().with_timeout(time).write(batch);
        await_within(&self.node.env(), time, "a write overran its deadline", call)
    }

    /// Rewrites a key's current value, as an application renewing an entry would: with a `lease`, with a TTL, or
    /// permanently.
    fn put_again(&self, choices: &mut StepChoices, key: &str, lease: Option<&Lease<SimEnv>>) -> Result<()> {
        let Some(value) = self.db().get(key)? else { return Ok(()) };
        let leased = lease.map(|lease| Lifetime::Lease(lease.id().0));
        let random_lifetime =
            choices.one_of(&[Lifetime::Lasting, Lifetime::Lasting, Lifetime::TtlMs(300), Lifetime::TtlMs(2000)]);
        let lifetime = leased.unwrap_or(random_lifetime);

        // Put a unique value first, so that the model can identify the call.
        let values = [self.new_value(choices, leased.unwrap_or(Lifetime::Lasting))];
        self.run.history.borrow_mut().announce_repetition(&values[0], lifetime);

        let began = self.now();
        let outcome = if let Some(lease) = lease {
            self.db().transact(Txn::new().put(REPEATED, &values[0]).put(key, &value).with_lease(lease.id())).map(drop)
        } else {
            let mut batch = WriteBatch::new();
            batch.put(REPEATED, &values[0]);
            if let Lifetime::TtlMs(ttl_ms) = lifetime {
                batch.put_with_ttl(key, &value, Duration::from_millis(ttl_ms));
            } else {
                batch.put(key, &value);
            }
            self.db().write(batch)
        };
        self.check_outcome(&values, began, outcome)?;

        let verdict = self.run.history.borrow().check_repetition(&values[0], began);
        self.enforce(verdict);
        self.read_versioned(key).map(drop)
    }

    fn put_expiring(&self, choices: &mut StepChoices) -> Result<()> {
        let ttl_ms = choices.one_of(&[0, 50, 300, 2000]);
        let mut batch = WriteBatch::new();
        let mut values = Vec::new();
        let keys: Vec<&str> = (0..choices.one_of(&[1, 2, 6])).map(|_| choices.one_of(&KEYS)).collect();
        for key in &keys {
            let value = self.new_value(choices, Lifetime::TtlMs(ttl_ms));
            batch.put_with_ttl(key, &value, Duration::from_millis(ttl_ms));
            values.push(value);
        }

        let began = self.now();
        self.check_outcome(&values, began, self.write(choices, batch))?;
        if choices.random.one_in(4) {
            return self.put_again(choices, keys[0], None);
        }
        if choices.one_of(&[false, true]) { self.command(choices) } else { self.read(choices) }
    }

    fn delete(&self, choices: &mut StepChoices) -> Result<()> {
        let is_range = choices.one_of(&[false, true]);
        let key = choices.one_of(&KEYS);
        let end = end_of(key);
        let (from, to) = if is_range { choices.one_of(&RANGES) } else { (key, end.as_str()) };
        let values = [self.new_value(choices, Lifetime::Lasting)];

        let began = self.now();
        let outcome = if choices.random.one_in(3) {
            let keys = if is_range { format!("{from} {to}") } else { key.to_owned() };
            self.db().call("remove", format!("{} {keys}", values[0])).map(drop)
        } else {
            let mut batch = WriteBatch::new();
            if is_range {
                batch.delete_range(from..to);
            } else {
                batch.delete(key);
            }
            batch.put(choices.one_of(&KEYS), &values[0]);
            self.write(choices, batch)
        };
        self.check_outcome(&values, began, outcome)?;

        self.require_removal(&values[0], from, to);
        Ok(())
    }

    fn require_removal(&self, value: &str, from: &str, to: &str) {
        let verdict = self.run.history.borrow().check_removal(value, from, to);
        self.enforce(verdict);
    }

    fn read(&self, choices: &mut StepChoices) -> Result<()> {
        let key = choices.one_of(&KEYS);
        let began = self.now();
        let value = match choices.random.choose(&READS) {
            ReadKind::Plain => self.db().get(key)?,
            ReadKind::WithDeadline => {
                let time = choices.millis(&DEADLINES_MS);
                let call = self.db().to_async().with_timeout(time).get(key);
                await_within(&self.node.env(), time, "a read overran its deadline", call)?
            }
            ReadKind::ThroughSnapshot => self.db().snapshot()?.get(key)?,
            ReadKind::Versioned => return self.read_versioned(key).map(drop),
        };
        self.require_value(key, began, value.as_ref());
        Ok(())
    }

    fn require_value(&self, key: &str, began: MapMoment, value: Option<&Value>) {
        let value = value.map(|value| text(value));
        let is_valid =
            self.run.history.borrow().check_read(key, began, |model| model.map(|model| &model.value) == value.as_ref());
        self.require(is_valid, "wrong-read", || format!("a read of {key} returned {value:?}"));
    }

    fn read_versioned(&self, key: &str) -> Result<Option<Versioned>> {
        let began = self.now();
        let found = self.db().get_versioned(key)?;
        self.require_value(key, began, found.as_ref().map(|found| &found.value));
        let Some(versioned) = &found else { return Ok(None) };

        let history = self.run.history.borrow();
        let shows = |model: &ModelKey| {
            let lease = versioned.lease.map(|lease| lease.0);
            let has_revisions =
                history.shows(model.created, versioned.created) && history.shows(model.modified, versioned.modified);
            model.value == text(&versioned.value) && has_revisions && history.has_lease(model, lease)
        };
        let is_valid = history.check_read(key, began, |model| model.is_some_and(shows));
        drop(history);
        self.require(is_valid, "wrong-revision", || format!("a read of {key} returned {versioned:?}"));
        Ok(found)
    }

    fn transact(&self, choices: &mut StepChoices) -> Result<()> {
        let key = choices.one_of(&KEYS);
        let seen = self.read_versioned(key)?;
        self.node.env().sleep(choices.millis(&[0, 0, 200]));

        let kind = choices.one_of(&CONDITIONS);
        let condition = match (&seen, kind) {
            (None, _) | (_, ConditionKind::Exists) => Condition::exists(key),
            (Some(seen), ConditionKind::Value) => Condition::value(key, &seen.value),
            (Some(seen), ConditionKind::Modified) => Condition::modified(key, seen.modified),
            (Some(seen), ConditionKind::UnchangedSince) => Condition::unchanged_since(key, seen.modified),
            (Some(seen), ConditionKind::Created) => Condition::created(key, seen.created),
        };
        let is_negated = choices.one_of(&[false, true]);

        let values = [(); 3].map(|()| self.new_value(choices, Lifetime::Lasting));
        let mut otherwise = WriteBatch::new();
        otherwise.put(OTHERWISE, &values[2]);
        let txn = Txn::new().when(if is_negated { !condition } else { condition });
        let mut txn = txn.put(THEN, &values[0]);
        let deleted = if choices.random.one_in(3) { Some(choices.one_of(&KEYS)) } else { None };
        if let Some(deleted) = deleted {
            txn = txn.delete(deleted);
        }
        let txn = txn.put(key, &values[1]).otherwise(otherwise);

        let began = self.now();
        let outcome = match self.db().transact(txn) {
            Ok(outcome) => outcome,
            Err(error) => return self.check_outcome(&values, began, Err(error)),
        };
        let (then, otherwise) = values.split_at(2);
        let (written, unwritten) = if outcome.succeeded { (then, otherwise) } else { (otherwise, then) };
        self.check_outcome(written, began, Ok(()))?;

        // Ignore the result, which is just the error passed in.
        let _ = self.check_outcome::<()>(unwritten, began, Err(Error::conflict("the other batch was written")));
        self.require_revision(&written[written.len() - 1], began, outcome.revision);
        if outcome.succeeded
            && let Some(deleted) = deleted
        {
            self.require_removal(&values[1], deleted, &end_of(deleted));
        }

        let history = self.run.history.borrow();
        let holds = |model: Option<&ModelKey>| match (&seen, kind) {
            (None, _) | (_, ConditionKind::Exists) => model.is_some(),
            (Some(seen), ConditionKind::Value) => model.is_some_and(|model| model.value == text(&seen.value)),
            (Some(seen), ConditionKind::Modified | ConditionKind::UnchangedSince) => {
                model.is_some_and(|model| history.shows(model.modified, seen.modified))
            }
            (Some(seen), ConditionKind::Created) => {
                model.is_some_and(|model| history.shows(model.created, seen.created))
            }
        };
        let is_valid =
            history.may_have_seen(&written[0], key, |model| (holds(model) != is_negated) == outcome.succeeded);
        drop(history);
        self.require(is_valid, "wrong-outcome", || format!("a transaction on {key} chose the wrong batch"));
        Ok(())
    }

    fn command(&self, choices: &mut StepChoices) -> Result<()> {
        let key = choices.one_of(&KEYS);
        let values = [self.new_value(choices, Lifetime::Lasting)];
        let argument = format!("{key} {}", values[0]);
        let is_once = choices.random.one_in(3);

        let began = self.now();
        let outcome = if is_once {
            self.db().call_once(choices.id.to_string(), "copy", argument)
        } else {
            self.db().call("copy", argument)
        };
        let seen = text(&self.check_outcome(&values, began, outcome)?);

        let shows = |model: Option<&ModelKey>| model.map_or("", |model| &model.value) == seen;
        let is_valid = self.run.history.borrow().may_have_seen(&values[0], key, shows);
        self.require(is_valid, "wrong-read", || format!("a command saw {seen:?} in {key}"));
        if is_once { self.command_again(choices, &values[0], &seen) } else { Ok(()) }
    }

    /// Repeats `call_once` with the same idempotency key. The first call wrote `first` and returned `reply`.
    fn command_again(&self, choices: &mut StepChoices, first: &str, reply: &str) -> Result<()> {
        self.node.env().sleep(choices.millis(&[0, 200, 1500]));
        let values = [self.new_value(choices, Lifetime::Lasting)];
        let argument = format!("{} {}", choices.one_of(&KEYS), values[0]);

        let began = self.now();
        let again = match self.db().call_once(choices.id.to_string(), "copy", argument) {
            Ok(again) => text(&again),
            Err(error) => return self.check_outcome(&values, began, Err(error)),
        };

        let has_run = self.run.history.borrow().has_put(&values[0]);
        if has_run {
            let passed = self.run.history.borrow().time_between(first, &values[0]);
            self.require(passed >= self.run.call_retention, "wrong-outcome", || {
                format!("call_once ran again after {passed:?}")
            });
            return Ok(());
        }

        let verdict = self.run.history.borrow_mut().check_refusal(&values[0]);
        self.enforce(verdict);
        self.require(again == reply, "wrong-outcome", || format!("call_once returned {reply:?} and then {again:?}"));
        Ok(())
    }

    /// Attaches two keys to a lease: a contended key, and one that is unique to this step.
    fn attach(&self, choices: &mut StepChoices, lease: &Lease<SimEnv>) -> Result<()> {
        let values = [(); 2].map(|()| self.new_value(choices, Lifetime::Lease(lease.id().0)));
        let key = choices.one_of(&KEYS);
        let txn = Txn::new().put(key, &values[0]).put(format!("service/{}", choices.id), &values[1]);
        let began = self.now();
        self.check_outcome(&values, began, self.db().transact(txn.with_lease(lease.id())))?;

        match choices.random.below(6) {
            0 => self.put_again(choices, key, None),
            1 => {
                let other = choices.one_of(&KEYS);
                self.put_again(choices, other, Some(lease))
            }
            _ => Ok(()),
        }
    }

    /// Tells the model how long the lease's handle guarantees it to last.
    fn rely_on(&self, lease: &Lease<SimEnv>) {
        // The clock is read first, since the process may be paused in between.
        let now_ns = world().core.borrow().now_ns;
        let remaining_ns = lease.remaining().as_nanos() as u64;
        self.run.history.borrow_mut().note_promise(lease.id().0, now_ns + remaining_ns * TRUE_TIME_PERCENT / 100);
    }

    fn register(&self, choices: &mut StepChoices) -> Result<()> {
        let lease = self.db().grant(choices.millis(&[500, 1000, 2000]))?;
        self.attach(choices, &lease)?;
        self.hold(choices, &lease, "a key has expired", || self.run.history.borrow().has_expired(lease.id().0));
        if choices.one_of(&[false, true]) { lease.close() } else { Ok(()) }
    }

    /// Holds a lease for a random duration. `is_lost` must not detect `what` while the lease is guaranteed to be valid.
    fn hold(&self, choices: &mut StepChoices, lease: &Lease<SimEnv>, what: &str, is_lost: impl Fn() -> bool) {
        let env = self.node.env();
        let mut promised = Mono(0);
        for _ in 0..choices.one_of(&[2, 4, 10, 50]) {
            // The evidence is read before the clock, since the process may be paused in between.
            let was_lost = is_lost();
            let now = env.now();
            promised = promised.max(now.after(lease.remaining()));
            self.require(!was_lost || promised <= now, "false-holder", || {
                format!("{what} while the lease was still valid")
            });
            self.rely_on(lease);
            env.sleep(LEASE_CHECK_INTERVAL);
        }
        self.run.history.borrow_mut().release(lease.id().0);
    }

    fn abandon(&self, choices: &mut StepChoices) -> Result<()> {
        let lease = self.db().grant(choices.millis(&[1000, 2000]))?;
        self.attach(choices, &lease)?;
        self.rely_on(&lease);
        self.handles.abandoned.borrow_mut().push(lease);
        Ok(())
    }

    fn lock(&self, choices: &mut StepChoices) -> Result<()> {
        let ttl = choices.millis(&[500, 1000, 2000]);
        let calls = self.db().to_async().with_timeout(choices.millis(&[100, 500, 4000]));
        let lock = match choices.random.choose(&LOCKS) {
            LockKind::Try => calls.try_lock(LOCK, ttl).wait()?,
            LockKind::Campaign => Some(self.node.block_on(calls.election(LOCK).campaign("candidate", ttl))?),
            LockKind::Wait => Some(calls.lock(LOCK, ttl).wait()?),
        };
        let Some(lock) = lock else { return Ok(()) };

        self.run.history.borrow_mut().note_holder(self.node.number(), LOCK, lock.token());
        let has_successor = || self.run.history.borrow().last_token(LOCK) > lock.token();
        self.hold(choices, lock.lease(), "a newer token holds the lock", has_successor);
        self.write_fenced(choices, &lock)?;
        if choices.one_of(&[false, true]) { lock.unlock() } else { Ok(()) }
    }

    /// Makes a write fenced by `lock`, which must fail once a newer token has held the lock.
    fn write_fenced(&self, choices: &mut StepChoices, lock: &Lock<SimEnv>) -> Result<()> {
        let last_token = self.run.history.borrow().last_token(LOCK);
        let value = self.new_value(choices, Lifetime::Lasting);
        let succeeded = self.db().transact(Txn::new().when(lock.held()).put(THEN, value))?.succeeded;
        let is_wrong = succeeded && last_token > lock.token();
        self.require(!is_wrong, "false-holder", || "a previous lock holder passed the fencing check".to_owned());
        Ok(())
    }

    /// Takes up to `count` changes from the node's watch, unless another client is using it. If `restarts_watch` is
    /// set, a new watch resumes from the previous watch's revision.
    fn watch(&self, count: u64, restarts_watch: bool) -> Result<()> {
        let handles = &self.handles;
        if handles.is_watching.replace(true) {
            return Ok(());
        }

        let mut previous = handles.watch.take();
        if restarts_watch {
            previous = None;
        }
        let mut watch = previous.unwrap_or_else(|| self.db().watch(handles.prefix, self.watched()));

        let mut outcome = self.take_changes(&mut watch, count);
        match &outcome {
            Ok(()) => {
                handles.watch.replace(Some(watch));
            }
            Err(error) if *error.kind() == ErrorKind::NotFound => {
                outcome = self.db().snapshot().map(|view| self.note_watched(view.revision()));
            }
            Err(_) => {}
        }
        handles.is_watching.set(false);
        outcome
    }

    fn watched(&self) -> Revision {
        self.run.watched.borrow().get(&self.handles.number).copied().unwrap_or_default()
    }

    fn note_watched(&self, revision: Revision) {
        self.run.watched.borrow_mut().insert(self.handles.number, revision);
    }

    fn take_changes(&self, watch: &mut Watch<SimEnv>, count: u64) -> Result<()> {
        let prefix = self.handles.prefix;
        for _ in 0..count {
            let Some(change) = watch.next_timeout(Duration::from_millis(100))? else { break };
            let verdict = self.run.history.borrow().check_change(prefix, self.watched(), &change);
            self.enforce(verdict);
            self.note_watched(change.revision);
        }

        let passed = watch.revision();
        let next = self.run.history.borrow().next_revision(prefix, self.watched());
        let has_missed = next.is_some_and(|next| next <= passed);
        self.require(!has_missed, "wrong-change", || format!("a watch on {prefix:?} skipped the change at {next:?}"));
        self.note_watched(passed.max(self.watched()));
        Ok(())
    }

    /// Checks the node's cache and returns whether it has caught up.
    fn inspect_cache(&self) -> Result<bool> {
        let prefix = self.handles.prefix;
        let known = self.handles.cache.borrow().clone();
        let cache = match known {
            Some(cache) => cache,
            None => Rc::new(self.db().cache(prefix)?),
        };
        drop(self.handles.cache.replace(Some(cache.clone())));

        let cached = cache.current();
        let verdict = self.run.history.borrow().check_cache(prefix, &cached);
        self.enforce(verdict);
        Ok(self.run.history.borrow().next_revision(prefix, cached.revision()).is_none())
    }

    /// Advances the node's watch and checks its cache. Returns whether both have seen all changes.
    pub(super) fn has_caught_up(&self) -> bool {
        let has_watched = self.watch(u64::MAX, false).is_ok()
            && self.run.history.borrow().next_revision(self.handles.prefix, self.watched()).is_none();
        has_watched && self.inspect_cache().unwrap_or(false)
    }
}
