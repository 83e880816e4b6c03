//! [`TreeReader`]: the read path for one keyspace, at either the latest commit or a snapshot.
//!
//! Every read handle creates one per call, on the caller's thread.

use super::snapshot::Snapshot;
use crate::base::Result;
use crate::base::key::{SeqNum, ValueKind};
use crate::lsm::core::state::Core;
use crate::lsm::data::ttl::format::time_left;
use crate::lsm::data::ttl::{self, ReadPoint};
use crate::lsm::metrics::timings::Timed;
use crate::lsm::reads::value::Value;
use crate::lsm::versions::db_iter::{Bounds, DbIterator, ReadView};
use crate::lsm::versions::swap_cell::SwapGuard;
use crate::lsm::versions::tree::Tree;
use crate::lsm::versions::version::{SuperSource, SuperVersion};
use aidb_env::hooks;
use aidb_env::planted;
use std::sync::Arc;
use std::time::Duration;

/// Reads one keyspace at one point in time.
pub(crate) struct TreeReader<'a> {
    core: &'a Core,
    tree: &'a Tree,
    /// The snapshot to read at, or `None` for the latest state.
    snapshot: Option<&'a Snapshot>,
    /// Whether the latest state includes commits that are not [readable](Core::readable) yet.
    sees_unsynced: bool,
}

impl<'a> TreeReader<'a> {
    #[inline]
    pub(super) fn new(core: &'a Core, tree: &'a Tree, snapshot: Option<&'a Snapshot>) -> TreeReader<'a> {
        TreeReader { core, tree, snapshot, sees_unsynced: false }
    }

    /// Includes the commits that still await their sync. The caller must not report what it reads before that.
    #[inline]
    pub(crate) fn with_unsynced(self) -> TreeReader<'a> {
        TreeReader { sees_unsynced: true, ..self }
    }

    /// Returns the value of `key`.
    #[inline(never)]
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        let core = self.core;
        let started = core.timings.begin_get(&core.env);
        let value = self.look_up(key);
        core.timings.end(&core.env, Timed::Get, started);
        value
    }

    #[inline]
    fn look_up(&self, key: &[u8]) -> Result<Option<Value>> {
        let core = self.core;
        self.core.check_open()?;
        let (current, seq) = self.borrow_current()?;

        match current.get(key, seq, &core.counters)? {
            None => Ok(None),
            // Fast path: a plain value cannot expire, so skip reading the clock.
            Some((tag, value)) if tag.kind() == ValueKind::Put => Ok(Some(value)),
            Some(found) => current.resolve(key, found, &self.view_at(seq)),
        }
    }

    /// Looks up `key` without any I/O. The outer `None` means that a disk read is needed.
    #[inline(never)]
    pub(crate) fn get_cached(&self, key: &[u8]) -> Option<Option<Value>> {
        let core = self.core;
        self.core.check_open().ok()?;
        let started = core.timings.begin_uncounted_get(&core.env);
        let (current, seq) = self.borrow_current().ok()?;
        let value = current.get_cached(key, seq, &core.counters, || self.time())?;

        core.timings.count_get();
        core.timings.end(&core.env, Timed::Get, started);
        Some(value)
    }

    /// Returns the first or last key and its value, without any I/O. The outer `None` means that a scan is needed.
    #[inline(never)]
    pub(crate) fn end_cached(&self, at_front: bool) -> Option<Option<(Value, Value)>> {
        self.core.check_open().ok()?;
        let (current, seq) = self.borrow_current().ok()?;
        let Some(key) = current.outermost_key(at_front).ok()? else { return Some(None) };
        let value = current.get_cached(&key, seq, &self.core.counters, || self.time())??;
        Some(Some((key, value)))
    }

    /// Like [`current`](Self::current), but only borrows the super-version, which is cheaper for point lookups.
    #[inline(always)]
    fn borrow_current(&self) -> Result<(SwapGuard<'a, SuperVersion>, SeqNum)> {
        let TreeReader { core, tree, snapshot, .. } = *self;
        let (current, seq) = match snapshot {
            Some(snapshot) => (SwapGuard::Counted(snapshot.current(tree)), snapshot.at().seq),
            None => self.load_latest(|| tree.load()),
        };
        tree.check_not_dropped()?;
        core.report_debt(tree, &current.version);
        Ok((current, seq))
    }

    /// Returns the values of `keys`; see [`multi_get`](super::multi_get).
    pub(crate) fn get_many<K: AsRef<[u8]>>(&self, keys: &[K]) -> Result<Vec<Option<Value>>> {
        let core = self.core;
        self.core.check_open()?;
        planted!("multi_get_not_at_once" => return keys.iter().map(|key| self.get(key.as_ref())).collect());

        let (current, seq) = self.borrow_current()?;
        current.get_many(keys, seq, &core.counters, || self.view_at(seq))
    }

    /// Starts the reads that gets of `keys` will make. Errors are left for those to report.
    pub(super) fn start_gets(&self, keys: &[Value]) {
        if self.core.check_open().is_ok()
            && let Ok((current, seq)) = self.current()
        {
            current.start_gets(keys, seq);
        }
    }

    /// Returns true if `key` has a value.
    #[inline(never)]
    pub(crate) fn contains(&self, key: &[u8]) -> Result<bool> {
        self.core.check_open()?;
        let (current, seq) = self.current()?;
        self.core.report_debt(self.tree, &current.version);

        let Some(found) = current.get(key, seq, &self.core.counters)? else { return Ok(false) };
        current.holds(key, found, &self.view_at(seq))
    }

    /// Returns when `key` expires, or `None` if it has no TTL or does not exist.
    pub(crate) fn expiry(&self, key: &[u8]) -> Result<Option<u64>> {
        self.core.check_open()?;
        let (current, seq) = self.current()?;

        let Some(found) = current.get(key, seq, &self.core.counters)? else { return Ok(None) };
        current.expiry(key, found, &self.view_at(seq))
    }

    /// Returns the value of `key` if it has expired, but is still stored.
    pub(super) fn get_expired(&self, key: &[u8]) -> Result<Option<Value>> {
        self.core.check_open()?;
        let (current, seq) = self.borrow_current()?;

        let Some((tag, stored)) = current.get(key, seq, &self.core.counters)? else { return Ok(None) };
        if !matches!(tag.kind(), ValueKind::PutTtl | ValueKind::PutTtlRef) || !ttl::has_expired(&stored, self.time()) {
            return Ok(None);
        }
        current.resolve(key, (tag, stored), &ReadView { time: 0, ..self.view_at(seq) })
    }

    /// Returns the time from now until the [`expiry`](Self::expiry) of `key`.
    #[inline(never)]
    pub(crate) fn ttl(&self, key: &[u8]) -> Result<Option<Duration>> {
        let Some(expiry) = self.expiry(key)? else { return Ok(None) };
        let now = self.core.clock.now(&self.core.env);
        let read_time = self.snapshot.map_or(now, |snapshot| snapshot.at().time);
        Ok((expiry > read_time).then(|| time_left(expiry, now)))
    }

    /// Returns an iterator over the entries within `bounds`.
    #[inline(never)]
    pub(crate) fn iter(&self, bounds: Bounds) -> DbIterator {
        let TreeReader { core, tree, snapshot, .. } = *self;
        if let Err(error) = self.core.check_open() {
            return DbIterator::failed(error, bounds);
        }

        // Load this first, because later commits may go to a memtable that is not part of `current`.
        let visible_seq = snapshot.map_or_else(|| self.latest_seq(), |snapshot| snapshot.at().seq);
        let open = |current: Arc<SuperVersion>, at, bounds: Bounds| {
            current.version.count_scan(&bounds);
            core.report_debt(tree, &current.version);
            let view = ReadView { skip_ranges: tree.skip_range_reader(visible_seq), ..ReadView::at(at, tree.merger()) };
            DbIterator::new(Box::new(SuperSource(current)), view, bounds)
        };

        planted!("iterator_moment_first" => if snapshot.is_none() {
            let at = core.at(visible_seq);
            hooks::race_point();
            return match self.current() {
                Ok((current, _)) => open(current, at, bounds),
                Err(error) => DbIterator::failed(error, bounds),
            };
        });
        hooks::race_point();
        match self.current() {
            Ok((current, seq)) => open(current, ReadPoint { seq, time: self.time() }, bounds),
            Err(error) => DbIterator::failed(error, bounds),
        }
    }

    /// Estimates the number of keys.
    pub(crate) fn approximate_len(&self) -> Result<u64> {
        self.core.check_open()?;
        let (current, seq) = self.current()?;
        current.approximate_len(ReadPoint { seq, time: self.time() }, &self.core.counters)
    }

    /// Estimates the stored size of the entries within `bounds`.
    pub(crate) fn approximate_bytes(&self, bounds: &Bounds) -> Result<u64> {
        self.core.check_open()?;
        self.current()?.0.approximate_bytes(bounds)
    }

    /// Returns the super-version to read, and the sequence number to read it at.
    ///
    /// Fails if the keyspace was dropped. That is checked last, because a dropped tree then gets an empty super-version.
    #[inline]
    fn current(&self) -> Result<(Arc<SuperVersion>, SeqNum)> {
        let current = match self.snapshot {
            Some(snapshot) => (snapshot.current(self.tree), snapshot.at().seq),
            None => self.load_latest(|| self.tree.current()),
        };
        self.tree.check_not_dropped().map(|()| current)
    }

    /// Calls `load` to get the latest super-version, and returns it with the sequence number to read at.
    ///
    /// The super-version is loaded first, because a compaction could otherwise drop entries that are visible at the
    /// chosen sequence number. If an ingest happens in between, the super-version would have later commits but not the
    /// ingested tables, so the load is retried.
    #[inline(always)]
    fn load_latest<C>(&self, load: impl Fn() -> C) -> (C, SeqNum) {
        loop {
            let ingests = self.tree.ingests();
            let current = load();
            hooks::race_point();
            let seq = self.latest_seq();

            planted!("ingest_between_reads" => return (current, seq));
            if self.tree.ingests() == ingests {
                return (current, seq);
            }
        }
    }

    #[inline(always)]
    fn latest_seq(&self) -> SeqNum {
        if self.sees_unsynced { self.core.visible() } else { self.core.readable() }
    }

    /// Returns the time against which this reader checks expiry.
    fn time(&self) -> u64 {
        match self.snapshot {
            Some(snapshot) => snapshot.at().time,
            None => self.core.clock.now(&self.core.env),
        }
    }

    fn view_at(&self, seq: SeqNum) -> ReadView {
        ReadView::at(ReadPoint { seq, time: self.time() }, self.tree.merger())
    }
}
