//! The records that a cursor yields: the borrowed [`RecordRef`] and the owned [`Record`].

use crate::log::types::Lsn;
use bytes::Bytes;

/// One record, borrowed from the cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordRef<'a> {
    /// Its id.
    pub id: u64,
    /// Its start in the log; the first record of a batch has the position of the batch.
    pub lsn: Lsn,
    /// Timestamp of the record's append group, in microseconds since 1970. Timestamps never decrease along the log.
    pub ts: u64,
    /// As appended.
    pub tag: u32,
    /// As appended; may be empty.
    pub bytes: &'a [u8],
}

impl RecordRef<'_> {
    /// Copies the record.
    pub fn to_record(&self) -> Record {
        let bytes = Bytes::copy_from_slice(self.bytes);
        Record { id: self.id, lsn: self.lsn, ts: self.ts, tag: self.tag, bytes }
    }
}

/// One record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Its id.
    pub id: u64,
    /// Its start in the log; the first record of a batch has the position of the batch.
    pub lsn: Lsn,
    /// Timestamp of the record's append group, in microseconds since 1970. Timestamps never decrease along the log.
    pub ts: u64,
    /// As appended.
    pub tag: u32,
    /// The record's contents, possibly empty. They are allocated separately, so keeping a record pins no other memory.
    pub bytes: Bytes,
}
