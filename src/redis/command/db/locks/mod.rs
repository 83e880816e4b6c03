//! Key locks, watched and unsynced keys, and blocked clients.

pub(super) mod blocked;
pub(super) mod fan_out;
pub(super) mod lock_table;
pub(super) mod locking;
pub(super) mod planned;
pub(super) mod releases;
pub(super) mod unsynced;
pub(super) mod waiters;
pub(super) mod watchers;
