//! Checks that programs using the profile items added in 0.2.0 keep compiling. `tests/released` cannot check this,
//! because it builds without the profiles.

use aidb_sim::Harm;
use aidb_sim::case::Case;
use aidb_sim::profile::cluster::case::Op;
use aidb_sim::profile::engine::case::EngineOptions;
use aidb_sim::profile::node::case::{Action, Blow, Obstacle, Removal, Stop, Trouble};
use aidb_sim::profile::{Workload, replicated};
use std::collections::BTreeSet;

const _: fn(&Workload) -> bool = Workload::needs_server;
const _: fn(&EngineOptions) -> usize = |options| options.memory_bytes;

// The profile `replicated`.
const _: (u64, &[&str]) = (replicated::FIRST_SEED, replicated::PLANTED);
const _: fn(u64, &BTreeSet<String>) -> Case = replicated::case;
const _: fn(&Op) -> replicated::Action = replicated::Action::of;
const _: [replicated::Action; 12] = {
    use replicated::Action::*;
    [Put, PutExpiring, Delete, Read, Transact, Command, Register, Lock, Watch, Cache, HandOver, Abandon]
};

// The profile `node`.
const _: Action = Action::Pulse;
const _: fn(Obstacle, String) -> Action = Action::Fence;
const _: fn(Stop) -> Action = Action::GoBack;
const _: fn(Trouble) -> Action = Action::Trouble;
const _: fn(String) -> Action = Action::Order;
const _: fn(u32) -> Blow = Blow::Hold;
const _: [Obstacle; 4] = [Obstacle::Locks, Obstacle::Pause, Obstacle::EmptyList, Obstacle::Pipeline];
const _: [Removal; 3] = [Removal::Delete, Removal::Overwrite, Removal::Expire];
const _: fn(u32, Harm, u16) -> Trouble = Trouble::DamagedFile;
const _: fn(u8, u8, Removal) -> Trouble = Trouble::Turnover;
const _: [fn(bool) -> Trouble; 5] =
    [Trouble::ReadErrors, Trouble::GarbledReads, Trouble::Rot, Trouble::TwoDamaged, Trouble::FormerRelease];
const _: [Trouble; 8] = {
    use Trouble::*;
    [HangingReads, Import, ScaleDown, RestoredMaster, LostVolume, Unreadable, FullDisks, HangingSyncs]
};
