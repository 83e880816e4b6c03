//! Seeds whose topology and scenario are fixed, while their clients, settings and schedule stay random.
//!
//! One seed in twenty follows operator procedures. Seeds from [`FIRST_AIMED_SEED`] upward are *aimed* at rare rules,
//! and a sweep mixes them in as needed.

use super::backups::HTTP_FLAG;
use super::case::{Action, Flag, MASTER, Op, Step, Topology, Trouble, Workload};
use super::disks::SMALL_ENGINE;
use super::procedures;
use super::production::{self, IN_MEMORY_SETTINGS};
use super::rules::{CLUSTER, PAIR, RARE_RULES, RareRules, SHARDED, SINGLE};
use crate::base::chooser::Salted;
use crate::profile::Profile;
use crate::roll;

/// The modulus and remainder that select the seeds for operator procedures.
const SEEDS_PER_TURN: u64 = 20;
const REMAINDER: u64 = 18;
const FIRST_AIMED_SEED: u64 = 2_000_000_000_000_000;
/// An aimed seed's last two digits are an index into [`RARE_RULES`].
const AIMS_MAX: u64 = 100;

/// The choices that are fixed for a seed.
#[derive(Clone, Copy)]
pub(super) struct Staging {
    pub(super) topology: Topology,
    /// Whether the run has no random faults.
    pub(super) is_gentle: bool,
    /// `None` for operator procedures.
    aim: Option<&'static RareRules>,
}

/// Returns the seed with the given `number` among those that are aimed at `RARE_RULES[index]`.
pub(crate) fn aimed_seed(index: usize, number: u64) -> u64 {
    FIRST_AIMED_SEED + number % (FIRST_AIMED_SEED / AIMS_MAX) * AIMS_MAX + index as u64
}

pub(super) fn is_aimed(seed: u64) -> bool {
    seed / FIRST_AIMED_SEED == 1
}

pub(super) fn of(profile: Profile, seed: u64) -> Option<Staging> {
    let is_aimed = profile == Profile::Node && is_aimed(seed);
    let staging = if is_aimed && let Some(aim) = RARE_RULES.get((seed % AIMS_MAX) as usize) {
        let topology = aim.topologies[roll(seed, "topology", 0) as usize % aim.topologies.len()];
        Staging { topology, is_gentle: true, aim: Some(aim) }
    } else if seed % SEEDS_PER_TURN == REMAINDER {
        let turn = seed / SEEDS_PER_TURN;
        let topology = match profile {
            Profile::Redis => SINGLE,
            Profile::Replica => PAIR,
            _ => [CLUSTER, SINGLE, SHARDED, PAIR][(turn % 4) as usize],
        };
        Staging { topology, is_gentle: turn % 3 != 2, aim: None }
    } else {
        return None;
    };
    (cfg!(target_os = "linux") || !staging.topology.is_cluster()).then_some(staging)
}

impl Staging {
    /// Replaces a generated workload's operator steps with the scenario.
    pub(super) fn apply(self, workload: &mut Workload, random: &mut Salted) {
        let Some(aim) = self.aim else { return procedures::stage(workload, random) };
        workload.steps.retain(|step| matches!(step, Step::Client { op, .. } if !op.action.is_operator_action()));
        workload.flags.retain(|flag| !IN_MEMORY_SETTINGS.contains(&flag.name()));
        workload.flags.extend(aim.flags.iter().copied().map(Flag::for_all));

        for (at, action) in aim.actions.iter().enumerate() {
            match action {
                Action::Trouble(Trouble::Failovers(..)) => {}
                Action::Trouble(trouble) => return production::stage_trouble(workload, *trouble, random),
                Action::Ail(_) => workload.flags.extend(SMALL_ENGINE.into_iter().chain([HTTP_FLAG]).map(Flag::for_all)),
                _ => {}
            }
            production::insert(workload, at, Op { pause_ms: 200 * at as u32, node: MASTER, action: action.clone() });
        }
    }
}
