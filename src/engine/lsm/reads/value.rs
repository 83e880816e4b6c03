//! [`Value`]: the bytes returned by a read, cheap to clone and independent of the engine's lifetime.
//!
//! Large values are slices of the cached block they were read from and keep that block alive. Values shorter than
//! [`Value::ZERO_COPY_BYTES_MIN`] are copied, so that a kept small value does not pin a block. The shortest ones need
//! no allocation.

use bytes::Bytes;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::{Deref, RangeFrom};

/// A key's value at the time it was read. Dereferences to `[u8]`.
#[derive(Clone)]
pub struct Value(Repr);

/// Maximum length that is stored inline, without allocating.
const INLINE_BYTES_MAX: usize = 46;

#[derive(Clone)]
enum Repr {
    Inline(u8, [u8; INLINE_BYTES_MAX]),
    Shared(Bytes),
}

impl Value {
    /// Values of at least this many bytes share the memory of their block; shorter ones are copied.
    pub const ZERO_COPY_BYTES_MIN: usize = 1024;

    /// Creates a value from `block[range]`. Long values share the block's memory, and short ones are copied.
    pub(crate) fn from_block(block: &Bytes, range: std::ops::Range<usize>) -> Value {
        if range.len() >= Value::ZERO_COPY_BYTES_MIN {
            block.slice(range).into()
        } else {
            Value::copy_from_slice(&block[range])
        }
    }

    /// Copies `bytes`.
    #[inline]
    pub fn copy_from_slice(bytes: &[u8]) -> Value {
        let mut inline = [0; INLINE_BYTES_MAX];
        let Some(dest) = inline.get_mut(..bytes.len()) else { return Bytes::copy_from_slice(bytes).into() };
        dest.copy_from_slice(bytes);
        Value(Repr::Inline(bytes.len() as u8, inline))
    }

    /// Returns the bytes.
    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        match &self.0 {
            Repr::Inline(len, bytes) => &bytes[..usize::from(*len)],
            Repr::Shared(bytes) => bytes,
        }
    }

    /// Returns the part of the value from byte `range.start` on, sharing its memory.
    ///
    /// # Panics
    /// If the start is past the end.
    pub fn slice_from(&self, range: RangeFrom<usize>) -> Value {
        match &self.0 {
            Repr::Inline(..) => Value::copy_from_slice(&self[range]),
            Repr::Shared(bytes) => bytes.slice(range).into(),
        }
    }

    /// Converts the value into `Bytes`, copying at most a few dozen bytes.
    pub fn into_bytes(self) -> Bytes {
        match self.0 {
            Repr::Inline(..) => Bytes::copy_from_slice(&self),
            Repr::Shared(bytes) => bytes,
        }
    }

    /// Converts the value into a vector, copying unless it is the sole owner of its whole allocation.
    #[inline]
    pub fn into_vec(self) -> Vec<u8> {
        self.into_bytes().into()
    }
}

impl Default for Value {
    fn default() -> Value {
        Value::copy_from_slice(&[])
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Value) -> bool {
        self[..] == other[..]
    }
}

impl Eq for Value {}

impl PartialOrd for Value {
    fn partial_cmp(&self, other: &Value) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Value {
    fn cmp(&self, other: &Value) -> Ordering {
        self[..].cmp(&other[..])
    }
}

impl Hash for Value {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self[..].hash(state);
    }
}

impl Deref for Value {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        self.as_slice()
    }
}

impl AsRef<[u8]> for Value {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        self.as_slice()
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.clone().into_bytes().fmt(f)
    }
}

impl From<Bytes> for Value {
    fn from(bytes: Bytes) -> Value {
        Value(Repr::Shared(bytes))
    }
}

impl From<Vec<u8>> for Value {
    fn from(bytes: Vec<u8>) -> Value {
        Bytes::from(bytes).into()
    }
}

impl From<&[u8]> for Value {
    fn from(bytes: &[u8]) -> Value {
        Value::copy_from_slice(bytes)
    }
}

impl From<Value> for Bytes {
    fn from(value: Value) -> Bytes {
        value.into_bytes()
    }
}

impl From<Value> for Vec<u8> {
    fn from(value: Value) -> Vec<u8> {
        value.into_vec()
    }
}

impl PartialEq<[u8]> for Value {
    fn eq(&self, other: &[u8]) -> bool {
        self[..] == other[..]
    }
}

impl PartialEq<&[u8]> for Value {
    fn eq(&self, other: &&[u8]) -> bool {
        self[..] == other[..]
    }
}

impl<const N: usize> PartialEq<[u8; N]> for Value {
    fn eq(&self, other: &[u8; N]) -> bool {
        self[..] == other[..]
    }
}

impl<const N: usize> PartialEq<&[u8; N]> for Value {
    fn eq(&self, other: &&[u8; N]) -> bool {
        self[..] == other[..]
    }
}

impl PartialEq<Vec<u8>> for Value {
    fn eq(&self, other: &Vec<u8>) -> bool {
        self[..] == other[..]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_values_share_the_block_and_short_ones_do_not() {
        let block = Bytes::from(vec![7u8; 8192]);
        let shares_block = |value: &Value| block.as_ptr_range().contains(&value.as_ptr());
        assert!(shares_block(&Value::from_block(&block, 10..10 + Value::ZERO_COPY_BYTES_MIN)));
        assert!(!shares_block(&Value::from_block(&block, 10..9 + Value::ZERO_COPY_BYTES_MIN)));
    }

    #[test]
    fn compares_with_arrays_slices_and_vectors() {
        let value = Value::from(b"abc".to_vec());
        assert_eq!(value, b"abc");
        assert_eq!(value, b"abc"[..]);
        assert_eq!(value.slice_from(1..), b"bc".to_vec());
        assert_eq!(Vec::from(value), b"abc");
    }
}
