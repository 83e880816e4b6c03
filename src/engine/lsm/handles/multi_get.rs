//! `multi_get`: looks up many keys together, as of one point in time.
//!
//! Every handle that has `get` also offers this, and it runs on the caller's thread.
//!
//! - The results are in request order and equal those of separate gets at the same snapshot.
//! - Keys are sorted internally, and each source is searched for all keys that newer sources did not resolve. Adjacent
//!   keys therefore share the table search, cache lookup and file read (`table::multi_get`).
//! - If the data is not in memory, the reads for all keys start before the first is awaited (`versions::early_reads`).

use crate::base::Result;
use crate::base::hash::hash64;
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::lsm::data::table::{LookupKey, Table};
use crate::lsm::data::values::ValueLoader;
use crate::lsm::metrics::counters::Counters;
use crate::lsm::reads::value::Value;
use crate::lsm::versions::db_iter::ReadView;
use crate::lsm::versions::version::{Misses, SuperVersion, lookup_in_memory};

/// A batched lookup in progress.
struct MultiGet<'k> {
    /// The unresolved keys, in ascending order.
    pending: Vec<LookupKey<'k>>,
    /// Results, by the key's position in the request.
    found: Vec<Option<(Tag, Value)>>,
    are_reads_started: bool,
}

impl<'k> MultiGet<'k> {
    fn new<K: AsRef<[u8]>>(keys: &'k [K]) -> MultiGet<'k> {
        let lookup =
            |(index, key): (usize, &'k K)| LookupKey { key: key.as_ref(), hash: hash64(key.as_ref(), 0), index };
        let mut pending: Vec<LookupKey<'k>> = keys.iter().enumerate().map(lookup).collect();
        pending.sort_unstable_by_key(|lookup| (lookup.key, lookup.index));
        MultiGet { pending, found: vec![None; keys.len()], are_reads_started: false }
    }

    /// Removes the keys that have been resolved.
    fn remove_resolved(&mut self) {
        let found = &self.found;
        self.pending.retain(|lookup| found[lookup.index].is_none());
    }

    /// Looks up the unresolved keys in the index range `keys` that fall within `table`.
    fn search_table(&mut self, table: &Table, keys: (usize, usize), seq: SeqNum) -> Result<Misses> {
        let MultiGet { pending, found, are_reads_started } = self;
        let covered = || pending[keys.0..keys.1].iter().filter(|lookup| table.info().covers(lookup.key));
        for lookup in &pending[keys.0..keys.1] {
            table.warm_filter(lookup.hash);
        }

        let mut entries = 0;
        let passed = table.get_many(&mut covered(), seq, *are_reads_started, |index, entry| {
            found[index] = Some(entry);
            entries += 1;
        })?;
        let misses = Misses { in_filter: covered().count() as u64 - passed, in_block: passed - entries };
        if table.info().ranges.is_some() {
            for lookup in covered() {
                found[lookup.index] = table.decide(lookup.key, seq, found[lookup.index].take())?;
            }
        }
        Ok(misses)
    }
}

impl SuperVersion {
    /// Returns the visible value of each of `keys`. `view` is only called if some entry is not a plain put or delete.
    pub(in crate::lsm) fn get_many<K: AsRef<[u8]>>(
        &self,
        keys: &[K],
        seq: SeqNum,
        counters: &Counters,
        view: impl FnOnce() -> ReadView,
    ) -> Result<Vec<Option<Value>>> {
        let mut batch = MultiGet::new(keys);
        for memtable in self.memtables() {
            for lookup in &batch.pending {
                batch.found[lookup.index] = lookup_in_memory(memtable, lookup.key, seq);
            }
            batch.remove_resolved();
        }

        batch.are_reads_started = self.start_block_reads(&batch.pending, seq);
        for (index, level) in self.version.sorted_tables().iter().enumerate() {
            let mut from = 0;
            while let Some(first) = batch.pending.get(from) {
                let at = level.partition_point(|table| !table.info().reaches(first.key));
                let Some(table) = level.get(at) else { break };
                let to = from + batch.pending[from..].partition_point(|lookup| table.info().reaches(lookup.key));
                self.version.count_misses(index, table.lane(), batch.search_table(table, (from, to), seq)?, counters);
                from = to;
            }
            batch.remove_resolved();
        }

        let is_plain = |found: &Option<(Tag, Value)>| {
            found.as_ref().is_none_or(|(tag, _)| matches!(tag.kind(), ValueKind::Put | ValueKind::Delete))
        };
        let view = if batch.found.iter().all(is_plain) { None } else { Some(view()) };
        if view.is_some() && self.version.values().reads_are_cold() {
            self.start_blob_reads(&batch.found);
        }
        let value = |(key, found): (&K, Option<(Tag, Value)>)| match (found, &view) {
            (None, _) => Ok(None),
            (Some(found), Some(view)) => self.resolve(key.as_ref(), found, view),
            (Some((tag, value)), None) => Ok((tag.kind() == ValueKind::Put).then_some(value)),
        };
        keys.iter().zip(batch.found).map(value).collect()
    }
}
