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
/// The defaults for `stream-node-max-entries` and `stream-node-max-bytes`.
const NODE_ENTRIES: usize = 100;
const NODE_BYTES: usize = 4096;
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
    /// The consumer that received it, or an empty name after `XNACK`.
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
        "xnack" => give_back(db, call),
        "xpending" => pending(db, call),
        "xdelex" => delete_with_policy(db, None, call),
        "xackdel" => delete_with_policy(db, Some(&args[2]), call),
        "xsetid" => set_last_id(db, call),
        "xclaim" => claim(db, call),
        "xautoclaim" => autoclaim(db, call),
        _ => return None,
    })
}

/// `XADD key [NOMKSTREAM] [KEEPREF|DELREF|ACKED] [MAXLEN|MINID [~] threshold [LIMIT count]] *|id (field value)+`.
fn add(db: &mut Db, call: Call<'_>) -> Outcome {
    let key = &call.args[1];
    let args = call.args;
    let mut at = 2 + usize::from(call.word(2) == "nomkstream");
    at += usize::from(["keepref", "delref", "acked"].contains(&call.word(at).as_str()));
    at += if ["maxlen", "minid"].contains(&call.word(at).as_str()) { 2 } else { 0 };
    at += usize::from(call.word(at - 1) == "~");
    at += if call.word(at) == "limit" { 2 } else { 0 };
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
    let is_approximate = call.find("~", 2).is_some();
    let threshold = |name| call.find(name, 2).map(|at| at + 1 + usize::from(is_approximate));
    let len_max = threshold("maxlen").map_or(Ok(i64::MAX), |at| call.number(at))? as usize;
    let id_min = threshold("minid").map_or(Ok((0, 0)), |at| bound(&call.args[at], 0))?;

    let mut limit = option(call, "limit")?.unwrap_or(usize::MAX);
    if is_approximate && call.find("delref", 2).or(call.find("acked", 2)).is_none() {
        limit = limit.min(before.saturating_sub(len_max).max(stream.entries.range(..id_min).count()));
        // Only whole nodes are removed, and the last one may be short.
        if limit < before {
            limit -= limit % NODE_ENTRIES;
        }
    }

    for id in Vec::from_iter(stream.entries.keys().copied()) {
        let is_due = stream.entries.len() > len_max || id < id_min;
        if is_due && before - stream.entries.len() < limit && release(stream, id, call) {
            stream.entries.remove(&id);
        }
    }
    Ok(before - stream.entries.len())
}

/// Returns whether the result of a trim with `~` may depend on the encoded size of the stream's nodes, which the model
/// does not know.
pub(crate) fn depends_on_node_bytes(db: &Db, args: &[Vec<u8>]) -> bool {
    let Some(Value::Stream(stream)) = args.get(1).and_then(|key| db.keys.get(key)).map(|entry| &entry.value) else {
        return false;
    };
    let bytes_max = |fields: &[Vec<u8>]| 24 + fields.iter().map(|field| field.len() + 4).sum::<usize>();
    let first_node = stream.entries.values().take(NODE_ENTRIES).map(|fields| bytes_max(fields));
    args.iter().any(|arg| arg == b"~") && first_node.sum::<usize>() + bytes_max(args) >= NODE_BYTES
}

/// `XNACK key group SILENT|FAIL|FATAL IDS count (id)+ [RETRYCOUNT count] [FORCE]`.
fn give_back(db: &mut Db, call: Call<'_>) -> Outcome {
    let (entries, group) = db.group(&call.args[1], &call.args[2])?;
    let (ids, options_at) = call.counted_keys(5)?;
    let mut released = 0;
    for text in ids {
        let id = bound(text, 0)?;
        let deliveries = match group.pending.get(&id) {
            Some(pending) => pending.count,
            None if call.find("force", options_at).is_some() && entries.contains_key(&id) => 0,
            None => continue,
        };
        let count = call.option("retrycount", options_at)?.unwrap_or(match call.word(3).as_str() {
            "silent" => (deliveries - 1).max(0),
            "fail" => deliveries,
            _ => i64::MAX,
        });
        group.pending.insert(id, Pending { consumer: Vec::new(), at_ms: 0, count });
        released += 1;
    }
    Ok(Reply::count(released))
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

/// `XREADGROUP GROUP group consumer [option].. STREAMS (key)+ (>|id)+`.
fn read_group(db: &mut Db, call: Call<'_>) -> Outcome {
    for (key, _) in streams(call.args) {
        db.group(key, &call.args[2])?;
    }

    let count = option(call, "count")?.unwrap_or(usize::MAX);
    let mut replies = Vec::new();
    for (key, after) in streams(call.args) {
        let (entries, group) = db.group(key, &call.args[2])?;
        group.consumers.insert(call.args[3].clone());
        let found = match id(after, 0) {
            Some(after) => read_own(entries, group, after, count, call),
            None => read_new(entries, group, count, call)?,
        };
        if after != b">" || !found.is_empty() {
            replies.push(Reply::Array(vec![Reply::Bulk(key.clone()), Reply::Array(found)]));
        }
    }
    Ok(if replies.is_empty() { Reply::Null } else { Reply::Array(replies) })
}

/// Returns the PEL entry for a delivery to the calling consumer.
fn delivery_after(deliveries: i64, call: Call<'_>) -> Pending {
    Pending { consumer: call.args[3].clone(), at_ms: call.now_ms, count: deliveries.saturating_add(1) }
}

/// Delivers the consumer's own pending entries again.
fn read_own(entries: &Entries, group: &mut Group, after: Id, count: usize, call: Call<'_>) -> Vec<Reply> {
    let owned = group.pending.range_mut(next(after)..).filter(|(_, pending)| pending.consumer == call.args[3]);
    let mut found = Vec::new();
    for (id, pending) in owned.take(count) {
        if entries.contains_key(id) {
            *pending = delivery_after(pending.count, call);
        }
        found.push(Reply::Array(vec![id_reply(*id), entries.get(id).map_or(Reply::Null, Reply::bulks)]));
    }
    found
}

/// Delivers new entries. With `CLAIM`, idle entries come first, and each has its idle time and delivery count.
fn read_new(entries: &Entries, group: &mut Group, count: usize, call: Call<'_>) -> Result<Vec<Reply>, Code> {
    let idle_ms_min = option(call, "claim")?;
    let reply = |id: Id, idle_ms: u64, deliveries: i64| {
        let history = idle_ms_min.map(|_| [idle_ms as i64, deliveries].map(Reply::Integer));
        Reply::Array(
            [id_reply(id), Reply::bulks(&entries[&id])].into_iter().chain(history.into_iter().flatten()).collect(),
        )
    };

    let mut found = Vec::new();
    let mut oldest_first = Vec::from_iter(group.pending.iter_mut().filter(|(id, _)| entries.contains_key(id)));
    oldest_first.sort_by_key(|(_, pending)| pending.at_ms);
    for (id, pending) in oldest_first.into_iter().take(count) {
        let idle_ms = call.now_ms.saturating_sub(pending.at_ms);
        if idle_ms_min.is_some_and(|min| idle_ms >= min as u64) {
            found.push(reply(*id, idle_ms, pending.count));
            *pending = delivery_after(pending.count, call);
        }
    }

    for (id, _) in entries.range(next(group.last)..).take(count - found.len()) {
        found.push(reply(*id, 0, 0));
        group.last = *id;
        if call.find("noack", 4).is_none() {
            group.pending.insert(*id, delivery_after(0, call));
        }
    }
    Ok(found)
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
            let idle =
                if delivery.consumer.is_empty() { -1 } else { call.now_ms.saturating_sub(delivery.at_ms) as i64 };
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
    let count = number("retrycount").unwrap_or(deliveries.saturating_add(i64::from(!only_id)));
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
