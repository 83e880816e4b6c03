//! [`Sample`]: caches members of a large set, so that many random picks share one store read.
//!
//! A sample holds all members in a hash range until they are picked. Once half are gone, the next pick reads another
//! range, so that a shrinking set loses members evenly. A range starts at a random hash and is rejected with a
//! probability that decreases with its member count, which keeps the choice uniform for any hash distribution.
//!
//! The first range is short, and costs as much as a single pick. Each subsequent one doubles in size, up to an average
//! of [`MEMBERS_MAX`] members.
//!
//! **Invariant:** sampled members are in the set as long as `removed` matches the table's counter (`check`). Every
//! removal increments that counter, so commands that remove members need not know about samples. New members become
//! eligible with the next range. **Tripped by** `cmd_sample_stale`.

use super::random::{PICK_ATTEMPTS_MAX, PickRng, SEEN_BYTES, WINDOW_MEMBERS, window};
use super::{Found, Table, element};
use crate::command::db::{Companion, Ctx, Use};
use crate::command::types::member::LONG_BYTES_MIN;
use crate::command::types::member_table::format::SORT_KEY_AT;
use crate::command::{Failure, Outcome};
use aidb_env::planted;
use std::collections::BTreeSet;

/// Average member count of the largest hash range.
const MEMBERS_MAX: u64 = 256;
/// Larger samples are not cached. A range grows only if the sample is likely to stay below this size.
const BYTES_MAX: usize = 64 << 10;

/// Members cached for upcoming random picks.
#[derive(Debug, Default)]
pub(in crate::command) struct Sample {
    members: Found,
    /// Indexes of the members not yet picked.
    remaining: Vec<u32>,
    /// The table's removal counter when the sample was cached. The sample is stale if they differ.
    removed: u32,
    /// The width of the last hash range, as an expected member count; 0 before the first read.
    width: u64,
}

impl Companion for Sample {
    fn bytes(&self) -> usize {
        self.members.bytes() + self.remaining.capacity() * size_of::<u32>() + size_of::<Sample>()
    }
}

impl Sample {
    /// Lists the members not yet picked, if the sample is valid for this removal count.
    pub(super) fn members(&self, removed: u32) -> impl Iterator<Item = &[u8]> {
        let remaining = if self.removed == removed { &self.remaining[..] } else { &[] };
        remaining.iter().map(|at| self.members.get(*at as usize))
    }

    fn is_exhausted(&self) -> bool {
        self.remaining.len() * 2 <= self.members.len()
    }

    /// Removes and returns a random member. The sample must not be empty.
    fn take(&mut self, rng: &mut PickRng) -> &[u8] {
        let at = self.remaining.swap_remove(rng.below(self.remaining.len() as u64) as usize);
        self.members.get(at as usize)
    }
}

/// Applies `StepPolicy::should_rewrite` to a set whose members resemble those in `sample`.
fn should_rewrite(ctx: &Ctx<'_>, removed: u64, kept: u64, sample: &Found) -> bool {
    let bytes = sample.text_bytes() / sample.len();
    ctx.steps().should_rewrite(removed, kept, bytes, bytes.min(LONG_BYTES_MIN))
}

impl Table<'_> {
    /// Visits a random member, which must exist. Cheaper than [`pick_random`](Self::pick_random) for repeated picks.
    ///
    /// # Errors
    /// Any storage error.
    pub(in crate::command) fn pick_cached(
        &self,
        ctx: &mut Ctx<'_>,
        rng: &mut PickRng,
        take: &mut dyn FnMut(&[u8]),
    ) -> Outcome {
        let Some((id, _)) = self.header.split else { return self.pick_random(ctx, rng, &mut |member, _| take(member)) };
        let mut sample = self.sample(ctx, id, rng)?;
        take(sample.take(rng));
        self.cache_sample(ctx, id, sample);
        Ok(())
    }

    /// Removes a random member, which must exist and have no expiry, and adds it to `popped`.
    ///
    /// # Errors
    /// Any storage error.
    pub(in crate::command) fn pop(&mut self, ctx: &mut Ctx<'_>, rng: &mut PickRng, popped: &mut Found) -> Outcome {
        let Some((id, _)) = self.header.split else {
            self.pick_random(ctx, rng, &mut |member, _| popped.push(member))?;
            return self.remove_known(ctx, popped.get(popped.len() - 1));
        };
        let mut sample = self.sample(ctx, id, rng)?;
        popped.push(sample.take(rng));
        self.remove_known(ctx, popped.get(popped.len() - 1))?;
        self.cache_sample(ctx, id, sample);
        Ok(())
    }

    /// Visits `count` distinct random members. The table must have more than `count` members.
    ///
    /// # Errors
    /// Any storage error.
    pub(in crate::command) fn pick_several(
        &self,
        ctx: &mut Ctx<'_>,
        rng: &mut PickRng,
        count: u64,
        take: &mut dyn FnMut(&[u8]),
    ) -> Outcome {
        if !self.is_large_for(count)? {
            return self.pick_distinct(ctx, rng, count, &mut |member, _| take(member));
        }
        let mut seen = BTreeSet::new();
        while (seen.len() as u64) < count {
            let mut bytes = 0;
            self.pick_cached(ctx, rng, &mut |member| {
                if seen.insert(member.to_vec()) {
                    bytes = SEEN_BYTES + member.len();
                    take(member);
                }
            })?;
            ctx.reserve(Use::Scratch, bytes)?.keep();
        }
        Ok(())
    }

    /// Removes `count` random members and passes them to `take`, a step at a time. The set must have more than
    /// `count` members.
    ///
    /// # Errors
    /// Any error from the store or from `take`.
    pub(in crate::command) fn pop_several(
        &mut self,
        ctx: &mut Ctx<'_>,
        rng: &mut PickRng,
        count: u64,
        take: &mut dyn FnMut(&mut Ctx<'_>, &Found) -> Outcome,
    ) -> Outcome {
        let len = self.len()?;
        let mut wanted = count;
        let mut popped = Found::default();
        let mut rewrites = false;
        while wanted > 0 && !rewrites && self.is_large_for(wanted)? {
            let mut budget = ctx.steps().budget();
            while wanted > 0 {
                self.pop(ctx, rng, &mut popped)?;
                wanted -= 1;
                if budget.spend(popped.get(popped.len() - 1).len()).is_break() {
                    ctx.steps().yield_thread();
                    break;
                }
            }
            take(ctx, &popped)?;
            rewrites = should_rewrite(ctx, wanted, len - count, &popped);
            popped.clear();
        }

        // Selection sampling: take each member with the probability `wanted / unseen`.
        let mut unseen = self.len()?;
        let mut replacement = None;
        let mut next = Some(0);
        while let Some(from) = next
            && (wanted > 0 || replacement.is_some())
        {
            let mut members = Found::default();
            next = self.visit_step(ctx, from, |member| members.push(member))?;
            if next.is_some() {
                ctx.steps().yield_thread();
                // Members are ordered by hash, so the first step is a representative sample of their lengths.
                if from == 0 && (rewrites || should_rewrite(ctx, wanted, len - count, &members)) {
                    replacement = Some(self.replacement());
                }
            }

            for member in members.iter() {
                if rng.below(unseen.max(1)) < wanted {
                    wanted -= 1;
                    popped.push(member);
                    if replacement.is_none() {
                        self.remove_known(ctx, member)?;
                    }
                } else if let Some(replacement) = &mut replacement {
                    replacement.add_unknown(ctx, member)?;
                    replacement.step(ctx)?;
                }
                unseen = unseen.saturating_sub(1);
            }
            take(ctx, &popped)?;
            popped.clear();
        }

        if let Some(replacement) = replacement {
            *self = replacement;
        }
        Ok(())
    }

    /// Returns a sample with at least one member.
    fn sample(&self, ctx: &mut Ctx<'_>, id: u64, rng: &mut PickRng) -> Result<Box<Sample>, Failure> {
        let is_valid = |sample: &Sample| {
            planted!("cmd_sample_stale" => return true);
            // A saturated counter cannot detect removals.
            sample.removed == self.removed && self.removed < u32::MAX
        };
        let mut sample = match ctx.companions().take::<Sample>(id) {
            Some(sample) if is_valid(&sample) => sample,
            _ => Box::default(),
        };
        if sample.is_exhausted() {
            self.read_sample(ctx, id, rng, &mut sample)?;
        }
        Ok(sample)
    }

    fn cache_sample(&self, ctx: &mut Ctx<'_>, id: u64, mut sample: Box<Sample>) {
        if sample.bytes() <= BYTES_MAX && self.header.split.is_some_and(|(_, size)| size > 0) {
            sample.removed = self.removed;
            ctx.companions().keep(id, sample, true);
        }
    }

    /// Reads the members of another hash range.
    fn read_sample(&self, ctx: &Ctx<'_>, id: u64, rng: &mut PickRng, sample: &mut Sample) -> Outcome {
        let len = self.len()?;
        sample.width = match sample.width {
            0 => WINDOW_MEMBERS,
            width if width < MEMBERS_MAX && sample.bytes() * 2 <= BYTES_MAX => width * 2,
            width => width,
        };

        for _ in 0..PICK_ATTEMPTS_MAX {
            let (low, high) = window(ctx, id, len, sample.width, rng);
            sample.members.clear();
            let mut walk = ctx.elements(&low, &high, false)?;
            while let Some((raw, stored)) = walk.next()? {
                sample.members.push(element(self.header.kind, &raw[SORT_KEY_AT..], stored)?.0);
            }
            // A range never has more members than the table, and almost never more than twice the average.
            if rng.below(len.min(2 * sample.width)) < sample.members.len() as u64 {
                sample.remaining = (0..sample.members.len() as u32).collect();
                return Ok(());
            }
        }

        // Every attempt was rejected, so the hashes are skewed. Fall back to a scan.
        sample.members.clear();
        self.take_nth(ctx, rng.below(len), &mut |member, _| sample.members.push(member))?;
        sample.remaining = vec![0];
        Ok(())
    }
}
