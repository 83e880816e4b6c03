//! Layer 2: the segmented append-only log used by the engine, the Raft layer and the record store.
//!
//! [`Log`] appends frames to segment files, syncs them with group commit, and recovers them after a crash. A *frame* is
//! the unit of checksumming, and its *LSN* is its byte position in the log. A *roll* switches to the next segment, and
//! a *spare* is an allocated file that can become a segment.
//!
//! ```text
//! append -> buffer (in process) -> write (OS cache) -> sync (durable) -> roll -> truncate -> recycle as a spare
//! ```
//!
//! | file | job |
//! |---|---|
//! | `format` | on-disk format |
//! | `compact` | shorter frames for the engine's WAL |
//! | `names` | file names and types |
//! | `end_marker` | how far the log is known to reach |
//! | `buffer` | frames that are not yet written |
//! | `segment` | creating, renaming, dropping and recycling segment files |
//! | `handle` | [`Log`]: the locks, and the state after a failure |
//! | `group_commit` | one sync for all callers that wait |
//! | `write` | write path and space allocation |
//! | `roll` | segment rollover |
//! | `disk_full` | writes that fail because the device is full |
//! | `scan` | reading frames |
//! | `read` | a segment open for reading |
//! | `chain` | the segments in order, as readers see them |
//! | `segment_lookup` | seeking within a sealed segment |
//! | `view` | read-only access to another process's log |
//! | `tail` | reading the log tail |
//! | `verify` | integrity checks |
//! | `recovery` | opening and crash recovery |
//! | `rewrite` | rewriting a recovered tail in place |
//! | `salvage` | reading the intact part of a corrupt log |
//! | `crypt` | keys, and the encryption of frames |
//! | `sealed` | small files encrypted with the same keys |
//! | `index` | finding a record in a segment |
//! | `notifier` | waking waiting readers |
//! | `metrics` | counting flushes |
//! | `knobs` | thresholds that the simulator lowers |
//!
//! Each user has its own log directory. The code refers to these **rules** by number:
//!
//! - **R1** Nothing is appended to a file with a recovered tail: a new segment continues the log.
//! - **R2** Each frame records the durable LSN at the time it was created. A bad frame is corruption if it is not in
//!   the last segment, or if a valid frame records a durable LSN past it. Otherwise it is a torn tail.
//! - **R3** Recovery syncs frames past the last recorded durable LSN before returning them, as they may only be cached.
//! - **R4** A segment is durable before the next one is renamed into place.
//! - **R5** A segment's name is durable before anything in it is acknowledged as durable.
//! - **R6** Segments and frames are contiguous in number, position and, optionally, ID.
//! - **R7** A failed write or sync poisons the log until it is reopened. The exceptions, a write that runs out of space
//!   and an operation not attempted for lack of a file descriptor, are acknowledged only once they complete.
//! - **R8** Appends are acknowledged in LSN order.
//! - **R9** A spare file is kept in reserve so that the log can be opened on a full disk.
//! - **R10** Opening the log accounts for every file in its directory.
//! - **R11** A segment that is being read may be unlinked, but is never overwritten.
//! - **R12** A log that has lost its newest segment, or frames from before its last open or close, is corrupt.
//!
//! For each rule, [`PLANTED_BUGS`] or a sibling list has a bug that violates it, which the simulator must detect.

mod buffer;
pub mod chain;
pub mod compact;
pub mod crypt;
mod disk_full;
mod end_marker;
pub mod error;
pub mod format;
mod group_commit;
pub mod handle;
pub mod index;
pub(crate) mod knobs;
pub mod metrics;
pub mod names;
pub mod notifier;
pub mod read;
mod recovery;
mod rewrite;
mod roll;
pub mod salvage;
pub mod scan;
pub mod scrub;
pub mod sealed;
#[cfg(test)]
mod sealed_tests;
pub mod segment;
mod segment_lookup;
pub mod tail;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod test_env;
#[cfg(test)]
mod tests;
pub mod types;
pub mod verify;
pub mod view;
mod write;

pub use chain::Visibility;
pub use crypt::KeyRing;
pub use error::LogError;
pub use format::FrameKind;
pub use handle::Log;
pub use metrics::{Distribution, FlushCause, FlushControllerMetrics};
pub(crate) use segment::random_bytes;
pub use types::{Append, Appended, Find, Frame, LogOptions, LogStats, Lsn, RecoveryReport, SegmentInfo};
pub use verify::{Damage, VerifyReport};

/// This layer's coverage points. A simulation campaign fails unless it reaches all of them.
pub const MARKS: &[&str] = &[
    "aof.ahead",
    "aof.carried",
    "aof.damage_below_mark",
    "aof.direct",
    "aof.full_disk_open",
    "aof.group",
    "aof.mark",
    "aof.name_renewed",
    "aof.no_reserve",
    "aof.poison",
    "aof.recycle",
    "aof.refused",
    "aof.roll",
    "aof.staged_over_roll",
    "aof.sync_overtaken",
    "aof.tail_copied",
    "aof.torn_tail",
];

/// Bugs that the simulator can enable in this layer, as `(name, effect)` pairs.
pub const PLANTED_BUGS: &[(&str, &str)] = &[
    ("aof_ack_before_sync", "a group is acknowledged without a sync"),
    ("aof_ack_later_appends", "a sync acknowledges what was appended while it ran (R8)"),
    ("aof_append_after_torn_tail", "a recovered segment is appended to (R1)"),
    ("aof_carried_in_memory_only", "frames written during a roll are lost in a process crash"),
    ("aof_gap_ignored", "a missing segment in the middle is not noticed (R6)"),
    ("aof_ignore_sync_error", "a failed sync counts as done (R7)"),
    ("aof_marks_ignored", "recovery mistakes corruption below the durable LSN for a torn tail (R2)"),
    ("aof_marks_never_advance", "frames never advance the recorded durable LSN (R2)"),
    ("aof_no_crc", "checksums are not compared"),
    ("aof_no_dir_sync_on_roll", "a new segment's name is not durable (R5)"),
    ("aof_no_lsn_in_crc", "a frame's checksum omits its position, so recycled frames reappear"),
    ("aof_no_tail_rewrite", "recovery shows a tail that may be in the page cache only (R3)"),
    ("aof_recycle_before_dir_sync", "a dropped segment is overwritten while it may still have its old name"),
    ("aof_refusal_drops_batch", "buffered frames are lost when a full disk rejects an append"),
    ("aof_roll_without_sync", "a segment is not synced before the next begins (R4)"),
    ("aof_sync_beside_roll", "a sync does not wait until the name of the next segment is durable (R5)"),
    ("aof_sync_range_short", "a ranged sync ends before the last byte of its group"),
    ("aof_truncate_too_far", "a segment is dropped although its end is still needed"),
];

/// Like [`PLANTED_BUGS`], for scenarios in which the disk is temporarily full.
pub const FULL_PLANTED_BUGS: &[(&str, &str)] = &[
    ("aof_refused_frame_whole", "an append is refused although all of it was written, and a crash brings it back (R7)"),
    ("aof_replaced_before_dir_sync", "a replaced segment is overwritten while it may still have its name (R5)"),
    ("aof_rewrite_unsaved", "a tail is rewritten in place without saving a copy first (R3)"),
    ("aof_written_inside_frame", "the written end is inside a large frame that waits for space"),
];

/// Like [`PLANTED_BUGS`], for scenarios that corrupt or tear a file at a specific offset.
pub const DAMAGE_PLANTED_BUGS: &[(&str, &str)] = &[
    ("aof_empty_gap_ignored", "lost entries of segments without records are not noticed, and cursors end there"),
    ("aof_end_marker_ignored", "a log that has lost its end opens as a shorter one (R12)"),
    ("aof_end_marker_not_advanced", "the end marker keeps naming the first segment (R12)"),
    ("aof_entry_end_unchecked", "a segment is archived although its end disagrees with the manifest"),
    ("aof_torn_byte_is_damage", "a check reports a write that lacks only its last byte as corruption (R2)"),
];

/// Like [`PLANTED_BUGS`], for bugs that are only reachable or observable through [`crate::log::chain::SegmentChain`]
/// and the record store.
pub const STORE_PLANTED_BUGS: &[(&str, &str)] = &[
    ("aof_ack_into_deleted_file", "a sync counts although its file has been deleted"),
    ("aof_archive_attempt_forgotten", "an upload is abandoned and forgotten, leaking its object"),
    ("aof_archive_collect_unlisted", "objects that are not committed as archived are deleted, listed or not"),
    ("aof_archive_expired_goes_on", "an upload continues after its segment is truncated"),
    ("aof_archive_key_reused", "all attempts of a segment share a key"),
    ("aof_archive_local_deleted_before_commit", "a local segment is deleted before it is committed as archived"),
    ("aof_archive_remote_deleted_under_reader", "an object is deleted while it is being read"),
    ("aof_archive_timeout_is_success", "a put whose outcome is unknown counts as done"),
    ("aof_archive_without_verify", "an object is committed without being read back"),
    ("aof_drain_after_failed_roll", "frames count as written though the roll to their segment has failed"),
    ("aof_fence_not_persisted", "a raised fence is forgotten by a restart"),
    ("aof_index_points_past", "a segment index entry points one frame too far"),
    ("aof_manifest_not_synced", "a manifest commit is acknowledged before it is durable"),
    ("aof_no_reserve", "no spare is kept for a full disk (R9)"),
    ("aof_reader_past_durable", "cursors return records that are not durable (R8)"),
    ("aof_recycle_under_reader", "a dropped segment is overwritten while it is being read (R11)"),
    ("aof_spares_forgotten", "spares are ignored when the log is opened, and stay in the directory (R10)"),
    ("aof_truncate_ignores_pins", "pinned records are truncated"),
    ("aof_truncation_not_persisted", "truncated records are shown again after a restart"),
    ("aof_ttl_uses_wall_only", "ages are counted by the wall clock alone, which may step back"),
];

/// Like [`MARKS`], for code that is only reachable through [`crate::log::chain::SegmentChain`] and the record store.
pub const STORE_MARKS: &[&str] = &[
    "aof.archived",
    "aof.archived_read",
    "aof.attempt_abandoned",
    "aof.background_failed",
    "aof.expired",
    "aof.pressure",
];
