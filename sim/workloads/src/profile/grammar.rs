//! Draws the operations of a grammar from a seed, or decodes them from a fuzzer's input.
//!
//! A grammar is an enum that derives [`Arbitrary`], with one variant for each kind of operation. A new variant joins
//! both seeds and `cargo fuzz` without further work.
//!
//! A seed keeps only about a third of the kinds, because some operations hide the bugs that others provoke: a run of
//! only writes and flushes goes deeper than an even mix of everything.
//!
//! Source: Groce et al., "Swarm Testing" (2012).

use aidb_sim::base::chooser::{Salted, roll_at};
use arbitrary::{Arbitrary, Unstructured};
use std::mem::discriminant;

/// The most variants that a grammar may have.
const KINDS_MAX: u32 = 128;
/// The number of random words from which one operation takes its operands.
const OPERAND_WORDS: u64 = 12;
/// How many fifteenths of the kinds a seed keeps.
const KEPT_FIFTEENTHS: [u64; 5] = [3, 5, 5, 5, 10];

/// The operations of one API.
pub(crate) trait Grammar: for<'a> Arbitrary<'a> {
    /// Returns how often operations of this kind occur, relative to the other kinds.
    fn weight(&self) -> u64;

    /// Returns whether every seed keeps this kind.
    fn is_essential(&self) -> bool;
}

/// A part of a workload that the shrinker can replace.
pub(crate) trait Simplify: Sized {
    /// Returns simpler forms, some of which may equal this one.
    fn simpler(&self) -> Vec<Self>;
}

/// The kinds of operation that one seed uses, and their weights.
#[derive(Clone)]
pub(crate) struct Swarm<T> {
    kinds: Vec<Kind<T>>,
}

#[derive(Clone)]
struct Kind<T> {
    /// The leading bytes from which `Arbitrary` chooses this variant.
    selector: u32,
    example: T,
    weight: u64,
}

impl<T: Grammar> Swarm<T> {
    pub(crate) fn new(random: &mut Salted) -> Swarm<T> {
        let kept_fifteenths = random.pick(&KEPT_FIFTEENTHS);
        let mut kinds = all_kinds::<T>();
        for kind in &mut kinds {
            let is_kept = random.below(15) < kept_fifteenths || kind.example.is_essential();
            kind.weight *= random.pick(&[1, 1, 1, 4]) * u64::from(is_kept);
        }
        Swarm { kinds }
    }

    /// Returns whether the seed uses any kind whose example satisfies `is_wanted`.
    pub(crate) fn keeps(&self, is_wanted: impl Fn(&T) -> bool) -> bool {
        self.kinds.iter().any(|kind| kind.weight > 0 && is_wanted(&kind.example))
    }

    /// Replaces each kind's weight with the result of `weight`, which receives an example and the current weight.
    pub(crate) fn reweigh(&mut self, weight: impl Fn(&T, u64) -> u64) {
        for kind in &mut self.kinds {
            kind.weight = weight(&kind.example, kind.weight);
        }
    }

    /// Returns an operation with random operands, or `None` if no kind has any weight.
    pub(crate) fn draw(&self, random: &mut Salted) -> Option<T> {
        let weights = Vec::from_iter(self.kinds.iter().map(|kind| kind.weight));
        let kind = self.kinds.get(random.weighted(&weights))?;
        Some(build(kind.selector, random.bits()))
    }
}

/// Returns a value of any type, with every choice uniformly random.
pub(crate) fn draw<T: for<'a> Arbitrary<'a>>(random: &mut Salted) -> T {
    build(random.bits() as u32, random.bits())
}

/// Returns the number of steps in a seed. Some get only a few, because later steps can hide a missed deadline.
pub(crate) fn step_count(random: &mut Salted, steps_max: u64) -> u64 {
    if random.one_in(8) { 2 + random.below(7) } else { 10 + random.below(steps_max) }
}

/// Decodes operations until `input` ends, whereas an arbitrary `Vec` ends after each with a chance of one half.
pub(crate) fn decode_all<T: for<'a> Arbitrary<'a>>(input: &mut Unstructured<'_>, count_max: usize) -> Vec<T> {
    let next = || if input.is_empty() { None } else { input.arbitrary().ok() };
    std::iter::from_fn(next).take(count_max).collect()
}

/// Finds the variants by trying evenly spaced selectors.
fn all_kinds<T: Grammar>() -> Vec<Kind<T>> {
    let kind = |probe: u32| {
        let selector = probe * (u32::MAX / KINDS_MAX);
        let example: T = build(selector, 0);
        Kind { selector, weight: example.weight(), example }
    };
    let mut kinds = Vec::from_iter((0..=KINDS_MAX).map(kind));
    kinds.dedup_by_key(|kind| discriminant(&kind.example));
    kinds
}

fn build<T: for<'a> Arbitrary<'a>>(selector: u32, salt: u64) -> T {
    Unstructured::new(&input(selector, salt)).arbitrary().expect("any bytes make an operation")
}

fn input(selector: u32, salt: u64) -> Vec<u8> {
    let mut bytes = selector.to_le_bytes().to_vec();
    for word in 0..OPERAND_WORDS {
        bytes.extend_from_slice(&roll_at(salt, word).to_le_bytes());
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[derive(Arbitrary, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    enum Call {
        Essential,
        Second,
        Third,
        Fourth,
        Last(bool),
    }

    impl Grammar for Call {
        fn weight(&self) -> u64 {
            1
        }

        fn is_essential(&self) -> bool {
            *self == Call::Essential
        }
    }

    #[test]
    fn a_seed_keeps_the_essential_kinds_and_about_a_third_of_the_others() {
        let mut everything = BTreeSet::new();
        let mut seeds_with_second = 0;
        for seed in 0..300 {
            let mut random = Salted::new(seed);
            let swarm = Swarm::<Call>::new(&mut random);
            let drawn = BTreeSet::from_iter((0..200).filter_map(|_| swarm.draw(&mut random)));

            assert!(drawn.contains(&Call::Essential), "seed {seed}");
            seeds_with_second += u32::from(drawn.contains(&Call::Second));
            everything.extend(drawn);
        }
        assert_eq!(everything.len(), 6, "{everything:?}");
        assert!((80..140).contains(&seeds_with_second), "{seeds_with_second}");
    }
}
