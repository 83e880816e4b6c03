//! Test cases: the plain data that determines a run, and the `.simcase` file format.
//!
//! A `.simcase` file holds one JSON object. It stores the fault events, operations and scheduling decisions along with
//! the seed, because a seed alone produces a different run as soon as the code consumes random numbers differently.
//!
//! | field | meaning |
//! |---|---|
//! | `format` | 2 |
//! | `commit` | the commit that wrote it, if known |
//! | `profile` | the profile of the workload |
//! | `world` | seed, fault plan and rates, schedule, planted bugs |
//! | `workload` | options and steps, in the form that the profile defines |
//! | `violation` | the violation when the file was written |
//! | `hash` | the event hash of that run; differs after a change of code |
//! | `bites` | the planted bugs under which the case must fail; without them it must pass; empty for a bug that was real |
//!
//! Unknown fields are rejected to catch typos in hand-written cases.

use crate::profile::{Profile, Run, Workload};
use aidb_sim::{Violation, WorldConfig};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The current `.simcase` format version.
pub const FORMAT: u64 = 2;

/// Everything that determines a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Raw")]
pub struct Case {
    /// The format version.
    pub format: u64,
    /// The commit at which the case was recorded.
    pub commit: String,
    /// The profile.
    pub profile: Profile,
    /// The simulation settings: seed, faults, schedule and planted bugs.
    pub world: WorldConfig,
    /// The workload.
    pub workload: Workload,
    /// The violation observed when the case was recorded.
    pub violation: Option<Violation>,
    /// The event hash of the recorded run.
    pub hash: u64,
    /// The planted bugs that must make this case fail when enabled.
    pub bites: Vec<String>,
}

/// A partially parsed case. The workload's format depends on the profile.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Raw {
    format: u64,
    commit: String,
    profile: Profile,
    world: WorldConfig,
    workload: serde_json::Value,
    violation: Option<Violation>,
    hash: u64,
    bites: Vec<String>,
}

impl TryFrom<Raw> for Case {
    type Error = String;

    fn try_from(raw: Raw) -> Result<Case, String> {
        let Raw { format, commit, profile, world, workload, violation, hash, bites } = raw;
        let workload = Workload::read(profile, workload)?;
        Ok(Case { format, commit, profile, world, workload, violation, hash, bites })
    }
}

impl Profile {
    /// Builds the case for `seed`, with the `planted` bugs enabled.
    pub fn case(self, seed: u64, planted: &BTreeSet<String>) -> Case {
        let (world, workload) = self.generate(seed, planted);
        Case::new(self, world, workload)
    }

    /// Builds a case from a fuzzer's input. Any input is valid.
    ///
    /// # Panics
    /// Only the profiles `engine`, `aof` and `replicated` have a fuzz target.
    pub fn fuzzed_case(self, input: &[u8], planted: &BTreeSet<String>) -> Case {
        let (profile, world, workload) = self.decode(input, planted);
        Case::new(profile, world, workload)
    }
}

impl Case {
    /// Builds a case that has not run yet.
    pub fn new(profile: Profile, world: WorldConfig, workload: Workload) -> Case {
        Case { format: FORMAT, commit: commit(), profile, world, workload, violation: None, hash: 0, bites: Vec::new() }
    }

    /// Runs the case.
    ///
    /// # Panics
    /// This system lacks clusters, and the case needs one.
    pub fn run(&self) -> Run {
        self.workload.run(&self.world).0
    }

    /// Returns the case itself for `number` 0, and otherwise the same steps with a different seed and schedule. Every
    /// other variant also shifts the explicit disk faults, because a code change may add or remove operations before
    /// them.
    pub fn variant(&self, number: u64) -> Case {
        let mut case = self.clone();
        let world = &mut case.world;
        let random = |site, count| aidb_sim::roll(number, site, 0) % count;
        world.seed = world.seed.wrapping_add(number);
        if number > 0 && random("schedule", 2) == 0 {
            world.schedule = aidb_sim::Schedule::BySeed;
        }

        if let aidb_sim::FaultPlan::Explicit(events) = &mut world.plan
            && number % 2 == 1
        {
            let first_shifted = random("kept", events.len().max(1) as u64) as usize;
            for event in events.iter_mut().skip(first_shifted) {
                if let aidb_sim::At::Io(at) = &mut event.at {
                    *at = (*at + random("shift", 17)).saturating_sub(8);
                }
            }
        }
        case
    }

    /// Returns the first of `count` [variants](Self::variant) that reproduces the recorded failure with the case's
    /// planted bugs enabled.
    pub fn biting_variant(&self, count: u64) -> Option<Case> {
        let kind = &self.violation.as_ref()?.kind;
        (0..count).map(|number| self.variant(number)).find(|variant| {
            let mut case = variant.clone();
            case.world.planted = self.bites.iter().cloned().collect();
            case.run().outcome.violation.is_some_and(|violation| violation.kind == *kind)
        })
    }

    /// Reads a `.simcase` file.
    ///
    /// # Errors
    /// Fails if the file is unreadable, is not a case, or has a different format version. The message names the file.
    #[expect(clippy::disallowed_methods, reason = "real file I/O, outside the simulated world")]
    pub fn read(path: &Path) -> Result<Case, String> {
        let text = std::fs::read_to_string(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        let invalid = |error| format!("{} is not a .simcase: {error}", path.display());
        let file: serde_json::Value = serde_json::from_str(text.trim_start_matches('\u{feff}')).map_err(invalid)?;
        if let Some(format) = file["format"].as_u64().filter(|format| *format != FORMAT) {
            return Err(format!(
                "{} has format {format}, but this program reads only {FORMAT}; run its seed, {}, again to get a new case",
                path.display(),
                file["world"]["seed"]
            ));
        }
        serde_json::from_value(file).map_err(invalid)
    }

    /// Writes a `.simcase` file and creates its directories.
    ///
    /// # Errors
    /// Fails if the file cannot be written. The message names the file.
    pub fn write(&self, path: &Path) -> Result<(), String> {
        let text = serde_json::to_string_pretty(self).map_err(|error| format!("cannot encode the case: {error}"))?;
        aidb_sim::report::write(path, &(text + "\n"))
    }

    /// Writes the case into `./failures/`, named after its profile, seed and violation; returns the path.
    ///
    /// # Errors
    /// Same as [`write`](Self::write).
    pub fn write_failure(&self) -> Result<PathBuf, String> {
        let kind = self.violation.as_ref().map_or("ok", |violation| violation.kind.as_str());
        let path = PathBuf::from("failures").join(format!("{}-{}-{kind}.simcase", self.profile, self.world.seed));
        self.write(&path)?;
        Ok(path)
    }
}

/// Returns the build-time value of `AIDB_COMMIT`, or an empty string.
fn commit() -> String {
    option_env!("AIDB_COMMIT").unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_choice_survives_a_case_file() {
        for profile in Profile::ALL.iter().filter(|profile| !profile.runs_server()) {
            for seed in 0..20 {
                let case = profile.case(seed, &BTreeSet::new());
                let text = serde_json::to_string(&case).unwrap();
                assert_eq!(serde_json::from_str::<Case>(&text).unwrap(), case, "{profile} {seed}");
            }
        }
    }

    #[test]
    fn a_misspelled_setting_is_an_error() {
        let text = serde_json::to_string(&Profile::Engine.case(0, &BTreeSet::new())).unwrap();
        let error = serde_json::from_str::<Case>(&text.replace("is_dense", "is_dence")).unwrap_err();
        assert!(error.to_string().contains("unknown field `is_dence`"), "{error}");
    }

    #[test]
    fn a_case_in_another_format_names_its_seed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("old.simcase");
        aidb_sim::report::write(&path, r#"{"format": 1, "profile": "engine", "world": {"seed": 23}}"#).unwrap();
        assert!(Case::read(&path).unwrap_err().contains("run its seed, 23, again"));
    }
}
