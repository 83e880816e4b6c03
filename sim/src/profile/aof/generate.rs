//! Builds a workload from a seed: random options, operations and clients (swarm testing).
//!
//! Every seed disables some kinds of operations completely and weighs the others at random.

use super::workload::{
    AofOptions, AofWorkload, Bound, End, Follower, LogPosition, ManifestOutcome, Op, Strategy, Wait,
};
use crate::base::chooser::Salted;
use crate::check::aof_record::RECORD_BYTES_MIN;
use crate::profile::steps;
use crate::profile::table::Combination;

/// The kinds of operations.
#[derive(Clone, Copy)]
enum OpKind {
    AppendOne,
    AppendBatch,
    AppendIf,
    Read,
    Scan,
    Truncate,
    Retain,
    Pin,
    Unpin,
    Seal,
    Flush,
    VerifyOrMetrics,
    SecondOpen,
    ReadOnly,
    WaitOrSleep,
}

/// The default operation weights. Appends must come first so that readers can skip them.
const OPS: [(OpKind, u64); 15] = [
    (OpKind::AppendOne, 30),
    (OpKind::AppendBatch, 20),
    (OpKind::AppendIf, 4),
    (OpKind::Read, 10),
    (OpKind::Scan, 12),
    (OpKind::Truncate, 3),
    (OpKind::Retain, 1),
    (OpKind::Pin, 2),
    (OpKind::Unpin, 2),
    (OpKind::Seal, 4),
    (OpKind::Flush, 4),
    (OpKind::VerifyOrMetrics, 2),
    (OpKind::SecondOpen, 1),
    (OpKind::ReadOnly, 2),
    (OpKind::WaitOrSleep, 6),
];
/// The number of leading entries in `OPS` that append.
const APPEND_KINDS: usize = 3;

/// Weights for what a client does with a ticket.
type Waits = &'static [(Wait, u64)];

/// Each seed picks one of these mixes, by weight.
const WAIT_MIXES: [(Waits, u64); 4] = [
    (&[(Wait::Drop, 1)], 1),
    (&[(Wait::Wait, 1), (Wait::Sync, 1)], 1),
    (&[(Wait::Drop, 1), (Wait::Wait, 1), (Wait::Await, 1), (Wait::Try, 1)], 1),
    (&[(Wait::Drop, 2), (Wait::Wait, 1), (Wait::Sync, 1), (Wait::Await, 1), (Wait::Try, 1)], 2),
];

/// The kinds of [`Strategy`].
#[derive(Clone, Copy)]
enum StrategyKind {
    Sync,
    Async,
    Batched,
    Periodic,
    Both,
}

const STRATEGIES: [StrategyKind; 5] =
    [StrategyKind::Sync, StrategyKind::Async, StrategyKind::Batched, StrategyKind::Periodic, StrategyKind::Both];

/// The kinds of retention policy.
#[derive(Clone, Copy)]
enum Retention {
    Unlimited,
    ByAge,
    ByBytes,
    ByBoth,
}

const RETENTIONS: [Retention; 4] = [Retention::Unlimited, Retention::ByAge, Retention::ByBytes, Retention::ByBoth];

/// The kinds of [`Bound`].
#[derive(Clone, Copy)]
enum BoundKind {
    Count,
    Bytes,
    Back,
    None,
}

const BOUNDS: [(BoundKind, u64); 4] =
    [(BoundKind::Count, 1), (BoundKind::Bytes, 1), (BoundKind::Back, 1), (BoundKind::None, 3)];

/// The kinds of [`LogPosition`].
#[derive(Clone, Copy)]
enum PositionKind {
    First,
    Back,
    TailMinus,
    TimeOf,
    LsnOf,
}

const POSITIONS: [(PositionKind, u64); 5] = [
    (PositionKind::First, 2),
    (PositionKind::Back, 1),
    (PositionKind::TailMinus, 1),
    (PositionKind::TimeOf, 1),
    (PositionKind::LsnOf, 1),
];

struct Mix {
    ops: Vec<(OpKind, u64)>,
    waits: Waits,
    bytes_max: u64,
    /// Whether to generate occasional records that are larger than a segment.
    has_huge_records: bool,
    batch_max: u64,
    written_percent: u64,
    lookback_max: u64,
}

/// Builds the workload for `seed`.
pub(super) fn workload(combination: &Combination, steps_max: u64) -> AofWorkload {
    let mut random = Salted::new(combination.seed ^ 0x616f_665f_6c6f_6164);
    let options = options(&mut random, combination);
    let mix = mix(&mut random, combination, options.segment_bytes);
    let clients = combination.get("clients");
    let count = 10 + random.below(steps_max);
    let reopen_one_in = combination.get("reopen_one_in");
    let readers = if clients > 1 { random.below(clients) } else { 0 };
    let tamper_one_in = combination.get("tamper_one_in");
    let end = |random: &mut Salted| end(random, tamper_one_in);
    let op = |random: &mut Salted, client| op(random, &mix, client < readers);
    let steps = steps::generate(&mut random, 1..count as u32 + 1, clients, reopen_one_in, end, op);
    let followers = (0..combination.get("followers")).map(|_| Follower {
        from: position(&mut random, &mix),
        written: random.below(100) < mix.written_percent,
        pause_us: if random.below(2) == 0 { 0 } else { 1 << random.below(16) },
    });
    let followers = followers.collect();
    AofWorkload { options, followers, steps }
}

fn end(random: &mut Salted, tamper_one_in: u64) -> End {
    let outcomes = [ManifestOutcome::Lost, ManifestOutcome::Renamed, ManifestOutcome::Torn];
    let tampered = random.below(tamper_one_in) == 0;
    let manifest = if tampered { outcomes[random.below(3) as usize] } else { ManifestOutcome::Kept };
    End { close: random.below(3) != 0, power_loss: random.below(2) == 0, manifest }
}

fn options(random: &mut Salted, combination: &Combination) -> AofOptions {
    let strategy = match combination.select("flush_strategy", &STRATEGIES) {
        StrategyKind::Sync => Strategy::Sync,
        StrategyKind::Async => Strategy::Async,
        StrategyKind::Batched => Strategy::Batched(random.pick(&[1, 3, 20, 1000])),
        StrategyKind::Periodic => Strategy::Periodic(random.pick(&[1, 20, 500])),
        StrategyKind::Both => Strategy::Both { records: random.pick(&[2, 10, 1000]), ms: random.pick(&[1, 50, 500]) },
    };

    let segment_bytes = combination.get("segment_bytes");
    let archive = combination.has("archive");
    let (retention_age_us, retention_bytes) = match combination.select("retention", &RETENTIONS) {
        Retention::Unlimited => (None, None),
        Retention::ByAge => (Some(random.pick(&[1_000, 1_000_000, 3_600_000_000])), None),
        Retention::ByBytes => (None, Some(random.pick(&[1, 8 << 10, 24 << 10, 100 << 10]))),
        Retention::ByBoth => (Some(random.pick(&[50_000, 10_000_000])), Some(random.pick(&[16 << 10, 64 << 10]))),
    };

    AofOptions {
        segment_bytes,
        strategy,
        buffer_bytes: combination.get("buffer_bytes") as usize,
        pending_bytes_max: combination.get("pending_bytes_max"),
        unarchived_segments_max: combination.get("unarchived_segments_max") as usize,
        preallocate: combination.has("preallocate"),
        spare_segments: combination.get("spare_segments") as usize,
        open_segments_max: combination.get("open_segments_max") as usize,
        readers_max: combination.get("readers_max") as usize,
        retention_age_us,
        retention_bytes,
        compression_level: combination.has("compression_level").then(|| combination.get("compression_level") as i32),
        key: combination.get("key") as u32,
        archive,
        local_segments: combination.get("local_segments") as usize,
        cache_bytes: combination.get("cache_bytes") as usize,
        background_us: combination.get("background_us"),
    }
}

fn mix(random: &mut Salted, combination: &Combination, segment_bytes: u64) -> Mix {
    // The two plain appends keep their weights.
    let mut ops = OPS.to_vec();
    steps::vary(random, &mut ops[2..]);

    Mix {
        ops,
        waits: random.choose(&WAIT_MIXES),
        bytes_max: combination.select("record_size", &[20, 120, 600, segment_bytes / 3]),
        has_huge_records: combination.has("huge_records"),
        batch_max: 2 + random.below(8),
        written_percent: combination.get("written_percent"),
        lookback_max: combination.get("lookback_max"),
    }
}

fn op(random: &mut Salted, mix: &Mix, is_reader: bool) -> Op {
    let kinds = if is_reader { &mix.ops[APPEND_KINDS..] } else { &mix.ops[..] };
    match random.choose(kinds) {
        OpKind::AppendOne => {
            let records = vec![bytes(random, mix)];
            Op::Append { records, tag: random.below(3) as u32, wait: random.choose(mix.waits) }
        }
        OpKind::AppendBatch => {
            let count = 2 + random.below(mix.batch_max);
            let mut records = vec![bytes(random, mix)];
            for _ in 1..count {
                records.push(if random.one_in(6) { 0 } else { bytes(random, mix) });
            }
            Op::Append { records, tag: 0, wait: random.choose(mix.waits) }
        }
        OpKind::AppendIf => {
            let behind = if random.one_in(4) { 1 + random.below(3) } else { 0 };
            Op::AppendIf { bytes: bytes(random, mix), fence: random.below(6), behind }
        }
        OpKind::Read => Op::Read { back: random.below(mix.lookback_max) },
        OpKind::Scan => Op::Scan {
            from: position(random, mix),
            until: bound(random, mix),
            written: random.below(100) < mix.written_percent,
            seek: if random.one_in(4) { Some(position(random, mix)) } else { None },
            pause_us: if random.one_in(3) { 1 << random.below(18) } else { 0 },
        },
        OpKind::Truncate => Op::Truncate { keep: random.below(mix.lookback_max) },
        OpKind::Retain => Op::Retain {
            age_us: if random.one_in(2) { Some(1 + random.below(10_000_000)) } else { None },
            bytes: if random.one_in(2) { Some(1 + random.below(64 << 10)) } else { None },
        },
        OpKind::Pin => Op::Pin { name: random.below(3) as u8, back: random.below(mix.lookback_max) },
        OpKind::Unpin => Op::Unpin { name: random.below(3) as u8 },
        OpKind::Seal => Op::Seal,
        OpKind::Flush => Op::Flush,
        OpKind::VerifyOrMetrics if random.one_in(2) => Op::Verify,
        OpKind::VerifyOrMetrics => Op::Metrics,
        OpKind::SecondOpen => Op::SecondOpen,
        OpKind::ReadOnly => Op::ReadOnly,
        OpKind::WaitOrSleep if random.one_in(3) => Op::WaitDurable { us: 1 << random.below(18) },
        OpKind::WaitOrSleep => Op::Sleep { us: 1 << random.below(20) },
    }
}

fn bound(random: &mut Salted, mix: &Mix) -> Bound {
    match random.choose(&BOUNDS) {
        BoundKind::Count => Bound::Count(1 + random.below(mix.lookback_max)),
        BoundKind::Bytes => Bound::Bytes(random.below(4000)),
        BoundKind::Back => Bound::Back(random.below(mix.lookback_max)),
        BoundKind::None => Bound::None,
    }
}

fn position(random: &mut Salted, mix: &Mix) -> LogPosition {
    match random.choose(&POSITIONS) {
        PositionKind::First => LogPosition::First,
        PositionKind::Back => LogPosition::Back(random.below(mix.lookback_max)),
        PositionKind::TailMinus => LogPosition::TailMinus(random.below(mix.lookback_max)),
        PositionKind::TimeOf => LogPosition::TimeOf(random.below(mix.lookback_max)),
        PositionKind::LsnOf => LogPosition::LsnOf(random.below(mix.lookback_max)),
    }
}

fn bytes(random: &mut Salted, mix: &Mix) -> u32 {
    if mix.has_huge_records && random.below(15) == 0 {
        // Occasionally make the record large enough that the log writes it directly from the caller's buffer.
        let min_bytes = if random.below(6) == 0 { 256 << 10 } else { 20_000 };
        return min_bytes + random.below(20_000) as u32;
    }
    RECORD_BYTES_MIN + random.below(mix.bytes_max) as u32
}
