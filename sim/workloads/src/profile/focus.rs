//! Focused seeds, which concentrate on one scenario instead of mixing everything.
//!
//! Each focus gets one seed in sixteen. Five are common to the profiles that use this file, and a profile may add its own.

use super::steps::{Ending, Step, add_reopens};
use super::table::Combination;
use aidb_sim::{FaultConfig, Rate, Schedule, WorldConfig, roll};
use std::collections::BTreeSet;

/// The scheduler step limit, beyond which a run counts as a livelock. The longest valid runs need a tenth of it.
const STEPS_MAX: u64 = 3_000_000;
/// The number of equal shares into which the seeds are divided.
const SHARES: usize = 16;

/// The scenario that a seed concentrates on.
#[derive(Clone, Copy)]
pub(super) enum Focus<Own> {
    /// Frequent at-rest corruption after clean closes.
    DamageAtRest,
    /// Repeated power losses, mostly during recovery.
    PowerLosses,
    /// Random thread scheduling without disk faults or crashes.
    Threads,
    /// One frequent kind of disk failure, combined with power losses.
    FailingDisk,
    /// Frequent read errors that do not last, and no other fault.
    FailingReads,
    /// A profile-specific focus, which the caller must apply.
    Own(Own),
    /// No focus: the usual random mix.
    Mixed,
}

#[derive(Clone, Copy)]
enum CorruptionKind {
    BitRot,
    MisdirectedWrite,
    LostWrite,
}

const CORRUPTIONS: [CorruptionKind; 3] =
    [CorruptionKind::BitRot, CorruptionKind::MisdirectedWrite, CorruptionKind::LostWrite];

#[derive(Clone, Copy)]
enum FailureKind {
    Sync,
    Write,
    NoSpace,
}

const FAILURES: [FailureKind; 3] = [FailureKind::Sync, FailureKind::Write, FailureKind::NoSpace];

/// Builds the world configuration with the faults of `combination` and the `planted` bugs enabled.
pub(super) fn world(combination: &Combination, planted: &BTreeSet<String>) -> WorldConfig {
    let world = WorldConfig { faults: combination.faults(), ..WorldConfig::calm(combination.seed) };
    // Timers keep firing while a disk stalls, so minutes of stalls cost millions of steps.
    let steps_max = if world.faults.stall == Rate(0) { STEPS_MAX } else { 4 * STEPS_MAX };
    WorldConfig { planted: planted.clone(), steps_max, ..world }
}

/// Returns whether `seed` has no focus, in a profile that adds `own` focuses to the five common ones.
pub(super) fn is_mixed(seed: u64, own: usize) -> bool {
    (roll(seed, "focus", 0) % SHARES as u64) as usize >= 5 + own
}

/// Picks a focus for `seed` from the common ones and the profile's `own`. A common focus is applied to the world and
/// steps here.
pub(super) fn focus<Op, Own: Copy>(
    seed: u64,
    own: &[Own],
    world: &mut WorldConfig,
    steps: &mut Vec<Step<Op, impl Ending>>,
) -> Focus<Own> {
    let focus = choose(seed, own);
    focus.apply(seed, world, steps);
    focus
}

/// Like [`focus`], for a generator that needs the focus before it has the steps.
pub(super) fn choose<Own: Copy>(seed: u64, own: &[Own]) -> Focus<Own> {
    let mut shares =
        vec![Focus::DamageAtRest, Focus::PowerLosses, Focus::Threads, Focus::FailingDisk, Focus::FailingReads];
    shares.extend(own.iter().copied().map(Focus::Own));
    assert!(shares.len() <= SHARES, "each focus has a share of the seeds");
    shares.resize(SHARES, Focus::Mixed);
    pick(seed, 0, &shares)
}

impl<Own> Focus<Own> {
    pub(super) fn apply<Op>(&self, seed: u64, world: &mut WorldConfig, steps: &mut Vec<Step<Op, impl Ending>>) {
        let faults = &mut world.faults;
        match self {
            Focus::DamageAtRest => {
                *faults = FaultConfig { latency_ns_max: faults.latency_ns_max, ..FaultConfig::default() };
                let rate = one_of(seed, [1, 3, 6]);
                match pick(seed, 2, &CORRUPTIONS) {
                    _ if roll(seed, "lost file", 0).is_multiple_of(4) => faults.lost_file = rate,
                    CorruptionKind::BitRot => faults.bit_rot = rate,
                    CorruptionKind::MisdirectedWrite => faults.misdirected = rate,
                    CorruptionKind::LostWrite => faults.lost_write = rate,
                }
                add_reopens(steps, seed);
            }
            Focus::PowerLosses => {
                faults.crash = one_of(seed, [10, 25]);
                faults.crashes_max = 16;
                faults.crash_power_percent = 90;
            }
            Focus::Threads => {
                *faults = FaultConfig { spurious_wakeup: faults.spurious_wakeup, ..FaultConfig::default() };
                world.schedule = Schedule::Random { one_in: pick(seed, 1, &[1, 4, 20]) };
            }
            Focus::FailingDisk => {
                let rate = one_of(seed, [8, 20, 50]);
                match pick(seed, 2, &FAILURES) {
                    FailureKind::Sync => faults.sync_fail = rate,
                    FailureKind::Write => faults.write_fail = rate,
                    FailureKind::NoSpace => {
                        faults.no_space = rate;
                        faults.no_space_ios_max = 20;
                    }
                }

                faults.crash = Rate::one_in(40);
                faults.crashes_max = 8;
                faults.crash_power_percent = 70;
            }
            Focus::FailingReads => {
                *faults = FaultConfig { read_error: one_of(seed, [15, 50, 200]), ..FaultConfig::default() };
            }
            Focus::Own(_) | Focus::Mixed => {}
        }
    }
}

/// Picks one of `choices` deterministically from `seed` and `index`.
fn pick<T: Copy>(seed: u64, index: u64, choices: &[T]) -> T {
    choices[(roll(seed, "focus", index) % choices.len() as u64) as usize]
}

/// Picks a rate for a focused seed.
pub(super) fn one_of<const N: usize>(seed: u64, rates: [u32; N]) -> Rate {
    Rate::one_in(pick(seed, 1, &rates))
}
