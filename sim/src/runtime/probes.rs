//! The simulator's side of `aidb::sometimes!` and `aidb::buggify!`.

use crate::base::chooser::roll;
use crate::base::trace::{Event, mix};
use crate::fault::FaultConfig;
use crate::runtime::world::{Caller, caller};
use std::panic::Location;

/// Prefixes of the entries in `Outcome::marks` for a `sometimes!` that was true, and for one that was only false.
pub(crate) const SATISFIED: &str = "sometimes: ";
pub(crate) const UNSATISFIED: &str = "never: ";

/// The macros that one run has reached.
#[derive(Default)]
pub(crate) struct Probes {
    /// Each label, and whether its condition was ever true.
    conditions: Vec<(&'static str, bool)>,
    /// Each `buggify!`, and how often it was called.
    sites: Vec<(&'static Location<'static>, u64)>,
}

impl Probes {
    pub(crate) fn coverage_points(&self) -> impl Iterator<Item = String> {
        let prefix = |was_true| if was_true { SATISFIED } else { UNSATISFIED };
        self.conditions.iter().map(move |(label, was_true)| [prefix(*was_true), label].concat())
    }

    /// Counts a call. Returns a key for the site within its file, and the number of calls so far.
    ///
    /// The key ignores line numbers, so that a failure still replays after the user has added log lines.
    fn count(&mut self, site: &'static Location<'static>) -> (u64, u64) {
        let index = self.sites.iter().position(|(known, _)| *known == site).unwrap_or(self.sites.len());
        if index == self.sites.len() {
            self.sites.push((site, 0));
        }
        self.sites[index].1 += 1;

        let earlier = self.sites[..index].iter();
        let rank = earlier.filter(|(other, _)| other.file() == site.file() && other.column() == site.column()).count();
        (mix(site.column().into(), rank as u64), self.sites[index].1)
    }
}

pub(super) fn sometimes(condition: bool, label: &'static str) {
    let (Caller::Fiber(world, _) | Caller::Task(world) | Caller::Body(world)) = caller() else { return };
    let conditions = &mut world.core.borrow_mut().probes.conditions;
    match conditions.iter_mut().find(|(known, _)| *known == label) {
        Some((_, was_true)) => *was_true |= condition,
        None => conditions.push((label, condition)),
    }
}

pub(super) fn buggify(site: &'static Location<'static>) -> bool {
    let (Caller::Fiber(world, _) | Caller::Task(world)) = caller() else { return false };
    let mut core = world.core.borrow_mut();
    let no_faults = FaultConfig { grows_in_order: core.faults.config.grows_in_order, ..FaultConfig::default() };
    if !core.faults.faults_on || core.faults.config == no_faults {
        return false;
    }

    // The directory can differ between the machine that saves a failure and the one that replays it.
    let file = site.file().rsplit(['/', '\\']).next().unwrap_or_default();
    let (key, call) = core.probes.count(site);
    let random = |index| roll(world.seed() ^ key, file, index);
    let fires = random(0).is_multiple_of(2) && random(call).is_multiple_of(4);
    if fires {
        core.event_named(Event::Buggify, key, call, || format!("{}:{}", site.file(), site.line()));
    }
    fires
}
