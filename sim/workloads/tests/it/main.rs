//! Simulation tests: scripted scenarios and random runs for each component, the regression corpus, and the `sim` CLI.
//!
//! They share one binary, so that it is only linked once and short tests can run in parallel with long ones.
#![allow(clippy::disallowed_macros, reason = "the derived `Arbitrary` counts its recursion in a thread-local")]

mod aof;
mod aof_directory_archive;
mod aof_scenarios;
mod aof_store_scenarios;
mod api_coverage;
mod backup_scenarios;
mod blob_scenarios;
mod bounds;
mod cli;
mod cluster;
mod cold_scenarios;
mod compaction_scenarios;
mod corpus;
mod corrupt_value_scenarios;
mod cost_table;
mod delayed_thread_scenarios;
mod encryption_scenarios;
mod engine;
mod engine_options;
mod enumeration;
mod filter_scenarios;
mod follow_scenarios;
mod full_disk_scenarios;
mod fuzz_seeds;
mod housekeeping;
mod ingest_scenarios;
mod knobs;
mod map_evolution_scenarios;
mod map_repair_scenarios;
mod metamorphic;
mod operator_scenarios;
mod pipeline_scenarios;
mod repair_scenarios;
#[cfg(target_os = "linux")]
mod replicated;
mod scenarios;
mod slices;
mod space;
mod step_scenarios;
mod support;
mod txn;
