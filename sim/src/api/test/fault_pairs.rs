//! Runs a test's program under enumerated pairs of disk faults. See [`Test::fault_pairs`](super::Test::fault_pairs).

use crate::WorldConfig;
use crate::enumeration::disk::FaultPairs;
use crate::enumeration::{Planner, with_only};
use crate::runtime::survey::DiskSurvey;

/// Calls `check` with `world` under no fault, each first fault and each pair, until it fails.
pub(super) fn check_all<E>(world: &WorldConfig, check: &mut dyn FnMut(WorldConfig) -> Result<(), E>) -> Result<(), E> {
    let (result, points) = DiskSurvey::record(None, || check(with_only(world, &[])));
    result?;

    let mut planner = Planner::new(world.seed, 1);
    let mut pairs = FaultPairs::default();
    for first in planner.first_faults(&points) {
        let (result, points) = DiskSurvey::record(Some(first.point), || check(with_only(world, &[first.event])));
        result?;
        planner.pairs(&first, &points, &mut pairs);
    }

    for pair in pairs.on_leftovers.iter().chain(&pairs.others) {
        check(with_only(world, pair))?;
    }
    Ok(())
}
