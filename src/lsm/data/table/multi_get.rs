//! Looks up many keys of one table together, for `multi_get`.
//!
//! Keys come in ascending order, so that keys of one block are adjacent. Each block is looked up in the cache once.
//! Missing blocks are read from the file, and blocks that lie close together share one read. The result is the same as
//! for single lookups.
//!
//! A coalesced read covers at most 256 KiB, unless it is a single block. It may span gaps of up to 8 KiB, because
//! reading them is cheaper than a separate read.

use super::Table;
use super::format::BlockHandle;
use super::lookup::EntryPlace;
use crate::base::Result;
use crate::base::key::{SeqNum, Tag};
use crate::env::Env;
use crate::lsm::parts::value::Value;

/// Maximum size of a coalesced read.
const JOINED_BYTES_MAX: u64 = 256 * 1024;
/// Maximum gap between two blocks in a coalesced read.
const GAP_BYTES_MAX: u64 = 8 * 1024;

/// A key to look up.
#[derive(Clone, Copy, Debug)]
pub(in crate::lsm) struct LookupKey<'k> {
    pub(in crate::lsm) key: &'k [u8],
    /// `hash64(key, 0)`.
    pub(in crate::lsm) hash: u64,
    /// Its position among the requested keys.
    pub(in crate::lsm) index: usize,
}

/// A key together with its block.
struct InBlock<'k> {
    place: EntryPlace,
    sought: &'k LookupKey<'k>,
}

impl<E: Env> Table<E> {
    /// Calls `found` with the newest entry at or below `seq` of each of `keys` that has one, and with the key's
    /// position. The keys ascend. Returns how many of them have passed the filter.
    pub(in crate::lsm) fn get_many(
        &self,
        keys: &mut dyn Iterator<Item = &LookupKey<'_>>,
        seq: SeqNum,
        mut found: impl FnMut(usize, (Tag, Value)),
    ) -> Result<u64> {
        let mut wanted = Vec::new();
        for sought in keys {
            if let Some(place) = self.find(sought.key, sought.hash, seq)? {
                wanted.push(InBlock { place, sought });
            }
        }

        let mut search = |keys: &[InBlock<'_>], block: &bytes::Bytes| {
            for InBlock { place, sought } in keys {
                if let Some(entry) = self.search(*place, block, sought.key, sought.hash)? {
                    found(sought.index, entry);
                }
            }
            Ok(())
        };

        let mut missing = Vec::new();
        for keys in wanted.chunk_by(|one, next| one.place.block == next.place.block) {
            match self.cached(keys[0].place.block, true) {
                Some(block) => search(keys, &block)?,
                None => missing.push(keys),
            }
        }

        let mut rest = &missing[..];
        while !rest.is_empty() {
            let (together, later) = rest.split_at(self.count_joined(rest));
            self.read_many(together, &mut search)?;
            rest = later;
        }
        Ok(wanted.len() as u64)
    }

    /// Returns how many of `blocks`, starting with the first, one read covers.
    fn count_joined(&self, blocks: &[&[InBlock<'_>]]) -> usize {
        let stretch = |keys: &[InBlock<'_>]| keys[0].place.block;
        let begin = stretch(blocks[0]).offset;
        let joined = |pair: &&[&[InBlock<'_>]]| {
            let one = stretch(pair[0]);
            let next = stretch(pair[1]);
            next.offset - one.end() <= GAP_BYTES_MAX && next.end() - begin <= JOINED_BYTES_MAX
        };
        1 + blocks.windows(2).take_while(joined).count()
    }

    fn read_many(
        &self,
        blocks: &[&[InBlock<'_>]],
        search: &mut impl FnMut(&[InBlock<'_>], &bytes::Bytes) -> Result<()>,
    ) -> Result<()> {
        let [first, .., last] = blocks else {
            return search(blocks[0], &self.read_block(blocks[0][0].place.block, true)?);
        };
        self.env().reached("lsm.multi_get_joined");
        let begin = first[0].place.block.offset;
        let end = last[0].place.block.end();
        let stored = self.read_stored(BlockHandle { offset: begin, bytes: end - begin })?;
        for keys in blocks {
            let handle = keys[0].place.block;
            let at = (handle.offset - begin) as usize;
            let block = self.decode(handle, &stored[at..at + handle.bytes as usize], true)?;
            search(keys, &block)?;
        }
        Ok(())
    }
}
