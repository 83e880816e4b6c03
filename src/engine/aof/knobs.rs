//! The thresholds of the record log that the simulator lowers; see `aidb_env::knob::Knob`.

use super::archive::format::{BLOCK_BYTES, TRAILER_BYTES};
use std::time::Duration;

aidb_env::declare_knobs! {
    // The store

    /// If a batch's average record is smaller than this, the batch is copied into one buffer, which is cheaper than
    /// checksumming many small slices.
    SMALL_RECORD_BYTES: usize = "aof.small_record_bytes", 1 << 10, min 0;
    /// Number of unsynced bytes that triggers a sync under `FlushStrategy::Async`.
    ASYNC_BYTES: u64 = "aof.async_bytes", 8 << 20, min 1;
    /// Idle time after which the background thread goes dormant until the next append.
    DORMANT_AFTER: Duration = "aof.dormant_after_ms", 8000, min 1;
    /// How long to wait before retrying a failed spare creation. Appends allocate their own space in the meantime.
    SPARE_RETRY_DELAY: Duration = "aof.spare_retry_ms", 10_000, min 50;
    /// Maximum number of clock jumps to track. Beyond this, the oldest two are merged.
    CLOCK_JUMPS_MAX: usize = "aof.clock_jumps", 16, min 1;
    /// Maximum number of background errors to retain.
    ERRORS_KEPT_MAX: usize = "aof.errors_kept", 64, min 1;
    /// Segment size of the manifest log, as a multiple of the header size. A log accepts no less than the minimum.
    MANIFEST_SEGMENT_BLOCKS: u64 = "aof.manifest_segment_blocks", 64, min 2;
    /// The minimum size assumed for a snapshot of the manifest, so that a small state is not rewritten too often.
    MANIFEST_STATE_BYTES_MIN: u64 = "aof.manifest_state_bytes", 16 << 10, min 1;

    // The archive

    /// Maximum number of archiver steps before the background thread checks for other work.
    ARCHIVER_STEPS_MAX: usize = "aof.archiver_steps", 64, min 1;
    /// Number of least recently used blocks to consider when looking for one whose segment has no reader.
    EVICTION_CANDIDATES: usize = "aof.eviction_candidates", 32, min 1;
    /// Size of the buffer for copying an object to a directory.
    COPY_BYTES: u64 = "aof.copy_bytes", 1 << 20, min 1;
    /// Size of an object's write buffer.
    OBJECT_WRITE_BYTES: usize = "aof.object_write_bytes", 4 * BLOCK_BYTES as u64, min 1;
    /// Maximum number of blocks fetched in one request.
    OBJECT_READ_BLOCKS: u64 = "aof.object_read_blocks", 16, min 1;
    /// Size of the initial read from the end of an object, which covers the trailer, summary and index for a 128 MiB
    /// image. It must cover the trailer.
    OBJECT_TAIL_BYTES: u64 = "aof.object_tail_bytes", 16 << 10, min TRAILER_BYTES as u64;
    /// Maximum readahead, in blocks.
    READAHEAD_BLOCKS_MAX: u64 = "aof.readahead_blocks", 16, min 1;
    /// Maximum bytes of an upload that are read back per archiver step. Less would work, but use up the steps of a run.
    VERIFY_STEP_BYTES: u64 = "aof.verify_step_bytes", 32 << 20, min 512;
    /// Maximum bytes that are read back per request, with the same minimum.
    VERIFY_READ_BYTES: u64 = "aof.verify_read_bytes", 4 << 20, min 512;
}
