//! [`Readahead`] lets a cursor fetch consecutive small blob records with one read.

use super::format::Reference;
use crate::lsm::config::knobs;

/// One cursor's buffer of unverified bytes from a blob file.
#[derive(Debug, Default)]
pub(in crate::lsm) struct Readahead {
    file_no: u64,
    /// The file offsets of the first record in the current sequence, and of the record that would continue it.
    first: u64,
    next: u64,
    buffer: Vec<u8>,
    buffer_offset: u64,
}

impl Readahead {
    /// Returns a record's stored bytes, or `None` if the caller should read it alone. `read` takes an offset and a
    /// maximum length. Reads grow with the sequence, which bounds the waste when a scan ends early.
    pub(super) fn record(
        &mut self,
        Reference { file_no, offset, bytes }: Reference,
        read: impl FnOnce(u64, u64) -> Option<Vec<u8>>,
    ) -> Option<&[u8]> {
        if (file_no, offset) != (self.file_no, self.next) {
            *self = Readahead { file_no, first: offset, ..Readahead::default() };
        }
        self.next = offset.checked_add(bytes)?;

        if self.next > self.buffer_offset + self.buffer.len() as u64 {
            let wanted = knobs::BLOB_READAHEAD_BYTES_MAX.cap(offset - self.first);
            if knobs::BLOB_READAHEAD_RECORD_BYTES_MAX.is_exceeded(bytes) || wanted < 2 * bytes {
                return None;
            }
            self.buffer = read(offset, wanted)?;
            self.buffer_offset = offset;
        }
        self.buffer.get((offset - self.buffer_offset) as usize..)?.get(..bytes as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of reads that these 100-byte records take, each given by its file and its index there.
    fn reads(records: impl Iterator<Item = (u64, u64)>) -> usize {
        let contents =
            |file_no: u64, at: u64, len: u64| (at..at + len).map(|at| (at + file_no) as u8).collect::<Vec<_>>();
        let mut ahead = Readahead::default();
        let mut reads = 0;
        for (file_no, index) in records {
            let offset = index * 100;
            let read = |at, len| {
                reads += 1;
                Some(contents(file_no, at, len))
            };
            match ahead.record(Reference { file_no, offset, bytes: 100 }, read) {
                Some(found) => assert_eq!(found, contents(file_no, offset, 100)),
                None => reads += 1,
            }
        }
        reads
    }

    #[test]
    fn only_consecutive_records_of_one_file_share_reads() {
        assert_eq!(reads((0..64).map(|index| (1, index))), 7);
        assert_eq!(reads((0..64).rev().map(|index| (1, index))), 64);
        assert_eq!(reads((0..12).map(|index| (1 + index / 6, index))), 8);
    }
}
