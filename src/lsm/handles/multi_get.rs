//! `multi_get`: looks up many keys together, as of one point in time.
//!
//! Every handle that has `get` also offers this, and it runs on the caller's thread.
//!
//! - The results are in request order and equal those of separate gets at the same snapshot.
//! - Keys are sorted internally, and each source is searched for all keys that newer sources did not resolve. Adjacent
//!   keys therefore share the table search, cache lookup and file read (`table::multi_get`).

use crate::base::Result;
use crate::base::hash::hash64;
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::env::Env;
use crate::lsm::data::table::{LookupKey, Table};
use crate::lsm::parts::counters::Counters;
use crate::lsm::parts::value::Value;
use crate::lsm::versions::db_iter::ReadView;
use crate::lsm::versions::version::{Misses, SuperVersion, lookup_in_memory, under};

/// Keys, and the results so far.
struct MultiGet<'k> {
    /// The unresolved keys, in ascending order.
    open: Vec<LookupKey<'k>>,
    /// Results, by the key's position in the request.
    found: Vec<Option<(Tag, Value)>>,
}

impl<'k> MultiGet<'k> {
    fn new<K: AsRef<[u8]>>(keys: &'k [K]) -> MultiGet<'k> {
        let sought =
            |(index, key): (usize, &'k K)| LookupKey { key: key.as_ref(), hash: hash64(key.as_ref(), 0), index };
        let mut open: Vec<LookupKey<'k>> = keys.iter().enumerate().map(sought).collect();
        open.sort_unstable_by_key(|sought| (sought.key, sought.index));
        MultiGet { open, found: vec![None; keys.len()] }
    }

    /// Removes the keys that have been resolved.
    fn close(&mut self) {
        let found = &self.found;
        self.open.retain(|sought| found[sought.index].is_none());
    }

    /// Looks up the unresolved keys in the index range `keys` that fall within `table`.
    fn search_table<E: Env>(&mut self, table: &Table<E>, keys: (usize, usize), seq: SeqNum) -> Result<Misses> {
        let MultiGet { open, found } = self;
        let covered = || open[keys.0..keys.1].iter().filter(|sought| table.info().covers(sought.key));
        for sought in &open[keys.0..keys.1] {
            table.warm_filter(sought.hash);
        }

        let mut entries = 0;
        let passed = table.get_many(&mut covered(), seq, |index, entry| {
            found[index] = Some(entry);
            entries += 1;
        })?;
        let misses = Misses { in_filter: covered().count() as u64 - passed, in_block: passed - entries };
        if table.ranges().is_some() {
            for sought in covered() {
                found[sought.index] = under(table.cover(sought.key, seq), found[sought.index].take());
            }
        }
        Ok(misses)
    }
}

impl<E: Env> SuperVersion<E> {
    /// Returns the visible value of each of `keys`. `view` is only called if some entry is not a plain put or delete.
    pub(in crate::lsm) fn get_many<K: AsRef<[u8]>>(
        &self,
        keys: &[K],
        seq: SeqNum,
        counters: &Counters,
        view: impl FnOnce() -> ReadView,
    ) -> Result<Vec<Option<Value>>> {
        let mut many = MultiGet::new(keys);
        for memtable in self.memtables() {
            for sought in &many.open {
                many.found[sought.index] = lookup_in_memory(memtable, sought.key, seq);
            }
            many.close();
        }

        for (index, level) in self.version.sorted_tables().iter().enumerate() {
            let mut from = 0;
            while let Some(first) = many.open.get(from) {
                let at = level.partition_point(|table| !table.info().reaches(first.key));
                let Some(table) = level.get(at) else { break };
                let to = from + many.open[from..].partition_point(|sought| table.info().reaches(sought.key));
                self.version.count_misses(index, table.lane(), many.search_table(table, (from, to), seq)?, counters);
                from = to;
            }
            many.close();
        }

        let by_seq = |found: &Option<(Tag, Value)>| {
            found.as_ref().is_none_or(|(tag, _)| matches!(tag.kind(), ValueKind::Put | ValueKind::Delete))
        };
        let view = if many.found.iter().all(by_seq) { None } else { Some(view()) };
        let value = |(key, found): (&K, Option<(Tag, Value)>)| match (found, &view) {
            (None, _) => Ok(None),
            (Some(found), Some(view)) => self.resolve(key.as_ref(), found, view),
            (Some((tag, value)), None) => Ok((tag.kind() == ValueKind::Put).then_some(value)),
        };
        keys.iter().zip(many.found).map(value).collect()
    }
}
