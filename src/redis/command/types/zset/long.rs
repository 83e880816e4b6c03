//! Sorts long members. Store keys must be short, so long members with the same beginning are ordered by digest in the
//! store.
//!
//! Members with the same score and the same first 992 bytes are adjacent in the store, and form a *run*. To return them
//! in true lexicographic order, iteration follows store order until it reaches a run, and then sorts that run. The order
//! of a large run is [cached](super::run_index) if a command needs only a small part of it.
//!
//! A span's bounds never fall inside a run, because ranges with long bounds are converted to ranks.

use super::format::{from_score, sort_key};
use super::handle::{Body, ScoredMember, Visit, Zset};
use super::run_index::{RunIndex, RunIndexes, RunReader, SortedChunks};
use super::span::Span;
use crate::command::db::{Use, damaged};
use crate::command::types::member::{self, KEPT_BYTES};
use crate::command::{Ctx, Failure, Outcome};
use aidb_env::{hooks, planted};
use std::ops::{ControlFlow, Range};

/// Runs with more members than this are indexed.
const UNINDEXED_MEMBERS_MAX: u64 = 16;
/// Reading a member through an index costs about as much as reading and sorting this many in store order.
const MEMBERS_PER_LOOKUP: usize = 2;
/// One in this many insertions checks whether its run needs an index. It gives up on runs beyond the other two limits.
const PROBED_ONE_IN: u32 = 8;
const PROBED_MEMBERS_MAX: usize = 128;
const PROBED_BYTES_MAX: usize = 1 << 20;
/// A run is indexed in chunks of at most this many steps.
const CHUNK_STEPS: usize = 16;

/// Returns whether a member may be part of a run.
pub(super) fn is_in_run(name: &[u8]) -> bool {
    name.len() >= KEPT_BYTES
}

/// Returns the first possible sort key in a member's run.
pub(super) fn run_of(score: f64, name: &[u8]) -> Vec<u8> {
    [&from_score(score), &name[..KEPT_BYTES]].concat()
}

/// Returns whether two entries belong to one run.
pub(super) fn is_same_run(entry: &ScoredMember, score: f64, name: &[u8]) -> bool {
    entry.0 == score && is_in_run(name) && entry.1.starts_with(&name[..KEPT_BYTES])
}

/// Returns the exclusive upper bound for the sort keys in a run.
fn run_end(run: &[u8]) -> Vec<u8> {
    let last = run.iter().rposition(|byte| *byte != u8::MAX).expect("no score is encoded as all ones");
    [&run[..last], &[run[last] + 1]].concat()
}

/// Applies a span's direction, offset and limit to the runs that it covers.
struct RunVisitor<'a, 'v> {
    visit: &'a mut Visit<'v>,
    backward: bool,
    /// The number of entries to skip in the first run.
    skip: usize,
    /// The number of entries left to visit, which drops to 0 when `visit` breaks.
    left: u64,
}

impl RunVisitor<'_, '_> {
    fn entry(&mut self, score: f64, name: &[u8]) {
        if self.left > 0 {
            self.left = if (self.visit)(score, name).is_break() { 0 } else { self.left - 1 };
        }
    }

    /// Returns whether so little of the next run is needed that an index beats reading all `len` entries.
    fn needs_few_of(&self, len: usize) -> bool {
        self.left.min(len.saturating_sub(self.skip) as u64) < (len / MEMBERS_PER_LOOKUP) as u64
    }

    /// Starts a run of `len` entries, and returns the ranks to pass to [`next_rank`](Self::next_rank).
    fn enter(&mut self, len: usize) -> Range<usize> {
        let skip = std::mem::take(&mut self.skip);
        if self.backward { 0..len.saturating_sub(skip) } else { skip..len }
    }

    fn next_rank(&self, ranks: &mut Range<usize>) -> Option<usize> {
        match self.left {
            0 => None,
            _ if self.backward => ranks.next_back(),
            _ => ranks.next(),
        }
    }

    /// Sorts and visits a whole run, and clears `entries`.
    fn drain(&mut self, entries: &mut Vec<ScoredMember>) {
        sort_run(entries);
        let mut ranks = self.enter(entries.len());
        while let Some(rank) = self.next_rank(&mut ranks) {
            self.entry(entries[rank].0, &entries[rank].1);
        }
        entries.clear();
    }
}

fn sort_run(entries: &mut [ScoredMember]) {
    entries.sort_unstable_by(|a, b| a.1[KEPT_BYTES..].cmp(&b.1[KEPT_BYTES..]));
}

impl Zset<'_, '_> {
    /// Visits the entries in a span until `visit` breaks.
    pub(super) fn visit(&mut self, span: Span<'_>, visit: &mut Visit<'_>) -> Outcome {
        let mut visited = 0;
        let mut run = None;
        self.visit_stored(span, &mut |score, name| {
            if is_in_run(name) {
                run = Some(run_of(score, name));
                return ControlFlow::Break(());
            }
            visited += 1;
            visit(score, name)
        })?;
        let Some(run) = run else { return Ok(()) };

        // Continue from the edge of the run, because the span's offset may have led into it.
        let mut edge = if span.backward { run_end(&run) } else { run.clone() };
        let mut skip = 0;
        if visited == 0 && span.skip > 0 {
            let start = self.count_before(if span.backward { span.high } else { span.low })?;
            skip = span.skip.saturating_sub(start.abs_diff(self.count_before(&edge)?)) as usize;
        }
        let mut visitor = RunVisitor { visit, backward: span.backward, skip, left: span.limit - visited };

        let is_indexed =
            !self.is_known_small(&run)? && self.with_run_indexes(|_, _, indexes| Ok(indexes.get(&run).is_some()))?;
        let mut large_run = is_indexed.then_some(run);
        loop {
            if let Some(run) = large_run {
                self.visit_large_run(&run, &mut visitor)?;
                edge = if span.backward { run } else { run_end(&run) };
            }
            if visitor.left == 0 {
                return Ok(());
            }

            let (low, high) = if span.backward { (span.low, &edge[..]) } else { (&edge[..], span.high) };
            large_run =
                self.visit_small_runs(Span { low, high, backward: span.backward, ..Span::ALL }, &mut visitor)?;
            if large_run.is_none() {
                return Ok(());
            }
        }
    }

    /// Returns whether the in-memory store shows that a run needs no index. Its readers can then share the key's lock.
    fn is_known_small(&mut self, run: &[u8]) -> Result<bool, Failure> {
        if !matches!(self.body, Body::Ranked(..)) {
            return Ok(false);
        }
        Ok(self.run_len(run)? <= self.unindexed_members_max())
    }

    fn unindexed_members_max(&self) -> usize {
        hooks::limit("cmd.indexed_run", UNINDEXED_MEMBERS_MAX) as usize
    }

    /// Visits entries in one scan, sorting runs on the way. Stops before the first large run, and returns it.
    fn visit_small_runs(
        &mut self,
        span: Span<'_>,
        visitor: &mut RunVisitor<'_, '_>,
    ) -> Result<Option<Vec<u8>>, Failure> {
        let members_max = self.unindexed_members_max();
        let bytes_max = self.ctx.steps().budget().bytes();
        let mut entries: Vec<ScoredMember> = Vec::new();
        let mut large_run = None;
        self.visit_stored(span, &mut |score, name| {
            if entries.last().is_some_and(|last| !is_same_run(last, score, name)) {
                visitor.drain(&mut entries);
            }
            if !is_in_run(name) {
                visitor.entry(score, name);
            } else if entries.len() >= members_max || entries.len() * name.len() > bytes_max {
                large_run = Some(run_of(score, name));
            } else if visitor.left > 0 {
                entries.push((score, name.to_vec()));
            }
            if visitor.left == 0 || large_run.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;

        if large_run.is_none() {
            visitor.drain(&mut entries);
        }
        Ok(large_run)
    }

    fn visit_large_run(&mut self, run: &[u8], visitor: &mut RunVisitor<'_, '_>) -> Outcome {
        let is_visited = self.with_run_indexes(|ctx, id, indexes| {
            let Some(index) = indexes.get(run).filter(|index| visitor.needs_few_of(index.len())) else {
                return Ok(false);
            };
            let reader = RunReader { ctx, id, run };

            let mut ranks = visitor.enter(index.len());
            let mut bytes = 0;
            while let Some(rank) = visitor.next_rank(&mut ranks) {
                let (score, name) = index.get(&reader, rank)?;
                // Callers buffer a run's entries, because they do not end a step within one.
                bytes += name.len();
                reserve_run(ctx, bytes)?;
                visitor.entry(score, &name);
            }
            Ok(true)
        })?;
        if is_visited {
            return Ok(());
        }

        let (mut entries, is_complete) = self.read_run(run, self.chunk_bytes())?;
        if !is_complete {
            let len = self.run_len(run)?;
            let average_bytes = entries.iter().map(|(_, name)| name.len()).sum::<usize>() / entries.len();
            entries.clear();
            if visitor.needs_few_of(len) {
                self.index_in_chunks(run, len)?;
                return self.visit_large_run(run, visitor);
            }
            // Reserve before reading, because the run may be larger than memory.
            reserve_run(self.ctx, len * average_bytes)?;
            entries = self.read_run(run, self.ctx.memory().bytes_left())?.0;
        }
        if visitor.needs_few_of(entries.len()) {
            self.index_run(run, &entries)?;
        }
        visitor.drain(&mut entries);
        Ok(())
    }

    fn run_len(&mut self, run: &[u8]) -> Result<usize, Failure> {
        Ok((self.count_before(&run_end(run))? - self.count_before(run)?) as usize)
    }

    /// Returns how many bytes of a run are sorted at once to index it.
    fn chunk_bytes(&self) -> usize {
        let bytes_left = self.ctx.memory().bytes_left();
        match self.body {
            Body::Pages(..) => self.ctx.steps().budget().bytes().saturating_mul(CHUNK_STEPS).min(bytes_left / 4),
            _ => bytes_left,
        }
    }

    /// Caches the order of a run of `len` members that may not fit in memory.
    fn index_in_chunks(&mut self, run: &[u8], len: usize) -> Outcome {
        let chunk_bytes = self.chunk_bytes();
        self.ctx.reserve(Use::Scratch, chunk_bytes + len * SortedChunks::MEMBER_BYTES)?;
        self.ctx.steps().yield_thread();

        let mut chunks = SortedChunks::default();
        let mut names = Vec::new();
        let mut bytes = 0;
        self.visit_stored(Span { low: run, high: &run_end(run), ..Span::ALL }, &mut |_, name| {
            names.push(name.to_vec());
            bytes += name.len();
            if bytes > chunk_bytes {
                chunks.add(&mut names);
                bytes = 0;
            }
            ControlFlow::Continue(())
        })?;
        chunks.add(&mut names);

        self.with_run_indexes(|ctx, id, indexes| {
            let index = chunks.merge(&RunReader { ctx, id, run })?;
            if index.len() != len {
                return Err(damaged("a sorted set's entries do not match its page counts").into());
            }
            indexes.add(run, index);
            Ok(())
        })
    }

    /// Reads and sorts the entries of a run until they exceed `bytes_max`. Also returns whether they stayed within it.
    fn read_run(&mut self, run: &[u8], bytes_max: usize) -> Result<(Vec<ScoredMember>, bool), Failure> {
        let mut found: Vec<ScoredMember> = Vec::new();
        let mut bytes = 0;
        self.visit_stored(Span { low: run, high: &run_end(run), ..Span::ALL }, &mut |score, name| {
            found.push((score, name.to_vec()));
            bytes += name.len();
            if bytes > bytes_max { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        reserve_run(self.ctx, bytes)?;
        sort_run(&mut found);
        Ok((found, bytes <= bytes_max))
    }

    /// Caches the order of a run if it is large.
    fn index_run(&mut self, run: &[u8], entries: &[ScoredMember]) -> Outcome {
        if entries.len() <= self.unindexed_members_max() {
            return Ok(());
        }
        self.with_run_indexes(|_, _, indexes| {
            indexes.add(run, RunIndex::new(entries));
            Ok(())
        })
    }

    /// Indexes a run while that is still cheap, so that its first reader does not have to sort all of it.
    fn index_growing_run(&mut self, run: &[u8]) -> Outcome {
        if !self.with_run_indexes(|_, _, indexes| Ok(indexes.has_vacancy_for(run)))? {
            return Ok(());
        }

        let mut entries: Vec<ScoredMember> = Vec::new();
        let mut bytes = 0;
        self.visit_stored(Span { low: run, high: &run_end(run), ..Span::ALL }, &mut |score, name| {
            bytes += name.len();
            if entries.len() == PROBED_MEMBERS_MAX || bytes > PROBED_BYTES_MAX {
                return ControlFlow::Break(());
            }
            entries.push((score, name.to_vec()));
            ControlFlow::Continue(())
        })?;
        if entries.len() == PROBED_MEMBERS_MAX || bytes > PROBED_BYTES_MAX {
            return self.with_run_indexes(|_, _, indexes| {
                indexes.oversized = Some(run.to_vec());
                Ok(())
            });
        }
        sort_run(&mut entries);
        self.index_run(run, &entries)
    }

    /// Counts the entries before a member, which may be absent.
    pub(super) fn rank(&mut self, score: f64, name: &[u8]) -> Result<u64, Failure> {
        if !is_in_run(name) {
            return self.count_before(&sort_key(score, name));
        }

        let run = run_of(score, name);
        let indexed = if self.is_known_small(&run)? {
            None
        } else {
            self.with_run_indexes(|ctx, id, indexes| {
                let Some(index) = indexes.get(&run) else { return Ok(None) };
                let reader = RunReader { ctx, id, run: &run };
                index.rank(&reader, name).map(Some)
            })?
        };
        let before = match indexed {
            Some(before) => before,
            None => {
                let (entries, true) = self.read_run(&run, self.chunk_bytes())? else {
                    let len = self.run_len(&run)?;
                    self.index_in_chunks(&run, len)?;
                    return self.rank(score, name);
                };
                self.index_run(&run, &entries)?;
                entries.partition_point(|entry| entry.1[..] < *name)
            }
        };
        Ok(self.count_before(&run)? + before as u64)
    }

    /// Updates the run indexes before a member's score changes from `old` to `score`.
    #[inline]
    pub(super) fn index_score(&mut self, name: &[u8], old: Option<f64>, score: f64) -> Outcome {
        if !is_in_run(name) {
            return Ok(());
        }
        planted!("cmd_run_index_stale" => return Ok(()));
        let run = run_of(score, name);
        if member::hash(name).is_multiple_of(PROBED_ONE_IN) && !self.ctx.source().is_replayed() {
            self.index_growing_run(&run)?;
        }
        self.with_run_indexes(|ctx, id, indexes| {
            if !indexes.is_empty() {
                indexes.remove(ctx, id, old.map(|old| (old, name.to_vec())).as_slice())?;
                indexes.insert(&RunReader { ctx, id, run: &run }, name)?;
            }
            Ok(())
        })
    }

    /// Updates the run indexes before `entries` are removed.
    #[inline]
    pub(super) fn unindex(&mut self, entries: &[ScoredMember]) -> Outcome {
        if !entries.iter().any(|(_, name)| is_in_run(name)) {
            return Ok(());
        }
        self.with_run_indexes(|ctx, id, indexes| indexes.remove(ctx, id, entries))
    }

    /// Calls `access` with the set's id and run indexes, which are dropped if it fails. A packed set has none.
    fn with_run_indexes<R: Default>(
        &mut self,
        access: impl FnOnce(&Ctx<'_>, u64, &mut RunIndexes) -> Result<R, Failure>,
    ) -> Result<R, Failure> {
        match &mut self.body {
            Body::Packed(_) => Ok(R::default()),
            Body::Pages(pages, _) => {
                let mut indexes = std::mem::take(pages.run_indexes(self.ctx)?);
                let result = access(self.ctx, pages.id, &mut indexes)?;
                *pages.run_indexes(self.ctx)? = indexes;
                Ok(result)
            }
            Body::Ranked(ranked, _) => {
                // Only one command can hold the indexes, so a concurrent reader would have to rebuild them.
                self.ctx.exclude_readers()?;
                let mut indexes = self.ctx.companions().take::<RunIndexes>(ranked.id).unwrap_or_default();
                let result = access(self.ctx, ranked.id, &mut indexes)?;
                if !indexes.is_empty() {
                    self.ctx.companions().keep(ranked.id, indexes, true);
                }
                Ok(result)
            }
        }
    }
}

/// Checks that `bytes` of a run fit in the command's memory.
fn reserve_run(ctx: &Ctx<'_>, bytes: usize) -> Outcome {
    if bytes > ctx.memory().bytes_left() {
        ctx.reserve(Use::Element, bytes)?.keep();
    }
    ctx.reserve(Use::Scratch, bytes).map(drop)
}
