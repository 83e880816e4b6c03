//! Building blocks that do not depend on the entry format: file names, encryption, caching, options and corruption
//! tracking.
//!
//! | module | content |
//! |---|---|
//! | `options`, `declarations`, `merge`, `compaction_filter`, `events` | configuration and callbacks |
//! | `file_names`, `file_writer`, `crypt` | file names, write buffering and encryption |
//! | `cold`, `reserve`, `quarantine` | cold storage, the full-disk reserve and quarantine |
//! | `budget`, `cache`, `value` | the memory budget, block cache and `Value` type |
//! | `early_reads` | starting several reads before waiting for the first |
//! | `disk_limit` | the shares of a size limit for the files |
//! | `prefix_filter` | the rule that extracts key prefixes for Bloom filters |
//! | `gate` | the format marker that locks out older releases |
//! | `corruption`, `open_retry`, `device_watch` | corruption tracking, retries on open, and hung I/O detection |
//! | `counters`, `striped`, `timings`, `swap_cell` | metrics and a read-mostly cell |
//! | `write_throttle`, `l0_pacer` | write rate limits |
//! | `knobs` | thresholds that the simulator lowers |

pub(super) mod budget;
#[doc(hidden)]
pub mod cache;
#[doc(hidden)]
pub mod cold;
pub(super) mod compaction_filter;
pub(crate) mod corruption;
pub(super) mod counters;
#[doc(hidden)]
pub mod crypt;
pub(super) mod declarations;
pub(super) mod device_watch;
pub(super) mod disk_limit;
pub(super) mod early_reads;
pub(super) mod events;
pub(crate) mod file_names;
pub(super) mod file_writer;
pub(crate) mod gate;
pub(crate) mod knobs;
pub(super) mod l0_pacer;
pub mod merge;
#[doc(hidden)]
pub mod open_retry;
#[doc(hidden)]
pub mod options;
pub(super) mod prefix_filter;
#[doc(hidden)]
pub mod quarantine;
pub(super) mod reserve;
pub(super) mod striped;
pub(super) mod swap_cell;
pub(super) mod timings;
#[doc(hidden)]
pub mod value;
pub(super) mod write_throttle;
