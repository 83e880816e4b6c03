//! [`BlockList`]: a sequence stored in blocks, so that an insertion or removal moves only part of one block.

use std::collections::VecDeque;

/// A block is split when it reaches this length. Tests use many small blocks.
const BLOCK_LEN_MAX: usize = if cfg!(test) { 8 } else { 1024 };

/// A sequence with access by rank. No block is empty.
#[derive(Debug)]
pub(super) struct BlockList<T> {
    blocks: Vec<VecDeque<T>>,
    len: usize,
}

impl<T> BlockList<T> {
    pub(super) fn new(items: impl IntoIterator<Item = T>) -> BlockList<T> {
        let mut items = items.into_iter();
        let blocks = std::iter::repeat_with(|| items.by_ref().take(BLOCK_LEN_MAX / 2).collect::<VecDeque<T>>());
        let blocks: Vec<_> = blocks.take_while(|block| !block.is_empty()).collect();
        BlockList { len: blocks.iter().map(VecDeque::len).sum(), blocks }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the allocated size.
    pub(super) fn bytes(&self) -> usize {
        self.blocks.iter().map(VecDeque::capacity).sum::<usize>() * size_of::<T>()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &T> {
        self.blocks.iter().flatten()
    }

    /// Returns the block and offset for a rank. A rank past the end maps to the last block.
    fn locate(&self, mut rank: usize) -> (usize, usize) {
        let mut block = 0;
        while block + 1 < self.blocks.len() && rank >= self.blocks[block].len() {
            rank -= self.blocks[block].len();
            block += 1;
        }
        (block, rank)
    }

    pub(super) fn get(&self, rank: usize) -> &T {
        let (block, at) = self.locate(rank);
        &self.blocks[block][at]
    }

    /// Appends an item.
    pub(super) fn push(&mut self, item: T) {
        match self.blocks.last_mut() {
            Some(block) if block.len() < BLOCK_LEN_MAX / 2 => block.push_back(item),
            _ => self.blocks.push(VecDeque::from([item])),
        }
        self.len += 1;
    }

    /// Inserts an item into a list that is not empty.
    pub(super) fn insert(&mut self, rank: usize, item: T) {
        let (block, at) = self.locate(rank);
        self.blocks[block].insert(at, item);
        self.len += 1;
        if self.blocks[block].len() == BLOCK_LEN_MAX {
            let upper = self.blocks[block].split_off(BLOCK_LEN_MAX / 2);
            self.blocks.insert(block + 1, upper);
        }
    }

    /// Removes the item at `rank`, if there is one.
    pub(super) fn remove(&mut self, rank: usize) {
        if rank >= self.len {
            return;
        }
        let (block, at) = self.locate(rank);
        self.blocks[block].remove(at);
        self.len -= 1;
        match self.blocks[block].len() {
            0 => drop(self.blocks.remove(block)),
            len if len < self.blocks[block].capacity() / 4 => self.blocks[block].shrink_to_fit(),
            _ => {}
        }
    }
}
