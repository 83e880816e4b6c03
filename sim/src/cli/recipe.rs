//! Recipes: one-line descriptions of mutated cases, such as `engine 7 option=12 world=3 fault=140`.
//!
//! A recipe consists of a profile, a seed and any number of [`Edit`]s. The edits stay within what the checkers assume,
//! because they only change the generator's random numbers, remove steps as the shrinker does, or add restarts and
//! faults of a kind that the case already allows.

use super::sweep::ProfileSeeds;
use crate::base::chooser::Salted;
use crate::base::redraw::{Drawn, intercept};
use crate::case::Case;
use crate::profile::steps::{Step, Work};
use crate::profile::{Profile, Workload};
use crate::{At, Fault, FaultConfig, FaultEvent, FaultPlan, Rate, Schedule, fault::Faults, roll};
use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

/// A change to a case. Its number seeds the details, except where noted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Edit {
    /// Redraws a few of the numbers that select options, fault rates and operation weights.
    Option,
    /// Redraws consecutive numbers, which splices new steps into the workload.
    Splice,
    /// Removes consecutive steps.
    Drop,
    /// Repeats one of the workload's restarts elsewhere.
    Reopen,
    /// Changes the world seed, and with it every seeded fault and thread switch.
    World,
    /// Changes the scheduling policy, and keeps the faults.
    Schedule,
    /// Adds a fault at the mutating disk operation with this number.
    Fault,
    /// Delays a thread at the switch point with this number.
    Delay,
}

const EDITS: [(&str, Edit); 8] = [
    ("option", Edit::Option),
    ("splice", Edit::Splice),
    ("drop", Edit::Drop),
    ("reopen", Edit::Reopen),
    ("world", Edit::World),
    ("schedule", Edit::Schedule),
    ("fault", Edit::Fault),
    ("delay", Edit::Delay),
];

pub(super) struct Recipe {
    profile: Profile,
    seed: u64,
    edits: Vec<(Edit, u64)>,
}

impl FromStr for Recipe {
    type Err = String;

    fn from_str(text: &str) -> Result<Recipe, String> {
        let malformed = || format!("'{text}' is not a profile and a seed, such as 'engine 7'");
        let mut words = text.split_whitespace();
        let name = words.next().ok_or_else(malformed)?;
        let seed: u64 = words.next().and_then(|seed| seed.parse().ok()).ok_or_else(malformed)?;
        let (profile, seeds) = name.parse::<ProfileSeeds>()?.resolve(&(seed..seed));
        if !profile.can_run() {
            return Err(format!("profile {profile} needs the program sim-node"));
        }

        let mut edits = Vec::new();
        for word in words {
            edits.push(parse_edit(word).ok_or_else(|| {
                let names = EDITS.map(|(name, _)| name).join(", ");
                format!("'{word}' is not an edit; write NAME=NUMBER, with one of these names: {names}")
            })?);
        }
        Ok(Recipe { profile, seed: seeds.start, edits })
    }
}

fn parse_edit(word: &str) -> Option<(Edit, u64)> {
    let (name, number) = word.split_once('=')?;
    let (_, edit) = EDITS.iter().find(|(known, _)| *known == name)?;
    Some((*edit, number.parse().ok()?))
}

impl Recipe {
    /// Builds the case, with the bugs that are named in `planted` enabled.
    pub(super) fn checked_case(&self, planted: &[String]) -> Result<Case, String> {
        Ok(self.case(&super::planted(planted, &self.profile.planted_bugs())?))
    }

    fn case(&self, planted: &BTreeSet<String>) -> Case {
        let mut case = self.generate(planted);
        for (position, &(edit, number)) in (0..).zip(&self.edits) {
            let mut random = Salted::new(number);
            // A fault's details do not depend on its number, so that changing the number only moves it.
            let mut details = Salted::new(roll(self.seed, "added fault", position));
            let world = &mut case.world;

            match edit {
                Edit::Option | Edit::Splice => {}
                Edit::Drop | Edit::Reopen => edit_workload(&mut case.workload, edit, &mut random),
                Edit::World => world.seed = self.seed.wrapping_add(number),
                Edit::Schedule => world.schedule = Schedule::Random { one_in: length(&mut random, 256) as u32 },
                Edit::Fault => {
                    let faults = allowed_disk_faults(&world.faults, &mut details);
                    if !faults.is_empty() {
                        world.also.push(FaultEvent { at: At::Io(number), fault: details.pick(&faults) });
                    }
                }
                Edit::Delay if world.faults.behind == Rate(0) => {}
                Edit::Delay => {
                    let ns = details.below(world.faults.behind_ns_max.max(1));
                    world.also.push(FaultEvent { at: At::Point(number), fault: Fault::Behind { ns } });
                }
            }
        }
        case
    }

    /// Runs the profile's generator with the edits that redraw its numbers.
    fn generate(&self, planted: &BTreeSet<String>) -> Case {
        let generate = || self.profile.case(self.seed, planted);
        if !self.edits.iter().any(|(edit, _)| matches!(edit, Edit::Option | Edit::Splice)) {
            return generate();
        }

        let (_, drawn) = intercept(BTreeMap::new(), generate);
        let weights = option_weights(&drawn);
        let mut replacements = BTreeMap::new();
        for &(edit, number) in &self.edits {
            let mut random = Salted::new(number);
            if edit == Edit::Option {
                for _ in 0..length(&mut random, 8) {
                    replacements.insert(drawn[random.weighted(&weights)].bits, random.bits());
                }
            } else if edit == Edit::Splice {
                let start = random.below(drawn.len() as u64) as usize;
                for draw in drawn[start..].iter().take(4 * length(&mut random, 64)) {
                    replacements.insert(draw.bits, random.bits());
                }
            }
        }
        intercept(replacements, generate).0
    }
}

/// Estimates how likely each number is to select an option. Generators draw those before or after the steps.
fn option_weights(drawn: &[Drawn]) -> Vec<u64> {
    let weight = |(draw, remaining): (&Drawn, u64)| 1 + 1_000_000 / (32 + draw.index.min(remaining));
    drawn.iter().zip((0..drawn.len() as u64).rev()).map(weight).collect()
}

/// Returns a number in `1..=max`, favoring small ones.
fn length(random: &mut Salted, max: usize) -> usize {
    let limit = max >> random.below(u64::from(max.ilog2()) + 1);
    1 + random.below(limit as u64) as usize
}

/// Returns one fault of each kind that `config` could inject at a mutating disk operation.
pub(super) fn allowed_disk_faults(config: &FaultConfig, random: &mut Salted) -> Vec<Fault> {
    let salt = random.bits();
    let crash = Fault::Crash {
        power: random.below(100) < u64::from(config.crash_power_percent),
        after: random.one_in(2),
        loss: Faults::new(0, config, &FaultPlan::Seeded, &[], 0).loss(salt),
    };
    let kinds = [
        (if config.crashes_max == 0 { Rate(0) } else { config.crash }, crash),
        (config.sync_fail, Fault::SyncFail { no_space: random.one_in(4), salt }),
        (config.write_fail, Fault::WriteFail { salt }),
        (config.no_space, Fault::NoSpace { ios: 1 + random.below(config.no_space_ios_max.max(1)), salt }),
    ];
    kinds.into_iter().filter(|(rate, _)| *rate != Rate(0)).map(|(_, fault)| fault).collect()
}

fn edit_workload(workload: &mut Workload, edit: Edit, random: &mut Salted) {
    match workload {
        Workload::Engine(workload) => edit_steps(workload, edit, random),
        Workload::Aof(workload) => edit_steps(workload, edit, random),
        Workload::Txn(workload) => edit_steps(workload, edit, random),
        Workload::Cluster(workload) => edit_steps(workload, edit, random),
        Workload::Node(workload) => edit_steps(workload, edit, random),
        Workload::Redis(_) | Workload::Replica(_) => unreachable!("no seed generates the 0.1.0 formats"),
    }
}

/// Applies [`Edit::Drop`] or [`Edit::Reopen`]. The latter drops steps too if there is no restart to repeat.
fn edit_steps(workload: &mut impl Work, edit: Edit, random: &mut Salted) {
    let steps = workload.steps_mut();
    let reopens: Vec<usize> = (0..steps.len()).filter(|at| matches!(steps[*at], Step::Reopen(_))).collect();

    if edit == Edit::Reopen && !reopens.is_empty() {
        let reopen = steps[random.pick(&reopens)].clone();
        steps.insert(random.below(steps.len() as u64 + 1) as usize, reopen);
    } else if steps.len() > 1 {
        let count = length(random, steps.len() / 2);
        let start = random.below((steps.len() - count + 1) as u64) as usize;
        steps.drain(start..start + count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn case(recipe: &str) -> Case {
        recipe.parse::<Recipe>().unwrap().case(&BTreeSet::new())
    }

    #[test]
    fn every_edit_changes_cases_reproducibly() {
        for (name, _) in EDITS {
            let edited = |seed| case(&format!("txn {seed} {name}=5"));
            let seed = (0..100).find(|seed| edited(*seed) != Profile::Txn.case(*seed, &BTreeSet::new())).expect(name);
            assert_eq!(edited(seed), edited(seed), "{name}");
        }
        assert_eq!(case("txn 3"), Profile::Txn.case(3, &BTreeSet::new()));
    }

    #[test]
    fn only_enabled_faults_are_added() {
        let mut random = Salted::new(1);
        assert_eq!(allowed_disk_faults(&FaultConfig::default(), &mut random), []);

        let config = FaultConfig { crash: Rate(1), crashes_max: 1, ..FaultConfig::default() };
        for _ in 0..20 {
            assert!(matches!(allowed_disk_faults(&config, &mut random)[..], [Fault::Crash { power: false, .. }]));
        }
    }
}
