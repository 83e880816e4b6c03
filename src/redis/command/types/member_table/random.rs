//! Picks members uniformly at random, without a full scan when only a few are needed.
//!
//! Large (split) tables use rejection sampling. Each attempt reads a window of the hash space that starts at a random
//! hash and holds eight members on average. It then picks a random index below 16, and retries if the window has no
//! such member. This is uniform for any hash distribution, except for members closely preceded by 16 others: one in a
//! hundred is picked a few percent less often. A larger bound would fix that, but double the retries.

use super::Table;
use super::format::{self, Cell, SORT_KEY_AT};
use super::walk::wrong_length;
use super::{Found, element};
use crate::command::db::{Ctx, Use};
use crate::command::{Failure, Outcome};
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// The number of possible hashes.
pub(super) const HASHES: u64 = 1 << 32;
/// Average number of members per hash window.
pub(super) const WINDOW_MEMBERS: u64 = 8;
const WINDOW_INDEX_BOUND: u64 = 16;
/// Half of all attempts are rejected. This many rejections indicate skewed hashes, and the table is scanned instead.
pub(super) const PICK_ATTEMPTS_MAX: usize = 200;
/// One random pick costs as much as scanning this many members.
const PICK_STEPS: u64 = 64;
/// The memory overhead of remembering that a member was picked.
pub(super) const SEEN_BYTES: usize = 48;
/// The maximum size of a reply that may repeat members.
const REPLY_BYTES_MAX: usize = 1 << 30;

/// A random number generator.
pub(in crate::command) struct PickRng(u64);

impl PickRng {
    /// Creates a generator seeded from the command's random source.
    pub(in crate::command) fn new(ctx: &mut Ctx<'_>) -> PickRng {
        PickRng(ctx.random())
    }

    /// Returns a random number below `end`, which must not be 0.
    pub(in crate::command) fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ mixed >> 31) % end
    }
}

/// Caps a reply whose size otherwise depends only on the client's count.
///
/// # Errors
/// The reply is too long.
pub(in crate::command) fn check_reply(ctx: &Ctx<'_>, len: usize) -> Outcome {
    if len > REPLY_BYTES_MAX {
        return Err(Failure::Text("ERR reply is longer than 1 GiB, ask for fewer"));
    }
    ctx.reserve(Use::Scratch, len).map(drop)
}

/// Receives a member and its cell.
type MemberVisitor<'t> = dyn FnMut(&[u8], Cell<'_>) + 't;

impl Table<'_> {
    /// Visits a random member of a table, which must not be empty.
    ///
    /// # Errors
    /// Any storage error.
    pub(in crate::command) fn pick_random(
        &self,
        ctx: &Ctx<'_>,
        rng: &mut PickRng,
        take: &mut MemberVisitor<'_>,
    ) -> Outcome {
        let len = self.len()?;
        let Some((id, _)) = self.header.split else {
            let entry = self.entries().nth(rng.below(len) as usize).expect("it was counted")?;
            take(entry.member, entry.cell);
            return Ok(());
        };

        for _ in 0..PICK_ATTEMPTS_MAX {
            let (low, high) = window(ctx, id, len, WINDOW_MEMBERS, rng);
            let mut number = rng.below(WINDOW_INDEX_BOUND);
            let mut walk = ctx.elements(&low, &high, false)?;
            while let Some((raw, stored)) = walk.next()? {
                if number == 0 {
                    let (member, cell) = element(self.header.kind, &raw[SORT_KEY_AT..], stored)?;
                    take(member, cell);
                    return Ok(());
                }
                number -= 1;
            }
        }
        self.take_nth(ctx, rng.below(len), take)
    }

    pub(super) fn take_nth(&self, ctx: &Ctx<'_>, mut number: u64, take: &mut MemberVisitor<'_>) -> Outcome {
        let mut taken = false;
        self.walk(ctx, 0, &mut |_, member, cell| {
            if number > 0 {
                number -= 1;
                return ControlFlow::Continue(());
            }
            take(member, cell);
            taken = true;
            ControlFlow::Break(())
        })?;
        if taken { Ok(()) } else { Err(wrong_length()) }
    }

    /// Returns whether `count` random picks are cheaper than a full scan.
    pub(super) fn is_large_for(&self, count: u64) -> Result<bool, Failure> {
        Ok(self.header.split.is_some() && self.len()? > count.saturating_mul(PICK_STEPS))
    }

    /// Visits `count` distinct random members. The table must have more than `count` members.
    ///
    /// # Errors
    /// Any storage error.
    pub(in crate::command) fn pick_distinct(
        &self,
        ctx: &Ctx<'_>,
        rng: &mut PickRng,
        count: u64,
        take: &mut MemberVisitor<'_>,
    ) -> Outcome {
        let mut unseen = self.len()?;
        let mut wanted = count;
        if self.is_large_for(count)? {
            let mut seen = BTreeSet::new();
            while (seen.len() as u64) < count {
                let mut bytes = 0;
                self.pick_random(ctx, rng, &mut |member, cell| {
                    if seen.insert(member.to_vec()) {
                        bytes = SEEN_BYTES + member.len();
                        take(member, cell);
                    }
                })?;
                ctx.reserve(Use::Scratch, bytes)?.keep();
            }
            return Ok(());
        }

        self.walk(ctx, 0, &mut |_, member, cell| {
            if wanted == 0 {
                return ControlFlow::Break(());
            }
            if rng.below(unseen.max(1)) < wanted {
                take(member, cell);
                wanted -= 1;
            }
            unseen -= u64::from(unseen > 0);
            ControlFlow::Continue(())
        })?;
        if wanted == 0 { Ok(()) } else { Err(wrong_length()) }
    }

    /// Visits `count` random members, sampled with replacement. A table with at most `count` members is first read into
    /// memory, including its values if `with_values` is set.
    ///
    /// # Errors
    /// Any error from the store or from `take`.
    pub(in crate::command) fn pick_with_repeats(
        &self,
        ctx: &Ctx<'_>,
        rng: &mut PickRng,
        count: u64,
        with_values: bool,
        take: &mut dyn FnMut(&[u8], &[u8]) -> Outcome,
    ) -> Outcome {
        if self.header.split.is_some() && self.len()? > count {
            for _ in 0..count {
                let mut taken = Ok(());
                self.pick_random(ctx, rng, &mut |member, cell| taken = take(member, cell.value))?;
                taken?;
            }
            return Ok(());
        }

        let mut all = Found::default();
        let mut held = ctx.reserve(Use::Element, 0)?;
        let mut reservation = Ok(());
        self.walk(ctx, 0, &mut |_, member, cell| {
            let value = if with_values { cell.value } else { &[] };
            all.push(member);
            all.push(value);
            reservation = held.grow(member.len() + value.len());
            if reservation.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        reservation?;
        if all.len() == 0 {
            return Err(wrong_length());
        }
        for _ in 0..count {
            let at = rng.below(all.len() as u64 / 2) as usize * 2;
            take(all.get(at), all.get(at + 1))?;
        }
        Ok(())
    }
}

/// Picks a random hash window that holds `members` of the table's `len` members on average, and returns its store key
/// range.
pub(super) fn window(ctx: &Ctx<'_>, id: u64, len: u64, members: u64, rng: &mut PickRng) -> (Vec<u8>, Vec<u8>) {
    // Windows may extend beyond both edges, so that each hash is in the same number of windows.
    let window = (HASHES * members / len).clamp(1, HASHES);
    let boundary_key = |hash: u64| {
        let mut raw = ctx.element_key(id);
        match u32::try_from(hash) {
            Ok(hash) => format::put_hash_key(&mut raw, hash),
            Err(_) => raw.push(format::TIMES),
        }
        raw
    };
    let end = 1 + rng.below(HASHES + window - 1);
    (boundary_key(end.saturating_sub(window)), boundary_key(end.min(HASHES)))
}
