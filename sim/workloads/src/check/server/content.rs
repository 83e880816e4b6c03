//! Database contents as plain data, and a comparison that reports the first difference.
//!
//! Values are read from their `DUMP` payloads, so new types need no code here. Because replicas may drop expired data
//! at different times, contents are compared at a *horizon*, ignoring keys and fields that have expired by then.

use crate::check::redis::hash::Field;
use crate::check::redis::model::{Entry, Value};
use crate::check::redis::sketch;
use crate::check::redis::stream::{Group, Pending, Stream};
use aidb_engine::base::hash::hash64;
use aidb_redis::command::db::DatabaseSnapshot;
use aidb_redis::command::{Ctx, Failure, dump};
use aidb_redis::persistence::rdb;
use aidb_redis::persistence::value::{Kind, Piece};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// A database index and a key name.
pub(super) type DbKey = (usize, Vec<u8>);
/// All keys, including expired ones that have not been removed yet.
pub(crate) type Content = BTreeMap<DbKey, Rc<KeyValue>>;

/// Pseudo-key for the single function library that workloads load.
pub(super) const LIBRARY: DbKey = (usize::MAX, Vec::new());

/// Bytes of context shown before the first difference between two values.
const CONTEXT_BYTES: usize = 40;

/// A key's value, both parsed and as a `DUMP` payload.
#[derive(Debug)]
pub(crate) struct KeyValue {
    pub(super) entry: Rc<Entry>,
    pub(super) payload: Vec<u8>,
    /// Whether `entry` holds everything that the model needs to run commands on this value.
    pub(super) is_modelled: bool,
    /// The parts of the value that `entry` does not represent.
    extra_parts: Vec<String>,
    /// The sum of the hashes of all parts without a TTL.
    persistent_hash: u64,
    /// The expiry time and hash of each part with a TTL.
    expiring_hashes: Vec<(u64, u64)>,
}

/// A callback that receives each part's name, bytes and expiry time.
type VisitPart<'v> = dyn FnMut(&[u8], &[u8], Option<u64>) + 'v;

impl KeyValue {
    fn new(entry: Entry, payload: Vec<u8>, extra_parts: Vec<String>, is_modelled: bool) -> Rc<KeyValue> {
        let value = KeyValue {
            entry: Rc::new(entry),
            payload,
            is_modelled,
            extra_parts,
            persistent_hash: 0,
            expiring_hashes: Vec::new(),
        };

        let mut persistent_hash = 0_u64;
        let mut expiring_hashes = Vec::new();
        value.visit(&mut |name, bytes, expiry| match expiry {
            Some(at_ms) => expiring_hashes.push((at_ms, hash64(bytes, hash64(name, at_ms)))),
            None => persistent_hash = persistent_hash.wrapping_add(hash64(bytes, hash64(name, 1))),
        });
        Rc::new(KeyValue { persistent_hash, expiring_hashes, ..value })
    }

    /// Returns the uncompressed size, including the per-part storage overhead and the indexes by score and expiry time.
    pub(super) fn bytes(&self) -> u64 {
        const PART_OVERHEAD_BYTES: usize = 128;
        let mut total = 0;
        let is_sorted_set = matches!(self.entry.value, Value::Zset(_));
        self.visit(&mut |name, bytes, expiry| {
            let index_bytes = if is_sorted_set || expiry.is_some() { name.len() } else { 0 };
            total += name.len() + bytes.len() + index_bytes + PART_OVERHEAD_BYTES;
        });
        total.max(self.payload.len()) as u64
    }

    /// Creates a value that the model cannot interpret and that is compared byte by byte.
    pub(super) fn opaque(payload: Vec<u8>, expiry: Option<u64>) -> Rc<KeyValue> {
        let entry = Entry { value: Value::String(payload.clone()), expiry };
        KeyValue::new(entry, payload, Vec::new(), false)
    }

    /// If the value is a scannable collection, returns its scan command and its members.
    pub(crate) fn scanned(&self) -> Option<(&'static str, BTreeSet<Vec<u8>>)> {
        match &self.entry.value {
            Value::Hash(hash) => Some(("HSCAN", hash.keys().cloned().collect())),
            Value::Set(set) => Some(("SSCAN", set.clone())),
            Value::Zset(zset) => Some(("ZSCAN", zset.keys().cloned().collect())),
            _ => None,
        }
    }

    /// Returns whether neither the key nor any of its fields expires.
    pub(super) fn lasts(&self) -> bool {
        self.entry.expiry.is_none() && self.expiring_hashes.is_empty()
    }

    /// Returns the first time after `ms` at which the key or one of its fields expires.
    pub(super) fn next_expiry_after(&self, ms: u64) -> Option<u64> {
        let times = self.expiring_hashes.iter().map(|(at_ms, _)| *at_ms).chain(self.entry.expiry);
        times.filter(|at_ms| *at_ms > ms).min()
    }

    /// Returns whether the key has this payload and this expiry time.
    pub(super) fn is_dumped_as(&self, payload: &[u8], expiry: Option<u64>) -> bool {
        self.payload == payload && self.entry.expiry == expiry
    }

    pub(super) fn library(code: &[u8]) -> Rc<KeyValue> {
        KeyValue::opaque(code.to_vec(), None)
    }

    /// Reads a key, reusing the `cached` value if the key is unchanged.
    pub(super) fn read(
        ctx: &mut Ctx<'_>,
        key: &[u8],
        cached: Option<&Rc<KeyValue>>,
    ) -> Result<Option<Rc<KeyValue>>, Failure> {
        let Some(expiry) = ctx.header(key)?.map(|header| header.expiry) else { return Ok(None) };
        let Some(payload) = dump::payload_of(ctx, key, false)? else { return Ok(None) };

        match cached {
            Some(cached) if cached.is_dumped_as(&payload, expiry) => Ok(Some(cached.clone())),
            _ => Ok(Some(KeyValue::parse(payload, expiry))),
        }
    }

    fn parse(payload: Vec<u8>, expiry: Option<u64>) -> Rc<KeyValue> {
        // Module values have no `Kind`.
        let Some(kind) = rdb::payload_kind(&payload) else { return KeyValue::opaque(payload, expiry) };

        let mut builder = ValueBuilder::new(kind);
        let read = rdb::read_payload(&payload, &mut |piece| {
            builder.add(piece);
            Ok(())
        });
        read.expect("DUMP returns a valid payload");
        builder.recognize_sketch();

        let entry = Entry { value: builder.value, expiry };
        KeyValue::new(entry, payload, builder.extra_parts, builder.is_modelled)
    }

    /// Calls `visit` with each part of the value.
    fn visit(&self, visit: &mut VisitPart<'_>) {
        for (at, piece) in self.extra_parts.iter().enumerate() {
            visit(format!("piece {at}").as_bytes(), piece.as_bytes(), None);
        }

        match &self.entry.value {
            Value::String(text) => visit(b"value", text, None),
            Value::Sketch(registers) => visit(b"registers", format!("{registers:?}").as_bytes(), None),
            Value::List(list) => {
                for (at, item) in list.iter().enumerate() {
                    visit(at.to_string().as_bytes(), item, None);
                }
            }
            Value::Set(set) => {
                for member in set {
                    visit(member, b"a member", None);
                }
            }
            Value::Zset(zset) => {
                for (name, score) in zset {
                    // The addition turns -0 into 0.
                    visit(name, (score + 0.0).to_string().as_bytes(), None);
                }
            }
            Value::Hash(hash) => {
                for (name, field) in hash {
                    visit(name, &field.value, field.expiry);
                }
            }
            Value::Stream(stream) => visit_stream(stream, visit),
        }
    }

    pub(super) fn is_due(&self, now_ms: u64) -> bool {
        self.entry.expiry.is_some_and(|at| at <= now_ms)
    }
}

fn visit_stream(stream: &Stream, visit: &mut VisitPart<'_>) {
    for (id, fields) in &stream.entries {
        visit(format!("{id:?}").as_bytes(), &fields.join(&b' '), None);
    }

    for (name, group) in &stream.groups {
        let name = name.escape_ascii();
        let consumers = Vec::from_iter(group.consumers.clone()).join(&b' ');
        visit(format!("consumers of {name}").as_bytes(), &consumers, None);

        for (id, Pending { consumer, at_ms, count }) in &group.pending {
            // No command can recreate a PEL entry for a deleted message, so an AOF rewritten as commands omits such
            // entries, as it does in Redis.
            if !stream.entries.contains_key(id) {
                continue;
            }
            let delivery = format!("{} at {at_ms}, {count} times", consumer.escape_ascii());
            visit(format!("{id:?} in {name}").as_bytes(), delivery.as_bytes(), None);
        }
    }
}

/// Builds a model value from the parts of a `DUMP` payload.
struct ValueBuilder {
    value: Value,
    /// See [`KeyValue::is_modelled`].
    is_modelled: bool,
    extra_parts: Vec<String>,
    /// The stream group and consumer that the following parts belong to.
    group: Vec<u8>,
    consumer: Vec<u8>,
}

impl ValueBuilder {
    fn new(kind: Kind) -> ValueBuilder {
        let (value, is_modelled) = match kind {
            Kind::List => (Value::List(Vec::new()), true),
            Kind::Set => (Value::Set(BTreeSet::new()), true),
            Kind::Zset => (Value::Zset(BTreeMap::new()), true),
            Kind::Hash => (Value::Hash(BTreeMap::new()), true),
            Kind::Stream => (Value::Stream(Stream::default()), true),
            kind => (Value::String(Vec::new()), kind == Kind::String),
        };
        ValueBuilder { value, is_modelled, extra_parts: Vec::new(), group: Vec::new(), consumer: Vec::new() }
    }

    fn add(&mut self, piece: Piece<'_>) {
        match (&mut self.value, piece) {
            (Value::String(text), Piece::Text(bytes)) => text.extend(bytes),
            (Value::List(list), Piece::Item(item)) => list.push(item.to_vec()),
            (Value::Set(set), Piece::Item(member)) => {
                set.insert(member.to_vec());
            }
            (Value::Zset(zset), Piece::Scored(score, member)) => {
                zset.insert(member.to_vec(), score);
            }
            (Value::Hash(hash), Piece::Field { name, value, expiry }) => {
                hash.insert(name.to_vec(), Field { value: value.to_vec(), expiry });
            }
            (Value::Stream(stream), Piece::Entry(id, fields)) => {
                stream.entries.insert((id.ms, id.seq), fields.iter().map(|field| field.to_vec()).collect());
            }
            (Value::Stream(stream), Piece::Stream(state)) => {
                stream.last = (state.last.ms, state.last.seq);
                self.extra_parts.push(format!("{state:?}"));
            }
            (Value::Stream(stream), Piece::Group { name, last, read }) => {
                self.group = name.to_vec();
                self.consumer = Vec::new();
                stream.groups.insert(name.to_vec(), Group { last: (last.ms, last.seq), ..Group::default() });
                self.extra_parts.push(format!("group {} at {last:?} has read {read:?}", name.escape_ascii()));
            }
            // A consumer's last-seen time is not replicated, so ignore it.
            (Value::Stream(stream), Piece::Consumer { name, .. }) => {
                self.consumer = name.to_vec();
                let group = stream.groups.entry(self.group.clone()).or_default();
                group.consumers.insert(name.to_vec());
            }
            (Value::Stream(stream), Piece::Pending { id, delivered_ms, count }) => {
                let pending = Pending { consumer: self.consumer.clone(), at_ms: delivered_ms, count: count as i64 };
                let group = stream.groups.entry(self.group.clone()).or_default();
                group.pending.insert((id.ms, id.seq), pending);
            }
            (_, piece) => self.extra_parts.push(format!("{piece:?}")),
        }
    }

    /// If the value is a HyperLogLog string, decodes it into registers.
    fn recognize_sketch(&mut self) {
        let Value::String(text) = &self.value else { return };
        if let Some(sketch) = sketch::read(text) {
            self.value = Value::Sketch(sketch);
        } else if text.starts_with(b"HYLL") {
            // String commands have corrupted a sketch.
            self.is_modelled = false;
        }
    }
}

/// Hashes a key and its value as of `horizon_ms`. Returns 0 if the key is missing or fully expired.
pub(super) fn hash((db, name): &DbKey, value: Option<&Rc<KeyValue>>, horizon_ms: u64) -> u64 {
    let Some(value) = value else { return 0 };
    if value.is_due(horizon_ms) {
        return 0;
    }

    let mut parts = value.persistent_hash;
    for (expiry_ms, part) in &value.expiring_hashes {
        if *expiry_ms > horizon_ms {
            parts = parts.wrapping_add(*part);
        }
    }
    if parts == 0 {
        // All its fields have expired.
        return 0;
    }

    let expiry_ms = value.entry.expiry.unwrap_or(0);
    hash64(name, parts ^ expiry_ms ^ ((*db as u64) << 56))
}

/// Hashes the database contents at an expiry horizon. Key hashes are XORed, so that changes can be applied and undone
/// incrementally.
pub(super) fn hash_content(content: &Content, horizon_ms: u64) -> u64 {
    content.iter().fold(0, |all, (key, value)| all ^ hash(key, Some(value), horizon_ms))
}

/// Returns whether a change invalidates watches and client caches. As in Redis, consumer group changes do not.
pub(super) fn is_modified(before: Option<&Rc<KeyValue>>, after: Option<&Rc<KeyValue>>) -> bool {
    let Some((before, after)) = before.zip(after) else { return before.is_some() != after.is_some() };
    match (&before.entry.value, &after.entry.value) {
        (Value::Stream(old), Value::Stream(new)) => {
            before.entry.expiry != after.entry.expiry || old.entries != new.entries
        }
        _ => before.entry != after.entry || before.extra_parts != after.extra_parts,
    }
}

/// Sets or removes a key, and returns its previous value.
pub(super) fn put(content: &mut Content, key: &DbKey, value: Option<Rc<KeyValue>>) -> Option<Rc<KeyValue>> {
    match value {
        Some(value) => content.insert(key.clone(), value),
        None => content.remove(key),
    }
}

/// Reads a snapshot that was taken at time 0.
pub(crate) fn read_content(snapshot: &DatabaseSnapshot) -> Result<Content, Failure> {
    let mut content = Content::new();
    for code in &snapshot.libraries()? {
        content.insert(LIBRARY, KeyValue::library(code));
    }

    for db in 0..snapshot.sizes().count() {
        snapshot.visit(db, &mut |ctx, key| {
            if let Some(value) = KeyValue::read(ctx, key, None)? {
                content.insert((db, key.to_vec()), value);
            }
            Ok(())
        })?;
    }
    Ok(content)
}

/// Returns the keys whose values differ as of `horizon_ms`.
pub(super) fn differing<'c>(found: &'c Content, expected: &'c Content, horizon_ms: u64) -> BTreeSet<&'c DbKey> {
    let differs = |key: &&DbKey| hash(key, found.get(*key), horizon_ms) != hash(key, expected.get(*key), horizon_ms);
    found.keys().chain(expected.keys()).filter(differs).collect()
}

/// Describes the first field of `key` that differs.
pub(super) fn difference(key: &DbKey, found: &Content, expected: &Content, horizon_ms: u64) -> String {
    let found = describe_parts(found.get(key), horizon_ms);
    let expected = describe_parts(expected.get(key), horizon_ms);
    let differs = |part: &&String| found.get(*part) != expected.get(*part);
    let part = found.keys().chain(expected.keys()).find(differs).map_or("", String::as_str);

    let found = found.get(part).map_or("absent", String::as_str);
    let expected = expected.get(part).map_or("absent", String::as_str);
    let common_prefix_len = found.bytes().zip(expected.bytes()).take_while(|(one, other)| one == other).count();
    let from = common_prefix_len.saturating_sub(CONTEXT_BYTES);

    let name = if *key == LIBRARY {
        "the library".to_owned()
    } else {
        format!("database {}, key {}", key.0, key.1.escape_ascii())
    };
    format!("{name}, {part:.60} is {:.100}, not {:.100}", &found[from..], &expected[from..])
}

/// Formats each part of `value` that is still live at `horizon_ms`, keyed by part name.
fn describe_parts(value: Option<&Rc<KeyValue>>, horizon_ms: u64) -> BTreeMap<String, String> {
    let mut parts = BTreeMap::new();
    let Some(value) = value.filter(|value| !value.is_due(horizon_ms)) else { return parts };
    if let Some(at_ms) = value.entry.expiry {
        parts.insert("its expiry".to_owned(), at_ms.to_string());
    }

    value.visit(&mut |name, bytes, expiry| {
        let text = match expiry {
            None => bytes.escape_ascii().to_string(),
            Some(at_ms) if at_ms > horizon_ms => format!("{} until {at_ms}", bytes.escape_ascii()),
            Some(_) => return,
        };
        parts.insert(format!("field {}", name.escape_ascii()), text);
    });
    parts
}
