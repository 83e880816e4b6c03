//! The database directory and the health of its files, regardless of the entries in them.
//!
//! | module | content |
//! |---|---|
//! | `file_names`, `file_writer`, `crypt` | file names, write buffering and encryption |
//! | `cold`, `reserve`, `quarantine` | cold storage, the full-disk reserve and quarantine |
//! | `gate` | the format marker that locks out older releases |
//! | `identity` | what tells a database from its copies and its earlier states |
//! | `corruption`, `open_retry`, `device_watch` | corruption tracking, retries on open, and hung I/O detection |

pub mod cold;
pub mod corruption;
pub mod crypt;
pub(super) mod device_watch;
pub mod file_names;
pub(super) mod file_writer;
pub mod gate;
pub mod identity;
pub mod open_retry;
pub mod quarantine;
pub(super) mod reserve;
