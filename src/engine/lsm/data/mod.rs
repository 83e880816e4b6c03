//! In-memory data structures and on-disk formats.
//!
//! | module | content |
//! |---|---|
//! | `batch` | write batches, and their records in the log |
//! | `memtable` | entries in memory |
//! | `table`, `values` | sorted tables (SSTables) and blob files |
//! | `manifest` | the list of these files |
//! | `ranges` | range deletes: their tombstones, and the entries they hide |
//! | `ttl` | values that expire, and their clock |
//! | `internal_iterator` | cursors over entries |

#[doc(hidden)]
pub mod batch;
#[doc(hidden)]
pub mod internal_iterator;
#[doc(hidden)]
pub mod manifest;
#[doc(hidden)]
pub mod memtable;
#[doc(hidden)]
pub mod ranges;
#[doc(hidden)]
pub mod table;
#[doc(hidden)]
pub mod ttl;
#[doc(hidden)]
pub mod values;
