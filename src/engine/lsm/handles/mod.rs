//! The handles that applications use, and most of the public API.
//!
//! | module | content |
//! |---|---|
//! | `builder` | the settings for opening a database |
//! | `db`, `handle`, `keyspace`, `snapshot` | the engine, its keyspaces, and views of them |
//! | `txn` | transactions |
//! | `subscribe` | starting a watch |
//! | `reader`, `readable`, `byte_range` | the reads that these share, and their public traits |
//! | `clear` | deleting a prefix or a whole keyspace |
//! | `multi_get`, `first_last`, `remaining_ttl` | batched lookups; first and last entry; remaining TTL |
//! | `repair_by_copy` | corruption reports, scrubbing, and repair from a replica |
//! | `corrupt_values`, `table_losses` | finding and discarding what corrupt blob files and tables have lost |
//! | `resources`, `disk_usage` | the memory budget and free disk space; the size limit for files |
//! | `sizes`, `pause` | size estimates and keyspace statistics; pausing compactions |
//! | `export_guard` | keeps exports out of the compaction reserve |
//! | `features` | the minimum release that the data requires |
//! | `map_support` | index keyspaces and format changes, for typed maps |
//! | `identity` | the database's ID, and the record that its data was set back |
//! | `in_memory` | databases in memory |
//! | `ops` | checkpoints, backups, read-only access, ingest and repair |

pub(super) mod builder;
pub(super) mod byte_range;
mod clear;
pub(super) mod corrupt_values;
pub mod db;
pub(super) mod disk_usage;
mod export_guard;
mod features;
pub(super) mod first_last;
pub(super) mod handle;
pub(super) mod identity;
mod in_memory;
pub mod keyspace;
pub(super) mod map_support;
pub(super) mod multi_get;
pub mod ops;
pub(super) mod pause;
pub(super) mod readable;
pub(super) mod reader;
pub(super) mod remaining_ttl;
pub(super) mod repair_by_copy;
mod resources;
pub(super) mod sizes;
pub mod snapshot;
mod subscribe;
pub mod table_losses;
pub mod txn;
