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
//! Concurrent writes share syncs, and no task reads a write before the sync that its writer asked for.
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

pub use aidb_engine::async_db::{
    AsyncDb, AsyncIndexView, AsyncIndexedMap, AsyncIndexedView, AsyncKeyspace, AsyncMap, AsyncMapHandle, AsyncMapView,
    AsyncSequence, AsyncSnapshot, AsyncView, AsyncWatcher, IndexScan, Scan,
};
