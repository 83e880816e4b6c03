//! Commands that iterate over a database: `KEYS` and `SCAN`.
//!
//! Both iterate by position: hash slot, then key hash. A `SCAN` cursor is the position at which the next call starts,
//! so it needs no server state and survives a restart. Because a key's position never changes, a scan returns every key
//! that exists throughout. There are 2^46 positions, and keys that share one are returned together.
//!
//! A pattern without wildcards reads one position, and a pattern with a hash tag before its first wildcard reads one
//! slot. If there is a name index, a pattern with a literal prefix skips most keys that cannot match.
//!
//! **Limits:** a `SCAN` call reads `COUNT` keys, expired or not, plus any that share the last key's position. On disk
//! it stops early after skipping 32 tombstones per requested key, or when its reply reaches a quarter of the
//! per-command memory limit.
//!
//! Source: `scanGenericCommand` of Redis 7.0, for options and error texts.

use crate::command::db::{Ctx, NameQuery, Use};
use crate::command::model::arguments::Arguments;
use crate::command::model::format::{POSITION_END, first_position, key_hash, position};
use crate::command::model::number::parse_cursor;
use crate::command::model::{glob, slot};
use crate::command::registry::{GENERIC, Keys, READONLY, WHOLE, acl};
use crate::command::types::member_table::Found;
use crate::command::{Command, Failure, Outcome};
use crate::resp::Encoder;
use std::ops::{ControlFlow, Range};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("keys", keys, "pattern", Keys::NONE, READONLY | WHOLE)
        .docs(GENERIC, "1.0.0", "O(keys in the database)",
            "Returns every key that matches a glob pattern, in one reply.")
        .categories(acl::DANGEROUS | acl::KEYSPACE)
        .tips(&["request_policy:all_shards", "nondeterministic_output_order"]),
    Command::new("randomkey", super::random::randomkey, "", Keys::NONE, READONLY | WHOLE)
        .docs(GENERIC, "1.0.0", "O(1)", "Returns a random key.")
        .tips(&["request_policy:all_shards", "nondeterministic_output"]),
    Command::new("scan", scan, "cursor [MATCH pattern] [COUNT count] [TYPE type]", Keys::NONE, READONLY | WHOLE)
        .docs(GENERIC, "2.8.0", "O(1) per call", "Returns the next page of the database's keys.")
        .tips(&["nondeterministic_output", "request_policy:special"]),
];

/// Returns the positions at which keys can match `pattern`.
fn positions_of(pattern: &[u8]) -> Range<u64> {
    let (prefix, is_exact) = glob::literal_prefix(pattern);
    if is_exact {
        let position = position(&prefix, key_hash(&prefix));
        return position..position + 1;
    }
    if slot::tag(&prefix).is_none() {
        return 0..POSITION_END;
    }
    let slot = slot::slot(&prefix);
    first_position(slot)..first_position(slot + 1)
}

fn keys(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let pattern = args[1];
    let mut found = Found::default();
    let working_set = ctx.memory().fork();
    let mut reservation = Ok(());
    let now_ms = ctx.now_ms;
    let positions = positions_of(pattern);
    let query = NameQuery { pattern, cursor: positions.start, positions, count: None, needs_types: false };
    let narrowed = query.narrow(ctx)?;
    ctx.scan().expecting(u64::MAX).records(query.positions, narrowed, &mut |_, key, header| {
        if !header.expired(now_ms) && glob::matches(pattern, key) {
            found.push(key);
            reservation = working_set.count_element(key.len());
        }
        if reservation.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;

    reservation.map_err(|error| working_set.explain(ctx.command, error.into()))?;
    ctx.reserve(Use::Reply, found.bytes() + found.text_bytes())?.keep();
    out.array(found.len());
    found.reply(out);
    Ok(())
}

fn scan(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let cursor = parse_cursor(args[1]).ok_or(Failure::Text("ERR invalid cursor"))?;
    let mut count: i64 = 10;
    let mut pattern = None;
    let mut kind = None;
    let mut rest = Arguments(&args[2..]);
    while let Some(name) = rest.word() {
        match name.to_ascii_lowercase().as_slice() {
            b"count" => count = rest.scan_count()?,
            b"match" => pattern = Some(rest.value()?).filter(|&pattern| pattern != b"*"),
            b"type" => kind = Some(rest.value()?),
            _ => return Err(Failure::SYNTAX),
        }
    }

    let positions = pattern.map_or(0..POSITION_END, positions_of);
    let cursor = cursor.max(positions.start);
    let query = NameQuery {
        pattern: pattern.unwrap_or(b"*"),
        positions: positions.clone(),
        cursor,
        count: Some(count.unsigned_abs()),
        needs_types: kind.is_some(),
    };
    let narrowed = query.narrow(ctx)?;
    let end = match &narrowed {
        Some(narrowed) => narrowed.end,
        None => ctx.scan().end(cursor..positions.end, count)?,
    };

    let mut found = Found::default();
    let mut examined = 0;
    let mut last = cursor;
    let mut next = end.unwrap_or(0);
    let bytes_max = ctx.memory().scan_bytes_max();
    let now_ms = ctx.now_ms;
    let mut scan = ctx.scan().expecting(count.unsigned_abs());
    scan.records(cursor..end.unwrap_or(positions.end), narrowed, &mut |position, key, header| {
        if (examined >= count || found.text_bytes() >= bytes_max) && position != last {
            next = position;
            return ControlFlow::Break(());
        }
        examined += 1;
        last = position;
        let type_matches = kind.is_none_or(|kind: &[u8]| kind.eq_ignore_ascii_case(header.kind.name().as_bytes()));
        if type_matches && !header.expired(now_ms) && pattern.is_none_or(|pattern| glob::matches(pattern, key)) {
            found.push(key);
        }
        ControlFlow::Continue(())
    })?;
    if next == 0 {
        query.finish(ctx);
    }

    out.array(2);
    out.bulk(next.to_string().as_bytes());
    out.array(found.len());
    found.reply(out);
    Ok(())
}
