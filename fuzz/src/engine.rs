//! Checks the engine against a model map on a crashing disk. The input selects the faults and every operation.
//!
//! One client runs in a simulated world alongside the engine's threads. The model keeps every database state since the
//! last open, and tracks which are guaranteed to be durable. After a crash, the database must equal the last durable
//! state or a later one, which means that no durable write is lost, no batch is split, and the surviving writes form a
//! prefix. While the engine runs, every read must match the newest state.
//!
//! Used by the target `engine_ops`, and by `sim/tests/it/fuzz_seeds.rs` for its seeds.

use aidb::lsm::{Compression, Durability, Engine, Options, WriteBatch, WriteOptions};
use aidb::{DB, PrefixFilter};
use aidb_sim::{Exit, Fault, FaultConfig, FaultEvent, Loss, LossMode, Rate, SimEnv, WorldConfig, run};
use arbitrary::{Arbitrary, Unstructured};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

const OPERATIONS_MAX: usize = 400;
const STARTS_MAX: u64 = 12;
const KEYS: u8 = 40;
const LOSS_MODES: [LossMode; 4] = [LossMode::All, LossMode::Prefix, LossMode::Sectors, LossMode::Garbage];
const DIR: &str = "/db";

type State = BTreeMap<Vec<u8>, Vec<u8>>;

/// The start of an input. The rest is a sequence of [`Operation`]s.
#[derive(Arbitrary)]
struct Setup {
    seed: u8,
    options: OptionChoices,
    faults: FaultChoices,
    power_loss: FirstPowerLoss,
}

#[derive(Arbitrary)]
struct OptionChoices {
    large_memtable: bool,
    large_blocks: bool,
    lz4: bool,
    no_filters: bool,
    eager_compaction: bool,
    large_levels: bool,
    two_levels: bool,
    two_threads: bool,
}

#[derive(Arbitrary)]
struct FaultChoices {
    crashes: bool,
    crashes_always_lose_power: bool,
    failed_writes: bool,
    failed_syncs: bool,
    full_disk: bool,
    short_reads: bool,
    spurious_wakeups: bool,
    buggify: bool,
}

#[derive(Arbitrary)]
struct FirstPowerLoss {
    /// The power fails at twice this number of disk operations.
    half_io: u8,
    is_after: bool,
    #[arbitrary(with = |input: &mut Unstructured<'_>| input.choose(&LOSS_MODES).copied())]
    mode: LossMode,
    salt: u8,
}

/// Half of all operations commit a batch.
#[derive(Arbitrary)]
enum Operation {
    Commit(Level, #[arbitrary(with = batch)] Vec<Change>),
    Call(Call),
}

#[derive(Arbitrary)]
enum Call {
    Get(Key),
    /// Scans the range between two keys from both ends. The bits of `turns` choose the end for each step.
    Scan {
        bounds: [Key; 2],
        turns: u8,
    },
    /// Takes a snapshot, writes, and then reads the snapshot.
    Snapshot {
        changes: [Change; 3],
        compacts: bool,
    },
    Flush,
    Compact,
    Persist(Level),
    Close,
}

#[derive(Arbitrary, Clone, Copy)]
enum Level {
    Buffered,
    Os,
    Sync,
}

impl Level {
    fn durability(self) -> Durability {
        match self {
            Level::Buffered => Durability::Buffered,
            Level::Os => Durability::Os,
            Level::Sync => Durability::Sync,
        }
    }
}

#[derive(Arbitrary)]
struct Change {
    key: Key,
    #[arbitrary(with = |input: &mut Unstructured<'_>| input.ratio(1u8, 4))]
    is_delete: bool,
    /// The byte that fills the value, which also determines its length.
    fill: u8,
}

#[derive(Arbitrary, Clone, Copy)]
struct Key(u8);

impl Key {
    fn bytes(self) -> Vec<u8> {
        let number = self.0 % KEYS;
        // Some keys are prefixes of others.
        [&b"key"[..], &vec![b'a' + number % 8; usize::from(number / 8)]].concat()
    }
}

/// Generates a single change more often than several.
fn batch(input: &mut Unstructured<'_>) -> arbitrary::Result<Vec<Change>> {
    let count = if input.ratio(5u8, 8)? { 1 } else { input.int_in_range(2u8..=9)? };
    (0..count).map(|_| input.arbitrary()).collect()
}

/// Uses all of `input`, whereas an arbitrary `Vec` would end after each operation with a chance of one half.
fn decode(input: &[u8]) -> arbitrary::Result<(Setup, Vec<Operation>)> {
    let mut input = Unstructured::new(input);
    let setup = input.arbitrary()?;
    let mut operations = Vec::new();
    while !input.is_empty() && operations.len() < OPERATIONS_MAX {
        operations.push(input.arbitrary()?);
    }
    Ok((setup, operations))
}

/// The possible contents of the database.
#[derive(Default)]
struct Model {
    /// Every state since the last open, oldest first. The last may belong to a write that did not return.
    states: Vec<State>,
    /// The newest state whose write returned.
    acknowledged: usize,
    /// The oldest state that may be found after a process crash, and after a power loss.
    oldest_allowed: [usize; 2],
    /// Whether power was lost since the last open.
    power_lost: bool,
    /// How many operations the client has started.
    started: usize,
    finished: bool,
}

impl Model {
    fn newest(&self) -> &State {
        &self.states[self.acknowledged]
    }

    /// Records that the newest state's write returned with `durability`.
    fn acknowledge(&mut self, durability: Durability) {
        self.acknowledged = self.states.len() - 1;
        self.promise(durability);
    }

    fn promise(&mut self, durability: Durability) {
        if durability >= Durability::Os {
            self.oldest_allowed[0] = self.acknowledged;
        }
        if durability >= Durability::Sync {
            self.oldest_allowed[1] = self.acknowledged;
        }
    }

    /// Checks the recovered contents and resets the model to them.
    fn recovered(&mut self, found: State) -> Result<(), String> {
        let oldest = self.oldest_allowed[usize::from(self.power_lost)];
        if !self.states[oldest..].contains(&found) {
            let before = self.states[..oldest].contains(&found);
            let what = if before { "an older state than promised" } else { "a state that never was" };
            let range = format!("states {oldest}..{}", self.states.len());
            return Err(format!("recovered {what} of {} keys; allowed were {range}", found.len()));
        }
        let Model { started, finished, .. } = *self;
        *self = Model { states: vec![found], started, finished, ..Model::default() };
        Ok(())
    }
}

/// Runs all operations of `input`.
///
/// # Panics
/// If the engine violates a guarantee, panics, or fails to reopen.
pub fn operations(input: &[u8]) {
    operations_with(input, None);
}

/// Runs `input` with the planted bug `bug` switched on.
///
/// # Panics
/// If the engine violates a guarantee, panics, or fails to reopen.
pub fn operations_with(input: &[u8], bug: Option<&str>) {
    let Ok((setup, program)) = decode(input) else { return };
    let config = WorldConfig { planted: bug.map(str::to_owned).into_iter().collect(), ..world(&setup) };
    let program: Rc<[Operation]> = program.into();
    let options = options(&setup.options);
    let model = Rc::new(RefCell::new(Model { states: vec![State::new()], ..Model::default() }));
    let outcome = run(&config, |harness| {
        let mut starts = 0;
        while !model.borrow().finished {
            starts += 1;
            if starts > STARTS_MAX {
                harness.set_crashes(false);
                harness.set_faults(false);
            }
            let mine = Rc::clone(&model);
            let program = Rc::clone(&program);
            let options = options.clone();
            let exit = harness.run_process(move |env| {
                let calm = starts > STARTS_MAX;
                if let Err(message) = (Client { env: env.clone(), model: mine, program, calm }).live(options) {
                    env.violation("model", message);
                }
            });
            // After a failed sync, the page cache may drop the data, as in a power loss.
            let unwritten = |event: &FaultEvent| matches!(event.fault, Fault::SyncFail { .. } | Fault::NoSpace { .. });
            let failed = harness.fired().iter().any(unwritten);
            match exit {
                Exit::Violated => return,
                Exit::Crashed { power } => model.borrow_mut().power_lost |= power || failed,
                Exit::Finished => model.borrow_mut().power_lost |= failed,
            }
        }
    });
    if let Some(violation) = outcome.violation {
        panic!("{violation}; injected faults: {:?}", outcome.fired);
    }
}

fn world(Setup { seed, faults, power_loss, .. }: &Setup) -> WorldConfig {
    let rate = |is_on: bool, one_in: u32| if is_on { Rate::one_in(one_in) } else { Rate(0) };
    let faults = FaultConfig {
        crash: rate(faults.crashes, 60),
        crashes_max: 4,
        crash_power_percent: if faults.crashes_always_lose_power { 100 } else { 40 },
        write_fail: rate(faults.failed_writes, 150),
        sync_fail: rate(faults.failed_syncs, 100),
        no_space: rate(faults.full_disk, 200),
        no_space_ios_max: 20,
        read_short: rate(faults.short_reads, 10),
        spurious_wakeup: rate(faults.spurious_wakeups, 20),
        buggify: faults.buggify,
        ..FaultConfig::default()
    };

    let FirstPowerLoss { half_io, is_after, mode, salt } = *power_loss;
    let also = vec![FaultEvent::power_loss(u64::from(half_io) * 2, is_after, Loss { mode, salt: salt.into() })];
    WorldConfig { seed: u64::from(*seed), faults, also, steps_max: 5_000_000, ..WorldConfig::default() }
}

fn options(choices: &OptionChoices) -> Options {
    Options {
        memtable_bytes: if choices.large_memtable { 8 << 10 } else { 4 << 10 },
        block_bytes: if choices.large_blocks { 1024 } else { 256 },
        compression: if choices.lz4 { Compression::Lz4 } else { Compression::Snappy },
        filter_bits_per_key: if choices.no_filters { 0 } else { 10 },
        l0_compaction_files: if choices.eager_compaction { 1 } else { 2 },
        l0_stall_files: 6,
        level_bytes_base: if choices.large_levels { 16 << 10 } else { 4 << 10 },
        level_size_multiplier: 2,
        levels_max: if choices.two_levels { 2 } else { 3 },
        table_bytes: 4 << 10,
        wal_segment_bytes: 8 << 10,
        manifest_bytes_max: 1 << 10,
        background_threads: if choices.two_threads { 2 } else { 1 },
        block_cache_bytes: 16 << 10,
        ..Options::default()
    }
}

/// The client for one incarnation. Its methods return `Err` if a guarantee is violated.
struct Client {
    env: SimEnv,
    model: Rc<RefCell<Model>>,
    program: Rc<[Operation]>,
    /// Whether there are no faults left, so that every call must succeed.
    calm: bool,
}

impl Client {
    fn live(&self, options: Options) -> Result<(), String> {
        // The rule changes with every start, so that scans meet tables with different prefix filters.
        let filters = [PrefixFilter::fixed(5), PrefixFilter::fixed(4), PrefixFilter::delimited(b'a')];
        let filter = filters[self.env.incarnation() as usize % filters.len()];
        let db = match DB::builder(DIR).options(options).prefix_filter("", filter).open_in(self.env.clone()) {
            Ok(db) => db,
            Err(error) if self.calm => return Err(format!("open failed on a healthy disk: {error}")),
            Err(error) if error.is_corruption() => return Err(format!("a crash was reported as corruption: {error}")),
            Err(_) => return Ok(()),
        };
        let Some(found) = self.answer(self.read_all(&db))? else { return Ok(()) };
        self.model.borrow_mut().recovered(found)?;
        loop {
            let started = self.model.borrow().started;
            let Some(operation) = self.program.get(started) else { return self.end(&db) };
            self.model.borrow_mut().started += 1;
            if self.step(&db, operation)?.is_none() {
                // Either a failed write poisoned the engine, or the input requests a close. In both cases reopen it.
                return Ok(());
            }
        }
    }

    /// Returns a result. An error ends the incarnation, and is a violation on a healthy disk.
    fn answer<T>(&self, result: aidb::Result<T>) -> Result<Option<T>, String> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(error) if self.calm => Err(format!("failed on a healthy disk: {error}")),
            Err(error) if error.is_corruption() => Err(format!("spurious corruption error: {error}")),
            Err(_) => Ok(None),
        }
    }

    /// Runs an operation. `None` ends the incarnation.
    fn step(&self, db: &Engine<SimEnv>, operation: &Operation) -> Result<Option<()>, String> {
        match operation {
            Operation::Commit(level, changes) => self.write(db, changes, level.durability()),
            Operation::Call(Call::Get(key)) => self.get(db, key.bytes()),
            Operation::Call(Call::Scan { bounds, turns }) => self.scan(db, *bounds, *turns),
            Operation::Call(Call::Snapshot { changes, compacts }) => self.snapshot(db, changes, *compacts),
            Operation::Call(Call::Flush) => self.answer(db.flush()),
            Operation::Call(Call::Compact) => self.answer(db.force_compaction()),
            Operation::Call(Call::Persist(level)) => {
                let Some(()) = self.answer(db.persist(level.durability()))? else { return Ok(None) };
                self.model.borrow_mut().promise(level.durability());
                Ok(Some(()))
            }
            Operation::Call(Call::Close) => self.close(db),
        }
    }

    fn write(&self, db: &Engine<SimEnv>, changes: &[Change], durability: Durability) -> Result<Option<()>, String> {
        let mut batch = WriteBatch::new();
        let mut next = self.model.borrow().newest().clone();
        for &Change { key, is_delete, fill } in changes {
            let key = key.bytes();
            if is_delete {
                batch.delete(&key);
                next.remove(&key);
            } else {
                let value = vec![fill; usize::from(fill / 4) * 12];
                batch.put(&key, &value);
                next.insert(key, value);
            }
        }
        self.model.borrow_mut().states.push(next);
        let written = db.write_opt(batch, WriteOptions { durability: Some(durability) });
        let Some(_) = self.answer(written)? else { return Ok(None) };
        self.model.borrow_mut().acknowledge(durability);
        Ok(Some(()))
    }

    fn get(&self, db: &Engine<SimEnv>, key: Vec<u8>) -> Result<Option<()>, String> {
        let Some(value) = self.answer(db.get(&key))? else { return Ok(None) };
        let model = self.model.borrow();
        let expected = model.newest().get(&key);
        if value.as_deref() != expected.map(Vec::as_slice) {
            return Err(format!("get of {key:?} returned {value:?} instead of {expected:?}"));
        }
        Ok(Some(()))
    }

    fn scan(&self, db: &Engine<SimEnv>, bounds: [Key; 2], mut turns: u8) -> Result<Option<()>, String> {
        let [a, b] = bounds.map(Key::bytes);
        let (low, high) = (a.clone().min(b.clone()), a.max(b));
        let mut entries = db.scan(&low, &high);
        let expected: Vec<_> =
            self.model.borrow().newest().range(low..high).map(|(k, v)| (k.clone(), v.clone())).collect();
        let mut front = 0;
        let mut back = expected.len();
        while front <= back {
            turns = turns.rotate_left(1);
            let from_front = turns & 1 == 0;
            let entry = if turns & 1 == 0 { entries.next() } else { entries.next_back() };
            let Some(entry) = self.answer(entry.transpose())? else { return Ok(None) };
            let wanted = match (front < back, from_front) {
                (false, _) => None,
                (true, true) => expected.get(front),
                (true, false) => expected.get(back - 1),
            };
            let found = entry.map(|entry| (entry.key, entry.value.into_vec()));
            if found.as_ref() != wanted {
                return Err(format!("a scan returned {found:?} instead of {wanted:?}"));
            }
            match (wanted, from_front) {
                (None, _) => break,
                (Some(_), true) => front += 1,
                (Some(_), false) => back -= 1,
            }
        }
        Ok(Some(()))
    }

    fn snapshot(&self, db: &Engine<SimEnv>, changes: &[Change], compacts: bool) -> Result<Option<()>, String> {
        let snapshot = db.snapshot();
        let expected = self.model.borrow().newest().clone();
        let Some(()) = self.write(db, changes, Durability::Os)? else { return Ok(None) };
        if compacts {
            let Some(()) = self.answer(db.force_compaction())? else { return Ok(None) };
        }
        let entries: aidb::Result<State> =
            snapshot.iter().map(|entry| entry.map(|entry| (entry.key, entry.value.into_vec()))).collect();
        let Some(found) = self.answer(entries)? else { return Ok(None) };
        if found != expected {
            return Err(format!("a snapshot shows {} keys instead of {}", found.len(), expected.len()));
        }
        Ok(Some(()))
    }

    fn read_all(&self, db: &Engine<SimEnv>) -> aidb::Result<State> {
        db.iter().map(|entry| entry.map(|entry| (entry.key, entry.value.into_vec()))).collect()
    }

    /// Closes the engine, which makes all acknowledged writes durable.
    fn close(&self, db: &Engine<SimEnv>) -> Result<Option<()>, String> {
        let Some(()) = self.answer(db.close())? else { return Ok(None) };
        self.model.borrow_mut().promise(Durability::Sync);
        Ok(None)
    }

    /// Checks the whole content a last time.
    fn end(&self, db: &Engine<SimEnv>) -> Result<(), String> {
        let Some(found) = self.answer(self.read_all(db))? else { return Ok(()) };
        if &found != self.model.borrow().newest() {
            return Err("the final scan differs from the model".into());
        }
        let Some(report) = self.answer(db.validate_integrity())? else { return Ok(()) };
        if !report.is_sound() && self.calm {
            return Err(format!("integrity: {report}"));
        }
        self.close(db)?;
        self.model.borrow_mut().finished = true;
        Ok(())
    }
}
