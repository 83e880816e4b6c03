//! [`Turn`]: acquires key locks or a ticket for them, so that a session can wait without occupying a thread.
//!
//! A request that finds a key locked is not executed. The session first completes its earlier requests, which may be
//! waiting for a sync. It then queues for the locks and reruns all stages of the request, because permissions, pauses
//! and leaders may have changed.

use aidb_redis::command::db::{KeyLocks, Ticket};
use aidb_redis::command::{Databases, Plan};

/// A request's claim to its key locks.
#[derive(Debug, Default)]
pub(crate) enum Turn {
    #[default]
    None,
    Ticket(Ticket),
    /// The wait failed with this error reply.
    Busy(&'static str),
}

/// The reason that a request could not acquire its locks.
pub(crate) enum LockedOut {
    /// The session must await the ticket and then retry the request.
    Queued,
    Busy(&'static str),
}

impl Turn {
    /// Acquires the locks for `plan` if they are free or reserved for this session.
    pub(crate) fn hold<'d>(&mut self, databases: &'d Databases, plan: &mut Plan) -> Result<KeyLocks<'d>, LockedOut> {
        let held = match std::mem::take(self) {
            Turn::None => databases.try_hold(plan),
            Turn::Ticket(ticket) => databases.redeem(ticket, plan),
            Turn::Busy(text) => return Err(LockedOut::Busy(text)),
        };
        held.ok_or_else(|| {
            *self = Turn::Ticket(databases.ticket(plan));
            LockedOut::Queued
        })
    }

    /// Returns whether the request has a ticket, for which the locks may already be reserved.
    #[inline]
    pub(crate) fn is_queued(&self) -> bool {
        matches!(self, Turn::Ticket(_))
    }
}
