//! Shrinks a generated input together with its faults.
//!
//! Faults are attached to operations by number, so removing an element makes every later fault miss its target. A
//! candidate that passes is therefore tried again with those faults moved up, by the amount that the fault-free run
//! has become shorter. Messages are not counted that way, so the last pass also tries small distances one by one.

use super::super::failure::TestTrial;
use super::InputType;
use crate::enumeration::with_only;
use crate::shrinker::{Shrinker, events, parts};
use crate::{At, Fault, FaultEvent, FaultPlan, LossMode, Schedule};
use std::ops::Range;

/// With more faults than this, moving them takes too many runs.
const MOVED_FAULTS_MAX: usize = 4;
/// The largest distance that is tried without a measurement.
const GUESSED_DISTANCE_MAX: u64 = 8;
const LOSS_ATTEMPTS: u64 = 6;

type TestShrinker<'a> = Shrinker<TestTrial<'a>>;

/// How far to move a fault, for each way in which its position is counted.
#[derive(Clone, Copy, PartialEq)]
struct Distance {
    ios: u64,
    ops: u64,
    others: u64,
}

impl Distance {
    fn apply(self, event: &mut FaultEvent) {
        // The sum of this salt and an operation's index decides whether the full disk fails it.
        if let Fault::NoSpace { salt, .. } = &mut event.fault {
            *salt = salt.wrapping_add(self.ios);
        }
        match &mut event.at {
            At::Io(index) => *index = index.saturating_sub(self.ios),
            At::Op(index) => *index = index.saturating_sub(self.ops),
            At::Frame { n: index, .. } | At::WallRead(index) => *index = index.saturating_sub(self.others),
            At::Restart(_) | At::Remote(_) | At::Point(_) | At::Second(_) | At::End => {}
        }
    }
}

fn best_bytes(shrinker: &TestShrinker<'_>) -> Vec<u8> {
    shrinker.best.world.input.clone().expect("every run of this test has an input")
}

/// Returns the best trial with another input, or `None` if the type rejects it.
fn with_input<'a>(shrinker: &TestShrinker<'a>, input: InputType, bytes: &[u8]) -> Option<TestTrial<'a>> {
    let mut candidate = shrinker.best.clone();
    candidate.world.input = Some(input.trim(bytes)?);
    Some(candidate)
}

/// Returns the best trial without the bytes in `ranges`, which are in ascending order, if that makes it shorter.
fn without<'a>(shrinker: &TestShrinker<'a>, input: InputType, ranges: &[Range<usize>]) -> Option<TestTrial<'a>> {
    let mut bytes = best_bytes(shrinker);
    let length = bytes.len();
    for range in ranges.iter().rev() {
        bytes.drain(range.clone());
    }
    with_input(shrinker, input, &bytes)
        .filter(|trial| trial.world.input.as_ref().is_some_and(|bytes| bytes.len() < length))
}

/// Returns the elements of the outermost lists, or else the single bytes.
fn outer_elements(input: InputType, bytes: &[u8]) -> Vec<Range<usize>> {
    let mut elements = input.elements(bytes);
    elements.dedup_by(|inner, outer| inner.start < outer.end);
    if elements.is_empty() { (1..bytes.len()).map(|at| at..at + 1).collect() } else { elements }
}

/// Removes as many elements of the outermost lists as possible.
pub(in crate::api::test) fn remove_elements(shrinker: &mut TestShrinker<'_>, input: InputType) {
    let mut elements = outer_elements(input, &best_bytes(shrinker));
    let mut best_length = None;
    parts(elements.len(), |chunk| {
        let Some(candidate) = elements.get(chunk).and_then(|ranges| without(shrinker, input, ranges)) else {
            return false;
        };
        let is_kept = shrinker.keep(&candidate)
            || keep_measured(shrinker, &candidate, &mut best_length)
            || keep_rescheduled(shrinker, &candidate);
        if is_kept {
            elements = outer_elements(input, &best_bytes(shrinker));
            best_length = None;
        }
        is_kept
    });
}

/// Tries the candidate with its faults moved by the measured distance. `best_length` caches the best trial's length.
fn keep_measured<'a>(
    shrinker: &mut TestShrinker<'a>,
    candidate: &TestTrial<'a>,
    best_length: &mut Option<(u64, u64)>,
) -> bool {
    let faults = events(&candidate.world);
    if faults.len() > MOVED_FAULTS_MAX || !faults.iter().any(|event| matches!(event.at, At::Io(_) | At::Op(_))) {
        return false;
    }

    let best = shrinker.best.clone();
    let mut measure = |trial: &TestTrial<'a>| {
        let mut fault_free = trial.clone();
        fault_free.world = with_only(&trial.world, &[]);
        shrinker.run(&fault_free).map(|outcome| (outcome.mutating_ios, outcome.disk_ops))
    };
    *best_length = best_length.or_else(|| measure(&best));
    let Some((before, after)) = best_length.zip(measure(candidate)) else { return false };
    let distance = Distance { ios: before.0.saturating_sub(after.0), ops: before.1.saturating_sub(after.1), others: 0 };
    keep_moved(shrinker, candidate, distance)
}

/// Tries the candidate with its last fault moved, then its last two, and so on, since any may precede the change.
fn keep_moved<'a>(shrinker: &mut TestShrinker<'a>, candidate: &TestTrial<'a>, distance: Distance) -> bool {
    let mut faults = events(&candidate.world);
    let mut moved = candidate.clone();
    moved.world.also.clear();
    for index in (0..faults.len()).rev() {
        let before = faults[index];
        distance.apply(&mut faults[index]);
        moved.world.plan = FaultPlan::Explicit(faults.clone());
        if faults[index] != before && shrinker.keep(&moved) {
            return true;
        }
    }
    false
}

/// Tries the candidate under new schedules if the failure needs thread switches, whose positions have shifted too.
fn keep_rescheduled<'a>(shrinker: &mut TestShrinker<'a>, candidate: &TestTrial<'a>) -> bool {
    if candidate.world.schedule == Schedule::Calm {
        return false;
    }
    for one_in in [1, 2, 3, 5, 10] {
        let mut random = candidate.clone();
        random.world.schedule = Schedule::Random { one_in };
        random.world.record_switches = true;
        let Some(outcome) = shrinker.run(&random).filter(|outcome| outcome.violation.is_some()) else { continue };

        let mut explicit = candidate.clone();
        explicit.world.schedule = Schedule::Explicit(outcome.switches);
        if shrinker.keep(&explicit) {
            return true;
        }
    }
    false
}

/// Removes single elements and faults with more effort, and once none is left to remove, lowers the values.
pub(in crate::api::test) fn polish(shrinker: &mut TestShrinker<'_>, input: InputType) {
    let before = shrinker.best.clone();
    remove_faults(shrinker);

    // Going backwards keeps the starts of the remaining elements in place.
    let mut elements = input.elements(&best_bytes(shrinker));
    while let Some(element) = elements.pop() {
        let candidate = without(shrinker, input, std::slice::from_ref(&element));
        if candidate.is_some_and(|candidate| keep_guessed(shrinker, &candidate)) {
            elements = input.elements(&best_bytes(shrinker));
            elements.retain(|other| other.start < element.start);
        }
    }

    if shrinker.best == before {
        lower_values(shrinker, input);
    }
}

/// Removes the faults that only move a later one into place.
fn remove_faults(shrinker: &mut TestShrinker<'_>) {
    for index in (0..events(&shrinker.best.world).len()).rev() {
        let mut faults = events(&shrinker.best.world);
        faults.remove(index);
        let mut candidate = shrinker.best.clone();
        candidate.world = with_only(&candidate.world, &faults);
        keep_guessed(shrinker, &candidate);
    }
}

fn keep_guessed<'a>(shrinker: &mut TestShrinker<'a>, candidate: &TestTrial<'a>) -> bool {
    if shrinker.keep(candidate) || keep_with_other_losses(shrinker, candidate) {
        return true;
    }
    let mut distances = (1..=GUESSED_DISTANCE_MAX).map(|count| Distance { ios: count, ops: count, others: count });
    events(&candidate.world).len() <= MOVED_FAULTS_MAX
        && distances.any(|distance| keep_moved(shrinker, candidate, distance))
}

/// Tries the candidate with other outcomes of its partial power losses, which depend on everything that is unsynced.
fn keep_with_other_losses<'a>(shrinker: &mut TestShrinker<'a>, candidate: &TestTrial<'a>) -> bool {
    let mut faults = events(&candidate.world);
    for salt in 0..LOSS_ATTEMPTS {
        for event in &mut faults {
            if let Fault::Crash { power: true, loss, .. } | Fault::Outage { loss, .. } = &mut event.fault
                && !matches!(loss.mode, LossMode::All | LossMode::Nothing)
            {
                loss.salt = salt;
            }
        }
        let mut other = candidate.clone();
        other.world = with_only(&candidate.world, &faults);
        if other != *candidate && shrinker.keep(&other) {
            return true;
        }
    }
    false
}

/// Lowers each byte, wherever that makes a visible difference and does not lengthen the input's text.
fn lower_values(shrinker: &mut TestShrinker<'_>, input: InputType) {
    for at in 0..best_bytes(shrinker).len() {
        let mut bytes = best_bytes(shrinker);
        let (Some(&value), Some(text)) = (bytes.get(at), input.describe(&bytes)) else { return };
        for lower in [0, 1, 2, value / 2].into_iter().filter(|lower| *lower < value) {
            bytes[at] = lower;
            let is_simpler = input.describe(&bytes).is_some_and(|other| other != text && other.len() <= text.len());
            if is_simpler && with_input(shrinker, input, &bytes).is_some_and(|candidate| shrinker.keep(&candidate)) {
                break;
            }
        }
    }
}
