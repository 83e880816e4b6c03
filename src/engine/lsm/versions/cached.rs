//! Point lookups that use only the memtables and the block cache, so that an async task can run them in place.
//!
//! Each returns `None` if the answer needs the disk or the merge operator, or if anything fails. The caller then
//! repeats the lookup on a worker thread, which counts the cache miss and reports any error.

use super::version::SuperVersion;
use crate::base::Result;
use crate::base::key::{SeqNum, ValueKind};
use crate::lsm::data::ttl;
use crate::lsm::metrics::counters::Counters;
use crate::lsm::reads::value::Value;

impl SuperVersion {
    /// Returns a key that no entry precedes, or else follows. If it has a value, it is the first or last entry.
    pub(in crate::lsm) fn outermost_key(&self, at_front: bool) -> Result<Option<Value>> {
        if let Some((_, table)) = self.version.tables_with_lost().first() {
            return Err(table.lost_error(&table.lost()[0]));
        }

        let mut outermost: Option<Value> = None;
        let mut consider = |key: &[u8]| {
            if outermost.as_deref().is_none_or(|other| if at_front { key < other } else { key > other }) {
                outermost = Some(Value::copy_from_slice(key));
            }
        };
        for memtable in self.memtables() {
            let mut entries = memtable.iter();
            if at_front {
                entries.seek_to_first()?
            } else {
                entries.seek_to_last()?
            }
            if entries.valid() {
                consider(entries.key());
            }
        }
        for run in self.version.sorted_tables() {
            let mut tables = run.iter().map(|table| table.info()).filter(|info| info.entries > 0);
            let end = if at_front {
                tables.next().map(|info| &info.smallest)
            } else {
                tables.next_back().map(|info| &info.largest)
            };
            if let Some((key, _)) = end {
                consider(key);
            }
        }
        Ok(outermost)
    }

    /// Returns the value of `key` at `seq`. `time` supplies the current time for expiry checks.
    #[inline]
    pub(in crate::lsm) fn get_cached(
        &self,
        key: &[u8],
        seq: SeqNum,
        counters: &Counters,
        time: impl FnOnce() -> u64,
    ) -> Option<Option<Value>> {
        let Some((tag, stored)) = self.find::<true>(key, seq, counters).ok()? else { return Some(None) };
        let live = match tag.kind() {
            ValueKind::Put | ValueKind::PutRef => Some(stored),
            ValueKind::PutTtl | ValueKind::PutTtlRef => ttl::alive(&stored, time()),
            ValueKind::Delete | ValueKind::RangeDelete | ValueKind::Expired => None,
            ValueKind::Merge | ValueKind::TimedMerge => return None,
        };
        match live {
            Some(reference) if tag.kind().is_ref() => self.version.values().get_cached(key, &reference).map(Some),
            value => Some(value),
        }
    }
}
