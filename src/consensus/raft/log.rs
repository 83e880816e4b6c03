//! One segmented log that stores the Raft state and entries for all groups on a node.
//!
//! ```text
//! group.stage(..) for each group with new state -> ONE frame -> log.write(frame) -> group.written(..)
//! ```
//!
//! Each pass of a worker's `Ready` loop writes one frame, so its hard states and entries are persisted atomically. The
//! frame is synced before any message that depends on it is sent. Each [`GroupLog`] is owned by the group's worker,
//! while the [`NodeLog`] is shared between threads.
//!
//! **Truncation.** Each group belongs to a single-threaded *worker*. When a worker no longer needs a segment, it
//! appends and syncs the state of all its groups with their new *bases* (last compacted entries). Older segments can
//! then be deleted unless they hold retained entries, so an idle group never pins them. Because whole segments are
//! deleted, the log can start at any frame.
//!
//! **Full disk.** The active segment cannot be deleted but may hold most of the log, so it is sealed early once much
//! of it is obsolete.
//!
//! **Key rotation.** A segment keeps its encryption key, so the entries in one with an old key are flushed early.
//! Truncation then deletes it as soon as no peer needs it.
//!
//! **Limits:** opening reads the whole log.

use super::entries::{EntryIndex, EntryLocation};
use super::format::{self, State};
use super::replay::Replays;
use super::types::{Entry, EntryId, Generation, GroupId, HardState, ReplicaId};
use ::bytes::Bytes;
use aidb_engine::base::coding::get_u64;
use aidb_engine::base::{Error, Result};
use aidb_engine::log::format::FrameKind;
use aidb_engine::log::read::{ReadAt, SegmentReader};
use aidb_engine::log::{Append, Appended, KeyRing, Log, LogOptions, Lsn};
use aidb_env::disk::insist;
use aidb_env::planted;
use aidb_env::{Env, Mutex, hooks};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The implicit entry that precedes a new group's log. It is a constant so that new nodes agree on it.
pub(crate) const BASE: EntryId = EntryId { index: 1, term: 1 };
/// Target number of segments in a full log, subject to the segment size limits.
const TARGET_SEGMENTS: u64 = 16;
const SEGMENT_BYTES_MIN: u64 = if cfg!(test) { 8 << 10 } else { 64 << 10 };
/// Segment sizes are rounded up to a multiple of this.
const PAGE_BYTES: u64 = 4096;
/// Headroom for in-flight entries when the disk fills up is `1 / HEADROOM_DIVISOR` of a segment, capped at this size.
const HEADROOM_BYTES_MAX: u64 = 1 << 20;
const HEADROOM_DIVISOR: u64 = 16;
/// Divisor for the share of the headroom that is reserved for votes and terms.
const VOTES_DIVISOR: usize = 4;
/// A log opened on a full disk has only 64 KiB to write to. So that deletes still fit, entries up to this size need to
/// leave at most `SHORT_VOTES_BYTES` free for votes and terms.
const SMALL_ENTRY_BYTES: usize = 32 << 10;
const SHORT_VOTES_BYTES: usize = 8 << 10;

/// How many times to retry opening a segment while file descriptors are exhausted.
const OPEN_RETRIES_MAX: u32 = 100;
const OPEN_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The log shared by all groups on a node.
pub(super) struct NodeLog {
    env: Env,
    pub(super) log: Log,
    /// For each worker, the earliest log position that its groups still need.
    needed: Vec<AtomicU64>,
    headroom_bytes: usize,
    /// The encryption key of new segments, 0 for none.
    key_id: u32,
    /// Whether a space reservation has failed since a segment was last deleted.
    was_full: AtomicBool,
    /// Whether to roll the active segment, because the disk is full and much of the segment is obsolete.
    wants_roll: AtomicBool,
    /// Number of syncs waited for. `sync_nanos` is the total wait time.
    sync_count: AtomicU64,
    sync_nanos: AtomicU64,
}

/// The result of reserving log space for entries.
#[derive(Debug)]
pub(super) enum Room {
    Enough,
    /// These entries fit, but the headroom is running out. Holds the reservation error.
    Last(Error),
    /// Only votes and terms still fit. Holds the reservation error.
    Nothing(Error),
}

impl Room {
    /// Returns whether the entries fit.
    pub(super) fn has_space(&self) -> bool {
        !matches!(self, Room::Nothing(_))
    }

    /// Returns the reservation error if space is low or exhausted.
    pub(super) fn into_shortage(self) -> Option<Error> {
        match self {
            Room::Enough => None,
            Room::Last(cause) | Room::Nothing(cause) => Some(cause),
        }
    }
}

/// One group's view of the shared log.
pub(super) struct GroupLog {
    env: Env,
    log: Log,
    dir: PathBuf,
    group: GroupId,
    /// Whether the group has a STATE record in the log.
    has_begun: bool,
    state: State,
    entries: EntryIndex,
    staged: Option<StagedRecords>,
    /// Whether the next STATE record must mark the replica as recovered.
    joins: bool,
    /// Cache of the most recently read segment and frame.
    reader: Mutex<Option<LastRead>>,
}

/// An open segment and its most recently read frame.
struct LastRead {
    reader: Arc<SegmentReader>,
    frame: Lsn,
    payload: Bytes,
}

impl LastRead {
    /// Returns whether the segment is known to contain the frame at `lsn`.
    fn contains(&self, lsn: Lsn) -> bool {
        self.reader.header().base_lsn <= lsn.0 && self.reader.end_lsn().is_some_and(|end| lsn < end)
    }
}

/// Records in a frame that is not durable yet.
struct StagedRecords {
    state: Option<State>,
    entries: Vec<Entry>,
    /// Each entry's data offset within the frame.
    offsets: Vec<usize>,
}

/// Configuration for opening a [`NodeLog`].
#[derive(Clone, Copy, Debug)]
pub(super) struct LogConfig {
    /// The replica ID that every group starts with in a new log.
    pub(super) replica: ReplicaId,
    /// Whether the node is joining existing groups, in which case a new log stays empty until the first snapshot.
    pub(super) joins: bool,
    pub(super) groups: usize,
    /// Number of *deferred* groups, which have the highest IDs and write nothing until [started](NodeLog::begin).
    pub(super) later: usize,
    pub(super) workers: usize,
    /// Approximate log size limit.
    pub(super) bytes_max: u64,
}

impl LogConfig {
    /// Returns the segment size.
    fn segment_bytes(&self) -> u64 {
        let bytes = (self.bytes_max / TARGET_SEGMENTS).min(LogOptions::default().segment_bytes);
        bytes.max(SEGMENT_BYTES_MIN).next_multiple_of(PAGE_BYTES)
    }

    /// Returns the initial state for a group whose log starts after `base`.
    fn initial_state(&self, group: GroupId, base: EntryId) -> State {
        let hard = HardState { term: base.term, vote: 0, commit: base.index };
        State { replica: self.replica.0, life: Generation::first_of(group), is_new: true, hard, base }
    }
}

impl NodeLog {
    /// Opens the log in `dir`, or creates one.
    #[cfg(test)]
    pub(super) fn open(env: &Env, dir: &Path, log_config: LogConfig) -> Result<(NodeLog, Vec<GroupLog>)> {
        NodeLog::open_with(env, dir, log_config, None, None)
    }

    /// Opens or creates the log in `dir`, encrypted with `keys`. If `base` is set, a new log's groups start after it.
    ///
    /// # Errors
    /// Fails if an encryption key is missing, if the log is corrupt or belongs to a different node or group count, or
    /// on an I/O error.
    pub(super) fn open_with(
        env: &Env,
        dir: &Path,
        log_config: LogConfig,
        keys: Option<KeyRing>,
        base: Option<EntryId>,
    ) -> Result<(NodeLog, Vec<GroupLog>)> {
        // A simulation shrinks the segments, so that a few writes are enough to truncate the log.
        let segment_bytes = log_config.segment_bytes() / hooks::limit("raft.segment_divisor", 1);
        let options = LogOptions { segment_bytes, keys, ..LogOptions::default() };
        let mut replays = Replays::new(&log_config, dir);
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
                replayed.unwrap_or_else(|| (log_config.initial_state(group, base), EntryIndex::new(base)));
            GroupLog { has_begun, ..GroupLog::new(env, &log, dir, group, state, entries) }
        };
        let mut groups: Vec<GroupLog> = replayed.into_iter().enumerate().map(group_log).collect();

        let log = NodeLog {
            env: env.clone(),
            log,
            needed: (0..log_config.workers).map(|_| AtomicU64::new(0)).collect(),
            headroom_bytes: (options.segment_bytes / HEADROOM_DIVISOR).min(HEADROOM_BYTES_MAX) as usize,
            key_id: options.keys.as_ref().map_or(0, KeyRing::current),
            was_full: AtomicBool::new(false),
            wants_roll: AtomicBool::new(false),
            sync_count: AtomicU64::new(0),
            sync_nanos: AtomicU64::new(0),
        };
        if is_new {
            log.write_initial_states(&mut groups)?;
        }
        Ok((log, groups))
    }

    /// Writes a new log's first frame, which holds the initial state of every non-deferred group.
    fn write_initial_states(&self, groups: &mut [GroupLog]) -> Result<()> {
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

    /// Starts one of the deferred groups of `worker`. Afterwards, only binaries that know about the group can open
    /// the log.
    ///
    /// # Errors
    /// Same as [`write`](Self::write).
    pub(super) fn begin(&self, worker: usize, group: &mut GroupLog) -> Result<()> {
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

    /// Closes the log for all groups.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(super) fn close(&self) -> Result<()> {
        self.log.close()
    }

    /// Returns this log's unique ID.
    pub(super) fn identity(&self) -> u64 {
        get_u64(&self.log.log_id(), 0).expect("16 bytes")
    }

    /// Returns the size of the log in bytes.
    pub(super) fn bytes(&self) -> u64 {
        let begin = self.log.segments().first().map_or(0, |first| first.base_lsn.0);
        self.log.end().0.saturating_sub(begin)
    }

    /// Returns the end of the last sealed segment that has an old encryption key, or 0 if there is none.
    pub(super) fn old_keys_end(&self) -> u64 {
        let segments = self.log.segments();
        let old = segments.iter().filter(|segment| segment.key_id != self.key_id);
        old.filter_map(|segment| segment.end_lsn).max().map_or(0, |end| end.0)
    }

    /// Tries to reserve `bytes` for new entries, and reports how much room is left.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(super) fn make_room(&self, bytes: usize) -> Result<Room> {
        // A log that was opened on a full disk is already using its reserve.
        let reserved = self.log.check_reserve().and_then(|()| self.log.reserve(bytes + self.headroom_bytes));
        let Err(cause) = reserved else { return Ok(Room::Enough) };
        self.was_full.store(true, Ordering::Relaxed);
        if !cause.is_transient() {
            return Err(cause);
        }

        // The entries may still fit, if they leave space for votes and terms.
        let mut votes_bytes = self.headroom_bytes / VOTES_DIVISOR;
        if bytes <= SMALL_ENTRY_BYTES {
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
    /// harmless. After an I/O error the log's contents are unknown and the node must stop.
    pub(super) fn write(&self, frame: &[u8]) -> Result<Lsn> {
        if frame.is_empty() {
            return Ok(Lsn(0));
        }
        let appended = self.append(frame)?;
        planted!("raft_ack_before_sync" => return Ok(appended.lsn));
        self.sync(appended)
    }

    /// Like [`write`](Self::write), for a frame of [tombstones](GroupLog::successor).
    pub(super) fn write_tombstones(&self, frame: &[u8]) -> Result<Lsn> {
        let appended = self.append(frame)?;
        planted!("raft_tombstone_not_synced" => return Ok(appended.lsn));
        self.sync(appended)
    }

    /// Like [`write`](Self::write), for a frame of new bases.
    fn write_bases(&self, frame: &[u8]) -> Result<Lsn> {
        let appended = self.append(frame)?;
        planted!("raft_rewrite_not_synced" => return Ok(appended.lsn));
        self.sync(appended)
    }

    fn append(&self, frame: &[u8]) -> Result<Appended> {
        let append = Append { kind: FrameKind::Data, count: 1, first_id: Some(0), tag: 1, parts: &[frame] };
        // The append must be all-or-nothing if space runs out.
        self.log.append_alone(&append)
    }

    /// Returns the number of syncs waited for and the total wait time.
    pub(super) fn syncs(&self) -> (u64, Duration) {
        (self.sync_count.load(Ordering::Relaxed), Duration::from_nanos(self.sync_nanos.load(Ordering::Relaxed)))
    }

    fn sync(&self, appended: Appended) -> Result<Lsn> {
        let started = self.env.now();
        let synced = self.log.sync_to(appended.end);
        self.sync_count.fetch_add(1, Ordering::Relaxed);
        let waited = self.env.now().since(started);
        self.sync_nanos.fetch_add(waited.as_nanos() as u64, Ordering::Relaxed);

        planted!("raft_sync_error_ignored" => return Ok(appended.lsn));
        synced?;
        Ok(appended.lsn)
    }

    /// Drops entries up to the given index for each of the `groups` of `worker`, but only if that frees a segment and
    /// there is space to record it.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(super) fn compact(&self, worker: usize, mut groups: Vec<(&mut GroupLog, u64)>) -> Result<()> {
        groups.retain(|(group, _)| group.has_begun);
        if groups.is_empty() {
            self.needed[worker].store(u64::MAX, Ordering::Release);
            return Ok(());
        }

        // The first position that any of the groups still needs.
        let first_kept = |(group, index): &(&mut GroupLog, u64)| {
            let new_base = group.entries.base().index.max(*index);
            group.location(new_base + 1)
        };
        let needed = groups.iter().map(first_kept).min().unwrap_or(0);

        // Only whole segments are deleted, so on a full disk, roll the active one if much of it is obsolete.
        let files = self.log.segments();
        let obsolete_bytes = files.last().map_or(0, |last| needed.saturating_sub(last.base_lsn.0));
        if obsolete_bytes > 2 * self.headroom_bytes as u64 && self.was_full.load(Ordering::Relaxed) {
            self.wants_roll.store(true, Ordering::Relaxed);
        }

        // New bases cost a sync, which is only worthwhile if the worker releases a segment.
        let mut boundaries = files.iter().skip(1).map(|file| file.base_lsn.0);
        let last_passed = boundaries.rfind(|boundary| *boundary <= needed);
        let frees_segment = last_passed.is_some_and(|boundary| boundary > self.needed[worker].load(Ordering::Acquire));
        if !frees_segment {
            return Ok(());
        }

        // The new bases must be durable before any segment is deleted.
        match self.move_bases(&mut groups) {
            Ok(()) => self.needed[worker].store(needed, Ordering::Release),
            Err(error) if error.is_transient() => return Ok(()),
            Err(error) => return Err(error),
        }
        hooks::reached("raft.log_cut");
        Ok(())
    }

    /// Persists each group's state with the given index as its new base. Idle groups are included, because their last
    /// STATE record may be in a segment that is about to be deleted. Changes nothing if the disk is full.
    fn move_bases(&self, groups: &mut [(&mut GroupLog, u64)]) -> Result<()> {
        let mut frame = Vec::new();
        for (group, index) in groups.iter_mut() {
            planted!("raft_cut_past_quiet_group" => if group.entries.location(*index).is_none() { continue });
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

    /// Deletes the segments that no worker needs.
    fn delete_unneeded_files(&self) -> Result<()> {
        let needed = self.needed.iter().map(|needed| needed.load(Ordering::Acquire)).min();
        self.log.truncate_before(Lsn(needed.unwrap_or(0)))
    }

    /// Deletes obsolete segments and preallocates the next one. May block.
    ///
    /// # Errors
    /// Fails on a full disk or an I/O error. The log remains usable without the preallocated segment.
    pub(super) fn maintain_files(&self) -> Result<()> {
        let bytes_when_full = self.was_full.load(Ordering::Relaxed).then(|| self.bytes());
        self.delete_unneeded_files()?;
        if bytes_when_full.is_some_and(|before| self.bytes() < before) {
            // Free the dropped segments, which would otherwise be kept for reuse.
            self.was_full.store(false, Ordering::Relaxed);
            self.log.release_space();
        }

        if self.is_active_segment_corrupt() {
            // Seal the corrupt segment, because only sealed segments can be deleted.
            self.log.seal()?;
        }

        if self.wants_roll.swap(false, Ordering::Relaxed) {
            let sealed = self.log.seal();
            if sealed.is_err() {
                // Releasing the active segment's preallocated space makes enough room for the next segment.
                self.log.release_space();
                self.log.seal()?;
            }
        }

        if self.log.wants_spare() {
            self.log.prepare_spare()?;
        }
        self.log.roll_ahead()
    }

    fn is_active_segment_corrupt(&self) -> bool {
        let Some((damaged, _)) = self.log.damage() else { return false };
        self.log.segments().last().is_some_and(|last| last.number == damaged)
    }
}

impl GroupLog {
    fn new(env: &Env, log: &Log, dir: &Path, group: GroupId, state: State, entries: EntryIndex) -> GroupLog {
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
            reader: Mutex::new(None),
        }
    }

    /// Returns the log for an empty `replica` that replaces this one, and adds its tombstone to `frame`. That frame
    /// must be durable before the group writes another and before the old replica's data is dropped.
    pub(super) fn successor(&self, frame: &mut Vec<u8>, replica: ReplicaId, generation: Generation) -> GroupLog {
        assert!(generation > self.state.life && self.staged.is_none(), "{generation:?} cannot follow {:?}", self.state);

        let state = State::tombstone(replica, generation);
        format::put_state(frame, self.group, &state);
        GroupLog::new(&self.env, &self.log, &self.dir, self.group, state, EntryIndex::new(state.base))
    }

    /// Reports the log's memory usage to `share`, which returns the new entry cache limit.
    pub(super) fn fit_memory(&mut self, applied: u64, share: impl FnOnce(usize) -> usize) {
        if applied >= self.entries.last().index {
            self.entries.evict_oversized();
        }
        self.entries.limit_recent(share(self.entries.memory_bytes()));
    }

    /// Takes the log, leaving an empty one in its place.
    pub(super) fn take(&mut self) -> GroupLog {
        let no_entries = EntryIndex::new(self.state.base);
        let empty = GroupLog::new(&self.env, &self.log, &self.dir, self.group, self.state, no_entries);
        std::mem::replace(self, empty)
    }

    /// Builds a corruption error for entries that have gone missing from the log.
    pub(super) fn lost_entries(&self, what: impl std::fmt::Display) -> Error {
        Error::corruption(&self.dir, self.log.end().0, what)
    }

    /// Returns whether a segment is corrupt. Truncating past it repairs the log.
    pub(super) fn is_damaged(&self) -> bool {
        self.log.damage().is_some()
    }

    /// Returns the durable Raft state.
    pub(super) fn hard_state(&self) -> HardState {
        self.state.hard
    }

    /// Returns whether the group has started.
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

    /// Marks the replica as recovered in the next STATE record.
    pub(super) fn join(&mut self) {
        self.joins = self.state.is_new;
    }

    /// Returns whether the end of recovery has yet to be staged.
    pub(super) fn joins(&self) -> bool {
        self.joins
    }

    /// Returns the entry index.
    pub(super) fn entries(&self) -> &EntryIndex {
        &self.entries
    }

    /// Returns the log size from entry `index` onward, including other groups' records.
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

    /// Returns whether an entry after `index` begins before the position `end`.
    pub(super) fn has_entry_before(&self, index: u64, end: u64) -> bool {
        end > 0 && self.location(index.max(self.entries.base().index) + 1) < end
    }

    /// Returns the position where the entry at `index` begins, or the end of the log if the entry does not exist yet.
    fn location(&self, index: u64) -> u64 {
        match self.entries.location(index) {
            // Use the entry header's position, because empty data may sit exactly at the end of a segment.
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
    /// `generation`, which is durable.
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

        // Replay recognizes a snapshot by the change of generation, and may start at any frame.
        if self.entries.last().index > base.index {
            format::put_state(frame, self.group, &self.state);
        }
        self.put(frame, Some(State { hard, life: generation, base, ..self.state }), entries);
    }

    /// Stages a new base that drops any entries up to `index`.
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
            // Piggyback the end of recovery on whichever STATE record comes next.
            state.is_new = self.state.is_new && !self.joins;
            self.joins = false;
            format::put_state(frame, self.group, state);
        }

        let mut offsets = Vec::new();
        if let Some(first) = entries.first() {
            // A staged base is not in the entry index yet, so check it separately.
            let base = state.unwrap_or(self.state).base;
            let before = first.mark.index - 1;
            let term_before = if before == base.index { Some(base.term) } else { self.entries.term(before) };
            offsets = format::put_entries(frame, self.group, term_before.expect("entries continue the log"), &entries);
        }

        self.staged = Some(StagedRecords { state, entries, offsets });
    }

    /// Discards the staged records after their frame failed to be written.
    fn unstage(&mut self) {
        let Some(StagedRecords { state: Some(state), .. }) = self.staged.take() else { return };

        // Leave it to the next STATE record to mark the end of recovery.
        if self.state.is_new && !state.is_new {
            self.joins = true;
        }
    }

    /// Applies the staged records once their frame is durable at `lsn`.
    pub(super) fn written(&mut self, lsn: Lsn) {
        let Some(StagedRecords { state, entries, offsets }) = self.staged.take() else { return };
        if let Some(state) = state {
            self.entries.move_base(state.base);
            if state.base != self.state.base {
                // Close the cached segment, because a deleted file keeps its disk space while it is open.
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

    /// Reads the entries in `from..to`, up to `bytes_max` bytes. The first entry is returned regardless of its size.
    ///
    /// # Errors
    /// Fails on an I/O error.
    ///
    /// # Panics
    /// Panics if a requested entry is not in the log.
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
    fn open_segment(&self, number: u64) -> Result<Arc<SegmentReader>> {
        for _ in 0..OPEN_RETRIES_MAX {
            match self.log.open_segment(number) {
                Err(error) if error.is_out_of_descriptors() => self.env.sleep(OPEN_RETRY_DELAY),
                opened => return opened,
            }
        }
        self.log.open_segment(number)
    }

    /// Returns the number of the segment that contains `location`.
    fn segment_of(&self, location: EntryLocation) -> u64 {
        let segments = self.log.segments();
        segments
            .iter()
            .rfind(|segment| segment.base_lsn <= location.frame)
            .expect("segments that are still needed exist")
            .number
    }

    /// Reads an entry's data from disk. The whole frame is read and cached, because it is checksummed and encrypted as
    /// a unit and often holds several entries.
    fn read_at(&self, location: EntryLocation) -> Result<Bytes> {
        let frame = location.frame;
        let mut cached = self.reader.lock();

        // If the cached segment does not contain the frame, close it before opening another.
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

    /// Reads and verifies a frame's payload.
    fn read_frame(&self, reader: &Arc<SegmentReader>, frame: Lsn) -> Result<Bytes> {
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

impl std::fmt::Debug for GroupLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "GroupLog({}, {:?}, up to {:?})", self.dir.display(), self.state, self.entries.last())
    }
}

#[cfg(test)]
mod tests;
