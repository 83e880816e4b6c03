//! `sim combinations`: reports which combinations of features, options and faults a range of seeds lacks.

use super::Seeds;
use crate::profile::Profile;
use crate::profile::table::BLOCK_SEEDS;
use crate::profile::table::report::Occurrences;
use clap::Args;
use std::collections::BTreeSet;

/// List the pairs and triples of features, options and faults that no seed in a range generates
///
/// Runs no simulation. Fails if a pair is missing.
#[derive(Args)]
pub(super) struct Command {
    /// The workload: engine, txn, aof or node
    #[arg(long, default_value = "engine")]
    profile: Profile,
    /// The seeds to generate [default: the first block, which contains every pair]
    #[arg(long)]
    seeds: Option<Seeds>,
    /// Skip the triples
    #[arg(long)]
    pairs: bool,
    /// How many missing combinations of each size to list
    #[arg(long, default_value_t = 20)]
    list: u64,
}

impl Command {
    pub(super) fn run(self) -> Result<bool, String> {
        let seeds = self.seeds.clone().map_or(0..BLOCK_SEEDS, |seeds| seeds.0);
        let table = self
            .profile
            .table()
            .ok_or_else(|| format!("profile {} has no table of its own; use engine, txn, aof or node", self.profile))?;
        let occurrences = Occurrences::of(&table, seeds, |seed| {
            let mut case = self.profile.case(seed, &BTreeSet::new());
            case.workload.remove(0..case.workload.steps());
            serde_json::to_value(case).expect("a case can be serialized")
        });

        let has_all_pairs = self.report(&occurrences, 2, "pairs");
        if !self.pairs {
            self.report(&occurrences, 3, "triples");
        }
        Ok(has_all_pairs)
    }

    /// Returns whether every combination of `size` values occurred.
    fn report(&self, occurrences: &Occurrences, size: usize, name: &str) -> bool {
        let mut total = 0u64;
        let mut missing = 0;
        occurrences.visit(size, &mut |labels, has_occurred| {
            total += 1;
            missing += u64::from(!has_occurred);
            if !has_occurred && missing <= self.list {
                println!("missing: {}", labels.join(" "));
            }
        });
        println!("{} of {total} {name} occur", total - missing);
        missing == 0
    }
}
