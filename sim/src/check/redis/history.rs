//! The batches of the databases' clients and their replies since the last opening.
//!
//! **The order.** A batch holds the locks of all its keys from the moment `begin` returns until `commit` has the write in the store. So the
//! moments at which batches hold their locks form a serial order that respects real time, and the client takes a timestamp at that moment.
//! Batches without a common key may have the opposite order in the store, which no reply can show.
//!
//! The commands use the workload's clock. It advances only while no client is in a batch, and appears in the history as a batch without
//! commands.
//!
//! **A blocked client** receives its reply from the batch that fills its key, under the locks of that batch. Its timestamp is taken there.

use super::model::Model;
use super::reply::Reply;
use crate::check::evidence::Time;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// The result of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// It was never sent to the store, and never will be: a watched key had changed, or the process died before.
    Never,
    /// There was no answer, or an error: it may be in the store after the next opening.
    Unknown,
    /// The store was known to refuse every write: the batch is absent.
    Refused,
    /// It is in the store, at this position; `None` if there was nothing to write.
    Done(Option<u64>),
}

/// A key that was watched before the batch.
#[derive(Clone, Debug)]
pub struct Watched {
    /// Its name, in the batch's database.
    pub key: Vec<u8>,
    /// The moment at which the watch was requested.
    pub called: Time,
    /// The moment at which the watch was surely active.
    pub returned: Time,
}

/// Commands that were executed atomically.
#[derive(Clone, Debug)]
pub struct Batch {
    /// The step.
    pub step: u32,
    /// The database.
    pub db: usize,
    /// The time that its commands saw.
    pub now_ms: u64,
    /// The commands.
    pub calls: Vec<Vec<Vec<u8>>>,
    /// The reply to each command.
    pub replies: Vec<Reply>,
    /// The replies that the client received instead, if the store refused the batch.
    pub told: Vec<Reply>,
    /// Whether it locked all keys.
    pub exclusive: bool,
    /// Whether it is a transaction. A transaction serves blocked clients after its last command, other batches after each command.
    pub transaction: bool,
    /// The keys that were watched before it.
    pub watched: Vec<Watched>,
    /// Whether a watched key had changed, so that no command was executed.
    pub raised: bool,
    /// The number of the [`Waiter`] of its last command, if that command blocked.
    pub waits: Option<usize>,
    /// When it held its locks: its position in the order.
    pub begun: Time,
    /// When its client received the answer.
    pub ended: Time,
    /// Its result.
    pub ending: Ending,
}

/// The result that a blocked client receives: a reply, or the reason why there is none.
pub type Handed = Result<Reply, String>;

/// The place where a blocked client finds its result.
#[derive(Debug, Default)]
pub struct Mailbox {
    first: OnceLock<(Time, Handed)>,
    count: AtomicU64,
}

impl Mailbox {
    /// Stores a result; the first one counts.
    pub fn hand(&self, at: Time, handed: Handed) {
        self.count.fetch_add(1, Ordering::Relaxed);
        let _ = self.first.set((at, handed));
    }

    /// Returns the first result, and its moment.
    pub fn get(&self) -> Option<&(Time, Handed)> {
        self.first.get()
    }

    /// Returns how many results were stored.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }
}

/// A client that is blocked by a command.
#[derive(Clone, Debug)]
pub struct Waiter {
    /// The step.
    pub step: u32,
    /// The database.
    pub db: usize,
    /// The command.
    pub call: Vec<Vec<u8>>,
    /// The keys it waits for.
    pub keys: Vec<Vec<u8>>,
    /// Its result.
    pub mailbox: Arc<Mailbox>,
    /// When it began to disconnect.
    pub leaves: Option<Time>,
    /// Whether it has disconnected, and receives no result.
    pub left: bool,
}

/// The data that survives a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Keeps {
    /// Commits, by their positions in the store.
    #[default]
    Positions,
    /// Commits, in the order of a log that reports no positions.
    Log,
    /// Like `Log`, but rewriting the log drops stream entries that are pending and deleted, because no command can recreate them.
    Commands,
    /// The content of the last snapshot.
    Snapshots,
}

/// A requested snapshot.
#[derive(Clone, Copy, Debug)]
pub struct Snapshot {
    /// Its moment is after this one.
    pub from: Time,
    /// Its moment is before this one.
    pub to: Time,
    /// Whether it was written durably.
    pub done: bool,
}

/// The evidence since the last opening.
#[derive(Debug, Default)]
pub struct History {
    now: Arc<AtomicU64>,
    /// The data that survives a restart.
    pub keeps: Keeps,
    /// The content after the opening.
    pub base: Model,
    /// In the order in which they held their locks.
    pub batches: Vec<Batch>,
    /// The blocked clients, in the order in which they blocked.
    pub waiters: Vec<Waiter>,
    /// In the order of their moments.
    pub snapshots: Vec<Snapshot>,
    /// When a snapshot replaced all databases: from, to.
    pub reloads: Vec<(Time, Time)>,
    /// Writes up to this position survive a power loss.
    pub synced: u64,
    /// The moment of the last call that made all earlier writes survive a power loss.
    pub persisted: Time,
}

impl History {
    /// Starts with databases that contain `base`; `keeps` names the data that survives a restart.
    pub fn new(keeps: Keeps, base: Model) -> History {
        History { keeps, base, ..History::default() }
    }

    /// Returns the next moment.
    pub fn tick(&mut self) -> Time {
        tick(&self.now)
    }

    /// Returns the counter of moments, for code without access to the history.
    pub fn clock(&self) -> Arc<AtomicU64> {
        self.now.clone()
    }

    /// Starts anew from the content of a reopened database.
    pub fn restart(&mut self, base: Model) {
        *self = History { now: self.now.clone(), keeps: self.keeps, base, ..History::default() };
    }
}

/// Returns the next moment.
pub fn tick(clock: &AtomicU64) -> Time {
    clock.fetch_add(1, Ordering::Relaxed) + 1
}

impl Batch {
    /// Makes a batch without commands.
    pub fn new(step: u32, begun: Time) -> Batch {
        Batch {
            step,
            db: 0,
            now_ms: 0,
            calls: Vec::new(),
            replies: Vec::new(),
            told: Vec::new(),
            exclusive: false,
            transaction: false,
            watched: Vec::new(),
            raised: false,
            waits: None,
            begun,
            ended: begun,
            ending: Ending::Never,
        }
    }

    /// Returns when its client had the answer: never if there was none.
    pub fn over(&self) -> Time {
        if matches!(self.ending, Ending::Done(_)) || !self.told.is_empty() { self.ended } else { Time::MAX }
    }
}
