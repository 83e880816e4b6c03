//! Self-identifying keys and values for database workloads.
//!
//! [`Keys`] is the sorted set of all keys in a run, and a [`KeyId`] is an index into it, so IDs sort in key order. A
//! value encodes the operation that wrote it, its key and its length, followed by a pattern derived from them. A stale,
//! mixed, torn or misplaced value therefore cannot be mistaken for another.
//!
//! ```text
//! value: step id u32, key id u32, length u32 (little-endian), then length - 12 bytes of pattern(step id, key id)
//! ```
//!
//! Merge operands use the same encoding with the top bit of the length set. Merging concatenates, so a merged value
//! reveals its base and its operands in order.

use aidb::lsm::{CompactionFilter, Verdict};
use aidb_engine::base::coding::{Decoder, put_u32, put_u64};
use aidb_engine::base::hash::hash64;
use aidb_sim::base::chooser::Salted;
use serde::{Deserialize, Serialize};

/// Identifies a step and the values that it writes.
pub type StepId = u32;

/// A position in [`Keys`].
pub type KeyId = u16;

/// The minimum length of a value.
pub const VALUE_BYTES_MIN: u32 = 20;

/// Set in the length field to mark a merge operand.
const OPERAND_FLAG: u32 = 1 << 31;
/// Placeholder base for an operand that has not been merged yet.
const UNKNOWN_BASE: u64 = u64::MAX;
/// Placeholder base for an operand that was written just as the value below it expired.
const AMBIGUOUS_BASE: u64 = u64::MAX - 1;

/// The model's compact representation of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stamp {
    /// The step that wrote the value, or its last merge operand.
    pub step: StepId,
    /// The number of bytes that the step wrote.
    pub bytes: u32,
    /// Identifies the merge base, or 0 for a put.
    pub under: u64,
}

impl Stamp {
    /// The stamp of an empty value, which cannot name the step that wrote it.
    pub(crate) const EMPTY: Stamp = Stamp { step: StepId::MAX - 1, bytes: 0, under: 0 };

    /// Creates the stamp for a put.
    pub fn put(step: StepId, bytes: u32) -> Stamp {
        Stamp { step, bytes, under: 0 }
    }

    /// Returns an operand with an unknown base.
    pub fn operand(step: StepId, bytes: u32) -> Stamp {
        Stamp { step, bytes, under: UNKNOWN_BASE }
    }

    /// Returns whether this is an operand that has not been merged yet.
    pub fn is_operand(self) -> bool {
        self.under == UNKNOWN_BASE
    }

    /// Returns the result of this write for a key that had the value `base`.
    pub fn onto(self, base: Option<Stamp>) -> Stamp {
        if !self.is_operand() {
            return self;
        }
        let Some(base) = base.filter(|base| *base != Stamp::EMPTY) else { return Stamp { under: 1, ..self } };
        if base.is_ambiguous() {
            return self.ambiguous();
        }

        // The upper half names the put at the bottom, whose expiry the result shares.
        let mut bytes = base.step.to_le_bytes().to_vec();
        put_u32(&mut bytes, base.bytes);
        let put = base.put_step().map_or(0, |step| u64::from(step) + 1);
        Stamp { under: put << 32 | (hash64(&bytes, base.under) >> 32).max(2), ..self }
    }

    /// Returns the step of the put that this value is, or that its operands were merged into.
    pub(crate) fn put_step(self) -> Option<StepId> {
        match self.under {
            0 => Some(self.step),
            UNKNOWN_BASE | AMBIGUOUS_BASE => None,
            under => ((under >> 32) as StepId).checked_sub(1),
        }
    }

    /// Returns the result of this operand on a base that may or may not have expired.
    pub(crate) fn ambiguous(self) -> Stamp {
        Stamp { under: AMBIGUOUS_BASE, ..self }
    }

    pub(crate) fn is_ambiguous(self) -> bool {
        self.under == AMBIGUOUS_BASE
    }

    /// Returns whether this is a merge operand or a merge result.
    pub fn is_merged(self) -> bool {
        self.under != 0
    }
}

/// The key format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyShape {
    /// Five characters, `k0042`.
    Short,
    /// A long common prefix, then a number.
    LongPrefix,
    /// Groups with a common prefix of a few bytes: `g3/0007`.
    Grouped,
    /// One to six bytes out of 0x00, 0x01, 0x7f, 0xfe and 0xff, where keys are prefixes of one another.
    Binary,
}

impl KeyShape {
    pub(crate) fn generate(random: &mut Salted) -> KeyShape {
        use KeyShape::{Binary, Grouped, LongPrefix, Short};
        [Short, Short, LongPrefix, Grouped, Binary][random.below(5) as usize]
    }
}

/// All keys used in a run, sorted.
#[derive(Clone, Debug)]
pub struct Keys(Vec<Vec<u8>>);

impl Keys {
    /// Builds `count` keys.
    pub fn new(shape: KeyShape, count: KeyId) -> Keys {
        let mut keys: Vec<Vec<u8>> = (0..u32::from(count)).map(|number| key_of(shape, number)).collect();
        keys.sort();
        keys.dedup();
        assert_eq!(keys.len(), usize::from(count), "keys must be distinct");
        Keys(keys)
    }

    /// Returns the number of keys.
    pub fn count(&self) -> KeyId {
        self.0.len() as KeyId
    }

    /// Returns the bytes of a key.
    pub fn bytes(&self, key: KeyId) -> &[u8] {
        let bytes = self.0.get(usize::from(key));
        bytes.unwrap_or_else(|| panic!("the case is invalid: it uses key {key}, but has only {} keys", self.count()))
    }

    /// Finds a key by its bytes.
    pub fn find(&self, bytes: &[u8]) -> Option<KeyId> {
        self.0.binary_search_by(|key| key.as_slice().cmp(bytes)).ok().map(|at| at as KeyId)
    }

    /// Returns the ids whose keys start with `prefix`, as a half-open range.
    pub fn with_prefix(&self, prefix: &[u8]) -> (KeyId, KeyId) {
        let start = self.0.partition_point(|key| key.as_slice() < prefix);
        let end = start + self.0[start..].partition_point(|key| key.starts_with(prefix));
        (start as KeyId, end as KeyId)
    }
}

fn key_of(shape: KeyShape, number: u32) -> Vec<u8> {
    match shape {
        KeyShape::Short => format!("k{number:04}").into_bytes(),
        KeyShape::LongPrefix => format!("a/rather/long/prefix/that/all/keys/share/{number:06}").into_bytes(),
        KeyShape::Grouped => format!("g{}/{:04}", number % 7, number / 7).into_bytes(),
        KeyShape::Binary => {
            const BYTES: [u8; 5] = [0x00, 0x01, 0x7f, 0xfe, 0xff];
            // Use bijective base 5 (1, ..., 5, 11, 12, ...) so that every number gets a distinct key.
            let mut rest = number + 1;
            let mut key = Vec::new();
            while rest > 0 {
                key.push(BYTES[((rest - 1) % 5) as usize]);
                rest = (rest - 1) / 5;
            }
            key
        }
    }
}

/// Returns whether a compaction filter removes values of step `step`.
pub fn filtered_step(step: StepId) -> bool {
    step % 4 == 1
}

/// A compaction filter that removes the values selected by [`filtered_step`].
#[derive(Clone, Copy, Debug)]
pub struct Filter;

impl CompactionFilter for Filter {
    fn name(&self) -> &str {
        "some steps"
    }

    fn filter(&self, _level: usize, _key: &[u8], value: &[u8]) -> Verdict {
        match Decoder::new(value).u32() {
            Some(step) if filtered_step(step) => Verdict::Remove,
            _ => Verdict::Keep,
        }
    }
}

/// Encodes the value, or the operand, that operation `stamp.step` writes to `key`.
pub fn encode(key: KeyId, stamp: Stamp) -> Vec<u8> {
    if stamp == Stamp::EMPTY {
        return Vec::new();
    }
    assert!(stamp.bytes >= VALUE_BYTES_MIN, "a value has at least {VALUE_BYTES_MIN} bytes");
    let mut value = Vec::with_capacity(stamp.bytes as usize + 8);
    put_u32(&mut value, stamp.step);
    put_u32(&mut value, key.into());
    put_u32(&mut value, if stamp.is_merged() { stamp.bytes | OPERAND_FLAG } else { stamp.bytes });
    let state = hash64(&value, 1);
    pad(value, state, stamp.step, stamp.bytes)
}

/// Pads or truncates `value` to `bytes`, using a pattern seeded by `state`.
pub(crate) fn pad(mut value: Vec<u8>, mut state: u64, step: StepId, bytes: u32) -> Vec<u8> {
    while value.len() < bytes as usize {
        put_u64(&mut value, state);
        // Only even steps vary the pattern, so that half of the values are compressible.
        if step.is_multiple_of(2) {
            state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).rotate_left(23) ^ 0x1405_7b7e_f767_814f;
        }
    }
    value.truncate(bytes as usize);
    value
}

/// Returns whether `bytes` begin like an encoded value, for any key.
pub fn begins_value(bytes: &[u8]) -> bool {
    // Fast path: the key ID's upper half must be zero, which rules out most random data, and the length must be
    // nonzero, which rules out zeroed regions.
    if !matches!(bytes, [_, _, _, _, _, _, 0, 0, ..]) || matches!(bytes, [_, _, _, _, _, _, _, _, 0, 0, 0, ..]) {
        return false;
    }
    let mut header = Decoder::new(bytes);
    let (Some(_), Some(key), Some(length)) = (header.u32(), header.u32(), header.u32()) else { return false };
    let plausible = key <= KeyId::MAX.into() && (VALUE_BYTES_MIN..1 << 24).contains(&(length & !OPERAND_FLAG));
    plausible && header.u64() == Some(hash64(&bytes[..12], 1))
}

/// Decodes a value and verifies every byte. The error describes the first mismatch.
pub fn decode(key: KeyId, value: &[u8]) -> Result<Stamp, String> {
    let mut rest = value;
    let mut base = None;
    loop {
        let stamp = decode_first(key, rest, base)?;
        rest = &rest[stamp.bytes as usize..];
        if rest.is_empty() {
            return Ok(stamp);
        }
        base = Some(stamp);
    }
}

/// Returns the operands in `value`, oldest first. [`decode`] must have accepted the value.
pub(crate) fn operands(value: &[u8]) -> Vec<Stamp> {
    let mut operands = Vec::new();
    let mut rest = value;
    loop {
        let mut header = Decoder::new(rest);
        let (Some(step), Some(_), Some(length)) = (header.u32(), header.u32(), header.u32()) else { return operands };
        let bytes = length & !OPERAND_FLAG;
        if length & OPERAND_FLAG != 0 {
            operands.push(Stamp::operand(step, bytes));
        }
        rest = &rest[bytes as usize..];
    }
}

/// Decodes the first write in `value`, with `base` as its base.
fn decode_first(key: KeyId, value: &[u8], base: Option<Stamp>) -> Result<Stamp, String> {
    let mut header = Decoder::new(value);
    let (Some(step), Some(written_to), Some(length)) = (header.u32(), header.u32(), header.u32()) else {
        return Err(format!("at {} bytes, it is shorter than any value written", value.len()));
    };
    if written_to != u32::from(key) {
        return Err(format!("its header names key {written_to} (step {step})"));
    }

    let bytes = length & !OPERAND_FLAG;
    let operand = length & OPERAND_FLAG != 0;
    let fits = bytes >= VALUE_BYTES_MIN && bytes as usize <= value.len();
    if !fits || (!operand && base.is_some()) {
        return Err(format!("it has {} bytes, but its header says {bytes} (step {step})", value.len()));
    }

    let stamp = if operand { Stamp::operand(step, bytes).onto(base) } else { Stamp::put(step, bytes) };
    let expected = encode(key, stamp);
    match expected.iter().zip(value).position(|(a, b)| a != b) {
        Some(at) => Err(format!("byte {at} of {bytes} differs from what step {step} wrote")),
        None => Ok(stamp),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip_and_detect_any_flipped_byte() {
        for bytes in [20, 21, 27, 28, 200] {
            let stamp = Stamp::put(77, bytes);
            let value = encode(3, stamp);
            assert_eq!(decode(3, &value), Ok(stamp));
            assert!(decode(4, &value).is_err());
            assert!(decode(3, &value[..value.len() - 1]).is_err());
            for at in 0..value.len() {
                let mut flipped = value.clone();
                flipped[at] ^= 0x10;
                assert!(decode(3, &flipped).is_err(), "byte {at} is not checked");
            }
        }
    }

    #[test]
    fn merged_values_preserve_operand_order() {
        let put = Stamp::put(1, 20);
        let first = Stamp::operand(2, 31);
        let second = Stamp::operand(3, 20);
        let value = |stamps: &[Stamp]| stamps.iter().flat_map(|stamp| encode(3, *stamp)).collect::<Vec<u8>>();
        let both = second.onto(Some(first.onto(Some(put))));
        assert_eq!(decode(3, &value(&[put, first, second])), Ok(both));
        assert_eq!(decode(3, &value(&[first])), Ok(first.onto(None)));
        for other in [&[put, second, first][..], &[put, second], &[first, second], &[put, first, first, second]] {
            assert_ne!(decode(3, &value(other)), Ok(both));
        }
        assert!(decode(3, &value(&[put, put])).is_err());
        assert!(decode(3, &value(&[first, put])).is_err());
    }

    #[test]
    fn every_shape_has_distinct_sorted_keys() {
        for shape in [KeyShape::Short, KeyShape::LongPrefix, KeyShape::Grouped, KeyShape::Binary] {
            let keys = Keys::new(shape, 300);
            for id in 0..300 {
                assert_eq!(keys.find(keys.bytes(id)), Some(id));
                let (start, end) = keys.with_prefix(keys.bytes(id));
                assert!(start == id && end > id);
            }
            assert_eq!(keys.with_prefix(b""), (0, 300));
        }
    }
}
