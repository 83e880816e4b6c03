//! The cases that reached something new, and how rare their features are.
//!
//! A *feature* is an edge, function or checker rule, either by itself or after one class of fault. It is numbered
//! `index * CLASSES + class`, where class 0 does not require a fault. The cheapest case with a feature *owns* it, and
//! the time for mutations is shared out according to the rarity of the features that each case owns.

use crate::coverage::PROBES;
use crate::simulator::Details;
use serde::{Deserialize, Serialize};
use std::collections::BinaryHeap;
use std::time::Duration;

const CLASSES: usize = 8;
/// To save memory, a feature is listed only by this many cases and by those that take it over.
const LISTINGS_MAX: u8 = 12;
/// The value of an edge after a fault, relative to that of the edge itself.
const FAULT_WEIGHT: f64 = 0.02;
/// The value of a function or rule.
const PROBE_WEIGHT: f64 = 10.0;

#[derive(Default, Serialize, Deserialize)]
pub struct Entry {
    pub recipe: String,
    pub cost: Duration,
    pub details: Details,
    pub features: Vec<u32>,
    #[serde(skip)]
    rarity: f64,
    /// CPU time spent on this case's mutations.
    #[serde(skip)]
    pub spent: Duration,
}

#[derive(Clone, Copy, Default)]
struct Feature {
    runs: u32,
    owner: u32,
    listings: u8,
}

pub struct Corpus {
    pub entries: Vec<Entry>,
    features: Vec<Feature>,
    /// The features that have been reached.
    known: Vec<u32>,
    runs_since_rating: usize,
}

fn weight(feature: u32) -> f64 {
    match feature as usize {
        feature if feature % CLASSES != 0 => FAULT_WEIGHT,
        feature if feature / CLASSES < PROBES => PROBE_WEIGHT,
        _ => 1.0,
    }
}

fn features_of(hits: &[u32]) -> impl Iterator<Item = u32> {
    hits.iter().flat_map(|hit| {
        let classes = (0..CLASSES as u32).filter(move |class| hit >> class & 1 == 1);
        classes.map(move |class| (hit >> 8) * CLASSES as u32 + class)
    })
}

impl Corpus {
    pub fn new(indices: usize) -> Corpus {
        let features = vec![Feature::default(); indices * CLASSES];
        Corpus { entries: Vec::new(), features, known: Vec::new(), runs_since_rating: 0 }
    }

    pub fn has_reached(&self, index: usize) -> bool {
        self.features[index * CLASSES].runs > 0
    }

    pub fn edges(&self) -> usize {
        self.known.iter().filter(|feature| weight(**feature) == 1.0).count()
    }

    /// Counts a run's hits. Keeps and returns its case if it has a new feature.
    pub fn observe(&mut self, recipe: &str, cost: Duration, details: Details, hits: &[u32]) -> Option<&Entry> {
        self.runs_since_rating += 1;
        let mut is_new = false;
        for feature in features_of(hits) {
            let runs = &mut self.features[feature as usize].runs;
            is_new |= *runs == 0;
            *runs = runs.saturating_add(1);
        }
        if !is_new {
            return None;
        }

        let is_listed = |feature: &u32| {
            let Feature { listings, owner, .. } = self.features[*feature as usize];
            listings < LISTINGS_MAX || cost < self.entries[owner as usize].cost
        };
        let features = features_of(hits).filter(is_listed).collect();
        self.insert(Entry { recipe: recipe.to_owned(), cost, details, features, ..Entry::default() });
        self.entries.last()
    }

    /// Adds a case whose features are known.
    pub fn insert(&mut self, mut entry: Entry) {
        for &number in &entry.features {
            let feature = &mut self.features[number as usize];
            if feature.listings == 0 {
                self.known.push(number);
                entry.rarity += weight(number);
            }
            if feature.listings == 0 || entry.cost < self.entries[feature.owner as usize].cost {
                feature.owner = self.entries.len() as u32;
            }
            feature.listings = feature.listings.saturating_add(1);
            // Run counts are not stored, so a resumed search starts from this estimate.
            feature.runs = feature.runs.max(feature.listings.into());
        }
        self.entries.push(entry);
        self.runs_since_rating += 1;
    }

    /// Returns the index of the case in `profile` that has had the least CPU time for its rarity.
    pub fn pick(&mut self, profile: &str) -> Option<usize> {
        // Rating visits every feature, so it happens less often as they grow.
        if self.runs_since_rating > self.known.len() / 10_000 {
            self.rate();
        }
        let priority = |entry: &Entry| entry.rarity.sqrt() / (entry.cost + entry.spent).as_secs_f64().max(1e-6);
        let candidates = (0..).zip(&self.entries).filter(|(_, entry)| crate::recipe::profile(&entry.recipe) == profile);
        let rated = candidates.map(|(index, entry)| (index, priority(entry)));
        rated.max_by(|a, b| a.1.total_cmp(&b.1)).map(|(index, _)| index)
    }

    fn rate(&mut self) {
        self.runs_since_rating = 0;
        for entry in &mut self.entries {
            entry.rarity = 0.0;
        }
        for &number in &self.known {
            let Feature { runs, owner, .. } = self.features[number as usize];
            self.entries[owner as usize].rarity += weight(number) / f64::from(runs).powi(2);
        }
    }

    /// Selects cases that keep every function and rule, and then as many other features as fit into `budget`.
    pub fn minimize(&self, budget: Duration) -> Vec<&Entry> {
        let mut is_covered = vec![false; self.features.len()];
        let mut selected = Vec::new();
        let mut cost = Duration::ZERO;

        for (weight_min, budget) in [(PROBE_WEIGHT, Duration::MAX), (0.0, budget)] {
            // Greedy set cover. A gain can only fall, so it is recomputed when it comes to the top.
            let mut queue: BinaryHeap<(u64, usize)> = (0..self.entries.len()).map(|index| (u64::MAX, index)).collect();
            while let Some((expected_gain, index)) = queue.pop() {
                let entry = &self.entries[index];
                let uncovered = entry.features.iter().copied().filter(|feature| !is_covered[*feature as usize]);
                let value: f64 = uncovered.map(weight).filter(|weight| *weight >= weight_min).sum();
                let gain = (1e6 * value / entry.cost.as_secs_f64().max(1e-6)) as u64;
                if gain == 0 || cost + entry.cost > budget {
                    continue;
                }
                if gain < expected_gain {
                    queue.push((gain, index));
                    continue;
                }

                for feature in &entry.features {
                    is_covered[*feature as usize] = true;
                }
                cost += entry.cost;
                selected.push(entry);
            }
        }
        selected
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FUNCTION: u32 = 7 << 8 | 1;
    const EDGE: u32 = (PROBES as u32) << 8 | 1;
    const OTHER_EDGE: u32 = EDGE + (1 << 8);

    fn observe(corpus: &mut Corpus, recipe: &str, seconds: u64, hits: &[u32]) -> bool {
        corpus.observe(recipe, Duration::from_secs(seconds), Details::default(), hits).is_some()
    }

    #[test]
    fn keeps_new_edges_and_known_edges_after_new_faults() {
        let mut corpus = Corpus::new(PROBES + 2);
        for (hit, is_kept) in [(EDGE, true), (EDGE, false), (EDGE | 4, true), (EDGE | 4, false), (OTHER_EDGE, true)] {
            assert_eq!(observe(&mut corpus, "aof 1", 1, &[hit]), is_kept);
        }
        assert_eq!(corpus.edges(), 2);
    }

    #[test]
    fn picks_rare_cases_until_they_have_had_their_time() {
        let mut corpus = Corpus::new(PROBES + 2);
        for _ in 0..10 {
            observe(&mut corpus, "aof 1", 1, &[EDGE]);
        }
        observe(&mut corpus, "aof 2", 2, &[EDGE, OTHER_EDGE]);
        assert_eq!((corpus.pick("aof"), corpus.pick("txn")), (Some(1), None));

        corpus.entries[1].spent = Duration::from_secs(20);
        assert_eq!(corpus.pick("aof"), Some(0));
    }

    #[test]
    fn minimizing_drops_redundant_cases_but_never_a_function() {
        let mut corpus = Corpus::new(PROBES + 2);
        observe(&mut corpus, "aof 1", 1, &[EDGE]);
        observe(&mut corpus, "aof 2", 1, &[EDGE, OTHER_EDGE]);
        observe(&mut corpus, "aof 3", 9, &[FUNCTION]);

        let kept = |seconds| Vec::from_iter(corpus.minimize(Duration::from_secs(seconds)).iter().map(|e| &e.recipe));
        assert_eq!(kept(60), ["aof 3", "aof 2"]);
        assert_eq!(kept(1), ["aof 3"]);
    }
}
