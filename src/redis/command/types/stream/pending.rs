//! The commands on pending entries: XACK, XNACK and XPENDING.

use super::format::Pending;
use super::group::{Group, open};
use super::handle::Stream;
use super::id::Id;
use crate::command::db::{Class, Ctx};
use crate::command::model::arguments::Arguments;
use crate::command::model::number::{at_least, integer, unsigned};
use crate::command::registry::tags::{COLLECTS, tagged};
use crate::command::registry::{FAST, Keys, READONLY, STREAM, WRITE};
use crate::command::{Command, Failure, Outcome};
use crate::resp::Encoder;
use std::ops::ControlFlow;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("xack", xack, "key group (id)+", Keys::FIRST, WRITE | FAST)
        .docs(STREAM, "5.0.0", "O(IDs)", "Acknowledges pending entries of a consumer group."),
    Command::new("xnack", xnack, "key group SILENT|FAIL|FATAL (IDS numids:integer (id)+) [RETRYCOUNT count] [FORCE]", Keys::FIRST, WRITE | FAST)
        .docs(STREAM, "8.8.0", "O(IDs)", "Releases pending entries, so that any consumer can claim them at once."),
    tagged(COLLECTS,
        Command::new("xpending", xpending, "key group [[IDLE min-idle-time:integer] start:string end:string count [consumer]]", Keys::FIRST, READONLY))
        .docs(STREAM, "5.0.0", "O(entries returned)", "Lists a group's delivered but unacknowledged entries.")
        .tips(&["nondeterministic_output"]),
];

fn xack(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    ctx.reads(true);
    let stream = Stream::open(ctx, args[1])?;
    ctx.reads(false);
    let Some(mut group) = stream.map_or(Ok(None), |stream| Group::open(ctx, &stream, args[2]))? else {
        out.integer(0);
        return Ok(());
    };
    let ids = Id::parse_all(&args[3..])?;
    let mut acknowledged = 0;
    for id in ids {
        if let Some(pending) = group.pending(ctx, id)? {
            group.release(ctx, id, &pending)?;
            acknowledged += 1;
        }
    }

    if acknowledged > 0 {
        group.store(ctx)?;
    }
    ctx.count_changes(acknowledged as u64);
    out.integer(acknowledged);
    Ok(())
}

/// The arguments of `XNACK`.
struct XnackArgs {
    ids: Vec<Id>,
    /// Computes the new delivery count from the old one.
    adjust_count: fn(u64) -> u64,
    /// `RETRYCOUNT`: overrides the delivery count.
    count: Option<u64>,
    /// `FORCE`: also adds entries that are not pending.
    force: bool,
}

impl XnackArgs {
    fn parse(mode: &[u8], mut rest: Arguments<'_, '_>) -> Result<XnackArgs, Failure> {
        let adjust_count: fn(u64) -> u64 = match mode.to_ascii_lowercase().as_slice() {
            b"silent" => |count| count.saturating_sub(1),
            b"fail" => |count| count,
            b"fatal" => |_| i64::MAX as u64,
            _ => return Err(Failure::Text("ERR mode must be SILENT, FAIL, or FATAL")),
        };

        let mut ids = None;
        let mut count = None;
        let mut force = false;
        while let Some(name) = rest.word() {
            let unknown =
                || Failure::Message(format!("ERR Unrecognized XNACK option '{}'", String::from_utf8_lossy(name)));
            let mut value = || rest.word().ok_or_else(unknown);
            match name.to_ascii_lowercase().as_slice() {
                b"force" => force = true,
                b"retrycount" => count = Some(unsigned(value()?, "ERR Invalid RETRYCOUNT value, must be >= 0")?),
                b"ids" => {
                    let number = at_least(value()?, 1, "ERR numids must be a positive integer")?;
                    ids = Some(rest.take(number).ok_or(Failure::Text("ERR number of IDs doesn't match numids"))?);
                }
                _ => return Err(unknown()),
            }
        }
        let ids = Id::parse_all(ids.ok_or(Failure::Text("ERR syntax error, expected IDS keyword"))?)?;
        Ok(XnackArgs { ids, adjust_count, count, force })
    }
}

fn xnack(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (stream, mut group) = open(ctx, args[1], args[2], "")?;
    let request = XnackArgs::parse(args[3], Arguments(&args[4..]))?;
    let mut released = 0;
    for id in request.ids {
        let old = group.pending(ctx, id)?;
        if old.is_some() || request.force && stream.get(ctx, id)?.is_some() {
            let count = request.count.unwrap_or((request.adjust_count)(old.as_ref().map_or(0, |old| old.count)));
            group.assign(ctx, id, old.as_ref(), &Pending::unowned(count))?;
            released += 1;
        }
    }

    if released > 0 {
        group.store(ctx)?;
        // Wake blocked consumers, which can now claim the entries. The empty name emits no keyspace event.
        ctx.announce(args[1], Class::Stream, "");
    }
    ctx.count_changes(released as u64);
    out.integer(released);
    Ok(())
}

/// Arguments for the extended form of `XPENDING`.
struct XpendingArgs<'a> {
    min_idle: u64,
    range: (Id, Id),
    count: u64,
    consumer: Option<&'a [u8]>,
}

impl<'a> XpendingArgs<'a> {
    fn parse(args: &[&'a [u8]]) -> Result<XpendingArgs<'a>, Failure> {
        let (min_idle, rest) = match args {
            [name, millis, rest @ ..] if name.eq_ignore_ascii_case(b"idle") => {
                (u64::try_from(integer(millis)?).unwrap_or(0), rest)
            }
            rest => (0, rest),
        };

        let (start, end, count, consumer) = match rest {
            [start, end, count] => (start, end, count, None),
            [start, end, count, consumer, ..] => (start, end, count, Some(*consumer)),
            _ => return Err(Failure::SYNTAX),
        };
        let count = u64::try_from(integer(count)?).unwrap_or(0);
        Ok(XpendingArgs { min_idle, range: (Id::parse_start(start)?, Id::parse_end(end)?), count, consumer })
    }
}

fn xpending(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    if args.len() == 3 {
        let (_, group) = open(ctx, args[1], args[2], "")?;
        return reply_summary(ctx, &group, out);
    }
    if !(6..=9).contains(&args.len()) {
        return Err(Failure::SYNTAX);
    }

    let query = XpendingArgs::parse(&args[3..])?;
    let (_, mut group) = open(ctx, args[1], args[2], "")?;
    let start = out.len();
    let now_ms = ctx.now_ms;
    let mut emitted = 0;
    let mut reply_pending = |id: Id, pending: &Pending| {
        if pending.is_idle_for(query.min_idle, now_ms) {
            out.array(4);
            id.reply(out);
            out.bulk(&pending.consumer);
            out.integer(pending.owner().map_or(-1, |_| now_ms.saturating_sub(pending.time) as i64));
            out.integer(pending.count as i64);
            emitted += 1;
        }
        if emitted == query.count { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };

    match query.consumer {
        _ if query.count == 0 => {}
        None => group.walk(ctx, query.range, &mut |id, pending| reply_pending(id, &pending))?,
        Some(name) => {
            if let Some(consumer) = group.consumer(ctx, name)?.copied() {
                let mut failed = None;
                group.walk_owned(ctx, &consumer, query.range.0, &mut |id| {
                    if id > query.range.1 {
                        return ControlFlow::Break(());
                    }
                    match group.pending(ctx, id) {
                        Ok(pending) => reply_pending(id, &pending.unwrap_or_default()),
                        Err(failure) => {
                            failed = Some(failure);
                            ControlFlow::Break(())
                        }
                    }
                })?;
                failed.map_or(Ok(()), Err)?;
            }
        }
    }
    out.before(start, |out| out.array(emitted as usize));
    Ok(())
}

/// Writes the `XPENDING` summary: the total count, the lowest and highest id, and per-consumer counts.
fn reply_summary(ctx: &Ctx<'_>, group: &Group<'_>, out: &mut Encoder) -> Outcome {
    out.array(4);
    out.integer(group.head.pending as i64);
    let mut first = None;
    group.walk(ctx, (Id::MIN, Id::MAX), &mut |id, _| {
        first = Some(id);
        ControlFlow::Break(())
    })?;
    let (Some(first), Some(last)) = (first, group.last_pending(ctx)?) else {
        out.null();
        out.null();
        out.null_array();
        return Ok(());
    };

    first.reply(out);
    last.reply(out);
    let start = out.len();
    let mut emitted = 0;
    group.walk_consumers(ctx, &mut |name, consumer| {
        if consumer.pending > 0 {
            out.array(2);
            out.bulk(name);
            out.bulk_integer(consumer.pending as i64);
            emitted += 1;
        }
        Ok(())
    })?;
    out.before(start, |out| out.array(emitted));
    Ok(())
}
