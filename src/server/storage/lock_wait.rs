//! [`Turn`]: lets a session wait for key locks without occupying a thread.
//!
//! A request that finds a key locked is not executed. The session first completes its earlier requests, which may be
//! waiting for a sync. It then queues for the locks and reruns all stages of the request, because permissions, pauses
//! and leaders may have changed.
//!
//! The wait fails with BUSY behind a script that has run for `busy-reply-threshold`. Killing the client also ends it.

use std::time::Duration;

use crate::command::db::{KeyLocks, Ticket};
use crate::command::{Databases, Plan};
use crate::env::Env;
use crate::planted;
use crate::server::clients::{Client, call};
use crate::server::host::{HostEnv, sleep};
use crate::server::script::Scripts;

/// Minimum wait before replying BUSY, so that briefly held locks do not cause that error.
const WAIT_MIN: Duration = Duration::from_millis(20);
/// Maximum interval between checks, so that waiters notice a lowered `busy-reply-threshold`.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The lock wait state of a session's next request.
#[derive(Debug, Default)]
pub(crate) enum Turn {
    #[default]
    None,
    Ticket(Ticket<HostEnv>),
    /// The wait failed with this error reply.
    Busy(&'static str),
}

/// The reason that a request could not acquire its locks.
pub(crate) enum LockedOut {
    /// The session must [`wait`](Turn::wait) and then retry the request.
    Queued,
    Busy(&'static str),
}

impl Turn {
    /// Acquires the locks for `plan` if they are free or reserved for this session.
    pub(crate) fn hold<'d>(
        &mut self,
        databases: &'d Databases<HostEnv>,
        plan: &mut Plan,
    ) -> Result<KeyLocks<'d, HostEnv>, LockedOut> {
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

    /// Returns whether the request is queued for its locks, including after its [`wait`](Self::wait) has ended.
    #[inline]
    pub(crate) fn is_queued(&self) -> bool {
        matches!(self, Turn::Ticket(_))
    }

    /// Waits until the locks are reserved for this session, which must then execute its request immediately. If
    /// `is_brief` is set, returns after at most [`WAIT_MIN`] without leaving the queue. Returns whether the wait is
    /// over.
    pub(crate) async fn wait(&mut self, scripts: &Scripts, client: &Client, is_brief: bool) -> bool {
        let Turn::Ticket(ticket) = self else { return true };
        let kill = call::KILL;
        planted!(HostEnv, "server_killed_client_goes_on" => let kill = 0);
        loop {
            let time = if is_brief { WAIT_MIN } else { scripts.time_until_busy().clamp(WAIT_MIN, WAIT_MAX) };
            tokio::select! {
                biased;
                () = &mut *ticket => return true,
                () = client.calls(kill) => return true,
                () = sleep(time) => {}
            }

            if let Some(text) = scripts.busy() {
                HostEnv.reached("server.busy");
                *self = Turn::Busy(text);
                return true;
            }

            if is_brief {
                return false;
            }
        }
    }
}
