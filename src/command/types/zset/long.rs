//! Sorts long members. Store keys must be short, so long members with the same beginning are ordered by digest in the
//! store.
//!
//! Members with the same score and the same first 992 bytes are adjacent in the store, and form a *run*. To return them
//! in true lexicographic order, iteration follows store order until it reaches a run, then reads the whole run and
//! sorts it.

use super::format::{LAST, from_score, sort_key};
use super::handle::{ScoredMember, Visit, Zset};
use super::span::Span;
use crate::command::types::member::KEPT_BYTES;
use crate::command::{Failure, Outcome};
use std::ops::ControlFlow;

/// Returns whether a member may be part of a run.
pub(super) fn is_in_run(name: &[u8]) -> bool {
    name.len() >= KEPT_BYTES
}

/// Returns the first possible sort key in a member's run.
pub(super) fn run_of(score: f64, name: &[u8]) -> Vec<u8> {
    [&from_score(score), &name[..KEPT_BYTES]].concat()
}

impl Zset<'_, '_> {
    /// Visits the entries in a span until `visit` breaks.
    pub(super) fn visit(&mut self, mut span: Span<'_>, visit: &mut Visit<'_>) -> Outcome {
        loop {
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
            span.skip += visited;
            span.limit -= visited;
            let visited = self.visit_run(span, &run, visit)?;
            let Some(visited) = visited.filter(|visited| *visited < span.limit) else { return Ok(()) };
            span.skip += visited;
            span.limit -= visited;
        }
    }

    /// Visits the part of `span` that lies in the current run. Returns the number of entries visited, or `None` if
    /// `visit` stopped early.
    fn visit_run(&mut self, span: Span<'_>, run: &[u8], visit: &mut Visit<'_>) -> Result<Option<u64>, Failure> {
        let entries = self.run(run)?;
        let start = self.count_before(run)?;
        let low = self.count_before(span.low)?;
        let high = self.count_before(span.high)?;
        let end = start + entries.len() as u64;
        let (from, to) = if span.backward { (low, high - span.skip) } else { (low + span.skip, high) };
        let in_span = &entries[(from.max(start) - start) as usize..(to.min(end) - start) as usize];
        let limit = usize::try_from(span.limit).unwrap_or(usize::MAX).min(in_span.len());
        let mut visit_entry = |(score, name): &ScoredMember| visit(*score, name).is_continue();
        let should_continue = match span.backward {
            true => in_span.iter().rev().take(limit).all(&mut visit_entry),
            false => in_span.iter().take(limit).all(&mut visit_entry),
        };
        Ok(should_continue.then_some(limit as u64))
    }

    /// Returns the entries of a run, sorted.
    fn run(&mut self, run: &[u8]) -> Result<Vec<ScoredMember>, Failure> {
        let mut found: Vec<ScoredMember> = Vec::new();
        let mut bytes = 0;
        let bytes_max = self.ctx.collected().bytes_left();
        self.visit_stored(Span { low: run, high: LAST, ..Span::ALL }, &mut |score, name| {
            if !is_in_run(name) || run_of(score, name) != run {
                return ControlFlow::Break(());
            }
            found.push((score, name.to_vec()));
            bytes += name.len();
            if bytes > bytes_max { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        if bytes > bytes_max {
            self.ctx.collected().add(bytes)?;
        }
        self.ctx.collected().hold_briefly(bytes)?;
        found.sort_unstable_by(|a, b| a.1.cmp(&b.1));
        Ok(found)
    }

    /// Counts the entries before a member, which may be absent.
    pub(super) fn rank(&mut self, score: f64, name: &[u8]) -> Result<u64, Failure> {
        if !is_in_run(name) {
            return self.count_before(&sort_key(score, name));
        }
        let run = run_of(score, name);
        let before = self.run(&run)?.partition_point(|entry| entry.1[..] < *name);
        Ok(self.count_before(&run)? + before as u64)
    }
}
