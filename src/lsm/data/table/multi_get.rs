//! Looks up many keys of one table together, for `multi_get`.
//!
//! Keys come in ascending order, so that keys of one block are adjacent. Each block is looked up in the cache once. Missing blocks are read
//! from the file, and blocks that lie close together share one read. The result is the same as for single lookups.
//!
//! A joint read has at most 256 KiB, unless it is a single block. It may include up to 8 KiB of unneeded blocks in a row, because reading
//! them costs less than another read.

use super::Table;
use super::format::BlockHandle;
use crate::base::Result;
use crate::base::key::{SeqNum, Tag};
use crate::env::Env;
use crate::lsm::parts::value::Value;

/// Maximal bytes of several blocks in one read.
const JOINED_BYTES_MAX: u64 = 256 * 1024;
/// Maximal bytes between two blocks that share a read.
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
    at: usize,
    tag: Tag,
    sought: LookupKey<'k>,
}

impl<E: Env> Table<E> {
    /// Calls `found` with the newest entry at or below `seq` of each of `keys` that has one, and with the key's position. The keys ascend
    /// and have passed the filter.
    pub(in crate::lsm) fn get_many(
        &self,
        keys: &[LookupKey<'_>],
        seq: SeqNum,
        mut found: impl FnMut(usize, (Tag, Value)),
    ) -> Result<()> {
        let found_in = keys.iter().filter_map(|sought| Some((sought, self.find(sought.key, seq)?)));
        let wanted: Vec<_> = found_in.map(|(sought, (tag, at))| InBlock { at, tag, sought: *sought }).collect();
        let mut search = |keys: &[InBlock<'_>], block: &bytes::Bytes| {
            for InBlock { at, tag, sought } in keys {
                if let Some(entry) = self.search(*at, block, sought.key, sought.hash, *tag)? {
                    found(sought.index, entry);
                }
            }
            Ok(())
        };
        let mut missing = Vec::new();
        for keys in wanted.chunk_by(|one, next| one.at == next.at) {
            match self.cached(self.index().block(keys[0].at), true) {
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
        Ok(())
    }

    /// Returns how many of `blocks`, starting with the first, one read covers.
    fn count_joined(&self, blocks: &[&[InBlock<'_>]]) -> usize {
        let stretch = |keys: &[InBlock<'_>]| self.index().block(keys[0].at);
        let begin = stretch(blocks[0]).offset;
        let joined = |pair: &&[&[InBlock<'_>]]| {
            let (one, next) = (stretch(pair[0]), stretch(pair[1]));
            next.offset - one.end() <= GAP_BYTES_MAX && next.end() - begin <= JOINED_BYTES_MAX
        };
        1 + blocks.windows(2).take_while(joined).count()
    }

    fn read_many(
        &self,
        blocks: &[&[InBlock<'_>]],
        search: &mut impl FnMut(&[InBlock<'_>], &bytes::Bytes) -> Result<()>,
    ) -> Result<()> {
        let [first, .., last] = blocks else { return search(blocks[0], &self.read_block(blocks[0][0].at, true)?) };
        self.reached("lsm.multi_get_joined");
        let (begin, end) = (self.index().block(first[0].at).offset, self.index().block(last[0].at).end());
        let stored = self.read_stored(BlockHandle { offset: begin, bytes: end - begin })?;
        for keys in blocks {
            let handle = self.index().block(keys[0].at);
            let at = (handle.offset - begin) as usize;
            let block = self.decode(keys[0].at, &stored[at..at + handle.bytes as usize], true)?;
            search(keys, &block)?;
        }
        Ok(())
    }
}
