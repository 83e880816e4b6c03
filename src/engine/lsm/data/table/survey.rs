//! [`Survey`]: divides a corrupt table that is open into its readable blocks and its [lost ranges](LostRange).
//!
//! Compactions and discards run it on their own thread, without a lock. It reads every block once.
//!
//! - A block that is still in the block cache is readable, whatever its state on disk.
//! - A corrupt index partition loses nothing, because its blocks are found by their trailers. After a corrupt block
//!   the next trailer is unknown, so the rest of that partition is lost.
//!
//! **Invariant:** a block counts as lost only if the device returns the same invalid bytes twice, the first time in a
//! survey with a delay in between. An I/O error fails the survey. **Checked by** `garbled_reads_condemn_no_block`.

use super::Table;
use super::block::Block;
use super::filter::Filter;
use super::format::BlockHandle;
use super::index::Index;
use super::lookup::Resident;
use super::lost::LostRange;
use super::partition::{TablePartition, TopIndex};
use crate::base::key::{SeqNum, Tag};
use crate::base::{Error, ErrorKind, Result};
use crate::lsm::data::internal_iterator::{InternalIterator, VecIterator};
use crate::lsm::data::ranges::successor;
use crate::lsm::files::corruption::evict_around;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

/// How long a fault on the way from the device may last without costing a block.
const CONFIRM_DELAY: Duration = Duration::from_millis(200);

/// What is left of a corrupt table.
pub(in crate::lsm) struct Survey {
    pub(in crate::lsm) table: Arc<Table>,
    /// The ranges of the corrupt blocks, without those that the table itself records as lost.
    pub(in crate::lsm) lost: Vec<LostRange>,
    blocks: Vec<ReadableBlock>,
}

struct ReadableBlock {
    handle: BlockHandle,
    last_key: Vec<u8>,
    /// The contents, if only the block cache had them.
    cached: Option<Bytes>,
    /// How many of the lost ranges precede the block.
    lost_before: usize,
}

impl Survey {
    /// Reads all of `table`. Stops early if `check_cancelled` returns an error.
    #[cold]
    pub(in crate::lsm) fn of(table: &Arc<Table>, check_cancelled: &dyn Fn() -> Result<()>) -> Result<Survey> {
        let survey = Survey { table: Arc::clone(table), lost: Vec::new(), blocks: Vec::new() };
        let next_key = table.info().smallest.0.clone();
        let mut surveyor = Surveyor { table, survey, next_key, has_waited: false, check_cancelled };
        match table.resident() {
            Resident::Whole(whole) => surveyor.visit_blocks(whole)?,
            Resident::Top(top) => {
                for number in 0..top.len() {
                    surveyor.visit_partition(top, number)?;
                }
            }
        }
        Ok(surveyor.survey)
    }

    /// Returns a cursor over the readable entries, which only moves forward.
    pub(in crate::lsm) fn iter(self: &Arc<Self>) -> Box<dyn InternalIterator> {
        Box::new(ReadableEntries { survey: Arc::clone(self), next_block: 0, entries: VecIterator::new(Vec::new()) })
    }

    /// Decodes a block, without the older versions of a key whose newer ones may be lost.
    fn entries_of(&self, block: &ReadableBlock) -> Result<VecIterator> {
        let table = &self.table;
        let bytes = block.cached.clone().map_or_else(|| table.block(block.handle, false), Ok)?;
        let damaged = |damage| table.damaged(block.handle.offset, damage);
        let decoded = Block::decode(&bytes).map_err(damaged)?;

        let mut entries = Vec::with_capacity(decoded.len());
        for at in 0..decoded.len() {
            let mut key = Vec::new();
            let (tag, value) = decoded.read(at, &mut key).map_err(damaged)?;
            if !self.lost[..block.lost_before].last().is_some_and(|lost| lost.may_hold(&key)) {
                let tag = table.global_seq().map_or(tag, |seq| Tag::new(seq, tag.kind()));
                entries.push((key, tag, bytes[value].to_vec()));
            }
        }
        Ok(VecIterator::new(entries))
    }
}

/// A survey in progress.
struct Surveyor<'a> {
    table: &'a Table,
    survey: Survey,
    /// The lowest key that the next block may hold.
    next_key: Vec<u8>,
    has_waited: bool,
    check_cancelled: &'a dyn Fn() -> Result<()>,
}

impl Surveyor<'_> {
    fn visit_partition(&mut self, top: &TopIndex, number: usize) -> Result<()> {
        let table = self.table;
        let handle = top.index.block(number);
        let decode =
            |stored: &[u8]| top.decode_partition(number, &table.seal().unseal(stored, handle.offset).ok()?).ok();
        if let Some(partition) = self.read_confirmed(handle, decode)?.map(Arc::new).or(table.cached_partition(handle)) {
            return self.visit_blocks(&partition);
        }

        let data = top.data(number);
        let mut offset = data.start;
        let mut stored = read(table, BlockHandle { offset, bytes: data.end - offset })?;
        while offset < data.end {
            let rest = BlockHandle { offset, bytes: data.end - offset };
            let first_block = |stored: &[u8]| {
                let bytes = table.seal().find_end(stored, offset)?;
                Some((bytes, last_key(&table.seal().unseal(&stored[..bytes], offset).ok()?)?))
            };
            let found =
                first_block(&stored).map_or_else(|| self.read_confirmed(rest, first_block), |found| Ok(Some(found)));
            let Some((bytes, last_key)) = found? else {
                self.add_lost(offset, (&top.index, number), None);
                break;
            };

            self.next_key.clone_from(&last_key);
            self.add_block(BlockHandle { offset, bytes: bytes as u64 }, last_key, None);
            stored.drain(..bytes.min(stored.len()));
            offset += bytes as u64;
        }
        self.pass_separator((&top.index, number));
        Ok(())
    }

    fn visit_blocks(&mut self, partition: &TablePartition) -> Result<()> {
        let table = self.table;
        for at in partition.blocks() {
            let handle = partition.block(at);
            let decode = |stored: &[u8]| last_key(&table.seal().unseal(stored, handle.offset).ok()?);
            if let Some(last_key) = self.read_confirmed(handle, decode)? {
                self.add_block(handle, last_key, None);
            } else if let Some(cached) = table.cached(handle, false)
                && let Some(last_key) = last_key(&cached)
            {
                self.add_block(handle, last_key, Some(cached));
            } else {
                self.add_lost(handle.offset, partition.separator(at), partition.filter());
            }
            self.pass_separator(partition.separator(at));
        }
        Ok(())
    }

    fn add_block(&mut self, handle: BlockHandle, last_key: Vec<u8>, cached: Option<Bytes>) {
        let lost_before = self.survey.lost.len();
        self.survey.blocks.push(ReadableBlock { handle, last_key, cached, lost_before });
    }

    /// Records that the keys from the previous block up to a separator are lost.
    fn add_lost(&mut self, offset: u64, (index, at): (&Index, usize), filter: Option<&Filter>) {
        let info = self.table.info();
        self.survey.lost.push(LostRange {
            begin: self.next_key.clone(),
            end: successor(&index.key(at)).unwrap_or_default(),
            seq_max: info.seq_max,
            origin: (info.file_no, offset),
            filter: filter.cloned(),
        });
    }

    fn pass_separator(&mut self, (index, at): (&Index, usize)) {
        let key = index.key(at);
        // Unless the separator sorts after all versions of its key, the next block may start with older ones.
        let is_complete = index.covers(at, &key, Tag::seek(SeqNum(0)));
        self.next_key = if is_complete { successor(&key).unwrap_or(key) } else { key };
    }

    /// Reads a part of the file and decodes it. Returns `None` if it is corrupt on disk.
    fn read_confirmed<T>(&mut self, handle: BlockHandle, decode: impl Fn(&[u8]) -> Option<T>) -> Result<Option<T>> {
        (self.check_cancelled)()?;
        let table = self.table;
        if let Some(decoded) = decode(&read(table, handle)?) {
            return Ok(Some(decoded));
        }

        let read_device = || {
            evict_around(&table.file, handle.offset..handle.end());
            read(table, handle)
        };
        let first = read_device()?;
        if let Some(decoded) = decode(&first) {
            return Ok(Some(decoded));
        }

        if !std::mem::replace(&mut self.has_waited, true) {
            table.env.sleep(CONFIRM_DELAY);
        }
        let second = read_device()?;
        match decode(&second) {
            None if first != second => Err(table.unreliable_reads()),
            decoded => Ok(decoded),
        }
    }
}

impl Table {
    /// Returns the error for a table that fails its checks in a different way each time.
    pub(in crate::lsm) fn unreliable_reads(&self) -> Error {
        let path = self.path().display();
        Error::new(
            ErrorKind::Io,
            format!("reads of {path} return different data each time: check the disk and its cables"),
        )
    }
}

/// Reads a part of the file as it is stored. The result is empty if the file ends too early.
fn read(table: &Table, handle: BlockHandle) -> Result<Vec<u8>> {
    match table.read_stored(handle) {
        Err(error) if error.is_corruption() => Ok(Vec::new()),
        read => read,
    }
}

/// Checks a data block, and returns its last key.
fn last_key(bytes: &[u8]) -> Option<Vec<u8>> {
    let block = Block::decode(bytes).ok()?;
    block.check().ok()?;
    let mut key = Vec::new();
    block.read(block.len() - 1, &mut key).ok()?;
    Some(key)
}

struct ReadableEntries {
    survey: Arc<Survey>,
    next_block: usize,
    /// The entries of the block before `next_block`.
    entries: VecIterator,
}

impl ReadableEntries {
    /// Loads blocks until one has an entry at or after `(key, tag)`.
    fn fill(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        while !self.entries.valid()
            && let Some(block) = self.survey.blocks.get(self.next_block)
        {
            self.entries = self.survey.entries_of(block)?;
            self.next_block += 1;
            self.entries.seek(key, tag)?;
        }
        Ok(())
    }
}

impl InternalIterator for ReadableEntries {
    fn valid(&self) -> bool {
        self.entries.valid()
    }

    fn seek_to_first(&mut self) -> Result<()> {
        self.seek(&[], Tag::seek(SeqNum::MAX))
    }

    fn seek_to_last(&mut self) -> Result<()> {
        unreachable!("the cursor only moves forward")
    }

    fn seek(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        self.next_block = self.survey.blocks.partition_point(|block| block.last_key.as_slice() < key);
        self.entries = VecIterator::new(Vec::new());
        self.fill(key, tag)
    }

    fn seek_for_prev(&mut self, _: &[u8], _: Tag) -> Result<()> {
        unreachable!("the cursor only moves forward")
    }

    fn next(&mut self) -> Result<()> {
        self.entries.next()?;
        self.fill(&[], Tag::seek(SeqNum::MAX))
    }

    fn prev(&mut self) -> Result<()> {
        unreachable!("the cursor only moves forward")
    }

    fn key(&self) -> &[u8] {
        self.entries.key()
    }

    fn tag(&self) -> Tag {
        self.entries.tag()
    }

    fn value(&self) -> &[u8] {
        self.entries.value()
    }
}
