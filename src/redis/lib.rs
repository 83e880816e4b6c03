//! The Redis layers of AiDb: the protocol, the data commands, RDB and AOF files, replication and backups.
//!
//! This crate is a part of [`aikv`](https://docs.rs/aikv). Depend on that crate
//! instead, because only its paths are stable.

#![allow(missing_docs, reason = "only our own crates use it")]
#![cfg_attr(test, allow(clippy::disallowed_macros, reason = "clippy reports a test's thread-local at crate level"))]

pub mod command;
pub mod persistence;
pub mod psync;
pub mod repository;
pub mod resp;
