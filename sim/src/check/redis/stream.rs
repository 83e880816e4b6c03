//! Streams in the model: entries by id, and consumer groups with their pending entries.
//!
//! A stream still exists after its last entry is deleted. Group lag and consumer last-seen times are not checked.

use super::model::{Call, Code, Db, ERR, Outcome, Value, WRONG_TYPE};
use super::reply::Reply;
use crate::check::text::{ByText, Text, texts};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// A stream entry ID: a timestamp in milliseconds and a sequence number.
pub type Id = (u64, u64);
/// Each entry's alternating field names and values, by ID.
type Entries = BTreeMap<Id, Vec<Vec<u8>>>;

const MAX: Id = (u64::MAX, u64::MAX);
/// The group does not exist.
const NO_GROUP: Code = "NOGROUP";

/// A stream.
#[derive(Clone, Default, PartialEq)]
pub struct Stream {
    /// Each entry's alternating field names and values.
    pub entries: BTreeMap<Id, Vec<Vec<u8>>>,
    /// The last ID added. New IDs must be greater.
    pub last: Id,
    /// Consumer groups, by name.
    pub groups: BTreeMap<Vec<u8>, Group>,
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Stream { entries, last, groups } = self;
        let entries: BTreeMap<_, _> = entries.iter().map(|(id, fields)| (id, texts(fields))).collect();
        f.debug_struct("Stream")
            .field("entries", &entries)
            .field("last", last)
            .field("groups", &ByText(groups))
            .finish()
    }
}

/// A consumer group.
#[derive(Clone, Default, PartialEq)]
pub struct Group {
    /// The id that was delivered last.
    pub last: Id,
    /// The consumer names.
    pub consumers: BTreeSet<Vec<u8>>,
    /// The pending entries list (PEL).
    pub pending: BTreeMap<Id, Pending>,
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Group { last, consumers, pending } = self;
        f.debug_struct("Group")
            .field("last", last)
            .field("consumers", &texts(consumers))
            .field("pending", pending)
            .finish()
    }
}

/// An entry that was delivered and not acknowledged.
#[derive(Clone, PartialEq)]
pub struct Pending {
    /// The consumer that received it.
    pub consumer: Vec<u8>,
    /// When the entry was last delivered.
    pub at_ms: u64,
    /// The number of deliveries.
    pub count: i64,
}

impl fmt::Debug for Pending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Pending { consumer, at_ms, count } = self;
        f.debug_struct("Pending")
            .field("consumer", &Text(consumer))
            .field("at_ms", at_ms)
            .field("count", count)
            .finish()
    }
}

/// Parses an entry ID, using `seq` if the sequence part is omitted.
pub fn id(text: &[u8], seq: u64) -> Option<Id> {
    let text = std::str::from_utf8(text).ok()?;
    let (ms, seq) = text.split_once('-').map_or((text, Ok(seq)), |(ms, seq)| (ms, seq.parse()));
    Some((ms.parse().ok()?, seq.ok()?))
}

fn bound(text: &[u8], seq: u64) -> Result<Id, Code> {
    match text {
        b"-" => Ok((0, 0)),
        b"+" => Ok(MAX),
        text => id(text, seq).ok_or(ERR),
    }
}

fn next((ms, seq): Id) -> Id {
    seq.checked_add(1).map_or((ms + 1, 0), |seq| (ms, seq))
}

fn id_reply((ms, seq): Id) -> Reply {
    Reply::Bulk(format!("{ms}-{seq}").into_bytes())
}

fn entry(id: Id, fields: &[Vec<u8>]) -> Reply {
    Reply::Array(vec![id_reply(id), Reply::bulks(fields)])
}

/// Parses the number that follows the option `name`.
fn option(call: Call<'_>, name: &str) -> Result<Option<usize>, Code> {
    let at = (1..call.args.len()).find(|at| call.word(*at) == name);
    at.map(|at| call.number(at + 1).map(|number| number as usize)).transpose()
}

impl Db {
    /// Returns a mutable reference to the stream at `key`.
    fn stream(&mut self, key: &[u8]) -> Result<Option<&mut Stream>, Code> {
        match self.entry_mut(key).map(|entry| &mut entry.value) {
            None => Ok(None),
            Some(Value::Stream(stream)) => Ok(Some(stream)),
            Some(_) => Err(WRONG_TYPE),
        }
    }

    fn group(&mut self, key: &[u8], name: &[u8]) -> Result<(&Entries, &mut Group), Code> {
        let stream = self.stream(key)?.ok_or(NO_GROUP)?;
        Ok((&stream.entries, stream.groups.get_mut(name).ok_or(NO_GROUP)?))
    }
}

pub(super) fn run(db: &mut Db, name: &str, call: Call<'_>) -> Option<Outcome> {
    let key = call.args.get(1).map_or(&[][..], |key| key);
    let args = call.args;
    Some(match name {
        "xadd" => add(db, call),
        "xlen" => db.stream(key).map(|stream| Reply::count(stream.map_or(0, |stream| stream.entries.len()))),
        "xrange" | "xrevrange" => range(db, name == "xrevrange", call),
        "xdel" => db.stream(key).map(|stream| {
            let removed = |stream: &mut Stream| {
                args[2..].iter().filter(|one| id(one, 0).and_then(|id| stream.entries.remove(&id)).is_some()).count()
            };
            Reply::count(stream.map_or(0, removed))
        }),
        "xtrim" => {
            db.stream(key).and_then(|stream| Ok(Reply::count(stream.map_or(Ok(0), |stream| trim(stream, call))?)))
        }
        "xread" => read(db, call),
        "xgroup" => groups(db, call),
        "xreadgroup" => read_group(db, call),
        "xack" => match db.group(key, &args[2]) {
            Ok((_, group)) => {
                let ids = args[3..].iter().filter_map(|one| id(one, 0));
                Ok(Reply::count(ids.filter(|id| group.pending.remove(id).is_some()).count()))
            }
            Err(NO_GROUP) => Ok(Reply::Integer(0)),
            Err(code) => Err(code),
        },
        "xpending" => pending(db, call),
        "xdelex" => delete_with_policy(db, None, call),
        "xackdel" => delete_with_policy(db, Some(&args[2]), call),
        "xsetid" => set_last_id(db, call),
        "xclaim" => claim(db, call),
        "xautoclaim" => autoclaim(db, call),
        _ => return None,
    })
}

/// `XADD key [NOMKSTREAM] [KEEPREF|DELREF|ACKED] [MAXLEN|MINID threshold] *|id (field value)+`.
fn add(db: &mut Db, call: Call<'_>) -> Outcome {
    let key = &call.args[1];
    let args = call.args;
    let mut at = 2 + usize::from(call.word(2) == "nomkstream");
    at += usize::from(["keepref", "delref", "acked"].contains(&call.word(at).as_str()));
    at += if ["maxlen", "minid"].contains(&call.word(at).as_str()) { 2 } else { 0 };
    let min_ms = args[at].strip_suffix(b"-*").and_then(|ms| id(ms, 0)).map_or(call.now_ms, |id| id.0);
    let explicit_id = if args[at].ends_with(b"*") { None } else { Some(id(&args[at], 0).ok_or(ERR)?) };
    if explicit_id == Some((0, 0)) {
        return Err(ERR);
    }

    let last = match db.stream(key)? {
        Some(stream) => stream.last,
        None if call.word(2) == "nomkstream" => return Ok(Reply::Null),
        None => (0, 0),
    };
    let new = explicit_id.unwrap_or_else(|| next(last).max((min_ms, 0)));
    if new <= last {
        return Err(ERR);
    }
    if !db.keys.contains_key(key) {
        db.insert(key, Value::Stream(Stream::default()), None);
    }

    if let Some(stream) = db.stream(key)? {
        stream.entries.insert(new, args[at + 1..].to_vec());
        stream.last = new;
        trim(stream, call)?;
    }
    Ok(id_reply(new))
}

/// Applies the command's `MAXLEN` or `MINID` option, if any, and returns the number of entries removed.
fn trim(stream: &mut Stream, call: Call<'_>) -> Result<usize, Code> {
    let before = stream.entries.len();
    let len_max = option(call, "maxlen")?.unwrap_or(usize::MAX);
    let id_min = call.find("minid", 2).map_or(Ok((0, 0)), |at| bound(&call.args[at + 1], 0))?;
    for id in Vec::from_iter(stream.entries.keys().copied()) {
        if (stream.entries.len() > len_max || id < id_min) && release(stream, id, call) {
            stream.entries.remove(&id);
        }
    }
    Ok(before - stream.entries.len())
}

/// Applies the command's `DELREF` or `ACKED` policy to an entry, and returns whether the entry may be deleted.
fn release(stream: &mut Stream, id: Id, call: Call<'_>) -> bool {
    if call.find("delref", 2).is_some() {
        for group in stream.groups.values_mut() {
            group.pending.remove(&id);
        }
    }
    let is_acknowledged = |group: &Group| group.last >= id && !group.pending.contains_key(&id);
    call.find("acked", 2).is_none() || stream.groups.values().all(is_acknowledged)
}

/// `XDELEX key [policy] IDS count (id)+`, or `XACKDEL` if there is a `group`.
fn delete_with_policy(db: &mut Db, group: Option<&Vec<u8>>, call: Call<'_>) -> Outcome {
    let mut missing = Stream::default();
    let stream = db.stream(&call.args[1])?.unwrap_or(&mut missing);
    let mut replies = Vec::new();
    for text in &call.args[call.find("ids", 2).ok_or(ERR)? + 2..] {
        let id = bound(text, 0)?;
        let was_pending = group.and_then(|name| stream.groups.get_mut(name)?.pending.remove(&id)).is_some();
        replies.push(Reply::Integer(if group.is_some() && !was_pending {
            -1
        } else if !release(stream, id, call) {
            2
        } else if stream.entries.remove(&id).is_some() || was_pending {
            1
        } else {
            -1
        }));
    }
    Ok(Reply::Array(replies))
}

/// `XSETID key id ..`.
fn set_last_id(db: &mut Db, call: Call<'_>) -> Outcome {
    let stream = db.stream(&call.args[1])?.ok_or(ERR)?;
    let last = bound(&call.args[2], 0)?;
    if stream.entries.keys().any(|id| *id > last) {
        return Err(ERR);
    }
    stream.last = last;
    Ok(Reply::ok())
}

/// `XRANGE key start end [COUNT count]` and `XREVRANGE`.
fn range(db: &mut Db, backward: bool, call: Call<'_>) -> Outcome {
    let (start, end) = if backward { (3, 2) } else { (2, 3) };
    let start = bound(&call.args[start], 0)?;
    let end = bound(&call.args[end], u64::MAX)?;
    let count = option(call, "count")?.unwrap_or(usize::MAX);
    let Some(stream) = db.stream(&call.args[1])? else { return Ok(Reply::Array(Vec::new())) };
    let in_range = stream.entries.iter().filter(|(id, _)| (start..=end).contains(id));
    let found = in_range.map(|(id, fields)| entry(*id, fields));
    Ok(Reply::Array(if backward { found.rev().take(count).collect() } else { found.take(count).collect() }))
}

/// Returns the keys and ids that follow `STREAMS`.
fn streams(args: &[Vec<u8>]) -> impl Iterator<Item = (&Vec<u8>, &Vec<u8>)> {
    let at = args.iter().position(|arg| arg.eq_ignore_ascii_case(b"streams")).map_or(args.len(), |at| at + 1);
    let (keys, ids) = args[at..].split_at((args.len() - at) / 2);
    keys.iter().zip(ids)
}

/// `XREAD [COUNT count] [BLOCK milliseconds] STREAMS (key)+ (id)+`.
fn read(db: &mut Db, call: Call<'_>) -> Outcome {
    let count = option(call, "count")?.unwrap_or(usize::MAX);
    let mut found = Vec::new();
    for (key, after) in streams(call.args) {
        let Some(stream) = db.stream(key)? else { continue };
        let after = if after == b"$" { stream.last } else { id(after, 0).ok_or(ERR)? };
        let entries: Vec<Reply> =
            stream.entries.range(next(after)..).take(count).map(|(id, fields)| entry(*id, fields)).collect();
        if !entries.is_empty() {
            found.push(Reply::Array(vec![Reply::Bulk(key.clone()), Reply::Array(entries)]));
        }
    }
    Ok(if found.is_empty() { Reply::Null } else { Reply::Array(found) })
}

/// `XGROUP subcommand key group ..`.
fn groups(db: &mut Db, call: Call<'_>) -> Outcome {
    let key = &call.args[2];
    let name = &call.args[3];
    let args = call.args;
    if db.stream(key)?.is_none() {
        if call.word(5) != "mkstream" {
            return Err(ERR);
        }
        db.insert(key, Value::Stream(Stream::default()), None);
    }

    let stream = db.stream(key)?.ok_or(ERR)?;
    let after = |stream: &Stream| if args[4] == b"$" { Ok(stream.last) } else { id(&args[4], 0).ok_or(ERR) };
    match call.word(1).as_str() {
        "create" if stream.groups.contains_key(name) => Err("BUSYGROUP"),
        "create" => {
            let last = after(stream)?;
            stream.groups.insert(name.clone(), Group { last, ..Group::default() });
            Ok(Reply::ok())
        }
        "destroy" => Ok(Reply::Integer(stream.groups.remove(name).is_some().into())),
        "setid" => {
            let last = after(stream)?;
            stream.groups.get_mut(name).ok_or(NO_GROUP)?.last = last;
            Ok(Reply::ok())
        }
        "createconsumer" => {
            let group = stream.groups.get_mut(name).ok_or(NO_GROUP)?;
            Ok(Reply::Integer(group.consumers.insert(args[4].clone()).into()))
        }
        _ => {
            let group = stream.groups.get_mut(name).ok_or(NO_GROUP)?;
            let before = group.pending.len();
            group.pending.retain(|_, pending| pending.consumer != args[4]);
            group.consumers.remove(&args[4]);
            Ok(Reply::count(before - group.pending.len()))
        }
    }
}

/// `XREADGROUP GROUP group consumer [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key >|id`.
fn read_group(db: &mut Db, call: Call<'_>) -> Outcome {
    let name = &call.args[2];
    let consumer = &call.args[3];
    let count = option(call, "count")?.unwrap_or(usize::MAX);
    let needs_ack = !call.args.iter().any(|arg| arg == b"noack");
    let (key, after) = streams(call.args).next().ok_or(ERR)?;
    let (entries, group) = db.group(key, name)?;
    let is_new = after == b">";
    let ids: Vec<Id> = if is_new {
        entries.range(next(group.last)..).map(|(id, _)| *id).take(count).collect()
    } else {
        let after = id(after, 0).ok_or(ERR)?;
        let owned = group.pending.range(next(after)..).filter(|(_, pending)| pending.consumer == *consumer);
        owned.map(|(id, _)| *id).take(count).collect()
    };

    group.consumers.insert(consumer.clone());
    let mut found = Vec::new();
    for id in ids {
        let Some(fields) = entries.get(&id) else {
            found.push(Reply::Array(vec![id_reply(id), Reply::Null]));
            continue;
        };
        found.push(entry(id, fields));
        let count = if is_new { 1 } else { group.pending.get(&id).map_or(0, |pending| pending.count) + 1 };
        if needs_ack || !is_new {
            group.pending.insert(id, Pending { consumer: consumer.clone(), at_ms: call.now_ms, count });
        }
        group.last = if is_new { id } else { group.last };
    }

    if is_new && found.is_empty() {
        return Ok(Reply::Null);
    }
    Ok(Reply::Array(vec![Reply::Array(vec![Reply::Bulk(key.clone()), Reply::Array(found)])]))
}

/// `XPENDING key group [[IDLE min-idle-time] start end count [consumer]]`.
fn pending(db: &mut Db, call: Call<'_>) -> Outcome {
    let (_, group) = db.group(&call.args[1], &call.args[2])?;
    if call.args.len() > 3 {
        let idle_ms = option(call, "idle")?;
        let at = if idle_ms.is_some() { 5 } else { 3 };
        let start = bound(&call.args[at], 0)?;
        let end = bound(&call.args[at + 1], u64::MAX)?;
        let to_reply = |(id, delivery): (&Id, &Pending)| {
            let idle = call.now_ms.saturating_sub(delivery.at_ms) as i64;
            let parts = [
                id_reply(*id),
                Reply::Bulk(delivery.consumer.clone()),
                Reply::Integer(idle),
                Reply::Integer(delivery.count),
            ];
            Reply::Array(parts.to_vec())
        };
        let in_range = group.pending.iter().filter(|(id, delivery)| {
            (start..=end).contains(id)
                && call.now_ms.saturating_sub(delivery.at_ms) >= idle_ms.unwrap_or(0) as u64
                && call.args.get(at + 3).is_none_or(|consumer| *consumer == delivery.consumer)
        });
        return Ok(Reply::Array(in_range.take(call.number(at + 2)? as usize).map(to_reply).collect()));
    }

    let (Some(first), Some(last)) = (group.pending.keys().next(), group.pending.keys().last()) else {
        return Ok(Reply::Array(vec![Reply::Integer(0), Reply::Null, Reply::Null, Reply::Null]));
    };
    let pending_count = |name: &Vec<u8>| group.pending.values().filter(|pending| pending.consumer == *name).count();
    let consumers = group.consumers.iter().filter(|name| pending_count(name) > 0);
    let consumers =
        consumers.map(|name| Reply::bulks([name.clone(), pending_count(name).to_string().into_bytes()])).collect();
    Ok(Reply::Array(vec![
        Reply::count(group.pending.len()),
        id_reply(*first),
        id_reply(*last),
        Reply::Array(consumers),
    ]))
}

/// Delivers a pending entry to a claiming consumer, if it has been pending for at least `idle_ms`. Removes it if the
/// stream has deleted it.
fn take(entries: &Entries, group: &mut Group, id: Id, idle_ms: u64, call: Call<'_>) -> Option<Reply> {
    let Some(fields) = entries.get(&id) else {
        group.pending.remove(&id);
        return None;
    };
    let deliveries = match group.pending.get(&id) {
        Some(old) if call.now_ms.saturating_sub(old.at_ms) >= idle_ms => old.count,
        None if call.find("force", 5).is_some() => 1,
        _ => return None,
    };

    let number = |name| call.option(name, 5).ok().flatten();
    let only_id = call.find("justid", 5).is_some();
    let at_ms = number("time").unwrap_or(call.now_ms as i64 - number("idle").unwrap_or(0)) as u64;
    let count = number("retrycount").unwrap_or(deliveries + i64::from(!only_id));
    group.pending.insert(id, Pending { consumer: call.args[3].clone(), at_ms: at_ms.min(call.now_ms), count });
    Some(if only_id { id_reply(id) } else { entry(id, fields) })
}

/// `XCLAIM key group consumer min-idle-time (id)+ [option]..`.
fn claim(db: &mut Db, call: Call<'_>) -> Outcome {
    let (entries, group) = db.group(&call.args[1], &call.args[2])?;
    let idle_ms = call.number(4)? as u64;
    group.consumers.insert(call.args[3].clone());
    if let Some(at) = call.find("lastid", 5) {
        group.last = group.last.max(bound(&call.args[at + 1], 0)?);
    }
    let ids = call.args[5..].iter().map_while(|one| id(one, 0));
    Ok(Reply::Array(ids.filter_map(|id| take(entries, group, id, idle_ms, call)).collect()))
}

/// `XAUTOCLAIM key group consumer min-idle-time start [option]..`: returns the next id, the claimed entries, and the
/// deleted ones.
fn autoclaim(db: &mut Db, call: Call<'_>) -> Outcome {
    let (entries, group) = db.group(&call.args[1], &call.args[2])?;
    let idle_ms = call.number(4)? as u64;
    let start = bound(&call.args[5], 0)?;
    let count = option(call, "count")?.unwrap_or(100);
    group.consumers.insert(call.args[3].clone());
    let mut found = Vec::new();
    let mut deleted = Vec::new();

    // Like Redis, scan at most ten pending entries per requested entry.
    let mut ids = group.pending.range(start..).map(|(id, _)| *id).collect::<Vec<_>>().into_iter();
    let mut attempts = count * 10;
    while found.len() + deleted.len() < count && attempts > 0 {
        attempts -= 1;
        let Some(id) = ids.next() else { break };
        match take(entries, group, id, idle_ms, call) {
            Some(entry) => found.push(entry),
            None if !group.pending.contains_key(&id) => deleted.push(id_reply(id)),
            None => {}
        }
    }
    Ok(Reply::Array(vec![id_reply(ids.next().unwrap_or_default()), Reply::Array(found), Reply::Array(deleted)]))
}
