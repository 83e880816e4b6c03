//! The calling side: queues calls, limits their memory and threads, and sends them to the leader.

pub(super) mod backlog;
pub(super) mod call_queue;
pub(super) mod driver;
pub(super) mod queries;
pub(super) mod retransmissions;
