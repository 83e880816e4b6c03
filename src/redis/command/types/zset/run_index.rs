//! [`RunIndexes`]: caches the sorted order of large [runs](super::long), so that a command reads only the members that
//! it returns, or those of a binary search.
//!
//! An index holds 64 bytes per member: a reference to its element in the store, and a *hint* with the bytes at which
//! the run's members start to differ. A search reads a member only if the hints are equal. `ZADD` starts an index
//! while its run is still short, and a missing one is rebuilt by reading the run once. A run that is too large
//! for that is sorted in chunks, which are then merged by reading each member again.
//!
//! **Invariant:** an index lists exactly the members of its run. **Tripped by** `cmd_run_index_stale`.

use super::block_list::BlockList;
use super::format::{self, Keys};
use super::handle::ScoredMember;
use super::long::{is_in_run, is_same_run, run_of};
use crate::command::db::{Companion, Use, damaged};
use crate::command::types::member::{self, KEPT_BYTES, LONG_BYTES_MIN};
use crate::command::{Ctx, Failure, Outcome};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

/// Maximum number of indexed runs per set.
const RUNS_MAX: usize = 256;
/// A set's indexes stop growing at this size.
const BYTES_MAX: usize = 64 << 20;
/// The size limit is checked each time an index has grown by this many members.
const SIZE_CHECK_INTERVAL: usize = 256;
/// Hints start this far before the first difference, because later members may differ earlier, as counters do.
const HINT_LEAD_BYTES: usize = 8;

type Hint = [u8; 24];

/// The parts of a member's store key that differ within its run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct MemberRef {
    hash: u32,
    suffix_len: u8,
    suffix: [u8; LONG_BYTES_MIN - KEPT_BYTES],
}

impl MemberRef {
    fn of(name: &[u8]) -> MemberRef {
        let mut key = Vec::with_capacity(LONG_BYTES_MIN);
        member::put(&mut key, name);
        let suffix_len = key.len() - KEPT_BYTES;
        let mut suffix = [0; LONG_BYTES_MIN - KEPT_BYTES];
        suffix[..suffix_len].copy_from_slice(&key[KEPT_BYTES..]);
        MemberRef { hash: member::hash(name), suffix_len: suffix_len as u8, suffix }
    }
}

/// Reads the members of one run from the store.
pub(super) struct RunReader<'r, 'c> {
    pub(super) ctx: &'r Ctx<'c>,
    pub(super) id: u64,
    pub(super) run: &'r [u8],
}

impl RunReader<'_, '_> {
    fn read(&self, member: &MemberRef) -> Result<ScoredMember, Failure> {
        let mut key = Keys::of(self.ctx, self.id).members_from(member.hash, LONG_BYTES_MIN);
        key.extend_from_slice(&self.run[self.run.len() - KEPT_BYTES..]);
        key.extend_from_slice(&member.suffix[..member.suffix_len.into()]);
        let value = self.ctx.element(&key)?.unwrap_or_default();
        let (_, name, score) =
            format::parse_member(&key, &value).ok_or_else(|| damaged("a sorted set entry has no member"))?;
        Ok((score, name.to_vec()))
    }
}

/// References to a run's members, in chunks that are each sorted.
#[derive(Default)]
pub(super) struct SortedChunks {
    chunks: Vec<std::vec::IntoIter<MemberRef>>,
    greatest: Vec<u8>,
}

impl SortedChunks {
    /// The memory that each member takes during the merge.
    pub(super) const MEMBER_BYTES: usize = 2 * size_of::<MemberRef>() + size_of::<Hint>();

    /// Adds `names` as a chunk, and clears them.
    pub(super) fn add(&mut self, names: &mut Vec<Vec<u8>>) {
        names.sort_unstable_by(|a, b| a[KEPT_BYTES..].cmp(&b[KEPT_BYTES..]));
        self.chunks.push(names.iter().map(|name| MemberRef::of(name)).collect::<Vec<_>>().into_iter());
        if let Some(last) = names.pop_if(|last| *last > self.greatest) {
            self.greatest = last;
        }
        names.clear();
    }

    /// Merges the chunks into an index, holding one member of each in memory.
    pub(super) fn merge(mut self, reader: &RunReader<'_, '_>) -> Result<RunIndex, Failure> {
        let count = self.chunks.len();
        let mut next_of = |chunk: usize| -> Result<_, Failure> {
            let Some(member) = self.chunks[chunk].next() else { return Ok(None) };
            Ok(Some(Reverse((reader.read(&member)?.1, chunk, member))))
        };
        let mut heads = BinaryHeap::new();
        let mut head_bytes = 0;
        for chunk in 0..count {
            heads.extend(next_of(chunk)?.inspect(|Reverse((name, ..))| head_bytes += name.len()));
            reader.ctx.reserve(Use::Scratch, head_bytes)?;
        }

        let Reverse((least, ..)) = heads.peek().ok_or_else(|| damaged("a sorted set run has no members"))?;
        let mut index = RunIndex::spanning(least, &self.greatest);
        while let Some(Reverse((name, chunk, member))) = heads.pop() {
            index.sorted.push((index.hint(&name), member));
            heads.extend(next_of(chunk)?);
        }
        Ok(index)
    }
}

/// The order of one run's members.
#[derive(Debug)]
pub(super) struct RunIndex {
    /// The bytes that precede the hints.
    prefix: Vec<u8>,
    sorted: BlockList<(Hint, MemberRef)>,
}

impl RunIndex {
    /// Indexes a run, given all its entries in order.
    pub(super) fn new(entries: &[ScoredMember]) -> RunIndex {
        let mut index = RunIndex::spanning(&entries[0].1, &entries[entries.len() - 1].1);
        index.sorted = BlockList::new(entries.iter().map(|(_, name)| index.slot(name)));
        index
    }

    /// Creates an empty index for members from `first` to `last`.
    fn spanning(first: &[u8], last: &[u8]) -> RunIndex {
        let common = first.iter().zip(last).take_while(|(a, b)| a == b).count();
        RunIndex { prefix: first[..common - HINT_LEAD_BYTES].to_vec(), sorted: BlockList::new([]) }
    }

    pub(super) fn len(&self) -> usize {
        self.sorted.len()
    }

    /// Returns a member's hint. A greater member never has a smaller hint.
    fn hint(&self, name: &[u8]) -> Hint {
        match name.strip_prefix(&self.prefix[..]) {
            Some(rest) => std::array::from_fn(|at| rest.get(at).copied().unwrap_or(0)),
            None if *name < self.prefix[..] => [0; _],
            None => [u8::MAX; _],
        }
    }

    fn slot(&self, name: &[u8]) -> (Hint, MemberRef) {
        (self.hint(name), MemberRef::of(name))
    }

    pub(super) fn get(&self, reader: &RunReader<'_, '_>, rank: usize) -> Result<ScoredMember, Failure> {
        reader.read(&self.sorted.get(rank).1)
    }

    /// Counts the members before `name`, which may be absent.
    pub(super) fn rank(&self, reader: &RunReader<'_, '_>, name: &[u8]) -> Result<usize, Failure> {
        let hint = self.hint(name);
        let mut ranks = 0..self.sorted.len();
        while !ranks.is_empty() {
            let middle = ranks.start.midpoint(ranks.end);
            let other = self.sorted.get(middle).0;
            let is_before = other < hint || other == hint && self.get(reader, middle)?.1[..] < *name;
            ranks = if is_before { middle + 1..ranks.end } else { ranks.start..middle };
        }
        Ok(ranks.start)
    }

    fn remove(&mut self, reader: &RunReader<'_, '_>, entries: &[ScoredMember]) -> Outcome {
        let mut rank = 0;
        for (_, name) in entries {
            // A pop or a range removal continues where the previous member was, which needs no search.
            let slot = self.slot(name);
            let likely = [rank, self.len().saturating_sub(entries.len())];
            rank = match likely.into_iter().find(|rank| *rank < self.len() && *self.sorted.get(*rank) == slot) {
                Some(rank) => rank,
                None => self.rank(reader, name)?,
            };
            self.sorted.remove(rank);
        }
        Ok(())
    }
}

/// A set's run indexes, by the first possible sort key of each run. Discard them if a method fails.
#[derive(Debug, Default)]
pub(super) struct RunIndexes {
    indexes: BTreeMap<Vec<u8>, RunIndex>,
    /// The last run that was too long to index during an insertion, so that later ones do not try again.
    pub(super) oversized: Option<Vec<u8>>,
}

impl Companion for RunIndexes {
    fn bytes(&self) -> usize {
        let index_bytes = |index: &RunIndex| index.prefix.len() + index.sorted.bytes();
        self.indexes.iter().map(|(run, index)| run.len() + index_bytes(index)).sum::<usize>()
            + self.oversized.as_ref().map_or(0, Vec::len)
    }
}

impl RunIndexes {
    pub(super) fn is_empty(&self) -> bool {
        self.indexes.is_empty() && self.oversized.is_none()
    }

    pub(super) fn get(&mut self, run: &[u8]) -> Option<&mut RunIndex> {
        self.indexes.get_mut(run)
    }

    /// Adds the index for a run. Evicts the index that is cheapest to rebuild if necessary.
    pub(super) fn add(&mut self, run: &[u8], index: RunIndex) {
        if self.indexes.len() >= RUNS_MAX
            && let Some(shortest) = self.indexes.iter().min_by_key(|(_, index)| index.len()).map(|(run, _)| run.clone())
        {
            self.indexes.remove(&shortest);
        }
        self.indexes.insert(run.to_vec(), index);
        self.oversized.take_if(|oversized| *oversized == run);
    }

    /// Returns whether `run` has no index, and could get one without evicting another.
    pub(super) fn has_vacancy_for(&self, run: &[u8]) -> bool {
        self.indexes.len() < RUNS_MAX && !self.indexes.contains_key(run) && self.oversized.as_deref() != Some(run)
    }

    /// Records a long member that is about to be added to the reader's run.
    pub(super) fn insert(&mut self, reader: &RunReader<'_, '_>, name: &[u8]) -> Outcome {
        let Some(index) = self.get(reader.run) else { return Ok(()) };
        let rank = index.rank(reader, name)?;
        let slot = index.slot(name);
        index.sorted.insert(rank, slot);

        if index.len().is_multiple_of(SIZE_CHECK_INTERVAL)
            && self.bytes() > BYTES_MAX.min(reader.ctx.memory().bytes_left() / 4)
        {
            self.indexes.remove(reader.run);
        }
        Ok(())
    }

    /// Forgets entries that are about to be removed from set `id`.
    pub(super) fn remove(&mut self, ctx: &Ctx<'_>, id: u64, entries: &[ScoredMember]) -> Outcome {
        for entries in entries.chunk_by(|a, b| is_same_run(a, b.0, &b.1)).filter(|entries| is_in_run(&entries[0].1)) {
            let run = run_of(entries[0].0, &entries[0].1);
            let Some(index) = self.get(&run) else { continue };
            index.remove(&RunReader { ctx, id, run: &run }, entries)?;
            if index.len() == 0 {
                self.indexes.remove(&run);
            }
        }
        Ok(())
    }

    /// Returns whether the indexes agree with the stored `members`, which are keyed by sort key.
    pub(super) fn matches(&self, members: &BTreeMap<Vec<u8>, Vec<u8>>) -> bool {
        self.indexes.iter().all(|(run, index)| {
            let in_run = members.range(run.clone()..).take_while(|(sort_key, _)| sort_key.starts_with(run));
            let names: BTreeSet<_> = in_run.map(|(_, name)| name).collect();
            names.iter().map(|name| index.slot(name)).eq(index.sorted.iter().copied())
        })
    }
}
