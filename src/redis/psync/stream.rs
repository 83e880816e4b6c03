//! [`Stream`], the replication stream: the commands sent to replicas, in the order in which they were applied.
//!
//! ```text
//! turn()                 one writer at a time
//!   append(commands)     adds them to the backlog, hidden from replicas; returns the position to store
//!   (the store logs data and position; it may show them only after the turn)
//!   commit()             replicas see them; dropping the turn instead rolls them back
//! reader.read(..)        each replica reads at its own pace
//! ```
//!
//! The most recent bytes are kept in memory, and [`keep_on_disk`](Stream::keep_on_disk) adds a longer on-disk backlog.
//!
//! While the stream is enabled, every database write takes a *turn*, an exclusive write lock that is acquired after all
//! other locks. Waiters sleep on a condition variable, so that the server can run other work in the meantime.
//!
//! **Invariants**
//! - R1: the dataset reflects exactly the commands before its position, because data and position are written
//!   atomically.
//! - R2: a replica sees only bytes whose data is in the store; with [`set_shows_synced`](Stream::set_shows_synced) only
//!   those that survive a power loss.
//! - R4: a full resync snapshot is taken during a turn, once all earlier writes are visible, so it matches its stated
//!   position.
//! - R7: the backlog retains every byte that a reader needs, unless the reader exceeds the lag limit and is
//!   disconnected. The limit is the on-disk backlog's size or lag limit if there is one, and otherwise comes from
//!   [`set_limits`](Stream::set_limits).
//!
//! **Tripped by** `repl_place_apart`, `repl_shown_early`, `server_stream_unsynced`, `repl_copy_beside_place` and
//! `repl_cut_under_feed`.

use super::backlog::Backlog;
use super::disk::DiskBacklog;
use super::framing::{StreamCommand, put_commands};
use super::{History, ReplicationId, StreamPosition};
use aidb_engine::base::sorted_map::SortedMap;
use aidb_engine::base::{Error, ErrorKind, Result, logging};
use aidb_env::planted;
use aidb_env::{Condvar, Mutex};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// The default `repl-backlog-size`, in bytes.
const DEFAULT_BACKLOG_BYTES: u64 = 1 << 20;

type WakeFn = Box<dyn Fn() + Send + Sync>;
type OpenBacklogFn = Box<dyn Fn() -> Result<DiskBacklog> + Send + Sync>;

/// The replication stream, with one writer at a time and an independent reader for each replica.
pub struct Stream {
    is_on: AtomicBool,
    /// The offset up to which commands have been written to the store.
    written: AtomicU64,
    /// Whether any reader is waiting for new bytes.
    has_waiting_reader: AtomicBool,
    inner: Mutex<Inner>,
    /// Signalled when a turn ends.
    turn_ended: Condvar,
    wake: OnceLock<WakeFn>,
    disk: Mutex<DiskState>,
    /// The on-disk backlog's start offset, or `u64::MAX` if there is none.
    disk_start: AtomicU64,
    /// Set if the last write failed in the store. The next write then reaches the on-disk backlog only when it commits.
    has_failed_write: AtomicBool,
}

/// The on-disk backlog, which may only be modified while holding the turn.
struct DiskState {
    open: Option<OpenBacklogFn>,
    backlog: Option<DiskBacklog>,
    /// The backlog outgrows its size for readers that lag by no more than this.
    lag_bytes_max: u64,
}

impl DiskState {
    /// Deletes the backlog. If it ran out of space, it may be recreated later.
    fn disable(&mut self, error: &Error) {
        logging::warn!(%error, "disabling the on-disk backlog; disconnected replicas may need a full resync"
        );
        if *error.kind() != ErrorKind::NoSpace {
            self.open = None;
        }
        if let Some(Err(error)) = self.backlog.take().map(DiskBacklog::remove) {
            logging::warn!(%error, "failed to remove the on-disk backlog");
        }
    }
}

struct Inner {
    /// Whether a writer currently holds the turn.
    is_turn_held: bool,
    history: History,
    /// The dataset's position.
    position: StreamPosition,
    /// The stream's selected database, or `None` if the next command must emit a `SELECT`.
    selected: Option<u32>,
    /// The offset up to which the data survives a power loss.
    synced: u64,
    shows_synced: bool,
    backlog: Backlog,
    backlog_bytes: u64,
    /// Maximum reader lag in bytes, or 0 for no limit.
    lag_bytes_max: u64,
    /// Readers that lag by no more than this do not depend on the on-disk backlog, which shrinks as the disk fills.
    memory_lag_bytes_max: u64,
    /// Each reader's current offset, by reader ID.
    readers: SortedMap<u64, u64>,
    next_reader: u64,
}

/// A snapshot of the stream's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamReport {
    /// The current and previous replication IDs.
    pub history: History,
    /// The dataset's position.
    pub position: StreamPosition,
    /// The earliest offset that a replica can resume from.
    pub backlog_start: u64,
    /// The offset up to which the data survives a power loss.
    pub synced: u64,
}

/// The error returned when a replica cannot continue, because it lags too far behind or the dataset was replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CutOff;

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stream").field("is_on", &self.is_on).field("written", &self.written).finish_non_exhaustive()
    }
}

impl Default for Stream {
    /// Creates a disabled stream.
    fn default() -> Stream {
        let inner = Inner {
            is_turn_held: false,
            history: History::new(ReplicationId([0; 20])),
            position: StreamPosition::default(),
            selected: None,
            synced: 0,
            shows_synced: false,
            backlog: Backlog::new(0, DEFAULT_BACKLOG_BYTES),
            backlog_bytes: DEFAULT_BACKLOG_BYTES,
            lag_bytes_max: 0,
            memory_lag_bytes_max: 0,
            readers: SortedMap::new(),
            next_reader: 0,
        };

        Stream {
            is_on: AtomicBool::new(false),
            written: AtomicU64::new(0),
            has_waiting_reader: AtomicBool::new(false),
            inner: Mutex::new(inner),
            turn_ended: Condvar::default(),
            wake: OnceLock::new(),
            disk: Mutex::new(DiskState { open: None, backlog: None, lag_bytes_max: 0 }),
            disk_start: AtomicU64::new(u64::MAX),
            has_failed_write: AtomicBool::new(false),
        }
    }
}

impl Stream {
    /// Enables the on-disk backlog. The next [`prepare`](Self::prepare) calls `open` to open it.
    pub fn keep_on_disk(&self, open: impl Fn() -> Result<DiskBacklog> + Send + Sync + 'static) {
        self.disk.lock().open = Some(Box::new(open));
    }

    /// Prepares the on-disk backlog before the dataset changes position or stream. If the data is at `offset` in the
    /// stream described by `history`, that stream's earlier bytes are kept.
    pub fn prepare(&self, offset: u64, history: Option<&History>) {
        let mut disk = self.disk.lock();
        if disk.backlog.is_none()
            && let Some(open) = &disk.open
        {
            match open() {
                Ok(backlog) => disk.backlog = Some(backlog),
                Err(error) if *error.kind() == ErrorKind::NoSpace => {}
                Err(error) => disk.disable(&error),
            }
        }

        self.update_disk(&mut disk, |backlog| match history {
            Some(history) if backlog.belongs_to(history, offset) => backlog.resume_at(offset),
            _ => backlog.clear(offset),
        });
    }

    /// Applies a change to the on-disk backlog, if any. On failure it is dropped, and replicas are served from memory.
    fn update_disk(&self, disk: &mut DiskState, change: impl FnOnce(&mut DiskBacklog) -> Result<()>) {
        let Some(backlog) = &mut disk.backlog else { return };
        backlog.retain_from(self.slowest_reader_within(disk.lag_bytes_max));
        let start = match change(backlog) {
            Ok(()) => backlog.start(),
            Err(error) => {
                disk.disable(&error);
                u64::MAX
            }
        };
        self.disk_start.store(start, Ordering::Release);
    }

    /// Returns the lowest offset among the readers that lag by at most `bytes_max`.
    fn slowest_reader_within(&self, bytes_max: u64) -> Option<u64> {
        if bytes_max == 0 {
            return None;
        }
        let inner = self.inner.lock();
        let oldest = inner.position.offset.saturating_sub(bytes_max);
        inner.readers.values().copied().filter(|reached| *reached >= oldest).min()
    }

    /// Lets the on-disk backlog grow to `bytes_max` while a reader needs that much.
    pub(crate) fn set_disk_lag_limit(&self, bytes_max: u64) {
        self.disk.lock().lag_bytes_max = bytes_max;
    }

    /// Keeps up to `bytes_max` in memory while a reader needs that much, even if there is an on-disk backlog.
    pub(crate) fn set_memory_lag_limit(&self, bytes_max: u64) {
        self.inner.lock().memory_lag_bytes_max = bytes_max;
    }

    /// Returns whether the backlog is also kept on disk.
    pub(crate) fn has_disk(&self) -> bool {
        self.disk_start.load(Ordering::Acquire) != u64::MAX
    }

    /// Sets the on-disk backlog's size limit, which takes effect at the next trim.
    pub fn resize_disk(&self, bytes_max: u64) {
        if let Some(backlog) = &mut self.disk.lock().backlog {
            backlog.set_bytes_max(bytes_max);
        }
    }

    /// Shrinks, deletes or recreates the on-disk backlog to fit its limits and the free space. Must be called
    /// regularly.
    pub fn trim_disk(&self) {
        let can_recreate = || self.is_on() && self.disk.lock().open.is_some();
        if self.has_disk() || can_recreate() {
            let turn = self.turn();
            if !self.has_disk() && can_recreate() {
                let (history, position) = turn.state();
                self.prepare(position.offset, Some(&history));
            }
            self.update_disk(&mut self.disk.lock(), DiskBacklog::trim);
        }
    }

    /// Syncs the on-disk backlog. Call this before syncing the dataset, so that a power loss does not leave the backlog
    /// behind it.
    pub fn sync_disk(&self) {
        if self.has_disk() {
            let sync = self.disk.lock().backlog.as_ref().map(DiskBacklog::syncer);
            if let Some(Err(error)) = sync.map(|sync| sync()) {
                self.update_disk(&mut self.disk.lock(), |_| Err(error));
            }
        }
    }

    /// Sets the function that wakes readers when there are new bytes. Only the first call has an effect.
    pub fn on_append(&self, wake: impl Fn() + Send + Sync + 'static) {
        let _ = self.wake.set(Box::new(wake));
    }

    /// Sets the in-memory backlog size and the maximum reader lag, both in bytes.
    pub fn set_limits(&self, backlog_bytes: u64, lag_bytes_max: u64) {
        let mut inner = self.inner.lock();
        inner.backlog_bytes = backlog_bytes;
        inner.lag_bytes_max = lag_bytes_max;
    }

    /// Sets whether replicas only see data that survives a power loss (`appendfsync always`).
    pub fn set_shows_synced(&self, shows_synced: bool) {
        self.inner.lock().shows_synced = shows_synced;
    }

    /// Returns whether any bytes are being withheld from replicas until the next sync.
    pub fn awaits_sync(&self) -> bool {
        let inner = self.inner.lock();
        inner.visible() < inner.position.offset
    }

    /// Starts the stream at the dataset's position, or continues there with a new history. The caller must ensure that
    /// no write is in progress. If the ID changes, readers are disconnected so that replicas reconnect and learn the
    /// new one.
    pub fn begin(&self, history: History, position: StreamPosition) {
        let mut inner = self.inner.lock();
        let continues = self.is_on() && inner.position == position;
        if !continues {
            inner.backlog = Backlog::new(position.offset, inner.backlog_bytes);
            inner.synced = position.offset;
        }
        if !continues || inner.history.id != history.id {
            inner.readers.clear();
        }

        inner.history = history;
        inner.position = position;
        inner.selected = None;
        self.written.store(position.offset, Ordering::Release);
        self.is_on.store(true, Ordering::Release);
        drop(inner);
        self.wake_readers();
    }

    /// Disables the stream and disconnects its readers. The caller must ensure that no write is in progress.
    pub fn end(&self) {
        let mut inner = self.inner.lock();
        self.is_on.store(false, Ordering::Release);
        inner.backlog = Backlog::new(inner.position.offset, inner.backlog_bytes);
        inner.readers.clear();
        drop(inner);
        self.wake_readers();
    }

    /// Disables the stream, but lets its readers finish. The caller must ensure that no write is in progress.
    pub(crate) fn retire(&self) {
        self.is_on.store(false, Ordering::Release);
    }

    /// Frees both backlogs of a stream that is disabled and has no readers.
    pub(crate) fn release_if_unused(&self) {
        let _turn = self.turn();
        if self.is_on() || !self.inner.lock().readers.is_empty() {
            return;
        }

        self.end();
        let backlog = self.disk.lock().backlog.take();
        self.disk_start.store(u64::MAX, Ordering::Release);
        if let Some(Err(error)) = backlog.map(DiskBacklog::remove) {
            logging::warn!(%error, "failed to remove the on-disk backlog");
        }
    }

    /// Drops the part of the on-disk backlog that does not use the current encryption key.
    pub(crate) fn drop_old_keys(&self) {
        let _turn = self.turn();
        self.update_disk(&mut self.disk.lock(), DiskBacklog::drop_old_keys);
    }

    /// Returns whether the stream is enabled, in which case writes must be appended to it.
    #[inline]
    pub fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Acquire)
    }

    /// Returns the offset up to which commands have been written to the store.
    #[inline]
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    /// Records that all data up to `offset` survives a power loss.
    pub fn note_synced(&self, offset: u64) {
        let mut inner = self.inner.lock();
        if offset <= inner.synced || !self.is_on() {
            return;
        }
        inner.synced = offset;
        let shows_synced = inner.shows_synced;
        drop(inner);
        if shows_synced {
            self.wake_readers();
        }
    }

    /// Returns the stream's state, for `INFO` and the stored replication records.
    pub fn report(&self) -> StreamReport {
        let inner = self.inner.lock();
        StreamReport {
            history: inner.history.clone(),
            position: inner.position,
            backlog_start: inner.backlog.start().min(self.disk_start.load(Ordering::Acquire)),
            synced: inner.synced,
        }
    }

    /// Blocks until no other thread is writing, and excludes other writers until the turn ends.
    pub fn turn(&self) -> Turn<'_> {
        let mut inner = self.inner.lock();
        while inner.is_turn_held {
            self.turn_ended.wait(&mut inner);
        }
        inner.is_turn_held = true;
        Turn { stream: self, pending_append: None, deferred: Vec::new() }
    }

    /// Attempts a partial resync for a replica at `offset` in stream `id`. Returns the current ID and a reader, or
    /// `None` if a full resync is needed.
    pub fn resume(self: &Arc<Self>, id: ReplicationId, offset: u64) -> Option<(ReplicationId, Reader)> {
        let mut inner = self.inner.lock();
        let start = inner.backlog.start().min(self.disk_start.load(Ordering::Acquire));
        let has_bytes = (start..=inner.position.offset).contains(&offset);
        if !self.is_on() || !has_bytes || !inner.history.includes(id, offset) {
            return None;
        }
        let current = inner.history.id;
        Some((current, self.add_reader(&mut inner, offset)))
    }

    fn add_reader(self: &Arc<Self>, inner: &mut Inner, offset: u64) -> Reader {
        let reader_id = inner.next_reader;
        inner.next_reader += 1;
        inner.readers.insert(reader_id, offset);
        Reader { stream: self.clone(), reader_id }
    }

    fn wake_readers(&self) {
        if self.has_waiting_reader.swap(false, Ordering::AcqRel)
            && let Some(wake) = self.wake.get()
        {
            wake();
        }
    }
}

impl Inner {
    /// Returns the offset of the last byte that readers may see.
    fn visible(&self) -> u64 {
        if self.shows_synced { self.synced.min(self.position.offset) } else { self.position.offset }
    }

    /// Trims the in-memory backlog. Without an on-disk backlog to fall back on, it keeps unread bytes and disconnects
    /// readers that exceed the lag limit.
    fn trim(&mut self, has_disk: bool) {
        let end = self.backlog.end();
        if end - self.backlog.start() <= self.backlog_bytes {
            return;
        }
        if has_disk {
            let oldest = end.saturating_sub(self.memory_lag_bytes_max).max(self.backlog.start());
            let needed = self.readers.values().copied().filter(|reached| *reached >= oldest).min().unwrap_or(end);
            return self.backlog.trim(needed.min(end - self.backlog_bytes));
        }
        if self.lag_bytes_max > 0 {
            let lag_bytes_max = self.lag_bytes_max.max(self.backlog_bytes);
            self.readers.retain(|_, reached| end - *reached <= lag_bytes_max);
        }
        let needed = self.readers.values().copied().min().unwrap_or(end);
        self.drop_before(needed.min(end - self.backlog_bytes));
    }

    /// Drops the bytes before `offset`. Panics if a reader still needs them.
    fn drop_before(&mut self, offset: u64) {
        let start = self.backlog.start();
        self.backlog.trim(offset);
        let dropped = start..self.backlog.start();
        assert!(!self.readers.values().any(|reached| dropped.contains(reached)), "the backlog retains unread bytes");
    }
}

/// Exclusive write access to a [`Stream`]. Dropping it without calling [`commit`](Self::commit) rolls back its append.
pub struct Turn<'s> {
    stream: &'s Stream,
    /// The selected database and position before the append, and the position after it.
    pending_append: Option<(Option<u32>, StreamPosition, StreamPosition)>,
    /// Bytes whose write to the on-disk backlog is deferred until the commit.
    deferred: Vec<u8>,
}

impl Turn<'_> {
    /// Appends commands and returns the resulting position, which must be stored atomically with the data.
    ///
    /// # Panics
    /// If this turn has already appended.
    pub fn append<'a>(&mut self, commands: impl Iterator<Item = StreamCommand<'a>>) -> StreamPosition {
        self.write(|out, selected| put_commands(out, selected, commands))
    }

    /// Like [`append`](Self::append), for commands such as `PING` that do not target a database.
    ///
    /// # Panics
    /// If this turn has already appended.
    pub fn append_bytes(&mut self, bytes: &[u8]) -> StreamPosition {
        self.write(|out, _| out.extend_from_slice(bytes))
    }

    /// Forwards bytes from this server's own master. `database` is the database selected after them.
    ///
    /// # Panics
    /// If this turn has already appended.
    pub fn pass_on(&mut self, bytes: &[u8], database: u32) -> StreamPosition {
        self.write(|out, selected| {
            out.extend_from_slice(bytes);
            *selected = Some(database);
        })
    }

    fn write(&mut self, write: impl FnOnce(&mut Vec<u8>, &mut Option<u32>)) -> StreamPosition {
        assert!(self.pending_append.is_none(), "a turn has one append");
        let mut inner = self.stream.inner.lock();
        let selected = inner.selected;
        let position = inner.position;
        let mut new_selected = selected;
        let mut appended = Vec::new();
        inner.backlog.append(|out| {
            let start = out.len();
            write(out, &mut new_selected);
            if self.stream.has_disk() {
                appended.extend_from_slice(&out[start..]);
            }
        });

        inner.selected = new_selected;
        let next = StreamPosition { offset: inner.backlog.end(), database: new_selected.unwrap_or(position.database) };
        self.pending_append = Some((selected, position, next));
        if self.stream.has_failed_write.load(Ordering::Relaxed) {
            self.deferred = appended;
        } else if !appended.is_empty() {
            let id = inner.history.id;
            drop(inner);
            self.append_to_disk(id, position.offset, &appended);
            inner = self.stream.inner.lock();
        }

        planted!("repl_shown_early" => {
            inner.position = next;
            drop(inner);
            self.stream.wake_readers();
        });
        next
    }

    fn append_to_disk(&self, id: ReplicationId, offset: u64, bytes: &[u8]) {
        self.stream.update_disk(&mut self.stream.disk.lock(), |backlog| backlog.append(id, offset, bytes));
    }

    /// Calls `inspect` with the stream's ID and the bytes that this turn has appended. Readers wait meanwhile.
    pub(crate) fn inspect_append(&self, inspect: &mut dyn FnMut(ReplicationId, &[u8])) {
        let inner = self.stream.inner.lock();
        inspect(
            inner.history.id,
            self.pending_append.map_or(&[], |(_, from, _)| inner.backlog.last_append(from.offset)),
        );
    }

    /// Returns the dataset's history and position.
    pub fn state(&self) -> (History, StreamPosition) {
        let inner = self.stream.inner.lock();
        (inner.history.clone(), inner.position)
    }

    /// Adds a reader for a replica whose snapshot is taken during this turn.
    pub fn reader(&self, stream: &Arc<Stream>) -> Reader {
        let mut inner = self.stream.inner.lock();
        // Replicas that ignore the snapshot's selected database expect the next command to select one.
        if self.pending_append.is_none() {
            inner.selected = None;
        }
        let offset = inner.position.offset;
        stream.add_reader(&mut inner, offset)
    }

    /// Publishes the append to readers. Its data must already be in the store.
    pub fn commit(mut self) {
        let Some((_, position, next)) = self.pending_append.take() else { return };
        if !self.deferred.is_empty() {
            self.append_to_disk(self.state().0.id, position.offset, &self.deferred);
            self.stream.has_failed_write.store(false, Ordering::Relaxed);
        }

        let mut inner = self.stream.inner.lock();
        inner.position = next;
        inner.trim(self.stream.has_disk());
        planted!("repl_cut_under_feed" => if !self.stream.has_disk() {
            let offset = inner.backlog.end().saturating_sub(inner.backlog_bytes).max(inner.backlog.start());
            inner.drop_before(offset);
        });
        self.stream.written.store(next.offset, Ordering::Release);
        drop(inner);
        self.stream.wake_readers();
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut inner = self.stream.inner.lock();
        if let Some((selected, position, _)) = self.pending_append.take() {
            inner.backlog.roll_back(position.offset);
            inner.selected = selected;
            inner.position = position;
            drop(inner);
            if !self.stream.has_failed_write.swap(true, Ordering::Relaxed) {
                self.stream.update_disk(&mut self.stream.disk.lock(), |backlog| backlog.roll_back(position.offset));
            }
            inner = self.stream.inner.lock();
        }

        inner.is_turn_held = false;
        drop(inner);
        self.stream.turn_ended.notify_one();
    }
}

/// Reads the stream for one replica.
pub struct Reader {
    stream: Arc<Stream>,
    reader_id: u64,
}

impl Reader {
    /// Appends new bytes to `out` until it holds at least `bytes_max`, and returns whether there were any. If not, the
    /// [`Stream::on_append`] callback fires as soon as more arrive.
    ///
    /// # Errors
    /// Fails if the replica needs a full resync.
    pub fn read(&mut self, out: &mut Vec<u8>, bytes_max: usize) -> Result<bool, CutOff> {
        let mut inner = self.stream.inner.lock();
        let reached = *inner.readers.get(&self.reader_id).ok_or(CutOff)?;
        let visible = inner.visible();
        assert!(visible <= self.stream.written(), "a reader gets only bytes whose data is written");
        if reached >= visible {
            self.stream.has_waiting_reader.store(true, Ordering::Release);
            return Ok(false);
        }

        let reached = match inner.backlog.read(reached, visible, bytes_max, out) {
            Some(reached) => reached,
            None => {
                drop(inner);
                let reached = self.read_disk(reached, visible, bytes_max, out)?;
                inner = self.stream.inner.lock();
                reached
            }
        };
        *inner.readers.get_mut(&self.reader_id).ok_or(CutOff)? = reached;
        Ok(true)
    }

    /// Reads bytes that are no longer in memory.
    fn read_disk(&self, reached: u64, to: u64, bytes_max: usize, out: &mut Vec<u8>) -> Result<u64, CutOff> {
        let reader =
            self.stream.disk.lock().backlog.as_ref().and_then(|backlog| backlog.reader(reached)).ok_or(CutOff)?;
        let read = reader.read(reached, to, bytes_max, out);
        let read = read.inspect_err(|error| logging::warn!(%error, "cannot read the backlog for a replica"));
        read.ok().filter(|read| *read > reached).ok_or(CutOff)
    }

    /// Returns whether this reader's next bytes are no longer available, in which case [`read`](Self::read) fails.
    pub fn is_cut_off(&self) -> bool {
        let inner = self.stream.inner.lock();
        let start = inner.backlog.start().min(self.stream.disk_start.load(Ordering::Acquire));
        inner.readers.get(&self.reader_id).is_none_or(|reached| *reached < start)
    }

    /// Returns a function that reports whether this reader is still attached. Once it is not, its offsets are
    /// meaningless.
    pub fn probe(&self) -> impl Fn() -> bool + Send + Sync + use<> {
        let stream = self.stream.clone();
        let reader_id = self.reader_id;
        move || stream.inner.lock().readers.contains_key(&reader_id)
    }

    /// Returns the offset of the last byte that was read.
    pub fn offset(&self) -> u64 {
        self.stream.inner.lock().readers.get(&self.reader_id).copied().unwrap_or(0)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.stream.inner.lock().readers.remove(&self.reader_id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_engine::log::LogOptions;
    use aidb_engine::log::test_env::TestEnv;
    use aidb_env::testing::plant;

    fn in_memory_stream() -> Arc<Stream> {
        let stream = Arc::new(Stream::default());
        stream.begin(History::new(ReplicationId([1; 20])), StreamPosition { offset: 10, database: 0 });
        stream
    }

    fn write(stream: &Stream, bytes: &[u8]) {
        let mut turn = stream.turn();
        turn.append_bytes(bytes);
        turn.commit();
    }

    #[test]
    fn replicas_see_only_written_data() {
        let stream = in_memory_stream();
        let (_, mut reader) = stream.resume(ReplicationId([1; 20]), 10).unwrap();
        let mut turn = stream.turn();
        assert_eq!(turn.append_bytes(b"PING").offset, 14);
        let mut received = Vec::new();
        assert_eq!((reader.read(&mut received, 99), stream.written()), (Ok(false), 10));
        drop(turn);
        write(&stream, b"PONG!");
        assert_eq!((reader.read(&mut received, 99), &received[..], reader.offset()), (Ok(true), &b"PONG!"[..], 15));
        stream.set_shows_synced(true);
        write(&stream, b"x");
        assert_eq!(reader.read(&mut received, 99), Ok(false));
        stream.note_synced(16);
        assert_eq!(reader.read(&mut received, 99), Ok(true));
    }

    #[test]
    #[should_panic(expected = "only bytes whose data is written")]
    fn planted_bug_shows_unwritten_data() {
        plant("repl_shown_early");
        let stream = Arc::new(Stream::default());
        stream.begin(History::new(ReplicationId([1; 20])), StreamPosition { offset: 10, database: 0 });
        let (_, mut reader) = stream.resume(ReplicationId([1; 20]), 10).unwrap();
        let mut turn = stream.turn();
        turn.append_bytes(b"PING");
        let _ = reader.read(&mut Vec::new(), 99);
    }

    #[test]
    fn backlog_retains_unread_bytes() {
        let stream = in_memory_stream();
        stream.set_limits(1, 200_000);
        let (_, mut reader) = stream.resume(ReplicationId([1; 20]), 10).unwrap();
        write(&stream, &[1; 100_000]);
        write(&stream, &[2; 90_000]);
        let mut received = Vec::new();
        assert_eq!((reader.read(&mut received, usize::MAX), received.len()), (Ok(true), 190_000));
        assert!(stream.resume(ReplicationId([1; 20]), 10).is_some());
        write(&stream, &[3; 1]);
        assert!(stream.resume(ReplicationId([1; 20]), 10).is_none(), "consumed bytes must be trimmed");
        write(&stream, &[4; 200_000]);
        assert_eq!(reader.read(&mut received, usize::MAX), Err(CutOff), "the reader exceeded the lag limit");
    }

    #[test]
    fn resume_needs_a_known_id() {
        let stream = in_memory_stream();
        write(&stream, b"abc");
        let first = ReplicationId([1; 20]);
        let other = ReplicationId([2; 20]);
        for (id, offset, continues) in [(first, 13, true), (first, 9, false), (first, 14, false), (other, 13, false)] {
            assert_eq!(stream.resume(id, offset).is_some(), continues, "{offset}");
        }

        let (mut history, position) = stream.turn().state();
        history.succeed(other, position.offset);
        stream.begin(history.clone(), position);
        assert_eq!(
            stream.resume(first, 12).map(|(id, _)| id),
            Some(other),
            "the data has not changed, so the backlog stays"
        );
        stream.begin(history, StreamPosition { offset: 20, ..position });
        assert!(stream.resume(other, 13).is_none(), "a new position must reset the backlog");
    }

    const ID: ReplicationId = ReplicationId([1; 20]);

    /// Simulates a server starting with its dataset at `offset` and an on-disk backlog in `env`.
    fn start_with_disk(env: &TestEnv, offset: u64) -> Arc<Stream> {
        let stream = Arc::new(Stream::default());
        let env = env.clone();
        stream.keep_on_disk(move || DiskBacklog::open(env.env(), "backlog".as_ref(), 1 << 20, LogOptions::default()));
        stream.prepare(offset, Some(&History::new(ID)));
        stream.begin(History::new(ID), StreamPosition { offset, database: 0 });
        stream
    }

    /// Returns the bytes sent to a replica that resumes at offset 10, or `None` if it needs a full resync.
    fn resync_bytes(stream: &Arc<Stream>) -> Option<String> {
        let mut reader = stream.resume(ID, 10)?.1;
        let mut bytes = Vec::new();
        while reader.read(&mut bytes, 99).unwrap() {}
        Some(String::from_utf8(bytes).unwrap())
    }

    /// Regression test: a write failed in the store but reappeared after a restart. Replicas then received the bytes of
    /// the following write, which the store had rejected.
    #[test]
    fn replicas_never_receive_rejected_writes() {
        let env = TestEnv::default();
        let stream = start_with_disk(&env, 10);
        write(&stream, b"SET");
        stream.turn().append_bytes(b"unknown");
        stream.turn().append_bytes(b"refused");
        assert_eq!(resync_bytes(&start_with_disk(&env.fork_durable(), 13)).as_deref(), Some("SET"));
        assert_eq!(resync_bytes(&start_with_disk(&env, 20)), None);
    }

    #[test]
    fn the_backlog_outgrows_its_size_only_for_a_reader_within_the_lag_limit() {
        const MIB: u64 = 1 << 20;
        let stream = start_with_disk(&TestEnv::default(), 10);
        stream.set_disk_lag_limit(3 * MIB);
        let reader = stream.resume(ID, 10).unwrap().1;
        for written in 1..=4 {
            let mut turn = stream.turn();
            turn.append_bytes(&vec![b'x'; MIB as usize]);
            turn.commit();
            stream.trim_disk();
            assert_eq!(reader.is_cut_off(), written > 3);
        }
        assert!(stream.written() - stream.report().backlog_start <= 2 * MIB);
    }

    #[test]
    fn a_reader_within_the_memory_lag_limit_does_not_need_the_disk() {
        const MIB: u64 = 1 << 20;
        let stream = start_with_disk(&TestEnv::default(), 10);
        stream.set_memory_lag_limit(3 * MIB);
        let reader = stream.resume(ID, 10).unwrap().1;
        for written in 1..=4 {
            write(&stream, &vec![b'x'; MIB as usize]);
            stream.trim_disk();
            assert_eq!(reader.is_cut_off(), written > 3);
        }
        assert!(stream.written() - stream.report().backlog_start <= 2 * MIB);
    }

    #[test]
    fn next_write_reuses_rolled_back_offsets() {
        let env = TestEnv::default();
        let stream = start_with_disk(&env, 10);
        let mut turn = stream.turn();
        turn.append_bytes(b"refused");
        stream.sync_disk();
        drop(turn);
        write(&stream, b"SET");
        write(&stream, b"DEL");
        assert_eq!(resync_bytes(&start_with_disk(&env.fork_durable(), 16)), None, "the unsynced backlog must be lost");
        assert_eq!(resync_bytes(&start_with_disk(&env, 16)).as_deref(), Some("SETDEL"));
    }

    #[test]
    fn a_backlog_that_cannot_roll_back_is_removed() {
        let env = TestEnv::default();
        let stream = start_with_disk(&env, 10);
        let mut turn = stream.turn();
        turn.append_bytes(b"refused");
        env.fill_at(env.writes()..u64::MAX);
        drop(turn);
        env.fill_at(0..0);
        write(&stream, b"SET");
        assert_eq!(resync_bytes(&start_with_disk(&env, 13)), None);
    }

    #[test]
    fn disk_backlog_shrinks_when_space_is_low() {
        let env = TestEnv::default();
        let stream = start_with_disk(&env, 10);
        let (_, reader) = stream.resume(ID, 10).unwrap();
        let retained = || stream.written() - stream.report().backlog_start;
        let fill = || {
            for _ in 0..32 {
                write(&stream, &[7; 256 << 10]);
            }
        };
        stream.set_limits(1, 0);
        stream.resize_disk(1 << 30);
        fill();
        assert!(retained() == 8 << 20 && !reader.is_cut_off());
        env.set_room(Some(20 << 20));
        stream.trim_disk();
        assert!((3 << 20..5 << 20).contains(&retained()) && reader.is_cut_off(), "{}", retained());
        env.set_room(Some(1 << 20));
        for _ in 0..2 {
            stream.trim_disk();
        }

        assert_eq!(env.files(), Vec::<std::path::PathBuf>::new());
        env.set_room(None);
        stream.trim_disk();
        fill();
        assert!((1 << 20..2 << 20).contains(&retained()), "the backlog was recreated: {}", retained());
    }
}
