//! The input of a run ([`WorldConfig`]) and its result ([`Outcome`]).
//!
//! Both are plain data. A `.simcase` stores nothing else: the same configuration and the same body give the same
//! outcome, in this process or another.

use crate::ChooserConfig;
use crate::base::trace::TraceEvent;
use crate::fault::{FaultConfig, FaultEvent, FaultPlan};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;

/// The environment variable that replays one failure: a seed, or the file that a failure has written.
pub const REPLAY: &str = "SIM_REPLAY";

/// How the scheduler chooses among runnable fibers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Schedule {
    /// One of the others, chosen by the seed.
    BySeed,
    /// A fiber runs until it blocks; then the one that has waited longest runs.
    Calm,
    /// At each switch point, with a probability of one in `one_in`, the scheduler switches to a random runnable fiber.
    Random {
        /// 1 switches at every operation.
        one_in: u32,
    },
    /// Each fiber has a random priority, and the highest runs. At `changes` points within the first `horizon` switch
    /// points, the running fiber drops to the lowest priority.
    Priority {
        /// The number of changes: the depth of the bugs to find, less one.
        changes: u32,
        /// The number of switch points over which the changes are spread.
        horizon: u64,
    },
    /// Calm, except for these decisions, taken from [`Outcome::switches`] of another run.
    Explicit(Vec<Switch>),
}

/// A decision of the scheduler that differs from [`Schedule::Calm`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Switch {
    /// The switch point, counted over the run.
    pub at: u64,
    /// The fiber that runs from there.
    pub to: u32,
}

/// Everything that determines a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WorldConfig {
    /// Determines every choice that no other field determines.
    pub seed: u64,
    /// The source of random choices for the scheduler, clock, random number generator and workload.
    pub chooser: ChooserConfig,
    /// The schedule.
    pub schedule: Schedule,
    /// The source of fault events.
    pub plan: FaultPlan,
    /// More fault events in addition to the plan, such as one requested crash.
    pub also: Vec<FaultEvent>,
    /// Fault rates and conditions that last for the whole run.
    pub faults: FaultConfig,
    /// The planted bugs that are switched on.
    pub planted: BTreeSet<String>,
    /// A run with more steps counts as a livelock.
    pub steps_max: u64,
    /// Whether a thread is a violation if it outlives the main thread and does not end on its own.
    pub leak_check: bool,
    /// Keep every event in [`Outcome::trace`]. Does not change the hash.
    pub record_trace: bool,
    /// Keep the scheduler's decisions in [`Outcome::switches`]. Does not change the hash.
    pub record_switches: bool,
}

impl Default for WorldConfig {
    fn default() -> WorldConfig {
        WorldConfig {
            seed: 0,
            chooser: ChooserConfig::Seeded,
            schedule: Schedule::BySeed,
            plan: FaultPlan::Seeded,
            also: Vec::new(),
            faults: FaultConfig::default(),
            planted: BTreeSet::new(),
            steps_max: 20_000_000,
            leak_check: true,
            record_trace: false,
            record_switches: false,
        }
    }
}

impl WorldConfig {
    /// Creates a fault-free configuration. `seed` still determines the schedule.
    pub fn calm(seed: u64) -> WorldConfig {
        WorldConfig { seed, ..WorldConfig::default() }
    }

    /// Creates a configuration with the faults that [`FaultConfig::swarm`] selects for `seed`.
    pub fn swarm(seed: u64) -> WorldConfig {
        WorldConfig { seed, faults: FaultConfig::swarm(seed), ..WorldConfig::default() }
    }
}

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Violation {
    /// The kind: one of the constants here, or the name of a checker. Shrinking keeps a step only if the kind recurs.
    pub kind: String,
    /// The description.
    pub message: String,
}

impl Violation {
    /// A thread panicked, for example on a failed assertion.
    pub const PANIC: &'static str = "panic";
    /// No fiber can run and no timer is set.
    pub const DEADLOCK: &'static str = "deadlock";
    /// The run exceeded [`WorldConfig::steps_max`].
    pub const LIVELOCK: &'static str = "livelock";
    /// A thread outlived the main one.
    pub const LEAK: &'static str = "leak";
    /// The test body panicked outside any simulated thread.
    pub const BODY: &'static str = "body";
    /// A destructor waited for something while its process was being killed.
    pub const DROP_BLOCKS: &'static str = "drop-blocks";
    /// The run hung in real time, because a thread is spinning or waiting for something outside the simulation.
    pub const HANGS: &'static str = "hangs";
    /// The run aborted the host process, for example with a double panic.
    pub const DIES: &'static str = "dies";
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind, self.message)
    }
}

/// A byte range corrupted at rest. Readers must detect the corruption.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Damage {
    /// One path of the file.
    pub path: String,
    /// Offset of the corrupted range.
    pub offset: u64,
    /// How many bytes may differ.
    pub bytes: u64,
    /// The kind: `bit rot`, `misdirected`, `lost write`.
    pub what: String,
}

/// The result of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Outcome {
    /// The rolling hash over every event.
    pub hash: u64,
    /// The hash of the final state: the disk, and the values that the body passed to [`crate::Harness::mix_state`].
    pub state_hash: u64,
    /// The number of events.
    pub events: u64,
    /// The number of switch points.
    pub steps: u64,
    /// The simulated time, in nanoseconds.
    pub sim_ns: u64,
    /// The number of mutating disk operations: the range of `k` for crashes at each of them.
    pub mutating_ios: u64,
    /// The number of disk operations.
    pub disk_ops: u64,
    /// How often the process was started.
    pub incarnations: u64,
    /// How often it crashed.
    pub crashes: u64,
    /// The first violation, if any.
    pub violation: Option<Violation>,
    /// The coverage points that were reached.
    pub marks: BTreeSet<String>,
    /// The faults that had an effect, in order.
    pub fired: Vec<FaultEvent>,
    /// The byte ranges that were corrupted at rest.
    pub damage: Vec<Damage>,
    /// The scheduler's decisions, if recorded.
    pub switches: Vec<Switch>,
    /// Every random choice, if recorded (`ChooserConfig::Exhaustive`).
    pub draws: Vec<crate::Draw>,
    /// Every event, if recorded.
    pub trace: Vec<TraceEvent>,
}
