//! [`WriteBatch`]: operations that commit together, in one log record, or not at all.
//!
//! The user builds a batch on any thread and passes it to [`DB::write`](crate::lsm::DB::write), which copies
//! its bytes into the log unchanged. Building a batch never fails. If a key or value exceeds the limits of
//! [`crate::base::limits`], the write is refused.

pub mod format;
pub mod frame;

use self::format::{Operation, Operations, RECORD_HEADER_BYTES, put_operation};
use crate::base::key::{SeqNum, ValueKind};
use crate::base::limits::{BATCH_BYTES_MAX, BATCH_OPERATIONS_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::base::{Error, Result};
use crate::lsm::data::batch::format::DEFAULT_KEYSPACE;
use crate::lsm::data::ranges::span_of;
use crate::lsm::data::ttl;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;

/// Puts, deletes, range deletes and merges that become visible and durable together.
///
/// Operations apply in the order they were added; the last one to a key wins.
///
/// ```
/// # use aidb_engine as aidb;
/// let mut batch = aidb::WriteBatch::new();
/// batch.put(b"apple", b"1");
/// batch.delete(b"pear");
/// assert_eq!(batch.len(), 2);
/// ```
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    operations: Vec<u8>,
    count: u32,
    first_error: Option<Error>,
    /// The IDs of the named keyspaces that this batch writes to, and the engine that they belong to.
    engine: Option<Arc<()>>,
    keyspaces: Vec<u32>,
    /// IDs of the keyspaces that this batch merges into.
    merged: Box<[u32]>,
    /// Offsets of the expiring values.
    expiry_offsets: Vec<usize>,
    /// One more than [`encoded_at`](Self::encoded_at), or 0.
    encoded_before: u64,
    is_transaction: bool,
}

// A larger batch would be moved by calls to `memcpy`, which add 2% to the instructions of a put.
const _: () = assert!(size_of::<WriteBatch>() <= 128);

impl WriteBatch {
    /// Returns an empty batch.
    pub fn new() -> WriteBatch {
        WriteBatch::default()
    }

    /// Returns an empty batch with capacity for `bytes` of operations.
    #[inline]
    pub fn with_capacity(bytes: usize) -> WriteBatch {
        WriteBatch { operations: Vec::with_capacity(bytes), ..WriteBatch::default() }
    }

    /// Creates an empty batch with room for one entry, unless that is so large that it may be rejected.
    #[inline]
    pub(in crate::lsm) fn for_entry(key: &[u8], value: &[u8]) -> WriteBatch {
        WriteBatch::with_capacity(key.len().saturating_add(value.len()).saturating_add(16).min(1 << 20))
    }

    /// Reserves capacity for `bytes` more bytes of operations.
    #[doc(hidden)]
    #[inline]
    pub fn reserve(&mut self, bytes: usize) {
        self.operations.reserve(bytes);
    }

    /// Sets `key` to `value`.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.push(Operation { keyspace: 0, kind: ValueKind::Put, key: key.as_ref(), value: value.as_ref() });
    }

    /// Removes `key`, whether it exists or not.
    pub fn delete(&mut self, key: impl AsRef<[u8]>) {
        self.push(Operation { keyspace: 0, kind: ValueKind::Delete, key: key.as_ref(), value: &[] });
    }

    /// Sets `key` to `value`, which expires `ttl` after the commit; see
    /// [`DB::put_with_ttl`](crate::lsm::DB::put_with_ttl).
    pub fn put_with_ttl(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) {
        let value = ttl::format::encode(ttl, value.as_ref());
        let keyspace = DEFAULT_KEYSPACE;
        let kind = ValueKind::PutTtl;
        self.push(Operation { keyspace, kind, key: key.as_ref(), value: &value });
    }

    /// Merges `operand` onto the value of `key`; see [`DB::merge`](crate::lsm::DB::merge).
    pub fn merge(&mut self, key: impl AsRef<[u8]>, operand: impl AsRef<[u8]>) {
        let key = key.as_ref();
        let value = operand.as_ref();
        self.push(Operation { keyspace: DEFAULT_KEYSPACE, kind: ValueKind::Merge, key, value });
    }

    /// Removes every key in `range` with one operation, however many there are. An empty range adds no operation.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// let mut batch = aidb::WriteBatch::new();
    /// batch.delete_range("session/".."session0");
    /// batch.put("session/1", "written after, and so kept");
    /// # assert_eq!(batch.len(), 2);
    /// ```
    pub fn delete_range<K: AsRef<[u8]>>(&mut self, range: impl RangeBounds<K>) {
        if let Some((begin, end)) = span_of(&range) {
            self.push(Operation { keyspace: 0, kind: ValueKind::RangeDelete, key: &begin, value: &end });
        }
    }

    /// Records that the batch writes to `keyspaces` in `engine`. A batch that spans two engines will fail to commit.
    pub(in crate::lsm) fn join(&mut self, engine: &Arc<()>, keyspaces: &[u32]) {
        if !Arc::ptr_eq(self.engine.get_or_insert_with(|| Arc::clone(engine)), engine) {
            let error = Error::invalid_argument("the batch mixes keyspaces from two engines");
            self.first_error.get_or_insert(error);
            return;
        }
        for keyspace in keyspaces {
            if *keyspace != DEFAULT_KEYSPACE && !self.keyspaces.contains(keyspace) {
                self.keyspaces.push(*keyspace);
            }
        }
    }

    #[doc(hidden)]
    #[inline]
    pub fn push(&mut self, operation: Operation<'_>) {
        if !self.fits(&operation) {
            let error = self.limit_error(&operation);
            self.first_error.get_or_insert(error);
            return;
        }

        if operation.kind == ValueKind::Merge && !self.merged.contains(&operation.keyspace) {
            self.merged = self.merged.iter().copied().chain([operation.keyspace]).collect();
        }
        put_operation(&mut self.operations, operation);
        if operation.kind == ValueKind::PutTtl {
            self.expiry_offsets.push(self.operations.len() - operation.value.len());
        }
        self.count += 1;
    }

    #[inline]
    fn fits(&self, operation: &Operation<'_>) -> bool {
        let bytes = operation.key.len() + operation.value.len() + OPERATION_OVERHEAD_BYTES_MAX;
        let value_max = if operation.kind == ValueKind::RangeDelete { KEY_BYTES_MAX } else { VALUE_BYTES_MAX };
        operation.key.len() <= KEY_BYTES_MAX
            && operation.value.len() <= value_max
            && bytes <= BYTES_MAX - self.operations.len()
            && self.len() < BATCH_OPERATIONS_MAX
    }

    #[cold]
    fn limit_error(&self, operation: &Operation<'_>) -> Error {
        let key = operation.key.len();
        let value = operation.value.len();
        if operation.kind == ValueKind::RangeDelete && key.max(value) > KEY_BYTES_MAX {
            return Error::invalid_argument(format_args!(
                "range bound too long: the keys have {key} and {value} bytes (at most {KEY_BYTES_MAX} each)"
            ));
        }

        if key > KEY_BYTES_MAX {
            return Error::invalid_argument(format_args!(
                "key too long: a key of {key} bytes (at most {KEY_BYTES_MAX}); use a shorter key, such as a hash"
            ));
        }

        Error::invalid_argument(format_args!(
            "size limit exceeded: a key of {key} bytes (at most {KEY_BYTES_MAX}) with a value of {value} bytes \
             (at most {VALUE_BYTES_MAX}) in a batch of {} bytes (at most {BYTES_MAX}) and {} operations (at \
             most {BATCH_OPERATIONS_MAX})",
            self.operations.len(),
            self.count
        ))
    }

    /// Adds an operation on a keyspace of `engine`, and returns its offset. Fails if the operation exceeds a limit.
    pub(in crate::lsm) fn try_push(&mut self, engine: &Arc<()>, operation: Operation<'_>) -> Result<usize> {
        if !self.fits(&operation) {
            return Err(self.limit_error(&operation));
        }
        self.join(engine, &[operation.keyspace]);
        let offset = self.operations.len();
        self.push(operation);
        Ok(offset)
    }

    /// Returns the operation at offset `offset`, which came from [`try_push`](Self::try_push) or
    /// [`positions`](Self::positions).
    pub(in crate::lsm) fn operation_at(&self, offset: usize) -> Operation<'_> {
        let operation = Operations::new(&self.operations[offset..]).next().expect("an operation starts at this offset");
        operation.expect("a batch can decode its own operations")
    }

    /// Removes the last operation, whose offset is `offset`.
    pub(in crate::lsm) fn pop_at(&mut self, offset: usize) {
        assert!(self.count > 0 && offset < self.operations.len(), "no operation at offset {offset}");
        self.operations.truncate(offset);
        self.expiry_offsets.retain(|value| *value < offset);
        self.count -= 1;
    }

    /// Fails if an operation was left out of the batch because it exceeded a limit.
    #[doc(hidden)]
    #[inline]
    pub fn accepted(&self) -> Result<()> {
        self.first_error.as_ref().map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Makes the commit fail with `error`, unless an earlier operation has failed.
    pub(in crate::lsm) fn reject(&mut self, error: Error) {
        self.first_error.get_or_insert(error);
    }

    /// Fails if an operation exceeded a limit, or belongs to an engine other than `engine`.
    pub(in crate::lsm) fn check(&self, engine: &Arc<()>) -> Result<()> {
        self.accepted()?;
        match &self.engine {
            Some(owner) if !Arc::ptr_eq(owner, engine) => {
                Err(Error::invalid_argument("the batch uses keyspaces from another engine"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the IDs of the non-default keyspaces that this batch writes to.
    pub(in crate::lsm) fn keyspaces(&self) -> &[u32] {
        &self.keyspaces
    }

    /// Returns the IDs of the keyspaces that this batch merges into, possibly counting merges that were since removed.
    pub(in crate::lsm) fn merged(&self) -> &[u32] {
        &self.merged
    }

    /// Returns the sequence number as of which the batch assumes the formats of typed maps, if it does.
    #[inline]
    pub(in crate::lsm) fn encoded_at(&self) -> Option<SeqNum> {
        self.encoded_before.checked_sub(1).map(SeqNum)
    }

    #[inline]
    pub(in crate::lsm) fn set_encoded_at(&mut self, seq: SeqNum) {
        self.encoded_before = seq.0 + 1;
    }

    #[inline]
    pub(in crate::lsm) fn is_transaction(&self) -> bool {
        self.is_transaction
    }

    /// Marks the batch as the writes of a transaction that began at `seq`.
    #[inline]
    pub(in crate::lsm) fn set_transaction(&mut self, seq: SeqNum) {
        self.set_encoded_at(seq);
        self.is_transaction = true;
    }

    /// Returns true if the batch contains expiring values.
    pub(in crate::lsm) fn expires(&self) -> bool {
        !self.expiry_offsets.is_empty()
    }

    /// Stamps the batch with its commit time `now`: each time to live becomes an expiry time, and each merge operand
    /// stores `now`.
    ///
    /// # Errors
    /// Fails if the added timestamps push an operand or the batch over its size limit.
    pub(in crate::lsm) fn set_time(&mut self, now: u64) -> Result<()> {
        if !self.merged.is_empty() {
            self.timestamp_merges(now)?;
        }
        for offset in &self.expiry_offsets {
            ttl::format::set_expiry(&mut self.operations[*offset..], now);
        }
        Ok(())
    }

    fn timestamp_merges(&mut self, now: u64) -> Result<()> {
        let engine = self.engine.clone();
        let keyspaces = self.keyspaces.clone();
        let merged = self.merged.clone();
        let operations = Vec::with_capacity(self.operations.len() + self.len() * ttl::format::EXPIRY_BYTES);
        let mut timed = WriteBatch { operations, engine, keyspaces, merged, ..WriteBatch::default() };
        for operation in self.iter() {
            match operation.kind {
                ValueKind::Merge => {
                    let value = ttl::format::with_time(now, operation.value);
                    timed.push(Operation { kind: ValueKind::TimedMerge, value: &value, ..operation });
                }
                _ => timed.push(operation),
            }
        }

        timed.accepted()?;
        timed.encoded_before = self.encoded_before;
        timed.is_transaction = self.is_transaction;
        *self = timed;
        Ok(())
    }

    /// Returns the number of operations.
    pub fn len(&self) -> usize {
        self.count as usize
    }

    /// Returns true if there are no operations.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the encoded size of the operations in the WAL, in bytes.
    pub fn bytes(&self) -> usize {
        self.operations.len()
    }

    /// Removes all operations but keeps the allocated memory.
    #[inline]
    pub fn clear(&mut self) {
        self.operations.clear();
        self.count = 0;
        self.first_error = None;
        self.engine = None;
        self.keyspaces.clear();
        self.merged = Box::default();
        self.expiry_offsets.clear();
        self.encoded_before = 0;
    }

    /// Appends the operations in `other` to this batch.
    pub fn append(&mut self, other: &WriteBatch) {
        if let Some(engine) = &other.engine {
            self.join(engine, &other.keyspaces);
        }
        if let Some(seq) = other.encoded_at() {
            self.set_encoded_at(self.encoded_at().map_or(seq, |own| own.min(seq)));
        }
        for operation in other.iter() {
            self.push(operation);
        }
        if let Some(error) = &other.first_error {
            self.first_error.get_or_insert_with(|| error.clone());
        }
    }

    /// Returns the operations in the order they were added.
    pub fn iter(&self) -> impl Iterator<Item = Operation<'_>> + Clone {
        Operations::new(&self.operations).map(|operation| operation.expect("a batch can decode its own operations"))
    }

    /// Returns the operations in the order they were added, each with its offset.
    pub(in crate::lsm) fn positions(&self) -> impl Iterator<Item = (usize, Operation<'_>)> {
        let mut operations = Operations::new(&self.operations);
        std::iter::from_fn(move || {
            let offset = operations.position();
            Some((offset, operations.next()?.expect("a batch can decode its own operations")))
        })
    }

    /// Returns the encoded operations.
    pub(in crate::lsm) fn encoded(&self) -> &[u8] {
        &self.operations
    }
}

/// Maximum encoded size of the operations, leaving room for the WAL record header.
const BYTES_MAX: usize = BATCH_BYTES_MAX - RECORD_HEADER_BYTES;
/// Maximum combined size of the kind byte, keyspace ID and two lengths.
const OPERATION_OVERHEAD_BYTES_MAX: usize = 1 + 5 + 3 + 5;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_come_back_in_order() {
        let mut batch = WriteBatch::new();
        batch.put("a", "1");
        batch.delete("b");
        batch.put("a", "2");
        let operations: Vec<_> = batch.iter().map(|op| (op.kind, op.key.to_vec(), op.value.to_vec())).collect();
        assert_eq!(operations.len(), batch.len());
        assert_eq!(operations[1], (ValueKind::Delete, b"b".to_vec(), vec![]));
        assert_eq!(operations[2], (ValueKind::Put, b"a".to_vec(), b"2".to_vec()));
        batch.clear();
        assert!(batch.is_empty() && batch.iter().next().is_none());
    }

    #[test]
    fn oversized_key_is_refused_by_check_until_cleared() {
        let mut batch = WriteBatch::new();
        batch.put(vec![0; KEY_BYTES_MAX + 1], "v");
        assert_eq!(batch.check(&Arc::default()).unwrap_err().kind(), &crate::ErrorKind::InvalidArgument);
        batch.clear();
        batch.check(&Arc::default()).unwrap();
        batch.put(vec![0; KEY_BYTES_MAX], "v");
        batch.check(&Arc::default()).unwrap();
    }

    #[test]
    fn delete_range_ignores_empty_ranges_and_rejects_oversized_keys() {
        let mut batch = WriteBatch::new();
        batch.delete_range("b".."a");
        batch.delete_range("a".."a");
        assert!(batch.is_empty());
        batch.delete_range(vec![b'a'; KEY_BYTES_MAX]..=vec![b'b'; KEY_BYTES_MAX]);
        batch.check(&Arc::default()).unwrap();
        batch.delete_range(..vec![b'b'; KEY_BYTES_MAX + 1]);
        assert_eq!(batch.check(&Arc::default()).unwrap_err().kind(), &crate::ErrorKind::InvalidArgument);
    }

    #[test]
    fn check_enforces_the_operation_limit() {
        let mut batch = WriteBatch { count: BATCH_OPERATIONS_MAX as u32 - 1, ..WriteBatch::new() };
        batch.delete("last");
        batch.check(&Arc::default()).unwrap();
        batch.delete("more");
        let error = batch.check(&Arc::default()).unwrap_err();
        assert!(error.to_string().contains("67108864 operations (at most 67108864)"), "{error}");
    }
}
