//! Operations on the whole directory of an engine, besides reads and writes.
//!
//! | module | job |
//! |---|---|
//! | [`backup`] | keeps past states in a directory, sharing tables between them, and restores them |
//! | [`checkpoint`] | creates a second directory that opens with the committed data |
//! | [`read_only`] | reads a directory while another process writes it |
//! | [`ingest`] | loads sorted entries straight into tables |
//! | [`repair`] | makes a damaged directory open again, and reports the losses |
//! | `live_files` | holds the tables and the log of one moment |
//! | `pinned` | lends the files of one moment to a caller that copies them |
//! | `dir_builder` | fills a new directory that opens complete or not at all |
//! | `files` | links and copies files for the others |
//!
//! Each runs on its caller's thread. Writers, flushes and compactions continue.

pub mod backup;
pub mod checkpoint;
mod dir_builder;
mod files;
pub mod ingest;
mod live_files;
#[cfg(feature = "command")]
pub(crate) mod pinned;
pub mod read_only;
pub mod repair;
