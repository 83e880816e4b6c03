//! [`InlineKey`]: a store key that is heap-allocated only if it is long.
//!
//! A batch's overlay holds every changed key twice: in its map and in its undo log.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::ops::Deref;

/// Maximum length of an inline key. This is enough for most collection members.
const INLINE_BYTES_MAX: usize = 54;
const _: () = assert!(size_of::<InlineKey>() == 56);

/// An owned store key, ordered bytewise.
#[derive(Clone)]
pub(super) enum InlineKey {
    Inline(u8, [u8; INLINE_BYTES_MAX]),
    Long(Box<[u8]>),
}

impl From<&[u8]> for InlineKey {
    #[inline]
    fn from(key: &[u8]) -> InlineKey {
        if key.len() > INLINE_BYTES_MAX {
            return InlineKey::Long(key.into());
        }
        let mut bytes = [0; INLINE_BYTES_MAX];
        bytes[..key.len()].copy_from_slice(key);
        InlineKey::Inline(key.len() as u8, bytes)
    }
}

impl Deref for InlineKey {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            InlineKey::Inline(len, bytes) => &bytes[..usize::from(*len)],
            InlineKey::Long(bytes) => bytes,
        }
    }
}

impl Borrow<[u8]> for InlineKey {
    #[inline]
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl PartialEq for InlineKey {
    fn eq(&self, other: &InlineKey) -> bool {
        **self == **other
    }
}

impl Eq for InlineKey {}

impl PartialOrd for InlineKey {
    fn partial_cmp(&self, other: &InlineKey) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for InlineKey {
    #[inline]
    fn cmp(&self, other: &InlineKey) -> Ordering {
        (**self).cmp(&**other)
    }
}

impl fmt::Debug for InlineKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn preserves_bytes_and_ordering(a in prop::collection::vec(0u8..3, 0..60), b in prop::collection::vec(0u8..3, 0..60)) {
            let (one, other) = (InlineKey::from(&a[..]), InlineKey::from(&b[..]));
            prop_assert_eq!(&*one, &a[..]);
            prop_assert_eq!(one.cmp(&other), a.cmp(&b));
            prop_assert_eq!(one == other, a == b);
        }
    }
}
