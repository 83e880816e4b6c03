//! Batched lookups within one table, for `multi_get`.
//!
//! Keys come in ascending order, so that keys of one block are adjacent. Each block is looked up in the cache once.
//! Missing blocks are read from the file, and blocks that lie close together share one read. The result is the same as
//! for single lookups.
//!
//! A coalesced read covers at most 256 KiB, unless it is a single block. It may span gaps of up to 8 KiB, because
//! reading them is cheaper than a separate read.

use super::Table;
use super::format::BlockHandle;
use super::lookup::EntryLocation;
use crate::base::Result;
use crate::base::key::{SeqNum, Tag};
use crate::lsm::config::knobs;
use crate::lsm::reads::early_reads::ReadPlan;
use crate::lsm::reads::value::Value;
use aidb_env::hooks;

/// A key to look up.
#[derive(Clone, Copy, Debug)]
pub(in crate::lsm) struct LookupKey<'k> {
    pub(in crate::lsm) key: &'k [u8],
    /// `hash64(key, 0)`.
    pub(in crate::lsm) hash: u64,
    /// The key's position in the caller's request.
    pub(in crate::lsm) index: usize,
}

/// A key together with its block.
struct BlockLookup<'k> {
    location: EntryLocation,
    request: &'k LookupKey<'k>,
}

impl Table {
    /// Looks up the sorted `keys` as of `seq`, calling `found` with the position and newest entry for each match.
    /// Returns how many keys passed the filter. `are_reads_started` is true if the caller has started the reads.
    pub(in crate::lsm) fn get_many(
        &self,
        keys: &mut dyn Iterator<Item = &LookupKey<'_>>,
        seq: SeqNum,
        mut are_reads_started: bool,
        mut found: impl FnMut(usize, (Tag, Value)),
    ) -> Result<u64> {
        let mut lookups = Vec::new();
        for request in keys {
            if let Some(location) = self.find(request.key, request.hash, seq)? {
                lookups.push(BlockLookup { location, request });
            }
        }

        let mut search = |keys: &[BlockLookup<'_>], block: &bytes::Bytes| {
            for BlockLookup { location, request } in keys {
                if let Some(entry) = self.search(*location, block, request.key, request.hash)? {
                    found(request.index, entry);
                }
            }
            Ok(())
        };

        let mut missing = Vec::new();
        for keys in lookups.chunk_by(|previous, next| previous.location.block == next.location.block) {
            match self.cached(keys[0].location.block, true) {
                Some(block) => search(keys, &block)?,
                None => missing.push(keys),
            }
        }

        let mut rest = &missing[..];
        while !rest.is_empty() {
            // Any of these reads may be the one that finds the file to be cold.
            if !are_reads_started && rest.len() > 1 && self.gauge().admit(rest.len()) {
                self.start_reads(rest);
                are_reads_started = true;
            }
            let (batch, later) = rest.split_at(self.count_coalesced(rest));
            self.read_many(batch, &mut search)?;
            rest = later;
        }
        Ok(lookups.len() as u64)
    }

    fn start_reads(&self, blocks: &[&[BlockLookup<'_>]]) {
        let mut plan = ReadPlan::default();
        for keys in blocks {
            plan.add(self.extent(keys[0].location.block));
        }
        plan.start();
    }

    /// Returns how many leading `blocks` can be coalesced into one read.
    fn count_coalesced(&self, blocks: &[&[BlockLookup<'_>]]) -> usize {
        let handle_of = |keys: &[BlockLookup<'_>]| keys[0].location.block;
        let begin = handle_of(blocks[0]).offset;
        let can_coalesce = |pair: &&[&[BlockLookup<'_>]]| {
            let previous = handle_of(pair[0]);
            let next = handle_of(pair[1]);
            !knobs::COALESCED_GAP_BYTES_MAX.is_exceeded(next.offset - previous.end())
                && !knobs::COALESCED_BYTES_MAX.is_exceeded(next.end() - begin)
        };
        1 + blocks.windows(2).take_while(can_coalesce).count()
    }

    fn read_many(
        &self,
        blocks: &[&[BlockLookup<'_>]],
        search: &mut impl FnMut(&[BlockLookup<'_>], &bytes::Bytes) -> Result<()>,
    ) -> Result<()> {
        let [first, .., last] = blocks else {
            return search(blocks[0], &self.read_block(blocks[0][0].location.block, true)?);
        };
        hooks::reached("lsm.multi_get_joined");
        let begin = first[0].location.block.offset;
        let end = last[0].location.block.end();
        let stored = self.read_stored(BlockHandle { offset: begin, bytes: end - begin })?;
        for keys in blocks {
            let handle = keys[0].location.block;
            let at = (handle.offset - begin) as usize;
            let block = self.decode(handle, &stored[at..at + handle.bytes as usize], true)?;
            search(keys, &block)?;
        }
        Ok(())
    }
}
