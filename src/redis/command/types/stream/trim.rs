//! The trimming options of `XADD` and `XTRIM`.
//!
//! With `~`, only whole [`nodes`] are removed, so clients see the same lengths as with Redis and most calls remove
//! nothing.
//!
//! Node boundaries differ between servers, so trims are always logged as exact trims, using only options that Redis 7.4
//! supports.

use super::handle::{Stream, TrimBoundary};
use super::id::Id;
use super::nodes;
use super::references::{Groups, References, log_removed};
use crate::command::db::Use;
use crate::command::model::number::unsigned;
use crate::command::{Ctx, Failure, Outcome};
use std::ops::ControlFlow;

/// Maximum nodes and entries that an approximate trim removes without `LIMIT`.
const NODES_MAX: u64 = 100;
const LIMIT_MAX: u64 = 1_000_000;
/// Maximum number of ids in a logged `XACK` or `XDEL`.
const LOGGED_IDS_MAX: usize = 1024;

/// The part of a stream to keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Keep {
    /// Keep this many of the newest entries.
    Length(u64),
    /// Keep the entries with this id or a greater one.
    From(Id),
}

impl Keep {
    fn boundary(self, len: u64) -> TrimBoundary {
        match self {
            Keep::Length(length) => TrimBoundary::after(len.saturating_sub(length)),
            Keep::From(first) => TrimBoundary { number: len, id: Some(first) },
        }
    }
}

/// The entries that one round of a trim with `DELREF` or `ACKED` removes.
#[derive(Default)]
struct Removals {
    /// How many consecutive entries to remove from the start of the stream.
    front: u64,
    /// Entries to delete individually, because an earlier entry is kept.
    later: Vec<Id>,
    /// Removed entries that must also be acknowledged.
    pending: Vec<Id>,
    /// Where the next round begins, if this one is full.
    next: Option<Id>,
}

/// The parsed options.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Trim {
    keep: Option<Keep>,
    approximate: bool,
    limit: Option<u64>,
    references: Option<References>,
}

impl Trim {
    /// Parses one option. Returns the remaining arguments, or `None` if the word is not such an option.
    ///
    /// # Errors
    /// The value is not a number or an id, or both trimming strategies were given.
    pub(super) fn option<'r, 'a>(&mut self, args: &'r [&'a [u8]]) -> Result<Option<&'r [&'a [u8]]>, Failure> {
        let [name, rest @ ..] = args else { return Ok(None) };
        if self.references.is_none()
            && let Some(references) = References::parse(name)
        {
            self.references = Some(references);
            return Ok(Some(rest));
        }
        if !rest.is_empty() && name.eq_ignore_ascii_case(b"limit") {
            self.limit = Some(unsigned(rest[0], "ERR The LIMIT argument must be >= 0.")?);
            return Ok(Some(&rest[1..]));
        }

        let by_length = name.eq_ignore_ascii_case(b"maxlen");
        if rest.is_empty() || !(by_length || name.eq_ignore_ascii_case(b"minid")) {
            return Ok(None);
        }

        if self.keep.is_some() {
            return Err(Failure::Text(
                "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
            ));
        }

        let (approximate, rest) = match rest {
            [b"~", rest @ ..] if !rest.is_empty() => (true, rest),
            [b"=", rest @ ..] if !rest.is_empty() => (false, rest),
            rest => (false, rest),
        };
        self.approximate = approximate;
        self.keep = Some(if by_length {
            Keep::Length(unsigned(rest[0], "ERR The MAXLEN argument must be >= 0.")?)
        } else {
            Keep::From(Id::parse(rest[0], 0)?)
        });
        Ok(Some(&rest[1..]))
    }

    /// Checks the combination of options. `needs_strategy` means that a trimming strategy is required.
    ///
    /// # Errors
    /// The combination is invalid.
    pub(super) fn validate(&self, ctx: &Ctx<'_>, needs_strategy: bool) -> Outcome {
        let has_limit = self.limit.is_some();
        if self.keep.is_none() && self.limit.is_some_and(|limit| limit > 0) {
            return Err(Failure::Text("ERR syntax error, LIMIT cannot be used without specifying a trimming strategy"));
        }
        if self.keep.is_none() && needs_strategy {
            return Err(Failure::Text("ERR syntax error, XTRIM must be called with a trimming strategy"));
        }
        // A Redis master rewrites `~` as an exact trim but still propagates `LIMIT`, so ignore it on replay.
        if has_limit && !self.approximate && !ctx.source().is_replayed() {
            return Err(Failure::Text("ERR syntax error, LIMIT cannot be used without the special ~ option"));
        }
        Ok(())
    }

    /// Returns whether the options have the same effect on every server.
    pub(super) fn is_portable(&self) -> bool {
        !self.approximate && self.limit.is_none() && self.references.is_none()
    }

    /// Trims the stream and returns the number of entries removed. The removals are propagated if `logs_effect` is set.
    /// `added` holds the fields of the entry that was just appended, if any.
    ///
    /// # Errors
    /// Any storage error.
    pub(super) fn run(
        &self,
        ctx: &mut Ctx<'_>,
        stream: &mut Stream<'_>,
        added: Option<&[&[u8]]>,
        logs_effect: bool,
    ) -> Result<u64, Failure> {
        let Some(keep) = self.keep else { return Ok(0) };
        if self.references.is_some_and(|references| references != References::Keep) {
            return self.run_with_references(ctx, stream, keep, logs_effect);
        }

        let boundary = if self.approximate {
            TrimBoundary::after(self.whole_nodes(ctx, stream, keep, added)?)
        } else {
            keep.boundary(stream.len)
        };
        trim_front(ctx, stream, boundary, logs_effect)
    }

    /// Trims with `DELREF` or `ACKED`, in rounds that each hold a bounded number of ids.
    fn run_with_references(
        &self,
        ctx: &mut Ctx<'_>,
        stream: &mut Stream<'_>,
        keep: Keep,
        logs_effect: bool,
    ) -> Result<u64, Failure> {
        let len = stream.len;
        let names = Groups::names(ctx, stream)?;
        let logged_before = ctx.log().undo_point();
        let mut relocated = None;
        let mut next = Some(Id::MIN);
        while let Some(from) = next {
            let mut groups = Groups::open(ctx, stream, &names)?;
            let limit = self.removed_max(ctx) - (len - stream.len);
            let removals = self.find_removals(ctx, stream, keep, &groups, from, limit)?;
            let held_bytes = size_of_val(&removals.pending[..]) + size_of_val(&removals.later[..]);
            ctx.reserve(Use::Scratch, held_bytes)?.keep();
            if relocated.is_none() {
                // A pending entry has two elements in each of its groups.
                let deletions = 2 * names.len() * removals.pending.len() + removals.later.len();
                relocated = stream.relocate_for(ctx, deletions as u64)?;
                if relocated.is_some() {
                    groups = Groups::open(ctx, stream, &names)?;
                }
            }

            let key = stream.key;
            let step = |ctx: &mut Ctx<'_>| relocated.map_or(Ok(()), |collection| ctx.builder().step(key, collection));
            for ids in removals.pending.chunks(LOGGED_IDS_MAX) {
                for id in ids {
                    groups.acknowledge(ctx, None, *id)?;
                    step(ctx)?;
                }
                groups.log(ctx, key);
                ctx.log().limit(logged_before);
            }
            groups.store(ctx, key)?;

            trim_front(ctx, stream, TrimBoundary::after(removals.front), logs_effect)?;
            for ids in removals.later.chunks(LOGGED_IDS_MAX) {
                log_removed(ctx, key, ids);
                ctx.log().limit(logged_before);
                stream.delete(ctx, ids)?;
                step(ctx)?;
            }
            ctx.memory().release(held_bytes);
            next = removals.next;
        }
        Ok(len - stream.len)
    }

    /// Returns the maximum number of entries to remove.
    fn removed_max(&self, ctx: &Ctx<'_>) -> u64 {
        let node = nodes::entries_max(ctx);
        let default = if node == u64::MAX { 10_000 } else { node.saturating_mul(NODES_MAX).min(LIMIT_MAX) };
        match self.limit.unwrap_or(default) {
            limit if self.approximate && limit > 0 => limit,
            _ => u64::MAX,
        }
    }

    /// Returns the number of entries that an approximate trim removes.
    fn whole_nodes(
        &self,
        ctx: &Ctx<'_>,
        stream: &Stream<'_>,
        keep: Keep,
        added: Option<&[&[u8]]>,
    ) -> Result<u64, Failure> {
        let len = stream.len;
        let limit = self.removed_max(ctx);
        let removals = match keep {
            Keep::Length(length) => len.saturating_sub(length),
            // Stop counting at the limit, because the entries beyond it are kept anyway.
            Keep::From(first) => {
                stream.count_trimmed(ctx, TrimBoundary { number: limit.saturating_add(1), id: Some(first) })?
            }
        };

        // The last node may have fewer entries. It is removed if all of its entries are.
        if removals == len && len <= limit {
            return Ok(len);
        }

        let removals = removals.min(limit);
        if removals == 0 || added.is_some_and(|fields| !nodes::may_fill(ctx, removals, fields)) {
            return Ok(0);
        }
        Ok(removals - removals % nodes::first_len(ctx, stream, removals + 1)?)
    }

    /// Finds the entries to remove one by one, since each may be pending. As in Redis, `~` only limits their number.
    fn find_removals(
        &self,
        ctx: &Ctx<'_>,
        stream: &Stream<'_>,
        keep: Keep,
        groups: &Groups<'_>,
        from: Id,
        limit: u64,
    ) -> Result<Removals, Failure> {
        let acked_only = self.references == Some(References::Respect);
        // A full round has too many deletions for the batch, so the stream is relocated before any is made.
        let ids_max = ctx.steps().deletions_max(0);
        let mut removals = Removals::default();
        // With `ACKED`, only entries behind a kept one fill a round.
        let mut has_skipped = acked_only && from != Id::MIN;
        let mut failure = None;
        stream.walk(ctx, (from, Id::MAX), false, &mut |id, _| {
            let removed = removals.front + removals.later.len() as u64;
            if keep.boundary(stream.len).includes(removed, id)
                || removed == limit
                || acked_only && groups.have_unread(id)
            {
                return ControlFlow::Break(());
            }

            let ids = removals.later.len() + removals.pending.len();
            if ids as u64 > ids_max {
                removals.next = Some(id);
                return ControlFlow::Break(());
            }

            let held = ctx.reserve(Use::Scratch, ids * size_of::<Id>());
            match held.and_then(|_held| groups.have_pending(ctx, id)) {
                Ok(true) if acked_only => has_skipped = true,
                Ok(_) if has_skipped => removals.later.push(id),
                Ok(is_pending) => {
                    removals.front += 1;
                    removals.pending.extend(is_pending.then_some(id));
                }
                Err(error) => {
                    failure = Some(error);
                    return ControlFlow::Break(());
                }
            }
            ControlFlow::Continue(())
        })?;
        failure.map_or(Ok(removals), Err)
    }
}

/// Removes the entries before `boundary`, and returns their number.
#[inline]
fn trim_front(
    ctx: &mut Ctx<'_>,
    stream: &mut Stream<'_>,
    boundary: TrimBoundary,
    logs_effect: bool,
) -> Result<u64, Failure> {
    let removed = stream.trim(ctx, boundary)?;
    if removed > 0 && logs_effect {
        ctx.propagate_as(&[b"XTRIM", stream.key, b"MAXLEN", stream.len.to_string().as_bytes()]);
    }
    Ok(removed)
}
