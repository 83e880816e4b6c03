//! The types that programs hold, and most public calls.
//!
//! | module | content |
//! |---|---|
//! | `builder` | the settings for opening a database |
//! | `db`, `handle`, `keyspace`, `snapshot` | the engine, its keyspaces, and views of them |
//! | `txn` | transactions |
//! | `reader`, `readable`, `byte_range` | the reads that these share, and their public traits |
//! | `clear` | deleting a prefix or a whole keyspace |
//! | `multi_get`, `ends`, `lifetime` | gets of many keys; first and last entry; remaining time of a value |
//! | `repair_by_copy` | the damage that is known, the scrub, and tables that a copy has replaced |
//! | `resources` | the budget of memory, and the space on the disk |
//! | `sizes`, `pause` | size estimates and keyspace statistics; pausing compactions |
//! | `export_guard` | keeps exports out of the compaction reserve |
//! | `features` | the releases that the data needs |
//! | `in_memory` | databases in memory |
//! | `ops` | operations on the whole directory: checkpoints, backups, reading beside the writer, ingest, repair |

pub(super) mod builder;
pub(super) mod byte_range;
mod clear;
pub mod db;
pub(super) mod ends;
#[cfg(feature = "command")]
mod export_guard;
mod features;
pub(super) mod handle;
pub(super) mod in_memory;
pub mod keyspace;
pub(super) mod lifetime;
pub(super) mod multi_get;
pub mod ops;
pub(super) mod pause;
pub(super) mod readable;
pub(super) mod reader;
pub(super) mod repair_by_copy;
mod resources;
pub(super) mod sizes;
pub mod snapshot;
pub mod txn;
