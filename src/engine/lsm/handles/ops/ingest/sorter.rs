//! [`Sorter`]: turns entries in any order into the tables of one keyspace, with an external merge sort.
//!
//! Entries collect in a buffer until its owner [spills](Sorter::spill) it. If they have all been ascending, they go to
//! the final tables, and so do the ascending entries that follow, which makes sorted input cost a single write.
//! Otherwise the buffer becomes a [run](super::runs). Runs are merged in tiers, so that few are open at once.
//!
//! **Invariant:** the tables have each key once, and equal keys are resolved in the order in which they were added.
//! **Checked by** `an_ingest_batch_matches_a_btreemap`.

use super::runs::{self, LoadEntry, RunWriter, SortedRun, TakeEntry};
use super::writer::{TableSpec, TableWriter, WrittenTables};
use crate::base::key::ValueKind;
use crate::base::{Error, Result};
use crate::lsm::config::knobs;
use crate::lsm::core::state::Core;
use crate::lsm::data::table::format::head_behind;
use crate::lsm::data::ttl::format::EXPIRY_BYTES;
use aidb_env::hooks;
use aidb_env::planted;

/// What happens to entries with the same key.
pub(crate) enum OnDuplicate<'a> {
    KeepLast,
    /// Their values are joined, and keep the first one's expiry.
    Concatenate,
    /// The load fails with this error.
    Fail(Box<dyn Fn(Duplicate<'_>) -> Error + 'a>),
}

/// Two entries with the same key.
pub(crate) struct Duplicate<'a> {
    pub(crate) key: &'a [u8],
    /// The earlier value and the later one, unless they are in a blob file.
    pub(crate) values: [&'a [u8]; 2],
    /// The origin of the later entry.
    pub(crate) origin: &'a [u8],
}

/// A buffered entry, whose key, value and origin follow each other at `offset`.
#[derive(Clone, Copy)]
struct BufferedEntry {
    /// The first bytes of the key, which decide most comparisons.
    head: u64,
    offset: usize,
    key_bytes: u32,
    value_bytes: u32,
    origin_bytes: u32,
    kind: ValueKind,
}

#[derive(Default)]
struct SortBuffer {
    bytes: Vec<u8>,
    entries: Vec<BufferedEntry>,
    /// True if some key is not greater than the one before it.
    is_unordered: bool,
}

impl SortBuffer {
    fn push(&mut self, LoadEntry { key, kind, value, origin }: LoadEntry<'_>) {
        self.is_unordered = self.is_unordered || self.entries.last().is_some_and(|last| self.key(last) >= key);
        self.entries.push(BufferedEntry {
            head: head_behind(key, 0),
            offset: self.bytes.len(),
            key_bytes: key.len() as u32,
            value_bytes: value.len() as u32,
            origin_bytes: origin.len() as u32,
            kind,
        });
        for part in [key, value, origin] {
            self.bytes.extend_from_slice(part);
        }
    }

    fn key(&self, entry: &BufferedEntry) -> &[u8] {
        &self.bytes[entry.offset..][..entry.key_bytes as usize]
    }

    /// Passes the entries to `take` in key order. Equal keys keep their order.
    fn drain(mut self, take: TakeEntry<'_>) -> Result<()> {
        let mut entries = std::mem::take(&mut self.entries);
        if self.is_unordered {
            // An entry without any bytes has the offset of the next one, so the end decides between them.
            let rank = |entry: &BufferedEntry| (self.key(entry), entry.offset, entry.value_bytes);
            entries.sort_unstable_by(|a, b| a.head.cmp(&b.head).then_with(|| rank(a).cmp(&rank(b))));
        }

        for entry in entries {
            let (key, rest) = self.bytes[entry.offset..].split_at(entry.key_bytes as usize);
            let (value, rest) = rest.split_at(entry.value_bytes as usize);
            take(LoadEntry { key, kind: entry.kind, value, origin: &rest[..entry.origin_bytes as usize] })?;
        }
        Ok(())
    }
}

pub(super) struct Sorter<'a> {
    core: &'a Core,
    on_duplicate: OnDuplicate<'a>,
    /// Until the sort ends, this has only the ascending entries that came before all others.
    output: TableWriter<'a>,
    /// Oldest first, each with the number of merges that it has been through.
    runs: Vec<(u32, SortedRun<'a>)>,
    buffer: SortBuffer,
}

impl<'a> Sorter<'a> {
    pub(super) fn new(core: &'a Core, spec: TableSpec, on_duplicate: OnDuplicate<'a>) -> Self {
        let output = TableWriter::new(core, spec);
        Sorter { core, on_duplicate, output, runs: Vec::new(), buffer: SortBuffer::default() }
    }

    #[inline]
    pub(super) fn buffered_bytes(&self) -> usize {
        self.buffer.bytes.len() + self.buffer.entries.len() * size_of::<BufferedEntry>()
    }

    #[inline]
    pub(super) fn add(&mut self, entry: LoadEntry<'_>) -> Result<()> {
        let has_only_output = self.buffer.entries.is_empty() && self.runs.is_empty();
        if has_only_output && self.output.last_key().is_some_and(|last| last < entry.key) {
            return self.output.add(entry.key, entry.kind, entry.value);
        }
        self.buffer.push(entry);
        Ok(())
    }

    /// Writes the buffer out, and frees it.
    pub(super) fn spill(&mut self) -> Result<()> {
        let buffer = std::mem::take(&mut self.buffer);
        if buffer.entries.is_empty() {
            return Ok(());
        }
        if !buffer.is_unordered && self.is_all_buffered() {
            return buffer.drain(&mut |entry| self.output.add(entry.key, entry.kind, entry.value));
        }

        hooks::reached("lsm.sort_spilled");
        let run = self.write_run(Some(buffer), Vec::new())?;
        self.runs.push((0, run));

        let fan_in = knobs::SORT_FAN_IN.get();
        while let Some(&(tier, _)) = self.runs.last() {
            let in_tier = self.runs.iter().rev().take_while(|(other, _)| *other == tier).count();
            if !knobs::SORT_FAN_IN.record(in_tier >= fan_in) {
                break;
            }
            let inputs = self.runs.drain(self.runs.len() - in_tier..).map(|(_, run)| run).collect();
            let merged = self.write_run(None, inputs)?;
            self.runs.push((tier + 1, merged));
        }
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<WrittenTables<'a>> {
        let mut buffer = None;
        let mut inputs = Vec::new();
        if self.is_all_buffered() {
            buffer = Some(std::mem::take(&mut self.buffer));
        } else {
            self.spill()?;
        }
        if !self.runs.is_empty() {
            let (tables, files) = self.output.take_tables()?;
            inputs.push(SortedRun { tables: tables.into(), files });
            inputs.extend(self.runs.drain(..).map(|(_, run)| run));
            planted!("ingest_sort_reorders_duplicates" => inputs.reverse());
        }

        let take: TakeEntry<'_> = &mut |entry| self.output.add(entry.key, entry.kind, entry.value);
        read_distinct(self.core, buffer, inputs, &self.on_duplicate, take)?;
        self.output.finish()
    }

    fn is_all_buffered(&self) -> bool {
        self.runs.is_empty() && self.output.last_key().is_none()
    }

    fn write_run(&self, buffer: Option<SortBuffer>, inputs: Vec<SortedRun<'a>>) -> Result<SortedRun<'a>> {
        let mut writer = RunWriter::new(self.core, self.output.spec().clone());
        read_distinct(self.core, buffer, inputs, &self.on_duplicate, &mut |entry| writer.add(entry))?;
        writer.finish()
    }
}

/// Passes the entries of `buffer`, or else those of `inputs`, to `take` in key order and with each key once.
fn read_distinct(
    core: &Core,
    buffer: Option<SortBuffer>,
    inputs: Vec<SortedRun<'_>>,
    on_duplicate: &OnDuplicate<'_>,
    take: TakeEntry<'_>,
) -> Result<()> {
    let mut pending = PendingEntry::default();
    let push: TakeEntry<'_> = &mut |entry| pending.push(entry, on_duplicate, take);
    match buffer {
        Some(buffer) => buffer.drain(push)?,
        None => runs::merge(core, inputs, push)?,
    }
    pending.entry().map_or(Ok(()), take)
}

/// The last entry of a sorted stream, which is held back until another key follows.
#[derive(Default)]
struct PendingEntry {
    /// `None` before the first entry.
    kind: Option<ValueKind>,
    key: Vec<u8>,
    value: Vec<u8>,
    origin: Vec<u8>,
}

impl PendingEntry {
    fn entry(&self) -> Option<LoadEntry<'_>> {
        Some(LoadEntry { key: &self.key, kind: self.kind?, value: &self.value, origin: &self.origin })
    }

    fn push(&mut self, next: LoadEntry<'_>, on_duplicate: &OnDuplicate<'_>, take: TakeEntry<'_>) -> Result<()> {
        match (self.entry(), on_duplicate) {
            (None, _) => {}
            (Some(entry), _) if entry.key != next.key => take(entry)?,
            (Some(_), OnDuplicate::KeepLast) => {}
            (Some(_), OnDuplicate::Concatenate) => {
                self.value.extend_from_slice(without_expiry(next));
                return Ok(());
            }
            (Some(entry), OnDuplicate::Fail(error)) => {
                let values = [entry, next].map(without_expiry);
                return Err(error(Duplicate { key: next.key, values, origin: next.origin }));
            }
        }

        self.kind = Some(next.kind);
        for (own, part) in [(&mut self.key, next.key), (&mut self.value, next.value), (&mut self.origin, next.origin)] {
            own.clear();
            own.extend_from_slice(part);
        }
        Ok(())
    }
}

fn without_expiry(entry: LoadEntry<'_>) -> &[u8] {
    if entry.kind == ValueKind::PutTtl { &entry.value[EXPIRY_BYTES..] } else { entry.value }
}
