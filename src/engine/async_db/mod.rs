//! [`AsyncDb`] and its handles. The module `aidb::async_db` documents their ordering and cancellation.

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
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("async_ack_before_sync", "an async write completes without waiting for its sync"),
    ("async_transaction_not_synced", "a transaction closure's result is returned before its commit is durable"),
    ("async_cancelled_write_overtaken", "a cancelled write loses its place in the queue to later writes"),
    ("async_cancelled_page_lost", "a scan forgets the entries that a cancelled `next_page` had collected"),
    ("async_close_overtakes_writes", "an async close does not wait for the writes that are queued"),
];
