//! Prints the mutation testing results so far.

use crate::store::{Draw, Mutant, Store, Verdict};
use anyhow::Result;
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Default)]
struct Tally {
    killed: usize,
    survived: usize,
    not_reached: usize,
}

impl Tally {
    fn add(&mut self, verdict: &Verdict) {
        match verdict {
            Verdict::Killed { .. } => self.killed += 1,
            Verdict::Survived { .. } => self.survived += 1,
            Verdict::NotReached => self.not_reached += 1,
        }
    }

    fn print(&self, name: &str) {
        let Tally { killed, survived, not_reached } = *self;
        let mutants = killed + survived + not_reached;
        let kill_rate = |total: usize| match total {
            0 => "-".to_owned(),
            _ => format!("{:.0}%", 100.0 * killed as f64 / total as f64),
        };

        let overall = kill_rate(mutants);
        let reached = kill_rate(killed + survived);
        println!("{name:12} {mutants:>7} {killed:>7} {survived:>9} {not_reached:>12} {overall:>14} {reached:>11}");
    }
}

pub fn print(store: &Store) -> Result<()> {
    let draw = store.draw()?;
    let mut verdicts = Vec::new();
    for mutant in &draw.mutants {
        if let Some(verdict) = store.verdict(mutant.number)? {
            verdicts.push((mutant, verdict));
        }
    }
    verdicts.sort_by_key(|(mutant, _)| (&mutant.place.file, mutant.place.bytes.start));

    println!("\nsurvivors:");
    for (Mutant { number, place }, verdict) in &verdicts {
        if matches!(verdict, Verdict::Survived { .. }) {
            println!("{number:>4} {place}\n       {verdict}");
        }
    }

    println!("\nnot reached:");
    for (Mutant { number, place }, verdict) in &verdicts {
        if matches!(verdict, Verdict::NotReached) {
            println!("{number:>4} {place}");
        }
    }

    print_kill_rates(&verdicts);
    print_cpu_time(store, &draw, &verdicts)
}

fn print_kill_rates(verdicts: &[(&Mutant, Verdict)]) {
    let mut modules: BTreeMap<&str, Tally> = BTreeMap::new();
    let mut all = Tally::default();
    for (mutant, verdict) in verdicts {
        modules.entry(mutant.place.module()).or_default().add(verdict);
        all.add(verdict);
    }

    println!("\nmodule       mutants  killed  survived  not reached  killed of all  of reached");
    for (module, tally) in &modules {
        tally.print(module);
    }
    all.print("all");
}

fn print_cpu_time(store: &Store, draw: &Draw, verdicts: &[(&Mutant, Verdict)]) -> Result<()> {
    let build = if draw.is_debug { "a debug build" } else { "an optimised build" };
    println!("\nseed {}: {} mutants of {} places, in {build}", draw.seed, draw.count, draw.places);

    for name in draw.profiles.iter().chain(draw.binaries.iter().map(|binary| &binary.name)) {
        let Some(survey) = store.survey(name)? else { continue };
        let seconds = survey.cost.as_secs_f64();
        println!("survey of {name}: {} cases in {seconds:.0} CPU seconds", survey.passed.len());
        for (case, reason) in &survey.failed {
            println!("  left out, since it fails without a mutant: {case}: {reason}");
        }
    }

    let cost_of = |verdict: &Verdict| match verdict {
        Verdict::Killed { cost, .. } | Verdict::Survived { cost, .. } => *cost,
        Verdict::NotReached => Duration::ZERO,
    };
    let cost: Duration = verdicts.iter().map(|(_, verdict)| cost_of(verdict)).sum();
    println!("trials: {:.0} CPU seconds", cost.as_secs_f64());
    if verdicts.len() < draw.count {
        println!("{} mutants have no verdict yet; `cargo mutate run` resumes", draw.count - verdicts.len());
    }
    Ok(())
}
