//! A run's configuration ([`WorldConfig`]) and result ([`Outcome`]).
//!
//! Both are plain data. A `.simcase` stores nothing else: the same configuration and the same body give the same
//! outcome, in this process or another.

use crate::ChooserConfig;
use crate::base::trace::TraceEvent;
use crate::fault::{FaultConfig, FaultEvent, FaultPlan};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::ops::Not;

/// The environment variable that selects a single run to replay. Set it to a seed or the path to a saved failure.
pub const REPLAY: &str = "SIM_REPLAY";

/// How the scheduler chooses among runnable fibers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Schedule {
    /// Lets the seed choose between `Calm`, `Random` and `Priority`.
    BySeed,
    /// No preemption: a fiber runs until it blocks, and is followed by the one that has waited longest.
    Calm,
    /// At each switch point (a call where a fiber can be preempted), with a probability of one in `one_in`, the
    /// scheduler switches to a random runnable fiber.
    Random {
        /// The inverse switch probability. With 1, a fiber is picked at every operation.
        one_in: u32,
    },
    /// Gives each fiber a random priority, and always runs the highest. At `changes` points within the first `horizon`
    /// switch points, the running fiber drops to the lowest priority.
    Priority {
        /// The number of priority changes. Finding a bug of depth `d` takes `d - 1` changes.
        changes: u32,
        /// The number of switch points over which the changes are spread.
        horizon: u64,
    },
    /// Like `Calm`, except for these decisions, which come from another run's [`Outcome::switches`].
    Explicit(Vec<Switch>),
}

/// A scheduling decision that deviates from [`Schedule::Calm`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Switch {
    /// The switch point's index within the run.
    pub at: u64,
    /// The fiber to switch to.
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
    /// The scheduling policy.
    pub schedule: Schedule,
    /// The source of fault events.
    pub plan: FaultPlan,
    /// Extra fault events to inject on top of the plan, such as one specific crash.
    pub also: Vec<FaultEvent>,
    /// Fault rates and conditions that last for the whole run.
    pub faults: FaultConfig,
    /// The planted bugs to enable.
    pub planted: BTreeSet<String>,
    /// Whether this is a run of [`test`](crate::test()), which has further pauses and faults for applications.
    #[serde(skip_serializing_if = "Not::not")]
    pub is_application_test: bool,
    /// The bytes from which [`Test::input`](crate::Test::input) builds the run's input.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub input: Option<Vec<u8>>,
    /// Whether [`FaultConfig::buggify`] may lower any of AiDb's internal thresholds, and make disk reads cold.
    #[serde(skip_serializing_if = "Not::not")]
    pub varies_knobs: bool,
    /// Whether a crash abandons its threads instead of unwinding them, which leaks their memory.
    #[serde(skip_serializing_if = "Not::not")]
    pub abandons_threads: bool,
    /// The step limit. A run that exceeds it is reported as a livelock.
    pub steps_max: u64,
    /// Whether to report a violation if a thread fails to exit after the main thread has returned.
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
            is_application_test: false,
            input: None,
            varies_knobs: false,
            abandons_threads: false,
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
    /// One of the associated constants, or a checker's name. The shrinker accepts only candidates that fail with the
    /// same kind.
    pub kind: String,
    /// A human-readable description.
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
    /// The file's path, or one of them if it has hard links.
    pub path: String,
    /// Offset of the corrupted range.
    pub offset: u64,
    /// How many bytes may differ.
    pub bytes: u64,
    /// The kind of corruption: `bit rot`, `misdirected`, `lost write`, `removed` or `shortened`.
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
    /// The number of mutating disk operations, each of which is a possible crash point.
    pub mutating_ios: u64,
    /// The number of disk operations.
    pub disk_ops: u64,
    /// The number of process starts.
    pub incarnations: u64,
    /// The number of crashes.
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
