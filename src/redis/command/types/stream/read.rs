//! Commands that read the entries after an id, and block if there are none: XREAD, and XREADGROUP for the consumers of
//! a group.
//!
//! A blocked client keeps the ids from its request: `$` means the end of the stream at that time. Changes to a consumer
//! are kept even if the client blocks. If its group or key is deleted, the client gets an error.
//!
//! With `CLAIM`, a consumer first receives idle pending entries, oldest first. This scans all pending entries.
//!
//! Source: `t_stream.c` of Redis 7.4, for the order of checks and the error texts.

use super::entries::{reply_entry, reply_id_and_fields, reply_range};
use super::format::Pending;
use super::group::{Group, open};
use super::handle::Stream;
use super::id::Id;
use crate::command::db::{BlockOptions, Ctx, EmptyReply, Use, WaitingLine};
use crate::command::model::arguments::Arguments;
use crate::command::model::number::{integer, parse_integer};
use crate::command::registry::keys::{Begin, Find, KeySpec, OnKey};
use crate::command::registry::tags::{COLLECTS, tagged};
use crate::command::registry::{BLOCKING, Keys, READONLY, STREAM, WRITE};
use crate::command::{Command, Failure, Outcome};
use crate::resp::{Encoder, Protocol};
use aidb_engine::base::hash::hash64;
use std::ops::ControlFlow;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("xread", xread, "[COUNT count] [BLOCK milliseconds] (STREAMS (key)+ (id)+)", Keys::Found(keys), READONLY | BLOCKING)
        .docs(STREAM, "5.0.0", "O(entries returned)", "Returns the stream entries after an ID. Can block for new ones.")
        .key_specs(&[keys_after_streams(1)]),
    tagged(COLLECTS,
        Command::new("xreadgroup", xreadgroup, "(GROUP group consumer) [COUNT count] [BLOCK milliseconds] [CLAIM min-idle-time:integer] [NOACK] (STREAMS (key)+ (id)+)",
        Keys::Found(keys), WRITE | BLOCKING))
        .docs(STREAM, "5.0.0", "O(entries returned)",
            "Delivers new or pending entries to a consumer of a group. Can block.")
        .key_specs(&[keys_after_streams(4)]),
];

const fn keys_after_streams(from: isize) -> KeySpec {
    let find = Find::Range { last: -1, step: 1, limit: 2 };
    KeySpec { uses: "RO access", begin: Begin::Keyword("STREAMS", from), find }
}

/// Finds the keys of a request: the first half of the arguments after `STREAMS`.
fn keys(args: &[&[u8]], found: OnKey<'_>) {
    let mut at = 1;
    while let Some(word) = args.get(at) {
        at += match word.to_ascii_lowercase().as_slice() {
            b"block" | b"claim" | b"count" => 2,
            b"group" => 3,
            b"noack" => 1,
            b"streams" => {
                let first = at + 1;
                let words = args.len() - first;
                if words.is_multiple_of(2) {
                    for key_at in first..first + words / 2 {
                        found(key_at, "RO access");
                    }
                }
                return;
            }
            _ => return,
        };
    }
}

/// The parsed request.
#[derive(Default)]
struct ReadArgs<'a> {
    group: Option<(&'a [u8], &'a [u8])>,
    count: Option<u64>,
    timeout_ms: Option<u64>,
    no_ack: bool,
    /// The minimum idle time for a pending entry to be claimed.
    min_idle: Option<u64>,
    /// The position of the first id.
    ids_at: usize,
    keys: &'a [&'a [u8]],
    ids: &'a [&'a [u8]],
}

impl<'a> ReadArgs<'a> {
    fn parse(args: &'a [&'a [u8]], is_xreadgroup: bool) -> Result<ReadArgs<'a>, Failure> {
        let mut request = ReadArgs::default();
        let mut rest = Arguments(&args[1..]);
        let streams = loop {
            let word = rest.value()?;
            match (word.to_ascii_lowercase().as_slice(), rest.0.len()) {
                (b"block", _) => request.timeout_ms = Some(timeout(rest.value()?)?),
                (b"count", _) => request.count = u64::try_from(integer(rest.value()?)?).ok().filter(|count| *count > 0),
                (b"streams", 1..) => break rest.0,
                (b"group", 2..) | (b"noack", _) | (b"claim", 1..) if !is_xreadgroup => {
                    let name = String::from_utf8_lossy(word).to_uppercase();
                    return Err(Failure::Message(format!(
                        "ERR The {name} option is only supported by XREADGROUP. You called XREAD instead."
                    )));
                }
                (b"group", _) => request.group = Some((rest.value()?, rest.value()?)),
                (b"claim", _) => request.min_idle = Some(min_idle(rest.value()?)?),
                (b"noack", _) => request.no_ack = true,
                _ => return Err(Failure::SYNTAX),
            }
        };

        if streams.len() % 2 != 0 {
            let (name, id) = if is_xreadgroup { ("xreadgroup", '>') } else { ("xread", '$') };
            return Err(Failure::Message(format!(
                "ERR Unbalanced '{name}' list of streams: for each stream key an ID or '{id}' must be specified."
            )));
        }

        if is_xreadgroup && request.group.is_none() {
            return Err(Failure::Text("ERR Missing GROUP option for XREADGROUP"));
        }
        (request.keys, request.ids) = streams.split_at(streams.len() / 2);
        request.ids_at = args.len() - request.ids.len();
        Ok(request)
    }

    /// Replies that there is no data, or blocks the client with these options.
    fn block_or_reply_null(&self, ctx: &mut Ctx<'_>, block_options: BlockOptions, out: &mut Encoder) -> Outcome {
        let Some(timeout_ms) = self.timeout_ms else {
            out.null_array();
            return Ok(());
        };
        ctx.blocking().set_options(block_options);
        Err(Failure::Empty(EmptyReply { timeout_ms, first_key: false, array: true }))
    }
}

/// Parses a timeout in milliseconds. Zero means block forever.
fn timeout(text: &[u8]) -> Result<u64, Failure> {
    let millis = parse_integer(text).ok_or(Failure::Text("ERR timeout is not an integer or out of range"))?;
    u64::try_from(millis).map_err(|_| Failure::Text("ERR timeout is negative"))
}

fn min_idle(text: &[u8]) -> Result<u64, Failure> {
    let millis = parse_integer(text).ok_or(Failure::Text("ERR min-idle-time is not an integer or out of range"))?;
    u64::try_from(millis).map_err(|_| Failure::Text("ERR min-idle-time must be a positive integer"))
}

/// Collects a request's per-stream replies.
struct Replies<'o> {
    out: &'o mut Encoder,
    start: usize,
    streams: usize,
}

impl<'o> Replies<'o> {
    fn new(out: &'o mut Encoder) -> Replies<'o> {
        let start = out.len();
        Replies { out, start, streams: 0 }
    }

    /// Appends the reply that `write` produces for a stream, or discards it if `write` returns false.
    fn add(&mut self, key: &[u8], write: impl FnOnce(&mut Encoder) -> Result<bool, Failure>) -> Outcome {
        let start = self.out.len();
        if self.out.protocol == Protocol::Resp2 {
            self.out.array(2);
        }
        self.out.bulk(key);
        if write(self.out)? {
            self.streams += 1;
        } else {
            self.out.truncate(start);
        }
        Ok(())
    }

    /// Inserts the number of streams before the replies. Returns false if there are none.
    fn finish(self) -> bool {
        let streams = self.streams;
        if streams > 0 {
            let resp2 = self.out.protocol == Protocol::Resp2;
            self.out.before(self.start, |out| if resp2 { out.array(streams) } else { out.map(streams) });
        }
        streams > 0
    }
}

fn xread(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let request = ReadArgs::parse(args, false)?;
    let mut streams = Vec::with_capacity(request.keys.len());
    let mut block_options = BlockOptions::default();
    for (number, (key, id)) in request.keys.iter().zip(request.ids).enumerate() {
        let stream = Stream::open(ctx, key)?;
        let last = stream.as_ref().map_or(Id::MIN, |stream| stream.head.last);
        let after = match *id {
            b"$" => {
                block_options.args.push((request.ids_at + number, last.to_string().into_bytes()));
                last
            }
            b"+" => match &stream {
                Some(stream) => stream.last(ctx)?.and_then(Id::previous).unwrap_or_default(),
                None => Id::MIN,
            },
            b">" => {
                return Err(Failure::Text(
                    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
                ));
            }
            id => Id::parse(id, 0)?,
        };
        streams.extend(stream.zip(after.next()));
    }

    let mut replies = Replies::new(out);
    for (stream, from) in &streams {
        replies
            .add(stream.key, |out| Ok(reply_range(ctx, stream, (*from, Id::MAX), false, request.count, out)? > 0))?;
    }
    if replies.finish() { Ok(()) } else { request.block_or_reply_null(ctx, block_options, out) }
}

/// Minimum delay before a blocked client checks for idle entries again.
const RETRY_MS_MIN: u64 = 100;

/// Appended to the error message when the group does not exist.
const NOGROUP_SUFFIX: &str = " in XREADGROUP with GROUP option";

/// The entries that a consumer requests from a stream.
enum ReadFrom {
    /// Entries that no consumer of the group has received.
    New,
    /// The consumer's own pending entries after this id.
    PendingAfter(Id),
}

impl ReadFrom {
    fn parse(id: &[u8]) -> Result<ReadFrom, Failure> {
        match id {
            b">" => Ok(ReadFrom::New),
            b"$" => Err(Failure::Text(
                "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by \
                 specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set.",
            )),
            b"+" => Err(Failure::Text(
                "ERR The + ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by \
                 specifying a proper ID, or use the > ID to get new messages. The + ID would just return an empty result set.",
            )),
            id => Id::parse(id, 0).map(ReadFrom::PendingAfter),
        }
    }
}

fn xreadgroup(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let request = ReadArgs::parse(args, true)?;
    let (group, consumer) = request.group.unwrap_or_default();
    let mut wanted = Vec::with_capacity(request.keys.len());
    for (key, id) in request.keys.iter().zip(request.ids) {
        open(ctx, key, group, NOGROUP_SUFFIX)?;
        wanted.push((*key, ReadFrom::parse(id)?));
    }

    let mut replies = Replies::new(out);
    for (key, from) in &wanted {
        // Open the stream again for each key, since a request may name a key twice.
        let (stream, mut group) = open(ctx, key, group, NOGROUP_SUFFIX)?;
        group.touch_consumer(ctx, key, consumer, ctx.now_ms)?;
        let mut reader = GroupReader { stream, group, name: consumer, request: &request };
        replies.add(key, |out| match from {
            ReadFrom::New => reader.deliver(ctx, out),
            ReadFrom::PendingAfter(after) => reader.reply_pending(ctx, *after, out),
        })?;
        reader.group.log(ctx, key);
        reader.group.store(ctx)?;
    }

    let block_options = BlockOptions { fails: true, keeps: true, ..BlockOptions::default() };
    if replies.finish() {
        return Ok(());
    }

    if let Some(min_idle) = request.min_idle
        && request.timeout_ms.is_some()
        && !ctx.is_served()
    {
        let millis = millis_until_idle(ctx, request.keys, group, min_idle)?;
        ctx.blocking().retry_after(millis.max(RETRY_MS_MIN));
    }

    // Only queue without `CLAIM`. With it, a consumer may find entries even though the one ahead found none.
    if request.min_idle.is_none() {
        ctx.blocking().join(WaitingLine::Group(hash64(group, 0)));
    }
    request.block_or_reply_null(ctx, block_options, out)
}

/// Returns the minimum time in milliseconds until a pending entry in group `name` can reach `min_idle`, across all
/// `keys`.
fn millis_until_idle(ctx: &mut Ctx<'_>, keys: &[&[u8]], name: &[u8], min_idle: u64) -> Result<u64, Failure> {
    let now_ms = ctx.now_ms;
    let mut longest_idle_ms = 0;
    for key in keys {
        let (_, group) = open(ctx, key, name, NOGROUP_SUFFIX)?;
        group.walk(ctx, (Id::MIN, Id::MAX), &mut |_, pending| {
            // Skip entries that are already idle. They must have been deleted, or the client would have claimed them.
            if !pending.is_idle_for(min_idle, now_ms) {
                longest_idle_ms = now_ms.saturating_sub(pending.time).max(longest_idle_ms);
            }
            ControlFlow::Continue(())
        })?;
    }
    Ok(min_idle - longest_idle_ms)
}

/// The state for one consumer's read from one stream.
struct GroupReader<'r> {
    stream: Stream<'r>,
    group: Group<'r>,
    name: &'r [u8],
    request: &'r ReadArgs<'r>,
}

impl GroupReader<'_> {
    /// Delivers new entries to the consumer. Returns false if there are none.
    fn deliver(&mut self, ctx: &mut Ctx<'_>, out: &mut Encoder) -> Result<bool, Failure> {
        let start = out.len();
        let count = self.request.count.unwrap_or(u64::MAX);
        let claimed = self.request.min_idle.map_or(Ok(0), |min_idle| self.claim_idle(ctx, min_idle, count, out))?;
        let mut ids = Vec::new();
        let mut outcome = Ok(());
        if let Some(from) = self.group.head.last.next()
            && claimed < count
        {
            self.stream.walk(ctx, (from, Id::MAX), false, &mut |id, value| {
                outcome = match self.request.min_idle {
                    Some(_) => reply_claimed(out, id, value, 0, 0),
                    None => reply_entry(out, id, value),
                };
                ids.push(id);
                let is_done = outcome.is_err() || claimed + ids.len() as u64 == count;
                if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
        }

        outcome?;
        out.before(start, |out| out.array(claimed as usize + ids.len()));
        let now_ms = ctx.now_ms;
        for &id in &ids {
            self.group.head.read = read_up_to(&self.stream, &self.group, id);
            self.group.head.last = id;
            if !self.request.no_ack {
                let old = self.group.pending(ctx, id)?;
                let new = Pending { time: now_ms, count: 1, consumer: self.name.to_vec() };
                self.group.assign(ctx, id, old.as_ref(), &new)?;
            }
        }

        if (claimed > 0 || !ids.is_empty() && !self.request.no_ack)
            && let Some(consumer) = self.group.consumer(ctx, self.name)?
        {
            consumer.active = Some(now_ms);
        }

        let has_delivered = claimed > 0 || !ids.is_empty();
        ctx.count_changes(u64::from(has_delivered));
        Ok(has_delivered)
    }

    /// Gives the consumer up to `count` entries that have been pending for `min_idle` milliseconds, and replies with
    /// each. Returns the count.
    fn claim_idle(&mut self, ctx: &mut Ctx<'_>, min_idle: u64, count: u64, out: &mut Encoder) -> Result<u64, Failure> {
        let now_ms = ctx.now_ms;
        let mut idle = Vec::new();
        let mut claimed = 0;
        self.group.walk(ctx, (Id::MIN, Id::MAX), &mut |id, pending| {
            idle.extend(pending.is_idle_for(min_idle, now_ms).then_some((pending.delivered_ms(), id)));
            ControlFlow::Continue(())
        })?;
        idle.sort_unstable();

        for (delivered_ms, id) in idle {
            let (Some(entry), Some(old)) = (self.stream.get(ctx, id)?, self.group.pending(ctx, id)?) else { continue };
            ctx.reserve(Use::Reply, entry.len())?.keep();
            reply_claimed(out, id, &entry, now_ms.saturating_sub(delivered_ms), old.count)?;
            let new = Pending { time: now_ms, count: old.next_count(), consumer: self.name.to_vec() };
            self.group.assign(ctx, id, Some(&old), &new)?;
            claimed += 1;
            if claimed == count {
                break;
            }
        }
        Ok(claimed)
    }

    /// Replies with the consumer's pending entries after an id. For deleted entries, the reply has only the ids.
    fn reply_pending(&mut self, ctx: &mut Ctx<'_>, after: Id, out: &mut Encoder) -> Result<bool, Failure> {
        let start = self.group.consumer(ctx, self.name)?.copied().zip(after.next());
        let ids = start
            .map_or(Ok(Vec::new()), |(consumer, from)| self.group.owned(ctx, &consumer, from, self.request.count))?;
        out.array(ids.len());
        for id in ids {
            let Some(entry) = self.stream.get(ctx, id)? else {
                out.array(2);
                id.reply(out);
                out.null_array();
                continue;
            };
            ctx.reserve(Use::Reply, entry.len())?.keep();
            reply_entry(out, id, &entry)?;
            if let Some(old) = self.group.pending(ctx, id)? {
                let new = Pending { time: ctx.now_ms, count: old.next_count(), consumer: old.consumer.clone() };
                self.group.assign(ctx, id, Some(&old), &new)?;
            }
        }
        Ok(true)
    }
}

/// Replies with an entry, its idle time and its previous delivery count.
fn reply_claimed(out: &mut Encoder, id: Id, value: &[u8], idle_ms: u64, deliveries: u64) -> Outcome {
    out.array(4);
    reply_id_and_fields(out, id, value)?;
    out.integer(idle_ms as i64);
    out.integer(deliveries as i64);
    Ok(())
}

/// Returns the number of entries that a group has read once it reaches `id`, if that is known.
fn read_up_to(stream: &Stream<'_>, group: &Group<'_>, id: Id) -> Option<u64> {
    let last = group.head.last;
    match group.head.read {
        Some(read) if last >= stream.head.first && !stream.has_holes_from(last) => Some(read.saturating_add(1)),
        read if stream.head.added == 0 => read,
        _ => stream.added_up_to(id),
    }
}
