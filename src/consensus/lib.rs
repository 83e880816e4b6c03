//! The distributed layers of AiDb: Multi-Raft, replicated databases, node membership and the replicated map.
//!
//! This crate is a part of [`aidb`](https://docs.rs/aidb), which re-exports its public API. Depend on that crate
//! instead, because only its paths are stable.

#[cfg(all(feature = "cluster", target_os = "linux"))]
#[doc(hidden)]
pub mod cluster;
#[cfg(all(feature = "cluster", target_os = "linux"))]
#[doc(hidden)]
pub mod internal;
#[cfg(feature = "replicated")]
#[doc(hidden)]
pub mod membership;
#[cfg(all(feature = "cluster", target_os = "linux"))]
#[doc(hidden)]
pub mod raft;
#[cfg(all(feature = "replicated", target_os = "linux"))]
pub mod replicated;
#[cfg(feature = "runtime")]
#[doc(hidden)]
pub mod runtime;

// A module has the same `crate::` path in every crate.
#[cfg(all(feature = "databases", target_os = "linux"))]
use aidb_command::command;
#[cfg(any(feature = "runtime", all(feature = "cluster", target_os = "linux")))]
use aidb_engine::*;
#[cfg(all(feature = "cluster", target_os = "linux"))]
use aidb_store::store;
