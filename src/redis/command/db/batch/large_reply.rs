//! Streams large replies from a snapshot.
//!
//! A command writes the first chunk of its reply as usual, and passes a function for the remaining chunks to
//! [`Ctx::reply_rest`]. The session calls it as the client reads, after the locks have been released. A slow client
//! therefore holds a snapshot and one chunk, but no lock, thread or iterator.
//!
//! **Invariant:** later chunks see a collection exactly as the command did, including the uncommitted changes of its
//! batch. **Checked by** `stepwise_commands_match_the_memory_store`.
//!
//! **Limits:** scripts need the whole reply at once, so it counts toward their memory limit.

use super::elements::Elements;
use super::overlay::BatchOverlay;
use super::steps::StepBudget;
use crate::command::db::propagation::snapshot::SnapshotServices;
use crate::command::db::{Context, Ctx, Db, State, Use, damaged, records};
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;
use std::sync::Arc;

/// A position in a range of elements, from which a scan can resume without keeping an iterator open.
pub(in crate::command) struct ElementCursor {
    low: Vec<u8>,
    high: Vec<u8>,
    backward: bool,
    /// The number of elements left, or `u64::MAX` for the whole range.
    left: u64,
}

impl ElementCursor {
    /// Covers the first `count` elements in `low..high`, which must exist, or all of them for `u64::MAX`.
    pub(in crate::command) fn new(low: Vec<u8>, high: Vec<u8>, backward: bool, count: u64) -> ElementCursor {
        ElementCursor { low, high, backward, left: count }
    }

    /// Visits the next elements until `budget` is spent. Returns whether the scan is complete.
    pub(in crate::command) fn visit(
        &mut self,
        ctx: &Ctx<'_>,
        mut budget: StepBudget,
        mut visit: impl FnMut(&[u8], &[u8]) -> Outcome,
    ) -> Result<bool, Failure> {
        let is_counted = self.left != u64::MAX;
        let mut walk = ctx.work.elements.walk(ctx.store, &self.low, &self.high, self.backward)?;
        let mut visited_bytes = 0;
        while self.left > 0
            && let Some((raw, value)) = walk.next()?
        {
            visited_bytes += raw.len() - records::ELEMENT_PREFIX_BYTES + value.len();
            ctx.reserve(Use::Visited, visited_bytes)?;
            visit(raw, value)?;
            self.left -= u64::from(is_counted);
            if budget.spend(raw.len() + value.len()).is_break() {
                if self.backward {
                    self.high = raw.to_vec();
                } else {
                    self.low = [raw, &[0]].concat();
                }
                return Ok(self.left == 0);
            }
        }

        if is_counted && self.left > 0 {
            return Err(damaged("a collection has fewer elements than its recorded length").into());
        }
        Ok(true)
    }

    /// Completes a reply by passing each remaining element to `encode`.
    pub(in crate::command) fn reply_rest(
        mut self,
        ctx: &Ctx<'_>,
        out: &mut Encoder,
        mut encode: impl FnMut(&[u8], &[u8], &mut Encoder) -> Outcome + Send + Sync + 'static,
    ) -> Outcome {
        ctx.reply_rest(records::id_of(&self.low), 0, out, move |ctx, budget, out| {
            self.visit(ctx, budget, |raw, value| encode(raw, value, out))
        })
    }
}

type WriteChunk = dyn FnMut(&mut Ctx<'_>, StepBudget, &mut Encoder) -> Result<bool, Failure> + Send + Sync;

impl Ctx<'_> {
    /// Completes a reply with the chunks of `write_chunk`, which returns true after the last one. That function may
    /// read only the elements of collection `id`, and owns `held_bytes` of memory.
    pub(in crate::command) fn reply_rest(
        &self,
        id: Option<u64>,
        held_bytes: usize,
        out: &mut Encoder,
        write_chunk: impl FnMut(&mut Ctx<'_>, StepBudget, &mut Encoder) -> Result<bool, Failure> + Send + Sync + 'static,
    ) -> Outcome {
        self.reply_chunks(id, held_bytes, out, Box::new(write_chunk))
    }

    fn reply_chunks(
        &self,
        id: Option<u64>,
        held_bytes: usize,
        out: &mut Encoder,
        mut write_chunk: Box<WriteChunk>,
    ) -> Outcome {
        let range = id.map(|id| records::element_range(self.epoch, id));
        let mut elements =
            range.map_or_else(Elements::default, |(low, high)| self.work.elements.copy_range(&low, &high));
        let held_bytes = held_bytes + elements.bytes();
        self.reserve(Use::Scratch, held_bytes)?.keep();

        let snapshot = self.store.freeze()?;
        let state = State { dbs: vec![Arc::new(Db::new(self.epoch, (0, 0)))], next_epoch: 0 };
        let context = Context { now_ms: self.now_ms, seed: self.seed };
        let budget = self.steps().budget();
        let bytes_max = self.work.working_set.bytes_max;
        let mut write_next = move |out: &mut Encoder| {
            let services = SnapshotServices::default();
            let mut work = BatchOverlay::default();
            work.working_set.bytes_max = bytes_max;
            work.elements = std::mem::take(&mut elements);
            let is_complete =
                write_chunk(&mut Ctx::unlocked(&*snapshot, &services, &state, &mut work, context, 0), budget, out);
            elements = work.elements;
            is_complete
        };

        if out.may_defer() && !self.is_called && !self.shared.is_observed() {
            let mut reservation = self.shared.pool().map(|pool| pool.reservation());
            if let Some(reservation) = &mut reservation {
                reservation.resize(held_bytes);
            }
            out.defer(Box::new(move |out| {
                let _held_until_sent = &reservation;
                write_next(out).map_err(Failure::into_error)
            }));
            return Ok(());
        }

        self.steps().yield_thread();
        loop {
            let start = out.len();
            let is_complete = write_next(out)?;
            let bytes = out.len() - start;
            // Where the pool cannot refuse memory, the per-command limit applies instead.
            if self.request_memory().is_some() {
                self.reserve(Use::Reply, bytes)?.keep();
            } else {
                self.reserve(Use::Element, bytes)?.keep();
            }
            if is_complete {
                return Ok(());
            }
        }
    }
}
