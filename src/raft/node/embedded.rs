//! The calls of a program that embeds a [`Node`], and reads its own replica whichever node leads.

use super::Node;
use crate::env::Env;
use crate::raft::core::RaftCore;
use crate::raft::types::GroupId;
use std::sync::atomic::Ordering;

impl<E: Env> Node<E> {
    /// Runs `work` between two rounds. Blocks while a round waits for the disk.
    fn with_core<T>(&self, group: GroupId, work: impl FnOnce(&mut RaftCore<E>) -> T) -> T {
        work(&mut self.worker_of(group).state.lock().parts[group.index() / self.workers.len()].core)
    }

    /// Lets the log record the commit index of a group from now on. Returns the recorded one: the rounds apply the entries up to it
    /// without a leader.
    pub(crate) fn serve_readers(&self, group: GroupId) -> u64 {
        self.group(group).has_readers.store(true, Ordering::Relaxed);
        self.with_core(group, |core| core.durable_commit())
    }
}
