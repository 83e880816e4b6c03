//! Encoding of a write batch, and of the WAL record that holds a commit group.
//!
//! A batch is a sequence of operations of these kinds: 0 delete, 1 put, 2 range delete, 3 merge, 4 put with a TTL, and
//! 7 merge with its commit time. Other kinds are reserved and rejected. Kinds 4 and 7 prefix the value with a timestamp
//! (see [`ttl`](crate::lsm::data::ttl)). Each operation is encoded as:
//!
//! | size | field |
//! |---|---|
//! | 1 | bits 0 to 6: kind; bit 7: set if a keyspace ID follows, otherwise the keyspace is 0 |
//! | varint | keyspace ID, at least 1 (only with bit 7); 4,294,967,295 makes the operation a no-op |
//! | varint | key length, at most 65,535 |
//! | ... | key, or the start of a deleted range |
//! | varint | value length, at most 1 GiB (omitted for a delete) |
//! | ... | value, merge operand, or exclusive range end, which is empty if unbounded (omitted for a delete) |
//!
//! Each DATA frame in the log holds one or more consecutive records. Integers are little-endian:
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 8 | sequence number of the first operation |
//! | 8 | 4 | number of operations, at least 1; operation `i` has sequence number first + `i` |
//! | 12 | ... | operations of every batch of the group, in commit order |
//!
//! The enclosing frame has a length and a checksum that also covers its position, so a record is either complete or
//! absent. A malformed record means undetected corruption or a bug. The format is extended by adding kinds.
//!
//! Example: `put("k", "v")` as commit 7 is `07 00 00 00 00 00 00 00  01 00 00 00  01 01 6b 01 76`.

use crate::base::coding::{Decoder, put_slice, put_varint};
use crate::base::key::{SeqNum, ValueKind};
use crate::base::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::lsm::data::ranges::ends_after;
use crate::lsm::data::ttl::format::{EXPIRY_BYTES, is_committed};
use std::ops::Range;

/// Size of a WAL record header.
pub const RECORD_HEADER_BYTES: usize = 12;
const _: () = assert!(RECORD_HEADER_BYTES == size_of::<u64>() + size_of::<u32>());

/// ID of the default keyspace, which always exists.
pub(in crate::lsm) const DEFAULT_KEYSPACE: u32 = 0;
/// The keyspace ID that marks a no-op. No-ops reserve sequence numbers for ingested tables.
pub const NOWHERE: u32 = u32::MAX;
/// Set in the kind byte when a keyspace ID follows it.
const KEYSPACE_FOLLOWS: u8 = 0x80;

/// One operation in a batch. The value is empty for a delete, and is the exclusive end key for a range delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation<'a> {
    /// The keyspace ID, which is 0 for the default keyspace.
    pub keyspace: u32,
    /// The operation kind.
    pub kind: ValueKind,
    /// The key, or the start key of a range delete.
    pub key: &'a [u8],
    /// The value, merge operand or range end key, depending on `kind`. Empty for a delete.
    pub value: &'a [u8],
}

/// Appends one operation.
#[inline]
pub fn put_operation(out: &mut Vec<u8>, operation: Operation<'_>) {
    if operation.keyspace == 0 {
        out.push(operation.kind as u8);
    } else {
        out.push(operation.kind as u8 | KEYSPACE_FOLLOWS);
        put_varint(out, operation.keyspace.into());
    }
    put_slice(out, operation.key);
    if operation.kind != ValueKind::Delete {
        put_slice(out, operation.value);
    }
}

/// Encodes the header for a log record that holds `count` operations, starting at sequence number `first`.
pub fn record_header(first: SeqNum, count: u32) -> [u8; RECORD_HEADER_BYTES] {
    assert!(count > 0, "a log record without operations");
    let mut header = [0; RECORD_HEADER_BYTES];
    header[..8].copy_from_slice(&first.0.to_le_bytes());
    header[8..].copy_from_slice(&count.to_le_bytes());
    header
}

/// A decoded log record whose operations have all been validated.
#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    /// Sequence number of the first operation.
    pub first: SeqNum,
    /// Number of operations.
    pub count: u32,
    operations: &'a [u8],
}

impl<'a> Record<'a> {
    /// Returns the operations in order.
    pub fn operations(&self) -> Operations<'a> {
        Operations::new(self.operations)
    }
}

/// Decodes and validates a whole WAL record. The error describes the corruption.
pub fn decode_record(bytes: &[u8]) -> Result<Record<'_>, &'static str> {
    let (at, record) = LogRecords::new(bytes).next().ok_or("log record shorter than its header")??;
    if at.end == bytes.len() { Ok(record) } else { Err("log record's operation count does not match its header") }
}

/// Iterates over the log records in an untrusted frame payload, along with their byte ranges. Stops after an error.
#[derive(Clone, Debug)]
pub struct LogRecords<'a> {
    payload: &'a [u8],
    at: usize,
}

impl<'a> LogRecords<'a> {
    /// Starts at the first record of `payload`.
    pub fn new(payload: &'a [u8]) -> LogRecords<'a> {
        LogRecords { payload, at: 0 }
    }

    fn decode(&self) -> Result<(Range<usize>, Record<'a>), &'static str> {
        let mut decoder = Decoder::new(&self.payload[self.at..]);
        let first = decoder.u64().ok_or("log record shorter than its header")?;
        let count = decoder.u32().ok_or("log record shorter than its header")?;
        if count == 0 {
            return Err("log record without operations");
        }
        if first == 0 || first.checked_add(u64::from(count)).is_none_or(|end| end > SeqNum::MAX.0) {
            return Err("log record with a sequence number out of range");
        }

        let rest = decoder.rest();
        let mut operations = Operations::new(rest);
        for _ in 0..count {
            let operation = operations.next().ok_or("log record with fewer operations than its header says")??;
            if has_timestamp(operation.kind) && !is_committed(operation.value) {
                return Err("operation with an invalid expiry or commit time");
            }
        }

        let operations = &rest[..operations.position()];
        let end = self.at + RECORD_HEADER_BYTES + operations.len();
        Ok((self.at..end, Record { first: SeqNum(first), count, operations }))
    }
}

impl<'a> Iterator for LogRecords<'a> {
    type Item = Result<(Range<usize>, Record<'a>), &'static str>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.at == self.payload.len() {
            return None;
        }
        let record = self.decode();
        self.at = record.as_ref().map_or(self.payload.len(), |(at, _)| at.end);
        Some(record)
    }
}

/// Iterates over untrusted encoded operations. Stops after an error.
#[derive(Clone, Debug)]
pub struct Operations<'a> {
    rest: Decoder<'a>,
    failed: bool,
}

impl<'a> Operations<'a> {
    /// Starts at the first operation of `bytes`.
    pub fn new(bytes: &'a [u8]) -> Operations<'a> {
        Operations { rest: Decoder::new(bytes), failed: false }
    }

    /// Returns the offset of the next operation.
    pub(in crate::lsm) fn position(&self) -> usize {
        self.rest.position()
    }

    #[inline]
    fn decode(&mut self) -> Result<Operation<'a>, &'static str> {
        let first = self.rest.u8().ok_or("operation without a kind")?;
        let kind = ValueKind::from_u8(first & !KEYSPACE_FOLLOWS).ok_or("operation of an unknown kind")?;
        let keyspace = if first & KEYSPACE_FOLLOWS == 0 { 0 } else { self.decode_keyspace()? };
        let key = self.rest.slice().ok_or("operation with a truncated key")?;
        let value = match kind {
            ValueKind::Delete => &[],
            ValueKind::Put | ValueKind::Merge | ValueKind::TimedMerge | ValueKind::PutTtl | ValueKind::RangeDelete => {
                self.rest.slice().ok_or("operation with a truncated value")?
            }
            ValueKind::PutRef | ValueKind::PutTtlRef | ValueKind::Expired => {
                return Err("operation kind is only valid in tables");
            }
        };
        if key.len() > KEY_BYTES_MAX || value.len() > VALUE_BYTES_MAX {
            return Err("operation with a key or value over its limit");
        }

        if kind == ValueKind::RangeDelete && (value.len() > KEY_BYTES_MAX || !ends_after(value, key)) {
            return Err("range delete whose end key is too long or not after its start key");
        }
        if has_timestamp(kind) && value.len() < EXPIRY_BYTES {
            return Err("operation with a truncated timestamp");
        }
        Ok(Operation { keyspace, kind, key, value })
    }

    fn decode_keyspace(&mut self) -> Result<u32, &'static str> {
        let number = self.rest.varint().and_then(|number| u32::try_from(number).ok());
        number.filter(|number| *number > 0).ok_or("operation with a keyspace ID out of range")
    }
}

/// Returns true if values of this kind start with a timestamp.
fn has_timestamp(kind: ValueKind) -> bool {
    matches!(kind, ValueKind::PutTtl | ValueKind::TimedMerge)
}

impl<'a> Iterator for Operations<'a> {
    type Item = Result<Operation<'a>, &'static str>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.failed || self.rest.is_empty() {
            return None;
        }
        let operation = self.decode();
        self.failed = operation.is_err();
        Some(operation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn worked_example() {
        let mut bytes = record_header(SeqNum(7), 1).to_vec();
        put_operation(&mut bytes, Operation { keyspace: 0, kind: ValueKind::Put, key: b"k", value: b"v" });
        assert_eq!(bytes, b"\x07\0\0\0\0\0\0\0\x01\0\0\0\x01\x01k\x01v");
        let record = decode_record(&bytes).unwrap();
        assert_eq!((record.first, record.count), (SeqNum(7), 1));
        assert_eq!(record.operations().next().unwrap().unwrap().value, b"v");
    }

    #[test]
    fn truncated_records_are_rejected() {
        let mut bytes = record_header(SeqNum(7), 3).to_vec();
        put_operation(&mut bytes, Operation { keyspace: 300, kind: ValueKind::Put, key: b"k", value: b"v" });
        put_operation(&mut bytes, Operation { keyspace: 0, kind: ValueKind::Delete, key: b"k2", value: b"" });
        put_operation(&mut bytes, Operation { keyspace: 5, kind: ValueKind::RangeDelete, key: b"", value: b"k" });
        for len in 0..bytes.len() {
            assert!(decode_record(&bytes[..len]).is_err(), "length {len}");
        }
        let operations: Vec<_> = decode_record(&bytes).unwrap().operations().map(Result::unwrap).collect();
        assert_eq!(operations.iter().map(|operation| operation.keyspace).collect::<Vec<_>>(), [300, 0, 5]);
    }

    #[test]
    fn an_empty_range_delete_is_rejected() {
        for (key, value, legal) in
            [(&b"a"[..], &b"b"[..], true), (b"a", b"", true), (b"a", b"a", false), (b"b", b"a", false)]
        {
            let mut bytes = record_header(SeqNum(7), 1).to_vec();
            put_operation(&mut bytes, Operation { keyspace: 0, kind: ValueKind::RangeDelete, key, value });
            assert_eq!(decode_record(&bytes).is_ok(), legal, "{key:?} to {value:?}");
        }
    }

    proptest! {
        #[test]
        fn decoder_never_panics(bytes: Vec<u8>) {
            let _ = decode_record(&bytes);
        }
    }
}
