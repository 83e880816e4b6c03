//! One segmented log that stores the Raft state and entries for all groups on a node.
//!
//! ```text
//! group.stage(..) for each group with new state -> ONE frame -> log.write(frame) -> group.written(..)
//! ```
//!
//! Each round writes one frame, so its hard states and entries are persisted atomically (D3). The frame is synced
//! before any message that depends on it is sent (D1). Each [`GroupLog`] is owned by the group's worker, while the
//! [`NodeLog`] is shared between threads.
//!
//! **Truncation.** Each group belongs to a single-threaded *worker*. When a worker no longer needs a segment, it
//! appends and syncs the state of all its groups with their new bases. Everything before those states and the remaining
//! entries can then be deleted, so an idle group never pins old segments. Because whole segments are deleted, the log
//! can start at any frame.
//!
//! **Full disk.** The active segment may hold most of the log, so the log rolls over once its entries are not needed.
//!
//! **Limits:** opening reads the whole log.

use super::entries::{EntryIndex, EntryLocation};
use super::format::{self, State};
use super::replay::Replays;
use super::types::{Entry, EntryId, Generation, GroupId, HardState, ReplicaId};
use crate::base::coding::get_u64;
use crate::base::{Error, Result};
use crate::env::{Env, Mutex, insist};
use crate::log::format::FrameKind;
use crate::log::read::{ReadAt, SegmentReader};
use crate::log::{Append, Appended, KeyRing, Log, LogOptions, Lsn};
use crate::planted;
use ::bytes::Bytes;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The entry before the first one of every group's log. It is a constant, so that new nodes agree on it.
pub(crate) const BASE: EntryId = EntryId { index: 1, term: 1 };
/// The number of files in a full log, unless they would get too small.
const FILES: u64 = 16;
const FILE_BYTES_MIN: u64 = if cfg!(test) { 8 << 10 } else { 64 << 10 };
/// The size of a file is a multiple of this.
const PAGE_BYTES: u64 = 4096;
/// Space reserved for entries in flight when the disk fills up: the maximum, and the fraction of a file.
const AHEAD_BYTES_MAX: u64 = 1 << 20;
const AHEAD_DIVISOR: u64 = 16;
/// The fraction of it that is reserved for votes and terms.
const VOTES_DIVISOR: usize = 4;
/// A log opened on a full disk has only 64 KiB, so entries up to this size (deletes, for example) may leave a smaller
/// reserve for votes and terms.
const SHORT_BYTES: usize = 32 << 10;
const SHORT_VOTES_BYTES: usize = 8 << 10;

/// Attempts to open a file while the process has no file descriptor left, and the pause between them.
const OPENS_MAX: u32 = 100;
const OPEN_PAUSE: Duration = Duration::from_millis(20);

/// The log that all groups of a node share.
pub(super) struct NodeLog<E: Env> {
    env: E,
    pub(super) log: Log<E>,
    /// For each worker, the position before which its groups need nothing.
    needed: Vec<AtomicU64>,
    ahead_bytes: usize,
    /// The disk has refused space since the last file was dropped.
    was_full: AtomicBool,
    /// The disk is full, and the entries of the last file are not needed.
    wants_roll: AtomicBool,
    /// The number of waits for a sync, and their nanoseconds.
    sync_count: AtomicU64,
    sync_nanos: AtomicU64,
}

/// The space that the log has for entries.
#[derive(Debug)]
pub(super) enum Room {
    Enough,
    /// Enough for these entries, but hardly for more, with the cause.
    Last(Error),
    /// Enough only for votes and terms, with the cause.
    Nothing(Error),
}

impl Room {
    /// Returns whether the entries fit.
    pub(super) fn has_space(&self) -> bool {
        !matches!(self, Room::Nothing(_))
    }

    /// Returns the cause, if there is hardly space for more.
    pub(super) fn into_shortage(self) -> Option<Error> {
        match self {
            Room::Enough => None,
            Room::Last(cause) | Room::Nothing(cause) => Some(cause),
        }
    }
}

/// The log of one group.
pub(super) struct GroupLog<E: Env> {
    env: E,
    log: Log<E>,
    dir: PathBuf,
    group: GroupId,
    /// The group has a state in the log.
    has_begun: bool,
    state: State,
    entries: EntryIndex,
    staged: Option<Staged>,
    /// The next state must say that the replica has recovered.
    joins: bool,
    /// The segment read last.
    reader: Mutex<E, Option<LastRead<E>>>,
}

/// An open segment, and the frame that was read from it last.
struct LastRead<E: Env> {
    reader: Arc<SegmentReader<E>>,
    frame: Lsn,
    payload: Bytes,
}

impl<E: Env> LastRead<E> {
    /// Returns whether the segment is known to contain the frame at `lsn`.
    fn contains(&self, lsn: Lsn) -> bool {
        self.reader.header().base_lsn <= lsn.0 && self.reader.end_lsn().is_some_and(|end| lsn < end)
    }
}

/// Records in a frame that is not durable yet.
struct Staged {
    state: Option<State>,
    entries: Vec<Entry>,
    /// Where the data of each entry begins in the frame.
    offsets: Vec<usize>,
}

/// The owner of a log, and its settings.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogConfig {
    /// The replica ID that every group starts with in a new log.
    pub(super) replica: ReplicaId,
    /// A new log belongs to replicas that join their groups: it has no entries before the first snapshot.
    pub(super) joins: bool,
    pub(super) groups: usize,
    /// Number of trailing groups that [start](NodeLog::begin) later.
    pub(super) later: usize,
    pub(super) workers: usize,
    /// The approximate limit of its size.
    pub(super) bytes_max: u64,
}

impl LogConfig {
    /// Returns the size of a file.
    fn segment_bytes(&self) -> u64 {
        let bytes = (self.bytes_max / FILES).min(LogOptions::default().segment_bytes);
        bytes.max(FILE_BYTES_MIN).next_multiple_of(PAGE_BYTES)
    }

    /// Returns the state with which a group begins after the entry `base`.
    fn first_state(&self, group: GroupId, base: EntryId) -> State {
        let hard = HardState { term: base.term, vote: 0, commit: base.index };
        State { replica: self.replica.0, life: Generation::first_of(group), is_new: true, hard, base }
    }
}

impl<E: Env> NodeLog<E> {
    /// Opens the log in `dir`, or creates one.
    #[cfg(test)]
    pub(super) fn open(env: &E, dir: &Path, log_config: LogConfig) -> Result<(NodeLog<E>, Vec<GroupLog<E>>)> {
        NodeLog::open_with(env, dir, log_config, None, None)
    }

    /// Opens or creates the log in `dir`, encrypted with `keys`. If `base` is set, a new log's groups start after it.
    ///
    /// # Errors
    /// Fails if an encryption key is missing, if the log is corrupt or belongs to a different node or group count, or
    /// on an I/O error.
    pub(super) fn open_with(
        env: &E,
        dir: &Path,
        log_config: LogConfig,
        keys: Option<KeyRing>,
        base: Option<EntryId>,
    ) -> Result<(NodeLog<E>, Vec<GroupLog<E>>)> {
        let segment_bytes = log_config.segment_bytes();
        let options = LogOptions { segment_bytes, keys, ..LogOptions::default() };
        let mut replays = Replays::new(env, &log_config, dir);
        let (log, _) = Log::open(env.clone(), dir, options.clone(), &mut |frame| match frame.kind {
            FrameKind::Data => replays.frame(frame.lsn, frame.payload),
            _ => Ok(()),
        })?;
        let replayed = replays.end()?;
        let is_new = replayed.iter().all(Option::is_none);

        let base = base.unwrap_or(if log_config.joins { EntryId::default() } else { BASE });
        let group_log = |(index, replayed): (usize, Option<_>)| {
            let group = GroupId::at(index);
            let has_begun = replayed.is_some() || index < log_config.groups - log_config.later;
            let (state, entries) =
                replayed.unwrap_or_else(|| (log_config.first_state(group, base), EntryIndex::new(base)));
            GroupLog { has_begun, ..GroupLog::new(env, &log, dir, group, state, entries) }
        };
        let mut groups: Vec<GroupLog<E>> = replayed.into_iter().enumerate().map(group_log).collect();

        let log = NodeLog {
            env: env.clone(),
            log,
            needed: (0..log_config.workers).map(|_| AtomicU64::new(0)).collect(),
            ahead_bytes: (options.segment_bytes / AHEAD_DIVISOR).min(AHEAD_BYTES_MAX) as usize,
            was_full: AtomicBool::new(false),
            wants_roll: AtomicBool::new(false),
            sync_count: AtomicU64::new(0),
            sync_nanos: AtomicU64::new(0),
        };
        if is_new {
            log.write_first_states(&mut groups)?;
        }
        Ok((log, groups))
    }

    /// Writes the first frame of a new log. It has the state of each group that begins at once.
    fn write_first_states(&self, groups: &mut [GroupLog<E>]) -> Result<()> {
        let mut frame = Vec::new();
        for group in groups.iter_mut().filter(|group| group.has_begun) {
            group.stage_base(&mut frame, 0);
        }

        let lsn = self.write(&frame)?;
        for group in groups {
            group.written(lsn);
        }
        Ok(())
    }

    /// Starts one of the deferred groups of `worker`, using the data in `generation`. Afterwards, only binaries that
    /// know about the group can open the log.
    ///
    /// # Errors
    /// As [`write`](Self::write).
    pub(super) fn begin(&self, worker: usize, group: &mut GroupLog<E>) -> Result<()> {
        let mut frame = Vec::new();
        group.stage_base(&mut frame, 0);
        match self.write(&frame) {
            Ok(lsn) => group.written(lsn),
            Err(error) => {
                group.unstage();
                return Err(error);
            }
        }

        // The worker may not have needed any of the log until now.
        group.has_begun = true;
        self.needed[worker].fetch_min(group.log.position().0.0, Ordering::AcqRel);
        Ok(())
    }

    /// Closes the log, for all groups.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(super) fn close(&self) -> Result<()> {
        self.log.close()
    }

    /// Returns the unique number of this log.
    pub(super) fn identity(&self) -> u64 {
        get_u64(&self.log.log_id(), 0).expect("16 bytes")
    }

    /// Returns the size of the log in bytes.
    pub(super) fn bytes(&self) -> u64 {
        let begin = self.log.segments().first().map_or(0, |first| first.base_lsn.0);
        self.log.end().0.saturating_sub(begin)
    }

    /// Reserves space for entries of `bytes` bytes, and returns what is available.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(super) fn make_room(&self, bytes: usize) -> Result<Room> {
        // After a start on a full disk, the log runs in its reserve.
        let reserved = self.log.check_reserve().and_then(|()| self.log.reserve(bytes + self.ahead_bytes));
        let Err(cause) = reserved else { return Ok(Room::Enough) };
        self.was_full.store(true, Ordering::Relaxed);
        if !cause.is_transient() {
            return Err(cause);
        }

        // The entries may still fit, if they leave space for votes and terms.
        let mut votes_bytes = self.ahead_bytes / VOTES_DIVISOR;
        if bytes <= SHORT_BYTES {
            votes_bytes = votes_bytes.min(SHORT_VOTES_BYTES);
        }
        match self.log.reserve(bytes + votes_bytes) {
            Ok(()) => Ok(Room::Last(cause)),
            Err(error) if error.is_transient() => Ok(Room::Nothing(cause)),
            Err(error) => Err(error),
        }
    }

    /// Writes a frame, unless it is empty, and returns its position.
    ///
    /// # Durability
    /// The frame survives a power loss once the call returns.
    ///
    /// # Errors
    /// If the disk is full or file descriptors are exhausted, the caller may retry, since a duplicate frame is
    /// harmless. After an I/O error the log's contents are unknown and the node must stop (D4).
    pub(super) fn write(&self, frame: &[u8]) -> Result<Lsn> {
        if frame.is_empty() {
            return Ok(Lsn(0));
        }
        let appended = self.append(frame)?;
        planted!(self.env, "raft_ack_before_sync" => return Ok(appended.lsn));
        self.sync(appended)
    }

    /// Like [`write`](Self::write), for a frame of [tombstones](GroupLog::successor).
    pub(super) fn write_tombstones(&self, frame: &[u8]) -> Result<Lsn> {
        let appended = self.append(frame)?;
        planted!(self.env, "raft_tombstone_not_synced" => return Ok(appended.lsn));
        self.sync(appended)
    }

    /// Like [`write`](Self::write), for a frame of new bases.
    fn write_bases(&self, frame: &[u8]) -> Result<Lsn> {
        let appended = self.append(frame)?;
        planted!(self.env, "raft_rewrite_not_synced" => return Ok(appended.lsn));
        self.sync(appended)
    }

    fn append(&self, frame: &[u8]) -> Result<Appended> {
        let append = Append { kind: FrameKind::Data, count: 1, first_id: Some(0), tag: 1, parts: &[frame] };
        // Write all of it or nothing if space runs out.
        self.log.append_alone(&append)
    }

    /// Returns the number of waits for a sync, and their total time.
    pub(super) fn syncs(&self) -> (u64, Duration) {
        (self.sync_count.load(Ordering::Relaxed), Duration::from_nanos(self.sync_nanos.load(Ordering::Relaxed)))
    }

    fn sync(&self, appended: Appended) -> Result<Lsn> {
        let began = self.env.now();
        let synced = self.log.sync_to(appended.end);
        self.sync_count.fetch_add(1, Ordering::Relaxed);
        let waited = self.env.now().since(began);
        self.sync_nanos.fetch_add(waited.as_nanos() as u64, Ordering::Relaxed);

        planted!(self.env, "raft_sync_error_ignored" => return Ok(appended.lsn));
        synced?;
        Ok(appended.lsn)
    }

    /// Drops entries up to the given index for each of the `groups` of `worker`, but only if that frees a segment and
    /// there is space to record it.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(super) fn compact(&self, worker: usize, mut groups: Vec<(&mut GroupLog<E>, u64)>) -> Result<()> {
        groups.retain(|(group, _)| group.has_begun);
        if groups.is_empty() {
            self.needed[worker].store(u64::MAX, Ordering::Release);
            return Ok(());
        }

        // The first position that any of the groups still needs.
        let first_kept = |(group, index): &(&mut GroupLog<E>, u64)| {
            let new_base = group.entries.base().index.max(*index);
            group.location(new_base + 1)
        };
        let needed = groups.iter().map(first_kept).min().unwrap_or(0);

        // Only whole segments are deleted, so on a full disk, roll the active one if much of it is obsolete.
        let files = self.log.segments();
        let unneeded_of_last = files.last().map_or(0, |last| needed.saturating_sub(last.base_lsn.0));
        if unneeded_of_last > 2 * self.ahead_bytes as u64 && self.was_full.load(Ordering::Relaxed) {
            self.wants_roll.store(true, Ordering::Relaxed);
        }

        // New bases cost a sync, which is only worthwhile if the worker releases a segment.
        let mut boundaries = files.iter().skip(1).map(|file| file.base_lsn.0);
        let last_passed = boundaries.rfind(|boundary| *boundary <= needed);
        let frees_file = last_passed.is_some_and(|boundary| boundary > self.needed[worker].load(Ordering::Acquire));
        if !frees_file {
            return Ok(());
        }

        // The bases are durable before any file is deleted.
        match self.move_bases(&mut groups) {
            Ok(()) => self.needed[worker].store(needed, Ordering::Release),
            Err(error) if error.is_transient() => return Ok(()),
            Err(error) => return Err(error),
        }
        self.env.reached("raft.log_cut");
        Ok(())
    }

    /// Syncs the state of each group, with its index as the new base. Idle groups get one too, since their last state
    /// may lie in a file that is deleted. On a full disk nothing changes.
    fn move_bases(&self, groups: &mut [(&mut GroupLog<E>, u64)]) -> Result<()> {
        let mut frame = Vec::new();
        for (group, index) in groups.iter_mut() {
            planted!(self.env, "raft_cut_past_quiet_group" => if group.entries.location(*index).is_none() { continue });
            group.stage_base(&mut frame, *index);
        }

        match self.write_bases(&frame) {
            Ok(lsn) => {
                for (group, _) in groups {
                    group.written(lsn);
                }
                Ok(())
            }
            Err(error) if error.is_transient() => {
                for (group, _) in groups {
                    group.unstage();
                }
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Deletes the files that no worker needs.
    fn delete_unneeded_files(&self) -> Result<()> {
        let needed = self.needed.iter().map(|needed| needed.load(Ordering::Acquire)).min();
        self.log.truncate_before(Lsn(needed.unwrap_or(0)))
    }

    /// Deletes files that no worker needs, and prepares the next one in advance. It may block.
    ///
    /// # Errors
    /// There is no space, or the device fails. The log works without the prepared file.
    pub(super) fn maintain_files(&self) -> Result<()> {
        let bytes_when_full = self.was_full.load(Ordering::Relaxed).then(|| self.bytes());
        self.delete_unneeded_files()?;
        if bytes_when_full.is_some_and(|before| self.bytes() < before) {
            // Free the dropped segments, which would otherwise be kept for reuse.
            self.was_full.store(false, Ordering::Relaxed);
            self.log.release_space();
        }

        if self.is_last_file_damaged() {
            // Only sealed segments are dropped.
            self.log.seal()?;
        }

        if self.wants_roll.swap(false, Ordering::Relaxed) {
            let sealed = self.log.seal();
            if sealed.is_err() {
                // The active segment's preallocated space is enough for the next one.
                self.log.release_space();
                self.log.seal()?;
            }
        }

        if self.log.wants_spare() {
            self.log.prepare_spare()?;
        }
        self.log.roll_ahead()
    }

    fn is_last_file_damaged(&self) -> bool {
        let Some((damaged, _)) = self.log.damage() else { return false };
        self.log.segments().last().is_some_and(|last| last.number == damaged)
    }
}

impl<E: Env> GroupLog<E> {
    fn new(env: &E, log: &Log<E>, dir: &Path, group: GroupId, state: State, entries: EntryIndex) -> GroupLog<E> {
        GroupLog {
            env: env.clone(),
            log: log.clone(),
            dir: dir.to_path_buf(),
            group,
            has_begun: true,
            state,
            entries,
            staged: None,
            joins: false,
            reader: Mutex::<E, _>::new(None),
        }
    }

    /// Returns the log of an empty `replica` that takes the place of this one, and adds its tombstone to `frame`. The
    /// frame must be durable before any other one of the group, and before the data of this log is dropped (D7).
    pub(super) fn successor(&self, frame: &mut Vec<u8>, replica: ReplicaId, generation: Generation) -> GroupLog<E> {
        assert!(generation > self.state.life && self.staged.is_none(), "{generation:?} cannot follow {:?}", self.state);

        let state = State::tombstone(replica, generation);
        format::put_state(frame, self.group, &state);
        GroupLog::new(&self.env, &self.log, &self.dir, self.group, state, EntryIndex::new(state.base))
    }

    /// Passes the memory of the log to `share`, which returns the limit for entries in memory.
    pub(super) fn fit_memory(&mut self, share: impl FnOnce(usize) -> usize) {
        self.entries.limit_recent(share(self.entries.memory_bytes()));
    }

    /// Moves the log out, and leaves one without entries.
    pub(super) fn take(&mut self) -> GroupLog<E> {
        let no_entries = EntryIndex::new(self.state.base);
        let empty = GroupLog::new(&self.env, &self.log, &self.dir, self.group, self.state, no_entries);
        std::mem::replace(self, empty)
    }

    /// Reports that the log lacks entries which it once had.
    pub(super) fn lost_entries(&self, what: impl std::fmt::Display) -> Error {
        Error::corruption(&self.dir, self.log.end().0, what)
    }

    /// Returns whether a segment is corrupt. Truncating past it repairs the log.
    pub(super) fn is_damaged(&self) -> bool {
        self.log.damage().is_some()
    }

    /// Asks whether a planted bug is switched on.
    pub(super) fn planted(&self, name: &'static str) -> bool {
        self.env.planted(name)
    }

    /// Returns the durable Raft state.
    pub(super) fn hard_state(&self) -> HardState {
        self.state.hard
    }

    /// Returns whether the group has begun.
    pub(super) fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// Sets the data generation for a group that has not started.
    pub(super) fn set_generation(&mut self, generation: Generation) {
        assert!(!self.has_begun);
        self.state.life = generation;
    }

    /// Returns the replica that the log belongs to.
    pub(super) fn replica(&self) -> ReplicaId {
        ReplicaId(self.state.replica)
    }

    /// Returns the data generation that this log applies to.
    pub(super) fn generation(&self) -> Generation {
        self.state.life
    }

    /// Returns whether the replica is recovering, according to the durable state.
    pub(super) fn is_new(&self) -> bool {
        self.state.is_new
    }

    /// Makes the next state say that the replica has recovered.
    pub(super) fn join(&mut self) {
        self.joins = self.state.is_new;
    }

    /// Returns whether the end of recovery has yet to be staged.
    pub(super) fn joins(&self) -> bool {
        self.joins
    }

    /// Returns the index of the entries.
    pub(super) fn entries(&self) -> &EntryIndex {
        &self.entries
    }

    /// Returns the bytes of log from entry `index` on, including those of other groups.
    pub(super) fn bytes_from(&self, index: u64) -> u64 {
        self.log.end().0.saturating_sub(self.location(index))
    }

    /// Returns the last index followed by at least `bytes` bytes of log, or the base index if there is none.
    pub(super) fn index_before_last(&self, bytes: u64) -> u64 {
        let position = self.log.end().0.saturating_sub(bytes);

        // Binary search: positions increase with the index.
        let mut low = self.entries.base().index;
        let mut high = self.entries.last().index;
        while low < high {
            let middle = low + (high - low).div_ceil(2);
            if self.location(middle + 1) <= position {
                low = middle;
            } else {
                high = middle - 1;
            }
        }
        low
    }

    /// Returns the position where the entry at `index` begins, or the end of the log if the entry does not exist yet.
    fn location(&self, index: u64) -> u64 {
        match self.entries.location(index) {
            // The data may be empty and lie at the end of a file, so take the position of the entry's head.
            Some(location) => location.at().0 - format::ENTRY_HEAD_BYTES as u64,
            None => self.log.position().0.0,
        }
    }

    /// Adds a hard state and `entries` to `frame`, overwriting the log from the first entry onward. Both take effect
    /// once [written](Self::written).
    pub(super) fn stage(&mut self, frame: &mut Vec<u8>, hard_state: Option<HardState>, entries: Vec<Entry>) {
        self.put(frame, hard_state.map(|hard| State { hard, ..self.state }), entries);
    }

    /// Like [`stage`](Self::stage), for an installed snapshot: the log restarts after `base` with the data of
    /// `generation`, which is durable (D6).
    pub(super) fn stage_restored(
        &mut self,
        frame: &mut Vec<u8>,
        hard: HardState,
        (generation, base): (Generation, EntryId),
        entries: Vec<Entry>,
    ) {
        assert!(
            generation > self.state.life && hard.commit >= base.index,
            "{generation:?} cannot follow {:?}",
            self.state
        );
        self.put(frame, Some(State { hard, life: generation, base, ..self.state }), entries);
    }

    /// Like [`stage`](Self::stage), to drop the entries up to `index`, if there are any.
    fn stage_base(&mut self, frame: &mut Vec<u8>, index: u64) {
        let base = match self.entries.term(index) {
            Some(term) if index > self.state.base.index => EntryId { index, term },
            _ => self.state.base,
        };
        self.put(frame, Some(State { base, ..self.state }), Vec::new());
    }

    fn put(&mut self, frame: &mut Vec<u8>, mut state: Option<State>, entries: Vec<Entry>) {
        assert!(self.staged.is_none(), "the previous frame must be written first");

        if let Some(state) = &mut state {
            assert!(state.hard.term >= self.state.hard.term, "terms only grow");
            // Any state records the end of a recovery.
            state.is_new = self.state.is_new && !self.joins;
            self.joins = false;
            format::put_state(frame, self.group, state);
        }

        let mut offsets = Vec::new();
        if let Some(first) = entries.first() {
            // The index does not have a base that is only staged.
            let base = state.unwrap_or(self.state).base;
            let before = first.mark.index - 1;
            let term_before = if before == base.index { Some(base.term) } else { self.entries.term(before) };
            offsets = format::put_entries(frame, self.group, term_before.expect("entries continue the log"), &entries);
        }

        self.staged = Some(Staged { state, entries, offsets });
    }

    /// Discards the staged records, whose frame was not written.
    fn unstage(&mut self) {
        let Some(Staged { state: Some(state), .. }) = self.staged.take() else { return };

        // A later state has to record the end of the recovery instead.
        if self.state.is_new && !state.is_new {
            self.joins = true;
        }
    }

    /// Applies the staged records. Their frame is durable at `lsn`.
    pub(super) fn written(&mut self, lsn: Lsn) {
        let Some(Staged { state, entries, offsets }) = self.staged.take() else { return };
        if let Some(state) = state {
            self.entries.move_base(state.base);
            if state.base != self.state.base {
                // An open file would keep its space after it is deleted.
                *self.reader.get_mut() = None;
            }
            self.state = state;
        }

        if let Some(first) = entries.first() {
            self.entries.truncate_from(first.mark.index);
        }
        for (entry, offset) in entries.iter().zip(offsets) {
            self.entries.push(entry, lsn, offset);
        }
    }

    /// Returns the entries in `from..to`, limited to `bytes_max` bytes, but at least one.
    ///
    /// # Errors
    /// Fails on an I/O error.
    ///
    /// # Panics
    /// The log lacks one of them.
    pub(super) fn read(&self, from: u64, to: u64, bytes_max: u64) -> Result<Vec<Entry>> {
        let mut found = Vec::new();
        let mut bytes = 0;
        for index in from..to {
            let location = self.entries.location(index).expect("an entry of the log");
            bytes += u64::from(location.bytes) + format::ENTRY_HEAD_BYTES as u64;
            if bytes > bytes_max && !found.is_empty() {
                break;
            }

            let data = match self.entries.recent(index) {
                Some(data) => data,
                None => self.read_from_disk(location)?,
            };
            found.push(Entry { mark: EntryId { index, term: location.term }, data });
        }
        Ok(found)
    }

    /// Reads an uncached entry's data from disk, and flags the segment if it is corrupt.
    fn read_from_disk(&self, location: EntryLocation) -> Result<Bytes> {
        let data = insist(|| self.read_at(location));
        if let Err(error) = &data {
            self.log.note_damage(self.segment_of(location), error);
        }
        data
    }

    /// Opens a segment, retrying while file descriptors are exhausted, because no group can progress without it.
    fn open_segment(&self, number: u64) -> Result<Arc<SegmentReader<E>>> {
        for _ in 0..OPENS_MAX {
            match self.log.open_segment(number) {
                Err(error) if error.is_out_of_descriptors() => self.env.sleep(OPEN_PAUSE),
                opened => return opened,
            }
        }
        self.log.open_segment(number)
    }

    /// Returns the number of the segment with an entry.
    fn segment_of(&self, location: EntryLocation) -> u64 {
        let segments = self.log.segments();
        segments
            .iter()
            .rfind(|segment| segment.base_lsn <= location.frame)
            .expect("segments that are still needed exist")
            .number
    }

    /// Reads data from disk. Checksum and encryption cover a whole frame, which often has several entries.
    fn read_at(&self, location: EntryLocation) -> Result<Bytes> {
        let frame = location.frame;
        let mut cached = self.reader.lock();

        // A segment that does not have the frame is closed before the next one is opened.
        let usable = cached.take().filter(|last| last.frame == frame || last.contains(frame));
        let last = match usable {
            Some(last) if last.frame == frame => last,
            Some(last) => LastRead { frame, payload: self.read_frame(&last.reader, frame)?, reader: last.reader },
            None => {
                let reader = self.open_segment(self.segment_of(location))?;
                LastRead { frame, payload: self.read_frame(&reader, frame)?, reader }
            }
        };

        let data = Bytes::copy_from_slice(&last.payload[location.start as usize..][..location.bytes as usize]);
        *cached = Some(last);
        Ok(data)
    }

    /// Reads and checks the payload of a frame.
    fn read_frame(&self, reader: &Arc<SegmentReader<E>>, frame: Lsn) -> Result<Bytes> {
        let end = reader.end_lsn().unwrap_or_else(|| self.log.end());
        let mut frames = reader.frames(frame.0, end.0).probing();
        match frames.advance()? {
            Some(Ok(_)) => Ok(Bytes::copy_from_slice(frames.payload())),
            Some(Err(fault)) => {
                Err(Error::corruption(reader.name(), reader.offset(frame), format_args!("a frame {fault}")))
            }
            None => Err(Error::corruption(reader.name(), reader.offset(frame), "the segment ends before an entry")),
        }
    }
}

impl<E: Env> std::fmt::Debug for GroupLog<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "GroupLog({}, {:?}, up to {:?})", self.dir.display(), self.state, self.entries.last())
    }
}

#[cfg(test)]
mod tests;
