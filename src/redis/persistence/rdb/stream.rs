//! The RDB encoding of streams: listpacks of about a hundred entries, then the stream metadata, then its consumer
//! groups.
//!
//! ```text
//! packs: count; each: its first id (a string of 16 bytes, big-endian), then a listpack
//!     entries, deleted, names, name ..., 0                           the names that most entries of the pack have
//!     flags (1 deleted, 2 the same names), id - first id: ms, seq,   an entry
//!         [names, (name, value) ... | value ...], items of this entry
//! entries, last id,
//! [first id, greatest deleted id, entries ever added]                not in files of Redis 5 and 6
//! groups: count; each: name, last id, [entries read]
//!     pending: count; each: id (16 bytes), delivered u64, times
//!     consumers: count; each: name, seen u64, [active u64], pending: count; each: id (16 bytes)
//!     [pending for no consumer: count; each: id (16 bytes)]          from type 27 on
//! [seconds, most ids, producers: count; each: name, count, each: request, id; two counters]    from type 26 on; skipped
//! ```
//!
//! Numbers use the length encoding unless noted otherwise. Each pending entry is stored twice, under its group and
//! under its consumer. The reader emits it once, with its consumer, so it buffers a group's pending entries in memory.
//!
//! The type that we write cannot represent unowned pending entries. They are assigned to a consumer with an empty name
//! and a delivery time of 0, so that any claim succeeds, and the reader converts them back to unowned entries.

use super::body::Give;
use super::format::{big_endian, put_id, put_len, types};
use super::input::Input;
use super::packed::{self, Form, Item, Items};
use super::write;
use crate::persistence::value::{Piece, StreamId, StreamState};
use aidb_engine::base::coding::put_u64;
use aidb_engine::base::{Result, logging};
use std::borrow::Cow;
use std::collections::BTreeMap;

const DELETED: i64 = 1;
const SAME_FIELDS: i64 = 2;

/// Reads a stream in the given `encoding`.
pub(super) fn read(input: &mut Input<'_>, encoding: u8, emit: &mut Give<'_>) -> Result<()> {
    let mut oldest = StreamId::default();
    let mut newest = StreamId::default();
    let mut entries = 0;
    for _ in 0..input.count()? {
        let offset = input.offset();
        let first = input.string()?;
        let first = parse_id(&first).ok_or_else(|| input.wrong(offset, "a stream ID must be 16 bytes long"))?;
        let pack = input.string()?;
        let mut pack = PackReader::new(&pack, first).ok_or_else(|| input.wrong(offset, CORRUPT_ENTRIES))?;
        while let Some((id, fields)) = pack.next().map_err(|()| input.wrong(offset, CORRUPT_ENTRIES))? {
            if id <= newest && entries > 0 {
                return Err(input.wrong(offset, "stream entries are out of order"));
            }
            if entries == 0 {
                oldest = id;
            }
            newest = id;
            entries += 1;
            let fields: Vec<&[u8]> = fields.iter().map(|field| &field[..]).collect();
            input.explain(offset, emit(Piece::Entry(id, &fields)))?;
        }
    }

    let offset = input.offset();
    let declared_len = input.len()?;
    let mut state = StreamState { last: id(input)?, added: declared_len, ..StreamState::default() };
    if encoding != types::STREAM_5 {
        id(input)?;
        state.max_deleted = id(input)?;
        state.added = input.len()?;
    }

    if declared_len != entries || state.last < newest {
        return Err(input.wrong(offset, "stream entry count mismatch"));
    }
    input.explain(offset, emit(Piece::Stream(state)))?;

    // Redis 5 and 6 do not store how many entries a group has read, but we can infer that if the group is at either end
    // of the stream.
    let infer_entries_read = |last: StreamId| match last {
        _ if entries == 0 || last < oldest => Some(0),
        _ if last == oldest => Some(1),
        _ => (last == state.last).then_some(entries),
    };
    for _ in 0..input.count()? {
        group(input, encoding, &infer_entries_read, emit)?;
    }
    if encoding >= types::STREAM_86 { skip_producers(input) } else { Ok(()) }
}

/// Skips the deduplication state that Redis keeps for idempotent producers.
fn skip_producers(input: &mut Input<'_>) -> Result<()> {
    let _seconds = input.len()?;
    let _ids_max = input.len()?;
    let producers = input.count()?;
    for _ in 0..producers {
        input.string()?;
        for _ in 0..input.count()? {
            input.string()?;
            id(input)?;
        }
    }

    if producers > 0 {
        logging::warn!(
            %producers,
            "ignoring a stream's idempotent producers: its entries are loaded, but clients cannot use IDMP"
        );
    }

    for _ in 0..2 {
        input.len()?;
    }
    Ok(())
}

const CORRUPT_ENTRIES: &str = "corrupt stream entries";

fn id(input: &mut Input<'_>) -> Result<StreamId> {
    Ok(StreamId { ms: input.len()?, seq: input.len()? })
}

fn parse_id(bytes: &[u8]) -> Option<StreamId> {
    let (ms, seq) = bytes.split_first_chunk::<8>()?;
    (seq.len() == 8).then(|| StreamId { ms: big_endian(ms), seq: big_endian(seq) })
}

fn group(
    input: &mut Input<'_>,
    encoding: u8,
    infer_entries_read: &dyn Fn(StreamId) -> Option<u64>,
    emit: &mut Give<'_>,
) -> Result<()> {
    const UNKNOWN: u64 = u64::MAX;
    let offset = input.offset();
    let name = input.string()?;
    let last = id(input)?;
    let read = match encoding {
        types::STREAM_5 => infer_entries_read(last),
        _ => Some(input.len()?).filter(|read| *read != UNKNOWN),
    };
    input.explain(offset, emit(Piece::Group { name: &name, last, read }))?;
    let mut pending = BTreeMap::new();

    for _ in 0..input.count()? {
        let offset = input.offset();
        let id = parse_id(&input.array::<16>()?).expect("16 bytes");
        let delivery = (input.u64()?, input.len()?);
        if pending.insert(id, delivery).is_some() {
            return Err(input.wrong(offset, "an entry is pending twice"));
        }
    }

    let mut consumers = Vec::new();
    let mut unowned = Vec::new();
    for _ in 0..input.count()? {
        let name = input.string()?;
        let seen_ms = input.u64()?;
        // Redis only stores a separate active time since 7.2.
        let active = if encoding >= types::STREAM_72 { input.u64()? } else { seen_ms };
        let mut owned = take_pending(input, &mut pending)?;
        if name.is_empty() {
            unowned.extend(owned.extract_if(.., |(_, (delivered_ms, _))| *delivered_ms == 0));
            // Skip the placeholder consumer that our writer adds for unowned entries.
            if seen_ms == 0 && owned.is_empty() && !unowned.is_empty() {
                continue;
            }
        }
        consumers.push((name, seen_ms, Some(active).filter(|time| *time != u64::MAX), owned));
    }

    if encoding >= types::STREAM_88 {
        unowned.extend(take_pending(input, &mut pending)?);
    }
    if !pending.is_empty() {
        return Err(input.wrong(offset, "a pending entry has no consumer"));
    }

    let piece = |&(id, (delivered_ms, count)): &Delivery| Piece::Pending { id, delivered_ms, count };
    for delivery in &unowned {
        input.explain(offset, emit(piece(delivery)))?;
    }
    for (name, seen_ms, active_ms, owned) in &consumers {
        input.explain(offset, emit(Piece::Consumer { name, seen_ms: *seen_ms, active_ms: *active_ms }))?;
        for delivery in owned {
            input.explain(offset, emit(piece(delivery)))?;
        }
    }
    Ok(())
}

/// A pending entry, with its last delivery time and delivery count.
type Delivery = (StreamId, (u64, u64));

/// Reads a list of IDs, and removes and returns the matching entries from the group's `pending` map.
fn take_pending(input: &mut Input<'_>, pending: &mut BTreeMap<StreamId, (u64, u64)>) -> Result<Vec<Delivery>> {
    let mut taken = Vec::new();
    for _ in 0..input.count()? {
        let offset = input.offset();
        let entry = pending.remove_entry(&parse_id(&input.array::<16>()?).expect("16 bytes"));
        taken.push(entry.ok_or_else(|| input.wrong(offset, "a consumer's pending entry is missing from its group"))?);
    }
    Ok(taken)
}

/// Decodes the stream entries in one listpack.
struct PackReader<'p> {
    items: Items<'p>,
    first: StreamId,
    names: Vec<Cow<'p, [u8]>>,
    /// Number of entries not read yet, including deleted ones.
    remaining: u64,
}

/// An entry ID, with alternating field names and values.
type Entry<'p> = (StreamId, Vec<Cow<'p, [u8]>>);

impl<'p> PackReader<'p> {
    fn new(bytes: &'p [u8], first: StreamId) -> Option<PackReader<'p>> {
        let mut pack = PackReader { items: Items::new(Form::Listpack, bytes)?, first, names: Vec::new(), remaining: 0 };
        let entries = pack.number()?;
        let deleted = pack.number()?;
        let names = pack.number()?;
        pack.remaining = u64::try_from(entries).ok()?.checked_add(u64::try_from(deleted).ok()?)?;
        for _ in 0..names {
            let name = pack.item()?.text();
            pack.names.push(name);
        }
        (pack.number()? == 0).then_some(pack)
    }

    fn item(&mut self) -> Option<Item<'p>> {
        self.items.next().ok()?
    }

    fn number(&mut self) -> Option<i64> {
        self.item()?.number()
    }

    /// Returns the next entry that is not deleted.
    fn next(&mut self) -> Result<Option<Entry<'p>>, ()> {
        while self.remaining > 0 {
            self.remaining -= 1;
            let (flags, entry) = self.entry().ok_or(())?;
            if flags & DELETED == 0 {
                return Ok(Some(entry));
            }
        }
        if self.items.next() == Ok(None) { Ok(None) } else { Err(()) }
    }

    fn entry(&mut self) -> Option<(i64, Entry<'p>)> {
        let flags = self.number()?;
        let ms = self.number()?;
        let seq = self.number()?;
        let id = StreamId { ms: self.first.ms.wrapping_add(ms as u64), seq: self.first.seq.wrapping_add(seq as u64) };
        let mut fields = Vec::new();
        if flags & SAME_FIELDS != 0 {
            for at in 0..self.names.len() {
                let value = self.item()?.text();
                fields.extend([self.names[at].clone(), value]);
            }
        } else {
            for _ in 0..self.number()?.checked_mul(2)? {
                fields.push(self.item()?.text());
            }
        }
        self.number()?;
        Some((flags, (id, fields)))
    }
}

// --- writing ---------------------------------------------------------------------------------------------------------

/// Maximum number of entries per listpack.
const PACK_ENTRIES: u64 = 100;

/// Returns the number of packs for `entries` entries.
pub(super) fn packs(entries: u64) -> u64 {
    entries.div_ceil(PACK_ENTRIES)
}

/// Encodes a stream from its pieces (entries, groups, consumers and so on). Pending entries are buffered, because the
/// format lists them before the consumers.
#[derive(Debug, Default)]
pub(super) struct Packer {
    /// The first entry ID in the listpack being built.
    first: StreamId,
    items: Vec<u8>,
    item_count: usize,
    packed: u64,
    entries: u64,
    oldest: StreamId,
    state: Option<StreamState>,
    groups: Vec<Group>,
}

#[derive(Debug)]
struct Group {
    name: Vec<u8>,
    last: StreamId,
    read: Option<u64>,
    pending: BTreeMap<StreamId, (u64, u64)>,
    consumers: Vec<(Vec<u8>, u64, Vec<StreamId>)>,
}

impl Packer {
    pub(super) fn put(&mut self, out: &mut Vec<u8>, piece: Piece<'_>) {
        match piece {
            Piece::Entry(id, fields) => self.entry(out, id, fields),
            Piece::Stream(state) => self.state = Some(state),
            Piece::Group { name, last, read } => {
                let name = name.to_vec();
                let pending = BTreeMap::new();
                self.groups.push(Group { name, last, read, pending, consumers: Vec::new() });
            }
            Piece::Consumer { name, seen_ms, .. } => {
                let Some(group) = self.groups.last_mut() else { return };
                // If unowned entries already created a placeholder with the empty name, merge it into this consumer.
                let has_placeholder =
                    name.is_empty() && group.consumers.first().is_some_and(|first| first.0.is_empty());
                let pending = if has_placeholder { group.consumers.remove(0).2 } else { Vec::new() };
                group.consumers.push((name.to_vec(), seen_ms, pending));
            }
            Piece::Pending { id, delivered_ms, count } => {
                let Some(group) = self.groups.last_mut() else { return };
                match group.consumers.last_mut() {
                    Some((_, _, pending)) => pending.push(id),
                    None => group.consumers.push((Vec::new(), 0, vec![id])),
                }
                group.pending.insert(id, (delivered_ms, count));
            }
            other => unreachable!("{other:?} is not part of a stream"),
        }
    }

    fn entry(&mut self, out: &mut Vec<u8>, id: StreamId, fields: &[&[u8]]) {
        if self.packed == 0 {
            self.first = id;
        }
        if self.entries == 0 {
            self.oldest = id;
        }

        let numbers = [0, id.ms.wrapping_sub(self.first.ms) as i64, id.seq.wrapping_sub(self.first.seq) as i64];
        let items = numbers.len() + 1 + fields.len();
        for number in &numbers {
            packed::put_number(&mut self.items, *number);
        }

        packed::put_number(&mut self.items, fields.len() as i64 / 2);
        for field in fields {
            packed::put_text(&mut self.items, field);
        }

        packed::put_number(&mut self.items, items as i64);
        self.item_count += items + 1;
        self.packed += 1;
        self.entries += 1;
        if self.packed == PACK_ENTRIES {
            self.end_pack(out);
        }
    }

    fn end_pack(&mut self, out: &mut Vec<u8>) {
        if self.packed == 0 {
            return;
        }
        let mut id = Vec::with_capacity(16);
        put_id(&mut id, self.first.ms, self.first.seq);
        put_len(out, id.len() as u64);
        out.extend_from_slice(&id);

        // Every entry is written with its own field names, so the header lists no shared ones.
        let mut header = Vec::new();
        for number in &[self.packed as i64, 0, 0, 0] {
            packed::put_number(&mut header, *number);
        }

        packed::put_listpack(out, self.item_count + 4, &[&header, &self.items]);
        self.items.clear();
        self.item_count = 0;
        self.packed = 0;
    }

    /// Writes the metadata and consumer groups. Returns true if the stream was complete and had `len` entries.
    pub(super) fn end(mut self, out: &mut Vec<u8>, len: u64) -> bool {
        self.end_pack(out);
        let Some(state) = self.state else { return false };
        put_len(out, self.entries);
        for id in [state.last, self.oldest, state.max_deleted] {
            put_len(out, id.ms);
            put_len(out, id.seq);
        }

        put_len(out, state.added);
        put_len(out, self.groups.len() as u64);
        for group in &self.groups {
            write::put_string(out, &group.name);
            put_len(out, group.last.ms);
            put_len(out, group.last.seq);
            put_len(out, group.read.unwrap_or(u64::MAX));
            put_len(out, group.pending.len() as u64);
            for (id, (delivered_ms, count)) in &group.pending {
                put_id(out, id.ms, id.seq);
                put_u64(out, *delivered_ms);
                put_len(out, *count);
            }

            put_len(out, group.consumers.len() as u64);
            for (name, seen_ms, pending) in &group.consumers {
                write::put_string(out, name);
                put_u64(out, *seen_ms);
                put_len(out, pending.len() as u64);
                for id in pending {
                    put_id(out, id.ms, id.seq);
                }
            }
        }
        self.entries == len
    }
}
