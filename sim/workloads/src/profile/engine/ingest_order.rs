//! Generates the order and the duplicates of the keys in a bulk load.

use crate::check::value::KeyId;
use aidb_sim::base::chooser::Salted;
use std::ops::RangeInclusive;

/// Returns each of the ascending `keys` at least once.
pub(super) fn unsorted(keys: &[KeyId], random: &mut Salted) -> Vec<KeyId> {
    let repeat_percent = random.pick(&[0, 5, 30, 60]);
    let mut order = Vec::new();
    for key in keys {
        order.push(*key);
        while random.below(100) < repeat_percent {
            order.push(*key);
        }
    }

    // The loader writes ascending keys directly, so it matters where the order first breaks, and how often.
    let len = order.len() as u64;
    let position = |random: &mut Salted| random.below(len) as usize;
    match random.below(7) {
        0 => {}
        1 => order.reverse(),
        2 => order.swap(position(random), position(random)),
        3 => {
            let start = position(random);
            random.shuffle(&mut order[start..]);
        }
        4 => {
            random.shuffle(&mut order);
            for run in order.chunks_mut(1 + position(random)) {
                run.sort_unstable();
            }
        }
        _ => random.shuffle(&mut order),
    }
    order
}

/// Returns some of `keys` in ascending order up to the last one, and then a key that repeats or precedes that.
pub(super) fn almost_ascending(keys: RangeInclusive<KeyId>, random: &mut Salted) -> Vec<KeyId> {
    let (first, last) = keys.into_inner();
    let mut order = Vec::from_iter((first..last).filter(|_key| random.one_in(2)));
    let earlier = first + random.below(u64::from(last - first) + 1) as KeyId;
    order.extend([last, random.pick(&[last, earlier])]);
    order
}
