//! Runs blocking and async watchers beside writers, in a fresh database with the run's options and faults.
//!
//! Each round is one process, which ends with a close, an injected crash, or a power loss right after a delivery.
//! [`WatchHistory`] checks what the watchers received.

use super::Shared;
use crate::base::chooser::Salted;
use crate::check::errors;
use crate::check::watches::{Effect, Effects, Observed, WatchHistory, WatchState, WatchedCommit};
use crate::host::{block_on, world};
use crate::runtime::env::is_damaged;
use crate::{Harness, Outcome, SimEnv, roll};
use aidb::env::{Env, EnvJoin};
use aidb::{AsyncDb, AsyncWatcher, DB, Durability, Engine, ErrorKind, Options, Result};
use aidb::{WatchEvent, Watcher, WriteBatch, WriteOptions};
use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

const DIR: &str = "/watches";
const TRIAL_ONE_IN: u64 = 8;
const ROUNDS: u32 = 4;
const KEYS: u8 = 6;
const COMMITS_PER_WRITER: u32 = 8;
const SMALL_BUFFER_BYTES: usize = 150;
const TTL: Duration = Duration::from_secs(1 << 20);
/// Longer than any injected delay.
const CATCH_UP_TIME: Duration = Duration::from_secs(600);

/// Runs the trial in some of the runs.
pub(super) fn check(harness: &mut Harness, shared: &Shared) {
    let mut random = Salted::new(roll(world().seed(), "watches", 0));
    if !random.one_in(TRIAL_ONE_IN) {
        return;
    }
    // The faults below must not become an explanation for earlier errors.
    let so_far = Outcome { fired: harness.fired(), damage: harness.damage(), ..Outcome::default() };
    if shared.with(|state| errors::check(&state.complaints, &so_far, false)).is_some() {
        return;
    }

    let options = shared.plan().workload.options.options(harness.incarnations());
    let options = Options { compaction_filter: None, durability: Durability::Sync, ..options };
    let mut durable_seq = 0;
    for round in 1..=ROUNDS {
        harness.set_faults(round < ROUNDS);
        harness.set_crashes(round < ROUNDS);
        let history = Rc::new(RefCell::new(WatchHistory::default()));
        let round = WatchRound { shared: shared.clone(), history: Rc::clone(&history), durable_seq };
        let options = options.clone();
        let salt = random.bits();
        harness.run_process(move |env| round.note(round.run(&env, options, Salted::new(salt))));

        match history.take().check() {
            Ok(seq) => durable_seq = durable_seq.max(seq),
            Err(message) => harness.violation("wrong-event", message),
        }
    }
}

#[derive(Clone)]
struct WatchRound {
    shared: Shared,
    history: Rc<RefCell<WatchHistory>>,
    durable_seq: u64,
}

impl WatchRound {
    fn run(&self, env: &SimEnv, options: Options, mut random: Salted) -> Result<()> {
        let db = block_on(DB::builder(DIR).options(options).open_async_in(env.clone()))?;
        let engine = block_on(db.run(|engine| Ok(engine.clone())))?;
        if engine.visible_seq().0 < self.durable_seq && !is_damaged() {
            env.violation("wrong-event", format!("commit {} reached a watcher, and was then lost", self.durable_seq));
        }

        let (_, probe) = engine.watch([0]..[KEYS])?;
        let mut spawn = |name: &str, body: fn(&mut WatchClient) -> Result<()>| {
            let random = Salted::new(random.bits());
            let mut client = WatchClient { round: self.clone(), db: db.clone(), engine: engine.clone(), random };
            env.spawn_local(name, move || {
                let result = body(&mut client);
                client.round.note(result);
            })
        };
        let watchers = [(); 3].map(|()| spawn("watcher", WatchClient::watch));
        for writer in [(); 3].map(|()| spawn("writer", WatchClient::write)) {
            writer.join();
        }

        // An unacknowledged commit can hold up later ones until the disk recovers.
        if self.history.borrow().commits.iter().all(|commit| commit.seq.is_some()) {
            self.observe(env, AnyWatcher::Polling(probe), 0..KEYS, false, || true)?;
            let mut delay = Duration::from_millis(1);
            while self.history.borrow().has_backlog() {
                if delay > CATCH_UP_TIME {
                    env.violation("wrong-event", "a watcher missed a commit, or was not woken for it");
                }
                env.sleep(delay);
                delay *= 2;
            }
        }

        let closed = engine.close();
        for watcher in watchers {
            watcher.join();
        }
        closed
    }

    /// Records the batches that `watcher` yields, for as long as `should_continue` returns true after each.
    fn observe(
        &self,
        env: &SimEnv,
        mut watcher: AnyWatcher,
        range: Range<u8>,
        has_small_buffer: bool,
        mut should_continue: impl FnMut() -> bool,
    ) -> Result<()> {
        let (snapshot_seq, _) = watcher.position();
        let index = self.history.borrow().watches.len();
        let observed =
            Observed { range, snapshot_seq, has_small_buffer, batches: Vec::new(), state: WatchState::Reading };
        self.history.borrow_mut().watches.push(observed);

        let mut effects = Effects::new();
        let (state, result) = loop {
            effects.push(match watcher.next() {
                None => break (WatchState::Complete, Ok(())),
                Some(Err(error)) if *error.kind() == ErrorKind::Closed => break (WatchState::Complete, Err(error)),
                Some(Err(error)) => break (WatchState::Stopped, Err(error)),
                Some(Ok(WatchEvent::Lagged)) => break (WatchState::Lagged, Ok(())),
                Some(Ok(WatchEvent::Put { key, value, expires_at })) => {
                    (only(key[0]), Effect::Put { value: value.to_vec(), expires: expires_at.is_some() })
                }
                Some(Ok(WatchEvent::Merge { key, operand })) => (only(key[0]), Effect::Merge(operand.to_vec())),
                Some(Ok(WatchEvent::Delete { key })) => (only(key[0]), Effect::Delete),
                Some(Ok(WatchEvent::DeleteRange { range })) => {
                    assert!(range.contains(&range.start().to_vec()), "an empty range was delivered");
                    (range.start()[0]..range.end().map_or(u8::MAX, |end| end[0]), Effect::DeleteRange)
                }
            });
            if let (seq, true) = watcher.position() {
                self.history.borrow_mut().watches[index].batches.push((seq, std::mem::take(&mut effects)));
                if !should_continue() {
                    break (WatchState::Stopped, Ok(()));
                }
            }
        };
        if !effects.is_empty() {
            env.violation("wrong-event", "a watch ended in the middle of a batch");
        }
        self.history.borrow_mut().watches[index].state = state;
        result
    }

    fn note(&self, result: Result<()>) {
        if let Err(error) = result
            && *error.kind() != ErrorKind::Closed
        {
            self.shared.record_side_error(|| "the watch trial".into(), &error);
        }
    }
}

struct WatchClient {
    round: WatchRound,
    db: AsyncDb<SimEnv>,
    engine: Engine<SimEnv>,
    random: Salted,
}

impl WatchClient {
    /// Starts one watch after another, until the database is closed or fails.
    fn watch(&mut self) -> Result<()> {
        loop {
            let range = self.range();
            let bounds = [range.start]..[range.end];
            let has_small_buffer = self.random.one_in(3);
            let buffer_bytes = if has_small_buffer { SMALL_BUFFER_BYTES } else { usize::MAX };
            let WatchClient { round, db, engine, random } = self;
            let env = engine.env();

            let watcher = if random.one_in(2) {
                let (_, mut watcher) = block_on(db.default_keyspace().watch(bounds))?;
                watcher.set_buffer_bytes(buffer_bytes);
                AnyWatcher::Async(watcher)
            } else {
                let (snapshot, mut watcher) =
                    if range.len() == 1 { engine.watch_prefix(bounds.start)? } else { engine.watch(bounds)? };
                assert_eq!(snapshot.seq(), watcher.seq());
                watcher.set_buffer_bytes(buffer_bytes);
                AnyWatcher::Blocking(watcher)
            };

            let index = round.history.borrow().watches.len();
            round.observe(env, watcher, range, has_small_buffer, || {
                let seq = round.history.borrow().watches[index].batches.last().map(|(seq, _)| *seq);
                if seq > Some(engine.visible_seq().0) {
                    env.violation("wrong-event", "a change was delivered before it was readable");
                }
                match random.below(40) {
                    0 => env.crash_nodes(Some(0), Some(env.loss(random.bits()))),
                    1..5 => env.sleep(Duration::from_millis(5)),
                    _ => {}
                }
                !random.one_in(6)
            })?;
        }
    }

    fn write(&mut self) -> Result<()> {
        for _ in 0..COMMITS_PER_WRITER {
            let mut batch = WriteBatch::new();
            let count = self.random.choose(&[(0, 1), (1, 12), (2, 6), (6, 6)]);
            let mut effects: Effects = (0..count).map(|_| self.add_operation(&mut batch)).collect();
            let ingested = self.range().start;
            if batch.is_empty() {
                effects.push((only(ingested), Effect::Ingest));
            }

            let durability =
                self.random.pick(&[Durability::Buffered, Durability::Os, Durability::Sync, Durability::Sync]);
            let options = WriteOptions { durability: Some(durability) };
            let history = &self.round.history;
            let index = history.borrow().commits.len();
            history.borrow_mut().commits.push(WatchedCommit {
                effects,
                is_synced: durability == Durability::Sync,
                seq: None,
            });

            let committed = if batch.is_empty() {
                self.engine.ingest([([ingested], "")])
            } else if self.random.one_in(4) {
                block_on(self.db.write_opt(batch, options))
            } else {
                self.engine.write_opt(batch, options)
            };
            history.borrow_mut().commits[index].seq = Some(committed?.seq.0);
            if self.random.one_in(3) {
                self.engine.env().sleep(Duration::from_millis(1));
            }
        }
        Ok(())
    }

    fn add_operation(&mut self, batch: &mut WriteBatch) -> (Range<u8>, Effect) {
        let range = self.range();
        let key = [range.start];
        let value = self.random.bits().to_le_bytes().repeat(self.random.choose(&[(0, 1), (1, 12), (10, 2), (300, 1)]));
        let effect = match self.random.below(10) {
            0 => {
                batch.delete_range(key..[range.end]);
                return (range, Effect::DeleteRange);
            }
            1 => {
                batch.delete(key);
                Effect::Delete
            }
            2 => {
                batch.merge(key, &value);
                Effect::Merge(value)
            }
            3 => {
                batch.put_with_ttl(key, &value, TTL);
                Effect::Put { value, expires: true }
            }
            _ => {
                batch.put(key, &value);
                Effect::Put { value, expires: false }
            }
        };
        (only(range.start), effect)
    }

    fn range(&mut self) -> Range<u8> {
        let [a, b] = [(); 2].map(|()| self.random.below(KEYS.into()) as u8);
        a.min(b)..a.max(b) + 1
    }
}

fn only(key: u8) -> Range<u8> {
    key..key + 1
}

enum AnyWatcher {
    Blocking(Watcher<Vec<u8>, aidb::Value, SimEnv>),
    /// Ends when nothing is ready.
    Polling(Watcher<Vec<u8>, aidb::Value, SimEnv>),
    Async(AsyncWatcher),
}

impl AnyWatcher {
    fn next(&mut self) -> Option<Result<WatchEvent>> {
        match self {
            AnyWatcher::Blocking(watcher) => watcher.next_within(Duration::from_millis(1)).or_else(|| watcher.next()),
            AnyWatcher::Polling(watcher) => watcher.next_within(Duration::ZERO),
            AnyWatcher::Async(watcher) => {
                let cancelled = std::pin::pin!(watcher.next()).poll(&mut Context::from_waker(Waker::noop()));
                if let Poll::Ready(event) = cancelled { event } else { block_on(watcher.next()) }
            }
        }
    }

    fn position(&self) -> (u64, bool) {
        match self {
            AnyWatcher::Blocking(watcher) | AnyWatcher::Polling(watcher) => (watcher.seq().0, watcher.ends_batch()),
            AnyWatcher::Async(watcher) => (watcher.seq().0, watcher.ends_batch()),
        }
    }
}
