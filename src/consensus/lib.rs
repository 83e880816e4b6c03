//! The distributed layers of AiDb: Multi-Raft, replicated stores, node membership and the replicated map.
//!
//! This crate is a part of [`aidb`](https://docs.rs/aidb), which re-exports its public API. Depend on that crate
//! instead, because only its paths are stable.

#[cfg(target_os = "linux")]
pub mod cluster;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod membership;
#[cfg(target_os = "linux")]
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod raft;
#[cfg(target_os = "linux")]
pub mod replicated;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod runtime;

/// The knobs of each layer.
#[cfg(target_os = "linux")]
pub const KNOBS: &[&[aidb_env::knob::KnobSpec]] =
    &[raft::knobs::ALL, cluster::knobs::ALL, membership::knobs::ALL, replicated::knobs::ALL];
