//! Encodes collection members in store keys, whose length is limited.
//!
//! | member | in the key |
//! |---|---|
//! | up to 1,023 bytes | unchanged |
//! | longer | its first 992 bytes, then its SHA-256: 1,024 bytes in all |
//!
//! The member is always the last part of a key, so its length distinguishes the two encodings. A long member is stored
//! in full in the element's value. Long members with a common prefix are ordered by digest.

use sha2::{Digest, Sha256};

/// Members of at least this length are abbreviated in keys, to exactly this length.
pub(super) const LONG_BYTES_MIN: usize = 1024;
/// How many leading bytes an abbreviated member keeps.
pub(super) const KEPT_BYTES: usize = LONG_BYTES_MIN - 32;

/// Returns whether a member is abbreviated in its key, and therefore stored in full in the value.
#[inline]
pub(super) fn is_long(member: &[u8]) -> bool {
    member.len() >= LONG_BYTES_MIN
}

/// Appends a member to a store key.
#[inline]
pub(super) fn put(raw: &mut Vec<u8>, member: &[u8]) {
    if is_long(member) {
        raw.extend_from_slice(&member[..KEPT_BYTES]);
        raw.extend_from_slice(&Sha256::digest(member));
    } else {
        raw.extend_from_slice(member);
    }
}

/// Returns the 32-bit hash that orders the members of hashes and sets.
#[inline]
pub(super) fn hash(member: &[u8]) -> u32 {
    (crate::command::model::format::key_hash(member) >> 32) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_members_with_common_prefix_have_distinct_keys() {
        let key = |member: &[u8]| {
            let mut raw = Vec::new();
            put(&mut raw, member);
            raw
        };
        let short = vec![b'a'; LONG_BYTES_MIN - 1];
        let long = vec![b'a'; 5000];
        assert_eq!(key(&short), short);
        assert_eq!(key(&long).len(), LONG_BYTES_MIN);
        assert_ne!(key(&long), key(&[&long[..4999], b"b"].concat()));
    }
}
