//! Waiting for keys: their locks, and the clients that watch them or are blocked on them.

pub(super) mod blocked;
pub(super) mod lock_table;
pub(super) mod locking;
pub(super) mod planned;
pub(super) mod releases;
pub(super) mod waiters;
pub(super) mod watchers;
