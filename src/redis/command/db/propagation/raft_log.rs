//! Keeps a cluster's replication stream in its Raft log, so that any leader can continue it for a replica.
//!
//! Every batch of a cluster that has a stream ends by storing the stream's position. Just before that, it puts an
//! *append record* under the same key. The position overwrites the record, so it is in every node's log but in no
//! node's data, and releases up to 0.4.0 replicate it without knowing it.
//!
//! | size | field |
//! |---|---|
//! | 1 | kind: 2 continues the stream, 3 begins a new one; a position starts with 1 |
//! | 8 | the start of the replication ID |
//! | varint | the number of stream bytes that end at the position; 0 in a leader's first record |
//! | ... | those bytes, as a [`delta`] against the values that the batch has put |
//!
//! A position without a record is a gap, which no replica can cross. An older leader writes only such positions.
//!
//! **Invariant:** [`LogSearch`] succeeds only if the replica's stream is a prefix of the current one, and the log has
//! every byte after it. **Checked by** `a_search_crosses_leaders_but_no_gap`.
//!
//! **Limits:** a batch of more than 100 MiB gets no record, because that could exceed the cluster's limit on writes.

use super::delta;
use crate::psync::position::CLUSTER_POSITION_KEY;
use crate::psync::{History, ReplicationId, StreamPosition};
use aidb_engine::base::coding::{Decoder, put_varint};
use aidb_engine::base::key::ValueKind;
use aidb_engine::lsm::WriteBatch;
use std::ops::Range;

const CONTINUES: u8 = 2;
const BEGINS: u8 = 3;
const BATCH_BYTES_MAX: usize = 100 << 20;

/// The start of a replication ID, which is random.
type IdPrefix = [u8; 8];

/// The key and value of each put in a Raft entry, in order.
type EntryPuts<'a> = [(&'a [u8], &'a [u8])];

fn prefix_of(id: ReplicationId) -> IdPrefix {
    *id.0.first_chunk().expect("an ID is longer than its prefix")
}

/// What a batch does to the stream.
#[derive(Clone, Copy)]
pub(crate) enum StreamChange<'a> {
    /// The batch appends these bytes.
    Append(&'a [u8]),
    /// The batch begins a stream that is unrelated to any earlier one.
    Begin,
}

/// Ends a batch of stream `id` with its append record and the position `at`.
pub(crate) fn put_position(writes: &mut WriteBatch, id: ReplicationId, change: StreamChange<'_>, at: StreamPosition) {
    let (kind, bytes) = match change {
        StreamChange::Append(bytes) => (CONTINUES, bytes),
        StreamChange::Begin => (BEGINS, &[][..]),
    };
    let mut record = Vec::with_capacity(256);
    record.push(kind);
    record.extend(prefix_of(id));
    put_varint(&mut record, bytes.len() as u64);
    let values = writes.iter().filter(|write| write.kind == ValueKind::Put).map(|write| write.value);
    delta::encode(&mut record, bytes, values);

    if writes.bytes() + record.len() <= BATCH_BYTES_MAX {
        writes.put(CLUSTER_POSITION_KEY, record);
    }
    writes.put(CLUSTER_POSITION_KEY, at.encode());
}

struct AppendRecord<'a> {
    begins_stream: bool,
    id: IdPrefix,
    offsets: Range<u64>,
    delta: &'a [u8],
    /// The number of puts before the record in its entry.
    sources: usize,
}

/// Returns an item for each position in an entry: its record, or `None` for a gap.
fn records<'a>(puts: &EntryPuts<'a>) -> impl Iterator<Item = Option<AppendRecord<'a>>> {
    let is_position = |at: &usize| {
        let (key, value) = puts[*at];
        key == CLUSTER_POSITION_KEY && !matches!(value.first(), Some(&(CONTINUES | BEGINS)))
    };
    (0..puts.len()).filter(is_position).map(|at| {
        let end = StreamPosition::decode(puts[at].1)?.offset;
        let sources = at.checked_sub(1).filter(|before| puts[*before].0 == CLUSTER_POSITION_KEY)?;
        let mut record = Decoder::new(puts[sources].1);
        let kind = record.u8().filter(|kind| [CONTINUES, BEGINS].contains(kind))?;
        let id = *record.take(size_of::<IdPrefix>())?.first_chunk()?;
        let offsets = end.checked_sub(record.varint()?)?..end;
        Some(AppendRecord { begins_stream: kind == BEGINS, id, offsets, delta: record.rest(), sources })
    })
}

/// Searches the log from its last applied entry backward, for the point at which a replica can resume.
pub struct LogSearch {
    current: IdPrefix,
    replica: IdPrefix,
    /// The replica's offset.
    offset: u64,
    /// Whether the replica's stream is known to be a prefix of the current one.
    is_prefix: bool,
    /// The offset from which the log is known to be contiguous, once the current stream has been found.
    reached: Option<u64>,
}

/// What a [`LogSearch`] concludes from an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SearchStep {
    /// The search needs the previous entry.
    Earlier,
    /// The replica can resume, and needs none of the positions in this entry before the one with this number.
    Found(usize),
    /// The replica needs a full resync.
    Failed,
}

/// The point in the log at which reading continues.
#[derive(Clone, Copy, Debug)]
pub struct LogCursor {
    /// The index of an entry.
    pub index: u64,
    /// The number of positions to skip in it.
    pub skipped: usize,
}

impl LogSearch {
    /// Starts a search for a replica at `offset` in stream `id`. `history` is that of the leader.
    pub fn new(history: &History, id: ReplicationId, offset: u64) -> LogSearch {
        LogSearch {
            current: prefix_of(history.id),
            replica: prefix_of(id),
            offset,
            is_prefix: history.includes(id, offset),
            reached: None,
        }
    }

    /// Examines the entry before the previous one.
    pub fn step_back(&mut self, puts: &EntryPuts<'_>) -> SearchStep {
        for (number, record) in Vec::from_iter(records(puts)).into_iter().enumerate().rev() {
            // Skip whatever another leader or stream has logged since the search began.
            if self.reached.is_none() && record.as_ref().is_none_or(|record| record.id != self.current) {
                continue;
            }
            let is_adjacent = |record: &AppendRecord<'_>| self.reached.is_none_or(|end| record.offsets.end == end);
            let Some(record) = record.filter(is_adjacent) else { return SearchStep::Failed };
            if record.offsets.end < self.offset {
                return SearchStep::Failed;
            }

            // A history lists only a few IDs, but the log has those of all leaders.
            self.is_prefix |= record.id == self.replica;
            self.reached = Some(record.offsets.start);
            if self.is_prefix && record.offsets.start <= self.offset {
                return SearchStep::Found(number);
            }
            if record.begins_stream {
                return SearchStep::Failed;
            }
        }
        SearchStep::Earlier
    }
}

/// Appends the `wanted` stream bytes that an entry has to `out`, and advances `wanted` past them. Ignores the first
/// `skipped` positions. Returns `None` if the log has a gap, or a malformed record.
pub fn read_stream(puts: &EntryPuts<'_>, skipped: usize, wanted: &mut Range<u64>, out: &mut Vec<u8>) -> Option<()> {
    let values: Vec<&[u8]> = puts.iter().map(|(_, value)| *value).collect();
    for record in records(puts).skip(skipped) {
        if wanted.is_empty() {
            break;
        }
        let record = record.filter(|record| (record.offsets.start..=record.offsets.end).contains(&wanted.start))?;

        let before = out.len();
        delta::decode(out, record.delta, &values[..record.sources])?;
        if (out.len() - before) as u64 != record.offsets.end - record.offsets.start {
            return None;
        }

        let end = wanted.end.min(record.offsets.end);
        out.truncate(before + (end - record.offsets.start) as usize);
        out.drain(before..before + (wanted.start - record.offsets.start) as usize);
        wanted.start = end;
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(leader: u8) -> ReplicationId {
        ReplicationId([leader; 20])
    }

    /// Returns what a replica at `offset` under leader `known` gets from `log`. In that, a digit is a leader that
    /// continues the stream, `!` begins a new one, a letter is a write, and `_` is a write without a record.
    fn resume(log: &str, known: u8, offset: u64) -> Option<String> {
        let mut writes = WriteBatch::new();
        let mut leader = 0;
        let mut end = 1;
        for step in log.bytes() {
            let letter = [step];
            let mut change = StreamChange::Append(&[]);
            match step {
                b'0'..=b'9' => leader = step - b'0',
                b'!' => (change, end) = (StreamChange::Begin, 1),
                _ => (change, end) = (StreamChange::Append(&letter), end + 1),
            }
            let position = StreamPosition { offset: end, database: 0 };
            writes.put("key", "value");
            match step {
                b'_' => writes.put(CLUSTER_POSITION_KEY, position.encode()),
                _ => put_position(&mut writes, id(leader), change, position),
            };
        }

        let puts = Vec::from_iter(writes.iter().map(|write| (write.key, write.value)));
        let SearchStep::Found(skipped) = LogSearch::new(&History::new(id(leader)), id(known), offset).step_back(&puts)
        else {
            return None;
        };
        let mut stream = Vec::new();
        read_stream(&puts, skipped, &mut (offset..end), &mut stream).unwrap();
        Some(String::from_utf8(stream).unwrap())
    }

    #[test]
    fn a_search_crosses_leaders_but_no_gap() {
        for (log, known, offset, expected) in [
            ("!ab1c2d", 0, 1, Some("abcd")),
            ("!ab1c2d", 0, 3, Some("cd")),
            ("!ab1c2d", 2, 2, Some("bcd")),
            ("!ab123", 0, 3, Some("")),
            // The replica is ahead of what its leader committed, ahead of everything, or from another cluster.
            ("!ab1c2d", 0, 4, None),
            ("!ab1c2d", 2, 6, None),
            ("!ab1c2d", 7, 2, None),
            ("!a_b1c", 0, 3, Some("bc")),
            ("!a_b1c", 0, 2, None),
            ("!ab1!cd", 0, 1, None),
            ("!ab1!cd", 1, 2, Some("d")),
        ] {
            assert_eq!(resume(log, known, offset).as_deref(), expected, "{log} from {offset} of {known}");
        }
    }

    #[test]
    fn golden_bytes() {
        let mut writes = WriteBatch::new();
        let position = StreamPosition { offset: 5, database: 0 };
        put_position(&mut writes, id(b'i'), StreamChange::Append(b"PING"), position);
        let values = Vec::from_iter(writes.iter().map(|write| write.value));
        assert_eq!(values, [&b"\x02iiiiiiii\x04\x04PING"[..], &position.encode()]);
    }
}
