//! Builds a workload from a seed, or from a fuzzer's input.

use super::op::{Bound, LogOp, LogPosition, Wait};
use super::workload::{AofOptions, AofWorkload, End, Follower, ManifestOutcome, Settings, Step, Strategy};
use crate::check::aof_record::RECORD_BYTES_MIN;
use crate::profile::grammar::{self, Swarm};
use crate::profile::steps;
use crate::profile::table::Combination;
use aidb_sim::base::chooser::Salted;
use arbitrary::Unstructured;

const STEPS_MAX: u64 = 110;
const DENSE_STEPS_MAX: u64 = 40;
const FUZZED_STEPS_MAX: usize = 150;
const FUZZED_CLIENTS: u8 = 3;
const MANIFEST_OUTCOMES: [ManifestOutcome; 4] =
    [ManifestOutcome::Kept, ManifestOutcome::Lost, ManifestOutcome::Renamed, ManifestOutcome::Torn];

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

/// The few sizes and distances to which a run's operands are fitted, so that operations collide.
struct Pools {
    bytes_max: u32,
    /// Whether some records are larger than a segment.
    has_huge_records: bool,
    lookback_max: u64,
}

/// Builds the workload for a seed.
pub(super) fn workload(combination: &Combination) -> AofWorkload {
    let mut random = Salted::new(combination.seed ^ 0x616f_665f_6c6f_6164);
    let settings = Settings { is_dense: combination.has("dense"), changes_options: combination.has("changes_options") };
    let (mut workload, pools) = without_steps(combination, &mut random, settings);

    let mut ops = Swarm::<LogOp>::new(&mut random);
    let holds_cursors = ops.keeps(|op| matches!(op, LogOp::Advance { .. } | LogOp::Seek { .. }));
    ops.reweigh(|op, weight| if holds_cursors && matches!(op, LogOp::Hold { .. }) { weight.max(4) } else { weight });
    let mut reader_ops = ops.clone();
    reader_ops.reweigh(|op, weight| if matches!(op, LogOp::Append { .. }) { 1 } else { weight });
    let waits = Swarm::<Wait>::new(&mut random);
    let batch_max = 2 + random.below(8);

    let clients = combination.get("clients");
    let readers = random.below(clients);
    let op = |random: &mut Salted, client| {
        let mut op = if client < readers { &reader_ops } else { &ops }.draw(random).expect("appends are essential");
        match &mut op {
            LogOp::Append { records, wait, .. } => {
                let count = if random.below(5) < 3 { 1 } else { 2 + random.below(batch_max) };
                *records = (0..count).map(|_| random.bits() as u32).collect();
                *wait = waits.draw(random).unwrap_or(*wait);
            }
            LogOp::Scan { written, .. } => *written = random.below(100) < combination.get("written_percent"),
            _ => {}
        }
        pools.fit(&mut op);
        op
    };

    let count = grammar::step_count(&mut random, if settings.is_dense { DENSE_STEPS_MAX } else { STEPS_MAX });
    let end = |random: &mut Salted| end(random, combination.get("tamper_one_in"));
    workload.steps =
        steps::generate(&mut random, 1..count as u32 + 1, clients, combination.get("reopen_one_in"), end, op);
    workload
}

/// Leaves one client that only writes, and checks the deadline in place of its reads, because any later sync would hide
/// a missed one.
pub(super) fn check_each_deadline(workload: &mut AofWorkload) {
    for step in &mut workload.steps {
        let Step::Client { id, client, op } = step else { continue };
        *client = 0;
        match op {
            LogOp::Append { wait, .. } if *id % 2 == 0 => *wait = Wait::Drop,
            LogOp::Append { .. } | LogOp::Flush | LogOp::WaitForTicket | LogOp::Seal if *id % 5 > 0 => {}
            _ => *op = LogOp::WaitForStrategy,
        }
    }
}

/// Builds the workload whose options are `combination`, and whose settings and steps are `input`.
pub(super) fn decode(combination: &Combination, input: &mut Unstructured<'_>) -> AofWorkload {
    let settings = input.arbitrary().unwrap_or_default();
    let (mut workload, pools) = without_steps(combination, &mut Salted::new(combination.seed), settings);

    // The highest client numbers stand for a restart.
    let step = |(id, (client, mut op)): (u32, (u8, LogOp))| {
        pools.fit(&mut op);
        let manifest = MANIFEST_OUTCOMES[usize::from(client / 4 % 4)];
        match client {
            240.. => Step::Reopen(End { close: client & 1 == 0, power_loss: client & 2 == 0, manifest }),
            _ => Step::Client { id, client: client % FUZZED_CLIENTS, op },
        }
    };
    workload.steps = (1..).zip(grammar::decode_all(input, FUZZED_STEPS_MAX)).map(step).collect();
    workload
}

fn without_steps(combination: &Combination, random: &mut Salted, settings: Settings) -> (AofWorkload, Pools) {
    let options = options(random, combination);
    let pools = Pools {
        bytes_max: combination.select("record_size", &[20, 120, 600, options.segment_bytes as u32 / 3]),
        has_huge_records: combination.has("huge_records") && !settings.is_dense,
        lookback_max: combination.get("lookback_max"),
    };
    let follower = |_| {
        let mut from = grammar::draw(random);
        pools.position(&mut from);
        let written = random.below(100) < combination.get("written_percent");
        Follower { from, written, pause_us: if random.one_in(2) { 0 } else { 1 << random.below(16) } }
    };
    let followers = (0..combination.get("followers")).map(follower).collect();
    (AofWorkload { options, settings, followers, steps: Vec::new() }, pools)
}

fn end(random: &mut Salted, tamper_one_in: u64) -> End {
    let manifest =
        if random.one_in(tamper_one_in) { random.pick(&MANIFEST_OUTCOMES[1..]) } else { ManifestOutcome::Kept };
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

impl Pools {
    fn fit(&self, op: &mut LogOp) {
        match op {
            LogOp::Append { records, tag, .. } => {
                if records.is_empty() {
                    records.push(*tag);
                }
                for (index, bytes) in records.iter_mut().enumerate() {
                    // An empty record cannot identify its batch, so it is never the first.
                    *bytes = if index > 0 && bytes.is_multiple_of(6) { 0 } else { self.bytes(*bytes / 6) };
                }
                *tag %= 3;
            }
            LogOp::AppendIf { bytes, fence, behind } => {
                *bytes = self.bytes(*bytes);
                *fence %= 6;
                *behind = (*behind % 12).saturating_sub(8);
            }
            LogOp::Read { back } | LogOp::ReadAll { back } | LogOp::Truncate { keep: back } => {
                *back %= self.lookback_max
            }
            LogOp::Scan { from, until, seek, pause_us, .. } => {
                for position in seek.iter_mut().chain([from]) {
                    self.position(position);
                }
                match until {
                    Bound::None => {}
                    Bound::Count(count) => *count = 1 + *count % self.lookback_max,
                    Bound::Bytes(bytes) => *bytes %= 4000,
                    Bound::Back(back) => *back %= self.lookback_max,
                }
                *pause_us = if pause_us.is_multiple_of(3) { 1 << (*pause_us / 3 % 18) } else { 0 };
            }
            LogOp::ScanUntilTime { from, back } => {
                self.position(from);
                *back %= self.lookback_max;
            }
            LogOp::Hold { from: position, .. } | LogOp::Seek { to: position, .. } => self.position(position),
            LogOp::Advance { records_max, .. } => *records_max = 1 << (*records_max % 6),
            LogOp::Retain { age_us, bytes } => {
                *age_us = age_us.map(|age_us| 1 + age_us % 10_000_000);
                *bytes = bytes.map(|bytes| 1 + bytes % (64 << 10));
            }
            LogOp::Pin { name, back } => {
                *name %= 3;
                *back %= self.lookback_max;
            }
            LogOp::Unpin { name } => *name %= 3,
            LogOp::WaitDurable { us } => *us = 1 << (*us % 18),
            LogOp::Sleep { us } => *us = 1 << (*us % 20),
            LogOp::WaitForTicket | LogOp::ReadOnly | LogOp::Seal | LogOp::Flush | LogOp::Verify => {}
            LogOp::SecondOpen | LogOp::Metrics | LogOp::WaitForStrategy => {}
        }
    }

    fn position(&self, position: &mut LogPosition) {
        use LogPosition::{Back, LsnOf, TailMinus, TimeOf};
        if let Back(back) | TailMinus(back) | TimeOf(back) | LsnOf(back) = position {
            *back %= self.lookback_max;
        }
    }

    fn bytes(&self, bits: u32) -> u32 {
        match (bits >> 16) % 90 {
            // So large that the log writes it directly from the caller's buffer.
            0..2 if self.has_huge_records => (256 << 10) + bits % 20_000,
            2..7 if self.has_huge_records => 20_000 + bits % 20_000,
            _ => RECORD_BYTES_MIN + bits % self.bytes_max,
        }
    }
}
