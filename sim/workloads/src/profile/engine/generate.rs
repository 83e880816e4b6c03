//! Builds a workload from a seed, or from a fuzzer's input.
//!
//! A seed chooses a swarm of each grammar: calls, changes, ways to write and operations within a transaction. A fuzzer
//! chooses every operation itself. Either way, the [`Pools`] then fit the operands to the run.

use super::op::{Act, Api, Call, Change, Close, EngineOp, HandleKind, Level, Manner, Scan, Span, Walk, WriteWay};
use super::opened::CHUNK_BYTES;
use super::options::EngineOptions;
use super::pools::Pools;
use super::workload::{End, EngineWorkload, MapCodec, MapOptions, Settings, Step};
use crate::check::value::{KeyId, KeyShape, StepId, VALUE_BYTES_MIN};
use crate::profile::grammar::{self, Swarm};
use crate::profile::steps;
use crate::profile::table::Combination;
use aidb_sim::base::chooser::Salted;
use arbitrary::{Arbitrary, Unstructured};

const STEPS_MAX: u64 = 130;
/// For runs whose steps each make many calls.
const HEAVY_STEPS_MAX: u64 = 60;
const DENSE_KEYS_MAX: u64 = 16;
const WIDE_KEYS_MAX: KeyId = 24;
const RUN_BYTES_MAX: u32 = 400;
const FUZZED_STEPS_MAX: usize = 200;
const FUZZED_CLIENTS: u8 = 3;
/// The share of the runs that have a disk limit from the start, and the smallest memtable and table size with which
/// that limit enables sliced compaction.
const SLICED_ONE_IN: u64 = 12;
const SLICED_BYTES: usize = 32 << 10;
/// The share of the typed runs whose map has indexes.
const EVOLVING_ONE_IN: u64 = 2;

/// What one seed's operations consist of.
pub(super) struct Mix<'a> {
    combination: &'a Combination,
    pub(super) pools: Pools,
    pub(super) calls: Swarm<Call>,
    pub(super) changes: Swarm<Change>,
    ways: Swarm<WriteWay>,
    acts: Swarm<Act>,
    handles: Swarm<HandleKind>,
    /// The weights of the durability levels.
    levels: [u64; 3],
    batch_max: u64,
    single_percent: u64,
    /// How many writes make a change of its own to each of many keys, so that one run holds many histories of a key.
    pub(super) wide_percent: u64,
}

/// Builds the workload for a seed. `adjust` may change the weights of the calls and changes.
pub(super) fn workload(
    combination: &Combination,
    has_accounts: bool,
    adjust: impl FnOnce(&mut Mix<'_>),
) -> EngineWorkload {
    let mut random = Salted::new(combination.seed ^ 0x776f_726b_6c6f_6164);
    let settings = settings(combination, &mut random);
    let mut workload = without_steps(combination, &mut random, settings, has_accounts);
    if !has_accounts && aidb_sim::roll(combination.seed, "sliced", 0).is_multiple_of(SLICED_ONE_IN) {
        use_slices(&mut workload);
    }

    let mut mix = Mix::new(combination, &mut random, &workload);
    adjust(&mut mix);

    let clients = combination.get("clients");
    let readers = if has_accounts { 0 } else { random.below(clients) };
    let mut reader_calls = mix.calls.clone();
    reader_calls.reweigh(|call, weight| if matches!(call, Call::Write { .. }) { 1 } else { weight });

    let blocking_client = random.pick(&[1, u64::MAX]);
    let cancelled_percent = random.pick(&[0, 10, 50]);
    let op = |random: &mut Salted, client| {
        let api = match combination.enables("async_clients") && client != blocking_client {
            true if random.below(100) < cancelled_percent => Api::Cancelled,
            true => Api::Async,
            false => Api::Blocking,
        };
        EngineOp { call: mix.call(random, if client < readers { &reader_calls } else { &mix.calls }), api }
    };

    let count =
        grammar::step_count(&mut random, if has_accounts || settings.is_dense { HEAVY_STEPS_MAX } else { STEPS_MAX });
    let reopen_one_in = combination.get("reopen_one_in");
    workload.steps = steps::generate(&mut random, 0..count as u32, clients, reopen_one_in, End::generate, op);
    workload
}

fn use_slices(workload: &mut EngineWorkload) {
    workload.options.memtable_bytes = SLICED_BYTES;
    workload.options.table_bytes = SLICED_BYTES as u64;
    workload.has_disk_limit = true;
}

/// A step as a fuzzer describes it.
#[derive(Arbitrary)]
struct FuzzedStep {
    /// The highest values stand for a restart.
    client: u8,
    op: EngineOp,
}

/// Builds the workload whose options are `combination`, and whose settings and steps are `input`.
pub(super) fn decode(combination: &Combination, input: &mut Unstructured<'_>) -> EngineWorkload {
    let mut random = Salted::new(combination.seed);
    let (settings, has_accounts) = input.arbitrary().unwrap_or_default();
    let mut workload = without_steps(combination, &mut random, settings, has_accounts);
    let pools = Pools::new(combination, &mut random, &workload);

    let step = |(id, FuzzedStep { client, mut op })| {
        pools.fit(&mut op.call);
        match client {
            248.. => Step::Reopen(End { close: client & 1 == 0, power_loss: client & 2 == 0 }),
            _ => Step::Client { id, client: client % FUZZED_CLIENTS, op },
        }
    };
    workload.steps = (0..).zip(grammar::decode_all(input, FUZZED_STEPS_MAX)).map(step).collect();
    workload
}

fn without_steps(
    combination: &Combination,
    random: &mut Salted,
    settings: Settings,
    has_accounts: bool,
) -> EngineWorkload {
    let keys = combination.get("keys").min(if settings.is_dense { DENSE_KEYS_MAX } else { u64::MAX });
    EngineWorkload {
        options: options(combination),
        settings,
        key_shape: KeyShape::generate(random),
        keys: keys as KeyId,
        steps: Vec::new(),
        has_disk_limit: false,
        has_accounts,
    }
}

fn settings(combination: &Combination, random: &mut Salted) -> Settings {
    let codecs = [None, Some(MapCodec::Plain), Some(MapCodec::Json), Some(MapCodec::Postcard)];
    let codec = codecs[combination.find("typed_map").unwrap_or(0) as usize];
    let default_level = draw_level(random, &level_weights(combination));
    Settings {
        map: codec.map(|codec| MapOptions { codec, evolves: random.one_in(EVOLVING_ONE_IN) }),
        splits_keys: combination.enables("splits_keys"),
        is_dense: combination.enables("dense"),
        has_prefix_filters: combination.enables("prefix_filters"),
        changes_options: combination.enables("changes_options"),
        lacks_wal: combination.find("wal") == Some(0),
        lacks_partial_merge: combination.find("partial_merge") == Some(0),
        default_level: Some(default_level).filter(|level| *level != Level::Sync),
        idle_job: combination.enables("idle_job").then(|| grammar::draw(random)),
        has_compact_wal: combination.enables("compact_wal"),
    }
}

fn level_weights(combination: &Combination) -> [u64; 3] {
    combination.select("durability", &[[0, 0, 1], [0, 1, 0], [0, 1, 1], [1, 0, 1], [1, 1, 0], [1, 1, 1]])
}

fn draw_level(random: &mut Salted, weights: &[u64; 3]) -> Level {
    [Level::Buffered, Level::Os, Level::Sync][random.weighted(weights)]
}

impl<'a> Mix<'a> {
    fn new(combination: &'a Combination, random: &mut Salted, workload: &EngineWorkload) -> Mix<'a> {
        let mut mix = Mix {
            combination,
            pools: Pools::new(combination, random, workload),
            calls: Swarm::new(random),
            changes: Swarm::new(random),
            ways: Swarm::new(random),
            acts: Swarm::new(random),
            handles: Swarm::new(random),
            levels: level_weights(combination),
            batch_max: 2 + random.below(10),
            single_percent: random.pick(&[20, 75, 75, 100]),
            wide_percent: if workload.has_accounts { 0 } else { random.pick(&[0, 0, 0, 30]) },
        };

        if workload.has_accounts {
            mix.acts.reweigh(|act, weight| if matches!(act, Act::Move { .. }) { weight.max(2) } else { weight });
            // All checkers of serializability apply only while values are unique.
            let is_unique =
                |change: &Change| matches!(change, Change::Put { .. } | Change::Delete { .. } | Change::DeleteRange(_));
            mix.changes.reweigh(|change, weight| weight * u64::from(is_unique(change)));
        }
        // A filter can only go wrong for a snapshot, and a prefix filter for a scan.
        let needs = |call: &Call| match call {
            Call::Hold(..) | Call::Compact => workload.has_filter(),
            Call::Scan { .. } => workload.has_filter() || workload.settings.has_prefix_filters,
            _ => false,
        };
        mix.calls.reweigh(|call, weight| if needs(call) { weight.max(12) } else { weight });
        mix
    }

    /// Draws a call, and replaces the operands for which the seed has weights of its own.
    fn call(&self, random: &mut Salted, calls: &Swarm<Call>) -> Call {
        let mut call = calls.draw(random).unwrap_or(Call::Flush);
        match &mut call {
            Call::Write { changes, level, way } => {
                let is_single = random.below(100) < self.single_percent;
                let count = if is_single { 1 } else { 1 + random.below(self.batch_max) };
                *changes = (0..count).filter_map(|_| self.changes.draw(random)).collect();
                *level = draw_level(random, &self.levels);
                *way = self.ways.draw(random).unwrap_or(WriteWay::Batch);
            }
            Call::Transaction { .. } => call = self.transaction(random),
            Call::GetMany { keys, .. } => {
                let count_max = random.pick(&[4, self.pools.keys]);
                *keys = (0..2 + random.below(count_max.into())).map(|_| random.bits() as KeyId).collect();
            }
            Call::Hold(kind, _) => *kind = self.handles.draw(random).unwrap_or(*kind),
            Call::Persist(level) => *level = draw_level(random, &self.levels),
            Call::Race { change, .. } => *change = self.changes.draw(random).unwrap_or(*change),
            _ => {}
        }
        self.pools.fit(&mut call);

        if let Call::Write { changes, .. } = &mut call {
            let keys = random.below(self.pools.keys.into()) as KeyId..self.pools.keys;
            if self.combination.enables("chunks") && random.one_in(3) {
                let chunk = |key| Change::Put { key, bytes: CHUNK_BYTES };
                *changes = keys.take(random.pick(&[4, 6, 12])).map(chunk).collect();
            } else if random.below(100) < self.combination.find("run_percent").unwrap_or(0) {
                let keys = keys.step_by(random.pick(&[1, 1, 3])).take(random.pick(&[5, 20, 60]));
                *changes = keys.map(|key| moved(changes[0], key)).collect();
            } else if random.below(100) < self.wide_percent {
                let change = |key| self.changes.draw(random).map(|change| moved(self.pools.fitted(change), key));
                *changes = (0..self.pools.keys.min(WIDE_KEYS_MAX)).filter_map(change).collect();
            }
        }
        call
    }

    fn transaction(&self, random: &mut Salted) -> Call {
        let get = |row| self.combination.get(row);
        let count = 1 + random.below(get("acts_max"));
        let act = |_| match self.acts.draw(random)? {
            Act::Change(_) => self.changes.draw(random).map(Act::Change),
            Act::Undone(_) => self.changes.draw(random).map(Act::Undone),
            act => Some(act),
        };
        let acts = (0..count).filter_map(act).collect();

        let close = match random.below(100) < get("commit_percent") {
            true => Close::Commit(draw_level(random, &self.levels)),
            false => random.pick(&[Close::RollBack, Close::Drop]),
        };
        let manner = match random.below(100) < get("pessimistic_percent") {
            true => Manner::Pessimistic { timeout_us: get("timeout_us") as u32 },
            false => Manner::Optimistic,
        };
        Call::Transaction { manner, acts, close, tries: random.below(get("tries_max")) as u8 }
    }
}

/// Returns `change` for `key`, with a value that is small enough for a batch of many.
fn moved(change: Change, key: KeyId) -> Change {
    match change {
        Change::Put { bytes, .. } => Change::Put { key, bytes: bytes.min(RUN_BYTES_MAX) },
        Change::PutEmpty { .. } => Change::PutEmpty { key },
        Change::PutExpiring { bytes, ttl_us, .. } => {
            Change::PutExpiring { key, bytes: bytes.min(RUN_BYTES_MAX), ttl_us }
        }
        Change::Merge { bytes, .. } => Change::Merge { key, bytes },
        Change::Delete { .. } => Change::Delete { key },
        Change::DeleteRange(_) => Change::DeleteRange(Span::half_open(key, key + 2)),
    }
}

/// Returns the calls of all clients, in order.
fn calls_mut(steps: &mut [Step]) -> impl Iterator<Item = &mut Call> {
    steps::ops_mut(steps).map(|op| &mut op.call)
}

/// Lets overlapping ingests fill several levels, and compacts level 0 after every flush.
pub(super) fn stack_ingests(workload: &mut EngineWorkload) {
    let options = &mut workload.options;
    options.levels_max = 7;
    options.l0_compaction_files = 1;
    options.tiered = 0;
    workload.settings.splits_keys = true;
    workload.settings.lacks_wal = false;
    for call in calls_mut(&mut workload.steps).filter(|call| **call == Call::Compact) {
        *call = Call::Flush;
    }
}

/// Lets many small tables pile up in level 0, where tiered and sliced compaction also merge them.
pub(super) fn pile_up_tables(workload: &mut EngineWorkload, seed: u64) {
    let mut random = Salted::new(seed);
    workload.options.tiered = u8::from(random.one_in(2));
    workload.options.memtable_bytes = 16 << 10;
    workload.has_disk_limit = false;
    if random.one_in(4) {
        use_slices(workload);
        // The tables are only merged among themselves if they are small compared to the data below.
        if let Some(first) = calls_mut(&mut workload.steps).next() {
            let bytes = 32_000 / u32::from(workload.keys);
            *first = Call::Ingest { start: 0, end: workload.keys, every: 1, bytes, is_unsorted: false };
        }
    }
    workload.options.l0_compaction_files = 4;
    workload.options.l0_stall_files = 24;
    workload.steps.retain(|step| matches!(step, Step::Client { op, .. } if !matches!(op.call, Call::Race { .. })));
}

/// Makes one client ingest repeatedly while two others alternate between taking a snapshot and scanning it.
pub(super) fn watch_ingests(workload: &mut EngineWorkload) {
    let end = workload.keys;
    workload.settings.splits_keys = true;
    workload.settings.lacks_wal = false;
    for step in &mut workload.steps {
        let Step::Client { id, client, op: EngineOp { call, .. } } = step else { continue };
        *client = (*id % 3) as u8;
        match (*client, *id / 3 % 2) {
            (0, 0) => *call = Call::Ingest { start: 0, end, every: 1, bytes: VALUE_BYTES_MIN, is_unsorted: false },
            (0, _) => {}
            (_, 0) => *call = Call::Hold(HandleKind::Snapshot, 0),
            (_, _) => *call = Call::Scan { scan: Scan::of(Span::half_open(0, end), Walk::Forward), from: Some(0) },
        }
    }
}

/// Starts each open with a long call by one client, which another's writes to two keyspaces then overtake.
pub(super) fn write_during_maintenance(workload: &mut EngineWorkload, seed: u64) {
    const STEPS_PER_OPEN: StepId = 10;
    let mut random = Salted::new(seed);
    workload.settings.splits_keys = true;
    workload.options.twin_memtable_bytes = 64 << 10;
    workload.options.encryption = random.pick(&[0, 2, 2, 3]);

    let end = workload.keys;
    let mut steps = Vec::new();
    for step in std::mem::take(&mut workload.steps) {
        let Step::Client { id, mut op, .. } = step else { continue };
        let client = match id % STEPS_PER_OPEN {
            0 => {
                steps.push(Step::Reopen(End::generate(&mut random)));
                let calls = [Call::Compact, Call::Compact, Call::Flush, Call::Checkpoint, Call::Backup];
                let others = [Call::CompactRange { start: 0, end }, Call::Maintain(grammar::draw(&mut random))];
                op.call = [&calls[..], &others].concat().swap_remove(random.below(7) as usize);
                0
            }
            1 => {
                op.call = Call::Overtake { skipped_ios: random.below(16) as u8 };
                1
            }
            last if last == STEPS_PER_OPEN - 1 && random.one_in(2) => {
                op.call = Call::Flush;
                1
            }
            _ => 1,
        };
        steps.push(Step::Client { id, client, op });
    }
    workload.steps = steps;
}

/// Keeps all data in the last log segment as consecutive synced commits, so that corruption hits there.
pub(super) fn stay_in_log(workload: &mut EngineWorkload) {
    workload.options.memtable_bytes = 64 << 10;
    workload.has_disk_limit = false;
    workload.options.wal_segment_bytes = 64 << 10;
    workload.settings.lacks_wal = false;
    let flushes = |call: &Call| {
        use Call::{Compact, CompactRange, Flush, Ingest, Maintain, Race};
        matches!(call, Flush | Compact | CompactRange { .. } | Ingest { .. } | Maintain(_) | Race { .. })
    };
    workload.steps.retain(|step| matches!(step, Step::Client { op, .. } if !flushes(&op.call)));
    for step in &mut workload.steps {
        if let Step::Client { client, .. } = step {
            *client = 0;
        }
    }
    set_levels(workload, |_| Level::Sync);
    workload.steps.push(Step::Reopen(End::default()));
}

/// Makes clients write without syncing, while the WAL rolls through small segments. With `buffers`, some writes do not
/// even reach the OS.
pub(super) fn use_unsynced_writes(workload: &mut EngineWorkload, buffers: bool) {
    workload.options.wal_segment_bytes = 8 << 10;
    set_levels(workload, |id| if buffers && id % 4 > 0 { Level::Buffered } else { Level::Os });
}

/// Makes every read go to the disk for each small block, so that a read error can hit it halfway.
pub(super) fn read_from_disk(workload: &mut EngineWorkload, api: Api) {
    let options = &mut workload.options;
    options.block_cache_bytes = 0;
    options.memory_bytes = 0;
    options.block_bytes = 64;
    for op in steps::ops_mut(&mut workload.steps) {
        op.api = api;
    }
}

fn set_levels(workload: &mut EngineWorkload, level_of: impl Fn(StepId) -> Level) {
    for step in &mut workload.steps {
        if let Step::Client { id, op: EngineOp { call: Call::Write { level, .. }, .. }, .. } = step {
            *level = level_of(*id);
        }
    }
}

/// Returns the engine options of a seed.
pub(super) fn options(combination: &Combination) -> EngineOptions {
    let l0_compaction_files = combination.get("l0_compaction_files") as usize;
    EngineOptions {
        memtable_bytes: combination.get("memtable_bytes") as usize,
        immutable_memtables_max: combination.get("immutable_memtables_max") as usize,
        block_bytes: combination.get("block_bytes") as usize,
        block_cache_bytes: combination.get("block_cache_bytes") as usize,
        compression: combination.get("compression") as u8,
        filter_bits_per_key: combination.get("filter_bits_per_key") as u8,
        l0_compaction_files,
        l0_stall_files: l0_compaction_files + combination.get("l0_stall_margin") as usize,
        level_bytes_base: combination.get("level_bytes_base"),
        level_size_multiplier: combination.get("level_size_multiplier"),
        levels_max: combination.get("levels_max") as usize,
        table_bytes: combination.get("table_bytes"),
        wal_segment_bytes: combination.get("wal_segment_bytes"),
        manifest_bytes_max: combination.get("manifest_bytes_max"),
        background_threads: combination.get("background_threads") as usize,
        wal_bytes_max: combination.get("wal_bytes_max"),
        cold: combination.get("cold") as u8,
        background_bytes_per_second: combination.get("background_bytes_per_second"),
        tiered: combination.get("tiered") as u8,
        encryption: combination.get("encryption") as u8,
        separated: combination.get("separated") as usize,
        listener: combination.get("listener") == 1,
        memory_bytes: combination.get("memory_bytes") as usize,
        twin_memtable_bytes: combination.select("mirror_or_filter", &[0, 4 << 10, 64 << 10, 0]),
        filter: combination.get("mirror_or_filter") == 3,
    }
}
