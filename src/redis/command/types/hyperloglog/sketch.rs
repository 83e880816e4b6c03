//! [`Sketch`]: a HyperLogLog. It changes exactly as in Redis, so the same elements in the same order give the same
//! bytes.
//!
//! **Invariant:** [`parse`](Sketch::parse) accepts only values with a valid header. The registers may still be
//! truncated, which each access checks. **Checked by** `fuzz/targets/hyperloglog.rs`.

use super::format::{
    COUNT_AT, DENSE, DENSE_BYTES, ENCODING_AT, HEADER_BYTES, MAGIC, REGISTERS, RegisterRun, SPARSE, SPARSE_BYTES_MAX,
    SPARSE_VALUE_MAX, register, set_register,
};
use super::union::RegisterUnion;
use super::{CORRUPTED, estimate};
use crate::command::{Failure, Outcome};
use aidb_engine::base::coding::{get_u64, put_u64};
use std::borrow::Cow;
use std::ops::Range;

/// The cached estimate's top bit, which marks it as stale.
const STALE: u8 = 0x80;
/// How many runs to examine for merging after an update.
const MERGE_SCAN_RUNS: usize = 5;

/// A Redis-encoded HyperLogLog with a valid header.
#[derive(Clone, Debug)]
pub(super) struct Sketch<'b> {
    bytes: Cow<'b, [u8]>,
}

impl Default for Sketch<'_> {
    /// Creates an empty sketch.
    fn default() -> Self {
        let mut bytes = MAGIC.to_vec();
        bytes.resize(HEADER_BYTES, 0);
        bytes[ENCODING_AT] = SPARSE;
        RegisterRun::encode(&mut bytes, 0, REGISTERS);
        Sketch { bytes: bytes.into() }
    }
}

impl<'b> Sketch<'b> {
    /// Parses a string value. Returns `None` if the header is invalid.
    pub(super) fn parse(bytes: Cow<'b, [u8]>) -> Option<Sketch<'b>> {
        let is_valid = bytes.len() >= HEADER_BYTES
            && bytes.starts_with(MAGIC)
            && (bytes[ENCODING_AT] == SPARSE || bytes[ENCODING_AT] == DENSE && bytes.len() == DENSE_BYTES);
        is_valid.then_some(Sketch { bytes })
    }

    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.bytes.into_owned()
    }

    pub(super) fn is_dense(&self) -> bool {
        self.bytes[ENCODING_AT] == DENSE
    }

    /// Returns the cached estimate, or `None` if it is stale.
    pub(super) fn count(&self) -> Option<u64> {
        let count = get_u64(&self.bytes, COUNT_AT)?;
        let is_current = self.bytes[HEADER_BYTES - 1] & STALE == 0;
        is_current.then_some(count)
    }

    pub(super) fn keep_count(&mut self, count: u64) {
        let mut encoded = Vec::with_capacity(8);
        put_u64(&mut encoded, count);
        self.bytes.to_mut()[COUNT_AT..HEADER_BYTES].copy_from_slice(&encoded);
    }

    /// Invalidates the cached estimate.
    pub(super) fn forget_count(&mut self) {
        self.bytes.to_mut()[HEADER_BYTES - 1] |= STALE;
    }

    /// Estimates the number of distinct elements.
    ///
    /// # Errors
    /// Fails if the registers are truncated, as do the methods below.
    pub(super) fn estimate(&self) -> Result<u64, Failure> {
        Ok(estimate::count(&self.registers()?))
    }

    /// Decodes all registers.
    pub(super) fn registers(&self) -> Result<RegisterUnion, Failure> {
        let mut registers = RegisterUnion::new();
        self.merge_into(&mut registers)?;
        Ok(registers)
    }

    /// Iterates over a sparse sketch, yielding `(first register, byte range, run)`.
    pub(super) fn runs(&self) -> impl Iterator<Item = (usize, Range<usize>, RegisterRun)> {
        let mut first = 0;
        let mut at = HEADER_BYTES;
        std::iter::from_fn(move || {
            let run = RegisterRun::decode(&self.bytes[at..])?;
            let found = (first, at..at + run.bytes, run);
            first += run.len;
            at += run.bytes;
            Some(found)
        })
    }

    /// Raises the registers of `union` to those of this sketch.
    pub(super) fn merge_into(&self, union: &mut RegisterUnion) -> Outcome {
        if self.is_dense() {
            union.merge_dense(&self.bytes[HEADER_BYTES..]);
            return Ok(());
        }

        let mut end = 0;
        let mut consumed = HEADER_BYTES;
        for (first, range, run) in self.runs() {
            end = first + run.len;
            consumed = range.end;
            if end > REGISTERS {
                break;
            }
            if run.value > 0 {
                for index in first..end {
                    union.raise(index, run.value);
                }
            }
        }
        if (end, consumed) == (REGISTERS, self.bytes.len()) { Ok(()) } else { Err(CORRUPTED) }
    }

    /// Converts the value to the dense encoding. Returns whether it was sparse.
    pub(super) fn make_dense(&mut self) -> Result<bool, Failure> {
        if self.is_dense() {
            return Ok(false);
        }
        self.set_dense(&self.registers()?);
        Ok(true)
    }

    /// Replaces all registers, using the dense encoding.
    pub(super) fn set_dense(&mut self, registers: &RegisterUnion) {
        let mut dense = self.bytes[..HEADER_BYTES].to_vec();
        dense[ENCODING_AT] = DENSE;
        registers.put_dense(&mut dense);
        self.bytes = dense.into();
    }

    /// Sets a register to `value` if it is currently lower. Returns whether it changed.
    pub(super) fn raise(&mut self, index: usize, value: u8) -> Result<bool, Failure> {
        if !self.is_dense() {
            if value <= SPARSE_VALUE_MAX
                && let Some(raised) = self.raise_sparse(index, value)?
            {
                return Ok(raised);
            }
            self.make_dense()?;
        }

        let raised = register(&self.bytes[HEADER_BYTES..], index) < value;
        if raised {
            set_register(&mut self.bytes.to_mut()[HEADER_BYTES..], index, value);
        }
        Ok(raised)
    }

    /// The sparse case of `raise`. Returns `None` if the result would exceed the sparse size limit.
    fn raise_sparse(&mut self, index: usize, value: u8) -> Result<Option<bool>, Failure> {
        let mut previous_run_start = HEADER_BYTES;
        let mut found = None;
        for (first, range, run) in self.runs() {
            if index < first + run.len {
                found = Some((first, range, run));
                break;
            }
            previous_run_start = range.start;
        }

        let (first, range, run) = found.ok_or(CORRUPTED)?;
        if run.value >= value {
            return Ok(Some(false));
        }

        let mut new = Vec::with_capacity(5);
        RegisterRun::encode(&mut new, run.value, index - first);
        RegisterRun::encode(&mut new, value, 1);
        RegisterRun::encode(&mut new, run.value, first + run.len - 1 - index);
        if new.len() > run.bytes && self.bytes.len() + new.len() - run.bytes > SPARSE_BYTES_MAX {
            return Ok(None);
        }

        self.bytes.to_mut().splice(range, new);
        self.join(previous_run_start);
        self.forget_count();
        Ok(Some(true))
    }

    /// Merges adjacent runs with equal values, starting at byte offset `at`.
    fn join(&mut self, mut at: usize) {
        for _ in 0..MERGE_SCAN_RUNS {
            let Some(run) = RegisterRun::decode(&self.bytes[at..]) else { break };
            let next = RegisterRun::decode(&self.bytes[at + run.bytes..]);
            match next.and_then(|next| run.join(next)) {
                Some(joined) => {
                    self.bytes.to_mut().splice(at..at + 2, [joined]);
                }
                None => at += run.bytes,
            }
        }
    }
}
