//! [`PrefixFilter`]: the rule that extracts the key prefixes which a table adds to its Bloom filter.
//!
//! **Invariant:** if a key has the prefix `p`, so does every other key that starts with `p`. A scan whose keys all
//! start with `p` therefore needs only the tables that contain `p`. **Checked by**
//! `all_keys_of_a_range_share_its_prefix`.

use crate::base::limits::KEY_BYTES_MAX;
use crate::base::{Error, Result};

/// Adds key prefixes to a keyspace's Bloom filters, so that short scans can skip tables that lack their prefix.
///
/// A scan normally seeks in every level, even if it finds nothing there. With a prefix filter, any scan whose bounds
/// lie within a single prefix reads only the tables that may contain it, in either direction. Other scans work as
/// before, and a filter never changes a result.
///
/// ```
/// # use aidb_engine as aidb;
/// use aidb::{DB, PrefixFilter};
///
/// # let dir = tempfile::tempdir()?;
/// let db = DB::builder(dir.path()).prefix_filter("", PrefixFilter::delimited(b'/')).open()?;
/// db.put("ada/order-1", "tea")?;
/// assert_eq!(db.prefix("ada/").count(), 1);
/// assert_eq!(db.range("bob/order-1".."bob/order-5").count(), 0);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// Each distinct prefix in a table costs [`filter_bits_per_key`](crate::Options::filter_bits_per_key) bits, so setting
/// that option to 0 disables prefix filters too.
///
/// Every table records the rule that it was written with, so you can add, change or remove a filter at any open.
/// Existing tables get the new filter as they are compacted, or at once with
/// [`force_compaction`](crate::DB::force_compaction).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrefixFilter(pub(in crate::lsm) Extractor);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::lsm) enum Extractor {
    Fixed(usize),
    Delimited(u8),
}

impl PrefixFilter {
    /// Uses the first `len` bytes of a key as its prefix. Shorter keys have no prefix.
    ///
    /// For a typed key such as `(u64, u64)`, `fixed(8)` selects the first field. Opening the database fails if `len` is
    /// 0 or exceeds the maximum key length.
    pub const fn fixed(len: usize) -> PrefixFilter {
        PrefixFilter(Extractor::Fixed(len))
    }

    /// Uses a key up to and including the first `delimiter` as its prefix. Keys without that byte have no prefix.
    ///
    /// Strings in typed keys end in a zero byte, so `delimited(0)` selects the first field of a `(String, u64)`.
    pub const fn delimited(delimiter: u8) -> PrefixFilter {
        PrefixFilter(Extractor::Delimited(delimiter))
    }

    /// Rejects a filter for `keyspace` that could never exclude a table.
    pub(in crate::lsm) fn validate(self, keyspace: &str) -> Result<()> {
        match self.0 {
            Extractor::Fixed(len) if !(1..=KEY_BYTES_MAX).contains(&len) => Err(Error::invalid_argument(format_args!(
                "the prefix filter for keyspace {keyspace:?} has length {len}: use 1 to {KEY_BYTES_MAX} bytes"
            ))),
            _ => Ok(()),
        }
    }

    #[inline]
    pub(in crate::lsm) fn prefix_of(self, key: &[u8]) -> Option<&[u8]> {
        match self.0 {
            Extractor::Fixed(len) => key.get(..len),
            Extractor::Delimited(delimiter) => key.iter().position(|byte| *byte == delimiter).map(|at| &key[..=at]),
        }
    }

    /// Returns the key's prefix if it differs from the `previous` key's.
    #[inline]
    pub(in crate::lsm) fn new_prefix<'k>(self, previous: &[u8], key: &'k [u8]) -> Option<&'k [u8]> {
        self.prefix_of(key).filter(|prefix| !previous.starts_with(prefix))
    }

    /// Returns the prefix that all keys in `low..high` share, if there is one. A `high` of `None` is unbounded.
    #[inline]
    pub(in crate::lsm) fn prefix_of_range<'k>(self, low: &'k [u8], high: Option<&[u8]>) -> Option<&'k [u8]> {
        let prefix = self.prefix_of(low)?;
        // Every key that sorts after a run of 0xff bytes starts with that run.
        let Some(last) = prefix.iter().rposition(|byte| *byte != 0xff) else { return Some(prefix) };

        let high = high?;
        let is_successor = high.split_last() == Some((&(prefix[last] + 1), &prefix[..last]));
        (is_successor || high.starts_with(prefix)).then_some(prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_keys_of_a_range_share_its_prefix() {
        let mut keys = vec![Vec::new()];
        for shorter in 0..21 {
            keys.extend([0, 1, 0xfe, 0xff].map(|byte| [&keys[shorter][..], &[byte]].concat()));
        }
        keys.sort();

        for filter in [1, 2].map(PrefixFilter::fixed).into_iter().chain([0, 0xff].map(PrefixFilter::delimited)) {
            for low in 0..keys.len() {
                for high in low..=keys.len() {
                    if let Some(prefix) = filter.prefix_of_range(&keys[low], keys.get(high).map(Vec::as_slice)) {
                        assert!(keys[low..high].iter().all(|key| filter.prefix_of(key) == Some(prefix)));
                    }
                }
            }
        }
    }

    #[test]
    fn a_range_may_end_within_its_prefix_or_directly_after_it() {
        let has_prefix = |low: &[u8], high: Option<&[u8]>| PrefixFilter::fixed(2).prefix_of_range(low, high).is_some();
        assert!(has_prefix(b"ab1", Some(b"ab5")));
        assert!(has_prefix(b"ab", Some(b"ac")));
        assert!(has_prefix(b"a\xff", Some(b"b")));
        assert!(has_prefix(b"\xff\xff", None));
        assert!(!has_prefix(b"ab", Some(b"ac\0")));
        assert!(!has_prefix(b"a", Some(b"b")));
    }
}
