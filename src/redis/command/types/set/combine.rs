//! Intersections, unions and differences of several sets, which are returned or stored.
//!
//! All sets are ordered by hash and scanned in lockstep, and when one has a gap the others seek past it. An
//! intersection therefore costs as much as scanning its smallest set.
//!
//! Source: `t_set.c` of Redis 7.4, for the order of checks and the error texts.

use super::data::Set;
use crate::command::db::{Class, Ctx, RowOrder, SortRow, SortedRows, Sorter};
use crate::command::model::arguments::Arguments;
use crate::command::model::number::{at_least, parse_integer};
use crate::command::types::member_table::Ordered;
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;
use aidb_engine::base::hash;

/// A way of combining sets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::command::types) enum SetOperation {
    /// Members of all sets.
    Intersection,
    /// Members of any set.
    Union,
    /// Members of the first set that are in no other.
    Difference,
}

/// Called with each member of the result. Returns whether to continue.
type OnMember<'a> = &'a mut dyn FnMut(&[u8]) -> bool;

/// Visits the members of the result, until `visit` returns false.
fn combine(ctx: &mut Ctx<'_>, operation: SetOperation, keys: &[&[u8]], visit: OnMember<'_>) -> Outcome {
    // Check the types of all keys, even if one of the sets is empty.
    let sets = keys.iter().map(|key| Set::open(ctx, key)).collect::<Result<Vec<_>, _>>()?;
    let is_empty = match operation {
        SetOperation::Intersection => sets.iter().any(Option::is_none),
        SetOperation::Union => false,
        SetOperation::Difference => sets[0].is_none() || keys[1..].contains(&keys[0]),
    };
    if is_empty {
        return Ok(());
    }

    if sets.iter().flatten().all(|set| set.header().split.is_none()) {
        return combine_small(ctx, operation, sets.into_iter().flatten().collect(), visit);
    }

    let tables: Vec<_> = sets.iter().flatten().map(|set| &**set).collect();
    match operation {
        SetOperation::Union => union(Ordered::all(ctx, &tables)?, visit),
        SetOperation::Difference => {
            let first = Ordered::all(ctx, &tables[..1])?;
            difference(first, Ordered::all(ctx, &tables[1..])?, visit)
        }
        SetOperation::Intersection => {
            // Scan the smallest set, and seek in the others.
            let sizes = tables.into_iter().map(|table| Ok((table.len()?, table)));
            let mut sizes = sizes.collect::<Result<Vec<_>, Failure>>()?;
            sizes.sort_by_key(|(size, _)| *size);
            let cursors = sizes.iter().map(|(_, table)| Ordered::all(ctx, &[table]));
            intersection(cursors.collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect(), visit)
        }
    }
}

/// Visits the result for small sets in the same order as Redis, which some applications rely on.
fn combine_small(ctx: &Ctx<'_>, operation: SetOperation, mut sets: Vec<Set<'_>>, visit: OnMember<'_>) -> Outcome {
    if operation == SetOperation::Intersection {
        // A corrupt set sorts first, and is reported below.
        sets.sort_by_key(|set| set.len().ok());
    }
    let listed_sets = if operation == SetOperation::Union { sets.len() } else { 1 };
    let (listed, others) = sets.split_at_mut(listed_sets);
    let candidates = listed.iter().map(|set| set.len()).sum::<Result<u64, _>>()? as usize;
    for other in &mut *others {
        other.expect_reads(candidates)?;
    }

    let mut seen = hash::Set::default();
    let mut found = Vec::with_capacity(candidates);
    for set in &*listed {
        let start = found.len();
        for member in set.packed_members() {
            let member = member?;
            let mut is_in_result = operation != SetOperation::Union || seen.insert(member);
            for other in &*others {
                is_in_result =
                    is_in_result && other.contains(ctx, member)? == (operation == SetOperation::Intersection);
            }
            if is_in_result {
                found.push(member);
            }
        }
        if set.is_intset() {
            found[start..].sort_by_cached_key(|member| parse_integer(member));
        }
    }

    if operation != SetOperation::Intersection {
        // Redis builds the result as a sorted intset until it meets the first non-integer member.
        let integers = found.iter().take_while(|member| parse_integer(member).is_some()).count();
        found[..integers].sort_by_cached_key(|member| parse_integer(member));
    }
    found.iter().all(|member| visit(member));
    Ok(())
}

fn intersection(mut cursors: Vec<Ordered<'_>>, visit: OnMember<'_>) -> Outcome {
    let (first, others) = cursors.split_first_mut().expect("a command names a key");
    'members: while let Some(sort_key) = first.sort_key() {
        for other in &mut *others {
            if other.seek(sort_key)? {
                continue;
            }
            let Some(next) = other.sort_key() else { return Ok(()) };
            first.seek(next)?;
            continue 'members;
        }
        if !visit(first.member()) {
            return Ok(());
        }
        first.next()?;
    }
    Ok(())
}

fn union(mut cursors: Vec<Ordered<'_>>, visit: OnMember<'_>) -> Outcome {
    let mut sort_key = Vec::new();
    loop {
        cursors.retain(|cursor| cursor.sort_key().is_some());
        let Some(next) = cursors.iter().min_by_key(|cursor| cursor.sort_key()) else { return Ok(()) };
        if !visit(next.member()) {
            return Ok(());
        }
        sort_key.clear();
        sort_key.extend_from_slice(next.sort_key().unwrap_or_default());
        for cursor in &mut cursors {
            if cursor.sort_key() == Some(&sort_key[..]) {
                cursor.next()?;
            }
        }
    }
}

fn difference(mut first: Vec<Ordered<'_>>, mut others: Vec<Ordered<'_>>, visit: OnMember<'_>) -> Outcome {
    let first = &mut first[0];
    while let Some(sort_key) = first.sort_key() {
        let mut found = false;
        for other in &mut others {
            found = found || other.seek(sort_key)?;
        }
        if !found && !visit(first.member()) {
            return Ok(());
        }
        first.next()?;
    }
    Ok(())
}

/// Collects the result, on disk if it is large.
fn collect(ctx: &mut Ctx<'_>, operation: SetOperation, keys: &[&[u8]]) -> Result<SortedRows, Failure> {
    let mut found = Sorter::new(ctx, keys[0], RowOrder::UNSORTED);
    combine(ctx, operation, keys, &mut |member| {
        found.push(SortRow::new(0.0, member));
        true
    })?;
    found.finish()
}

/// `SINTER`, `SUNION` and `SDIFF`.
pub(super) fn answer(ctx: &mut Ctx<'_>, operation: SetOperation, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let found = collect(ctx, operation, &args[1..])?;
    out.set(found.len() as usize);
    found.reply(ctx, out, |row, out| out.bulk(row.name))
}

/// `SINTERSTORE`, `SUNIONSTORE` and `SDIFFSTORE`.
pub(super) fn store(ctx: &mut Ctx<'_>, operation: SetOperation, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    ctx.reads(true);
    let key = args[1];
    let mut found = collect(ctx, operation, &args[2..])?;
    let len = found.len();
    ctx.reads(false);
    let mut set = Set::new(key);
    while let Some(row) = found.next()? {
        set.add_unknown(ctx, row.name)?;
        set.step(ctx)?;
    }

    if len > 0 {
        ctx.notify(key, Class::Set, ctx.command);
        set.save(ctx)?;
    } else {
        ctx.delete(key)?;
    }
    out.integer(len as i64);
    Ok(())
}

pub(super) fn sintercard(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let mut limit = 0;
    let mut rest = Arguments(&args[2..]);
    let keys = rest.take(at_least(args[1], 1, "ERR numkeys should be greater than 0")?);
    let keys = keys.ok_or(Failure::Text("ERR Number of keys can't be greater than number of args"))?;
    while let Some(name) = rest.word() {
        if !name.eq_ignore_ascii_case(b"limit") {
            return Err(Failure::SYNTAX);
        }
        limit = at_least(rest.value()?, 0, "ERR LIMIT can't be negative")? as i64;
    }

    let mut found = 0;
    combine(ctx, SetOperation::Intersection, keys, &mut |_| {
        found += 1;
        found != limit
    })?;
    out.integer(found);
    Ok(())
}
