//! The content of databases as plain data, and the first difference between two contents.
//!
//! A value is read from its `DUMP` payload, so a new type needs no code here. Copies may drop expired data at different moments. They are
//! therefore compared at a *horizon*: without the keys and fields that have expired by then.

use crate::check::redis::hash::Field;
use crate::check::redis::model::{Entry, Value};
use crate::check::redis::reply::Reply;
use crate::check::redis::sketch;
use crate::check::redis::stream::{Group, Pending};
use aidb::base::hash::hash64;
use aidb::command::db::{DatabaseSnapshot, find_command};
use aidb::command::{Ctx, Failure};
use aidb::persistence::rdb;
use aidb::persistence::value::{Kind, Piece};
use aidb::resp::{Encoder, Protocol};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// A database, and the name of a key in it.
pub(super) type DbKey = (usize, Vec<u8>);
/// All keys, also those that have expired and are not removed yet.
pub(crate) type Content = BTreeMap<DbKey, Rc<KeyValue>>;

/// Stands for the one library of functions that workloads load.
pub(super) const LIBRARY: DbKey = (usize::MAX, Vec::new());

/// The value of a key.
#[derive(Debug)]
pub(crate) struct KeyValue {
    pub(super) entry: Rc<Entry>,
    pub(super) payload: Vec<u8>,
    /// Whether `entry` has all that the commands of the model depend on.
    pub(super) is_modelled: bool,
    /// The pieces that `entry` lacks.
    rest: Vec<String>,
    /// The sum over the hashes of its parts that never expire, and the hashes of the others.
    lasting: u64,
    expiring: Vec<(u64, u64)>,
}

/// Receives the name of a part of a value, its bytes, and its expiry time.
type VisitPart<'v> = dyn FnMut(&[u8], &[u8], Option<u64>) + 'v;

impl KeyValue {
    fn new(entry: Entry, payload: Vec<u8>, rest: Vec<String>, is_modelled: bool) -> Rc<KeyValue> {
        let value = KeyValue { entry: Rc::new(entry), payload, is_modelled, rest, lasting: 0, expiring: Vec::new() };
        let mut lasting = 0_u64;
        let mut expiring = Vec::new();
        value.visit(&mut |name, bytes, expiry| match expiry {
            Some(at) => expiring.push((at, hash64(bytes, hash64(name, at)))),
            None => lasting = lasting.wrapping_add(hash64(bytes, hash64(name, 1))),
        });
        Rc::new(KeyValue { lasting, expiring, ..value })
    }

    /// Returns the command that scans a collection, and its members.
    pub(crate) fn scanned(&self) -> Option<(&'static str, BTreeSet<Vec<u8>>)> {
        match &self.entry.value {
            Value::Hash(hash) => Some(("HSCAN", hash.keys().cloned().collect())),
            Value::Set(set) => Some(("SSCAN", set.clone())),
            Value::Zset(zset) => Some(("ZSCAN", zset.keys().cloned().collect())),
            _ => None,
        }
    }

    pub(super) fn lasts(&self) -> bool {
        self.entry.expiry.is_none() && self.expiring.is_empty()
    }

    pub(super) fn library(code: &[u8]) -> Rc<KeyValue> {
        KeyValue::new(Entry { value: Value::String(code.to_vec()), expiry: None }, code.to_vec(), Vec::new(), false)
    }

    /// Reads a key. Returns the `known` value if the key still has it.
    pub(super) fn read(
        ctx: &mut Ctx<'_>,
        key: &[u8],
        known: Option<&Rc<KeyValue>>,
    ) -> Result<Option<Rc<KeyValue>>, Failure> {
        let Some(expiry) = ctx.header(key)?.map(|header| header.expiry) else { return Ok(None) };
        let request = [b"dump", key];
        let mut out = Encoder::new(Protocol::Resp2);
        find_command(&request).expect("a command").0(ctx, &request, &mut out)?;
        let Some(Reply::Bulk(payload)) = Reply::read(&mut out.bytes()) else { return Ok(None) };
        let known = known.filter(|known| known.payload == payload && known.entry.expiry == expiry);
        Ok(Some(known.cloned().unwrap_or_else(|| KeyValue::parse(payload, expiry))))
    }

    fn parse(payload: Vec<u8>, expiry: Option<u64>) -> Rc<KeyValue> {
        let (mut value, mut is_modelled) = match rdb::payload_kind(&payload) {
            Some(Kind::List) => (Value::List(Vec::new()), true),
            Some(Kind::Set) => (Value::Set(BTreeSet::new()), true),
            Some(Kind::Zset) => (Value::Zset(BTreeMap::new()), true),
            Some(Kind::Hash) => (Value::Hash(BTreeMap::new()), true),
            Some(Kind::Stream) => (Value::Stream(Default::default()), true),
            Some(kind) => (Value::String(Vec::new()), kind == Kind::String),
            // The value of a module is compared byte by byte.
            None => {
                return KeyValue::new(
                    Entry { value: Value::String(payload.clone()), expiry },
                    payload,
                    Vec::new(),
                    false,
                );
            }
        };

        let mut rest = Vec::new();
        let mut group = Vec::new();
        let mut consumer = Vec::new();
        let read = rdb::read_payload(&payload, &mut |piece| {
            match (&mut value, piece) {
                (Value::String(text), Piece::Text(bytes)) => text.extend(bytes),
                (Value::List(list), Piece::Item(item)) => list.push(item.to_vec()),
                (Value::Set(set), Piece::Item(member)) => _ = set.insert(member.to_vec()),
                (Value::Zset(zset), Piece::Scored(score, member)) => _ = zset.insert(member.to_vec(), score),
                (Value::Hash(hash), Piece::Field { name, value, expiry }) => {
                    hash.insert(name.to_vec(), Field { value: value.to_vec(), expiry });
                }
                (Value::Stream(stream), Piece::Entry(id, fields)) => {
                    stream.entries.insert((id.ms, id.seq), fields.iter().map(|field| field.to_vec()).collect());
                }
                (Value::Stream(stream), Piece::Stream(state)) => {
                    stream.last = (state.last.ms, state.last.seq);
                    rest.push(format!("{state:?}"));
                }
                (Value::Stream(stream), Piece::Group { name, last, read }) => {
                    group = name.to_vec();
                    consumer = Vec::new();
                    stream.groups.insert(name.to_vec(), Group { last: (last.ms, last.seq), ..Group::default() });
                    rest.push(format!("group {} at {last:?} has read {read:?}", name.escape_ascii()));
                }
                // Replicas do not learn of a consumer's last contact.
                (Value::Stream(stream), Piece::Consumer { name, .. }) => {
                    consumer = name.to_vec();
                    stream.groups.entry(group.clone()).or_default().consumers.insert(name.to_vec());
                }
                (Value::Stream(stream), Piece::Pending { id, delivered_ms, count }) => {
                    is_modelled &= !consumer.is_empty() && count < i64::MAX as u64;
                    let pending = Pending { consumer: consumer.clone(), at_ms: delivered_ms, count: count as i64 };
                    stream.groups.entry(group.clone()).or_default().pending.insert((id.ms, id.seq), pending);
                }
                (_, piece) => rest.push(format!("{piece:?}")),
            }
            Ok(())
        });
        read.expect("the payload of DUMP can be read");
        if let Value::String(text) = &value {
            let sketch = sketch::read(text);
            // Commands on strings may have damaged a sketch.
            is_modelled &= sketch.is_some() || !text.starts_with(b"HYLL");
            value = sketch.map_or(value, Value::Sketch);
        }
        KeyValue::new(Entry { value, expiry }, payload, rest, is_modelled)
    }

    fn visit(&self, visit: &mut VisitPart<'_>) {
        let mut part = |name: String, bytes: &[u8]| visit(name.as_bytes(), bytes, None);
        for (at, piece) in self.rest.iter().enumerate() {
            part(format!("piece {at}"), piece.as_bytes());
        }

        match &self.entry.value {
            Value::String(text) => visit(b"value", text, None),
            Value::Sketch(registers) => visit(b"registers", format!("{registers:?}").as_bytes(), None),
            Value::List(list) => {
                for (at, item) in list.iter().enumerate() {
                    part(at.to_string(), item);
                }
            }
            Value::Set(set) => {
                for member in set {
                    visit(member, b"a member", None);
                }
            }
            Value::Zset(zset) => {
                for (name, score) in zset {
                    visit(name, (score + 0.0).to_string().as_bytes(), None);
                }
            }
            Value::Hash(hash) => {
                for (name, field) in hash {
                    visit(name, &field.value, field.expiry);
                }
            }
            Value::Stream(stream) => {
                for (id, fields) in &stream.entries {
                    part(format!("{id:?}"), &fields.join(&b' '));
                }
                for (name, group) in &stream.groups {
                    let name = name.escape_ascii();
                    part(format!("consumers of {name}"), &Vec::from_iter(group.consumers.clone()).join(&b' '));
                    // No command makes a deleted entry pending, so a log that was rewritten as commands lacks those, as in Redis.
                    for (id, pending) in group.pending.iter().filter(|(id, _)| stream.entries.contains_key(id)) {
                        let text = format!(
                            "{} at {}, {} times",
                            pending.consumer.escape_ascii(),
                            pending.at_ms,
                            pending.count
                        );
                        part(format!("{id:?} in {name}"), text.as_bytes());
                    }
                }
            }
        }
    }

    pub(super) fn is_due(&self, now_ms: u64) -> bool {
        self.entry.expiry.is_some_and(|at| at <= now_ms)
    }
}

/// Hashes a key with its value at a horizon; 0 if nothing is left of it.
pub(super) fn hash(key: &DbKey, value: Option<&Rc<KeyValue>>, horizon_ms: u64) -> u64 {
    let Some(value) = value.filter(|value| !value.is_due(horizon_ms)) else { return 0 };
    let alive = value.expiring.iter().filter(|(at, _)| *at > horizon_ms);
    match alive.fold(value.lasting, |sum, (_, hash)| sum.wrapping_add(*hash)) {
        0 => 0,
        sum => hash64(&key.1, sum ^ value.entry.expiry.unwrap_or(0) ^ (key.0 as u64) << 56),
    }
}

/// Returns whether a change concerns watches and client caches. As in Redis, a stream's groups do not.
pub(super) fn is_modified(before: Option<&Rc<KeyValue>>, after: Option<&Rc<KeyValue>>) -> bool {
    let Some((before, after)) = before.zip(after) else { return before.is_some() != after.is_some() };
    match (&before.entry.value, &after.entry.value) {
        (Value::Stream(old), Value::Stream(new)) => {
            (before.entry.expiry, &old.entries) != (after.entry.expiry, &new.entries)
        }
        _ => before.entry != after.entry || before.rest != after.rest,
    }
}

/// Sets a key, or removes it. Returns its former value.
pub(super) fn put(content: &mut Content, key: &DbKey, value: Option<Rc<KeyValue>>) -> Option<Rc<KeyValue>> {
    match value {
        Some(value) => content.insert(key.clone(), value),
        None => content.remove(key),
    }
}

/// Reads a snapshot that was taken at time 0.
pub(crate) fn read_content(snapshot: &DatabaseSnapshot) -> Result<Content, Failure> {
    let mut content: Content = snapshot.libraries()?.iter().map(|code| (LIBRARY, KeyValue::library(code))).collect();
    for db in 0..snapshot.sizes().count() {
        snapshot.visit(db, &mut |ctx, key| {
            content.extend(KeyValue::read(ctx, key, None)?.map(|value| ((db, key.to_vec()), value)));
            Ok(())
        })?;
    }
    Ok(content)
}

/// Lists the keys that differ at a horizon.
pub(super) fn differing<'c>(found: &'c Content, expected: &'c Content, horizon_ms: u64) -> BTreeSet<&'c DbKey> {
    let differs = |key: &&DbKey| hash(key, found.get(*key), horizon_ms) != hash(key, expected.get(*key), horizon_ms);
    found.keys().chain(expected.keys()).filter(differs).collect()
}

/// Names a key, and the first of its fields that differs.
pub(super) fn difference(key: &DbKey, found: &Content, expected: &Content, horizon_ms: u64) -> String {
    let [found, expected] = [found, expected].map(|content| {
        let mut parts = BTreeMap::new();
        if let Some(value) = content.get(key).filter(|value| !value.is_due(horizon_ms)) {
            parts.extend(value.entry.expiry.map(|at| ("its expiry".to_owned(), at.to_string())));
            value.visit(&mut |name, bytes, expiry| {
                let text =
                    bytes.escape_ascii().to_string() + &expiry.map_or(String::new(), |at| format!(" until {at}"));
                parts.extend(
                    expiry.is_none_or(|at| at > horizon_ms).then(|| (format!("field {}", name.escape_ascii()), text)),
                );
            });
        }
        parts
    });

    let part = found
        .keys()
        .chain(expected.keys())
        .find(|part| found.get(*part) != expected.get(*part))
        .map_or("", |part| part);
    let [found, expected] = [&found, &expected].map(|parts| parts.get(part).map_or("absent", |text| text));
    let from = found.bytes().zip(expected.bytes()).take_while(|(one, other)| one == other).count().saturating_sub(40);
    let name = if *key == LIBRARY {
        "the library".to_owned()
    } else {
        format!("database {}, key {}", key.0, key.1.escape_ascii())
    };
    format!("{name}, {part:.60} is {:.100}, not {:.100}", &found[from..], &expected[from..])
}
