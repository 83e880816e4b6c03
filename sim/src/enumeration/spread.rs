//! Fits the faults of an application's test to the length of its fault-free run.
//!
//! The default rates suit a program with a few hundred disk operations. A shorter one would hardly ever be hit, and a
//! longer one uses up its crashes long before it ends. [`spread`] adds faults in both cases, and keeps those that the
//! rates produce.

use super::Sequence;
use super::disk::DiskFault;
use crate::base::chooser::{Salted, roll};
use crate::fault::{At, Fault, FaultConfig, FaultEvent, Rate};
use crate::runtime::config::WorldConfig;
use crate::runtime::survey::DiskPoint;

/// A second crash follows within this many operations of the first, so that it interrupts the recovery.
const RECOVERY_IOS: u64 = 12;

/// Returns the mean number of operations from one fault to the next, or `None` if the fault is disabled.
fn interval(rate: Rate) -> Option<usize> {
    1_000_000_usize.checked_div(rate.0 as usize)
}

/// Adds a fault of each kind that `world` enables, but whose rate would leave most of `points` untouched.
pub(crate) fn spread(world: &mut WorldConfig, points: &[DiskPoint]) {
    let mut random = Salted::new(roll(world.seed, "spread", 0));
    let config = &world.faults;
    world.also.extend(crashes(config, points, &mut random));

    let failed_sync = random.pick(&[DiskFault::SyncFailCached, DiskFault::SyncFailEvicted]);
    let errors = [
        (config.sync_fail, failed_sync),
        (config.write_fail, DiskFault::WriteFail),
        (config.no_space, DiskFault::NoSpace),
    ];
    for (rate, kind) in errors {
        let targets = targets(kind, points);
        if !targets.is_empty() && interval(rate).is_some_and(|interval| interval > targets.len()) {
            world.also.push(kind.event(random.pick(&targets), world.seed));
        }
    }
}

fn crashes(config: &FaultConfig, points: &[DiskPoint], random: &mut Salted) -> Vec<FaultEvent> {
    let Some(interval) = interval(config.crash) else { return Vec::new() };
    let is_short = points.len() < interval;
    let reached = if is_short { 0 } else { interval * config.crashes_max as usize };
    if reached >= points.len() {
        return Vec::new();
    }

    let first = random.pick(&points[reached..]).io;
    let mut ios = vec![first];
    if config.crashes_max > 1 && random.one_in(2) {
        ios.push(first + 1 + random.below(RECOVERY_IOS.min(points.len() as u64)));
    }
    let crash = |io| {
        let power = random.below(100) < config.crash_power_percent.into();
        let fault = Fault::Crash { power, after: random.one_in(2), loss: config.loss(random.bits()) };
        FaultEvent { at: At::Io(io), fault }
    };
    ios.into_iter().map(crash).collect()
}

/// Raises the enabled rates of read faults to at least one in `disk_ops`. A survey does not list reads.
pub(crate) fn spread_reads(config: &mut FaultConfig, disk_ops: u64) {
    raise(&mut [&mut config.read_error, &mut config.read_short], disk_ops);
}

/// Raises the enabled rates of message faults to at least one in `frames`.
pub(crate) fn spread_frames(config: &mut FaultConfig, frames: u64) {
    raise(&mut [&mut config.frame_lost, &mut config.frame_twice, &mut config.frame_late], frames);
}

fn raise(rates: &mut [&mut Rate], operations: u64) {
    // Even a program that does nothing else has to get through.
    let once = Rate::one_in(operations.max(4).try_into().unwrap_or(u32::MAX));
    for rate in rates {
        if **rate != Rate(0) {
            **rate = once.max(**rate);
        }
    }
}

/// Returns the points at which `kind` has an effect.
fn targets(kind: DiskFault, points: &[DiskPoint]) -> Vec<&DiskPoint> {
    let applies =
        |point: &&DiskPoint| DiskFault::CRASHES.contains(&kind) || DiskFault::errors(point.op).contains(&kind);
    points.iter().filter(applies).collect()
}

/// Plans a process crash before each operation and after the last, and power losses wherever they differ from it.
pub(crate) fn every_crash(seed: u64, points: &[DiskPoint]) -> Vec<Sequence> {
    let mut events = Vec::new();
    for point in points {
        let kinds: &[DiskFault] =
            if point.before.is_empty() { &[DiskFault::ProcessCrash] } else { &DiskFault::CRASHES };
        events.extend(kinds.iter().map(|kind| kind.event(point, seed)));
    }
    events.extend(points.last().map(|last| FaultEvent::process_crash(last.io, true)));
    events.into_iter().map(|event| vec![event]).collect()
}

/// Returns the fault that a fuzzer means by two numbers. Any `kind` below 128 means no fault.
pub(crate) fn chosen(seed: u64, points: &[DiskPoint], kind: u8, position: usize) -> Option<FaultEvent> {
    use DiskFault::{NoSpace, PartialLoss, ProcessCrash, SyncFailCached, SyncFailEvicted, TotalLoss, WriteFail};
    let kinds = [ProcessCrash, TotalLoss, PartialLoss, SyncFailCached, SyncFailEvicted, WriteFail, NoSpace];
    let kind = kinds[usize::from(kind.checked_sub(128)?) % kinds.len()];
    let targets = targets(kind, points);
    Some(kind.event(targets[position.checked_rem(targets.len())?], seed))
}
