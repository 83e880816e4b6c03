//! [`TableIterator`]: a cursor over one table, in both directions.
//!
//! A cursor belongs to one thread at a time. It holds its current block and copies only the key, because blocks store
//! keys in parts. Moving within a block allocates nothing and reads nothing.
//!
//! **Read-ahead** starts after two consecutive moves to an adjacent block in the same direction. It begins at 16 KiB
//! and doubles up to 256 KiB (less under a small memory budget), and never crosses a partition boundary. A compaction
//! cursor, which has no limits and no `fill_cache`, reads forward at the maximum from the start. Blocks are verified
//! and offered to the cache one at a time as the cursor reaches them, so a scan does not evict hot blocks.
//!
//! **Limits.** A cursor restricted with [`within`](TableIterator::within) always skips blocks that the index shows to
//! be out of range, so a scan never reads a large value just outside its bounds.

use super::Table;
use super::block::{Block, Layout};
use super::format::BlockHandle;
use super::lookup::Resident;
use super::partition::TablePartition;
use crate::base::key::{SeqNum, Tag, ValueKind, compare};
use crate::base::{Error, Result};
use crate::lsm::config::knobs;
use crate::lsm::data::internal_iterator::InternalIterator;
use crate::lsm::data::ranges::{Limits, ends_after};
use crate::lsm::data::values::{Lookahead, reference_of};
use crate::lsm::reads::early_reads::ReadPlan;
use crate::lsm::reads::value::Value;
use bytes::Bytes;
use std::ops::Range;
use std::sync::Arc;

/// Consecutive moves to the neighbouring block before read-ahead begins.
const READAHEAD_AFTER_MOVES: u32 = 2;
/// How far ahead of the cursor entries are loaded into the CPU cache.
const PREFETCH_ENTRIES: usize = 4;

/// A cursor over a table, which it keeps open.
pub struct TableIterator {
    table: Arc<Table>,
    fill_cache: bool,
    limits: Option<Arc<Limits>>,
    error: Option<Error>,
    valid: bool,
    /// In a partitioned table, the partition that was [loaded](Self::load) last.
    loaded: Option<Arc<TablePartition>>,
    /// The current block and the entry within it. `block` is empty before the first move.
    block_at: usize,
    block_offset: u64,
    block: Bytes,
    layout: Layout,
    entry_at: usize,
    key: Vec<u8>,
    tag: Tag,
    value: Range<usize>,
    /// The read-ahead buffer, which holds sealed blocks, and its offset in the file.
    readahead: Vec<u8>,
    readahead_offset: u64,
    readahead_bytes: u64,
    /// The direction of the last move between blocks, and the number of consecutive moves in that direction.
    backward: bool,
    moves: u32,
}

impl TableIterator {
    pub(super) fn new(table: Arc<Table>, fill_cache: bool) -> TableIterator {
        let tag = table.info().smallest.1;
        let readahead_bytes = if fill_cache { knobs::READAHEAD_BYTES_MIN.get() } else { ahead_bytes_max(&table) };
        TableIterator {
            table,
            fill_cache,
            limits: None,
            error: None,
            valid: false,
            loaded: None,
            block_at: 0,
            block_offset: 0,
            block: Bytes::new(),
            layout: Layout::default(),
            entry_at: 0,
            key: Vec::new(),
            tag,
            value: 0..0,
            readahead: Vec::new(),
            readahead_offset: 0,
            readahead_bytes,
            backward: false,
            moves: if fill_cache { 0 } else { READAHEAD_AFTER_MOVES },
        }
    }

    /// Lets the cursor omit entries outside `limits`.
    pub(in crate::lsm) fn within(self, limits: Option<Arc<Limits>>) -> TableIterator {
        match limits {
            // A user's scan may be short or run backward, so its read-ahead adapts even if it bypasses the cache.
            Some(_) => TableIterator { limits, readahead_bytes: knobs::READAHEAD_BYTES_MIN.get(), moves: 0, ..self },
            None => self,
        }
    }

    /// Loads the partition that indexes block `at`. Must be called before any method that takes a block number.
    #[inline]
    fn load(&mut self, at: usize) -> Result<()> {
        if let Resident::Top(top) = self.table.resident()
            && !self.loaded.as_ref().is_some_and(|loaded| loaded.blocks().contains(&at))
        {
            self.loaded = Some(self.table.partition(top, top.partition_of_block(at), self.fill_cache)?);
        }
        Ok(())
    }

    /// Returns the first block whose separator is at or after `(key, tag)`, and loads its partition.
    #[inline]
    fn find(&mut self, key: &[u8], tag: Tag) -> Result<Option<usize>> {
        let top = match self.table.resident() {
            Resident::Whole(whole) => return Ok(whole.find(key, tag)),
            Resident::Top(top) => top,
        };
        let Some(number) = top.index.find(key, tag) else { return Ok(None) };

        let partition = match self.loaded.take() {
            Some(loaded) if top.partition_of_block(loaded.blocks().start) == number => loaded,
            _ => self.table.partition(top, number, self.fill_cache)?,
        };
        let at = self.table.find_in(top, &partition, key, tag)?;
        self.loaded = Some(partition);
        Ok(Some(at))
    }

    /// Calls [`find`](Self::find) with the bound that `limit` selects.
    fn find_limit(&mut self, limit: fn(&Limits) -> &[u8]) -> Result<Option<usize>> {
        let limits = self.limits.clone().expect("the cursor has limits");
        self.find(limit(&limits), Tag::seek(SeqNum::MAX))
    }

    #[inline]
    fn partition(&self) -> &TablePartition {
        match self.table.resident() {
            Resident::Whole(whole) => whole,
            Resident::Top(_) => self.loaded.as_ref().expect("the partition was loaded"),
        }
    }

    /// Returns true if all keys of block `at` are known to be below the lower limit.
    #[inline]
    fn is_below_limits(&self, at: usize) -> bool {
        let Some(limits) = &self.limits else { return false };
        let (index, position) = self.partition().separator(at);
        index.compare_key(position, &limits.low).is_lt()
    }

    /// Returns true if all keys of block `at` are known to be at or above the upper limit.
    #[inline]
    fn is_above_limits(&self, at: usize) -> bool {
        let Some(limits) = self.limits.as_ref().filter(|limits| !limits.high.is_empty()) else { return false };
        if at == 0 {
            return self.table.info().smallest.0 >= limits.high;
        }

        let (index, position) = self.partition().separator(at);
        let has_exact_key =
            index.has_sole_tag(position) && (at + 1 < self.table.blocks() || self.table.global_seq().is_none());
        let (index, position) = match has_exact_key {
            true => (index, position),
            false => self.table.resident().separator_before(self.partition(), at),
        };
        index.compare_key(position, &limits.high).is_ge()
    }

    #[inline]
    fn is_outside_limits(&self, at: usize) -> bool {
        self.is_below_limits(at) || self.is_above_limits(at)
    }

    /// Runs `step` unless an earlier step failed. `step` returns true if the cursor is on an entry.
    #[inline]
    fn run(&mut self, step: impl FnOnce(&mut Self) -> Result<bool>) -> Result<()> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        self.valid = false;
        match step(self) {
            Ok(valid) => {
                self.valid = valid;
                Ok(())
            }
            Err(error) => {
                self.error = Some(error.clone());
                Err(error)
            }
        }
    }

    #[inline]
    fn view(&self) -> Block<'_> {
        Block::with(&self.block, self.layout)
    }

    /// Makes block `at` the current one.
    fn enter_block(&mut self, at: usize) -> Result<()> {
        if at == self.block_at && !self.block.is_empty() {
            return Ok(());
        }
        if self.fill_cache || self.limits.is_some() {
            self.record_move(at);
        }

        // Clear the block first, so that a failed read does not leave a stale one.
        self.block = Bytes::new();
        let handle = self.partition().block(at);
        let block = self.fetch(at, handle)?;
        self.layout = Block::decode(&block).map_err(|damage| self.table.damaged(handle.offset, damage))?.layout();
        self.block = block;
        self.block_at = at;
        self.block_offset = handle.offset;
        Ok(())
    }

    /// Updates the read-ahead state for a move to block `at`.
    fn record_move(&mut self, at: usize) {
        let next = at == self.block_at + 1;
        let before = at + 1 == self.block_at;
        let is_neighbour = !self.block.is_empty() && (next || before);
        if !is_neighbour || before != self.backward {
            self.moves = 0;
            self.readahead_bytes = knobs::READAHEAD_BYTES_MIN.get();
            self.backward = before;
        }
        self.moves = self.moves.saturating_add(u32::from(is_neighbour));
    }

    fn fetch(&mut self, at: usize, handle: BlockHandle) -> Result<Bytes> {
        // Search the cache first: its blocks are already checked and decompressed.
        if let Some(block) = self.table.cached(handle, self.fill_cache) {
            return Ok(block);
        }
        if let Some(block) = self.buffered_block(handle) {
            return block;
        }
        if self.moves < READAHEAD_AFTER_MOVES {
            return self.table.read_block(handle, self.fill_cache);
        }

        let Some(readahead_range) = self.readahead_range(at, handle) else {
            return self.table.read_block(handle, self.fill_cache);
        };
        knobs::READAHEAD_BYTES_MIN.record(!self.readahead.is_empty());
        // Take the buffer, so that a failed read leaves it empty.
        let mut readahead = std::mem::take(&mut self.readahead);
        self.table.read_stored_into(readahead_range, &mut readahead)?;
        self.readahead = readahead;
        self.readahead_offset = readahead_range.offset;
        self.readahead_bytes =
            knobs::READAHEAD_BYTES_MAX.cap(self.readahead_bytes * 2).min(ahead_bytes_max(&self.table));
        self.buffered_block(handle).expect("just read")
    }

    /// Returns the byte range to read along with block `at`, or `None` if the block alone exceeds the read-ahead size.
    fn readahead_range(&self, at: usize, handle: BlockHandle) -> Option<BlockHandle> {
        let index = self.partition();
        let (begin, end) = if self.backward {
            let begins = (index.blocks().start..=at).rev().map(|block| index.block(block).offset);
            (begins.take_while(|begin| handle.end() - begin <= self.readahead_bytes).last()?, handle.end())
        } else {
            let ends = (at..index.blocks().end).map(|block| index.block(block).end());
            (handle.offset, ends.take_while(|end| end - handle.offset <= self.readahead_bytes).last()?)
        };
        Some(BlockHandle { offset: begin, bytes: end - begin })
    }

    /// Decodes a block from the read-ahead buffer, if it is there.
    fn buffered_block(&self, handle: BlockHandle) -> Option<Result<Bytes>> {
        let start = usize::try_from(handle.offset.checked_sub(self.readahead_offset)?).ok()?;
        let stored = self.readahead.get(start..start.checked_add(usize::try_from(handle.bytes).ok()?)?)?;
        Some(self.table.decode(handle, stored, self.fill_cache))
    }

    /// Moves to entry `at` in the current block, rebuilding `key` from scratch.
    fn position_on(&mut self, at: usize) -> Result<bool> {
        let block = Block::with(&self.block, self.layout);
        for ahead in at..=at + PREFETCH_ENTRIES {
            block.prefetch(ahead);
        }
        let read = block.read(at, &mut self.key);
        self.set_entry(at, read)
    }

    /// Moves to entry `at` in the current block, reusing the block prefix that `key` must already hold.
    #[inline]
    fn step_to(&mut self, at: usize) -> Result<bool> {
        let block = Block::with(&self.block, self.layout);
        block.prefetch(at + PREFETCH_ENTRIES);
        let read = block.read_next(at, &mut self.key);
        self.set_entry(at, read)
    }

    #[inline]
    fn set_entry(&mut self, at: usize, read: Result<(Tag, Range<usize>), super::format::Damage>) -> Result<bool> {
        let (tag, value) = read.map_err(|damage| self.table.damaged(self.block_offset, damage))?;
        self.entry_at = at;
        self.tag = self.table.global_seq().map_or(tag, |global_seq| Tag::new(global_seq, tag.kind()));
        self.value = value;
        Ok(true)
    }

    fn seek_to_block_start(&mut self, mut block_at: usize) -> Result<bool> {
        if block_at == self.table.blocks() {
            return Ok(false);
        }
        self.load(block_at)?;
        if self.is_below_limits(block_at) {
            let Some(first) = self.find_limit(|limits| &limits.low)? else { return Ok(false) };
            block_at = first;
        }
        if self.is_above_limits(block_at) {
            return Ok(false);
        }

        self.enter_block(block_at)?;
        self.position_on(0)
    }

    fn seek_to_block_end(&mut self, mut last: Option<usize>) -> Result<bool> {
        // This may take a second iteration, to skip the block that the upper limit falls into.
        let block_at = loop {
            let Some(at) = last else { return Ok(false) };
            self.load(at)?;
            if !self.is_above_limits(at) {
                break at;
            }
            let found = self.find_limit(|limits| &limits.high)?;
            last = found.filter(|found| *found < at).or(at.checked_sub(1));
        };
        if self.is_below_limits(block_at) {
            return Ok(false);
        }

        self.enter_block(block_at)?;
        self.position_on(self.view().len() - 1)
    }

    /// Translates `tag` for searching the stored entries. An ingested table stores sequence number 0, so the result
    /// sorts before the stored entry if `is_before(tag, assigned_tag)` is true, and after it otherwise.
    #[inline]
    fn search_tag(&self, tag: Tag, is_before: fn(&Tag, &Tag) -> bool) -> Tag {
        match self.table.global_seq() {
            None => tag,
            Some(global_seq) if is_before(&tag, &Tag::new(global_seq, ValueKind::Put)) => Tag::seek(SeqNum(0)),
            Some(_) => Tag::new(SeqNum(0), ValueKind::Delete),
        }
    }

    fn lower_bound(&mut self, block_at: usize, key: &[u8], tag: Tag) -> Result<usize> {
        self.enter_block(block_at)?;
        self.view().lower_bound(key, tag).map_err(|damage| self.table.damaged(self.block_offset, damage))
    }
}

fn ahead_bytes_max(table: &Table) -> u64 {
    let allowed_bytes = table.cache.ahead_bytes_max().unwrap_or(u64::MAX);
    allowed_bytes.max(knobs::READAHEAD_BYTES_MIN.get()).min(knobs::READAHEAD_BYTES_MAX.get())
}

impl InternalIterator for TableIterator {
    fn valid(&self) -> bool {
        self.valid
    }

    fn seek_to_first(&mut self) -> Result<()> {
        self.run(|this| this.seek_to_block_start(0))
    }

    fn seek_to_last(&mut self) -> Result<()> {
        self.run(|this| this.seek_to_block_end(this.table.blocks().checked_sub(1)))
    }

    fn seek(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        let tag = self.search_tag(tag, Tag::ge);
        self.run(|this| {
            let Some(block_at) = this.find(key, tag)? else { return Ok(false) };
            if this.is_outside_limits(block_at) {
                return this.seek_to_block_start(block_at);
            }
            let at = this.lower_bound(block_at, key, tag)?;
            if at < this.view().len() { this.position_on(at) } else { this.seek_to_block_start(block_at + 1) }
        })
    }

    fn seek_for_prev(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        let tag = self.search_tag(tag, Tag::gt);
        self.run(|this| {
            let Some(block_at) = this.find(key, tag)? else {
                return this.seek_to_block_end(this.table.blocks().checked_sub(1));
            };
            if this.is_outside_limits(block_at) {
                return this.seek_to_block_end(Some(block_at));
            }
            let at = this.lower_bound(block_at, key, tag)?;
            if at < this.view().len() && this.position_on(at)? && compare((&this.key, this.tag), (key, tag)).is_eq() {
                return Ok(true);
            }
            if at > 0 { this.position_on(at - 1) } else { this.seek_to_block_end(block_at.checked_sub(1)) }
        })
    }

    #[inline]
    fn next(&mut self) -> Result<()> {
        let valid = self.valid;
        self.run(|this| {
            let at = this.entry_at + 1;
            match valid {
                false => Ok(false),
                true if at < this.view().len() => this.step_to(at),
                true => this.seek_to_block_start(this.block_at + 1),
            }
        })
    }

    #[inline]
    fn prev(&mut self) -> Result<()> {
        let valid = self.valid;
        self.run(|this| match (valid, this.entry_at.checked_sub(1)) {
            (false, _) => Ok(false),
            (true, Some(at)) => this.step_to(at),
            (true, None) => this.seek_to_block_end(this.block_at.checked_sub(1)),
        })
    }

    fn key(&self) -> &[u8] {
        assert!(self.valid, "the cursor is not on an entry");
        &self.key
    }

    fn tag(&self) -> Tag {
        assert!(self.valid, "the cursor is not on an entry");
        self.tag
    }

    fn value(&self) -> &[u8] {
        assert!(self.valid, "the cursor is not on an entry");
        &self.block[self.value.clone()]
    }

    fn plan_seek<'a>(&'a self, key: &[u8], plan: &mut ReadPlan<'a>) {
        if self.table.gauge().admit(1) {
            self.table.plan_seek(key, plan);
        }
    }

    fn look_ahead(&self, lookahead: &mut Lookahead) {
        let block = self.view();
        let mut key = Vec::new();
        for at in lookahead.advance((self.block_at, self.entry_at), block.len()) {
            let Ok((tag, stored)) = block.read(at, &mut key) else { return };
            if self.limits.as_ref().is_some_and(|limits| key < limits.low || !ends_after(&limits.high, &key)) {
                return;
            }
            if tag.kind().is_ref() {
                lookahead.references.extend(reference_of(tag, &self.block[stored]));
            }
        }
    }

    fn value_owned(&self) -> Value {
        assert!(self.valid, "the cursor is not on an entry");
        Value::from_block(&self.block, self.value.clone())
    }
}
