//! What an application can configure, and the limits that follow from it.
//!
//! | module | content |
//! |---|---|
//! | `options`, `declarations` | options, and the settings supplied before the database opens |
//! | `merge`, `compaction_filter`, `events` | the application's callbacks |
//! | `prefix_filter` | the rule that extracts key prefixes for Bloom filters |
//! | `budget`, `disk_limit` | the shares of the memory budget and of a size limit for the files |
//! | `knobs` | thresholds that the simulator lowers |

pub(super) mod budget;
pub(super) mod compaction_filter;
pub(super) mod declarations;
pub(super) mod disk_limit;
pub(super) mod events;
pub(crate) mod knobs;
pub mod merge;
pub mod options;
pub(super) mod prefix_filter;
