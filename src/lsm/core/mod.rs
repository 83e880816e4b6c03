//! The running engine: its shared state, and the work that changes it.
//!
//! | module | content |
//! |---|---|
//! | `state`, `tree_index`, `recovery` | shared state, and its recovery on open |
//! | `commit`, `pipeline` | how batches become visible and durable |
//! | `isolation`, `snapshots` | the state of open transactions and snapshots |
//! | `background`, `flusher`, `log_thread` | background threads |
//! | `flush`, `compaction`, `separate`, `wal_trim` | background jobs |
//! | `stall`, `overdraft` | write stalls, and delegating them to the caller |
//! | `memory` | enforcing the memory budget |
//! | `room`, `disk_full` | the free space that compactions need; freeing space on a full device |
//! | `mark` | the format marker that locks out older releases |
//! | `scrub`, `integrity` | checks of the files, in the background and on request |
//! | `stats` | counters and their report |

pub(super) mod background;
pub(super) mod commit;
pub(super) mod compaction;
pub(super) mod disk_full;
pub(super) mod flush;
mod flusher;
pub mod integrity;
pub(super) mod isolation;
pub(super) mod log_thread;
mod mark;
pub(super) mod memory;
pub(super) mod overdraft;
pub(super) mod pipeline;
pub(super) mod recovery;
pub(super) mod room;
pub(super) mod scrub;
pub(super) mod separate;
pub(super) mod snapshots;
mod stall;
pub(super) mod state;
pub mod stats;
pub(super) mod tree_index;
pub(super) mod wal_trim;
