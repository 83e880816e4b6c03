//! Leases on the holder and on the leader, and the locks and elections built on them.

pub(super) mod handle;
pub(super) mod keeper;
pub(super) mod lock;
pub(super) mod ownership;
pub(super) mod renewals;
pub(super) mod revocations;
pub(super) mod store;
pub(super) mod table;
pub(super) mod waiters;
