//! Prefix lookups in a table's Bloom filter.
//!
//! A table with a [`PrefixFilter`] adds each distinct prefix to the same filter as its keys, so prefixes are cached,
//! encrypted and charged to the memory budget along with them. Point tombstones count as keys; range tombstones do not.
//!
//! **Invariant:** a prefix is in the filter of the partition that holds its first key. `Table::verify` checks this.
//! **Tripped by** `prefix_filter_omits_tombstones`.

use super::Table;
use super::format::prefix_hash;
use super::lookup::Resident;
use crate::base::key::{SeqNum, Tag};
use crate::lsm::config::prefix_filter::PrefixFilter;

/// A filter query for the prefix that every key in a scan shares.
#[derive(Clone, Copy)]
pub(in crate::lsm) struct PrefixProbe<'a> {
    pub(in crate::lsm) filter: PrefixFilter,
    prefix: &'a [u8],
    hash: u64,
}

impl<'a> PrefixProbe<'a> {
    /// Returns `None` unless `low..high` lies within a single prefix.
    #[inline]
    pub(in crate::lsm) fn new(filter: PrefixFilter, low: &'a [u8], high: Option<&[u8]>) -> Option<PrefixProbe<'a>> {
        let prefix = filter.prefix_of_range(low, high)?;
        Some(PrefixProbe { filter, prefix, hash: prefix_hash(prefix) })
    }
}

impl Table {
    /// Returns false if no entry has the prefix. `probe` must use the table's own [rule](Self::prefix_filter).
    ///
    /// Returns true if a partition cannot be read, leaving the scan to report the error.
    #[inline]
    pub(in crate::lsm) fn may_contain_prefix(&self, probe: PrefixProbe<'_>, fill_cache: bool) -> bool {
        let top = match self.resident() {
            Resident::Whole(whole) => return whole.may_contain(probe.hash),
            Resident::Top(top) => top,
        };
        let Some(number) = top.index.find(probe.prefix, Tag::seek(SeqNum::MAX)) else { return false };

        // The first key with the prefix can only be in a later partition if this separator has the prefix too.
        top.index.key_starts_with(number, probe.prefix)
            || self.partition(top, number, fill_cache).map_or(true, |partition| partition.may_contain(probe.hash))
    }
}

#[cfg(test)]
mod tests;
