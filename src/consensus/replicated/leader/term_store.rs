//! [`TermStore`]: the map's store, valid only during one leader's term.
//!
//! A [`ReplicaStore`] appears empty while the node is not the leader, and includes other leaders' writes once the node
//! is re-elected. Without the term check, a long-running command could observe either state.
//!
//! **Invariant:** a read succeeds only if the node is still the leader in the same term when it finishes. A scan sees
//! the state as of its start. **Checked by** `the_reads_of_a_deposed_command_fail`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::cluster::ReplicaStore;
use crate::raft::LeaderTerm;
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::{Value, WriteBatch};
use aidb_engine::store::{Position, Store, Walk};

/// A store whose reads fail once the leader's term has ended.
#[derive(Clone)]
pub(crate) struct TermStore {
    pub(crate) replica: Arc<ReplicaStore>,
    pub(crate) lead: LeaderTerm,
    /// Set when the leader abandons the command that uses this store and continues with other writes.
    pub(crate) is_revoked: Option<Arc<AtomicBool>>,
}

impl TermStore {
    /// Returns a finished read's result if this node is still the leader in the same term.
    fn fenced<T>(&self, read: Result<T>) -> Result<T> {
        if self.is_revoked.as_ref().is_some_and(|is_revoked| is_revoked.load(Ordering::SeqCst)) {
            return Err(Error::timed_out("the leader has abandoned this command"));
        }
        self.replica.check_lead(self.lead)?;
        read
    }
}

impl Store for TermStore {
    fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        self.fenced(self.replica.get(key))
    }

    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>> {
        self.fenced(self.replica.walk(from, to, backward))
    }

    fn horizon(&self, from: &[u8], to: &[u8], live_max: usize, dead_max: usize) -> Result<Option<Vec<u8>>> {
        self.fenced(self.replica.horizon(from, to, live_max, dead_max))
    }

    fn write(&self, writes: &mut WriteBatch) -> Result<Position> {
        self.replica.write_under(self.lead, writes)?;
        Ok(Position::default())
    }

    fn sync_to(&self, position: Position) -> Result<()> {
        self.replica.sync_to(position)
    }

    fn sync(&self) -> Result<()> {
        self.replica.sync()
    }

    fn freeze(&self) -> Result<Arc<dyn Store>> {
        self.fenced(self.replica.freeze())
    }

    fn persistent(&self) -> bool {
        true
    }
}
