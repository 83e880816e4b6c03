//! Commands on entries: XADD, XLEN, XRANGE, XREVRANGE, XDEL, XTRIM, XSETID.

use super::format::{decode_entry, parse_entry};
use super::handle::Stream;
use super::id::Id;
use super::idempotent;
use super::trim::Trim;
use crate::command::db::{Class, Ctx, Use, damaged};
use crate::command::model::arguments::Arguments;
use crate::command::model::data_errors;
use crate::command::model::number::{integer, unsigned};
use crate::command::model::propagation::words;
use crate::command::registry::{DENYOOM, FAST, Keys, READONLY, STREAM, WRITE};
use crate::command::{Command, Failure, Outcome};
use crate::resp::Encoder;
use aidb_engine::base::limits::VALUE_BYTES_MAX;
use std::ops::ControlFlow;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("xadd", xadd, "key [NOMKSTREAM] [KEEPREF|DELREF|ACKED] [MAXLEN|MINID [=|~] threshold [LIMIT count]] *|id (field value)+", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(STREAM, "5.0.0", "O(1), plus O(entries removed) to trim", "Appends an entry to a stream.")
        .tips(&["nondeterministic_output"]),
    Command::new("xdel", xdel, "key (id)+", Keys::FIRST, WRITE | FAST)
        .docs(STREAM, "5.0.0", "O(IDs)", "Deletes stream entries by ID.").key_flags(&["RW delete"]),
    Command::new("xlen", xlen, "key", Keys::FIRST, READONLY | FAST)
        .docs(STREAM, "5.0.0", "O(1)", "Counts the entries of a stream.").key_flags(&["RO"]),
    Command::new("xrange", |ctx, args, out| xrange(ctx, args, false, out), "key start:string end:string [COUNT count]", Keys::FIRST, READONLY)
        .docs(STREAM, "5.0.0", "O(entries returned)", "Returns the stream entries between two IDs, oldest first."),
    Command::new("xrevrange", |ctx, args, out| xrange(ctx, args, true, out), "key end:string start:string [COUNT count]", Keys::FIRST, READONLY)
        .docs(STREAM, "5.0.0", "O(entries returned)", "Returns the stream entries between two IDs, newest first."),
    Command::new("xsetid", xsetid, "key last-id [ENTRIESADDED entries-added:integer] [MAXDELETEDID max-deleted-entry-id]", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(STREAM, "5.0.0", "O(1)", "Sets the last ID of a stream."),
    Command::new("xtrim", xtrim, "key (MAXLEN|MINID [=|~] threshold [LIMIT count] [KEEPREF|DELREF|ACKED])", Keys::FIRST, WRITE)
        .docs(STREAM, "5.0.0", "O(entries removed)",
            "Deletes the oldest entries of a stream.").key_flags(&["RW delete"])
        .tips(&["nondeterministic_output"]),
];

/// The id argument to `XADD`.
#[derive(Clone, Copy)]
enum NewId {
    /// `*`: generate the id from the current time.
    Auto,
    /// `<ms>-*`: use the next sequence number in this millisecond.
    AutoSequence(u64),
    Explicit(Id),
}

impl NewId {
    fn parse(text: &[u8]) -> Result<NewId, Failure> {
        match text {
            b"*" => Ok(NewId::Auto),
            [ms @ .., b'-', b'*'] => Id::parse(ms, 0).map(|id| NewId::AutoSequence(id.ms)),
            text => Id::parse(text, 0).map(NewId::Explicit),
        }
    }

    /// Resolves to an id greater than `last`, or fails. Generated ids increase even if the clock goes backwards.
    fn resolve_after(self, last: Id, now_ms: u64) -> Result<Id, Failure> {
        let next = last.next().ok_or(data_errors::STREAM_IDS_EXHAUSTED)?;
        let id = match self {
            NewId::Auto => next.max(Id { ms: now_ms, seq: 0 }),
            NewId::AutoSequence(ms) if ms == last.ms => next,
            NewId::AutoSequence(ms) => Id { ms, seq: 0 },
            NewId::Explicit(id) => id,
        };
        let has_requested_ms = !matches!(self, NewId::AutoSequence(ms) if ms != id.ms);
        if id > last && has_requested_ms {
            return Ok(id);
        }
        Err(data_errors::XADD_ID_TOO_SMALL)
    }
}

fn xadd(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let key = args[1];
    let mut rest = &args[2..];
    let mut trim = Trim::default();
    let mut create_if_missing = true;
    let mut new_id = None;
    let mut is_idempotent = false;

    while let [word, tail @ ..] = rest {
        if word.eq_ignore_ascii_case(b"nomkstream") {
            create_if_missing = false;
            rest = tail;
        } else if let Some(tail) = trim.option(rest)? {
            rest = tail;
        } else if let Some(tail) = idempotent::option(ctx, rest)? {
            is_idempotent = true;
            rest = tail;
        } else {
            new_id = Some(NewId::parse(word)?);
            rest = tail;
            break;
        }
    }

    trim.validate(ctx, false)?;
    let has_pairs = !rest.is_empty() && rest.len().is_multiple_of(2);
    let new_id = match new_id {
        Some(new_id) if has_pairs => new_id,
        _ => return Err(Failure::Text("ERR wrong number of arguments for 'xadd' command")),
    };
    if matches!(new_id, NewId::Explicit(Id::MIN)) {
        return Err(Failure::Text("ERR The ID specified in XADD must be greater than 0-0"));
    }

    let mut stream = match Stream::open(ctx, key)? {
        // Redis replicates a duplicate request without an id, because it added no entry.
        Some(stream) if !is_idempotent || matches!(new_id, NewId::Explicit(_)) => stream,
        None if create_if_missing => Stream::new(ctx, key)?,
        _ => {
            ctx.propagate_nothing();
            out.null();
            return Ok(());
        }
    };
    let id = new_id.resolve_after(stream.head.last, ctx.now_ms)?;

    // Each field also needs space for its length.
    if rest.iter().map(|field| field.len() + 10).sum::<usize>() + 10 > VALUE_BYTES_MAX {
        return Err(Failure::Text("ERR Elements are too large to be stored"));
    }

    stream.add(ctx, id, rest);
    id.reply(out);
    let logs_effect = is_idempotent || !trim.is_portable();
    if ctx.is_logged() && logs_effect {
        let text = id.to_string();
        ctx.propagate_as(&words(b"XADD", key, std::iter::once(text.as_bytes()).chain(rest.iter().copied())));
    } else if ctx.is_logged() && !matches!(new_id, NewId::Explicit(_)) {
        let text = id.to_string();
        let mut logged = args.to_vec();
        logged[args.len() - rest.len() - 1] = text.as_bytes();
        ctx.propagate_as(&logged);
    }

    ctx.notify(key, Class::Stream, "xadd");
    if trim.run(ctx, &mut stream, Some(rest), logs_effect)? > 0 {
        ctx.notify(key, Class::Stream, "xtrim");
    }
    stream.store(ctx)
}

fn xlen(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    out.integer(Stream::open(ctx, args[1])?.map_or(0, |stream| stream.len as i64));
    Ok(())
}

/// Replies with an entry's id, followed by its alternating field names and values.
pub(super) fn reply_entry(out: &mut Encoder, id: Id, value: &[u8]) -> Outcome {
    out.array(2);
    reply_id_and_fields(out, id, value)
}

/// Replies with an entry's id and fields, without an enclosing array.
pub(super) fn reply_id_and_fields(out: &mut Encoder, id: Id, value: &[u8]) -> Outcome {
    let (count, fields) = decode_entry(value).ok_or_else(|| damaged("malformed stream entry"))?;
    id.reply(out);
    out.array(count * 2);
    let emitted = fields.take(count * 2).map(|field| out.bulk(field)).count();
    if emitted == count * 2 { Ok(()) } else { Err(damaged("an entry is truncated").into()) }
}

/// Replies with an array of up to `count` entries from `range`, and returns its length.
pub(super) fn reply_range(
    ctx: &Ctx<'_>,
    stream: &Stream<'_>,
    range: (Id, Id),
    backward: bool,
    count: Option<u64>,
    out: &mut Encoder,
) -> Result<usize, Failure> {
    let start = out.len();
    let mut emitted = 0;
    let mut outcome = Ok(());
    let mut budget = ctx.steps().budget();
    let mut is_full = false;
    // The header needs the total, so the entries after the first step are counted now and encoded later.
    let mut rest = None;
    stream.walk(ctx, range, backward, &mut |id, value| {
        if is_full {
            rest.get_or_insert((id, emitted));
        } else {
            outcome = reply_entry(out, id, value).and_then(|()| ctx.reserve(Use::Visited, out.len() - start).map(drop));
            is_full = budget.spend(value.len()).is_break();
        }
        emitted += 1;
        if outcome.is_err() || count == Some(emitted) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    outcome?;
    out.before(start, |out| out.array(emitted as usize));

    if let Some((next, encoded)) = rest {
        let range = if backward { (range.0, next) } else { (next, range.1) };
        stream.cursor(range, backward, emitted - encoded).reply_rest(ctx, out, |raw, value, out| {
            reply_entry(out, parse_entry(raw).ok_or_else(|| damaged("malformed stream element"))?, value)
        })?;
    }
    Ok(emitted as usize)
}

fn xrange(ctx: &mut Ctx<'_>, args: &[&[u8]], backward: bool, out: &mut Encoder) -> Outcome {
    let (start, end) = if backward { (args[3], args[2]) } else { (args[2], args[3]) };
    let range = (Id::parse_start(start)?, Id::parse_end(end)?);
    let mut count = None;
    let mut rest = Arguments(&args[4..]);
    while let Some(name) = rest.word() {
        if !name.eq_ignore_ascii_case(b"count") {
            return Err(Failure::SYNTAX);
        }
        count = Some(u64::try_from(integer(rest.value()?)?).unwrap_or(0));
    }

    let Some(stream) = Stream::open(ctx, args[1])? else {
        out.array(0);
        return Ok(());
    };
    if count == Some(0) {
        out.null_array();
        return Ok(());
    }
    reply_range(ctx, &stream, range, backward, count, out).map(drop)
}

fn xdel(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let Some(mut stream) = Stream::open(ctx, args[1])? else {
        out.integer(0);
        return Ok(());
    };
    let ids = Id::parse_all(&args[2..])?;
    let deleted = stream.delete(ctx, &ids)?;
    if deleted > 0 {
        ctx.count_changes(deleted);
        ctx.notify(args[1], Class::Stream, "xdel");
        stream.store(ctx)?;
    }
    out.integer(deleted as i64);
    Ok(())
}

fn xtrim(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let mut trim = Trim::default();
    let mut rest = &args[2..];
    while !rest.is_empty() {
        rest = trim.option(rest)?.ok_or(Failure::SYNTAX)?;
    }

    trim.validate(ctx, true)?;
    if !trim.is_portable() {
        ctx.propagate_nothing();
    }
    let Some(mut stream) = Stream::open(ctx, args[1])? else {
        out.integer(0);
        return Ok(());
    };
    let removed = trim.run(ctx, &mut stream, None, !trim.is_portable())?;
    if removed > 0 {
        ctx.count_changes(removed);
        ctx.notify(args[1], Class::Stream, "xtrim");
        stream.store(ctx)?;
    }
    out.integer(removed as i64);
    Ok(())
}

fn xsetid(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let last = Id::parse(args[2], 0)?;
    let mut added = None;
    let mut deleted = Id::MIN;
    let mut rest = Arguments(&args[3..]);
    while let Some(name) = rest.word() {
        match name.to_ascii_lowercase().as_slice() {
            b"entriesadded" => added = Some(unsigned(rest.value()?, "ERR entries_added must be positive")?),
            b"maxdeletedid" => {
                deleted = Id::parse(rest.value()?, 0)?;
                if last < deleted {
                    return Err(Failure::Text(
                        "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id",
                    ));
                }
            }
            _ => return Err(Failure::SYNTAX),
        }
    }

    let mut stream = Stream::open(ctx, args[1])?.ok_or(Failure::NO_KEY)?;
    // Redis 7.0 accepts an id below the maximum deleted id, so allow it in replayed commands.
    if last < stream.head.deleted && !ctx.source().is_replayed() {
        return Err(data_errors::XSETID_BELOW_DELETED);
    }
    if stream.last(ctx)?.is_some_and(|top| last < top) {
        return Err(data_errors::XSETID_BELOW_TOP);
    }

    if added.is_some_and(|added| added < stream.len) {
        return Err(data_errors::XSETID_BELOW_LENGTH);
    }

    stream.head.last = last;
    stream.head.added = added.unwrap_or(stream.head.added);
    if deleted != Id::MIN {
        stream.head.deleted = deleted;
    }

    stream.store(ctx)?;
    ctx.announce(args[1], Class::Stream, "xsetid");
    out.ok();
    Ok(())
}
