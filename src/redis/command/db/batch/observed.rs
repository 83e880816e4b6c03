//! [`Observed`]: batch and session events that the simulator checks against its reference model.
//!
//! Only the simulator installs an observer. Release builds of `aikv` emit no events, because `hooks::ENABLED`
//! is false there.
#![expect(missing_docs, reason = "each field is the value of that name at the event")]

use super::overlay::Refusal;
use crate::command::db::format::LAYOUT_KEY;
use crate::command::db::{Batch, DatabaseSnapshot, Databases, Plan, State};
use crate::resp::Protocol;
use aidb_engine::base::{Error, Result};

/// A callback that runs on the thread that emits each event.
pub(in crate::command::db) type Observer = fn(&Databases, Observed<'_>);

/// An observed event. Batch events are emitted under the batch's locks. A `waiter` is an id that is unique among
/// currently blocked clients.
pub enum Observed<'a> {
    Began,
    Ran(ObservedCommand<'a>),
    /// The client of the last command waits for the `keys` at these positions.
    Blocked {
        waiter: usize,
        args: &'a [Vec<u8>],
        keys: &'a [usize],
    },
    Left {
        waiter: usize,
    },
    Watched {
        db: usize,
        key: &'a [u8],
        now_ms: u64,
    },
    /// A transaction was aborted because a watched key changed.
    Aborted {
        now_ms: u64,
    },
    /// A batch goes to the store. `Committed` or `Refused` follows.
    Committing(ObservedCommit<'a>),
    Committed {
        has_written: bool,
    },
    Refused,
    /// A load is about to replace all data. `Shown` follows.
    Replacing {
        may_differ: bool,
    },
    /// The contents can be inspected while no batch is running. The callback takes a snapshot that includes expired
    /// keys.
    Shown(Occasion, &'a dyn Fn() -> Result<DatabaseSnapshot>),
    /// A session starts on this thread. `Sent` reports the bytes that it sends.
    Connected {
        peer: &'a str,
    },
    Sent(&'a [u8]),
    /// A coverage point was reached; see `hooks::reached`.
    Reached(&'static str),
}

/// An event of a connection that can move between leaders, reported through `hooks::observe`. Each session that serves
/// it is an attachment with an increasing `number`.
#[non_exhaustive]
pub enum AttachmentEvent {
    /// This thread is about to look for the connection's receipts.
    Began { peer: String, number: u64 },
    /// This thread's session has its state, and its next output starts with replies from receipts.
    Resumed { replayed_bytes: usize },
    /// The entry node accepts no more output from an attachment, and will try to resume the connection.
    Ended { peer: String, number: u64, delivered_bytes: u64, is_in_doubt: bool },
}

/// A command with its reply.
pub struct ObservedCommand<'a> {
    pub db: usize,
    pub now_us: u64,
    pub args: &'a [&'a [u8]],
    pub reply: &'a [u8],
    pub protocol: Protocol,
    pub waiter: Option<usize>,
}

/// A batch whose commands have run.
pub struct ObservedCommit<'a> {
    pub plan: &'a Plan,
    pub now_ms: u64,
    pub has_changes: bool,
    pub is_transaction: bool,
    /// Whether the batch was replicated from a master.
    pub is_relayed: bool,
    pub is_at_replica: bool,
}

/// Why the databases expose their contents to the observer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    Start,
    /// A load, or a change of the leader.
    Replacement,
    Inspection,
}

impl<'a> ObservedCommand<'a> {
    /// Describes a function library command.
    pub(in crate::command::db) fn aside(args: &'a [&'a [u8]]) -> Self {
        ObservedCommand { db: 0, now_us: 0, args, reply: &[], protocol: Protocol::Resp2, waiter: None }
    }
}

impl<'a> ObservedCommit<'a> {
    pub(in crate::command::db) fn of(plan: &'a Plan, now_ms: u64) -> Self {
        let work = &plan.work;
        ObservedCommit {
            plan,
            now_ms,
            has_changes: work.changed,
            is_transaction: work.logged.is_transaction,
            is_relayed: work.logged.relayed.is_some(),
            is_at_replica: work.refusal == Refusal::Follows,
        }
    }
}

/// Waits until no batch is running, then exposes the contents to the observer.
pub(in crate::command::db) fn show(databases: &Databases, occasion: Occasion) {
    if databases.observer().is_none() {
        return;
    }
    let exclusive_lock = databases.locks.lock_exclusive();
    let _term = databases.following.lock_term();
    show_locked(databases, occasion, exclusive_lock.access.state());
}

/// Like [`show`], but the caller already holds the exclusive lock on `state`.
pub(in crate::command::db) fn show_locked(databases: &Databases, occasion: Occasion, state: &State) {
    let snapshot = || {
        // A group's store appears empty unless this node is its leader.
        if databases.store.get(LAYOUT_KEY)?.is_none() {
            return Err(Error::not_leader());
        }
        DatabaseSnapshot::take(databases, state, 0)
    };
    databases.observe(|| Observed::Shown(occasion, &snapshot));
}

/// Reports function library commands to the observer as a batch around their `write`.
pub(in crate::command::db) fn observe_aside<T>(
    databases: &Databases,
    commands: &[Vec<&[u8]>],
    write: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let Some(observer) = databases.observer() else { return write() };
    observer(databases, Observed::Began);
    for args in commands {
        observer(databases, Observed::Ran(ObservedCommand::aside(args)));
    }
    observer(databases, Observed::Committing(ObservedCommit::of(&Plan::new(), 0)));

    let written = write();
    let end = if written.is_ok() { Observed::Committed { has_written: true } } else { Observed::Refused };
    observer(databases, end);
    written
}

impl Batch<'_> {
    /// Describes a command that has just run.
    pub(in crate::command::db) fn ran<'a>(
        &self,
        db: usize,
        args: &'a [&'a [u8]],
        reply: &'a [u8],
        protocol: Protocol,
    ) -> ObservedCommand<'a> {
        let now_us = self.context.now_ms * 1000 + u64::from(self.micros);
        ObservedCommand { db, now_us, args, reply, protocol, waiter: None }
    }
}
