//! Tests that need a database of their own and one client, repeated under the options of several `engine` seeds.

mod corruption;
mod merge_operators;
mod serde_attributes;
mod sizes;

use super::support::run_once;
use aidb::{DB, Options, Result};
use aidb_env::Env;
use aidb_sim::test_scale::scaled;
use aidb_sim::{Simulated, WorldConfig};
use aidb_workloads::profile::{Profile, Workload};

/// Runs `test` without faults, once for each seed.
fn with_many_options(test: fn(&Env, Options) -> Result<()>) {
    for seed in 0..scaled(4, 200) {
        let Workload::Engine(workload) = Profile::Engine.case(seed, &Default::default()).workload else {
            unreachable!("the profile generates its own workload")
        };
        let options = Options { compaction_filter: None, ..workload.options.options(1) };
        let outcome = run_once(&WorldConfig::calm(seed), move |env| test(env, options));
        assert_eq!(outcome.violation, None, "seed {seed}");
    }
}

fn pick<T: Copy>(env: &Env, choices: &[T]) -> T {
    choices[env.below(choices.len() as u64) as usize]
}

fn incompressible(env: &Env, bytes: usize) -> Vec<u8> {
    (0..bytes / 8).flat_map(|_| env.bits().to_le_bytes()).collect()
}

#[test]
fn an_exclusive_open_fails_on_an_existing_database() {
    with_many_options(|env, options| {
        let options = Options { error_if_exists: true, ..options };
        DB::open_in(env.clone(), "/db", options.clone())?.close()?;
        assert!(DB::open_in(env.clone(), "/db", options).is_err());
        Ok(())
    });
}
