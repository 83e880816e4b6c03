//! Reads and removes ranges of a sorted set one bounded chunk (a *step*) at a time, so that they can be larger than
//! memory.
//!
//! Each operation first reads one step of its range. If that is all of it, the range needs no ranks and no snapshot.

use super::format::sort_key;
use super::handle::{Body, ScoredMember, Zset};
use super::long::{is_in_run, run_of};
use super::packed::Packed;
use super::pages::PageWriter;
use super::span::Span;
use crate::command::db::{StepBudget, Use, damaged};
use crate::command::types::member::LONG_BYTES_MIN;
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;
use aidb_env::planted;
use std::ops::{ControlFlow, Range};

fn missing_entries() -> Failure {
    damaged("a sorted set has fewer entries than its recorded length").into()
}

impl Zset<'_, '_> {
    /// Visits the entries of `span` until `budget` is spent, and advances the span past them. Returns whether it has
    /// ended.
    pub(super) fn visit_step(
        &mut self,
        span: &mut Span<'_>,
        mut budget: StepBudget,
        mut visit: impl FnMut(f64, &[u8]),
    ) -> Result<bool, Failure> {
        let is_paged = matches!(self.body, Body::Pages(..));
        let mut count = 0;
        let mut is_complete = true;
        let mut last_run = None;
        self.visit(*span, &mut |score, name| {
            // Finish a run of long members, because resuming within it would read and sort all of it again.
            let run = || is_in_run(name).then(|| run_of(score, name));
            if budget.is_spent() && (last_run.is_none() || run() != last_run) {
                is_complete = false;
                return ControlFlow::Break(());
            }

            visit(score, name);
            count += 1;
            if is_paged && budget.spend(name.len()).is_break() {
                last_run = run();
            }
            ControlFlow::Continue(())
        })?;
        span.skip += count;
        span.limit -= count;
        Ok(is_complete)
    }

    /// Visits the entry at `rank`, which must exist.
    pub(super) fn visit_rank(&mut self, rank: u64, mut visit: impl FnMut(f64, &[u8])) -> Outcome {
        let mut is_found = false;
        self.visit(Span::ranks(rank, 1, false), &mut |score, name| {
            is_found = true;
            visit(score, name);
            ControlFlow::Continue(())
        })?;
        if is_found { Ok(()) } else { Err(missing_entries()) }
    }

    /// Returns the ascending ranks of the entries in `span`.
    fn ranks_of(&mut self, span: Span<'_>) -> Result<Range<u64>, Failure> {
        let low = self.count_before(span.low)?;
        let high = self.count_before(span.high)?.max(low);
        let skip = span.skip.min(high - low);
        let count = span.limit.min(high - low - skip);
        Ok(if span.backward { high - skip - count..high - skip } else { low + skip..low + skip + count })
    }

    /// Replies with the entries of `span`. `header` receives their number.
    pub(super) fn reply(
        &mut self,
        mut span: Span<'_>,
        out: &mut Encoder,
        header: impl FnOnce(usize, &mut Encoder),
        encode: impl Fn(f64, &[u8], &mut Encoder) + Send + Sync + 'static,
    ) -> Outcome {
        let start = out.len();
        let skipped = span.skip;
        let is_complete =
            self.visit_step(&mut span, self.ctx.steps().budget(), |score, name| encode(score, name, out))?;
        let has_ended_early =
            is_complete && span.limit > 0 && matches!(self.body, Body::Pages(_, len) if span.skip < len);
        if has_ended_early && span.low == Span::ALL.low && span.high == Span::ALL.high {
            return Err(missing_entries());
        }

        let rest = if is_complete { 0..0 } else { self.ranks_of(span)? };
        let left = rest.end - rest.start;
        out.before(start, |out| header((span.skip - skipped + left) as usize, out));
        let (Body::Pages(pages, _), 1..) = (&mut self.body, left) else { return Ok(()) };

        let (mut pages, first_rank) = pages.slice(self.ctx, &rest)?;
        let len = pages.count_before(self.ctx, Span::ALL.high)?;
        let skip = if span.backward { first_rank + len - rest.end } else { rest.start - first_rank };
        let mut span = Span::ranks(skip, left, span.backward);
        let id = pages.id;
        let held_bytes = pages.held_bytes();
        let mut idle = Some(pages);
        self.ctx.reply_rest(Some(id), held_bytes, out, move |ctx, budget, out| {
            let mut zset = Zset::new(ctx, b"");
            zset.body = Body::Pages(idle.take().expect("the previous chunk succeeded"), len);
            let is_complete = zset.visit_step(&mut span, budget, |score, name| encode(score, name, out))?;
            if let Body::Pages(pages, _) = std::mem::replace(&mut zset.body, Body::Packed(Packed::default())) {
                idle = Some(pages);
            }
            if is_complete && span.limit > 0 { Err(missing_entries()) } else { Ok(is_complete) }
        })
    }

    /// Reads the first step of `span`. Also returns whether that is all of it.
    fn first_step(&mut self, mut span: Span<'_>) -> Result<(Vec<ScoredMember>, bool), Failure> {
        let mut found = Vec::new();
        let is_complete =
            self.visit_step(&mut span, self.ctx.steps().budget(), |score, name| found.push((score, name.to_vec())))?;
        Ok((found, is_complete))
    }

    /// Removes the entries of a forward `span`. Returns their number.
    pub(super) fn remove_span(&mut self, span: Span<'_>) -> Result<u64, Failure> {
        let len = self.len();
        let (mut found, mut is_complete) = self.first_step(span)?;
        let mut ranks = if is_complete { 0..0 } else { self.ranks_of(span)? };
        while !is_complete {
            self.ctx.steps().yield_thread();
            let count = ranks.end - ranks.start;
            if count == len {
                self.clear();
                return Ok(len);
            }

            // Decide again for each step, because later members may be much longer.
            let bytes = found.iter().map(|(_, name)| name.len()).sum::<usize>() / found.len();
            if self.ctx.steps().should_rewrite(count, self.len() - count, bytes, bytes.min(LONG_BYTES_MIN)) {
                self.rewrite_without(ranks)?;
                return Ok(len - self.len());
            }

            self.ctx.reserve(Use::Deletions(count), bytes.min(LONG_BYTES_MIN))?;
            self.remove(&found)?;
            planted!("cmd_step_in_live_set" => if let Body::Pages(pages, _) = &self.body { self.ctx.builder().step(self.key, pages.id)? });
            ranks.end -= found.len() as u64;
            (found, is_complete) = self.first_step(Span::ranks(ranks.start, ranks.end - ranks.start, false))?;
        }
        self.remove(&found)?;
        Ok(len - self.len())
    }

    /// Copies the entries outside `removed` to a new id. Saving the set then deletes the old one.
    fn rewrite_without(&mut self, removed: Range<u64>) -> Outcome {
        let len = self.len();
        let id = self.ctx.new_id(self.key)?;
        let mut writer = PageWriter::new(self.ctx, id);
        let mut kept = Vec::new();
        for mut span in [Span::ranks(0, removed.start, false), Span::ranks(removed.end, len - removed.end, false)] {
            while span.limit > 0 {
                let is_complete = self.visit_step(&mut span, self.ctx.steps().budget(), |score, name| {
                    kept.push((score, name.to_vec()))
                })?;
                if is_complete && span.limit > 0 {
                    return Err(missing_entries());
                }
                // A run of long members may continue after the removed ranks, and has to be written as a whole.
                if !is_complete {
                    self.write_kept(&mut writer, id, &mut kept)?;
                }
            }
        }
        self.write_kept(&mut writer, id, &mut kept)?;
        self.body = Body::Pages(writer.finish(self.ctx), len - (removed.end - removed.start));
        Ok(())
    }

    fn write_kept(&mut self, writer: &mut PageWriter, id: u64, kept: &mut Vec<ScoredMember>) -> Outcome {
        if kept.iter().any(|(_, name)| is_in_run(name)) {
            kept.sort_by_cached_key(|(score, name)| sort_key(*score, name));
        }
        for (score, name) in kept.drain(..) {
            writer.push(self.ctx, score, &name);
            self.ctx.builder().step(self.key, id)?;
        }
        Ok(())
    }
}
