//! Layer 3: [`Aof`], a record store built on the segmented log.
//!
//! The store assigns record IDs, syncs according to a flush strategy, applies age and size retention, and archives
//! sealed segments.
//!
//! | file | job |
//! |---|---|
//! | `store` | [`Aof`] |
//! | `record` | records within a frame |
//! | `cursor` | sequential reads |
//! | `manifest` | the state of each segment |
//! | `archive` | segments in object storage |
//! | `tiered` | archived and local segments as one sequence |
//! | `reader_pool` | limits on cursors and open segments |
//! | `knobs` | thresholds that the simulator lowers |
//!
//! Rules R1 to R11, cited in these files, are defined in the `log` module.

pub mod archive;
#[cfg(test)]
mod crypt_tests;
pub mod cursor;
pub(crate) mod knobs;
pub mod manifest;
pub mod reader_pool;
pub mod record;
pub mod store;
pub mod tiered;
#[cfg(test)]
mod view_tests;

pub use cursor::{Cursor, CursorStart, CursorStream, Record, RecordRef, Until};
pub use manifest::{SegmentEntry, SegmentStatus};
pub use store::{
    Aof, AofConfig, AofConfigBuilder, AofReader, ArchiveConfig, DurableWatch, FlushStrategy, PerformanceMetrics,
    Retention, Ticket,
};

pub use crate::log::{Append, Appended, Find, Frame, FrameKind, Log, LogOptions, SegmentInfo};
pub use crate::log::{DAMAGE_PLANTED_BUGS, FULL_PLANTED_BUGS, MARKS, PLANTED_BUGS, STORE_MARKS, STORE_PLANTED_BUGS};
pub use crate::log::{
    Damage, Distribution, FlushCause, FlushControllerMetrics, KeyRing, LogError, LogStats, Lsn, RecoveryReport,
    VerifyReport, Visibility,
};
