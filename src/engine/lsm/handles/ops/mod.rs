//! Administrative operations on a whole database.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`backup`] | incremental backup and restore |
//! | [`checkpoint`] | creates a point-in-time copy that opens as a database |
//! | [`read_only`] | reads a directory while another process writes it |
//! | [`ingest`] | loads entries straight into tables |
//! | [`repair`] | salvages a corrupt database and reports what was lost |
//! | `live_files` | captures the tables and WAL at one point in time |
//! | `pinned` | pins the live files while a caller copies them |
//! | `dir_builder` | builds a directory that cannot be opened until it is complete |
//! | `files` | helpers for linking and copying files |
//!
//! Each runs on its caller's thread. Writers, flushes and compactions continue.

pub mod backup;
pub mod checkpoint;
mod dir_builder;
mod files;
mod format_guard;
pub mod ingest;
mod live_files;
pub mod pinned;
pub mod read_only;
pub mod repair;
