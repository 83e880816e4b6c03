//! [`Search`]: chooses the power losses of a recording, runs the check after each, and shrinks one that fails.
//!
//! The most is at risk just before a sync and just after an acknowledgement. The search visits those moments first, with
//! everything lost and with nothing lost. It then spends up to half of its budget on losing single changes there, and the
//! rest on random losses at any moment. A state that has been checked with the same acknowledgements is skipped.

use super::process::{ChildFailure, Spawner};
use super::recording::{Moment, Playback, PowerLoss, Recording};
use super::tree::Tree;
use super::{CheckFn, FileSystem};
use crate::base::chooser::Salted;
use crate::runtime::disk::recorded::{DiskStep, LostChange, Residue, SECTOR_BYTES, UnsyncedChange};
use crate::shrinker::parts;
use std::collections::BTreeSet;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::path::Path;

/// The number of random losses in one pass through the recording.
const ROUND_LOSSES: RangeInclusive<u64> = 128..=4096;
/// A small program has few states, so the search ends when a round needs more than this many losses for a new one.
const LOSSES_PER_STATE_MAX: u64 = 16;
/// A torn write consists of at most this many pieces.
const PIECES_MAX: u64 = 32;
const SHRINK_RUNS_MAX: u64 = 500;
/// Each attempt that hangs takes a whole timeout.
const SHRINK_TIMEOUTS_MAX: u64 = 3;

/// How the check is run.
#[derive(Clone, Copy)]
pub(super) struct Checker<'a> {
    pub(super) dir: &'a Path,
    pub(super) check: CheckFn<'a>,
    pub(super) spawner: &'a Spawner,
}

pub(super) struct FailedLoss {
    pub(super) loss: PowerLoss,
    pub(super) failure: ChildFailure,
}

pub(super) enum Stop {
    Failed(FailedLoss),
    Broken(io::Error),
}

pub(super) struct Search<'a> {
    checker: Checker<'a>,
    playback: Playback<'a>,
    timeline: Vec<Moment>,
    /// The hash of each state that was checked, with its number of acknowledgements.
    seen: BTreeSet<(u64, usize)>,
    pub(super) passed: Vec<PowerLoss>,
    /// The budget that would cover every single loss, if this one covers less than a quarter of them.
    pub(super) states_needed: Option<u64>,
}

impl<'a> Search<'a> {
    pub(super) fn new(checker: Checker<'a>, recording: &'a Recording) -> Search<'a> {
        let timeline = recording.timeline();
        Search {
            checker,
            playback: Playback::new(recording),
            timeline,
            seen: BTreeSet::new(),
            passed: Vec::new(),
            states_needed: None,
        }
    }

    /// Makes the real directory `dir` what `loss` leaves.
    pub(super) fn write_state(&mut self, loss: &PowerLoss, dir: &Path) -> io::Result<()> {
        Tree::after(self.playback.recording, &self.playback.at(loss.moment).after(&loss.lost)).write(dir)
    }

    pub(super) fn check(&mut self, loss: &PowerLoss) -> io::Result<Result<(), ChildFailure>> {
        self.write_state(loss, self.checker.dir)?;
        run_check(self.checker, self.playback.recording, loss.moment)
    }

    /// Checks the state after `lost`, unless that has been done.
    fn visit(&mut self, moment: Moment, lost: Vec<LostChange>) -> Result<(), Stop> {
        let recording = self.playback.recording;
        let tree = Tree::after(recording, &self.playback.at(moment).after(&lost));
        if !self.seen.insert((tree.hash(), moment.acks)) {
            return Ok(());
        }

        tree.write(self.checker.dir).map_err(Stop::Broken)?;
        let loss = PowerLoss { moment, lost };
        match run_check(self.checker, recording, moment).map_err(Stop::Broken)? {
            Ok(()) => self.passed.push(loss),
            Err(failure) => return Err(Stop::Failed(FailedLoss { loss, failure })),
        }
        Ok(())
    }

    fn risky_moments(&self) -> Vec<Moment> {
        let steps = &self.playback.recording.steps;
        let is_risky = |(at, moment): &(usize, &Moment)| {
            let follows_ack = at.checked_sub(1).is_some_and(|before| self.timeline[before].acks < moment.acks);
            follows_ack || matches!(steps.get(moment.steps), None | Some(DiskStep::Sync { .. }))
        };
        self.timeline.iter().enumerate().filter(is_risky).map(|(_, moment)| *moment).collect()
    }

    /// Checks the complete losses, and up to `budget` partial ones.
    pub(super) fn run(&mut self, budget: u64, salted: &mut Salted) -> Result<(), Stop> {
        let risky = self.risky_moments();
        let mut singles = 0;
        for &moment in &risky {
            let unsynced = self.playback.at(moment).unsynced();
            singles += single_losses(&unsynced).len() as u64;
            self.visit(moment, Vec::new())?;
            self.visit(moment, lose_all(&unsynced))?;
        }
        let end = self.passed.len().saturating_add(budget as usize);
        let mut wanted = budget.div_ceil(2);
        self.states_needed = (wanted < singles / 4).then_some(2 * singles);

        // This is selection sampling, so that each single loss has the same chance.
        for &moment in &risky {
            for change in single_losses(&self.playback.at(moment).unsynced()) {
                if salted.below(singles) < wanted {
                    wanted -= 1;
                    self.visit(moment, vec![LostChange::whole(change.seq)])?;
                }
                singles -= 1;
            }
        }
        self.sample(&risky, end, salted)
    }

    /// Checks random losses until `end` states have passed, or new ones have become rare.
    fn sample(&mut self, risky: &[Moment], end: usize, salted: &mut Salted) -> Result<(), Stop> {
        let file_system = self.playback.recording.file_system;
        loop {
            let before = self.passed.len();
            let losses = ((end - before) as u64).clamp(*ROUND_LOSSES.start(), *ROUND_LOSSES.end());
            let mut moments = Vec::from_iter((0..losses).map(|_| match salted.one_in(2) {
                true => salted.pick(risky),
                false => salted.pick(&self.timeline),
            }));
            // Order saves replaying the recording, but would favor early moments if the round is cut short.
            if losses <= (end - before) as u64 {
                moments.sort_unstable();
            }

            for moment in moments {
                if self.passed.len() == end {
                    return Ok(());
                }
                let lost = random_loss(&self.playback.at(moment).unsynced(), file_system, salted);
                self.visit(moment, lost)?;
            }
            if ((self.passed.len() - before) as u64) < losses / LOSSES_PER_STATE_MAX {
                return Ok(());
            }
        }
    }

    /// Returns the earliest power loss with the fewest lost changes that was found to fail too.
    pub(super) fn shrink(&mut self, failed: FailedLoss) -> io::Result<FailedLoss> {
        let mut shrinker = LossShrinker { search: self, best: failed, runs: 0, timeouts: 0, error: None };
        shrinker.drop_changes();
        shrinker.simplify_changes();
        shrinker.move_earlier();
        shrinker.drop_changes();
        shrinker.error.map_or(Ok(shrinker.best), Err)
    }
}

fn run_check(checker: Checker<'_>, recording: &Recording, moment: Moment) -> io::Result<Result<(), ChildFailure>> {
    checker.spawner.run(&|| (checker.check)(checker.dir, &recording.acks_before(moment)))
}

fn lose_all(changes: &[UnsyncedChange]) -> Vec<LostChange> {
    let mut lost = Vec::from_iter(changes.iter().map(|change| LostChange::whole(change.seq)));
    // A ranged sync can leave two parts of one write.
    lost.dedup();
    lost
}

/// Returns the changes to lose one at a time. If there is only one, losing everything has covered it.
fn single_losses(changes: &[UnsyncedChange]) -> &[UnsyncedChange] {
    if changes.len() > 1 { changes } else { &[] }
}

fn random_loss(changes: &[UnsyncedChange], file_system: FileSystem, salted: &mut Salted) -> Vec<LostChange> {
    let residues: &[Residue] = match file_system {
        FileSystem::Posix => &[Residue::Nothing, Residue::Zeros, Residue::Garbage],
        FileSystem::Ext4 => &[Residue::Nothing, Residue::Zeros],
    };
    let mut lost = Vec::new();
    if changes.is_empty() {
        return lost;
    }

    // Either one change is torn, with or without the later ones, or each change has the same risk.
    let torn = salted.below(changes.len() as u64) as usize;
    let percent = salted.pick(&[None, None, Some(10), Some(50), Some(90)]);
    let loses_later = salted.one_in(2);
    for (at, change) in changes.iter().enumerate() {
        if percent.map_or(at == torn, |percent| salted.below(100) < percent) {
            let leaves = salted.pick(residues);
            lost.extend(tear(change, salted).into_iter().map(|bytes| LostChange { seq: change.seq, bytes, leaves }));
        } else if percent.is_none() && loses_later && at > torn {
            lost.push(LostChange { bytes: change.bytes.clone(), ..LostChange::whole(change.seq) });
        }
    }
    lost
}

/// Returns the lost ranges of a change: all of it, its end, one sector or some of its pieces.
fn tear(change: &UnsyncedChange, salted: &mut Salted) -> Vec<Range<u64>> {
    let Range { start, end } = change.bytes;
    let clamp = |range: Range<u64>| range.start.max(start)..range.end.min(end);
    let byte = start + salted.below((end - start).max(1));
    let sector = byte / SECTOR_BYTES * SECTOR_BYTES;

    let lost = match if start == end { 0 } else { salted.below(5) } {
        0 => start..end,
        // A file can end anywhere, but a sector is overwritten atomically.
        1 if byte >= change.old_len => byte..end,
        1 => sector..end,
        2 => sector..sector + SECTOR_BYTES,
        _ => {
            let piece_bytes = (end - start).div_ceil(PIECES_MAX).next_multiple_of(SECTOR_BYTES);
            let pieces =
                (start / piece_bytes..end.div_ceil(piece_bytes)).map(|at| at * piece_bytes..(at + 1) * piece_bytes);
            return pieces.filter_map(|piece| salted.one_in(2).then(|| clamp(piece))).collect();
        }
    };
    vec![clamp(lost)]
}

struct LossShrinker<'s, 'a> {
    search: &'s mut Search<'a>,
    best: FailedLoss,
    runs: u64,
    timeouts: u64,
    error: Option<io::Error>,
}

impl LossShrinker<'_, '_> {
    /// Applies `change` to a copy of the best loss, and keeps the result if it still fails.
    fn change(&mut self, change: impl FnOnce(&mut PowerLoss)) -> bool {
        let mut loss = self.best.loss.clone();
        change(&mut loss);
        if loss == self.best.loss || self.runs >= SHRINK_RUNS_MAX || self.timeouts >= SHRINK_TIMEOUTS_MAX {
            return false;
        }

        self.runs += 1;
        match self.search.check(&loss) {
            Ok(Ok(())) => {}
            Ok(Err(failure)) => {
                self.timeouts += u64::from(failure.is_timeout);
                self.best = FailedLoss { loss, failure };
                return true;
            }
            Err(error) => self.error = Some(error),
        }
        false
    }

    fn drop_changes(&mut self) {
        parts(self.best.loss.lost.len(), |chunk| self.change(|loss| _ = loss.lost.drain(chunk)));
    }

    /// Tries to lose whole writes instead of tearing them, and to leave zeros instead of garbage.
    fn simplify_changes(&mut self) {
        for seq in BTreeSet::from_iter(self.best.loss.lost.iter().map(|lost| lost.seq)) {
            let is_whole = self.change(|loss| {
                for lost in loss.lost.iter_mut().filter(|lost| lost.seq == seq) {
                    *lost = LostChange::whole(seq);
                }
                loss.lost.dedup();
            });
            if !is_whole {
                self.change(|loss| {
                    for lost in loss.lost.iter_mut().filter(|lost| lost.seq == seq && lost.leaves == Residue::Garbage) {
                        lost.leaves = Residue::Zeros;
                    }
                });
            }
        }
    }

    /// Bisects for a moment at which the loss fails, although it passes just before. The event between them is then the
    /// one that must not have happened without the lost changes.
    fn move_earlier(&mut self) {
        let steps_min = self.best.loss.lost.last().map_or(0, |lost| lost.step() + 1);
        let mut low = self.search.timeline.partition_point(|moment| moment.steps < steps_min);
        let mut high = self.search.timeline.partition_point(|moment| *moment < self.best.loss.moment);
        while low < high {
            let middle = low.midpoint(high);
            let moment = self.search.timeline[middle];
            if self.change(|loss| loss.moment = moment) {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
    }
}
