//! Damage in an open engine: each table and value file has a [`DamageMark`], which the first read that meets damage sets.
//!
//! Readers, compactions and the scrub set marks, on any thread and without a lock. The first one is logged, with the way out.
//!
//! A compaction that meets damage stops all compactions, and writes stop once level 0 is full. An engine whose data
//! [has copies](Engine::set_has_copies) must go on, since it has to store such a copy. So level 0 has no limit while it is damaged. Its
//! owner writes the copy under other keys, and then [drops](Engine::drop_damaged) the damaged tables unread.
//!
//! **Invariant:** a reader of damaged data gets an error, never an older value or none. So no table is dropped under an older snapshot.

use super::Engine;
use super::cache::BlockCache;
use super::ranges::Edge;
use super::state::{Change, Core};
use super::table::TableInfo;
use crate::base::key::SeqNum;
use crate::base::{Error, Result};
use crate::env::{Env, insist};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The way out of damage of which no copy exists.
pub const WAY_OUT: &str =
    "restore a backup, or stop the program and run `aidb repair`, which keeps all that can be read";
const WAY_OUT_BY_COPY: &str = "the repair takes a healthy copy from another server";

/// The marks of all files of an engine.
#[derive(Default)]
pub(super) struct DamageCount {
    marks: AtomicUsize,
    has_copies: AtomicBool,
    /// A failed read counts as damage, since the scrub's thread clears the mark if the device recovers.
    pub(super) is_watched: AtomicBool,
}

impl DamageCount {
    pub(super) fn is_zero(&self) -> bool {
        self.marks.load(Ordering::Acquire) == 0
    }

    /// Returns whether there is damage that a copy will replace.
    pub(super) fn awaits_copy(&self) -> bool {
        !self.is_zero() && self.has_copies.load(Ordering::Relaxed)
    }
}

/// The known damage of one file.
pub(super) struct DamageMark {
    count: Arc<DamageCount>,
    is_set: AtomicBool,
    first: OnceLock<Error>,
}

impl DamageMark {
    pub(super) fn new(cache: &BlockCache) -> DamageMark {
        DamageMark { count: cache.damage().clone(), is_set: AtomicBool::new(false), first: OnceLock::new() }
    }

    /// Runs a read of the file, and [notes](Self::note) its error. A device may fail for a moment, so it gets further attempts.
    #[inline]
    pub(super) fn read<T>(&self, mut read: impl FnMut() -> Result<T>) -> Result<T> {
        match read() {
            Err(error) if error.is_corruption() => Err(self.note(error)),
            Err(_) if self.count.is_watched.load(Ordering::Relaxed) => insist(read).map_err(|error| self.note(error)),
            read => read,
        }
    }

    /// Sets the mark if `error` is damage, and returns it with the way out.
    #[cold]
    pub(super) fn note(&self, error: Error) -> Error {
        if error.damaged_file().is_none() {
            return error;
        }
        let has_copies = self.count.has_copies.load(Ordering::Relaxed);
        let told = error.with_way_out(if has_copies { WAY_OUT_BY_COPY } else { WAY_OUT }, has_copies);
        self.first.get_or_init(|| error);
        if !self.is_set.swap(true, Ordering::AcqRel) {
            self.count.marks.fetch_add(1, Ordering::AcqRel);
            tracing::error!("{told}");
        }
        told
    }

    pub(super) fn get(&self) -> Option<&Error> {
        self.is_set.load(Ordering::Acquire).then(|| self.first.get())?
    }

    /// Returns whether it was set.
    pub(super) fn clear(&self) -> bool {
        let was_set = self.is_set.swap(false, Ordering::AcqRel);
        self.count.marks.fetch_sub(was_set.into(), Ordering::AcqRel);
        was_set
    }
}

impl Drop for DamageMark {
    fn drop(&mut self) {
        self.clear();
    }
}

/// A table that is damaged, or refers to a damaged value file.
#[derive(Clone, Debug)]
pub struct DamagedTable {
    /// The number in its file name.
    pub number: u64,
    /// The first key of its entries and range tombstones.
    pub from: Vec<u8>,
    /// Their exclusive end, if they have one.
    pub to: Option<Vec<u8>>,
}

impl DamagedTable {
    fn of(info: &TableInfo) -> DamagedTable {
        let to = match info.high() {
            Edge::Below(key) => Some(key.to_vec()),
            Edge::Through(key) => Some([key, &[0]].concat()),
            Edge::End => None,
        };
        DamagedTable { number: info.file_no, from: info.low().to_vec(), to }
    }
}

impl<E: Env> Engine<E> {
    /// Lists the damage that reads, compactions and the [scrub](crate::Options::scrub_every) have found: an error for each file that is
    /// still in use. It reads no file.
    pub fn damage(&self) -> Vec<Error> {
        let core = self.core();
        let files = core.damaged_files().into_iter().filter_map(|file| file.mark().get().cloned());
        files.chain(core.log.damage().map(|(_, error)| error)).collect()
    }

    /// Returns for how long the present background write or sync of the log has been under way.
    #[doc(hidden)]
    pub fn log_wait(&self) -> Duration {
        self.core().log_underway.age(self.core().env.now())
    }

    /// Says whether other servers have the same data, from which the caller repairs it.
    #[doc(hidden)]
    pub fn set_has_copies(&self, has_copies: bool) {
        self.core().cache.damage().has_copies.store(has_copies, Ordering::Relaxed);
    }

    /// Lists the damaged tables of the default keyspace.
    #[doc(hidden)]
    pub fn damaged_tables(&self) -> Vec<DamagedTable> {
        let core = self.core();
        let files: Vec<u64> = core.damaged_files().iter().map(|file| file.number()).collect();
        if files.is_empty() {
            return Vec::new();
        }
        let is_damaged = |info: &&TableInfo| {
            files.contains(&info.file_no) || info.values.iter().any(|used| files.contains(&used.file_no))
        };
        core.tree
            .current()
            .version
            .tables()
            .map(|(_, table)| table.info())
            .filter(is_damaged)
            .map(DamagedTable::of)
            .collect()
    }

    /// Returns the last key of any entry in a table, even a deleted one. It reads no file.
    #[cfg(all(feature = "cluster", target_os = "linux"))]
    pub(crate) fn last_stored_key(&self) -> Option<Vec<u8>> {
        self.core().tree.current().version.tables().map(|(_, table)| &table.info().largest.0).max().cloned()
    }

    /// Returns about how many bytes of tables and value files hold the keys from `from` to below `to`. It reads no file.
    #[cfg(all(feature = "replicated", target_os = "linux"))]
    pub(crate) fn stored_bytes(&self, from: &[u8], to: &[u8]) -> u64 {
        let current = self.core().tree.current();
        let bytes = current.version.tables().map(|(_, table)| {
            let (info, own) = (table.info(), table.bytes_between(from, to));
            own + info.values.iter().map(|used| used.bytes).sum::<u64>() / info.file_bytes * own
        });
        bytes.sum()
    }

    /// Flushes, and returns the number of the last commit before that.
    #[doc(hidden)]
    pub fn flush_copy(&self) -> Result<SeqNum> {
        let seq = self.core().visible();
        self.flush().map(|()| seq)
    }

    /// Drops tables of the default keyspace unread. No reader needs their keys since the commit `replaced`, which is
    /// [flushed](Self::flush_copy). Returns false while an older snapshot exists.
    #[doc(hidden)]
    pub fn drop_damaged(&self, numbers: &[u64], replaced: SeqNum) -> Result<bool> {
        let core = self.core();
        if core.oldest_reader().seq < replaced {
            return Ok(false);
        }
        core.hold_off()?;
        let dropped = core.drop_tables(numbers);
        core.let_on().compaction_error = None;
        core.purge_obsolete();
        dropped
    }
}

impl<E: Env> Core<E> {
    fn drop_tables(&self, numbers: &[u64]) -> Result<bool> {
        let version = Arc::clone(&self.tree.current().version);
        let tables = || version.tables().filter(|(_, table)| numbers.contains(&table.info().file_no));
        let change = Change {
            tree: Arc::clone(&self.tree),
            removed: tables().map(|(level, table)| (level, table.info().file_no)).collect(),
            added: Vec::new(),
            values: Vec::new(),
            flushed: Vec::new(),
            filtered_after: None,
            ingested: None,
        };
        self.install(change, |state| state.obsolete.extend(tables().map(|(_, table)| Arc::clone(table))))
    }
}
