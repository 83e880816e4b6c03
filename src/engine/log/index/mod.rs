//! Lookup by record ID or timestamp within a segment. A [`SegmentIndex`] combines a [`SparseIndex`] with summary
//! counts.
//!
//! The write buffer maintains the active segment's index under the append lock, a sealed segment stores it in its
//! footer, and readers rebuild it by scanning if there is no footer. All three index the same frames, so the results
//! are identical.
//!
//! **Invariants:** entries ascend in position and time. Every entry is the start of a DATA frame, and the first such
//! frame has one. The next entry is the first DATA frame that begins [`STEP_BYTES`] or more after the last one.
//! **Tripped by** `aof_index_points_past`. **Checked by** `entries_are_a_step_apart_and_found_from_both_sides`.

pub mod format;

use super::format::FrameKind;

/// Minimum distance between two entries, in bytes.
pub const STEP_BYTES: u64 = 4096;

/// The position of a DATA frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IndexEntry {
    /// The frame's first record ID.
    pub id: u64,
    /// The frame timestamp, in microseconds since 1970.
    pub ts: u64,
    /// The frame's LSN.
    pub lsn: u64,
}

/// A segment's index entries, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SparseIndex {
    entries: Vec<IndexEntry>,
}

impl SparseIndex {
    /// Builds an index from existing entries, oldest first.
    pub fn from_entries(entries: Vec<IndexEntry>) -> SparseIndex {
        SparseIndex { entries }
    }

    /// Indexes a DATA frame unless it is too close to the previous entry. Frames must be passed in order.
    pub fn note(&mut self, frame: IndexEntry) {
        if let Some(last) = self.entries.last() {
            assert!(last.lsn < frame.lsn && last.ts <= frame.ts, "frames must be indexed in order");
            if frame.lsn - last.lsn < STEP_BYTES {
                return;
            }
        }
        self.entries.push(frame);
    }

    /// Returns the entries.
    pub fn entries(&self) -> &[IndexEntry] {
        &self.entries
    }

    /// Returns the last indexed frame whose first ID is `id` or lower, or `None` if the first frame is after it.
    pub fn at_id(&self, id: u64) -> Option<u64> {
        let count = self.entries.partition_point(|entry| entry.id <= id);
        Some(self.entries.get(count.checked_sub(1)?)?.lsn)
    }

    /// Returns the last indexed frame that is older than `ts`, or `None` if the first frame is not.
    pub fn at_time(&self, ts: u64) -> Option<u64> {
        let count = self.entries.partition_point(|entry| entry.ts < ts);
        Some(self.entries.get(count.checked_sub(1)?)?.lsn)
    }

    /// Returns the last indexed frame that begins at `lsn` or before, or `None` if the first frame begins after it.
    pub fn at_lsn(&self, lsn: u64) -> Option<u64> {
        let count = self.entries.partition_point(|entry| entry.lsn <= lsn);
        Some(self.entries.get(count.checked_sub(1)?)?.lsn)
    }
}

/// The frame metadata needed for indexing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Noted {
    /// The frame's LSN.
    pub lsn: u64,
    /// The frame type.
    pub kind: FrameKind,
    /// Number of records in the frame.
    pub count: u16,
    /// Payload length in bytes.
    pub len: u32,
    /// The frame's first record ID.
    pub first_id: u64,
    /// The frame timestamp, in microseconds since 1970.
    pub ts: u64,
}

/// A segment's sparse index and summary counts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SegmentIndex {
    /// Maps record IDs and timestamps to positions.
    pub sparse: SparseIndex,
    /// Number of user frames.
    pub frames: u64,
    /// Number of records in DATA frames.
    pub records: u64,
    /// Total payload size of the user frames.
    pub payload_bytes: u64,
    /// The first record ID in any DATA frame.
    pub first_id: Option<u64>,
    /// One past the last record ID in any DATA frame.
    pub next_id: u64,
    /// Timestamp of the first user frame, or 0 if there is none.
    pub first_ts: u64,
    /// Timestamp of the last user frame, or 0 if there is none.
    pub last_ts: u64,
}

impl SegmentIndex {
    /// Creates an empty index for a segment whose records start at `base_id`.
    pub fn new(base_id: u64) -> SegmentIndex {
        SegmentIndex { next_id: base_id, ..SegmentIndex::default() }
    }

    /// Adds the next frame to the index. Internal frames are ignored.
    pub fn note(&mut self, frame: &Noted) {
        if !frame.kind.is_callers() {
            return;
        }
        if self.frames == 0 {
            self.first_ts = frame.ts;
        }

        self.frames += 1;
        self.payload_bytes += u64::from(frame.len);
        self.last_ts = frame.ts;
        if frame.kind == FrameKind::Data {
            self.records += u64::from(frame.count);
            self.first_id.get_or_insert(frame.first_id);
            self.next_id = frame.first_id.saturating_add(u64::from(frame.count));
            self.sparse.note(IndexEntry { id: frame.first_id, ts: frame.ts, lsn: frame.lsn });
        }
    }

    /// Accounts for `count` records, `len` bytes in total, that were merged into the last DATA frame.
    pub fn extend(&mut self, count: u16, len: u32) {
        self.payload_bytes += u64::from(len);
        self.records += u64::from(count);
        self.next_id = self.next_id.saturating_add(u64::from(count));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_a_step_apart_and_found_from_both_sides() {
        let mut index = SparseIndex::default();
        assert_eq!((index.at_id(1), index.at_time(1)), (None, None));
        for number in 0..100 {
            index.note(IndexEntry { id: 10 + number, ts: 1000 + number / 50, lsn: 80 + number * 1000 });
        }
        let lsns: Vec<u64> = index.entries().iter().map(|entry| entry.lsn).collect();
        assert_eq!(lsns[..3], [80, 5080, 10080]);
        assert_eq!((index.at_id(9), index.at_id(10), index.at_id(14)), (None, Some(80), Some(80)));
        assert_eq!((index.at_id(15), index.at_id(u64::MAX)), (Some(5080), Some(95080)));
        assert_eq!((index.at_lsn(79), index.at_lsn(5080), index.at_lsn(10079)), (None, Some(5080), Some(5080)));
        assert_eq!((index.at_time(1000), index.at_time(1001), index.at_time(9000)), (None, Some(45080), Some(95080)));
    }
}
