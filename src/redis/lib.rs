//! The Redis layers of AiDb: the protocol, the data commands, RDB and AOF files, replication and backups.
//!
//! This crate is a part of [`aidb`](https://docs.rs/aidb), which re-exports its public API. Depend on that crate
//! instead, because only its paths are stable.

#![cfg_attr(test, allow(clippy::disallowed_macros, reason = "clippy reports a test's thread-local at crate level"))]

#[doc(hidden)]
pub mod command;
#[doc(hidden)]
pub mod internal;
pub mod persistence;
#[doc(hidden)]
pub mod replication;
#[doc(hidden)]
pub mod repository;
#[doc(hidden)]
pub mod resp;

// A module has the same `crate::` path in every crate, which is also its path in `aidb`.
use aidb_engine::*;
