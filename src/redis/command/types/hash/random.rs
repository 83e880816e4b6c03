//! `HRANDFIELD`: random fields.
//!
//! Source: `hrandfieldCommand` of Redis 7.4, for the order of checks and the error texts.

use super::data::Hash;
use crate::command::Outcome;
use crate::command::db::{Ctx, RowOrder, SortRow, Sorter};
use crate::command::model::arguments::draw_count;
use crate::command::types::member_table::PickRng;
use crate::resp::{Encoder, Protocol};

pub(super) fn hrandfield(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (Some(count), with_values) = draw_count(&args[2..], b"withvalues")? else {
        let mut rng = PickRng::new(ctx);
        match Hash::open(ctx, args[1])? {
            Some(hash) => hash.pick_random(ctx, &mut rng, &mut |field, _| out.bulk(field))?,
            None => out.null(),
        }
        return Ok(());
    };

    let hash = match Hash::open(ctx, args[1])? {
        Some(hash) if count != 0 => hash,
        _ => {
            out.array(0);
            return Ok(());
        }
    };

    // With values, RESP3 returns pairs, and RESP2 one flat list.
    let pairs = with_values && out.protocol == Protocol::Resp3;
    let encode_field = move |field: &[u8], value: &[u8], out: &mut Encoder| {
        if pairs {
            out.array(2);
        }
        out.bulk(field);
        if with_values {
            out.bulk(value);
        }
    };

    let len = hash.len()?;
    let reply_count = if count < 0 { count.unsigned_abs() } else { len.min(count as u64) };

    let mut rng = PickRng::new(ctx);
    out.array(reply_count as usize * if with_values && !pairs { 2 } else { 1 });
    if count < 0 {
        return hash.reply_with_repeats(ctx, &mut rng, reply_count, with_values, out, &encode_field);
    }

    if reply_count == len {
        return hash.reply_all(ctx, len, out, encode_field);
    }
    let mut picked = Sorter::new(ctx, args[1], RowOrder::UNSORTED);
    hash.pick_distinct(ctx, &mut rng, reply_count, &mut |name, cell| {
        picked.push(SortRow { number: 0.0, name, extra: if with_values { cell.value } else { &[] } });
    })?;
    picked.finish()?.reply(ctx, out, move |row, out| encode_field(row.name, row.extra, out))
}
