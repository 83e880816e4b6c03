//! Starts the reads of many point lookups together, across all levels, for `multi_get` and index scans.
//!
//! Each kind of read depends on the one before, so there are up to three rounds: index partitions, data blocks and blob
//! records. A key's block is taken from the first table whose filter it passes. After a false positive, the lookup
//! reads the right block by itself.

use super::version::SuperVersion;
use crate::base::hash::hash64;
use crate::base::key::{SeqNum, Tag};
use crate::lsm::data::table::LookupKey;
use crate::lsm::data::values::{ValueLoader, reference_of};
use crate::lsm::reads::early_reads::ReadPlan;
use crate::lsm::reads::value::Value;

impl SuperVersion {
    /// Starts reading the data blocks of `keys`, unless reads are being served from memory. Returns whether it did.
    #[inline]
    pub(in crate::lsm) fn start_block_reads(&self, keys: &[LookupKey<'_>], seq: SeqNum) -> bool {
        let table = self.version.sorted_tables().first().map(|run| &run[0]);
        let is_admitted = keys.len() > 1 && table.is_some_and(|table| table.gauge().admit(keys.len()));
        if is_admitted {
            self.start_rounds(keys, seq);
        }
        is_admitted
    }

    fn start_rounds(&self, keys: &[LookupKey<'_>], seq: SeqNum) {
        let tables =
            |key| self.version.covering(key).map(|(_, table)| table).filter(|table| table.info().seq_min <= seq);

        let mut first_round = ReadPlan::default();
        let mut waiting = Vec::new();
        for lookup in keys {
            let mut lacks_partition = false;
            for table in tables(lookup.key) {
                lacks_partition |= table.plan_partition(lookup.key, &mut first_round);
                if !lacks_partition && table.plan_get(lookup.key, lookup.hash, seq, &mut first_round) {
                    break;
                }
            }
            if lacks_partition {
                waiting.push(lookup);
            }
        }
        first_round.start();

        let mut second_round = ReadPlan::default();
        for lookup in waiting {
            for table in tables(lookup.key) {
                if table.plan_get(lookup.key, lookup.hash, seq, &mut second_round) {
                    break;
                }
            }
        }
        second_round.start();
    }

    /// Starts reading the blob records that the entries in `found` refer to.
    pub(in crate::lsm) fn start_blob_reads(&self, found: &[Option<(Tag, Value)>]) {
        let separated = found.iter().flatten().filter(|(tag, _)| tag.kind().is_ref());
        let references: Vec<_> = separated.filter_map(|(tag, stored)| reference_of(*tag, stored).ok()).collect();
        if references.len() > 1 {
            self.version.values().start_reads(&references);
        }
    }

    /// Starts the reads that separate gets of `keys` will make.
    pub(in crate::lsm) fn start_gets(&self, keys: &[Value], seq: SeqNum) {
        let in_tables = keys.iter().enumerate().filter(|(_, key)| !self.is_in_memory(key, &[]));
        let lookups: Vec<_> = in_tables.map(|(index, key)| LookupKey { key, hash: hash64(key, 0), index }).collect();
        self.start_block_reads(&lookups, seq);

        if self.version.values().reads_are_cold() {
            let newest = |key| self.version.covering(key).find_map(|(_, table)| table.get(key, seq).transpose())?.ok();
            self.start_blob_reads(&Vec::from_iter(lookups.iter().map(|lookup| newest(lookup.key))));
        }
    }
}
