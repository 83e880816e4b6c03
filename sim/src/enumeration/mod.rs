//! Plans the runs of a fault enumeration from a [survey](crate::runtime::survey), independently of the workload.
//!
//! [`disk`] plans single disk faults and pairs of them, and [`holds`] plans delayed messages and threads. `sim enum` and
//! [`Test::fault_pairs`](crate::Test::fault_pairs) execute the plans. [`spread`] fits the faults of an application's
//! test to the length of its program.
//!
//! **Limits:** pairs and holds are pruned by class, and a class ignores the data. Two states in one class can therefore
//! behave differently. Another seed picks other members of each class.

pub mod disk;
pub mod holds;
pub(crate) mod spread;

use crate::fault::{FaultEvent, FaultPlan};
use crate::runtime::config::WorldConfig;
use aidb_engine::base::hash::Map;

/// The faults to inject in one run.
pub type Sequence = Vec<FaultEvent>;

/// Returns `world` with only these faults. Conditions such as latencies and lowered limits still apply.
pub fn with_only(world: &WorldConfig, faults: &[FaultEvent]) -> WorldConfig {
    WorldConfig { plan: FaultPlan::Explicit(faults.to_vec()), also: Vec::new(), ..world.clone() }
}

/// Puts `items` in an order that depends only on `seed`.
pub fn shuffle<T>(items: &mut [T], seed: u64) {
    for at in 1..items.len() {
        items.swap(at, (crate::roll(seed, "enum order", at as u64) % (at as u64 + 1)) as usize);
    }
}

/// Plans the runs for one workload.
pub struct Planner {
    seed: u64,
    /// How many members of each class are run.
    per_class: u64,
    members: Map<u64, u64>,
    /// The number of candidates that were dropped as equivalent to a planned run.
    pub pruned: u64,
}

impl Planner {
    pub fn new(seed: u64, per_class: u64) -> Planner {
        Planner { seed, per_class, members: Map::default(), pruned: 0 }
    }

    /// Counts a candidate, and returns whether its class needs another run.
    fn admit(&mut self, class: u64) -> bool {
        let members = self.members.entry(class).or_default();
        *members += 1;
        let is_needed = *members <= self.per_class;
        self.pruned += u64::from(!is_needed);
        is_needed
    }

    /// Returns `0..len` in a seeded order. Otherwise each class would be represented by its earliest member, which
    /// tends to occur before there is any data to lose.
    fn shuffled(&self, len: usize) -> Vec<usize> {
        let mut order: Vec<usize> = (0..len).collect();
        shuffle(&mut order, self.seed);
        order
    }
}
