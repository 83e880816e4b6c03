//! The storage interface that the Redis commands and the cluster of AiDb share, in memory and on the engine.
//!
//! This crate is a part of [`aidb`](https://docs.rs/aidb), which re-exports its public API. Depend on that crate
//! instead, because only its paths are stable.

#[doc(hidden)]
pub mod internal;
#[doc(hidden)]
pub mod key_layout;
#[doc(hidden)]
pub mod store;

// A module has the same `crate::` path in every crate.
use aidb_engine::*;
