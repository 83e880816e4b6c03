//! The thresholds of the segmented log that the simulator lowers; see `aidb_env::knob::Knob`.

use super::format::FRAME_BYTES;

aidb_env::declare_knobs! {
    // Appends

    /// Size of the write buffer of the engine's WAL, and the default for other logs.
    BUFFER_BYTES: usize = "aof.buffer", 128 << 10, min 1;
    /// Maximum payload size of a shared frame.
    JOINED_BYTES: usize = "log.joined_bytes", super::types::JOINED_BYTES as u64, min 1;
    /// Payloads at least this large are written directly from the caller's memory to avoid a copy. They must be larger
    /// than a frame header.
    DIRECT_BYTES: usize = "log.direct_bytes", 256 << 10, min FRAME_BYTES as u64 + 1;
    /// Small parts of a direct payload are gathered up to this size, so that they are not written one by one.
    GATHER_BYTES: usize = "log.gather_bytes", 64 << 10, min 1;
    /// Writeback starts once half of the unsynced bytes were written since it last started, but at least this many, so
    /// that small groups go straight to a sync.
    WRITEBACK_BYTES_MIN: u64 = "log.writeback_bytes", 256 << 10, min 1;
    /// Number of wait slots per generation of group commit. Threads share slots if there are more of them.
    WAIT_SLOTS: u64 = "log.wait_slots", 32, min 1;
    /// Maximum number of generations that skip gathering after an incomplete one.
    GATHER_BACKOFF_MAX: u32 = "log.gather_backoff", 64, min 1;

    // Segments

    /// Once a sync covers this many bytes, or this many are unsynced, space is preallocated without zeroing. Zeroing
    /// saves each sync a block map update, but costs as much as writing the data.
    STREAM_BYTES: u64 = "log.stream_bytes", 128 << 10, min 1;
    /// Initial preallocation step, in blocks. It starts small because the next sync has to flush the zeros.
    AHEAD_BLOCKS_MIN: u64 = "log.ahead_blocks_min", 16, min 1;
    /// Maximum preallocation step, in blocks.
    AHEAD_BLOCKS_MAX: u64 = "log.ahead_blocks_max", 256, min 1;
    /// Preallocation step for streaming workloads, in blocks.
    STREAM_AHEAD_BLOCKS: u64 = "log.stream_ahead_blocks", 16 << 10, min 1;
    /// How much of a spare is zeroed between syncs. Kept small to avoid delaying syncs of other files. Less than a
    /// block would work, but use up the steps of a run.
    SPARE_STEP_BYTES: u64 = "log.spare_step_bytes", 512 << 10, min 4 << 10;
    /// Blocks allocated for the next segment before the active one ends. The minimum holds the header and one more
    /// block.
    NEXT_BLOCKS: u64 = "log.next_blocks", 1024, min 2;
    /// Maximum number of bytes that are carried over a roll: enough to sustain 80 MB/s of appends for 50 ms.
    CARRIED_BYTES_MAX: u64 = "aof.carried", 4 << 20, min 1;
    /// A compact frame has no timestamp, so a full one is written once the last timestamp is this many microseconds old.
    TS_AGE_MICROS_MAX: u64 = "log.timestamp_age_micros", 1_000_000, min 1;

    // Reads and recovery

    /// Read-ahead size for sequential scans. Less would work, but with disk latency a recovery would outlast the
    /// deadlines of the checkers.
    WINDOW_BYTES: usize = "log.window_bytes", 256 << 10, min 256;
    /// Read size in the search for a valid frame after a bad one. It covers all preallocated space, so the minimum is
    /// larger.
    SEARCH_BYTES: usize = "log.search_bytes", 256 << 10, min 4 << 10;
    /// Initial read size when the caller may need only a few frames. It doubles with each read.
    PROBE_BYTES: usize = "log.probe_bytes", 8 << 10, min 1;
    /// Number of opens that always start a new segment, however short the last one is.
    OPENS_WITH_NEW_SEGMENT: u64 = "aof.opens_apart", 8, min 1;
    /// Size of the buffer for copying a recovered tail. A smaller one would work, but use up the steps of a run.
    COPY_BYTES: usize = "log.copy_bytes", 256 << 10, min 64;
    /// Maximum chunk size when a tail is rewritten in place. Smaller chunks would work, but use up the steps of a run.
    REWRITE_CHUNK_BYTES_MAX: u64 = "log.rewrite_chunk_bytes", 1 << 20, min 256;
}
