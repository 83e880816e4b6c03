//! [`Sorter`]: a stable external merge sort for intermediate results that may not fit in memory.
//!
//! Rows stay in memory while the memory pool has room. Beyond that, they are sorted and spilled to the store as a run
//! of blocks, so they are encrypted like all other data. Runs use a temporary collection id, whose
//! [marker](super::steps) tells maintenance to delete them after a crash. At the end, the sorter takes a snapshot and
//! deletes the id. [`SortedRows`] merges the runs from that snapshot, and can therefore outlive the command.
//!
//! If the disk has little room, the rows may instead use the whole pool, for which the command may have to wait.
//! The memory engine never spills.
//!
//! **Limits:** the merge holds one block per run. To limit the number of runs, later runs are made larger. The memory
//! needed is therefore proportional to the square root of the input: about 8 MiB for 1 GiB of small rows.

use super::sort_order::RowOrder;
use super::steps::{StepBudget, StepWriter};
use crate::command::db::format::{copy_key, sort_block_key};
use crate::command::db::{Ctx, damaged, records};
use crate::command::model::failure::Stopped;
use crate::command::model::request_memory::{RequestMemory, SMALL_BYTES_MAX};
use crate::command::store::Store;
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;
use aidb_engine::base::coding::{Decoder, put_slice, put_u64};
use aidb_engine::base::memory_pool::Reservation;
use aidb_engine::lsm::{Value, WriteBatch};
use aidb_env::hooks;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

const BLOCKS_PER_STEP: usize = 16;
/// An encoded row's number and its two varint lengths.
const ROW_HEADER_BYTES_MAX: usize = 18;
/// The memory that sorting needs per row: its key and offset, and the scratch space for breaking ties.
const SORT_BYTES_PER_ROW: usize = 64;
/// The largest run, however much memory there is.
const RUN_BYTES_MAX: usize = 256 << 20;
/// A run may use the command's spare memory divided by this number, since a command can have several sorters.
const RUN_SHARE: usize = 8;

/// A row to sort. The caller chooses the meaning of its fields.
#[derive(Clone, Copy, Debug)]
pub(in crate::command) struct SortRow<'r> {
    pub(in crate::command) number: f64,
    pub(in crate::command) name: &'r [u8],
    pub(in crate::command) extra: &'r [u8],
}

impl<'r> SortRow<'r> {
    pub(in crate::command) fn new(number: f64, name: &'r [u8]) -> SortRow<'r> {
        SortRow { number, name, extra: &[] }
    }

    /// Decodes the row at an offset in a sorter's own buffer.
    #[inline]
    fn at(bytes: &'r [u8], at: usize) -> SortRow<'r> {
        RowSlot::decode(bytes, at).expect("the sorter encoded this row").row(bytes)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        put_u64(out, self.number.to_bits());
        put_slice(out, self.name);
        put_slice(out, self.extra);
    }
}

/// The location of a row's fields in a buffer.
#[derive(Clone, Copy, Default)]
struct RowSlot {
    number: f64,
    name_at: usize,
    extra_at: usize,
    name_len: u32,
    extra_len: u32,
}

impl RowSlot {
    #[inline]
    fn decode(block: &[u8], at: usize) -> Option<RowSlot> {
        let mut decoder = Decoder::new(&block[at..]);
        let number = f64::from_bits(decoder.u64()?);
        let mut field = || {
            let len = decoder.slice()?.len();
            Some((at + decoder.position() - len, len as u32))
        };
        let (name_at, name_len) = field()?;
        let (extra_at, extra_len) = field()?;
        Some(RowSlot { number, name_at, extra_at, name_len, extra_len })
    }

    fn end(&self) -> usize {
        self.extra_at + self.extra_len as usize
    }

    #[inline]
    fn row<'b>(&self, bytes: &'b [u8]) -> SortRow<'b> {
        SortRow {
            number: self.number,
            name: &bytes[self.name_at..][..self.name_len as usize],
            extra: &bytes[self.extra_at..self.end()],
        }
    }
}

/// Collects rows, and returns them in order.
pub(in crate::command) struct Sorter<'c> {
    order: RowOrder,
    /// The encoded rows that have not been spilled.
    bytes: Vec<u8>,
    buffered_rows: usize,
    len: u64,
    /// The memory that the rows may use before the sorter has to reserve more or spill.
    granted_bytes: usize,
    may_spill: bool,
    run_bytes_max: usize,
    step_bytes: usize,
    reservation: Option<Reservation>,
    /// The client's share of the pool, if the command can be repeated.
    memory: Option<Arc<RequestMemory>>,
    /// The part of that share which the batch was already using.
    batch_bytes: usize,
    writer: StepWriter<'c>,
    epoch: u32,
    /// A key that the batch has locked, which keeps maintenance away from the temporary id.
    owner: Vec<u8>,
    id: Option<u64>,
    /// The block numbers of each run.
    runs: Vec<Range<u64>>,
    /// The memory that merging the runs will need.
    merge_bytes: usize,
    outcome: Outcome,
}

impl<'c> Sorter<'c> {
    /// Creates a sorter for a command that holds the lock of `key`.
    pub(in crate::command) fn new(ctx: &Ctx<'c>, key: &[u8], order: RowOrder) -> Sorter<'c> {
        let step_bytes = ctx.steps().budget().bytes();
        let writer = ctx.steps().writer();
        // A command that may spill into the reserve of a nearly full disk does so as late as possible.
        let run_bytes_max = if writer.may_use_reserve && ctx.shared.is_disk_nearly_full() {
            ctx.memory().spare_bytes().max(1)
        } else {
            (ctx.memory().spare_bytes() / RUN_SHARE).clamp(1, RUN_BYTES_MAX)
        };
        Sorter {
            order,
            bytes: Vec::new(),
            buffered_rows: 0,
            len: 0,
            granted_bytes: if ctx.steps().are_taken() { step_bytes } else { SMALL_BYTES_MAX },
            may_spill: ctx.steps().are_taken(),
            run_bytes_max: hooks::limit("cmd.sort_run_bytes", run_bytes_max as u64) as usize,
            step_bytes,
            reservation: None,
            memory: ctx.work.working_set.repeatable().cloned(),
            batch_bytes: ctx.work.working_set.settled_bytes + ctx.work.working_set.total(),
            writer,
            epoch: ctx.epoch,
            owner: key.to_vec(),
            id: None,
            runs: Vec::new(),
            merge_bytes: 0,
            outcome: Ok(()),
        }
    }

    /// Returns the number of rows so far.
    pub(in crate::command) fn len(&self) -> u64 {
        self.len
    }

    /// Adds a row. Storage errors are reported by [`finish`](Self::finish).
    pub(in crate::command) fn push(&mut self, row: SortRow<'_>) {
        self.len += 1;
        if self.outcome.is_err() {
            return;
        }

        // One reservation for all fields, instead of several small ones while the buffer is short.
        self.bytes.reserve(ROW_HEADER_BYTES_MAX + row.name.len() + row.extra.len());
        row.encode(&mut self.bytes);
        self.buffered_rows += 1;

        let used = self.bytes.len() + self.buffered_rows * SORT_BYTES_PER_ROW;
        if used <= self.granted_bytes {
            return;
        }
        if !self.may_spill {
            self.outcome = self.grow_in_memory(used);
        } else if !self.grow(used) {
            self.outcome = if self.lacks_disk() { self.grow_with_priority(used) } else { self.spill() };
        }
    }

    /// Reserves room for more rows and for the result made from them, unless the command is a removal.
    #[cold]
    fn grow_in_memory(&mut self, used: usize) -> Outcome {
        self.granted_bytes = used + SMALL_BYTES_MAX;
        let total = self.batch_bytes + self.granted_bytes.max(2 * self.bytes.len());
        match &self.memory {
            Some(memory) if !self.writer.may_use_reserve && !memory.try_reserve(total) => Err(shortage(total)),
            _ => Ok(()),
        }
    }

    /// Tries to reserve room for more rows.
    #[cold]
    fn grow(&mut self, used: usize) -> bool {
        let Some(pool) = self.writer.shared.pool() else { return true };
        self.writer.store.yield_thread();
        let reservation = self.reservation.get_or_insert_with(|| pool.reservation());
        let wanted = used + used / 2;
        if used < 2 * self.merge_bytes {
            reservation.resize(wanted);
        } else if wanted > self.run_bytes_max || !reservation.try_resize(wanted) {
            return false;
        }
        self.granted_bytes = wanted;
        true
    }

    /// Returns whether the disk might reject the spills of rows that could still fit in memory.
    fn lacks_disk(&self) -> bool {
        let shared = self.writer.shared;
        let is_smaller_than_pool = || shared.pool().is_some_and(|pool| shared.free_bytes() < pool.hard_limit() as u64);
        self.id.is_none() && !self.writer.may_use_reserve && (shared.is_disk_nearly_full() || is_smaller_than_pool())
    }

    /// Reserves room beyond the usual limit of a run, and spills only if the whole pool is too small.
    #[cold]
    fn grow_with_priority(&mut self, used: usize) -> Outcome {
        let (Some(pool), Some(reservation)) = (self.writer.shared.pool(), &mut self.reservation) else {
            return self.spill();
        };
        let wanted = used + used / 8;
        if let Some(memory) = &self.memory {
            if memory.has_priority() {
                // The session has reserved memory for this attempt, which must not count twice.
                let unused = memory.work().saturating_sub(self.batch_bytes);
                let moved = unused.min(wanted.saturating_sub(reservation.bytes()));
                memory.set(memory.buffers(), memory.work() - moved);
                reservation.resize(reservation.bytes() + moved);
            } else if !reservation.try_resize(wanted) {
                // Asking for more than the shared limit makes the server shrink its caches before the next attempt.
                return Err(shortage(pool.shared_limit().saturating_add(self.step_bytes)));
            }
        }

        if !reservation.try_resize_with_priority(wanted) {
            return self.spill();
        }
        self.granted_bytes = wanted;
        Ok(())
    }

    /// Returns the offsets of the buffered rows in order.
    fn sorted_offsets(&self) -> Vec<usize> {
        let mut keyed = Vec::with_capacity(self.buffered_rows);
        let mut at = 0;
        while let Some(slot) = RowSlot::decode(&self.bytes, at) {
            keyed.push((self.order.key(slot.number), at));
            at = slot.end();
        }

        self.order.sort(&mut keyed, |at| SortRow::at(&self.bytes, at));
        keyed.into_iter().map(|(_, at)| at).collect()
    }

    /// Writes the rows in memory as a run.
    fn spill(&mut self) -> Outcome {
        let offsets = self.sorted_offsets();
        let mut writes = WriteBatch::new();
        let id = match self.id {
            Some(id) => id,
            None => {
                let id = self.writer.shared.new_number()?;
                writes.put(copy_key(self.epoch, id), &self.owner);
                *self.id.insert(id)
            }
        };

        let prefix = records::element_prefix(self.epoch, id);
        let first = self.runs.last().map_or(0, |run| run.end);
        let mut run = first..first;
        let mut block = Vec::new();
        let mut block_bytes_max = 0;
        for (index, &at) in offsets.iter().enumerate() {
            let is_last = index + 1 == offsets.len();
            SortRow::at(&self.bytes, at).encode(&mut block);
            if is_last || block.len() >= self.step_bytes / BLOCKS_PER_STEP {
                writes.put(sort_block_key(&prefix, run.end), &block);
                run.end += 1;
                block_bytes_max = block_bytes_max.max(block.len());
                block.clear();
            }
            if is_last || writes.bytes() >= self.step_bytes {
                self.writer.write(&mut writes)?;
            }
        }

        self.runs.push(run);
        self.merge_bytes += block_bytes_max;
        self.bytes.clear();
        self.buffered_rows = 0;
        Ok(())
    }

    /// Returns the rows in order. Equal rows stay in the order in which they were added.
    pub(in crate::command) fn finish(mut self) -> Result<SortedRows, Failure> {
        self.outcome.clone()?;
        let source = match self.id {
            None => {
                let offsets = self.sorted_offsets();
                RowSource::Memory(std::mem::take(&mut self.bytes), offsets.into_iter())
            }
            Some(id) => {
                self.spill()?;
                if let Some(reservation) = &mut self.reservation {
                    reservation.resize(self.merge_bytes);
                }
                let mut merge = RunMerge {
                    snapshot: self.writer.store.freeze()?,
                    prefix: records::element_prefix(self.epoch, id),
                    order: self.order,
                    waiting: VecDeque::new(),
                    current: None,
                };
                for blocks in self.runs.drain(..) {
                    merge.advance(Box::new(RunReader { blocks, block: Value::default(), slot: RowSlot::default() }))?;
                }
                RowSource::Runs(merge)
            }
        };
        Ok(SortedRows { source, left: self.len, _reservation: self.reservation.take() })
    }
}

/// Returns the failure that makes the command wait for a working set of `needed` bytes.
fn shortage(needed: usize) -> Failure {
    Stopped::Memory { needed }.into_error().into()
}

impl Drop for Sorter<'_> {
    fn drop(&mut self) {
        let Some(id) = self.id else { return };
        let (low, high) = records::element_range(self.epoch, id);
        let mut writes = WriteBatch::new();
        writes.delete_range(low..high);
        writes.delete(copy_key(self.epoch, id));
        // Ignore the result: if the marker stays, maintenance deletes the runs.
        let _ = self.writer.store.write(&mut writes);
    }
}

/// A position in a spilled run.
struct RunReader {
    /// The unread blocks.
    blocks: Range<u64>,
    block: Value,
    slot: RowSlot,
}

impl RunReader {
    fn row(&self) -> SortRow<'_> {
        self.slot.row(&self.block)
    }
}

struct RunMerge {
    snapshot: Arc<dyn Store>,
    prefix: [u8; records::ELEMENT_PREFIX_BYTES],
    order: RowOrder,
    /// The unfinished runs, ordered by their next rows.
    waiting: VecDeque<Box<RunReader>>,
    /// The run whose row was returned last.
    current: Option<Box<RunReader>>,
}

impl RunMerge {
    /// Moves a run to its next row and queues it, unless it has ended.
    fn advance(&mut self, mut run: Box<RunReader>) -> Outcome {
        let mut at = run.slot.end();
        if at == run.block.len() {
            let Some(number) = run.blocks.next() else { return Ok(()) };
            run.block = self.snapshot.get(&sort_block_key(&self.prefix, number))?.unwrap_or_default();
            at = 0;
        }
        run.slot =
            RowSlot::decode(&run.block, at).ok_or_else(|| damaged("missing or malformed temporary sort data"))?;

        // Earlier runs win ties, which keeps the sort stable.
        let place = self.waiting.partition_point(|other| {
            self.order.compare(other.row(), run.row()).then(other.blocks.end.cmp(&run.blocks.end)).is_lt()
        });
        self.waiting.insert(place, run);
        Ok(())
    }

    fn next(&mut self) -> Result<Option<SortRow<'_>>, Failure> {
        if let Some(run) = self.current.take() {
            self.advance(run)?;
        }
        self.current = self.waiting.pop_front();
        Ok(self.current.as_ref().map(|run| run.row()))
    }
}

enum RowSource {
    Memory(Vec<u8>, std::vec::IntoIter<usize>),
    Runs(RunMerge),
}

/// The output of a [`Sorter`].
pub(in crate::command) struct SortedRows {
    source: RowSource,
    left: u64,
    _reservation: Option<Reservation>,
}

impl Default for SortedRows {
    fn default() -> SortedRows {
        SortedRows { source: RowSource::Memory(Vec::new(), Vec::new().into_iter()), left: 0, _reservation: None }
    }
}

impl SortedRows {
    /// Returns the number of rows left.
    pub(in crate::command) fn len(&self) -> u64 {
        self.left
    }

    /// Drops all but the next `len` rows.
    pub(in crate::command) fn truncate(&mut self, len: u64) {
        self.left = self.left.min(len);
    }

    /// Lists the remaining rows if they are in memory and fit into one step.
    pub(in crate::command) fn within(&self, budget: StepBudget) -> Option<impl Iterator<Item = SortRow<'_>>> {
        let RowSource::Memory(bytes, offsets) = &self.source else { return None };
        let offsets = &offsets.as_slice()[..self.left as usize];
        let fits = bytes.len() + offsets.len() * size_of::<RowSlot>() <= budget.bytes();
        fits.then(|| offsets.iter().map(|&at| SortRow::at(bytes, at)))
    }

    pub(in crate::command) fn next(&mut self) -> Result<Option<SortRow<'_>>, Failure> {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        match &mut self.source {
            RowSource::Memory(bytes, offsets) => Ok(offsets.next().map(|at| SortRow::at(bytes, at))),
            RowSource::Runs(merge) => merge.next(),
        }
    }

    /// Visits the next rows until `budget` is spent. Returns whether none are left.
    pub(in crate::command) fn visit(
        &mut self,
        mut budget: StepBudget,
        mut visit: impl FnMut(SortRow<'_>),
    ) -> Result<bool, Failure> {
        while let Some(row) = self.next()? {
            visit(row);
            if budget.spend(row.name.len() + row.extra.len()).is_break() {
                break;
            }
        }
        Ok(self.left == 0)
    }

    /// Completes a reply by passing each row to `encode`.
    pub(in crate::command) fn reply(
        mut self,
        ctx: &Ctx<'_>,
        out: &mut Encoder,
        encode: impl Fn(SortRow<'_>, &mut Encoder) + Send + Sync + 'static,
    ) -> Outcome {
        if self.visit(ctx.steps().budget(), |row| encode(row, out))? {
            return Ok(());
        }
        ctx.reply_rest(None, 0, out, move |_, budget, out| self.visit(budget, |row| encode(row, out)))
    }
}
