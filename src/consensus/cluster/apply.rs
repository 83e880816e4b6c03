//! Implements a group's [`StateMachine`] on its [`ReplicaStore`] by applying committed entries to the engine.
//!
//! It runs on the Raft worker. Entries that commit together are written as one engine batch, along with the applied
//! index. The engine has no WAL of its own, so after a crash it holds a prefix of the group's log and the
//! remaining entries are reapplied.

use super::format::{self, Applied, Write};
use super::generations::buffered;
use super::incoming::IncomingMemory;
use super::replica::ReplicaStore;
use crate::raft::{Entry, EntryId, Generation, LeaderTerm, Members, SnapshotReader, StateMachine};
use ::bytes::Bytes;
use aidb_engine::base::key::SeqNum;
use aidb_engine::base::memory_pool::Reservation;
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::WriteBatch;
use aidb_env::{hooks, planted};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Spare capacity in a batch, for the applied index and the key prefixes.
const BATCH_SLACK_BYTES: usize = 512;

/// Tracks which entries have been applied, and which of those have been flushed to tables.
#[derive(Default)]
pub(super) struct FlushedIndex {
    /// Index of the last entry that would survive a crash.
    index: u64,
    /// The sequence number and last entry index of each batch that may exist only in the memtable.
    unflushed: VecDeque<(SeqNum, u64)>,
    incoming: Option<IncomingMemory>,
}

impl FlushedIndex {
    /// Returns the index of the last applied entry.
    fn applied(&self) -> u64 {
        self.unflushed.back().map_or(self.index, |(_, index)| *index)
    }

    /// Records a batch that ends with the entry at `index`.
    fn push(&mut self, seq: SeqNum, index: u64, has_empty_entry: bool) {
        self.unflushed.push_back((seq, index));
        // A new leader begins with an empty entry, and may have overwritten the charged one.
        self.release_through(if has_empty_entry { u64::MAX } else { index });
    }

    /// Starts over with everything up to `index` in tables.
    fn reset(&mut self, index: u64) {
        self.index = index;
        self.unflushed.clear();
        self.release_through(u64::MAX);
    }

    fn release_through(&mut self, index: u64) {
        if let Some(incoming) = &mut self.incoming {
            incoming.release_through(index);
        }
    }
}

impl ReplicaStore {
    /// Charges large entries from the leader to `reservation`. `on_charge` runs on the Raft worker and must not block.
    pub fn charge_entries_to(&self, reservation: Reservation, on_charge: Arc<dyn Fn() + Send + Sync>) {
        self.flushed.lock().incoming = Some(IncomingMemory::new(reservation, on_charge));
    }

    pub(super) fn damaged(&self, what: &str) -> Error {
        Error::corruption(self.engine.path(), 0, what)
    }

    /// Applies entries as one batch. `members` is the membership as of the last entry.
    fn apply_batch(&self, entries: &[Entry], members: &Members) -> Result<()> {
        // Allocate once, because growing a large batch would copy it and double its capacity.
        let bytes: usize = entries.iter().map(|entry| entry.data.len()).sum();
        let mut batch = WriteBatch::with_capacity(bytes + BATCH_SLACK_BYTES);
        for entry in entries {
            hooks::observe(&entry.data);
            self.add(&mut batch, entry)?;
        }

        let Some(last) = entries.last().map(|entry| entry.mark) else { return Ok(()) };
        planted!("raft_applied_apart" => {
            self.engine.write_opt(std::mem::take(&mut batch), buffered())?;
        });
        let stored_members =
            || Ok::<_, Error>(self.members(self.generation())?.unwrap_or_else(|| Members::initial(self.nodes)));
        planted!("raft_members_apart_from_applied" => if members.changed_at() == last.index {
            batch.put(format::applied_key(self.generation()), Applied { last, members: stored_members()? }.encode());
            self.engine.write_opt(std::mem::take(&mut batch), buffered())?;
        });
        let members = if members.changed_at() > last.index { stored_members()? } else { members.clone() };
        batch.put(format::applied_key(self.generation()), Applied { last, members }.encode());
        let commit = self.engine.write_opt(batch, buffered())?;
        self.flushed.lock().push(commit.seq, last.index, entries.iter().any(|entry| entry.data.is_empty()));
        for entry in entries {
            self.record_applied(entry);
        }

        if let Some(on_applied) = self.on_applied.get() {
            on_applied(last.index, entries);
        }
        Ok(())
    }

    fn add(&self, batch: &mut WriteBatch, entry: &Entry) -> Result<()> {
        // An older release may have logged this entry without writing its format marker.
        self.mark_for(&entry.data)?;
        let generation = self.generation();
        let mut writes = format::writes(&entry.data).peekable();
        while let Some(write) = writes.next() {
            match write.ok_or_else(|| self.damaged("log entry written by a newer version"))? {
                // A put that is overwritten at once carries data for readers of the log, such as a replication stream.
                Write::Put(key, _) if matches!(writes.peek(), Some(Some(Write::Put(next, _))) if *next == key) => {}
                Write::Put(key, value) => batch.put(format::engine_key(generation, key), value),
                Write::Delete(key) => batch.delete(format::engine_key(generation, key)),
                Write::DeleteRange(from, to) => {
                    let to = to.map_or_else(|| format::engine_end(generation), |to| format::engine_key(generation, to));
                    batch.delete_range(format::engine_key(generation, from)..to);
                }
            }
        }
        Ok(())
    }
}

impl StateMachine for ReplicaStore {
    fn switch_to(&self, generation: Generation) -> Result<()> {
        self.begin_generation(generation)?;
        // After an open or a restored snapshot, all data is in tables.
        let index = self.applied_to(generation)?.index;
        if index > 0 {
            self.mark_filled(generation);
        }
        self.flushed.lock().reset(index);
        if let Some(on_applied) = self.on_applied.get() {
            on_applied(index, &[]);
        }
        Ok(())
    }

    fn applied(&self, generation: Generation) -> Result<EntryId> {
        self.applied_to(generation)
    }

    fn durable(&self) -> u64 {
        let flushed_seq = self.engine.flushed_seq();
        let mut flushed = self.flushed.lock();
        while let Some((_, index)) = flushed.unflushed.pop_front_if(|(seq, _)| *seq <= flushed_seq) {
            flushed.index = index;
        }
        flushed.index
    }

    fn flush(&self) -> Result<()> {
        self.engine.flush()
    }

    fn hold(&self) -> Arc<dyn SnapshotReader> {
        Arc::new(self.hold_generation())
    }

    fn new_life(&self) -> Generation {
        self.next_generation()
    }

    fn restore(&self, generation: Generation, part: &[u8]) -> Result<Option<Bytes>> {
        self.restore_chunk(generation, part)
    }

    fn forget(&self, generation: Generation) -> Result<()> {
        self.forget_generation(generation)
    }

    fn admit(&self, entry: &Entry) -> Result<()> {
        if IncomingMemory::covers(entry.data.len()) {
            let mut flushed = self.flushed.lock();
            if entry.mark.index > flushed.applied()
                && let Some(incoming) = &mut flushed.incoming
            {
                incoming.charge(entry.mark.index, entry.data.len());
            }
        }
        self.mark_for(&entry.data)
    }

    fn keeps_members(&self) -> bool {
        true
    }

    fn members(&self, generation: Generation) -> Result<Option<Members>> {
        Ok(self.read_applied(generation)?.map(|applied| applied.members))
    }

    fn apply(&self, mut entries: &[Entry], members: &Members) -> Result<()> {
        // After a full-disk error the caller retries all entries, but those before a backup marker may already be
        // applied.
        let applied = self.flushed.lock().applied();
        if applied == 0 {
            self.mark_filled(self.generation());
        }

        entries = &entries[entries.partition_point(|entry| entry.mark.index <= applied)..];
        let cut = |entry: &Entry| format::decode_cut(&entry.data);
        while let Some((at, id)) = entries.iter().enumerate().find_map(|(at, entry)| Some((at, cut(entry)?))) {
            let end = at + 1;
            planted!("cluster_moment_in_batch" => let end = entries.len());
            let (before, after) = entries.split_at(end);
            self.apply_batch(before, members)?;
            self.cuts.reached(self.group, id, self.is_leading(), || self.applied_data());
            entries = after;
        }
        self.apply_batch(entries, members)
    }

    fn staged(&self, lead: LeaderTerm) -> Option<Vec<u8>> {
        self.take_staged(lead)
    }

    fn is_nearly_full(&self) -> bool {
        self.engine.nearly_full_flag().load(Ordering::Relaxed)
    }

    fn share_memory(&self, held_bytes: usize) -> usize {
        self.log_bytes.store(held_bytes, Ordering::Relaxed);
        // All Raft logs together get one eighth of the engine's memory budget.
        self.engine.memory_budget().map_or(usize::MAX, |bytes| bytes as usize / 8 / self.groups)
    }

    fn lead_begins(&self, next_index: u64) {
        self.next_index.store(next_index, Ordering::SeqCst);
    }

    fn yield_index(&self) -> bool {
        self.skip_index()
    }

    fn has_room(&self, room: Result<()>) {
        self.note_room(room);
    }

    fn is_stalled(&self) -> bool {
        !self.is_deferred && self.engine.is_overdrawn()
    }

    fn lost(&self, lead: LeaderTerm) {
        self.end(lead);
    }
}
