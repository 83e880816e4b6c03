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

pub mod batch;
pub mod internal_iterator;
pub mod manifest;
pub mod memtable;
pub mod ranges;
pub mod table;
pub mod ttl;
pub mod values;
