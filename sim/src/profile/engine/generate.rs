//! Builds a workload from a seed: random options, keys, operations and clients (swarm testing).
//!
//! Every seed disables some kinds of operations completely and weighs the others at random. A run of only writes and
//! flushes goes deeper than an even mix of everything.

use super::mirrored_db::CHUNK_BYTES;
use super::workload::{End, EngineOp, EngineOptions, EngineWorkload, Level, Op, Scan, Step, Walk, Write};
use crate::base::chooser::Salted;
use crate::check::value::{KeyId, KeyShape, StepId, VALUE_BYTES_MIN};
use crate::profile::steps;
use crate::profile::table::Combination;

/// A value size that exceeds the WAL buffer.
const HUGE_BYTES: u32 = 270_000;
/// The maximum merge operand size.
const OPERAND_BYTES_MAX: u32 = VALUE_BYTES_MIN + 60;

/// The kinds of operations.
#[derive(Clone, Copy)]
enum OpKind {
    Put,
    Delete,
    Batch,
    Get,
    Scan,
    SnapshotGet,
    SnapshotScan,
    Snapshot,
    Release,
    FlushOrCompact,
    Persist,
    SleepOrVerify,
}

/// The default operation weights. Writes must come first so that readers can skip them.
const OPS: [(OpKind, u64); 12] = [
    (OpKind::Put, 40),
    (OpKind::Delete, 12),
    (OpKind::Batch, 15),
    (OpKind::Get, 15),
    (OpKind::Scan, 8),
    (OpKind::SnapshotGet, 6),
    (OpKind::SnapshotScan, 6),
    (OpKind::Snapshot, 4),
    (OpKind::Release, 2),
    (OpKind::FlushOrCompact, 4),
    (OpKind::Persist, 3),
    (OpKind::SleepOrVerify, 2),
];
/// The number of leading entries in `OPS` that write.
const WRITE_KINDS: usize = 3;

/// How many keys a range delete covers.
#[derive(Clone, Copy)]
enum Width {
    OpenEnd,
    Any,
    Narrow,
}

const WIDTHS: [(Width, u64); 3] = [(Width::OpenEnd, 1), (Width::Any, 1), (Width::Narrow, 6)];

/// Operations on a key range.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RangeOp {
    Ingest,
    Compact,
}

/// Weights for choosing the dominant range operation in a workload.
const ONLY_RANGE_OPS: [(RangeOp, u64); 2] = [(RangeOp::Compact, 1), (RangeOp::Ingest, 3)];

/// How a step is rewritten in a workload with a compaction filter.
#[derive(Clone, Copy)]
enum Rewrite {
    Compact,
    Snapshot,
    ReadThroughSnapshot,
}

const REWRITES: [(Rewrite, u64); 3] =
    [(Rewrite::Compact, 1), (Rewrite::Snapshot, 1), (Rewrite::ReadThroughSnapshot, 6)];

/// The kinds of [`Walk`].
#[derive(Clone, Copy)]
enum WalkKind {
    Forward,
    Backward,
    Inward,
    Cursor,
}

const WALKS: [WalkKind; 4] = [WalkKind::Forward, WalkKind::Backward, WalkKind::Inward, WalkKind::Cursor];

struct Mix {
    ops: Vec<(OpKind, u64)>,
    levels: [u64; 3],
    keys: u64,
    hot_keys: u64,
    value_bytes_max: u64,
    /// Whether to generate occasional values that exceed the WAL buffer.
    has_huge_values: bool,
    batch_max: u64,
    delete_percent: u64,
}

/// Builds the workload for `seed`.
pub(super) fn workload(combination: &Combination, steps_max: u64) -> EngineWorkload {
    let mut random = Salted::new(combination.seed ^ 0x776f_726b_6c6f_6164);
    let key_shape = KeyShape::generate(&mut random);
    let keys = combination.get("keys");
    let options = options(combination);
    let mix = mix(&mut random, combination, keys, options.memtable_bytes as u64);
    let clients = combination.get("clients");
    let count = 10 + random.below(steps_max);
    let reopen_one_in = combination.get("reopen_one_in");
    let readers = if clients > 1 { random.below(clients) } else { 0 };
    let op = |random: &mut Salted, client| EngineOp::from(op(random, &mix, client < readers));
    let steps = steps::generate(&mut random, 0..count as u32, clients, reopen_one_in, End::generate, op);
    let mut workload = EngineWorkload {
        options,
        key_shape,
        keys: keys as KeyId,
        steps,
        has_disk_limit: false,
        checks_accessors: false,
        map: None,
    };
    make_chunks(&mut workload, combination);
    make_merges(&mut workload, combination);
    delete_ranges(&mut workload.steps, &mix, combination);
    make_multi_gets(&mut workload.steps, &mix, combination);
    workload
}

/// Turns some writes into runs of chunks with adjacent keys.
fn make_chunks(workload: &mut EngineWorkload, combination: &Combination) {
    let mut random = Salted::new(combination.seed ^ 0x63_6875_6e6b);
    if !combination.has("chunks") {
        return;
    }

    for op in calls_mut(&mut workload.steps) {
        if let Op::Write { writes, .. } = op
            && random.one_in(3)
        {
            let keys = (random.below(workload.keys.into()) as KeyId..workload.keys).take(random.pick(&[4, 6, 12]));
            *writes = keys.map(|key| Write::plain(key, Some(CHUNK_BYTES))).collect();
        }
    }
}

/// Returns the calls of all clients, in order.
fn calls_mut(steps: &mut [Step]) -> impl Iterator<Item = &mut Op> {
    steps::ops_mut(steps).map(|op| &mut op.call)
}

/// Returns the writes of all batches, in order.
fn writes_mut(steps: &mut [Step]) -> impl Iterator<Item = &mut Write> {
    calls_mut(steps).filter_map(|op| if let Op::Write { writes, .. } = op { Some(writes) } else { None }).flatten()
}

/// In half of the workloads, turns gets and scans into multi-gets.
fn make_multi_gets(steps: &mut [Step], mix: &Mix, combination: &Combination) {
    let mut random = Salted::new(combination.seed ^ 0x6d61_6e79);
    let percent = combination.get("multi_get_percent");
    for op in calls_mut(steps) {
        if let Op::Get { snapshot, .. } | Op::Scan { snapshot, .. } = *op
            && random.below(100) < percent
        {
            let max_len = [4, mix.keys][random.below(2) as usize];
            let count = 2 + random.below(max_len);
            *op = Op::GetMany { keys: (0..count).map(|_| key(&mut random, mix)).collect(), snapshot };
        }
    }
}

/// Turns some puts into merges, in half of the workloads.
fn make_merges(workload: &mut EngineWorkload, combination: &Combination) {
    let mut random = Salted::new(combination.seed ^ 0x006d_6572_6765);
    let percent = combination.get("merge_percent");
    for write in writes_mut(&mut workload.steps) {
        // Keep operands short, because a key that only receives merges accumulates all of them.
        if let Some(bytes) = &mut write.bytes
            && random.below(100) < percent
        {
            *bytes = (*bytes).min(OPERAND_BYTES_MAX);
            write.merge = true;
        }
    }
}

/// In half of the workloads, turns deletes, and sometimes other writes, into range deletes.
fn delete_ranges(steps: &mut [Step], mix: &Mix, combination: &Combination) {
    let mut random = Salted::new(combination.seed ^ 0x7261_6e67_6573);
    if !combination.has("range_deletes") {
        return;
    }
    let delete_percent = [30, 100][random.below(2) as usize];
    let other_percent = [0, 0, 10, 40][random.below(4) as usize];
    for write in writes_mut(steps) {
        let percent = if write.bytes.is_none() { delete_percent } else { other_percent };
        if random.below(100) < percent {
            *write = range(&mut random, mix);
        }
    }
}

/// Generates a range. Most are narrow, some cover half of the keys, and a few are open-ended.
fn range(random: &mut Salted, mix: &Mix) -> Write {
    let low = key(random, mix);
    let len = match random.choose(&WIDTHS) {
        Width::OpenEnd => mix.keys,
        Width::Any => 1 + random.below(mix.keys),
        Width::Narrow => 1 + random.below(8),
    };
    let until = (u64::from(low) + len).min(mix.keys) as KeyId;
    let key = if random.below(16) == 0 { 0 } else { low };
    Write { until: Some(until), ..Write::plain(key, None) }
}

/// Adds a few ingests and range compactions to half of the workloads, and many of one kind to some. If `stacked` is
/// set, adds many overlapping ingests to fill several levels, and compacts level 0 after every flush.
pub(super) fn make_ingests(workload: &mut EngineWorkload, combination: &Combination, stacked: bool) {
    let mut random = Salted::new(combination.seed ^ 0x696e_6765_7374);
    if !combination.has("ingests") && !stacked {
        return;
    }

    let mut sole_op = if random.one_in(3) { Some(random.choose(&ONLY_RANGE_OPS)) } else { None };
    if stacked {
        sole_op = Some(RangeOp::Ingest);
        let options = &mut workload.options;
        options.levels_max = 7;
        options.l0_compaction_files = 1;
        options.tiered = 0;
        options.twin_memtable_bytes = 0;
        for op in calls_mut(&mut workload.steps).filter(|op| **op == Op::Compact) {
            *op = Op::Flush;
        }
    }

    let extra_ops = if sole_op.is_some() { 6 + random.below(20) } else { random.below(8) };
    let keys = u64::from(workload.keys);
    let max_extra_bytes = [8, 100, 600][random.below(3) as usize];
    let every = [1, 1, 2, 7][random.below(4) as usize];

    let ops = (0..=extra_ops).map(|_| {
        let key = random.below(keys) as KeyId;
        let max_len = if random.below(3) == 0 { keys } else { 12 };
        let until = (u64::from(key) + 1 + random.below(max_len)).min(keys) as KeyId;
        match sole_op.unwrap_or_else(|| random.pick(&[RangeOp::Ingest, RangeOp::Compact])) {
            RangeOp::Ingest => {
                Op::Ingest { key, until, every, bytes: VALUE_BYTES_MIN + random.below(max_extra_bytes) as u32 }
            }
            RangeOp::Compact => Op::CompactRange { key, until },
        }
    });
    let ops: Vec<Op> = ops.collect();
    scatter(workload, &mut random, ops);
}

/// Makes one client ingest repeatedly while two others alternate between taking a snapshot and scanning it.
pub(super) fn watch_ingests(workload: &mut EngineWorkload) {
    let keys = workload.keys;
    // Ingests require a single keyspace.
    workload.options.twin_memtable_bytes = 0;
    for step in &mut workload.steps {
        let Step::Client { id, client, op: EngineOp { call: op, .. } } = step else { continue };
        *client = (*id % 3) as u8;
        let is_even_round = *id / 3 % 2 == 0;
        match (*client, is_even_round) {
            (0, true) => *op = Op::Ingest { key: 0, until: keys, every: 1, bytes: VALUE_BYTES_MIN },
            (0, false) => {}
            (_, true) => *op = Op::Snapshot,
            (_, false) => {
                let scan =
                    Scan { start: 0, end: keys, prefix: None, walk: Walk::Forward, limit: u16::MAX, pause_us: 0 };
                *op = Op::Scan { scan, snapshot: true };
            }
        }
    }
}

/// Inserts each of `ops` as a new step, at a random position and for a random client. Returns the first one's ID.
pub(crate) fn scatter(
    workload: &mut EngineWorkload,
    random: &mut Salted,
    ops: impl IntoIterator<Item = impl Into<EngineOp>>,
) -> StepId {
    let clients = workload.clients();
    let ids = workload.steps.iter().map(|step| match step {
        Step::Client { id, .. } => id + 1,
        Step::Reopen(_) => 0,
    });
    let first = ids.max().unwrap_or(0);
    for (id, op) in (first..).zip(ops) {
        let at = random.below(workload.steps.len() as u64 + 1) as usize;
        let client = random.below(clients.max(1).into()) as u8;
        workload.steps.insert(at, Step::Client { id, client, op: op.into() });
    }
    first
}

/// Adds a few checkpoints, backups and read-only views to half of the workloads, and many of one kind to some.
pub(super) fn make_copies(workload: &mut EngineWorkload, combination: &Combination) {
    let mut random = Salted::new(combination.seed ^ 0x636f_7069_6573);
    if !combination.has("copies") {
        return;
    }

    let ops: Vec<Op> = if random.one_in(4) {
        let sole_op = random.choose(&[(&Op::Checkpoint, 1), (&Op::Backup, 2), (&Op::Look, 1)]).clone();
        let count = 9 + random.below(16);
        vec![sole_op; count as usize]
    } else {
        let count = 1 + random.below(6);
        (0..count).map(|_| random.pick(&[&Op::Checkpoint, &Op::Backup, &Op::Look]).clone()).collect()
    };
    scatter(workload, &mut random, ops);
}

/// Adds verifications to half of the workloads, to catch files left by failed work before the next open removes them.
pub(super) fn verify_often(workload: &mut EngineWorkload, combination: &Combination) {
    let mut random = Salted::new(combination.seed ^ 0x7665_7269_6679);
    if random.one_in(2) {
        let count = 4 + random.below(12);
        scatter(workload, &mut random, vec![Op::Verify; count as usize]);
    }
}

/// In half of the workloads, keeps all data in the last log segment as consecutive synced commits, so that corruption
/// hits there.
pub(super) fn stay_in_log(workload: &mut EngineWorkload, combination: &Combination) {
    let mut random = Salted::new(combination.seed ^ 0x7374_6179);
    if random.below(2) == 0 {
        return;
    }

    workload.options.memtable_bytes = 64 << 10;
    workload.options.wal_segment_bytes = 64 << 10;
    workload
        .steps
        .retain(|step| matches!(step, Step::Client { op, .. } if !matches!(op.call, Op::Flush | Op::Compact)));
    for step in &mut workload.steps {
        if let Step::Client { client, op, .. } = step {
            *client = 0;
            if let Op::Write { level, .. } = &mut op.call {
                *level = Level::Sync;
            }
        }
    }
    workload.steps.push(Step::Reopen(End::default()));
}

/// Makes clients write to the OS without syncing, while the WAL rolls through small segments.
pub(super) fn use_unsynced_writes(workload: &mut EngineWorkload) {
    workload.options.wal_segment_bytes = 8 << 10;
    for op in calls_mut(&mut workload.steps) {
        if let Op::Write { level, .. } = op {
            *level = Level::Os;
        }
    }
}

/// Adds TTLs to writes on every third key or on all keys, and a compaction filter, if the seed has them. The filter
/// excludes a mirror keyspace, which would be compacted and therefore filtered at different times.
///
/// Returns whether TTLs were added. The timing of expiry and compaction depends on more than the
/// workload, so two runs with different options may give different answers.
pub(super) fn add_expiry_or_filter(workload: &mut EngineWorkload, combination: &Combination) -> bool {
    let mut random = Salted::new(combination.seed ^ 0x6661_6465);
    let expire = combination.has("ttl");
    let filter = combination.get("mirror_or_filter") == 3;
    let max_ttl_log2 = 8 + random.below(16);
    let stride = [1, 3, 3][random.below(3) as usize];
    for write in writes_mut(&mut workload.steps) {
        if expire && write.key % stride == 0 {
            // The history cannot represent an operand that is merged onto an expiring value.
            write.merge = false;
            write.ttl_us = if random.one_in(4) { None } else { Some(1 << random.below(max_ttl_log2)) };
        }
        write.merge &= !filter;
    }

    if filter {
        workload.options.filter = true;
        read_through_snapshots(workload, &mut random);
    }
    expire
}

/// Turns some steps into snapshots and compactions, and all other reads into reads through the snapshots.
fn read_through_snapshots(workload: &mut EngineWorkload, random: &mut Salted) {
    for op in calls_mut(&mut workload.steps) {
        match random.choose(&REWRITES) {
            Rewrite::Compact => *op = Op::Compact,
            Rewrite::Snapshot => *op = Op::Snapshot,
            Rewrite::ReadThroughSnapshot => {
                if let Op::Get { snapshot, .. } | Op::Scan { snapshot, .. } = op {
                    *snapshot = true;
                }
            }
        }
    }
}

/// Returns the engine options of a seed.
pub(in crate::profile) fn options(combination: &Combination) -> EngineOptions {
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
        memtable: combination.get("memtable") as u8,
        cold: combination.get("cold") as u8,
        background_bytes_per_second: combination.get("background_bytes_per_second"),
        tiered: combination.get("tiered") as u8,
        encryption: combination.get("encryption") as u8,
        separated: combination.get("separated") as usize,
        listener: combination.get("listener") == 1,
        memory_bytes: combination.get("memory_bytes") as usize,
        twin_memtable_bytes: combination.select("mirror_or_filter", &[0, 4 << 10, 64 << 10, 0]),
        filter: false,
    }
}

/// Returns the weights of the durability levels.
pub(in crate::profile) fn durability_weights(combination: &Combination) -> [u64; 3] {
    combination.select("durability", &[[0, 0, 1], [0, 1, 0], [0, 1, 1], [1, 0, 1], [1, 1, 1]])
}

fn mix(random: &mut Salted, combination: &Combination, keys: u64, memtable_bytes: u64) -> Mix {
    // Puts keep their weight.
    let mut ops = OPS.to_vec();
    steps::vary(random, &mut ops[1..]);

    let levels = durability_weights(combination);
    let value_bytes_max = combination.select("value_size", &[20, 120, 600, memtable_bytes / 2]);
    Mix {
        ops,
        levels,
        keys,
        hot_keys: 1 + random.below(keys),
        value_bytes_max,
        has_huge_values: combination.has("huge_values"),
        batch_max: 2 + random.below(10),
        delete_percent: [0, 10, 50][random.below(3) as usize],
    }
}

fn op(random: &mut Salted, mix: &Mix, reader: bool) -> Op {
    let kinds = if reader { &mix.ops[WRITE_KINDS..] } else { &mix.ops[..] };
    let commit =
        |writes: Vec<Write>, random: &mut Salted| Op::Write { writes, level: Level::generate(random, &mix.levels) };

    match random.choose(kinds) {
        OpKind::Put => commit(vec![write(random, mix, false)], random),
        OpKind::Delete => commit(vec![write(random, mix, true)], random),
        OpKind::Batch => commit(batch(random, mix), random),
        OpKind::Get => Op::Get { key: key(random, mix), snapshot: false },
        OpKind::Scan => Op::Scan { scan: scan(random, mix), snapshot: false },
        OpKind::SnapshotGet => Op::Get { key: key(random, mix), snapshot: true },
        OpKind::SnapshotScan => Op::Scan { scan: scan(random, mix), snapshot: true },
        OpKind::Snapshot => Op::Snapshot,
        OpKind::Release => Op::Release,
        OpKind::FlushOrCompact if random.one_in(3) => Op::Compact,
        OpKind::FlushOrCompact => Op::Flush,
        OpKind::Persist => Op::Persist { level: Level::generate(random, &mix.levels) },
        OpKind::SleepOrVerify if random.one_in(4) => Op::Verify,
        OpKind::SleepOrVerify => Op::Sleep { us: 1 << random.below(20) },
    }
}

fn write(random: &mut Salted, mix: &Mix, is_delete: bool) -> Write {
    let key = key(random, mix);
    let bytes = if is_delete { None } else { Some(bytes(random, mix)) };
    Write::plain(key, bytes)
}

fn batch(random: &mut Salted, mix: &Mix) -> Vec<Write> {
    let count = 1 + random.below(mix.batch_max);
    let mut writes = Vec::new();
    for _ in 0..count {
        let is_delete = random.below(100) < mix.delete_percent;
        writes.push(write(random, mix, is_delete));
    }
    writes
}

fn key(random: &mut Salted, mix: &Mix) -> KeyId {
    let key_count = if random.below(4) == 0 { mix.keys } else { mix.hot_keys };
    random.below(key_count) as KeyId
}

fn bytes(random: &mut Salted, mix: &Mix) -> u32 {
    if mix.has_huge_values && random.below(12) == 0 {
        return HUGE_BYTES;
    }
    VALUE_BYTES_MIN + random.below(mix.value_bytes_max) as u32
}

fn scan(random: &mut Salted, mix: &Mix) -> Scan {
    let is_full_scan = random.below(3) == 0;
    let a = random.below(mix.keys + 1);
    let b = random.below(mix.keys + 1);
    let (start, end) = if is_full_scan { (0, mix.keys) } else { (a.min(b), a.max(b)) };
    let walk = walk(random, mix.keys);

    Scan {
        start: start as KeyId,
        end: end as KeyId,
        prefix: if random.one_in(5) { Some(random.below(6) as u8) } else { None },
        walk,
        limit: if random.below(3) == 0 { 1 + random.below(10) as u16 } else { u16::MAX },
        pause_us: if random.below(3) == 0 { 1 << random.below(18) } else { 0 },
    }
}

/// Generates an iteration pattern for a database with `keys` keys.
pub(in crate::profile) fn walk(random: &mut Salted, keys: u64) -> Walk {
    match random.pick(&WALKS) {
        WalkKind::Forward => Walk::Forward,
        WalkKind::Backward => Walk::Backward,
        WalkKind::Inward => Walk::Inward,
        WalkKind::Cursor => Walk::Cursor { seek: random.below(keys) as KeyId, moves: random.bits() },
    }
}
