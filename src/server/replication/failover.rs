//! `FAILOVER`: a replica becomes the master, and this server its replica, without losing a write.
//!
//! ```text
//! waiting for sync    writers are suspended; a replica has to acknowledge everything written
//! in progress         this server follows the replica, and asks it to become the master (PSYNC .. FAILOVER)
//! over                the link is up: writers go on, and are sent away
//! ```
//!
//! The housekeeping drives these steps. `TIMEOUT` and `ABORT` take them back.

use std::time::Duration;

use super::replica::status::LinkState;
use crate::command::registry::{ADMIN, Keys, NOSCRIPT, SERVER, STALE};
use crate::env::{Env, Mono};
use crate::server::Server;
use crate::server::clients::pause::Whom;
use crate::server::commands::{Command, Flow, SYNTAX, SessionState, integer};
use crate::server::host::Mutex;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("failover", failover, "[TO host port:integer [FORCE]] [ABORT] [TIMEOUT milliseconds:integer]", Keys::NONE,
        ADMIN | NOSCRIPT | STALE)
        .docs(SERVER, "6.2.0", "O(1)", "Makes a replica the master, and this server its replica."),
];

/// Writers wait this long without `TIMEOUT`.
const PATIENCE: Duration = Duration::from_secs(24 * 3600);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Step {
    #[default]
    None,
    WaitingForSync(Plan),
    InProgress(Plan),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Plan {
    /// The replica that becomes the master; `None` for the first that has all data.
    target: Option<(String, u16)>,
    until: Option<Mono>,
    /// After the timeout the target becomes the master even if it lacks writes.
    forces: bool,
}

/// The failover under way, if any; see the module.
#[derive(Debug, Default)]
pub(crate) struct Failover(Mutex<Step>);

impl Failover {
    /// Returns the word for `INFO`.
    pub(super) fn word(&self) -> &'static str {
        match *self.0.lock() {
            Step::None => "no-failover",
            Step::WaitingForSync(_) => "waiting-for-sync",
            Step::InProgress(_) => "failover-in-progress",
        }
    }

    /// Returns whether there is one.
    pub(crate) fn is_on(&self) -> bool {
        *self.0.lock() != Step::None
    }

    /// Returns whether the followed server is to become the master.
    pub(super) fn is_in_progress(&self) -> bool {
        matches!(*self.0.lock(), Step::InProgress(_))
    }
}

fn failover(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if server.cluster.is_some() {
        return state.refuse("ERR FAILOVER not allowed in cluster mode.");
    }
    if let [_, word] = args
        && word.eq_ignore_ascii_case(b"abort")
    {
        return match server.abort_failover("it was aborted") {
            true => state.ok(),
            false => state.refuse("ERR No failover in progress."),
        };
    }
    match parse(server, &args[1..]).and_then(|plan| server.begin_failover(plan)) {
        Ok(()) => state.ok(),
        Err(text) => state.refuse(text),
    }
}

fn parse(server: &Server, mut words: &[&[u8]]) -> Result<Plan, &'static str> {
    let mut plan = Plan::default();
    while let [word, rest @ ..] = words {
        words = match (word.to_ascii_lowercase().as_slice(), rest) {
            (b"timeout", [millis, rest @ ..]) if plan.until.is_none() => {
                let millis = integer(millis).ok_or("ERR value is not an integer or out of range")?;
                let millis = u64::try_from(millis).ok().filter(|millis| *millis > 0);
                let millis = millis.ok_or("ERR FAILOVER timeout must be greater than 0")?;
                plan.until = Some(server.env.now().after(Duration::from_millis(millis)));
                rest
            }
            (b"to", [host, port, rest @ ..]) if plan.target.is_none() => {
                let port = integer(port).and_then(|port| u16::try_from(port).ok());
                let port = port.ok_or("ERR value is not an integer or out of range")?;
                plan.target = Some((String::from_utf8_lossy(host).into_owned(), port));
                rest
            }
            (b"force", rest) if !plan.forces => {
                plan.forces = true;
                rest
            }
            _ => return Err(SYNTAX),
        };
    }
    Ok(plan)
}

impl Server {
    fn begin_failover(&self, plan: Plan) -> Result<(), &'static str> {
        let mut step = self.failover.0.lock();
        let databases = self.backend.databases();
        if *step != Step::None {
            return Err("ERR FAILOVER already in progress.");
        }
        if databases.follows() {
            return Err("ERR FAILOVER is not valid when server is a replica.");
        }
        if self.feeds.is_empty() {
            return Err("ERR FAILOVER requires connected replicas.");
        }
        if plan.forces && (plan.until.is_none() || plan.target.is_none()) {
            return Err("ERR FAILOVER with force option requires both a timeout and target HOST and IP.");
        }
        let replicas = self.feeds.positions();
        let is_target = |(host, port)| replicas.iter().any(|(address, number, _)| address == host && number == port);
        if plan.target.as_ref().is_some_and(|(host, port)| !is_target((host, port))) {
            return Err("ERR FAILOVER target HOST and PORT is not a replica.");
        }
        self.pause.begin(&self.env, Whom::Writers, self.env.now().after(PATIENCE));
        *step = Step::WaitingForSync(plan);
        drop(step);
        // Ignore the result: without the question the replicas acknowledge within a second.
        let _ = databases.tell(&["REPLCONF", "GETACK", "*"]);
        tracing::info!("failover: waiting for a replica that has all data");
        Ok(())
    }

    /// Takes a failover back. Returns false if there is none.
    fn abort_failover(&self, why: &str) -> bool {
        let step = std::mem::take(&mut *self.failover.0.lock());
        if step == Step::None {
            return false;
        }
        if matches!(step, Step::InProgress(_))
            && let Err(error) = self.follow(None)
        {
            tracing::error!("this server stays a replica: {error}");
        }
        self.pause.end();
        tracing::warn!("no failover: {why}");
        true
    }

    /// Takes the next step of a failover, if there is one. Must be called regularly.
    pub(crate) fn look_at_failover(&self) {
        let step = self.failover.0.lock().clone();
        let is_late = |plan: &Plan| plan.until.is_some_and(|until| self.env.now() >= until);
        match step {
            Step::None => {}
            Step::WaitingForSync(plan) => {
                let written = self.backend.databases().stream().written();
                let mut replicas = self.feeds.positions().into_iter();
                let is_wanted = |host: &str, port| plan.target.as_ref().is_none_or(|(h, p)| h == host && *p == port);
                let ready = replicas.find(|(host, port, acked)| *acked >= written && is_wanted(host, *port));
                let target = ready.map(|(host, port, _)| (host, port));
                let forced = || plan.target.clone().filter(|_| plan.forces && is_late(&plan));
                if let Some(target) = target.or_else(forced) {
                    self.env.reached("server.failed_over");
                    tracing::info!("failover: {}:{} becomes the master", target.0, target.1);
                    *self.failover.0.lock() = Step::InProgress(plan);
                    if let Err(error) = self.follow(Some(target)) {
                        self.abort_failover(&error);
                    }
                } else if is_late(&plan) {
                    self.abort_failover("no replica has got all data in time");
                }
            }
            Step::InProgress(_) if self.replication.role().is_some_and(|(_, link, _)| link == LinkState::Up) => {
                *self.failover.0.lock() = Step::None;
                self.pause.end();
            }
            Step::InProgress(plan) if is_late(&plan) && !plan.forces => {
                self.abort_failover("the replica has not become the master in time");
            }
            Step::InProgress(_) => {}
        }
    }
}
