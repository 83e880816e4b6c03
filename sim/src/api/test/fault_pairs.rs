//! Runs a test's program under enumerated pairs of disk faults. See [`Test::fault_pairs`](super::Test::fault_pairs).

use super::runner::Runner;
use crate::enumeration::disk::FaultPairs;
use crate::enumeration::{Planner, with_only};
use crate::{FaultEvent, Loss, Outcome, WorldConfig};

/// Runs `world` under no fault, each first fault and each pair, until `check` rejects an outcome.
pub(super) fn check_all<E>(
    runner: &dyn Runner,
    world: &WorldConfig,
    check: &mut dyn FnMut(WorldConfig, Outcome) -> Result<(), E>,
) -> Result<(), E> {
    let mut survey = |world, first_fault| {
        let (outcome, surveyed) = runner.survey(&world, first_fault);
        check(world, outcome).map(|()| surveyed.points)
    };
    let points = survey(with_only(world, &[]), None)?;

    let mut planner = Planner::new(world.seed, 1);
    let mut pairs = FaultPairs::default();
    // A restart that writes nothing has no operation at which a second fault could strike.
    let final_loss = FaultEvent::final_power_loss(Loss::ALL);
    pairs.on_leftovers.push(vec![final_loss]);
    for first in planner.first_faults(&points) {
        let points = survey(with_only(world, &[first.event]), Some(first.point))?;
        pairs.on_leftovers.push(vec![first.event, final_loss]);
        planner.pairs(&first, &points, &mut pairs);
    }

    let worlds = pairs.on_leftovers.iter().chain(&pairs.others).map(|pair| with_only(world, pair));
    for (world, outcome) in runner.run_all(Box::new(worlds)) {
        check(world, outcome)?;
    }
    Ok(())
}
