//! The running engine: its shared state, and the work that changes it.
//!
//! | module | content |
//! |---|---|
//! | `state`, `tree_index`, `recovery` | shared state, and its recovery on open |
//! | `recovery_report`, `closing` | what an open found; what a close does for the next one |
//! | `commit`, `pipeline`, `pending_syncs` | how batches become visible, durable and readable |
//! | `isolation`, `snapshots`, `expiry_holds` | the state of open transactions, snapshots and merges |
//! | `watch` | delivering commits to watchers |
//! | `background`, `flusher`, `log_thread` | background threads |
//! | `flush`, `compaction`, `value_separation`, `wal_trim` | background jobs |
//! | `stall`, `overdraft` | write stalls, and delegating them to the caller |
//! | `write_throttle`, `l0_pacer` | write rate limits |
//! | `memory` | enforcing the memory budget |
//! | `disk_space`, `disk_full` | the free space that compactions need; freeing space on a full device |
//! | `flush_output` | the tables that a flush writes |
//! | `footprint` | the space in use under a disk limit |
//! | `compact_wal` | switching the WAL to compact frames, and back |
//! | `format_marker` | the format marker that locks out older releases |
//! | `scrub`, `integrity` | file verification, in the background and on demand |
//! | `file_watch` | noticing files that an operator has deleted or overwritten |
//! | `stats` | statistics |

pub(super) mod background;
mod closing;
pub(super) mod commit;
mod compact_wal;
pub(super) mod compaction;
pub(super) mod disk_full;
pub(super) mod disk_space;
pub(in crate::lsm) mod expiry_holds;
mod file_watch;
pub(super) mod flush;
mod flush_output;
mod flusher;
pub(super) mod footprint;
mod format_marker;
pub mod integrity;
pub(super) mod isolation;
mod l0_pacer;
pub(super) mod log_thread;
pub(super) mod memory;
pub(super) mod overdraft;
mod pending_syncs;
pub(super) mod pipeline;
pub(super) mod recovery;
pub(super) mod recovery_report;
pub(super) mod scrub;
pub(super) mod snapshots;
mod stall;
pub(super) mod state;
pub mod stats;
pub(super) mod tree_index;
pub(super) mod value_separation;
pub(super) mod wal_trim;
pub(super) mod watch;
mod write_throttle;
