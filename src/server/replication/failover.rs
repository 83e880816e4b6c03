//! `FAILOVER`: swaps roles with a replica without losing writes.
//!
//! ```text
//! waiting for sync    writers are suspended; a replica has to acknowledge everything written
//! in progress         this server follows the replica, and asks it to become the master (PSYNC .. FAILOVER)
//! over                the link is up: writers resume and are rejected
//! ```
//!
//! The housekeeping task drives these steps. `TIMEOUT` and `ABORT` roll them back, and so does a replica that rejects
//! this server's credentials.

use std::time::Duration;

use super::Replication;
use super::replica::status::LinkState;
use crate::clients::pause::{PauseCause, PauseScope};
use aidb_env::Mono;
use aidb_env::planted;
use aidb_env::{Mutex, hooks};

/// How long writers stay paused if no `TIMEOUT` is given.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// The minimum time allowed for the replica's promotion, even if `TIMEOUT` expires sooner.
const PROMOTION_TIMEOUT_MIN: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Step {
    #[default]
    None,
    WaitingForSync(FailoverPlan),
    InProgress(FailoverPlan),
    /// A handshake has begun, so the replica may have been promoted without this server knowing.
    Requested(FailoverPlan),
    /// The first handshake was denied access, for this reason, so the replica cannot have been promoted.
    Denied(String),
    /// The replica has been promoted, so a timeout no longer rolls back.
    Accepted(FailoverPlan),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FailoverPlan {
    /// The replica to promote, or `None` for the first one that catches up.
    pub(crate) target: Option<(String, u16)>,
    pub(crate) until: Option<Mono>,
    /// Whether to promote the target after the timeout even if it is missing writes.
    pub(crate) forces: bool,
}

/// Which attempt to promote the target a handshake is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attempt {
    First,
    /// An earlier handshake broke off, possibly after the target had promoted itself.
    Retry,
}

/// The failover in progress, if any.
#[derive(Debug, Default)]
pub(crate) struct Failover(Mutex<Step>);

impl Failover {
    /// Returns the state name shown in `INFO`.
    pub(super) fn word(&self) -> &'static str {
        match *self.0.lock() {
            Step::None => "no-failover",
            Step::WaitingForSync(_) => "waiting-for-sync",
            Step::InProgress(_) | Step::Requested(_) | Step::Denied(_) | Step::Accepted(_) => "failover-in-progress",
        }
    }

    /// Records that the first handshake was denied access.
    pub(super) fn note_denied(&self, why: &str) {
        let mut step = self.0.lock();
        if matches!(*step, Step::Requested(_)) {
            *step = Step::Denied(why.to_owned());
        }
    }

    /// Records that the failover target has become the master.
    pub(super) fn note_accepted(&self) {
        planted!("server_failover_taken_back" => return);
        let mut step = self.0.lock();
        if let Step::Requested(plan) = &*step {
            *step = Step::Accepted(plan.clone());
        }
    }

    /// Returns whether a failover is active.
    pub(crate) fn is_on(&self) -> bool {
        *self.0.lock() != Step::None
    }

    /// Records the start of a handshake. Returns `None` unless it should ask the target to promote itself.
    pub(super) fn begin_handshake(&self) -> Option<Attempt> {
        let mut step = self.0.lock();
        match &*step {
            Step::InProgress(plan) => {
                *step = Step::Requested(plan.clone());
                Some(Attempt::First)
            }
            Step::Requested(_) => Some(Attempt::Retry),
            _ => None,
        }
    }
}

impl Replication {
    pub(crate) fn begin_failover(&self, plan: FailoverPlan) -> Result<(), &'static str> {
        let mut step = self.failover.0.lock();
        let databases = self.backend.databases();
        if *step != Step::None {
            return Err("ERR FAILOVER already in progress.");
        }
        if databases.follows() {
            return Err("ERR FAILOVER is not valid when server is a replica.");
        }
        if self.replicas.is_empty() {
            return Err("ERR FAILOVER requires connected replicas.");
        }

        if plan.forces && (plan.until.is_none() || plan.target.is_none()) {
            return Err("ERR FAILOVER with force option requires both a timeout and target HOST and IP.");
        }
        let replicas = self.replicas.positions();
        let is_target = |(host, port)| replicas.iter().any(|(address, number, _)| address == host && number == port);
        if plan.target.as_ref().is_some_and(|(host, port)| !is_target((host, port))) {
            return Err("ERR FAILOVER target HOST and PORT is not a replica.");
        }

        self.pause.begin(PauseCause::Failover, PauseScope::Writers, self.env.now().after(DEFAULT_TIMEOUT));
        *step = Step::WaitingForSync(plan);
        drop(step);
        // Ignore the result: replicas acknowledge within a second even without `GETACK`.
        let _ = databases.propagate(&["REPLCONF", "GETACK", "*"]);
        tracing::info!("failover: waiting for a replica to catch up");
        Ok(())
    }

    /// Aborts the failover. Returns false if there is none.
    pub(crate) fn abort_failover(&self, why: &str) -> bool {
        let step = std::mem::take(&mut *self.failover.0.lock());
        if step == Step::None {
            return false;
        }
        if !matches!(step, Step::WaitingForSync(_))
            && let Err(error) = self.follow(None)
        {
            tracing::error!(%error, "cannot become a master again: this server stays a replica");
        }
        self.pause.end(PauseCause::Failover);
        tracing::warn!(reason = %why, "failover aborted");
        true
    }

    /// Advances the failover in progress, if any. Must be called periodically.
    pub(crate) fn advance_failover(&self) {
        let step = self.failover.0.lock().clone();
        let has_timed_out = |plan: &FailoverPlan| plan.until.is_some_and(|until| self.env.now() >= until);
        let is_up = || self.replica.role().is_some_and(|(_, link, _)| link == LinkState::Up);
        let end = || {
            *self.failover.0.lock() = Step::None;
            self.pause.end(PauseCause::Failover);
        };

        match step {
            Step::None => {}
            Step::WaitingForSync(plan) => {
                let is_drained = self.pause.is_drained(&self.clients);
                let written = self.backend.databases().stream().written();
                let mut replicas = self.replicas.positions().into_iter();
                let is_candidate = |host: &str, port| plan.target.as_ref().is_none_or(|(h, p)| h == host && *p == port);
                let ready = replicas.find(|(host, port, acked)| *acked >= written && is_candidate(host, *port));
                planted!("server_failover_to_lagging" =>
                    let ready = plan.target.clone().map(|(host, port)| (host, port, written)).or(ready));
                let target = match ready {
                    Some((host, port, _)) if is_drained => Some((host, port)),
                    _ if plan.target.is_some() && plan.forces && has_timed_out(&plan) => plan.target.clone(),
                    _ => None,
                };

                if let Some(target) = target {
                    hooks::observe(&target);
                    hooks::reached("server.failed_over");
                    tracing::info!(host = %target.0, port = %target.1, "failover: promoting the replica");
                    // The replica promotes itself even if this server has timed out, so give it time to answer.
                    let until = plan.until.map(|until| until.max(self.env.now().after(PROMOTION_TIMEOUT_MIN)));
                    planted!("server_handover_given_up_at_once" => let until = plan.until);
                    *self.failover.0.lock() = Step::InProgress(FailoverPlan { until, ..plan });
                    if let Err(error) = self.follow(Some(target)) {
                        self.abort_failover(&error.reason());
                    }
                } else if has_timed_out(&plan) {
                    self.abort_failover("no replica caught up in time");
                }
            }
            Step::Denied(why) => {
                self.abort_failover(&why);
            }
            Step::InProgress(_) | Step::Requested(_) | Step::Accepted(_) if is_up() => end(),
            Step::Accepted(plan) if has_timed_out(&plan) => end(),
            Step::InProgress(plan) | Step::Requested(plan) if has_timed_out(&plan) && !plan.forces => {
                self.abort_failover("the replica was not promoted in time");
            }
            Step::InProgress(_) | Step::Requested(_) | Step::Accepted(_) => {}
        }
    }
}
