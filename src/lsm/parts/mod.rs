//! The parts of the engine that know nothing of its entries: names, encryption, the cache, options, marks of damage.
//!
//! | module | content |
//! |---|---|
//! | `options`, `declarations`, `merge`, `compaction_filter`, `events` | the settings of users, and their code that the engine calls |
//! | `file_names`, `file_writer`, `crypt` | names of files, their buffer, their encryption |
//! | `cold`, `reserve`, `set_aside` | a second directory; space for a full device; files that wait for a repair |
//! | `budget`, `cache`, `value` | the shares of the memory; blocks in memory; the values that reads return |
//! | `prefix_filter` | the rule that extracts key prefixes for Bloom filters |
//! | `gate` | the mark that keeps earlier releases away |
//! | `damage`, `second_look`, `device_watch` | the marks on damaged files; damage or a passing error at an open; reads that hang |
//! | `counters`, `striped`, `timings`, `swap_cell`, `write_throttle` | counters, latencies, a cell for readers, the pace of writers |

pub(super) mod budget;
pub mod cache;
pub mod cold;
pub(super) mod compaction_filter;
pub(super) mod counters;
pub mod crypt;
pub(super) mod damage;
pub(super) mod declarations;
pub(super) mod device_watch;
pub(super) mod events;
pub(crate) mod file_names;
pub(super) mod file_writer;
pub(super) mod gate;
pub mod merge;
pub mod options;
pub(super) mod prefix_filter;
pub(super) mod reserve;
#[doc(hidden)]
pub mod second_look;
pub mod set_aside;
pub(super) mod striped;
pub(super) mod swap_cell;
pub(super) mod timings;
pub mod value;
pub(super) mod write_throttle;
