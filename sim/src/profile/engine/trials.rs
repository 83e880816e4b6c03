//! Trials: tests for guarantees that cannot be checked from a concurrent history. After the final open, some runs
//! perform one on a fresh database with the same options, a single client and no faults.
//!
//! **Invariants.**
//! - A merge operand expires with the value it was merged into. An operand written after that expiry begins a new
//!   value. No flush or compaction changes that, even for a snapshot.
//! - Flushes respect the background write rate limit while no writer is stalled, even after earlier stalls.
//! - With leveled compaction, deleted values count as garbage until their space is freed.
//! - A close trims the log if every commit is in a table.

use super::Shared;
use super::workload::EngineOptions;
use crate::base::chooser::Salted;
use crate::profile::database::state_hash;
use crate::{Fault, SimEnv};
use aidb::Result;
use aidb::env::{Disk, Env};
use aidb::log::verify::verify;
use aidb::lsm::{Engine, Options, Snapshot, WriteBatch};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

/// The trial database's directory.
const DIR: &str = "/trial";
/// Trials are skipped if the disk has less free space than this.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// The keys used in the expiry trial.
const KEYS: [&str; 3] = ["a", "b", "c"];
/// The number of steps in the expiry trial.
const STEPS: u32 = 50;
/// A value size large enough that the engine checks its rate limit after every value.
const LARGE_BYTES: u64 = 70_000;
/// The number of large values in the flush that is timed.
const TIMED_VALUES: u64 = 4;

#[derive(Clone, Copy)]
enum Kind {
    Expiry,
    LargeValues,
    None,
}

const KINDS: [(Kind, u64); 3] = [(Kind::Expiry, 3), (Kind::LargeValues, 1), (Kind::None, 20)];

#[derive(Clone, Copy, Debug)]
enum Action {
    Put,
    PutExpiring,
    Merge,
    Delete,
    Sleep,
    Flush,
    Compact,
    Snapshot,
    Release,
}

const ACTIONS: [(Action, u64); 9] = [
    (Action::Put, 1),
    (Action::PutExpiring, 6),
    (Action::Merge, 12),
    (Action::Delete, 1),
    (Action::Sleep, 4),
    (Action::Flush, 3),
    (Action::Compact, 1),
    (Action::Snapshot, 1),
    (Action::Release, 1),
];

/// Lower and upper bounds on an instant, by the engine's clock.
type TimeBounds = (u64, u64);

/// A key's expected value and expiry time.
#[derive(Clone, Default)]
struct KeyState {
    value: Option<Vec<u8>>,
    expiry: Option<TimeBounds>,
}

/// Each key's expected state, or `None` if it is unknown because an operation raced with its expiry.
type Model = Vec<Option<KeyState>>;

impl KeyState {
    /// Returns the state at a time between `from` and `to`, or `None` if the value may or may not have expired.
    fn at(&self, (from, to): TimeBounds) -> Option<KeyState> {
        match self.expiry {
            Some((_, latest)) if latest <= from => Some(KeyState::default()),
            Some((earliest, _)) if earliest <= to => None,
            _ => Some(self.clone()),
        }
    }

    fn merged(mut self, operand: &[u8]) -> KeyState {
        self.value.get_or_insert_default().extend_from_slice(operand);
        self
    }
}

/// Randomly picks a trial, or none, and runs it.
pub(super) fn run(env: &SimEnv, shared: &Shared) {
    let workload = &shared.plan().workload;
    let salt = shared.with(|state| state_hash(&state.history)) ^ workload.steps.len() as u64;
    let mut random = Salted::new(salt);
    let kind = random.choose(&KINDS);
    if matches!(kind, Kind::None) || shared.failed() || may_lack_space(env) {
        return;
    }

    let engine_options = Options { compaction_filter: None, ..workload.options.options(env.incarnation()) };
    let result = Engine::open_in(env.clone(), DIR, engine_options).and_then(|engine| {
        let mut trial = Trial { env, shared, options: &workload.options, engine, random };
        match kind {
            Kind::Expiry => trial.expiry()?,
            Kind::LargeValues => trial.large_values()?,
            Kind::None => {}
        }
        trial.close()
    });
    if let Err(error) = result {
        shared.record_side_error(|| "the trial in a new database".into(), &error);
    }
}

/// Returns whether the disk is small or has been full, in which case the engine silently relaxes some guarantees.
pub(in crate::profile) fn may_lack_space(env: &SimEnv) -> bool {
    let was_full = env.fired().iter().any(|event| matches!(event.fault, Fault::NoSpace { .. }));
    was_full || env.disk().free_space(Path::new("/")).unwrap_or(0) < FREE_BYTES_MIN
}

/// Returns the key for large value `number`.
fn large_key(number: u64) -> String {
    format!("large {number:02}")
}

/// A running trial.
struct Trial<'a> {
    env: &'a SimEnv,
    shared: &'a Shared,
    options: &'a EngineOptions,
    engine: Engine<SimEnv>,
    random: Salted,
}

impl Trial<'_> {
    /// Merges onto values that expire, and reads every key after each step.
    fn expiry(&mut self) -> Result<()> {
        let ttl_us: u64 = self.random.pick(&[20_000, 300_000]);
        let ttl = Duration::from_micros(ttl_us);
        // Start the expiry clock, which reads 0 until the first write with a TTL.
        self.engine.put_with_ttl("clock", "begins", ttl)?;

        let mut model: Model = vec![Some(KeyState::default()); KEYS.len()];
        let mut view: Option<(Snapshot<SimEnv>, Model)> = None;
        for step in 0..STEPS {
            let action = self.random.choose(&ACTIONS);
            let at = self.random.below(KEYS.len() as u64) as usize;
            let key = KEYS[at];
            let value = format!("({step})").repeat(self.random.pick(&[1, 1, 1, 30])).into_bytes();
            self.env.tell(|| format!("step {step} of the trial: {action:?}, key {key}"));

            let called = self.engine.clock();
            match action {
                Action::Put => {
                    self.engine.put(key, &value)?;
                    model[at] = Some(KeyState { value: Some(value), expiry: None });
                }
                Action::PutExpiring => {
                    self.engine.put_with_ttl(key, &value, ttl)?;
                    let expiry = Some((called + ttl_us, self.engine.clock() + ttl_us));
                    model[at] = Some(KeyState { value: Some(value), expiry });
                }
                Action::Merge => {
                    self.engine.merge(key, &value)?;
                    let span = (called, self.engine.clock());
                    model[at] = model[at]
                        .take()
                        .and_then(|key_state| key_state.at(span))
                        .map(|key_state| key_state.merged(&value));
                }
                Action::Delete => {
                    self.engine.delete(key)?;
                    model[at] = Some(KeyState::default());
                }
                Action::Sleep => self.env.sleep(ttl * 2 / 3),
                Action::Flush => self.engine.flush()?,
                Action::Compact => self.engine.force_compaction()?,
                Action::Snapshot => {
                    let snapshot = self.engine.snapshot();
                    let span = (called, self.engine.clock());
                    let snapshot_model: Model = model.iter().map(|key_state| key_state.as_ref()?.at(span)).collect();
                    view = Some((snapshot, snapshot_model));
                }
                Action::Release => view = None,
            }

            for (at, key) in KEYS.into_iter().enumerate() {
                let called = self.engine.clock();
                let found = self.engine.get(key)?;
                let span = (called, self.engine.clock());
                let expected = model[at].as_ref().and_then(|key_state| key_state.at(span));
                self.compare(step, key, found.as_deref(), expected.as_ref());

                if let Some((snapshot, snapshot_model)) = &view {
                    let found = snapshot.get(key)?;
                    self.compare(
                        step,
                        &format!("{key} of the snapshot"),
                        found.as_deref(),
                        snapshot_model[at].as_ref(),
                    );
                }
            }
        }
        Ok(())
    }

    /// Checks a read result, if the model knows the expected value.
    fn compare(&self, step: u32, key: &str, found: Option<&[u8]>, expected: Option<&KeyState>) {
        let Some(expected) = expected else { return };
        if found != expected.value.as_deref() {
            let found = found.map(String::from_utf8_lossy);
            let expected = expected.value.as_deref().map(String::from_utf8_lossy);
            self.shared
                .fail("wrong-read", format!("after trial step {step}, key {key} has {found:?}, expected {expected:?}"));
        }
    }

    /// Writes and then deletes large values, to check the rate limit and the garbage estimate.
    fn large_values(&mut self) -> Result<()> {
        // Each value fills a memtable, so the writer stalls behind a slow flush.
        let burst = self.options.immutable_memtables_max as u64 + 2;
        for number in 0..burst {
            self.write_large(number..number + 1)?;
        }
        self.engine.flush()?;

        let count = burst + TIMED_VALUES;
        self.time_flush(burst..count)?;
        if self.options.tiered == 1 {
            return Ok(());
        }
        self.check_garbage_estimate(count)
    }

    /// Commits one batch of large, incompressible values.
    fn write_large(&mut self, numbers: Range<u64>) -> Result<()> {
        let mut batch = WriteBatch::new();
        for number in numbers {
            let value: Vec<u8> = (0..LARGE_BYTES / 8).flat_map(|_| self.random.bits().to_le_bytes()).collect();
            batch.put(large_key(number), value);
        }
        self.engine.write(batch).map(drop)
    }

    /// Writes and flushes large values, and checks that the rate limiter delayed this by at least one value's worth.
    fn time_flush(&mut self, numbers: Range<u64>) -> Result<()> {
        let stops = self.engine.statistics().stall_stops;
        let started = self.env.now();
        self.write_large(numbers)?;
        self.engine.flush()?;
        let elapsed = self.env.now().since(started);

        let rate = self.options.background_bytes_per_second;
        let is_limited = rate > 0 && self.engine.statistics().stall_stops == stops;
        if is_limited && elapsed < Duration::from_micros(LARGE_BYTES * 1_000_000 / rate) {
            let bytes = TIMED_VALUES * LARGE_BYTES;
            self.shared.fail(
                "rate",
                format!("flushing {bytes} bytes took {elapsed:?} with a rate limit of {rate} bytes per second"),
            );
        }
        Ok(())
    }

    /// Deletes all `count` large values, and checks that at least half of their space is freed or counted as garbage.
    fn check_garbage_estimate(&self, count: u64) -> Result<()> {
        // Move all values into one level, so that no other table skews the estimate.
        self.engine.force_compaction()?;
        let mut batch = WriteBatch::new();
        for number in 0..count {
            batch.delete(large_key(number));
        }
        self.engine.write(batch)?;
        self.engine.flush()?;

        // The statistics are not read atomically and can race with a compaction, so take the best of several readings.
        let reading = |_| {
            let statistics = self.engine.statistics();
            statistics.total_size.saturating_sub(statistics.garbage_bytes)
        };
        let live_bytes = (0..4).map(reading).min().unwrap_or(0);
        if live_bytes > count * LARGE_BYTES / 2 {
            self.shared
                .fail("garbage", format!("all keys are deleted, but {live_bytes} bytes are not counted as garbage"));
        }
        Ok(())
    }

    /// Flushes and closes the database, then checks what remains of its log.
    fn close(&self) -> Result<()> {
        self.engine.flush()?;
        self.engine.close()?;

        let log = verify(self.env, &Path::new(DIR).join("wal"), false)?;
        // To avoid extra syncs, the engine does not trim a WAL that fills at most an eighth of a segment.
        if log.records > 0 && log.bytes > self.options.wal_segment_bytes / 8 {
            let message = format!("all commits are flushed, but the closed WAL retains {} bytes", log.bytes);
            self.shared.fail("kept", message);
        }
        Ok(())
    }
}
