//! Prefix filters: adds scans within a single prefix to a workload, and changes the filter at every open.
//!
//! The versioned model checks these scans like any other read, because a filter must never change a result.

use super::generate::{scatter, walk};
use super::workload::{EngineOp, EngineWorkload, Op, Scan};
use crate::base::chooser::Salted;
use crate::check::value::{KeyId, KeyShape};
use crate::profile::table::Combination;
use aidb::PrefixFilter;

/// Enables prefix filters in a third of the workloads, with narrow scans and with flushes that give them tables to
/// skip.
pub(super) fn add_scans(workload: &mut EngineWorkload, combination: &Combination) {
    let mut random = Salted::new(combination.seed ^ 0x7072_6566_6978);
    if !combination.has("prefix_filters") {
        return;
    }

    let keys = workload.keys();
    let count = u64::from(keys.count());
    let mut ops = vec![Op::Flush; random.below(6) as usize];
    for _ in 0..10 + random.below(30) {
        // Bias towards low keys, which receive most of the writes.
        let start = random.below(count).min(random.below(count)) as KeyId;
        let prefix_bytes = keys.bytes(start).len() as u8 - random.below(2) as u8;
        let scan = Scan {
            start,
            end: start + 1 + random.below(4) as KeyId,
            prefix: if random.one_in(3) { None } else { Some(prefix_bytes) },
            walk: walk(&mut random, count),
            limit: u16::MAX,
            pause_us: 0,
        };
        ops.push(Op::Scan { scan, snapshot: random.one_in(4) });
    }
    let ops = ops.into_iter().map(|call| EngineOp { needs_prefix_filters: true, ..call.into() });
    scatter(workload, &mut random, ops);
}

/// Returns the prefix filter for the given `opening`. It rotates, so that the database accumulates tables built with
/// different filters or without one.
pub(super) fn filter(workload: &EngineWorkload, opening: u64) -> Option<PrefixFilter> {
    if !workload.ops().any(|op| op.needs_prefix_filters) {
        return None;
    }

    let (key_bytes, delimiter) = match workload.key_shape {
        KeyShape::Short => (5, b'1'),
        KeyShape::LongPrefix => (47, b'1'),
        KeyShape::Grouped => (7, b'/'),
        KeyShape::Binary => (2, 0xff),
    };
    match opening % 4 {
        0 => Some(PrefixFilter::fixed(key_bytes)),
        1 => Some(PrefixFilter::fixed(key_bytes - 1)),
        2 => Some(PrefixFilter::delimited(delimiter)),
        _ => None,
    }
}
