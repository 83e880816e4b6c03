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
use crate::resp::Encoder;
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
/// Such a reply is measured in full before it grows beyond this size.
const UNMEASURED_BYTES_MAX: usize = 1 << 20;
/// The size of an empty member in a reply.
const PICK_BYTES_MIN: usize = b"$0\r\n\r\n".len();

/// A random number generator.
#[derive(Clone)]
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

/// Replies with `count` picks from `source`, each written by `encode`. `check` applies [`check_reply`] to a size.
///
/// The size of this reply depends only on the client's count. A long one is therefore measured first, so that a request
/// that can never fit is rejected without taking the memory that other clients need.
///
/// # Errors
/// The reply is too long, or `encode` fails.
pub(in crate::command) fn reply_repeats<S>(
    source: &mut S,
    (rng, count): (&mut PickRng, u64),
    out: &mut Encoder,
    check: impl Fn(&S, usize) -> Outcome,
    encode: impl Fn(&mut S, &mut PickRng, &mut Encoder) -> Outcome,
) -> Outcome {
    let start = out.len();
    let mut is_measured = false;
    for left in (0..count).rev() {
        encode(source, rng, out)?;
        let end = out.len();
        let mut bytes = end - start;
        check(source, bytes)?;
        if is_measured || bytes <= UNMEASURED_BYTES_MAX {
            continue;
        }

        // The lower bound limits the time that measuring takes.
        is_measured = true;
        let left_bytes_min = usize::try_from(left).unwrap_or(usize::MAX).saturating_mul(PICK_BYTES_MIN);
        check(source, bytes.saturating_add(left_bytes_min))?;

        let mut ahead = rng.clone();
        for _ in 0..left {
            encode(source, &mut ahead, out)?;
            bytes += out.len() - end;
            out.truncate(end);
            if bytes > REPLY_BYTES_MAX {
                break;
            }
        }
        check(source, bytes)?;
    }
    Ok(())
}

/// Caps a reply that may repeat members, and reserves its memory.
///
/// # Errors
/// The reply is too long.
pub(in crate::command) fn check_reply(ctx: &Ctx<'_>, len: usize) -> Outcome {
    if len > REPLY_BYTES_MAX {
        return Err(Failure::Text("ERR reply is longer than 1 GiB, ask for fewer"));
    }
    ctx.reserve(Use::Scratch, len).map(drop)
}

/// Writes a member and its value to a reply.
type EncodeMember<'e> = dyn Fn(&[u8], &[u8], &mut Encoder) + 'e;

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

    /// Replies with `count` random members, sampled with replacement. A table with at most `count` members is first read into
    /// memory, including its values if `with_values` is set.
    ///
    /// # Errors
    /// The store fails, or the reply is too long.
    pub(in crate::command) fn reply_with_repeats(
        &self,
        ctx: &Ctx<'_>,
        rng: &mut PickRng,
        count: u64,
        with_values: bool,
        out: &mut Encoder,
        encode: &EncodeMember<'_>,
    ) -> Outcome {
        let check = |_: &(), bytes| check_reply(ctx, bytes);
        if self.header.split.is_some() && self.len()? > count {
            return reply_repeats(&mut (), (rng, count), out, check, |(), rng, out| {
                self.pick_random(ctx, rng, &mut |member, cell| encode(member, cell.value, out))
            });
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
        reply_repeats(&mut (), (rng, count), out, check, |(), rng, out| {
            let at = rng.below(all.len() as u64 / 2) as usize * 2;
            encode(all.get(at), all.get(at + 1), out);
            Ok(())
        })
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
