//! The calls with which the owner of an engine finds its damage, and replaces it by a copy.
//!
//! A compaction that meets damage stops all compactions, and writes stop once level 0 is full. An engine whose data
//! [has copies](Engine::set_has_copies) must go on, since it has to store such a copy. So level 0 has no limit while it is damaged. Its
//! owner writes the copy under other keys, and then [drops](Engine::drop_damaged) the damaged tables unread.
//!
//! **Invariant:** a reader of damaged data gets an error, never an older value or none. So no table is dropped under an older snapshot.
//! **Tripped by** `repair_drops_table_early`. **Checked by** `a_view_keeps_its_errors_through_a_repair`.

use super::db::Engine;
use crate::base::key::SeqNum;
use crate::base::{Error, Result};
use crate::env::Env;
use crate::lsm::core::compaction::HeldOffBy;
use crate::lsm::core::scrub::{DataFile, ScrubStatus};
use crate::lsm::core::state::Change;
use crate::lsm::data::ranges::Edge;
use crate::lsm::data::table::TableInfo;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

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
        let files = DataFile::damaged(core).into_iter().filter_map(|file| file.mark().get().cloned());
        files.chain(core.log.damage().map(|(_, error)| error)).collect()
    }

    /// Returns the state of the [scrub](crate::Options::scrub_every).
    pub fn scrub_status(&self) -> ScrubStatus {
        self.core().scrub.status()
    }

    /// Changes the period of the scrub.
    #[doc(hidden)]
    pub fn set_scrub_every(&self, every: Option<Duration>) -> Result<()> {
        if self.core().scrub.set_every(every) { self.watch_damage() } else { Ok(()) }
    }

    /// Starts the thread of the scrub, or wakes it. Without a period it only keeps the marks.
    #[doc(hidden)]
    pub fn watch_damage(&self) -> Result<()> {
        let core = &self.here().0.core;
        core.scrub.start(core)
    }

    /// Lets each pass of the scrub read `log` too.
    #[cfg(all(feature = "replicated", target_os = "linux"))]
    pub(crate) fn scrub_log(&self, log: crate::log::Log<E>) {
        self.core().scrub.add_log(log);
    }

    /// Returns whether a write has found no space, and no flush has succeeded since.
    #[cfg(feature = "replicated")]
    pub(crate) fn lacks_space(&self) -> bool {
        self.core().space.is_full()
    }

    /// Makes commits go on during a write stall. The caller holds its writers back instead, while the engine [is
    /// overdrawn](Self::is_overdrawn) or asks for a delay.
    #[cfg(all(feature = "replicated", target_os = "linux"))]
    pub(crate) fn allow_overdraft(&self) {
        use crate::planted;

        planted!(self.core().env, "cluster_stall_in_round" => return);
        self.core().overdraft.allow();
    }

    /// Returns whether commits have gone beyond a write stall, which has not ended yet.
    #[cfg(all(feature = "cluster", target_os = "linux"))]
    pub(crate) fn is_overdrawn(&self) -> bool {
        let core = self.core();
        core.overdraft.is_overdrawn(core)
    }

    /// Returns for how long new writes should sleep, so that compactions keep up.
    #[cfg(all(feature = "replicated", target_os = "linux"))]
    pub(crate) fn write_delay(&self) -> Duration {
        let core = self.core();
        core.overdraft.write_delay(&core.env)
    }

    /// Returns for how long the present background write or sync of the log has been under way.
    #[doc(hidden)]
    pub fn log_wait(&self) -> Duration {
        self.core().log_thread.busy_for(self.core().env.now())
    }

    /// Returns for how long the oldest read or probe of the device is known to be under way. Call it once a second or more often. From the
    /// first call on, the thread of the scrub probes the device.
    #[doc(hidden)]
    pub fn device_wait(&self) -> Duration {
        let core = self.core();
        core.scrub.start_probing();
        core.cache.damage().device.age(core.env.now())
    }

    /// Reads the damaged files again from the device, and clears the marks of those that pass. Blocks.
    #[doc(hidden)]
    pub fn check_damage_again(&self) {
        let core = self.core();
        core.scrub.check_again(core, DataFile::damaged(core));
    }

    /// Says whether replicas follow this server, so that errors name a failover as the way out.
    #[doc(hidden)]
    pub fn set_has_replicas(&self, has_replicas: bool) {
        self.core().cache.damage().has_replicas.store(has_replicas, Ordering::Relaxed);
    }

    /// Says whether other servers have the same data, from which the caller repairs it.
    #[doc(hidden)]
    pub fn set_has_copies(&self, has_copies: bool) {
        self.core().cache.damage().set_has_copies(has_copies);
    }

    /// Lists the damaged tables of the default keyspace.
    #[doc(hidden)]
    pub fn damaged_tables(&self) -> Vec<DamagedTable> {
        let core = self.core();
        let files: Vec<u64> = DataFile::damaged(core).iter().map(|file| file.number()).collect();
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
            let info = table.info();
            let own = table.bytes_between(from, to);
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

        core.hold_off_compactions(HeldOffBy::Manual)?;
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
