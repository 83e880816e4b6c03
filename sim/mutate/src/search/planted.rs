//! Measures the CPU time to find planted bugs from an empty corpus, with and without guidance.
//!
//! Both searches use the same binary and the same fresh seeds. The guided one also pays for collecting and rating its
//! edges. A failure counts only if the case passes without the bug.

use super::corpus::Corpus;
use super::scheduler::Scheduler;
use crate::coverage::{Instrumented, hash};
use crate::seconds;
use crate::simulator::{RunOutcome, Simulator, thread_cpu_time};
use crate::store::Store;
use crate::trials::in_parallel;
use anyhow::{Context, Result, ensure};
use clap::Args;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::path::Path;
use std::time::Duration;

/// The seed at which a scan from 0 found each bug.
const RECORDED_SEEDS: &str = ".ci/planted-seeds.json";

#[derive(Args)]
pub struct PlantedOptions {
    /// The bugs to find [default: the hardest]
    bugs: Vec<String>,
    /// Select this many bugs: those that needed the most seeds according to .ci/planted-seeds.json
    #[arg(long, value_name = "COUNT", default_value = "30", conflicts_with = "bugs")]
    hardest: NonZeroUsize,
    /// CPU seconds after which a search gives up
    #[arg(long, value_parser = seconds, default_value = "20")]
    seconds: Duration,
    /// Selects the fresh seeds and the mutations
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of parallel searches [default: one per core]
    #[arg(long, short)]
    jobs: Option<NonZeroUsize>,
}

#[derive(Serialize, Deserialize)]
struct Attempt {
    cost: Duration,
    /// The recipe that found the bug.
    found_by: Option<String>,
}

struct Measurement<'a> {
    built: Instrumented,
    store: &'a Store,
    options: &'a PlantedOptions,
}

pub fn run(root: &Path, store: &Store, options: &PlantedOptions) -> Result<()> {
    let measurement = Measurement { built: Instrumented::build(root, store)?, store, options };
    let bugs = if options.bugs.is_empty() { measurement.hardest(root)? } else { options.bugs.clone() };
    for bug in &bugs {
        measurement.profile_of(bug)?;
    }

    let show = |seconds: f64| match seconds.is_finite() {
        true => format!("{seconds:.2}"),
        false => format!(">{}", options.seconds.as_secs_f64()),
    };
    println!("{:44} {:>9} {:>9}", "CPU seconds to find", "guided", "unguided");
    in_parallel(&bugs, crate::jobs(options.jobs), |bug| {
        let guided = measurement.seconds_to_find(bug, true)?;
        let unguided = measurement.seconds_to_find(bug, false)?;
        println!("{bug:44} {:>9} {:>9}", show(guided), show(unguided));
        Ok(())
    })?;

    let (guided_found, guided) = measurement.summarize(&bugs, true)?;
    let (unguided_found, unguided) = measurement.summarize(&bugs, false)?;
    println!("\n{:44} {guided_found:>9} {unguided_found:>9}", format!("found, of {}", bugs.len()));
    println!("{:44} {:>9} {:>9}", "median", show(guided), show(unguided));
    if guided.is_finite() && unguided.is_finite() {
        println!("guided / unguided: {:.2}", guided / unguided);
    } else {
        println!("the ratio is unknown, because a median exceeds the limit; raise --seconds");
    }
    Ok(())
}

impl Measurement<'_> {
    fn hardest(&self, root: &Path) -> Result<Vec<String>> {
        let context = || format!("cannot read {RECORDED_SEEDS}");
        let text = std::fs::read(root.join(RECORDED_SEEDS)).with_context(context)?;
        let seeds: BTreeMap<String, u64> = serde_json::from_slice(&text).with_context(context)?;

        let mut bugs: Vec<String> = seeds.keys().filter(|bug| self.profile_of(bug).is_ok()).cloned().collect();
        ensure!(!bugs.is_empty(), "{RECORDED_SEEDS} has no planted bug; name the bugs to find");
        bugs.sort_by_key(|bug| Reverse(seeds[bug]));
        bugs.truncate(self.options.hardest.get());
        Ok(bugs)
    }

    fn profile_of(&self, bug: &str) -> Result<String> {
        let found = self.built.description.bugs.iter().find(|(name, _)| name == bug);
        Ok(found.with_context(|| format!("there is no planted bug '{bug}'; see `sim mutants --list`"))?.1.clone())
    }

    /// Returns how many of the bugs were found, and the median time over all of them.
    fn summarize(&self, bugs: &[String], is_guided: bool) -> Result<(usize, f64)> {
        let mut times = bugs.iter().map(|bug| self.seconds_to_find(bug, is_guided)).collect::<Result<Vec<_>>>()?;
        times.sort_by(f64::total_cmp);
        let median = f64::midpoint(times[(times.len() - 1) / 2], times[times.len() / 2]);
        Ok((times.iter().filter(|time| time.is_finite()).count(), median))
    }

    /// Returns infinity if the bug is not found within the limit. Reuses a stored result where possible.
    fn seconds_to_find(&self, bug: &str, is_guided: bool) -> Result<f64> {
        let PlantedOptions { seconds: limit, seed, .. } = *self.options;
        let mode = if is_guided { "guided" } else { "unguided" };
        let name = format!("planted/{:016x}-{seed}/{bug}-{mode}.json", self.built.id);
        let attempt = match self.store.read::<Attempt>(&name)? {
            Some(stored) if stored.found_by.is_some() || stored.cost >= limit => stored,
            _ => self.search(bug, is_guided)?,
        };
        self.store.write(&name, &attempt)?;

        let is_found = attempt.found_by.is_some() && attempt.cost <= limit;
        Ok(if is_found { attempt.cost.as_secs_f64() } else { f64::INFINITY })
    }

    fn search(&self, bug: &str, is_guided: bool) -> Result<Attempt> {
        let edges = self.store.dir().join(format!("{bug}.edges"));
        let planted = || Simulator::new(&self.built.program).arg("--planted").arg(bug);
        let mut simulator = if is_guided { planted().arg("--edges").arg(&edges) } else { planted() };
        // The corpus of an unguided search stays empty, so it runs only fresh seeds.
        let corpus = Corpus::new(self.built.is_product.len());
        let mut scheduler = Scheduler::new(corpus, &[self.profile_of(bug)?], hash((bug, self.options.seed)));

        let limit = self.options.seconds;
        let started = thread_cpu_time();
        let mut run_costs = Duration::ZERO;
        let mut cost = Duration::ZERO;
        while cost < limit {
            let (recipe, origin) = scheduler.next();
            let (outcome, run_cost) = simulator.run(&recipe, limit - cost)?;
            run_costs += run_cost;
            cost = run_costs + (thread_cpu_time() - started);

            let mut is_kept = false;
            match outcome {
                RunOutcome::Passed { details, .. } if is_guided => {
                    let hits = self.built.read_hits(&edges, &details.rules)?;
                    is_kept = scheduler.corpus.observe(&recipe, run_cost, details, &hits).is_some();
                }
                RunOutcome::Failed { .. } if cost < limit => match planted().arg("--baseline").run(&recipe, limit)?.0 {
                    RunOutcome::Passed { .. } => return Ok(Attempt { cost, found_by: Some(recipe) }),
                    RunOutcome::Failed { why, .. } => println!("'{recipe}' also fails without {bug}: {why}"),
                },
                _ => {}
            }
            scheduler.charge(&recipe, origin, run_cost, is_kept);
        }
        Ok(Attempt { cost, found_by: None })
    }
}
