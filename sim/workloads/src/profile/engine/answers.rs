//! The runs of the metamorphic test: generates an operation log and sets of options, and records every answer.

use super::op::{Call, Change, HandleKind, WriteWay};
use super::options::EngineOptions;
use super::workload::{EngineWorkload, Settings, Step};
use super::{Shared, State, generate};
use crate::check::history::Ending;
use crate::check::value::VALUE_BYTES_MIN;
use crate::profile::drive;
use crate::profile::table::Combination;
use aidb_sim::base::chooser::Salted;
use aidb_sim::{Violation, WorldConfig};
use std::collections::BTreeSet;

/// The baseline memtable size, large enough to hold all data.
const BASELINE_MEMTABLE_BYTES: usize = 1 << 20;
/// The minimum memtable size for the second keyspace under random options.
const TWIN_BYTES_MIN: usize = 4 << 10;

/// A run's results in order, and the checker violation, if any.
pub(crate) type Answers = (Vec<String>, Option<Violation>);

/// Returns the baseline options, which minimize background work: all data fits in the memtable, and compression and
/// filters are off.
///
/// A second keyspace changes sequence numbers, so `twin` decides whether there is one.
fn baseline(twin: bool) -> EngineOptions {
    EngineOptions {
        memtable_bytes: BASELINE_MEMTABLE_BYTES,
        immutable_memtables_max: 2,
        block_bytes: 4 << 10,
        block_cache_bytes: 1 << 20,
        l0_compaction_files: 64,
        l0_stall_files: 1024,
        level_bytes_base: 256 << 20,
        level_size_multiplier: 10,
        levels_max: 7,
        table_bytes: 64 << 20,
        wal_segment_bytes: 1 << 20,
        manifest_bytes_max: 4 << 20,
        background_threads: 1,
        wal_bytes_max: 1 << 30,
        twin_memtable_bytes: if twin { BASELINE_MEMTABLE_BYTES } else { 0 },
        ..EngineOptions::default()
    }
}

/// Returns random options that have a second keyspace exactly if `baseline` has one, and no compaction filter, whose
/// purpose is to change results.
pub(crate) fn random_options(random: &mut Salted, baseline: &EngineOptions) -> EngineOptions {
    let generated = generate::options(&Combination::random((super::TABLE.rows)(), random.bits()));
    let twin_memtable_bytes = match baseline.twin_memtable_bytes {
        0 => 0,
        _ => generated.twin_memtable_bytes.max(TWIN_BYTES_MIN),
    };
    EngineOptions { twin_memtable_bytes, filter: false, ..generated }
}

/// Builds the operation log for `seed`: the profile's usual workload, but with one client, only clean closes, and only
/// the calls whose answers do not depend on timing.
pub(crate) fn generate_log(seed: u64) -> EngineWorkload {
    let mut log = generate::workload(&super::TABLE.combination(seed), false, |_| {});
    log.options = baseline(seed % 2 == 1);
    log.settings = Settings::default();
    log.has_disk_limit = false;
    log.steps.retain_mut(|step| match step {
        Step::Client { client, op, .. } => {
            *client = 0;
            *op = op.call.clone().into();
            make_repeatable(&mut op.call)
        }
        Step::Reopen(end) => {
            end.close = true;
            end.power_loss = false;
            true
        }
    });
    log
}

/// Returns false if that is impossible.
fn make_repeatable(call: &mut Call) -> bool {
    match call {
        Call::Write { changes, way, .. } => {
            *way = WriteWay::Batch;
            changes.retain(|change| !matches!(change, Change::PutExpiring { .. }));
        }
        // Keep each ingest small enough for one table under any options, because each table consumes a sequence number.
        Call::Ingest { start, end, bytes, .. } => {
            *end = (*end).min(*start + 20);
            *bytes = VALUE_BYTES_MIN;
        }
        Call::Transaction { .. } | Call::Race { .. } | Call::Watch { .. } | Call::FailJobs => return false,
        Call::Look | Call::Hold(HandleKind::ReadOnly, _) | Call::Checkpoint | Call::Backup => return false,
        _ => {}
    }
    true
}

/// Runs `workload` without faults.
pub(crate) fn run_log(seed: u64, planted: &BTreeSet<String>, workload: &EngineWorkload) -> Answers {
    let world = WorldConfig { planted: planted.clone(), ..WorldConfig::calm(seed) };
    let shared = Shared::new(workload);
    shared.with(|state| state.own.answers = Some(Vec::new()));
    let run = drive::run_with(&world, &shared);
    (shared.with(|state| state.own.answers.take()).unwrap_or_default(), run.outcome.violation)
}

/// In a metamorphic run, records the results since the last open, followed by `trailer`.
pub(super) fn note(state: &mut State, trailer: impl FnOnce() -> String) {
    let Some(answers) = &mut state.own.answers else { return };
    let history = &state.history;
    for commit in &history.commits {
        let reported = match commit.ending {
            Ending::Acknowledged { first, last, .. } => format!("got sequence numbers {first} to {last}"),
            Ending::Refused | Ending::Unknown => "failed".into(),
        };
        answers.push(format!("step {} {reported}", commit.step));
    }

    for view in &history.views {
        let at = view.seq.map_or(String::new(), |seq| format!(" at sequence number {seq}"));
        answers.push(format!("step {} read{at}: {}", view.step, sights(view)));
    }
    answers.push(trailer());
}

fn sights(view: &crate::check::history::View) -> String {
    let sight = |sight: &crate::check::history::Sight| {
        let found = sight
            .found
            .iter()
            .map(|(key, stamp)| format!(" {key} = {} of step {} on {:x}", stamp.bytes, stamp.step, stamp.under));
        format!("keys {}..{}:{}", sight.start, sight.end, found.collect::<Vec<_>>().join(","))
    };
    view.sights.iter().map(sight).collect::<Vec<_>>().join("; ")
}
