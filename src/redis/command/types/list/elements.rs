//! Commands on elements by index or by value.
//!
//! An index is resolved as an offset from the first position, or by summing stored per-block element counts if the list
//! was edited in the middle. A lookup by value is a linear scan.

use super::handle::List;
use super::span::End;
use crate::command::db::{Class, Ctx, Use};
use crate::command::model::arguments::{from_start, within};
use crate::command::model::data_errors;
use crate::command::model::number::{at_least, integer, negatable};
use crate::command::registry::{DENYOOM, Keys, LIST, READONLY, WRITE};
use crate::command::{Command, Failure, Outcome};
use crate::resp::Encoder;
use std::ops::ControlFlow;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("lindex", lindex, "key index", Keys::FIRST, READONLY)
        .docs(LIST, "1.0.0", "O(1), more after edits in the middle", "Returns the list element at an index."),
    Command::new("linsert", linsert, "key BEFORE|AFTER pivot element", Keys::FIRST, WRITE | DENYOOM)
        .docs(LIST, "2.2.0", "O(elements up to the pivot)",
            "Inserts a list element next to a pivot element.").key_flags(&["RW insert"]),
    Command::new("lpos", lpos, "key element [RANK rank] [COUNT num-matches:integer] [MAXLEN len]", Keys::FIRST, READONLY)
        .docs(LIST, "6.0.6", "O(elements compared)", "Returns the indexes at which a list holds a value."),
    Command::new("lrange", lrange, "key start stop", Keys::FIRST, READONLY)
        .docs(LIST, "1.0.0", "O(elements returned)", "Returns the list elements between two indexes."),
    Command::new("lrem", lrem, "key count element", Keys::FIRST, WRITE)
        .docs(LIST, "1.0.0", "O(elements compared)",
            "Removes occurrences of a value from a list.").key_flags(&["RW delete"]),
    Command::new("lset", lset, "key index element", Keys::FIRST, WRITE | DENYOOM)
        .docs(LIST, "1.0.0", "O(1), more after edits in the middle", "Replaces the list element at an index."),
    Command::new("ltrim", ltrim, "key start stop", Keys::FIRST, WRITE)
        .docs(LIST, "1.0.0", "O(1)", "Keeps only the list elements between two indexes.").key_flags(&["RW delete"]),
];

fn lrange(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let start = integer(args[2])?;
    let stop = integer(args[3])?;
    let list = List::open(ctx, args[1])?;
    let found = list.as_ref().and_then(|list| Some((list, within(start, stop, list.len())?)));
    let Some((list, (from, to))) = found else {
        out.array(0);
        return Ok(());
    };
    out.array((to - from) as usize);
    list.reply_range(ctx, from, to - from, out)
}

fn lindex(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    if let Some(list) = List::open(ctx, args[1])?
        && let Some(index) = from_start(integer(args[2])?, list.len()).filter(|&index| index < list.len())
    {
        return list.get(ctx, index, &mut |item| out.bulk(item));
    }
    out.null();
    Ok(())
}

fn lset(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let mut list = List::open(ctx, args[1])?.ok_or(Failure::NO_KEY)?;
    let index = from_start(integer(args[2])?, list.len()).filter(|&index| index < list.len());
    list.set(ctx, index.ok_or(data_errors::INDEX_OUT_OF_RANGE)?, args[3])?;
    out.ok();
    ctx.notify(args[1], Class::List, "lset");
    list.store(ctx)
}

fn linsert(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let side = match args[2] {
        word if word.eq_ignore_ascii_case(b"before") => End::Left,
        word if word.eq_ignore_ascii_case(b"after") => End::Right,
        _ => return Err(Failure::SYNTAX),
    };
    let Some(mut list) = List::open(ctx, args[1])? else {
        out.integer(0);
        return Ok(());
    };
    let mut index = 0;
    let mut pivot = None;
    list.walk(ctx, 0, End::Left, &mut |item| {
        if item == args[3] {
            pivot = Some(index);
            return ControlFlow::Break(());
        }
        index += 1;
        ControlFlow::Continue(())
    })?;

    let Some(pivot) = pivot else {
        out.integer(-1);
        return Ok(());
    };
    list.insert(ctx, pivot, side, args[4])?;
    out.integer(list.len() as i64);
    ctx.notify(args[1], Class::List, "linsert");
    list.store(ctx)
}

fn lrem(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let count = negatable(args[2])?;
    let Some(mut list) = List::open(ctx, args[1])? else {
        out.integer(0);
        return Ok(());
    };
    let from = if count < 0 { End::Right } else { End::Left };
    let limit = if count == 0 { u64::MAX } else { count.unsigned_abs() };
    let removed = list.remove(ctx, args[3], from, limit)?;
    out.integer(removed as i64);
    if removed == 0 {
        return Ok(());
    }
    ctx.count_changes(removed);
    ctx.notify(args[1], Class::List, "lrem");
    list.store(ctx)
}

fn ltrim(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let start = integer(args[2])?;
    let stop = integer(args[3])?;
    out.ok();
    let Some(mut list) = List::open(ctx, args[1])? else { return Ok(()) };
    let (from, to) = within(start, stop, list.len()).unwrap_or((0, 0));
    ctx.notify(args[1], Class::List, "ltrim");
    if (from, to) == (0, list.len()) {
        return Ok(());
    }
    ctx.count_changes(list.len() - (to - from));
    list.keep(ctx, from, to)?;
    list.store(ctx)
}

/// Options of `LPOS`.
struct LposOptions {
    /// The number of matches to skip.
    skip: u64,
    from: End,
    /// The number of matches to return, or 0 for all. If `None`, the reply is a single index instead of an array.
    count: Option<u64>,
    /// The maximum number of elements to compare, or 0 for no limit.
    limit: u64,
}

impl LposOptions {
    fn parse(args: &[&[u8]]) -> Result<LposOptions, Failure> {
        let mut search = LposOptions { skip: 0, from: End::Left, count: None, limit: 0 };
        for option in args.chunks(2) {
            let [name, value] = option else { return Err(Failure::SYNTAX) };
            if name.eq_ignore_ascii_case(b"rank") {
                let rank = negatable(value)?;
                if rank == 0 {
                    return Err(Failure::Text(RANK_ZERO));
                }
                search.from = if rank < 0 { End::Right } else { End::Left };
                search.skip = rank.unsigned_abs() - 1;
            } else if name.eq_ignore_ascii_case(b"count") {
                search.count = Some(at_least(value, 0, "ERR COUNT can't be negative")?);
            } else if name.eq_ignore_ascii_case(b"maxlen") {
                search.limit = at_least(value, 0, "ERR MAXLEN can't be negative")?;
            } else {
                return Err(Failure::SYNTAX);
            }
        }
        Ok(search)
    }

    /// Returns the indexes of the matching elements.
    fn run(&self, ctx: &Ctx<'_>, list: &List<'_>, needle: &[u8]) -> Result<Vec<u64>, Failure> {
        let len = list.len();
        let mut found = Vec::new();
        let mut skip = self.skip;
        let mut compared = 0;
        let mut held = ctx.reserve(Use::Element, 0)?;
        let mut reservation = Ok(());
        let count = self.count.unwrap_or(1);
        let start = if self.from == End::Left { 0 } else { len - 1 };
        list.walk(ctx, start, self.from, &mut |item| {
            if item == needle {
                if skip > 0 {
                    skip -= 1;
                } else {
                    found.push(if self.from == End::Left { compared } else { len - 1 - compared });
                    reservation = held.grow(size_of::<u64>());
                }
            }
            compared += 1;
            let done = found.len() as u64 == count && count > 0 || compared == self.limit;
            if done || reservation.is_err() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        reservation?;
        held.keep();
        Ok(found)
    }
}

const RANK_ZERO: &str = "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use \
    negative to start from the end of the list";

fn lpos(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let search = LposOptions::parse(&args[3..])?;
    let found = match List::open(ctx, args[1])? {
        Some(list) => search.run(ctx, &list, args[2])?,
        None => Vec::new(),
    };
    match search.count {
        Some(_) => out.array(found.len()),
        None if found.is_empty() => out.null(),
        None => {}
    }

    for &index in &found {
        out.integer(index as i64);
    }
    Ok(())
}
