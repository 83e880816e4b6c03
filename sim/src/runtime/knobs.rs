//! The values of `hooks::limit` in a world, and the record of which knobs a run has crossed.
//!
//! A *knob* is a threshold that a layer of AiDb declares with a production value and a minimum. The seed decides which
//! knobs are lowered, within the bounds that the fault configuration sets:
//!
//! | `buggify` | `low_limits` | lowered |
//! |---|---|---|
//! | off | off | nothing |
//! | off | on | most of the [`LOW_LIMITS`] knobs and of the undeclared limits |
//! | on | off | one knob in six |
//! | on | on | most of those, and half of the other knobs |
//!
//! `buggify` has this effect only with [`WorldConfig::varies_knobs`], which the workloads without a server set. The
//! seeds of an application's test therefore keep their meaning when a knob is added. The same rule selects the worlds
//! whose disks report cold reads.

use crate::base::chooser::roll;
use crate::runtime::config::WorldConfig;
use aidb_env::knob::KnobSpec;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::LazyLock;

/// The knobs that `low_limits` lowers in every world, by halving them.
const LOW_LIMITS: &[&str] = &[
    "aof.buffer",
    "aof.carried",
    "aof.opens_apart",
    "async.cancelled_bytes",
    "async.chunk_bytes",
    "cluster.copy_bytes",
    "cluster.fragment_bytes",
    "cluster.part_bytes",
    "cluster.parts_at_once",
    "cluster.threads_per_worker",
    "cluster_renewal_ms",
    "lsm.chunk_run",
    "lsm.compaction_room",
    "lsm.delete_run",
    "lsm.flush_cost",
    "lsm.merge_run",
    "lsm.own_insert",
    "lsm.partition",
    "lsm.read_price",
    "lsm.recent",
    "lsm.slice_bytes",
    "lsm.slow_delete",
    "lsm.space_worth",
    "lsm.whole_indexes",
    "replicated.buffer_bytes",
    "replicated.portion_bytes",
    "replicated.read_bytes",
    "replicated.recent_bytes",
];

/// Every declared knob, by name.
pub static DECLARED: LazyLock<BTreeMap<&'static str, KnobSpec>> = LazyLock::new(|| {
    let layers = aidb_engine::KNOBS.iter();
    #[cfg(all(feature = "replicated-map", target_os = "linux"))]
    let layers = layers.chain(aidb_consensus::KNOBS);
    layers.copied().flatten().map(|knob| (knob.name, *knob)).collect()
});

thread_local! {
    /// Collects the uses from all worlds on this thread.
    static RECORDING: RefCell<Option<Rc<Recording>>> = const { RefCell::new(None) };
}

/// Returns how the worlds that `run` creates use each knob that they read. Those in `kept` are not lowered.
pub fn record<T>(kept: &[String], run: impl FnOnce() -> T) -> (T, BTreeMap<&'static str, KnobUse>) {
    let recording = Rc::new(Recording { kept: kept.iter().cloned().collect(), uses: RefCell::default() });
    RECORDING.set(Some(Rc::clone(&recording)));
    let result = run();
    RECORDING.set(None);
    (result, recording.uses.take())
}

/// What a run did with a knob.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KnobUse {
    /// The value, if the seed lowered it.
    pub lowered_to: Option<u64>,
    pub is_crossed: bool,
}

struct Recording {
    kept: BTreeSet<String>,
    uses: RefCell<BTreeMap<&'static str, KnobUse>>,
}

/// How the seed changes a limit. The production value is applied later, because some are computed at run time.
#[derive(Clone, Copy)]
enum Draw {
    Production,
    /// The production value, halved a random number of times.
    Halved {
        bits: u64,
    },
    /// The minimum, or a random value that is usually close to it.
    Small {
        bits: u64,
        min: u64,
    },
}

impl Draw {
    fn value(self, production: u64) -> u64 {
        let bit_len = |value: u64| u64::from(u64::BITS - value.leading_zeros());
        match self {
            Draw::Halved { bits } if production > 0 => (production >> ((bits >> 8) % bit_len(production))).max(1),
            Draw::Small { bits, min } if production > min => {
                if bits.is_multiple_of(3) {
                    return min;
                }
                // Every order of magnitude is possible, but the smaller of two is taken.
                let span = production - min;
                let magnitude = |shift: u32| (bits >> shift & 0xff) % bit_len(span);
                let bound = span.min(2 << magnitude(8).min(magnitude(16)).min(62));
                min + (bits >> 24) % bound
            }
            _ => production,
        }
    }
}

/// The limits of one world.
#[derive(Default)]
pub(crate) struct Knobs {
    seed: u64,
    has_low_limits: bool,
    is_varied: bool,
    /// The inverse probability that a declared knob is lowered, or `None` if none is.
    lowered_one_in: Option<u64>,
    draws: RefCell<BTreeMap<&'static str, Draw>>,
    recording: Option<Rc<Recording>>,
}

impl Knobs {
    pub(crate) fn for_new_world(config: &WorldConfig) -> Knobs {
        let has_low_limits = config.faults.low_limits;
        let varies = config.varies_knobs && config.faults.buggify;
        Knobs {
            seed: config.seed,
            has_low_limits,
            is_varied: config.varies_knobs,
            lowered_one_in: varies.then_some(if has_low_limits { 2 } else { 6 }),
            draws: RefCell::default(),
            recording: RECORDING.with_borrow(Clone::clone),
        }
    }

    /// Returns the value of the limit `name`. The first call for a lowered knob passes a description to `tell`.
    pub(crate) fn value(&self, name: &'static str, production: u64, tell: impl FnOnce(String)) -> u64 {
        if let Some(draw) = self.draws.borrow().get(name) {
            return draw.value(production);
        }

        let draw = self.draw(name);
        self.draws.borrow_mut().insert(name, draw);
        let value = draw.value(production);
        let Some(knob) = DECLARED.get(name) else { return value };

        let lowered_to = (value < production).then_some(value.max(knob.min));
        self.update(name, |knob_use| knob_use.lowered_to = lowered_to);
        if let Some(lowered) = lowered_to
            && self.is_varied
        {
            tell(format!("knob {name} is lowered from {production} to {lowered}"));
        }
        value
    }

    /// Returns whether the disks report that reads go to the device, which makes the engine start its reads early. The
    /// seed decides this as if it were a declared knob.
    pub(crate) fn has_cold_reads(&self) -> bool {
        self.lowered_one_in.is_some_and(|one_in| roll(self.seed, "disk.cold_reads", 1).is_multiple_of(one_in))
    }

    pub(crate) fn cross(&self, name: &'static str) {
        self.update(name, |knob_use| knob_use.is_crossed = true);
    }

    fn update(&self, name: &'static str, change: impl FnOnce(&mut KnobUse)) {
        if let Some(recording) = &self.recording {
            change(recording.uses.borrow_mut().entry(name).or_default());
        }
    }

    fn draw(&self, name: &'static str) -> Draw {
        if self.recording.as_ref().is_some_and(|recording| recording.kept.contains(name)) {
            return Draw::Production;
        }

        let knob = DECLARED.get(name);
        if self.has_low_limits && (knob.is_none() || LOW_LIMITS.contains(&name)) {
            let bits = roll(self.seed, name, 0);
            return if bits.is_multiple_of(4) { Draw::Production } else { Draw::Halved { bits } };
        }
        match (knob, self.lowered_one_in) {
            (Some(knob), Some(one_in)) if roll(self.seed, name, 1).is_multiple_of(one_in) => {
                Draw::Small { bits: roll(self.seed, name, 2), min: knob.min }
            }
            _ => Draw::Production,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FaultConfig;
    use aidb_env::hooks;

    fn config(seed: u64, low_limits: bool, buggify: bool) -> WorldConfig {
        WorldConfig { faults: FaultConfig { low_limits, buggify, ..FaultConfig::default() }, ..WorldConfig::calm(seed) }
    }

    fn varied(seed: u64, low_limits: bool, buggify: bool) -> WorldConfig {
        WorldConfig { varies_knobs: true, ..config(seed, low_limits, buggify) }
    }

    /// Returns the knobs that a world lowers, after checking their values.
    fn lowered(config: &WorldConfig) -> Vec<&'static str> {
        let knobs = Knobs::for_new_world(config);
        let is_lowered = |knob: &&KnobSpec| {
            let value = knobs.value(knob.name, knob.production, drop);
            assert_eq!(knobs.value(knob.name, knob.production, drop), value, "{}", knob.name);
            assert!(
                value <= knob.production && (value >= knob.min || LOW_LIMITS.contains(&knob.name)),
                "{}",
                knob.name
            );
            value < knob.production
        };
        DECLARED.values().filter(is_lowered).map(|knob| knob.name).collect()
    }

    #[test]
    fn other_worlds_lower_only_the_low_limits() {
        for seed in 0..50 {
            assert!(lowered(&config(seed, true, true)).iter().all(|name| LOW_LIMITS.contains(name)));
            assert!(lowered(&config(seed, false, true)).is_empty());
        }
        #[cfg(all(feature = "replicated-map", target_os = "linux"))]
        assert!(LOW_LIMITS.iter().all(|name| DECLARED.contains_key(name)));
    }

    #[test]
    fn workloads_lower_every_knob_but_few_at_once() {
        let seeds: Vec<_> = (0..200).map(|seed| lowered(&varied(seed, false, true))).collect();
        assert!(seeds.iter().all(|names| names.len() < DECLARED.len() / 3));
        assert_eq!(seeds.iter().flatten().collect::<BTreeSet<_>>().len(), DECLARED.len());
        assert!(lowered(&varied(0, false, false)).is_empty());
    }

    #[test]
    fn only_workloads_have_cold_reads() {
        let is_cold = |world: &WorldConfig| Knobs::for_new_world(world).has_cold_reads();
        assert!(!(0..60).any(|seed| is_cold(&config(seed, true, true))));
        assert!((15..45).contains(&(0..60).filter(|seed| is_cold(&varied(*seed, true, true))).count()));
    }

    #[test]
    fn a_recording_shows_what_was_lowered_and_crossed() {
        let name = "lsm.group_bytes";
        let config = (0..).map(|seed| varied(seed, true, true)).find(|world| lowered(world).contains(&name));
        let body = |_: &mut crate::Harness| {
            hooks::limit(name, 1 << 20);
            hooks::limit("lsm.recent", 1 << 20);
            aidb_env::simulation::running().unwrap().knob_crossed(name);
        };
        let run = || crate::run(config.as_ref().unwrap(), body);

        let (_, uses) = record(&[], run);
        assert!(uses[name].lowered_to.is_some() && uses[name].is_crossed && !uses["lsm.recent"].is_crossed);
        let (_, uses) = record(&[name.to_owned()], run);
        assert_eq!(uses[name], KnobUse { lowered_to: None, is_crossed: true });
    }
}
