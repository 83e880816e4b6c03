//! The data behind the sessions, and its files: snapshots, the append-only file, and syncs.

mod append_only;
pub(crate) mod backend;
pub(crate) mod blocking;
pub(crate) mod loading;
mod maxmemory;
pub(crate) mod save;
pub(crate) mod syncer;
