//! [`Enumerator`]: executes the runs that [`aidb_sim::enumeration`] plans for a case, in parallel, and counts them.

use super::{Campaign, Progress, Totals, raft_protocol, run_all};
use crate::case::Case;
use crate::profile::Run;
use aidb_sim::enumeration::disk::FaultPairs;
use aidb_sim::enumeration::holds::HOLD_NS_MAX;
use aidb_sim::enumeration::{Planner, Sequence, with_only};
use aidb_sim::runtime::survey::{DiskPoint, DiskSurvey, Hold, HoldSurvey};
use aidb_sim::test_scale::sampled;
use aidb_sim::{At, Fault, FaultEvent};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// One kind of enumeration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum EnumStage {
    /// Every crash and error at each disk operation
    Singles,
    /// Two disk faults in a row, wherever there are unsynced changes
    Pairs,
    /// One message held across the next Raft state change
    Messages,
    /// One thread held across the next Raft state change
    Threads,
}

/// The counts of one stage, over all cases.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StageCounts {
    pub(crate) pruned: u64,
    pub(crate) planned: u64,
    pub(crate) runs: u64,
    /// Runs in which every planned fault fired and, for a hold, a state change happened while it lasted.
    pub(crate) effective: u64,
}

/// The results of an enumeration, over all cases.
#[derive(Default)]
pub(crate) struct EnumReport {
    /// Mutating disk operations in the fault-free runs.
    pub(crate) ios: u64,
    pub(crate) singles: StageCounts,
    pub(crate) first_faults: StageCounts,
    pub(crate) pairs: StageCounts,
    pub(crate) messages: StageCounts,
    pub(crate) threads: StageCounts,
    pub(crate) totals: Totals,
}

/// Enumerates faults in one case after another. [`Campaign::part`] applies to each case, and the other limits to all.
pub(crate) struct Enumerator<'a> {
    pub(crate) campaign: &'a Campaign,
    pub(crate) stages: &'a [EnumStage],
    pub(crate) first_faults_max: u64,
    pub(crate) per_class: u64,
    pub(crate) progress: &'a mut dyn FnMut(Progress),
    pub(crate) report: EnumReport,
}

impl Enumerator<'_> {
    /// Returns whether the time limit or the failure limit has been reached.
    pub(crate) fn is_over(&self) -> bool {
        self.campaign.is_over(&self.report.totals)
    }

    /// Runs the stages that apply to `case`.
    pub(crate) fn enumerate(&mut self, case: &Case) {
        // The surveys and the planning count towards the time limit too.
        let start = Instant::now();
        let took_before = self.report.totals.took;
        self.run_stages(case);
        self.report.totals.took = took_before + start.elapsed();
    }

    fn run_stages(&mut self, case: &Case) {
        let on_disk = |stage: &EnumStage| matches!(stage, EnumStage::Singles | EnumStage::Pairs);
        let mut points = Vec::new();
        if self.stages.iter().any(on_disk) {
            let fault_free = with_faults(case, &[]);
            let (baseline, surveyed) = DiskSurvey::record(None, || run(&fault_free));
            self.report.ios += baseline.outcome.mutating_ios;
            if baseline.outcome.violation.is_some() {
                return self.report.totals.add(&fault_free, &baseline);
            }
            points = surveyed.points;
        }

        // Holds keep the case's own faults, because those cause the elections and snapshots.
        let mut holds = Vec::new();
        if !self.stages.iter().all(on_disk) {
            let (baseline, surveyed) = HoldSurvey::record(raft_protocol::RAFT, || run(case));
            if baseline.outcome.violation.is_some() {
                return self.report.totals.add(case, &baseline);
            }
            holds = surveyed;
        }

        let stages: Vec<_> = self.stages.iter().filter(|stage| on_disk(stage) || !holds.is_empty()).collect();
        let runs_end = self.report.totals.runs.saturating_add(self.campaign.part.unwrap_or(u64::MAX));
        for (done, stage) in stages.iter().enumerate() {
            let runs_max = runs_end.saturating_sub(self.report.totals.runs).div_ceil((stages.len() - done) as u64);
            let planner = Planner::new(case.world.seed, self.per_class);
            match stage {
                EnumStage::Singles => self.singles(case, planner, &points, runs_max),
                EnumStage::Pairs => self.pairs(case, planner, &points, runs_max),
                EnumStage::Messages | EnumStage::Threads => self.holds(case, planner, &holds, **stage, runs_max),
            }
        }
    }

    fn singles(&mut self, case: &Case, mut planner: Planner, points: &[DiskPoint], runs_max: u64) {
        let counts = self.run_sequences(case, &planner.singles(points), runs_max);
        self.report.singles.add(StageCounts { pruned: planner.pruned, ..counts });
    }

    fn pairs(&mut self, case: &Case, mut planner: Planner, points: &[DiskPoint], runs_max: u64) {
        let mut firsts = planner.first_faults(points);
        let planned = firsts.len() as u64;
        firsts.truncate(planned.min(self.first_faults_max) as usize);
        let surveys = vec![OnceLock::new(); firsts.len()];
        let counts = self.run_sample(firsts.len(), runs_max.div_ceil(4), &|index| {
            let first = &firsts[index];
            let case = with_faults(case, &[first.event]);
            let (run, surveyed) = DiskSurvey::record(Some(first.point), || run(&case));
            let has_fired = run.outcome.fired.contains(&first.event);
            if has_fired && run.outcome.violation.is_none() {
                surveys[index].get_or_init(|| surveyed.points);
            }
            (case, run, has_fired)
        });
        self.report.first_faults.add(StageCounts { pruned: std::mem::take(&mut planner.pruned), planned, ..counts });

        let mut pairs = FaultPairs::default();
        for (first, survey) in firsts.iter().zip(surveys) {
            planner.pairs(first, &survey.into_inner().unwrap_or_default(), &mut pairs);
        }
        let runs_max = runs_max.saturating_sub(counts.runs);
        let counts = self.run_sequences(case, &pairs.on_leftovers, runs_max - runs_max / 3);
        self.report.pairs.add(StageCounts { pruned: planner.pruned, ..counts });
        let counts = self.run_sequences(case, &pairs.others, runs_max.saturating_sub(counts.runs));
        self.report.pairs.add(counts);
    }

    fn holds(&mut self, case: &Case, mut planner: Planner, holds: &[Hold], stage: EnumStage, runs_max: u64) {
        let of_threads = stage == EnumStage::Threads;
        let mut holds = holds.to_vec();
        holds.retain(|hold| matches!(hold.at, At::Point(_)) == of_threads);
        // A server's latency rules make no exception for a delayed thread, so stay within the case's own limit.
        let ns_max =
            if of_threads && case.profile.runs_server() { case.world.faults.behind_ns_max } else { HOLD_NS_MAX };
        let planned = planner.holds(&holds, &case.world.faults, ns_max);

        let counts = self.run_sample(planned.len(), runs_max, &|index| {
            let (start_ns, event) = planned[index];
            let mut case = case.clone();
            case.world.also.push(event);
            let (run, later) = HoldSurvey::record(raft_protocol::RAFT, || run(&case));

            let (Fault::Behind { ns } | Fault::FrameLate { ns }) = event.fault else { unreachable!("not a hold") };
            let spans_change = later.iter().any(|hold| (start_ns..start_ns + ns).contains(&hold.change_ns));
            let is_effective = spans_change && run.outcome.fired.contains(&event);
            (case, run, is_effective)
        });
        let total = if of_threads { &mut self.report.threads } else { &mut self.report.messages };
        total.add(StageCounts { pruned: planner.pruned, ..counts });
    }

    fn run_sequences(&mut self, case: &Case, sequences: &[Sequence], runs_max: u64) -> StageCounts {
        self.run_sample(sequences.len(), runs_max, &|index| {
            let case = with_faults(case, &sequences[index]);
            let run = run(&case);
            let have_fired = sequences[index].iter().all(|event| run.outcome.fired.contains(event));
            (case, run, have_fired)
        })
    }

    /// Executes an evenly spread sample of the `planned` runs. `run_one` also returns whether its run was effective.
    fn run_sample(
        &mut self,
        planned: usize,
        runs_max: u64,
        run_one: &(dyn Fn(usize) -> (Case, Run, bool) + Sync),
    ) -> StageCounts {
        let planned = planned as u64;
        let sample: Vec<u64> = sampled(0..planned, runs_max).collect();
        let effective = AtomicU64::new(0);
        let run_one = |number: u64| {
            let (case, run, is_effective) = run_one(sample[number as usize] as usize);
            effective.fetch_add(is_effective.into(), Ordering::Relaxed);
            (case, run)
        };

        let totals = &mut self.report.totals;
        let runs_before = totals.runs;
        run_all(self.campaign, sample.len() as u64, &run_one, totals, self.progress);
        StageCounts { pruned: 0, planned, runs: totals.runs - runs_before, effective: effective.into_inner() }
    }
}

impl StageCounts {
    fn add(&mut self, other: StageCounts) {
        self.pruned += other.pruned;
        self.planned += other.planned;
        self.runs += other.runs;
        self.effective += other.effective;
    }
}

fn with_faults(case: &Case, faults: &[FaultEvent]) -> Case {
    Case { world: with_only(&case.world, faults), ..case.clone() }
}

fn run(case: &Case) -> Run {
    case.run()
}
