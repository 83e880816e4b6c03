//! Profile `redis`: the commands of the Redis-compatible server by several clients, under crashes and disk faults.
//!
//! Clients execute batches of commands on a few keys of every type; some watch keys first. A model judges every reply, in the order in
//! which the batches held their locks, and the content after a crash ([`check::redis`](crate::check::redis)). The model shares no code with
//! the product. `Databases::check` compares counters, expiry times and elements after every opening.
//!
//! | file | holds |
//! |---|---|
//! | `case.rs` | the workload as plain data |
//! | `generate.rs` | from a seed to a workload |
//! | `commands.rs`, `habits.rs` | its random commands, and those of clients with a habit |
//! | `opened.rs` | the open databases |
//! | `files.rs` | the files of databases in memory |
//! | `process.rs` | one incarnation |
//! | `client.rs`, `waiting.rs` | one client, and how it blocks |
//!
//! **Limits:** data at rest is never damaged, because profile `engine` tests that. The commands' clock never decreases. There are no
//! scripts, because it is unproven that a killed fiber can unwind through Lua. A log of commands has no checksums, so its disk keeps a
//! prefix of the appended bytes, and never leaves a gap.

pub mod case;
mod client;
mod commands;
mod files;
mod generate;
mod habits;
mod opened;
mod process;
mod waiting;

use super::focus::{focus, world};
use super::{Run, Workload, drive, shared as common};
use crate::case::Case;
use crate::check::evidence::Time;
use crate::check::redis::history::{History, Keeps};
use crate::check::redis::model::Model;
use crate::{Harness, Rate, SimEnv, Violation};
use aidb::ErrorKind;
use aidb::command::registry::Registry;
use aidb::command::{self, CommandFn as Function};
use case::{Op, Step, Storage};
use std::collections::BTreeSet;
use std::sync::LazyLock;

/// The plan and the state of a run.
type Shared = common::Shared<Subject>;
/// The mutable state of a run.
type State = common::State<Subject>;
/// Every command by name.
static COMMANDS: LazyLock<Registry<Function>> = LazyLock::new(|| Registry::new(command::COMMANDS));

/// The initial time of the commands' clock, in milliseconds since 1970.
const BEGINNING_MS: u64 = 1_000_000;

/// The mutable state of this profile's runs only.
struct Own {
    /// The time of the commands' clock.
    now_ms: u64,
    /// When a call of this opening first reported that writes are refused.
    poisoned: Option<Time>,
}

/// Builds the case of `seed`.
pub fn case(seed: u64, planted: &BTreeSet<String>) -> Case {
    let mut world = world(seed, planted);
    let mut workload = generate::workload(seed, 60);
    focus(seed, &mut world, &mut workload);
    world.faults = world.faults.without_damage_at_rest();
    world.faults.grows_in_order = matches!(workload.storage, Storage::Log { .. });
    if workload.steps.iter().any(|step| matches!(step, Step::Client { op: Op::Wait { .. }, .. })) {
        // A blocked command that cannot be read for a moment keeps waiting, which looks like a missed wake-up.
        world.faults.read_error = Rate::default();
    }
    Case::new(world, Workload::Redis(workload))
}

/// Runs a case.
pub fn run(case: &Case) -> Run {
    let Workload::Redis(workload) = &case.workload else { panic!("a case of profile {}", case.profile) };
    drive::run::<Subject>(&case.world, workload)
}

/// The databases and their commands.
enum Subject {}

impl common::Subject for Subject {
    type Workload = case::Workload;
    type History = History;
    type Fixed = ();
    type Own = Own;

    const NAME: &'static str = "database";
    const OPENINGS_MAX: u32 = 4;

    fn begin(workload: &case::Workload) -> ((), History, Own) {
        let keeps = match workload.storage {
            Storage::Engine => Keeps::Positions,
            Storage::Log { snapshot: true } => Keeps::Log,
            Storage::Log { snapshot: false } => Keeps::Commands,
            Storage::Snapshots => Keeps::Snapshots,
        };
        let history = History::new(keeps, Model::from_iter((0..case::DATABASES).map(|_| Default::default())));
        ((), history, Own { now_ms: BEGINNING_MS, poisoned: None })
    }

    fn tick(history: &mut History) -> Time {
        history.tick()
    }

    fn complained(state: &mut State, error: &aidb::Error) {
        if *error.kind() == ErrorKind::Poisoned && state.own.poisoned.is_none() {
            state.own.poisoned = Some(state.history.tick());
        }
    }

    fn serve_once(env: &SimEnv, shared: &Shared) -> bool {
        process::serve_once(env, shared)
    }

    fn same_process(state: &State) -> bool {
        state.history.batches.len().is_multiple_of(2)
    }

    fn finish(env: &SimEnv, shared: &Shared) {
        process::finish(env, shared);
    }

    fn survived(_: &mut State, _: &Harness) -> Option<Violation> {
        None
    }

    fn state_hash(state: &State) -> u64 {
        state
            .history
            .base
            .iter()
            .flat_map(|db| &db.keys)
            .fold(0, |hash, (key, entry)| aidb::base::hash::hash64(format!("{key:?} {entry:?}").as_bytes(), hash))
    }
}
