//! Point-in-time views of a keyspace, and the read path.
//!
//! | module | content |
//! |---|---|
//! | `version` | the tables and memtables in use |
//! | `tree`, `swap_cell` | mutable per-keyspace state, and the cell that holds its current view |
//! | `internal_keyspaces` | the names of the catalog and the indexes of typed maps |
//! | `estimate` | key count and range size estimates |
//! | `prefix_scan` | the tables that a scan within one key prefix has to read |
//! | `read_debt` | read-triggered compaction |
//! | `lost` | makes reads fail where a corrupt block was |
//! | `cached` | point lookups that never read from disk |
//! | `early_reads` | starts the reads of many point lookups together |
//! | `db_iter`, `skip_ranges` | cursors over visible entries; key ranges without live keys |

mod cached;
pub mod db_iter;
mod early_reads;
pub mod estimate;
pub(super) mod internal_keyspaces;
mod lost;
mod prefix_scan;
pub(super) mod read_debt;
pub(super) mod skip_ranges;
pub(super) mod swap_cell;
pub(super) mod tree;
pub(super) mod version;
