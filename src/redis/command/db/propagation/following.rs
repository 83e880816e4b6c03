//! [`Following`]: whether the databases follow a master, and in which term.
//!
//! **On a replica,** only [`Follower`](super::follow::Follower) batches change the data. Other write commands are
//! rejected, reads do not delete expired keys, and maintenance and eviction are suspended. The master deletes such keys
//! and replicates the deletions.
//!
//! **Invariants**
//! - A new *term* starts whenever the master changes or a cluster group changes leader. Batches and snapshots from
//!   earlier terms are discarded.
//! - The term lock is acquired after the key and layout locks, and is held during the write.
//!
//! **Checked by** `load_writes_nothing_for_a_later_leader`, `the_latest_directive_wins` and
//! `sim/workloads/src/check/quiescence.rs`.

use super::followed::{Followed, last_order};
use super::propagator::Propagator;
use super::stream_records::{put_records, stream_history, stream_state};
use crate::command::db::locks::locking::LockManager;
use crate::command::store::Store;
use crate::psync::position::{ORDER_KEY, encode_order};
use crate::psync::{History, ReplicationId};
use aidb_engine::base::Result;
use aidb_engine::lsm::WriteBatch;
use aidb_env::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Replica state: whether there is a master, and the current term.
pub(in crate::command::db) struct Following {
    store: Arc<dyn Store>,
    has_master: AtomicBool,
    /// Incremented whenever the master or the replication link changes. Its mutex is the term lock.
    master_changes: Mutex<u64>,
    /// How many times the databases have been reopened, which is added to the term. Only modified under the exclusive
    /// lock.
    openings: AtomicU64,
    /// How many times a load or the master has changed the stored function libraries.
    library_changes: AtomicU64,
}

/// A guard for the term lock. The master cannot change while it is held.
pub(in crate::command::db) struct TermLock<'f> {
    following: &'f Following,
    master_changes: MutexGuard<'f, u64>,
}

impl TermLock<'_> {
    /// Returns the current term.
    pub(super) fn term(&self) -> u64 {
        *self.master_changes + self.following.openings()
    }

    fn advance(&mut self) {
        *self.master_changes += 1;
    }
}

impl Following {
    pub(in crate::command::db) fn new(store: Arc<dyn Store>) -> Following {
        Following {
            store,
            has_master: AtomicBool::new(false),
            master_changes: Mutex::new(0),
            openings: AtomicU64::new(0),
            library_changes: AtomicU64::new(0),
        }
    }

    /// Returns whether the databases follow a master.
    #[inline]
    pub(in crate::command::db) fn has_master(&self) -> bool {
        self.has_master.load(Ordering::Acquire)
    }

    /// Returns how many times the databases have been reopened.
    pub(in crate::command::db) fn openings(&self) -> u64 {
        self.openings.load(Ordering::Acquire)
    }

    pub(in crate::command::db) fn library_changes(&self) -> u64 {
        self.library_changes.load(Ordering::Acquire)
    }

    /// Must be called after the batch is written, and before it releases its locks.
    pub(super) fn note_library_change(&self) {
        self.library_changes.fetch_add(1, Ordering::Release);
    }

    pub(in crate::command::db) fn lock_term(&self) -> TermLock<'_> {
        TermLock { following: self, master_changes: self.master_changes.lock() }
    }

    /// Returns the current term.
    pub(in crate::command::db) fn term(&self) -> u64 {
        self.lock_term().term()
    }

    /// Starts a new term with the same master. Returns `None` if `term` has already ended.
    pub(in crate::command::db) fn next_term(&self, term: u64) -> Option<u64> {
        let mut current = self.lock_term();
        if current.term() != term {
            return None;
        }
        current.advance();
        Some(term + 1)
    }

    /// Starts or stops replicating, and returns the new term. Without a master, the stream continues under the new
    /// `id`.
    pub(in crate::command::db) fn follow(
        &self,
        propagator: &Propagator,
        master: Option<(String, u16)>,
        id: ReplicationId,
    ) -> Result<u64> {
        let mut current = self.lock_term();
        let has_master = master.is_some();

        if has_master {
            let turn = propagator.stream().turn();
            let (history, position) = match stream_state(&*self.store) {
                // A master has both records in memory, so a corrupt block must not keep it from failing over.
                Err(error) if error.is_corruption() && propagator.stream().is_on() => {
                    let (history, position) = turn.state();
                    (history, Some(position))
                }
                _ => (stream_history(&*self.store)?.unwrap_or_else(|| History::new(id)), None),
            };
            propagator.write_records(&turn, Some(&History { master, ..history }), position)?;
        } else if stream_state(&*self.store)?.is_some() {
            // Write commands are still being rejected, so no write can be in progress.
            propagator.take_over(id)?;
        } else if !stream_history(&*self.store)?.is_some_and(|history| history.is_ended()) {
            let turn = propagator.stream().turn();
            propagator.write_records(&turn, None, None)?;
        }

        self.has_master.store(has_master, Ordering::Release);
        current.advance();
        Ok(current.term())
    }

    /// Like [`follow`](Self::follow), for a cluster group applying directive `number`. Returns the resulting term, or
    /// `None` if `term` has ended or the group has applied a later directive.
    pub(in crate::command::db) fn obey(
        &self,
        locks: &LockManager,
        term: u64,
        number: u64,
        master: Option<&(String, u16)>,
        is_linked: &dyn Fn() -> bool,
    ) -> Result<Option<u64>> {
        // Hold the layout lock so that the databases cannot be reopened, which would end the term.
        let _layout = locks.layout();
        let mut current = self.lock_term();
        let is_current = current.term() == term;
        let last_applied = last_order(&*self.store)?;
        if !is_current || last_applied > number {
            return Ok(None);
        }
        if last_applied == number {
            return Ok(Some(term));
        }

        let old_history = stream_history(&*self.store)?;
        let master_changed = old_history.as_ref().and_then(|history| history.master.as_ref()) != master;
        // The id is a placeholder until a full resync gives the data a position.
        let old_history = old_history.unwrap_or(History::new(ReplicationId([0; 20])));
        let history = master.map(|master| History { master: Some(master.clone()), ..old_history });

        let mut writes = WriteBatch::new();
        writes.put(ORDER_KEY, encode_order(number));
        put_records(&mut writes, history.as_ref(), None);
        if master.is_some() {
            // Tools repeat the directive, so naming the connected master does not authorize a later rollback.
            let has_consent = master_changed || !is_linked();
            Followed { has_consent, ..Followed::read(&*self.store)? }.put(&mut writes, number);
        }
        self.store.write(&mut writes)?;

        self.has_master.store(master.is_some(), Ordering::Release);
        if !master_changed {
            return Ok(Some(term));
        }
        current.advance();
        Ok(Some(term + 1))
    }

    /// Uses up a cluster group's consent, and stores the master's `cluster` ID if there is one. Does nothing if `term` has ended.
    pub(in crate::command::db) fn note_followed(
        &self,
        locks: &LockManager,
        term: u64,
        cluster: Option<u64>,
    ) -> Result<()> {
        let _layout = locks.layout();
        let current = self.lock_term();
        if current.term() != term {
            return Ok(());
        }

        let before = Followed::read(&*self.store)?;
        let after = Followed { cluster: cluster.or(before.cluster), has_consent: false };
        if after != before {
            let mut writes = WriteBatch::new();
            after.put(&mut writes, 0);
            self.store.write(&mut writes)?;
        }
        Ok(())
    }

    /// Stores a new replication history. Does nothing if `term` has ended.
    pub(in crate::command::db) fn set_history(
        &self,
        locks: &LockManager,
        propagator: &Propagator,
        term: u64,
        history: &History,
    ) -> Result<()> {
        let _layout = locks.layout();
        let current = self.lock_term();
        if current.term() != term {
            return Ok(());
        }

        let turn = propagator.stream().turn();
        propagator.write_records(&turn, Some(history), None)
    }

    /// Ends the term when the group's leader changes. The caller must hold the exclusive lock.
    pub(in crate::command::db) fn end_opening(&self) {
        self.openings.fetch_add(1, Ordering::AcqRel);
        self.has_master.store(false, Ordering::Release);
    }

    /// Resumes replicating from the master recorded in the store, if any.
    pub(in crate::command::db) fn resume(&self) -> Result<()> {
        let has_master = stream_history(&*self.store)?.is_some_and(|history| history.master.is_some());
        self.has_master.store(has_master, Ordering::Release);
        Ok(())
    }
}
