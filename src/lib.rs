//! AiDb: an embedded key-value store, and a Redis-compatible server on top of it. Every simulated failure can be replayed.
//!
//! | to | use |
//! |---|---|
//! | keep an ordered map of byte strings on disk | [`DB`], [`Options`], [`WriteBatch`], [`Snapshot`], [`Transaction`] |
//! | keep a log of records on disk | [`aof::Aof`] |
//! | share one durable map between several processes, on Linux | `replicated::Replicated` |
//! | call the engine, or the log, from tasks of tokio | `LSMStorageEngine`, `async_aof::Aof` |
//! | test your program with simulated crashes, torn writes and full disks | the crate `aidb-sim`, beside this one in the repository |
//! | run the engine in another environment than the operating system | [`Engine`], [`Env`](env::Env) |
//! | run the server | the program `aikv`, module `server` |
//!
//! # Guarantees
//! Writes acknowledged at [`Durability::Sync`] survive a power loss, at [`Durability::Os`] the death of the process. Recovery restores a
//! prefix in commit order, with every batch whole or absent. A snapshot or iterator sees one point in time. Damage is reported as
//! [`ErrorKind::Corruption`] with file and offset, and is never returned as data. After a failed write or sync of the log, no write is
//! acknowledged until the directory is opened again.
//!
//! # Features
//! | feature | default | adds |
//! |---|---|---|
//! | `server` | yes | the module `server`, and the programs `aikv` and `aidb`; includes `async`, `command`, `json` and `replicated` |
//! | `jemalloc` | yes | the allocator of `aikv`, on Linux; the library never chooses one |
//! | `zstd` | yes | compression with the C library; without it such data is still read |
//! | `async` | with `server` | `LSMStorageEngine` and `async_aof`, for programs on tokio |
//! | `command` | with `server` | `persistence`, which reads and writes the files of Redis; the server's data commands |
//! | `json` | with `server` | the commands on JSON documents |
//! | `replicated` | with `server` | the module `replicated`, on Linux; needs tokio and a C compiler |
//! | `cluster` | with `replicated` | Raft without a network, on Linux |
//! | `s3` | no | an archive of the log in S3, `aof::archive::s3` |
//!
//! With `default-features = false` the crate needs neither tokio nor a C compiler.
//!
//! # Stability
//! Every public path of a release keeps compiling. Items that this documentation hides are public for the simulator and the fuzz targets.
//! Hidden items added after 0.1.0 are the exception: they may change in any release.
//!
//! # Example
//! ```
//! # let dir = tempfile::tempdir()?;
//! let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
//! let mut batch = aidb::WriteBatch::new();
//! batch.put("apple", "red");
//! batch.put("pear", "green");
//! db.write(batch)?;
//! let before = db.snapshot();
//! db.delete("apple")?;
//! assert_eq!(db.get("apple")?, None);
//! assert_eq!(before.get("apple")?.unwrap(), b"red");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![allow(
    clippy::disallowed_macros,
    reason = "clippy tells these of the whole crate only; `tests/tidy.rs` knows their one place"
)]

pub mod aof;
#[cfg(feature = "async")]
pub mod async_aof;
#[doc(hidden)]
pub mod base;
#[cfg(feature = "async")]
mod blocking;
#[cfg(all(feature = "cluster", target_os = "linux"))]
#[doc(hidden)]
pub mod cluster;
#[cfg(feature = "command")]
#[doc(hidden)]
pub mod command;
pub mod env;
mod former_paths;
#[doc(hidden)]
pub mod log;
pub mod lsm;
#[cfg(feature = "replicated")]
#[doc(hidden)]
pub mod membership;
#[cfg(feature = "command")]
pub mod persistence;
mod precompiled;
#[cfg(all(feature = "cluster", target_os = "linux"))]
#[doc(hidden)]
pub mod raft;
#[cfg(all(feature = "replicated", target_os = "linux"))]
pub mod replicated;
#[cfg(feature = "command")]
#[doc(hidden)]
pub mod replication;
#[cfg(feature = "command")]
#[doc(hidden)]
pub mod repository;
#[cfg(feature = "command")]
#[doc(hidden)]
pub mod resp;
#[cfg(feature = "runtime")]
#[doc(hidden)]
pub mod runtime;
#[cfg(feature = "server")]
pub mod server;
#[cfg(feature = "async")]
pub mod storage_engine;

pub use base::key::SeqNum;
pub use base::release::Release;
pub use base::{Error, ErrorKind, Result};
pub use log::KeyRing;
pub use lsm::ops::{backup, repair::repair};
pub use lsm::{
    Builder, CheckpointReport, ColdStorage, CommitInfo, CompactionStyle, Compression, Cursor, DB, DbIterator,
    Durability, Engine, Entry, IntegrityReport, Keyspace, KeyspaceOptions, MemtableKind, MergeOperator, Options,
    ReadOnly, RepairOptions, RepairReport, Savepoint, Snapshot, Statistics, Transaction, TransactionOptions, Value,
    WriteBatch, WriteOptions,
};
pub use lsm::{CompactionPause, Keys, KeyspaceStatistics};
#[cfg(feature = "async")]
pub use storage_engine::{CompactionConfig, LSMStorageEngine};

// The server of this crate runs on the operating system; see `runtime`.
#[cfg(feature = "server")]
use {env::StdEnv as HostEnv, runtime::Tokio as Host};

/// Compiles the examples of the README and of the library's manual.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
#[doc = include_str!("../docs/library/getting-started.md")]
#[doc = include_str!("../docs/library/transactions.md")]
#[doc = include_str!("../docs/library/backups.md")]
#[doc = include_str!("../docs/library/record-log.md")]
struct Readme;

#[cfg(all(doctest, feature = "replicated", target_os = "linux"))]
#[doc = include_str!("../docs/library/replicated.md")]
struct ReplicatedPage;
