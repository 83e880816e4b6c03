//! The storage layers of AiDb: the LSM engine, typed maps and the record log.
//!
//! This crate is a part of [`aidb`](https://docs.rs/aidb), which re-exports its public API. Depend on that crate
//! instead, because only its paths are stable.

#![allow(
    clippy::disallowed_macros,
    reason = "clippy reports these only at crate level; `tests/tidy.rs` restricts where they are used"
)]

pub mod aof;
#[cfg(feature = "async")]
pub mod async_aof;
pub mod async_db;
pub mod base;
pub mod blocking;
pub mod log;
pub mod lsm;
#[cfg(feature = "async")]
pub mod storage_engine;
#[cfg(feature = "store")]
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod store;
pub mod typed;

pub use async_db::AsyncWatcher;
pub use async_db::{AsyncDb, AsyncIndexedMap, AsyncKeyspace, AsyncMap};
pub use base::key::SeqNum;
pub use base::release::Release;
pub use base::{Error, ErrorKind, Result};
pub use log::KeyRing;
pub use lsm::ops::{backup, repair::repair};
pub use lsm::{
    Builder, CheckpointReport, ColdStorage, CommitInfo, CompactionStyle, Compression, Cursor, DB, DbIterator,
    Durability, Entry, IntegrityReport, Keyspace, KeyspaceOptions, MergeOperator, Options, ReadOnly, Readable,
    RepairOptions, RepairReport, Savepoint, Snapshot, Statistics, Transaction, TransactionOptions, Value, WriteBatch,
    WriteOptions,
};
pub use lsm::{CompactionPause, CorruptValue, IngestBatch, KeyIterator, KeyspaceStatistics, PrefixFilter};
#[cfg(feature = "async")]
pub use storage_engine::{CompactionConfig, LSMStorageEngine};
#[cfg(feature = "serde-json")]
pub use typed::Json;
#[cfg(feature = "postcard")]
pub use typed::Postcard;
#[cfg(any(feature = "serde-json", feature = "postcard"))]
pub use typed::Unchecked;
pub use typed::{Index, IndexedMap, Map, MapDef, Plain, Sequence, Verified};
pub use typed::{WatchEvent, Watcher};

/// The knobs of each layer.
pub const KNOBS: &[&[aidb_env::knob::KnobSpec]] =
    &[log::knobs::ALL, aof::knobs::ALL, lsm::knobs::ALL, blocking::knobs::ALL];
