//! Decides which case runs next.
//!
//! Stored cases are replayed first. After that, the profiles get equal CPU time, and each splits its share evenly
//! between fresh seeds and mutations.

use super::corpus::Corpus;
use crate::recipe;
use fastrand::Rng;
use std::collections::VecDeque;
use std::time::Duration;

/// Fresh seeds start below this, clear of the ranges that select a part of a profile.
const FIRST_SEED_MAX: u64 = 1_000_000_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    Stored,
    Fresh,
    /// A mutation of the corpus entry at this index.
    Mutation(usize),
}

#[derive(Default)]
pub struct Effort {
    pub runs: u64,
    pub kept: u64,
    pub cost: Duration,
}

#[derive(Default)]
pub struct ProfileShare {
    pub name: String,
    next_seed: u64,
    pub fresh: Effort,
    pub mutated: Effort,
}

pub struct Scheduler {
    pub corpus: Corpus,
    pub profiles: Vec<ProfileShare>,
    pub stored: VecDeque<String>,
    random: Rng,
}

impl Scheduler {
    pub fn new(corpus: Corpus, profiles: &[String], seed: u64) -> Scheduler {
        let mut random = Rng::with_seed(seed);
        let next_seed = random.u64(..FIRST_SEED_MAX);
        let share = |name: &String| ProfileShare { name: name.clone(), next_seed, ..ProfileShare::default() };
        Scheduler { corpus, profiles: profiles.iter().map(share).collect(), stored: VecDeque::new(), random }
    }

    pub fn next(&mut self) -> (String, Origin) {
        if let Some(recipe) = self.stored.pop_front() {
            return (recipe, Origin::Stored);
        }

        let share = self.profiles.iter_mut().min_by_key(|share| share.fresh.cost + share.mutated.cost);
        let share = share.expect("a search has a profile");
        if share.mutated.cost < share.fresh.cost
            && let Some(index) = self.corpus.pick(&share.name)
        {
            let parent = &self.corpus.entries[index];
            return (recipe::mutate(&parent.recipe, &parent.details, &mut self.random), Origin::Mutation(index));
        }
        share.next_seed += 1;
        (format!("{} {}", share.name, share.next_seed), Origin::Fresh)
    }

    /// Accounts for a finished run.
    pub fn charge(&mut self, recipe: &str, origin: Origin, cost: Duration, is_kept: bool) {
        let share = self.profiles.iter_mut().find(|share| share.name == recipe::profile(recipe));
        let share = share.expect("only the selected profiles run");
        let effort = match origin {
            Origin::Stored => return,
            Origin::Fresh => &mut share.fresh,
            Origin::Mutation(parent) => {
                self.corpus.entries[parent].spent += cost;
                &mut share.mutated
            }
        };
        effort.runs += 1;
        effort.kept += u64::from(is_kept);
        effort.cost += cost;
    }
}
