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
//! | Change a type, or look values up by a field | [`DB::migrate`], [`Index`] |
//! | Read, decide and write atomically | [`AsyncDb::try_transact`] or [`DB::try_transact`] |
//! | Write several entries atomically | [`WriteBatch::map`] |
//! | Read several maps at one point in time | [`AsyncDb::snapshot`] or [`DB::snapshot`] |
//! | React to changes | [`AsyncMap::watch`] or [`Watcher`] |
//! | Understand ordering and cancellation | [`async_db`] |
//! | Store bytes, or use a merge operator | [`AsyncKeyspace`] or [`Keyspace`] |
//! | Append to a durable log of records | [`aof::Aof`] |
//! | Share a map between machines, on Linux | `replicated::Replicated` |
//! | Crash-test your application | the `aidb-sim` crate, which implements [`Env`](env::Env) |
//! | Serve Redis clients | the `aikv` package |
//!
//! # Guarantees
//! By default an acknowledged write survives a power loss; [`Durability`] has the faster levels. Recovery restores a
//! prefix of the commits, each of them whole. A snapshot or scan sees one point in time. Corrupt data is never returned,
//! but reported as [`ErrorKind::Corruption`] with its file and offset. After a failed write or sync of the log, no
//! write is acknowledged until the database is reopened.
//!
//! # Features
//! Without any features, the crate needs no tokio, serde or C compiler.
//!
//! | Feature | Default | Adds |
//! |---|---|---|
//! | `serde-json` | yes | the `Json` codec |
//! | `postcard` | yes | the `Postcard` codec |
//! | `zstd` | yes | zstd compression through the C library; existing zstd data is readable without it |
//! | `async` | yes | `async_aof` and `LSMStorageEngine`; [`AsyncDb`] needs it only under tokio's paused clock |
//! | `replicated-map` | no | the `replicated` module, on Linux; needs tokio and a C compiler |
//! | `uuid` | no | `uuid::Uuid` as a map key |
//! | `s3` | no | `aof::archive::s3`, which archives the record log to S3 |

mod library;

#[cfg(all(feature = "replicated-map", target_os = "linux"))]
pub use library::replicated;
pub use library::{aof, async_db, backup, env, lsm, typed};

#[cfg(feature = "serde-json")]
pub use aidb_engine::Json;
#[cfg(feature = "postcard")]
pub use aidb_engine::Postcard;
#[cfg(any(feature = "serde-json", feature = "postcard"))]
pub use aidb_engine::Unchecked;
pub use aidb_engine::{
    AsyncDb, AsyncIndexedMap, AsyncKeyspace, AsyncMap, AsyncWatcher, Builder, CheckpointReport, ColdStorage,
    CommitInfo, CompactionPause, CompactionStyle, Compression, CorruptValue, Cursor, DB, DbIterator, Durability, Entry,
    Error, ErrorKind, Index, IndexedMap, IngestBatch, IntegrityReport, KeyIterator, KeyRing, Keyspace, KeyspaceOptions,
    KeyspaceStatistics, Map, MapDef, MergeOperator, Options, Plain, PrefixFilter, ReadOnly, Readable, Release,
    RepairOptions, RepairReport, Result, Savepoint, SeqNum, Sequence, Snapshot, Statistics, Transaction,
    TransactionOptions, Value, Verified, WatchEvent, Watcher, WriteBatch, WriteOptions, key_enum, key_newtype, repair,
};
#[cfg(feature = "async")]
pub use aidb_engine::{CompactionConfig, LSMStorageEngine, async_aof, storage_engine};
pub use aidb_env::{buggify, sometimes};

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
