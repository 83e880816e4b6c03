//! Conditions that are common in production but that a mix of short steps and isolated faults almost never reaches.
//!
//! A tenth of the seeds cover them, cycling through the topologies and their scenarios. Three quarters of these runs
//! have no other faults, so that the timing checks apply.
//!
//! | state | [`Trouble`] | checked in |
//! |---|---|---|
//! | never idle | `Turnover`; any other one in a third of the runs | `bounds.rs` |
//! | one fault at all nodes at once | `ReadErrors`, `Unreadable`, `Rot`, `Import`, `HangingSyncs`, `FullDisks`, `TwoDamaged` | `fault_scenarios.rs` |
//! | a transient fault | `ReadErrors`, `Unreadable`, `GarbledReads`, `HangingSyncs`, `FullDisks` | `fault_scenarios.rs` |
//! | reads hang while syncs work | `HangingReads` | `fault_scenarios.rs` |
//! | an older release returns or joins | `FormerRelease` | `releases.rs` |
//! | a master restores a backup beside a newer replica | `RestoredMaster`, `LostVolume` | `restores.rs` |

use super::backups::{HTTP_FLAG, RESTORE_FLAG, TARGET_FLAG};
use super::bounds::BUDGET_FLAG;
use super::case::{Action, Flag, MASTER, Op, Removal, Step, Topology, Trouble, Workload};
use super::disks::{self, SMALL_ENGINE};
use crate::profile::steps::StepId;
use aidb_sim::base::chooser::Salted;

/// The modulus and remainder that select the production-scenario seeds.
const SEEDS_PER_TURN: u64 = 10;
const REMAINDER: u64 = 4;
/// Churn sizes in pages, which exceed the garbage allowance and the minimum memory budget respectively.
const BEYOND_GARBAGE: u8 = 100;
const BEYOND_BUDGET: u8 = 150;
const REMOVALS: [Removal; 4] = [Removal::Delete, Removal::Delete, Removal::Overwrite, Removal::Expire];
/// The settings that configure an in-memory server.
const IN_MEMORY_SETTINGS: [&str; 6] = ["engine", "maxdisk", "appendonly", "save", "maxmemory", "maxmemory-policy"];

/// The kinds of [`Trouble`].
#[derive(Clone, Copy)]
enum TroubleKind {
    /// Churn of single-entry strings, of chunked strings, and of more data than the memory budget.
    ShortStrings,
    LongStrings,
    FullCaches,
    ReadErrors,
    ReadErrorsAtStart,
    Unreadable,
    GarbledReads,
    HangingReads,
    HangingSyncs,
    FullDisks,
    DamagedFile,
    LostVolume,
    RestoredMaster,
    Rot,
    TwoDamaged,
    Import,
    FormerRelease,
    ScaleDown,
}

/// Lists the scenarios for a topology. Repeated entries are picked more often.
fn kinds(topology: Topology) -> &'static [TroubleKind] {
    use TroubleKind::{
        DamagedFile, FormerRelease, FullCaches, FullDisks, GarbledReads, HangingReads, HangingSyncs, Import,
        LongStrings, LostVolume, ReadErrors, ReadErrorsAtStart, RestoredMaster, Rot, ScaleDown, ShortStrings,
        TwoDamaged, Unreadable,
    };
    match topology {
        Topology::Single => &[
            ShortStrings,
            LostVolume,
            DamagedFile,
            FullCaches,
            Unreadable,
            ReadErrors,
            DamagedFile,
            HangingReads,
            GarbledReads,
            FullDisks,
            ReadErrorsAtStart,
        ],
        Topology::Replicas(_) => &[
            RestoredMaster,
            DamagedFile,
            LostVolume,
            LongStrings,
            ReadErrorsAtStart,
            DamagedFile,
            Unreadable,
            GarbledReads,
            HangingSyncs,
            FullDisks,
            ReadErrors,
        ],
        Topology::Cluster { nodes: 3, .. } => &[
            ReadErrorsAtStart,
            Import,
            FormerRelease,
            HangingReads,
            TwoDamaged,
            Rot,
            ShortStrings,
            DamagedFile,
            Unreadable,
            GarbledReads,
            HangingSyncs,
            FullDisks,
            ReadErrors,
        ],
        Topology::Cluster { .. } => {
            &[ScaleDown, ScaleDown, Import, ReadErrors, ReadErrorsAtStart, GarbledReads, DamagedFile]
        }
    }
}

/// Returns a seed's index among the production-scenario seeds, if it is one.
pub(super) fn turn_of(seed: u64) -> Option<u64> {
    (seed % SEEDS_PER_TURN == REMAINDER).then_some(seed / SEEDS_PER_TURN)
}

/// Returns whether a production-scenario cluster has more than three nodes.
pub(super) fn has_spare_nodes(seed: u64) -> bool {
    aidb_sim::roll(seed, "spare nodes", 0).is_multiple_of(4)
}

/// Picks a fault scenario for a topology.
pub(super) fn generate(topology: Topology, random: &mut Salted) -> Trouble {
    let kind = random.pick(kinds(topology));
    generate_for(kind, random)
}

fn generate_for(kind: TroubleKind, random: &mut Salted) -> Trouble {
    match kind {
        TroubleKind::ShortStrings => Trouble::Turnover(BEYOND_GARBAGE, 4, random.pick(&REMOVALS)),
        TroubleKind::LongStrings => Trouble::Turnover(BEYOND_GARBAGE, 1, random.pick(&REMOVALS)),
        TroubleKind::FullCaches => Trouble::Turnover(BEYOND_BUDGET, 4, random.pick(&REMOVALS)),
        TroubleKind::ReadErrors => Trouble::ReadErrors(false),
        TroubleKind::ReadErrorsAtStart => Trouble::ReadErrors(true),
        TroubleKind::Unreadable => Trouble::Unreadable,
        TroubleKind::GarbledReads => Trouble::GarbledReads(random.one_in(2)),
        TroubleKind::HangingReads => Trouble::HangingReads,
        TroubleKind::HangingSyncs => Trouble::HangingSyncs,
        TroubleKind::FullDisks => Trouble::FullDisks,
        TroubleKind::DamagedFile => disks::generate_damaged_file(random),
        TroubleKind::LostVolume => Trouble::LostVolume,
        TroubleKind::RestoredMaster => Trouble::RestoredMaster,
        TroubleKind::Rot => Trouble::Rot(random.one_in(2)),
        TroubleKind::TwoDamaged => Trouble::TwoDamaged(random.one_in(2)),
        TroubleKind::Import => Trouble::Import,
        TroubleKind::FormerRelease => Trouble::FormerRelease(random.one_in(3)),
        TroubleKind::ScaleDown => Trouble::ScaleDown,
    }
}

/// Replaces the operator steps with the scenario for this `turn`.
pub(super) fn stage(workload: &mut Workload, turn: u64, random: &mut Salted) {
    let kinds = kinds(workload.topology);
    let trouble = generate_for(kinds[turn as usize % kinds.len()], random);
    if trouble == Trouble::ScaleDown {
        workload.flags.extend(["cluster-copies 3", "cluster-replace-after 1000"].map(Flag::for_all));
    }
    workload.flags.extend(SMALL_ENGINE.map(Flag::for_all));
    workload.flags.push(Flag::for_all(HTTP_FLAG));
    add_flags(workload, trouble, random);

    workload.steps.retain(|step| !matches!(step, Step::Client { op, .. } if op.action.is_operator_action()));
    let node = if trouble == Trouble::HangingReads { MASTER } else { random.pick(&[MASTER, 2, 3]) };
    let at = random.below(workload.steps.len() as u64) as usize;
    insert(workload, at, Op { pause_ms: 0, node, action: Action::Trouble(trouble) });

    if matches!(trouble, Trouble::Turnover(..)) || random.one_in(3) {
        add_pulse(workload);
    }
}

/// Adds the server settings that a scenario requires.
pub(super) fn add_flags(workload: &mut Workload, trouble: Trouble, random: &mut Salted) {
    let needs_tables = match trouble {
        Trouble::ReadErrors(_) | Trouble::GarbledReads(_) | Trouble::HangingReads => true,
        Trouble::Turnover(pages, ..) => pages == BEYOND_BUDGET || !random.one_in(4),
        _ => false,
    };
    if matches!(trouble, Trouble::Turnover(..)) {
        // Sending megabytes in short socket writes would take minutes.
        workload.segment_bytes_max = None;
        // As in production, small writes must not fill a memtable while space is waiting to be reclaimed.
        workload.flags.push(Flag::for_all("memtable-bytes 262144"));
    }
    if needs_tables {
        workload.flags.retain(|flag| !IN_MEMORY_SETTINGS.contains(&flag.name()));
    }

    match trouble {
        Trouble::Turnover(BEYOND_BUDGET, ..) => {
            // Only the budget limits the cache.
            workload.flags.retain(|flag| flag.name() != "block-cache-bytes");
            workload.flags.push(Flag::for_all(BUDGET_FLAG));
        }
        // Force log truncation, or the two corrupted nodes could recover from their own logs.
        Trouble::TwoDamaged(_) => workload.flags.push(Flag::for_all("cluster-log-bytes 1048576")),
        Trouble::LostVolume => workload.flags.extend([TARGET_FLAG, RESTORE_FLAG].map(Flag::for_all)),
        _ => {}
    }
}

/// Adds a background writer, so that the servers are never idle.
pub(super) fn add_pulse(workload: &mut Workload) {
    insert(workload, 0, Op { pause_ms: 0, node: MASTER, action: Action::Pulse });
}

/// Inserts a step that runs on a new client.
pub(super) fn insert(workload: &mut Workload, at: usize, op: Op) {
    let mut last_id: StepId = 0;
    let mut last_client = 0;
    for step in &workload.steps {
        if let Step::Client { id, client, .. } = step {
            last_id = last_id.max(*id);
            last_client = last_client.max(*client);
        }
    }
    workload.steps.insert(at, Step::Client { id: last_id + 1, client: last_client + 1, op });
}
