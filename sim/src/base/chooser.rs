//! The source of all random decisions in a simulation.
//!
//! A [`Chooser`] generates bounded random numbers on independent [`Stream`]s, so that a change in one component, such
//! as an extra random choice in the workload, does not perturb the others. Faults use no stream: they are decided by
//! [`roll`], a pure function of seed, site and index.
//!
//! The world calls the chooser on its own thread. Workloads reach it through [`crate::Harness::below`] and
//! [`crate::Simulated::below`].

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use serde::{Deserialize, Serialize};

/// An independent random stream for one component of the simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Stream {
    /// Which fiber runs next, and which waiter is woken.
    Scheduler,
    /// The disk.
    Disk,
    /// The network.
    Network,
    /// Clocks.
    Clock,
    /// The test's operations, keys and values.
    Workload,
    /// [`aidb::env::Env::rand_u64`].
    Program,
}

const STREAMS: usize = 6;

/// One random choice: a `value` in `0..n`, or any 64-bit value if `n` is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Draw {
    /// The stream it came from.
    pub stream: Stream,
    /// The chosen value.
    pub value: u64,
    /// The number of possible values.
    pub n: u64,
}

/// Where random choices come from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChooserConfig {
    /// Uses one ChaCha8 generator per stream, derived from the seed. The output is the same on every machine.
    #[default]
    Seeded,
    /// Replays recorded choices per stream. Yields 0 when a stream is exhausted or a value is out of range.
    Replay(Vec<Draw>),
    /// Consumes fuzzer input in order. Once it is exhausted, every choice is 0, the uneventful default.
    Bytes(Vec<u8>),
    /// Yields these values in order and then 0, recording every choice in [`crate::Outcome::draws`]. [`Explorer`] uses
    /// this to enumerate all runs.
    Exhaustive(Vec<u64>),
}

/// A deterministic source of random choices, with an independent stream per simulation component.
#[derive(Debug)]
pub struct Chooser {
    source: Source,
    recorded: Option<Vec<Draw>>,
}

#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "one exists per world")]
enum Source {
    Seeded([ChaCha8Rng; STREAMS]),
    Replay([std::vec::IntoIter<u64>; STREAMS]),
    Bytes(std::vec::IntoIter<u8>),
    Exhaustive(std::vec::IntoIter<u64>),
}

/// The default chooser has no source of randomness and always returns 0.
impl Default for Chooser {
    fn default() -> Chooser {
        Chooser::new(0, &ChooserConfig::Bytes(Vec::new()))
    }
}

impl Chooser {
    /// Creates the chooser for a run.
    pub fn new(seed: u64, config: &ChooserConfig) -> Chooser {
        let source = match config {
            ChooserConfig::Seeded => Source::Seeded(std::array::from_fn(|stream| {
                let mut rng = ChaCha8Rng::seed_from_u64(seed);
                rng.set_stream(stream as u64);
                rng
            })),
            ChooserConfig::Replay(draws) => Source::Replay(std::array::from_fn(|stream| {
                let stream_draws = draws.iter().filter(|draw| draw.stream as usize == stream);
                stream_draws.map(|draw| draw.value).collect::<Vec<_>>().into_iter()
            })),
            ChooserConfig::Bytes(bytes) => Source::Bytes(bytes.clone().into_iter()),
            ChooserConfig::Exhaustive(choices) => Source::Exhaustive(choices.clone().into_iter()),
        };
        let recorded = matches!(config, ChooserConfig::Exhaustive(_)).then(Vec::new);
        Chooser { source, recorded }
    }

    /// Starts recording choices.
    pub fn record(&mut self) {
        self.recorded.get_or_insert_default();
    }

    /// Takes the recorded choices.
    pub fn take_recorded(&mut self) -> Vec<Draw> {
        self.recorded.take().unwrap_or_default()
    }

    /// Returns whether choices depend only on the seed.
    pub fn is_seeded(&self) -> bool {
        matches!(self.source, Source::Seeded(_))
    }

    /// Returns a number below `n`.
    ///
    /// # Panics
    /// Panics if `n` is 0.
    #[inline]
    pub fn below(&mut self, stream: Stream, n: u64) -> u64 {
        assert!(n > 0, "cannot choose from an empty range");
        let value = match &mut self.source {
            Source::Seeded(rngs) => {
                let rng = &mut rngs[stream as usize];
                if let Ok(n) = u32::try_from(n) {
                    (u64::from(rng.next_u32()) * u64::from(n)) >> 32
                } else {
                    ((u128::from(rng.next_u64()) * u128::from(n)) >> 64) as u64
                }
            }
            _ if n == 1 => 0,
            Source::Replay(streams) => streams[stream as usize].next().filter(|value| *value < n).unwrap_or(0),
            Source::Bytes(bytes) => bytes_below(bytes, n),
            Source::Exhaustive(choices) => choices.next().filter(|value| *value < n).unwrap_or(0),
        };

        if n > 1
            && let Some(recorded) = &mut self.recorded
        {
            recorded.push(Draw { stream, value, n });
        }
        value
    }

    /// Returns 64 random bits. Always returns 0 under `Exhaustive`, because there are too many values to enumerate.
    pub fn bits(&mut self, stream: Stream) -> u64 {
        match &mut self.source {
            Source::Seeded(rngs) => {
                let value = rngs[stream as usize].next_u64();
                if let Some(recorded) = &mut self.recorded {
                    recorded.push(Draw { stream, value, n: 0 });
                }
                value
            }
            Source::Replay(streams) => streams[stream as usize].next().unwrap_or(0),
            Source::Bytes(bytes) => bytes_below(bytes, u64::MAX),
            Source::Exhaustive(_) => 0,
        }
    }

    /// Returns true with a chance of one in `n`.
    #[inline]
    pub fn one_in(&mut self, stream: Stream, n: u64) -> bool {
        // An exhausted source returns 0, which must mean "no" for a rare event.
        n <= 1 || self.below(stream, n) == n - 1
    }
}

fn bytes_below(bytes: &mut std::vec::IntoIter<u8>, n: u64) -> u64 {
    let mut value = 0u64;
    let mut covered = 1u64;
    while covered < n {
        let Some(byte) = bytes.next() else { break };
        value = value << 8 | u64::from(byte);
        covered = covered.saturating_mul(256);
    }
    value % n
}

/// Returns a pseudorandom number that depends only on `seed`, `site` and `index`. Every fault is decided this way.
#[inline]
pub fn roll(seed: u64, site: &str, index: u64) -> u64 {
    roll_at(seed ^ aidb_engine::base::hash::hash64(site.as_bytes(), 0), index)
}

/// [`roll`] with the site already mixed into the seed.
#[inline]
pub fn roll_at(site_seed: u64, index: u64) -> u64 {
    // Apply splitmix64's finalizer twice, so that neighbouring indices give independent results.
    let mut z = finalize(site_seed.wrapping_add(index.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
    z = finalize(z ^ site_seed.rotate_left(32));
    z
}

#[inline]
fn finalize(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// A small random number generator, seeded by a salt, that decides the details of one fault.
#[derive(Clone, Debug)]
pub struct Salted {
    salt: u64,
    index: u64,
}

impl Salted {
    pub fn new(salt: u64) -> Salted {
        Salted { salt, index: 0 }
    }

    pub fn bits(&mut self) -> u64 {
        self.index += 1;
        roll_at(self.salt, self.index)
    }

    pub fn below(&mut self, n: u64) -> u64 {
        assert!(n > 0, "cannot choose from an empty range");
        ((u128::from(self.bits()) * u128::from(n)) >> 64) as u64
    }

    /// Returns true with a chance of one in `n`.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    /// Returns one of the `choices`, which are equally likely.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    /// Puts `items` in a random order.
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.below(last as u64 + 1) as usize);
        }
    }

    /// Makes a weighted random choice from `table`. See [`choose_by`].
    pub fn choose<T: Copy>(&mut self, table: &[(T, u64)]) -> T {
        choose_by(table, |n| self.below(n))
    }

    /// Returns a random index into `weights`, with probability proportional to its weight. Returns `weights.len()` if
    /// all weights are 0.
    pub fn weighted(&mut self, weights: &[u64]) -> usize {
        let mut remaining = self.below(weights.iter().sum::<u64>().max(1));
        for (slot, weight) in weights.iter().enumerate() {
            if remaining < *weight {
                return slot;
            }
            remaining -= weight;
        }
        weights.len()
    }
}

/// Picks an entry from `table` with probability proportional to its weight, or the last entry if all weights are 0.
///
/// Calls `below` once, so reordering or reweighting the rows changes what a seed generates.
pub(crate) fn choose_by<T: Copy>(table: &[(T, u64)], below: impl FnOnce(u64) -> u64) -> T {
    let total: u64 = table.iter().map(|(_, weight)| weight).sum();
    let mut remaining = below(total.max(1));
    for (choice, weight) in table {
        if remaining < *weight {
            return *choice;
        }
        remaining -= weight;
    }

    let (last, _) = table.last().expect("cannot choose from an empty range");
    *last
}

/// Depth-first search over all runs of a small program.
///
/// ```
/// let mut explorer = aidb_sim::Explorer::default();
/// let mut runs = 0;
/// while let Some(chooser) = explorer.next() {
///     let config = aidb_sim::WorldConfig { chooser, ..aidb_sim::WorldConfig::calm(0) };
///     let outcome = aidb_sim::run(&config, |harness| drop(harness.below(3)));
///     explorer.ran(&outcome.draws);
///     runs += 1;
/// }
/// assert_eq!(runs, 3);
/// ```
#[derive(Debug, Default)]
pub struct Explorer {
    draws: Vec<Draw>,
    state: ExplorerState,
}

#[derive(Debug, Default, PartialEq)]
enum ExplorerState {
    #[default]
    New,
    Ran,
    Running,
}

impl Explorer {
    /// Returns the chooser configuration for the next run, or `None` once every run has been explored.
    #[expect(clippy::should_implement_trait, reason = "each answer needs the draws of the run before")]
    pub fn next(&mut self) -> Option<ChooserConfig> {
        assert!(
            self.state != ExplorerState::Running,
            "call `ran` with the previous run's draws before calling `next` again"
        );
        if self.state == ExplorerState::Ran {
            while self.draws.pop_if(|draw| draw.value + 1 >= draw.n).is_some() {}
            self.draws.last_mut()?.value += 1;
        }
        self.state = ExplorerState::Running;
        Some(ChooserConfig::Exhaustive(self.draws.iter().map(|draw| draw.value).collect()))
    }

    /// Records the choices made during the run returned by [`next`](Self::next).
    pub fn ran(&mut self, draws: &[Draw]) {
        self.draws = draws.to_vec();
        self.state = ExplorerState::Ran;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_independent_and_seeded() {
        let draw = |extra: bool| {
            let mut chooser = Chooser::new(7, &ChooserConfig::Seeded);
            if extra {
                chooser.below(Stream::Workload, 10);
            }
            (0..20).map(|_| chooser.below(Stream::Scheduler, 1000)).collect::<Vec<_>>()
        };
        assert_eq!(draw(false), draw(true));
        let mut other = Chooser::new(8, &ChooserConfig::Seeded);
        assert_ne!(draw(false), (0..20).map(|_| other.below(Stream::Scheduler, 1000)).collect::<Vec<_>>());
    }

    #[test]
    fn exhausted_input_yields_the_default_choice() {
        let mut chooser = Chooser::new(0, &ChooserConfig::Bytes(vec![3, 200]));
        assert_eq!(chooser.below(Stream::Scheduler, 4), 3);
        assert_eq!(chooser.below(Stream::Workload, 100), 0);
        assert_eq!(chooser.below(Stream::Workload, 100), 0);
        assert!(!chooser.one_in(Stream::Workload, 2));
    }

    #[test]
    fn recorded_draws_replay() {
        let mut seeded = Chooser::new(3, &ChooserConfig::Seeded);
        seeded.record();
        let first: Vec<u64> = (2..50).map(|n| seeded.below(Stream::Workload, n)).collect();
        let mut replay = Chooser::new(99, &ChooserConfig::Replay(seeded.take_recorded()));
        assert_eq!(first, (2..50).map(|n| replay.below(Stream::Workload, n)).collect::<Vec<_>>());
    }

    #[test]
    fn explorer_visits_every_leaf_once() {
        let mut explorer = Explorer::default();
        let mut seen = Vec::new();
        while let Some(config) = explorer.next() {
            let mut chooser = Chooser::new(0, &config);
            let first = chooser.below(Stream::Scheduler, 2);
            let second = if first == 0 { chooser.below(Stream::Scheduler, 3) } else { 9 };
            seen.push((first, second));
            explorer.ran(&chooser.take_recorded());
        }
        assert_eq!(seen, [(0, 0), (0, 1), (0, 2), (1, 9)]);
    }

    #[test]
    fn rolls_are_uniform_enough() {
        let hits = (0..100_000).filter(|index| crate::fault::Rate::one_in(100).hits(roll(5, "site", *index))).count();
        assert!((800..1200).contains(&hits), "{hits}");
    }
}
