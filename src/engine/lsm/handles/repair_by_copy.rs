//! APIs for detecting corruption and repairing it from a replica.
//!
//! A [replicated](DB::set_has_copies) engine does not compact around a corrupt block. It stops compacting and lifts
//! the L0 limit, because it must keep accepting writes in order to store a healthy copy. The caller writes the copy
//! under different keys, then [drops](DB::drop_damaged) the corrupt tables without reading them.
//!
//! **Invariant:** reading corrupt data returns an error, never a stale or missing value. A table is therefore not
//! dropped while an older snapshot exists. **Tripped by** `repair_drops_table_early`. **Checked by**
//! `a_view_keeps_its_errors_through_a_repair`.

use super::db::DB;
use crate::base::key::SeqNum;
use crate::base::{Error, Result};
use crate::lsm::core::compaction::SuspendedBy;
use crate::lsm::core::scrub::{DataFile, ScrubStatus};
use crate::lsm::core::state::Change;
use crate::lsm::data::ranges::Edge;
use crate::lsm::data::table::TableInfo;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A table that is corrupt or refers to a corrupt blob file.
#[derive(Clone, Debug)]
pub struct DamagedTable {
    /// The table's file number.
    pub number: u64,
    /// The inclusive lower bound of its key range, including range tombstones.
    pub from: Vec<u8>,
    /// The exclusive upper bound of its key range, or `None` if unbounded.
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

impl DB {
    /// Lists the corruption found so far by reads, compactions and the [scrub](crate::Options::scrub_every), as one
    /// error per live file. Does no I/O.
    pub fn corruption_errors(&self) -> Vec<Error> {
        let core = self.core();
        let files = DataFile::damaged(core).into_iter().filter_map(|file| file.corruption().get().cloned());
        files.chain(core.log.damage().map(|(_, error)| error)).collect()
    }

    /// Returns the state of the [scrub](crate::Options::scrub_every).
    pub fn scrub_status(&self) -> ScrubStatus {
        self.core().scrub.status()
    }

    /// Changes the scrub interval.
    #[doc(hidden)]
    pub fn set_scrub_every(&self, every: Option<Duration>) -> Result<()> {
        if self.core().scrub.set_every(every) { self.watch_damage() } else { Ok(()) }
    }

    /// Starts or wakes the scrub thread. Without a scrub interval, it only maintains the corruption flags.
    #[doc(hidden)]
    pub fn watch_damage(&self) -> Result<()> {
        let core = &self.here().0.core;
        core.scrub.start(core)
    }

    /// Includes `log` in every scrub pass.
    #[doc(hidden)]
    pub fn scrub_log(&self, log: crate::log::Log) {
        self.core().scrub.add_log(log);
    }

    /// Returns true if a write ran out of disk space and no flush has succeeded since.
    #[doc(hidden)]
    pub fn lacks_space(&self) -> bool {
        self.core().space.is_full()
    }

    /// Lets commits proceed during a write stall. The caller must apply backpressure itself whenever the engine [is
    /// overdrawn](Self::is_overdrawn) or requests a delay.
    #[doc(hidden)]
    pub fn allow_overdraft(&self) {
        use aidb_env::planted;

        planted!("cluster_stall_in_round" => return);
        self.core().overdraft.allow();
    }

    /// Returns whether commits have bypassed a write stall that is still in effect.
    #[doc(hidden)]
    pub fn is_overdrawn(&self) -> bool {
        let core = self.core();
        core.overdraft.is_overdrawn(core)
    }

    /// Returns how long new writes should sleep so that compaction can keep up.
    #[doc(hidden)]
    pub fn write_delay(&self) -> Duration {
        let core = self.core();
        core.overdraft.write_delay(&core.env)
    }

    /// Returns how long the current background WAL write or sync has been in flight.
    #[doc(hidden)]
    pub fn log_wait(&self) -> Duration {
        self.core().log_thread.busy_for(self.core().env.now())
    }

    /// Returns a lower bound on the age of the oldest in-flight read or disk probe. Call it at least once per second.
    /// The first call makes the scrub thread start probing the disk.
    #[doc(hidden)]
    pub fn device_wait(&self) -> Duration {
        let core = self.core();
        core.scrub.start_probing();
        core.cache.damage().device.age(core.env.now())
    }

    /// Rereads the corrupt files from disk and clears the flag on those that now verify. Blocks until done.
    #[doc(hidden)]
    pub fn check_damage_again(&self) {
        let core = self.core();
        core.scrub.check_again(core, DataFile::damaged(core));
    }

    /// Sets whether this server has replicas, in which case corruption errors recommend a failover.
    #[doc(hidden)]
    pub fn set_has_replicas(&self, has_replicas: bool) {
        self.core().cache.damage().has_replicas.store(has_replicas, Ordering::Relaxed);
    }

    /// Sets whether other servers hold the same data, so that the caller can repair corruption from them.
    #[doc(hidden)]
    pub fn set_has_copies(&self, has_copies: bool) {
        let core = self.core();
        if core.cache.damage().set_has_copies(has_copies) && !has_copies {
            // No resync will come, so compactions have to go around the corruption.
            core.state.lock().forget_compaction_failures();
            core.work.notify_all();
        }
    }

    /// Lists the corrupt tables in the default keyspace.
    #[doc(hidden)]
    pub fn damaged_tables(&self) -> Vec<DamagedTable> {
        let core = self.core();
        let files: Vec<u64> = DataFile::damaged(core).iter().map(|file| file.number()).collect();
        if files.is_empty() {
            return Vec::new();
        }

        let is_corrupt = |info: &&TableInfo| {
            files.contains(&info.file_no) || info.values.iter().any(|used| files.contains(&used.file_no))
        };
        core.tree
            .current()
            .version
            .tables()
            .map(|(_, table)| table.info())
            .filter(is_corrupt)
            .map(DamagedTable::of)
            .collect()
    }

    /// Returns the sequence number of the newest entry for `key` in the default keyspace, or 0 if there is none.
    #[doc(hidden)]
    pub fn written_at(&self, key: &[u8]) -> Result<SeqNum> {
        let current = self.core().tree.current();
        if let Some((tag, _)) = current.memtables().find_map(|memtable| memtable.get(key, SeqNum::MAX)) {
            return Ok(tag.seq());
        }
        for (_, table) in current.version.tables().filter(|(_, table)| table.info().covers(key)) {
            if let Some((tag, _)) = table.get(key, SeqNum::MAX)? {
                return Ok(tag.seq());
            }
        }
        Ok(SeqNum(0))
    }

    /// Returns the largest key in any table, even if it has been deleted. Does no I/O.
    #[doc(hidden)]
    pub fn last_stored_key(&self) -> Option<Vec<u8>> {
        self.core().tree.current().version.tables().map(|(_, table)| &table.info().largest.0).max().cloned()
    }

    /// Estimates the table and blob file bytes that hold the keys in `from..to`. Does no I/O.
    #[doc(hidden)]
    pub fn stored_bytes(&self, from: &[u8], to: &[u8]) -> u64 {
        let current = self.core().tree.current();
        let bytes = current.version.tables().map(|(_, table)| {
            let info = table.info();
            let table_bytes = table.bytes_between(from, to);
            table_bytes + info.values.iter().map(|used| used.bytes).sum::<u64>() / info.file_bytes * table_bytes
        });
        bytes.sum()
    }

    /// Flushes, and returns the sequence number of the last commit before the flush.
    #[doc(hidden)]
    pub fn flush_copy(&self) -> Result<SeqNum> {
        let seq = self.core().visible();
        self.flush().map(|()| seq)
    }

    /// Drops tables from the default keyspace without reading them. Their keys must be unused as of commit `replaced`,
    /// which must be [flushed](Self::flush_copy). Returns false while an older snapshot exists.
    #[doc(hidden)]
    pub fn drop_damaged(&self, numbers: &[u64], replaced: SeqNum) -> Result<bool> {
        let core = self.core();
        if core.oldest_reader().seq < replaced {
            return Ok(false);
        }

        core.suspend_compactions(SuspendedBy::Manual)?;
        let dropped = self.drop_tables(numbers);
        core.resume_compactions().forget_compaction_failures();
        core.purge_obsolete();
        dropped
    }

    fn drop_tables(&self, numbers: &[u64]) -> Result<bool> {
        let core = self.core();
        let version = Arc::clone(&core.tree.current().version);
        let tables = || version.tables().filter(|(_, table)| numbers.contains(&table.info().file_no));
        let change = Change {
            tree: Arc::clone(&core.tree),
            removed: tables().map(|(level, table)| (level, table.info().file_no)).collect(),
            added: Vec::new(),
            values: Vec::new(),
            flushed: Vec::new(),
            filtered_after: None,
            ingested: None,
        };
        core.install(change, |state| state.obsolete.extend(tables().map(|(_, table)| Arc::clone(table))))
    }
}
