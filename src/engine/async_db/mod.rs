//! The database for async code: [`AsyncDb`] and its handles.
//!
//! Blocking work runs on threads from the [`Env`](crate::env::Env), so these types work with any executor, and under
//! the simulator. A `get` that the memtables or the block cache can answer completes without leaving its task.
//!
//! Reads that need the disk or a merge operator go to one of up to 32 worker threads. A loop of cached reads or scanned
//! entries yields regularly, so that it does not starve other tasks.
//!
//! # Ordering
//! Writes take effect in the order in which their futures were first polled, and a transaction takes its place in that
//! order when its closure returns. A read sees every write that completed before the read was first polled.
//!
//! # Durability
//! A write is as durable as [`Options::durability`](crate::Options::durability) requires when its future completes.
//! Concurrent writes share syncs. Other tasks can read a write just before it is durable, whereas
//! [`AsyncDb::try_transact`] waits until everything that it has read is durable too.
//!
//! A write whose sync fails stays visible until the database is reopened.
//!
//! # Cancellation
//! Any future can be dropped at any point, and one that was never polled does nothing.
//!
//! - A cancelled **read** has no effect.
//! - A cancelled **write** is applied completely, in its place in the order, or not at all. It is skipped only if
//!   16 MiB of cancelled writes are already queued, which bounds memory when requests time out during a write stall.
//!
//! Methods with other rules describe them.
//!
//! # Tests with a paused clock
//! If your tests pause tokio's clock, with `start_paused` or `tokio::time::pause`, enable the `async` feature, at least
//! in `[dev-dependencies]`. The clock then stands still while a call is unfinished, as it does during `spawn_blocking`.
//! Times to live ignore tokio's clock.

mod chunk;
mod db;
mod ingest;
mod keyspace;
mod map;
mod map_index_scan;
mod map_index_view;
mod map_indexed;
mod map_open;
mod map_view;
mod map_writer;
mod scan;
mod sequence;
mod snapshot;
#[cfg(test)]
mod tests;
mod view;
mod watcher;

pub use db::AsyncDb;
pub use keyspace::AsyncKeyspace;
pub use map::AsyncMap;
pub use map_index_scan::IndexScan;
pub use map_index_view::{AsyncIndexView, AsyncIndexedView};
pub use map_indexed::AsyncIndexedMap;
pub use map_view::AsyncMapView;
pub use scan::Scan;
pub use sequence::AsyncSequence;
pub use snapshot::{AsyncMapHandle, AsyncSnapshot};
pub use view::AsyncView;
pub use watcher::AsyncWatcher;

/// Bugs that the simulator can switch on in this layer: name and effect.
#[doc(hidden)]
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("async_ack_before_sync", "an async write completes without waiting for its sync"),
    ("async_transaction_not_synced", "a transaction closure's result is returned before its commit is durable"),
    ("async_cancelled_write_overtaken", "a cancelled write loses its place in the queue to later writes"),
    ("async_cancelled_page_lost", "a scan forgets the entries that a cancelled `next_page` had collected"),
    ("async_close_overtakes_writes", "an async close does not wait for the writes that are queued"),
];
