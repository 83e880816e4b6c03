//! The workloads and checkers with which AiDb tests itself in `aidb-sim`, and the `sim` command that runs them.
//!
//! | to | see |
//! |---|---|
//! | run a seeded workload against every checker | [`profile`], [`check`] |
//! | run thousands of seeds, or a crash at every disk operation | [`campaign`] |
//! | store, replay and shrink a failure | [`case`], [`shrink`] |
//!
//! Without the feature `simulator` this crate is empty. Cargo.toml gives the reason.
#![cfg(feature = "simulator")]
#![allow(clippy::disallowed_macros, reason = "thread-locals below the fibers, and in the derived `Arbitrary`")]

// README.md describes the layers.
pub mod campaign;
pub mod case;
pub mod check;
pub mod cli;
pub mod profile;
pub mod program;
pub mod shrink;
