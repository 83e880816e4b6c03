//! Sequence numbers, value kinds, and the internal key that orders every entry of the engine.
//!
//! An internal key consists of a user key and a [`Tag`], which packs the sequence number and value kind into 64 bits.
//! Entries sort by ascending user key (bytewise), then by **descending** tag. The newest version of a key therefore
//! comes first, and a reader at snapshot `s` takes the first entry at or after `Tag::seek(s)`.
//!
//! Limit: sequence numbers have 56 bits; at ten million commits a second they last 228 years.

use std::cmp::Ordering;
use std::fmt;

/// A sequence number. Each operation in a batch gets the next one. Zero means "older than every snapshot".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SeqNum(pub u64);

impl SeqNum {
    /// The largest sequence number. Reading at this sequence number sees every commit.
    pub const MAX: SeqNum = SeqNum((1 << 56) - 1);
}

impl fmt::Display for SeqNum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The entry type. The discriminants are stored on disk and must never be reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum ValueKind {
    /// A tombstone: the key is deleted as of this sequence number.
    Delete = 0,
    /// The key has the entry's value as of this sequence number.
    Put = 1,
    /// A range tombstone, which deletes all keys from the entry's key (inclusive) to its value (exclusive) as of this
    /// sequence number. An empty value means no upper bound. Range tombstones are stored separately from point entries.
    RangeDelete = 2,
    /// The entry's value is a merge operand, applied to the earlier value of the key.
    Merge = 3,
    /// A put with a TTL. The value is prefixed with its expiry time.
    PutTtl = 4,
    /// A put that holds a reference into a blob file instead of the value. Only appears in tables.
    PutRef = 5,
    /// A put with a TTL that holds a blob reference instead of the value. Only appears in tables.
    PutTtlRef = 6,
    /// A merge operand prefixed with its commit time. It expires with its base value, unless that value had already
    /// expired at commit time.
    TimedMerge = 7,
    /// A tombstone that replaces an expired value and stores its expiry time. It also deletes merge operands committed
    /// before that time. Only appears in tables.
    Expired = 8,
}

impl ValueKind {
    /// Decodes the stored number; `None` if it is unknown.
    pub fn from_u8(number: u8) -> Option<ValueKind> {
        match number {
            0 => Some(ValueKind::Delete),
            1 => Some(ValueKind::Put),
            2 => Some(ValueKind::RangeDelete),
            3 => Some(ValueKind::Merge),
            4 => Some(ValueKind::PutTtl),
            5 => Some(ValueKind::PutRef),
            6 => Some(ValueKind::PutTtlRef),
            7 => Some(ValueKind::TimedMerge),
            8 => Some(ValueKind::Expired),
            _ => None,
        }
    }

    /// Returns true if the entry holds a reference instead of the value.
    #[inline]
    pub fn is_ref(self) -> bool {
        matches!(self, ValueKind::PutRef | ValueKind::PutTtlRef)
    }

    /// Returns true if the entry is a merge operand.
    #[inline]
    pub fn is_merge(self) -> bool {
        matches!(self, ValueKind::Merge | ValueKind::TimedMerge)
    }
}

/// An entry's sequence number (high 56 bits) and kind (low 8 bits).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tag(u64);

impl Tag {
    /// Packs a sequence number and a kind.
    pub fn new(seq: SeqNum, kind: ValueKind) -> Tag {
        assert!(seq <= SeqNum::MAX, "sequence number {seq} exceeds 56 bits");
        Tag(seq.0 << 8 | kind as u64)
    }

    /// Returns the tag that sorts before every entry visible at `seq` and after every newer one.
    pub fn seek(seq: SeqNum) -> Tag {
        Tag(seq.0 << 8 | 0xff)
    }

    /// Decodes a packed tag. Returns `None` if the kind is unknown or is not a point entry.
    pub fn from_u64(packed: u64) -> Option<Tag> {
        let kind = ValueKind::from_u8(packed as u8)?;
        (kind != ValueKind::RangeDelete).then_some(Tag(packed))
    }

    /// Returns the packed representation.
    pub fn to_u64(self) -> u64 {
        self.0
    }

    /// Returns the sequence number.
    pub fn seq(self) -> SeqNum {
        SeqNum(self.0 >> 8)
    }

    /// Returns the kind. A [`Tag::seek`] tag counts as a put.
    pub fn kind(self) -> ValueKind {
        match self.0 as u8 {
            0 => ValueKind::Delete,
            2 => ValueKind::RangeDelete,
            3 => ValueKind::Merge,
            4 => ValueKind::PutTtl,
            5 => ValueKind::PutRef,
            6 => ValueKind::PutTtlRef,
            7 => ValueKind::TimedMerge,
            8 => ValueKind::Expired,
            _ => ValueKind::Put,
        }
    }
}

impl fmt::Debug for Tag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}@{}", self.kind(), self.seq())
    }
}

/// Orders internal keys: user key ascending, tag descending.
#[inline]
pub fn compare(a: (&[u8], Tag), b: (&[u8], Tag)) -> Ordering {
    a.0.cmp(b.0).then(b.1.cmp(&a.1))
}

/// Returns `a == b`, without a function call in the common case of keys up to 16 bytes. Longer keys usually differ near
/// the end.
#[inline]
pub fn same(a: &[u8], b: &[u8]) -> bool {
    let ends =
        |bytes: &[u8]| Some((u64::from_le_bytes(*bytes.first_chunk()?), u64::from_le_bytes(*bytes.last_chunk()?)));
    match (ends(a), ends(b)) {
        _ if a.len() != b.len() => false,
        (Some(a_ends), Some(b_ends)) => a_ends == b_ends && (a.len() <= 16 || a == b),
        _ => a == b,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_distinguishes_keys() {
        for len in 0..40 {
            let key: Vec<u8> = (0..len).collect();
            assert!(same(&key, &key.clone()) && !same(&key, &[&key[..], &[0]].concat()));
            for at in 0..key.len() {
                let mut other = key.clone();
                other[at] ^= 1;
                assert!(!same(&key, &other), "byte {at} of {len}");
            }
        }
    }

    #[test]
    fn newer_entries_sort_first() {
        let old = Tag::new(SeqNum(4), ValueKind::Put);
        let new = Tag::new(SeqNum(5), ValueKind::Delete);
        assert_eq!(compare((b"k", new), (b"k", old)), Ordering::Less);
        assert_eq!(compare((b"a", old), (b"b", new)), Ordering::Less);
    }

    #[test]
    fn seek_tag_sorts_before_its_own_sequence() {
        let seek = Tag::seek(SeqNum(5));
        assert_eq!(compare((b"k", seek), (b"k", Tag::new(SeqNum(5), ValueKind::Put))), Ordering::Less);
        assert_eq!(compare((b"k", seek), (b"k", Tag::new(SeqNum(6), ValueKind::Delete))), Ordering::Greater);
    }

    #[test]
    fn tag_round_trips_and_refuses_unknown_kinds() {
        let tag = Tag::new(SeqNum(77), ValueKind::Delete);
        assert_eq!(Tag::from_u64(tag.to_u64()), Some(tag));
        assert_eq!((tag.seq(), tag.kind()), (SeqNum(77), ValueKind::Delete));
        assert_eq!(Tag::from_u64(77 << 8 | 2), None);
    }
}
