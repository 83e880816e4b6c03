//! Emulates Redis' stream nodes, because approximate trimming removes only whole nodes.
//!
//! A node ends after `stream-node-max-entries` entries, or before its listpack reaches `stream-node-max-bytes`. Entries
//! are stored individually here, so only the first node is measured and the rest are assumed to have the same length.
//!
//! Source: the layout described at `streamAppendItem` in `t_stream.c` of Redis 7.4.

use super::format::decode_entry;
use super::handle::Stream;
use super::id::Id;
use crate::command::model::limits::Limit;
use crate::command::types::list::weight::{entry_bytes, integer_bytes};
use crate::command::{Ctx, Failure};
use std::ops::ControlFlow;

/// Fixed overhead per node: the listpack header and terminator, plus four small integers.
const NODE_OVERHEAD: u64 = 15;
/// Fixed overhead per entry, and the typical size of an encoded id.
const ENTRY_OVERHEAD: u64 = 4;
const ID_BYTES: u64 = 5;
/// `XADD` measures the first node at least once per this many entries, because older entries may be larger than new
/// ones.
const MEASURE_INTERVAL: u64 = 32;

/// Returns the maximum number of entries per node.
pub(super) fn entries_max(ctx: &Ctx<'_>) -> u64 {
    Some(ctx.limit(Limit::StreamNode)).filter(|entries| *entries > 0).unwrap_or(u64::MAX)
}

fn bytes_max(ctx: &Ctx<'_>) -> u64 {
    Some(ctx.tuning().limits().stream_node_bytes()).filter(|bytes| *bytes > 0).unwrap_or(u64::MAX)
}

fn packed_bytes<'i>(items: impl Iterator<Item = &'i [u8]>) -> u64 {
    items.map(|item| u64::from(entry_bytes(item))).sum()
}

/// Estimates from a new entry's `fields` whether the first `count` entries may fill a node, without reading the store.
pub(super) fn may_fill(ctx: &Ctx<'_>, count: u64, fields: &[&[u8]]) -> bool {
    let [names, values] = [0, 1].map(|first| packed_bytes(fields[first..].iter().copied().step_by(2)));
    let text_bytes: u64 = fields.iter().map(|item| item.len() as u64).sum();
    let bytes =
        (ENTRY_OVERHEAD + ID_BYTES + values).saturating_mul(count).saturating_add(NODE_OVERHEAD + names + text_bytes);
    bytes >= bytes_max(ctx) || count >= entries_max(ctx) || count.is_multiple_of(MEASURE_INTERVAL)
}

/// Counts the entries that Redis would put in the first node, up to `count_max`.
pub(super) fn first_len(ctx: &Ctx<'_>, stream: &Stream<'_>, count_max: u64) -> Result<u64, Failure> {
    let count_max = count_max.min(entries_max(ctx));
    let bytes_max = bytes_max(ctx);
    let first = stream.head.first;
    if bytes_max == u64::MAX {
        return Ok(count_max);
    }

    let mut count = 0;
    let mut bytes = NODE_OVERHEAD;
    let mut first_names = Vec::new();
    stream.walk(ctx, (Id::MIN, Id::MAX), false, &mut |id, value| {
        let Some((_, fields)) = decode_entry(value) else { return ControlFlow::Break(()) };
        let names = || fields.clone().step_by(2);
        if count == 0 {
            first_names.extend(names().map(<[u8]>::to_vec));
            bytes += packed_bytes(names());
        } else if bytes + fields.clone().map(|item| item.len() as u64).sum::<u64>() >= bytes_max {
            return ControlFlow::Break(());
        } else if names().ne(&first_names) {
            bytes += u64::from(integer_bytes(names().count() as i64)) + packed_bytes(names());
        }

        let id_bytes = integer_bytes((id.ms - first.ms) as i64) + integer_bytes(id.seq.wrapping_sub(first.seq) as i64);
        bytes += ENTRY_OVERHEAD + u64::from(id_bytes) + packed_bytes(fields.skip(1).step_by(2));
        count += 1;
        if count < count_max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(count.max(1))
}
