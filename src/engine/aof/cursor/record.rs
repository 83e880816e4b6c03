//! The records that a cursor yields: the borrowed [`RecordRef`] and the owned [`Record`].

use crate::log::types::Lsn;
use bytes::Bytes;

/// One record, borrowed from the cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordRef<'a> {
    /// The record ID.
    pub id: u64,
    /// The record's position in the log. A batch's first record has the same position as the batch.
    pub lsn: Lsn,
    /// Timestamp of the record's append group, in microseconds since 1970. Timestamps never decrease along the log.
    pub ts: u64,
    /// The caller-defined tag.
    pub tag: u32,
    /// The record's contents, possibly empty.
    pub bytes: &'a [u8],
}

impl RecordRef<'_> {
    /// Copies the record.
    pub fn to_record(&self) -> Record {
        let bytes = Bytes::copy_from_slice(self.bytes);
        Record { id: self.id, lsn: self.lsn, ts: self.ts, tag: self.tag, bytes }
    }
}

/// An owned record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The record ID.
    pub id: u64,
    /// The record's position in the log. A batch's first record has the same position as the batch.
    pub lsn: Lsn,
    /// Timestamp of the record's append group, in microseconds since 1970. Timestamps never decrease along the log.
    pub ts: u64,
    /// The caller-defined tag.
    pub tag: u32,
    /// The record's contents, possibly empty. They are allocated separately, so keeping a record pins no other memory.
    pub bytes: Bytes,
}
