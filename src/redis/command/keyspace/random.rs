//! `RANDOMKEY`: picks a random key without scanning the database.
//!
//! Taking the first key after a random position would weight each key by the gap before it, and gaps vary widely. The
//! command therefore skips a random number of further keys, wrapping around if necessary, which averages each key's
//! probability over [`KEYS_SKIPPED`] gaps. With at most [`EXACT_KEYS_MAX`] keys, the choice is uniform.
//!
//! Keys that share a hash tag cluster in one slot, surrounded by empty slots, so a slot is picked first by the same
//! method.
//!
//! **Limits:** slots are not weighted by key count, so keys with a popular tag are underrepresented relative to
//! untagged keys.

use crate::command::db::Ctx;
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;
use std::ops::ControlFlow;

const EXACT_KEYS_MAX: u64 = 32;
/// Exclusive upper bounds on how many keys, and how many multi-key slots, are skipped.
const KEYS_SKIPPED: u64 = 16;
const SLOTS_SKIPPED: u64 = 4;

pub(super) fn randomkey(ctx: &mut Ctx<'_>, _: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (from, to_skip) = match ctx.size() {
        size @ 1..=EXACT_KEYS_MAX => (0, ctx.random() % size),
        _ => (random_slot(ctx)? << 32 | ctx.random() >> 32, ctx.random() % KEYS_SKIPPED),
    };
    if !reply_nth(ctx, from, to_skip, out)? {
        out.null();
    }
    Ok(())
}

/// Picks a random non-empty slot, if there is one.
fn random_slot(ctx: &mut Ctx<'_>) -> Result<u64, Failure> {
    let slots = ctx.slots();
    let sampled = u64::from(slots.start) + ctx.random() % slots.len().max(1) as u64;
    let Some((mut slot, has_several)) = next_slot(ctx, sampled)? else { return Ok(sampled) };

    if slot != sampled && has_several {
        for _ in 0..ctx.random() % SLOTS_SKIPPED {
            slot = next_slot(ctx, slot + 1)?.map_or(slot, |(next, _)| next);
        }
    }
    Ok(slot)
}

/// Finds the first non-empty slot starting at `from`, wrapping around. Also returns whether it has several keys.
fn next_slot(ctx: &mut Ctx<'_>, from: u64) -> Result<Option<(u64, bool)>, Failure> {
    for start in [from, 0] {
        let mut found = None;
        ctx.scan().keys(start << 32, &mut |position, _, _| match &mut found {
            None => {
                found = Some((position >> 32, false));
                ControlFlow::Continue(())
            }
            Some((slot, has_several)) => {
                *has_several = *slot == position >> 32;
                ControlFlow::Break(())
            }
        })?;

        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// Skips `to_skip` keys starting at position `from`, wrapping around, and replies with the next one. Returns false if
/// there are no keys.
fn reply_nth(ctx: &mut Ctx<'_>, mut from: u64, mut to_skip: u64, out: &mut Encoder) -> Result<bool, Failure> {
    // The database size includes expired keys, so a full pass may find fewer keys than we need to skip.
    loop {
        let mut seen = 0;
        ctx.scan().keys(from, &mut |_, key, _| {
            seen += 1;
            if seen <= to_skip {
                return ControlFlow::Continue(());
            }
            out.bulk(key);
            ControlFlow::Break(())
        })?;

        if seen > to_skip {
            return Ok(true);
        }
        to_skip = match from {
            0 if seen == 0 => return Ok(false),
            0 => to_skip % seen,
            _ => to_skip - seen,
        };
        from = 0;
    }
}

#[cfg(test)]
mod tests {
    use crate::command::testing::Counted;
    use std::collections::BTreeMap;

    /// Runs `RANDOMKEY` repeatedly and returns the lowest and highest hit count per group. Keys are grouped by the
    /// prefix before their first colon.
    fn hit_count_range(keys: impl Iterator<Item = String>, groups: usize, samples: usize) -> (usize, usize) {
        let mut client = Counted::new();
        for key in keys {
            client.words(&format!("SET {key} v"));
        }

        let mut counts = BTreeMap::<String, usize>::new();
        for _ in 0..samples {
            let reply = client.words("RANDOMKEY").0;
            *counts.entry(reply.lines().nth(1).unwrap().split(':').next().unwrap().to_owned()).or_default() += 1;
        }
        assert_eq!(counts.len(), groups, "{counts:?}");
        (*counts.values().min().unwrap(), *counts.values().max().unwrap())
    }

    #[test]
    fn small_databases_are_sampled_uniformly() {
        let (min_hits, max_hits) = hit_count_range((0..10).map(|number| format!("k{number}")), 10, 1000);
        assert!(min_hits >= 70 && max_hits <= 130, "{min_hits} to {max_hits} of 1000");
    }

    #[test]
    fn sampling_is_roughly_uniform_with_and_without_a_tag() {
        for tag in ["", "{user}"] {
            let (min_hits, max_hits) = hit_count_range((0..60).map(|number| format!("{tag}k{number}")), 60, 2000);
            assert!(max_hits <= 8 * min_hits, "{tag}: {min_hits} to {max_hits}");
        }
    }

    #[test]
    fn equally_sized_tags_are_sampled_about_equally() {
        let keys = (0..400).map(|number| format!("{{tag{}}}:{number}", number % 10));
        let (min_hits, max_hits) = hit_count_range(keys, 10, 1000);
        assert!(max_hits <= 8 * min_hits, "{min_hits} to {max_hits}");
    }

    #[test]
    fn expired_keys_are_not_sampled() {
        let mut client = Counted::new();
        for number in 0..40 {
            client.words(&format!("SET old{number} v PX 1"));
        }
        client.context.now_ms += 5;
        assert_eq!(client.words("RANDOMKEY").0, "$-1\r\n");

        client.words("SET live v");
        assert!((0..20).all(|_| client.words("RANDOMKEY").0 == "$4\r\nlive\r\n"));
    }
}
