//! An embedded key-value store with typed maps, serializable transactions and an async API, tested by deterministic
//! simulation.
//!
//! ```
//! use aidb::{DB, Json, MapDef};
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct User {
//!     name: String,
//! }
//!
//! const USERS: MapDef<u64, User, Json> = MapDef::new("users");
//!
//! #[tokio::main]
//! async fn main() -> aidb::Result<()> {
//! #   let path = &tempfile::tempdir().unwrap();
//!     let db = DB::builder(path).memory(256 << 20).open_async().await?;
//!     let users = db.map(USERS).await?;
//!
//!     users.put(&7, &User { name: "Ada".into() }).await?; // on disk when this returns
//!     for (id, user) in users.iter().next_page(50).await? {
//!         println!("{id}: {}", user.name);
//!     }
//!     db.close().await
//! }
//! ```
//!
//! The blocking API has the same shape: call [`open`](Builder::open) instead, and scans become iterators.
//!
//! | To | Use |
//! |---|---|
//! | Open a database | [`DB::builder`] |
//! | Store your own types | [`MapDef`], then [`AsyncMap`] or [`Map`] |
//! | Change a type, or look values up by a field | [`Engine::migrate`], [`Index`] |
//! | Read, decide and write atomically | [`AsyncDb::try_transact`] or [`Engine::try_transact`] |
//! | Write several entries atomically | [`WriteBatch::map`] |
//! | Read several maps at one point in time | [`AsyncDb::snapshot`] or [`Engine::snapshot`] |
//! | React to changes | [`AsyncMap::watch`] or [`Watcher`] |
//! | Understand ordering and cancellation | [`async_db`] |
//! | Store bytes, or use a merge operator | [`AsyncKeyspace`] or [`Keyspace`] |
//! | Append to a durable log of records | [`aof::Aof`] |
//! | Share a map between machines, on Linux | `replicated::Replicated` |
//! | Crash-test your application | the `aidb-sim` crate, which implements [`Env`](env::Env) |
//! | Serve Redis clients | the `aikv` binary, or the `server` module |
//!
//! # Guarantees
//! By default an acknowledged write survives a power loss; [`Durability`] has the faster levels. Recovery restores a
//! prefix of the commits, each of them whole. A snapshot or scan sees one point in time. Corrupt data is never returned,
//! but reported as [`ErrorKind::Corruption`] with its file and offset. After a failed write or sync of the log, no
//! write is acknowledged until the database is reopened.
//!
//! # Features
//! Most applications want `default-features = false` and one codec. Without any features, the crate needs no tokio, serde
//! or C compiler.
//!
//! | Feature | Default | Adds |
//! |---|---|---|
//! | `serde-json` | yes | the `Json` codec |
//! | `postcard` | yes | the `Postcard` codec |
//! | `zstd` | yes | zstd compression through the C library; existing zstd data is readable without it |
//! | `server` | yes | the `server` module and both binaries; includes `async`, `command`, `json` and `replicated` |
//! | `jemalloc` | yes | the allocator of `aikv` on Linux; the library never sets an allocator |
//! | `async` | with `server` | `async_aof` and `LSMStorageEngine`; [`AsyncDb`] needs it only under tokio's paused clock |
//! | `command` | with `server` | the server's data commands, and `persistence` for Redis RDB and AOF files |
//! | `json` | with `server` | the server's `JSON.*` commands (not the codec) |
//! | `replicated-map` | with `replicated` | the `replicated` module, on Linux; needs tokio and a C compiler |
//! | `replicated` | with `server` | `replicated-map`, `cluster` and `command` |
//! | `cluster` | with `replicated` | Raft without networking, on Linux; includes `command` |
//! | `uuid` | no | `uuid::Uuid` as a map key |
//! | `s3` | no | `aof::archive::s3`, which archives the record log to S3, and server backups in S3 |
//!
//! An application that embeds the server needs the following lines in its `Cargo.toml`. Without them, a script that
//! returns many values trips a Lua assertion in debug builds.
//!
//! ```toml
//! [profile.dev.package.lua-src]
//! debug-assertions = false
//! ```
//!
//! An embedded server also lacks the improved Lua string hash that the `aikv` binary links on Linux. Lua 5.1 hashes at
//! most 32 bytes of a string, so a script that reads many long, nearly identical values can take quadratic time.
//!
//! # Stability
//! Every released public path keeps compiling. That includes the items hidden from this documentation, which exist for
//! the simulator and the fuzz targets and are not meant for applications.

#[cfg(feature = "server")]
pub mod server;

// The `internal` modules of these crates are never re-exported, so that they do not become released API.
#[doc(inline)]
pub use aidb_engine::{aof, async_db, buggify, env, key_enum, key_newtype, lsm, sometimes, typed};
#[cfg(feature = "async")]
#[doc(inline)]
pub use aidb_engine::{async_aof, storage_engine};
#[doc(hidden)]
pub use aidb_engine::{base, log, planted};

#[cfg(feature = "command")]
#[doc(inline)]
pub use aidb_command::persistence;
#[cfg(feature = "command")]
#[doc(hidden)]
pub use aidb_command::{command, replication, repository, resp};

#[cfg(all(feature = "replicated-map", target_os = "linux"))]
#[doc(inline)]
pub use aidb_cluster::replicated;
#[cfg(feature = "runtime")]
#[doc(hidden)]
pub use aidb_cluster::runtime;
#[cfg(all(feature = "cluster", target_os = "linux"))]
#[doc(hidden)]
pub use aidb_cluster::{cluster, raft};
#[cfg(feature = "replicated")]
#[doc(hidden)]
pub use aidb_cluster::{failure, membership, verify_signatures};

pub use async_db::AsyncWatcher;
pub use async_db::{AsyncDb, AsyncIndexedMap, AsyncKeyspace, AsyncMap};
pub use base::key::SeqNum;
pub use base::release::Release;
pub use base::{Error, ErrorKind, Result};
pub use log::KeyRing;
pub use lsm::ops::{backup, repair::repair};
pub use lsm::{
    Builder, CheckpointReport, ColdStorage, CommitInfo, CompactionStyle, Compression, Cursor, DB, DbIterator,
    Durability, Engine, Entry, IntegrityReport, Keyspace, KeyspaceOptions, MemtableKind, MergeOperator, Options,
    ReadOnly, Readable, RepairOptions, RepairReport, Savepoint, Snapshot, Statistics, Transaction, TransactionOptions,
    Value, WriteBatch, WriteOptions,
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

// This crate builds the server against the real operating system; see `runtime`.
#[cfg(feature = "server")]
use {env::StdEnv as HostEnv, runtime::Tokio as Host};

/// Compiles the examples in the README and the library manual as doctests.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
#[doc = include_str!("../docs/library/getting-started.md")]
#[doc = include_str!("../docs/library/schemas.md")]
#[doc = include_str!("../docs/library/transactions.md")]
#[doc = include_str!("../docs/library/durability.md")]
#[doc = include_str!("../docs/library/record-log.md")]
struct Readme;

#[cfg(all(doctest, feature = "replicated-map", target_os = "linux"))]
#[doc = include_str!("../docs/library/replicated.md")]
struct ReplicatedPage;
