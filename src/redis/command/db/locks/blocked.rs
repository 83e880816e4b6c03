//! Blocks clients until a key has data, for `BLPOP` and similar commands.
//!
//! A blocking command runs like any other. If it finds no data, it is queued on its keys as a [`BlockedClient`] before
//! the locks are released. When a batch changes one of those keys, it runs the waiting commands in FIFO order
//! immediately after the command that made the change, until every [line](super::waiters) (a queue of clients that
//! compete for the same data) runs out of data. The client receives its reply once the batch is in the store, or the
//! error if the write fails.
//!
//! A waiter can be queued on keys with different locks, so it has its own mutex to ensure that only one batch serves
//! it. That mutex is acquired after the key locks, for one waiter at a time, and is held while the command runs.
//!
//! **Invariants:** a waiter is served at most once, and never after it has left. A waiter's command may write to
//! further keys. Every batch that may serve it holds their locks ([`Batch::begin`]). **Tripped by**
//! `cmd_leaver_served`. **Checked by** `an_element_passes_through_a_chain_of_moves_at_once`.

use super::waiters::{WaiterPlace, WaitingLine};
use crate::command::db::batch::Batch;
use crate::command::db::batch::changes::Class;
use crate::command::db::batch::dispatch::run_command;
use crate::command::db::batch::observed::{Observed, ObservedCommand};
use crate::command::db::batch::output::BatchOutput;
use crate::command::db::batch::receipts::WaiterReceipt;
use crate::command::db::batch::rights::Rights;
use crate::command::db::{Ctx, Databases, EmptyReply};
use crate::command::model::format::key_hash;
use crate::command::registry::{Keys, READONLY, Spec};
use crate::command::{CommandFn, Failure};
use crate::resp::{Encoder, Protocol, ReplyStream};
use aidb_env::Mutex;
use aidb_env::planted;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The options for blocking a client.
#[derive(Debug, Default)]
pub struct BlockOptions {
    /// Replacement arguments, by position. For example, `$` is resolved to an id.
    pub args: Vec<(usize, Vec<u8>)>,
    /// Whether an error unblocks the client, for example when its consumer group is deleted.
    pub fails: bool,
    /// Whether to keep the command's changes even though it found no data.
    pub keeps: bool,
}

impl Ctx<'_> {
    #[inline]
    pub(in crate::command) fn blocking(&mut self) -> BlockingTerms<'_> {
        BlockingTerms { output: &mut self.work.output }
    }
}

/// Describes how the client waits if the running command finds no data.
pub(in crate::command) struct BlockingTerms<'a> {
    output: &'a mut BatchOutput,
}

impl BlockingTerms<'_> {
    /// Sets the options for blocking the client. The command must then fail with
    /// [`Failure::Empty`](crate::command::Failure).
    pub(in crate::command) fn set_options(&mut self, block_options: BlockOptions) {
        self.output.block_options = block_options;
    }

    /// Places the client in `line`, whose members all compete for the same data.
    pub(in crate::command) fn join(&mut self, line: WaitingLine) {
        self.output.line = Some(line);
    }

    /// Makes the blocked client retry the running command after `millis`, even if none of its keys changes.
    pub(in crate::command) fn retry_after(&mut self, millis: u64) {
        self.output.retry_ms = Some(millis);
    }
}

/// Receives the reply for a blocked client, or the error.
pub type ReplyCallback = Box<dyn Fn(Result<Vec<u8>, String>) + Send + Sync>;

/// A blocked client's request.
pub struct Request<'a> {
    /// The database index.
    pub db: usize,
    /// The command handler.
    pub run: CommandFn,
    /// The command specification.
    pub spec: &'static Spec,
    /// The command arguments.
    pub args: &'a [&'a [u8]],
    /// The protocol of the reply.
    pub protocol: Protocol,
    /// Receives the reply or the error. It is called at most once, under locks, and must not block.
    pub deliver: ReplyCallback,
}

/// A client that waits in a blocking command until one of its keys has data.
pub struct BlockedClient {
    db: usize,
    run: CommandFn,
    spec: &'static Spec,
    args: Vec<Vec<u8>>,
    /// The argument indexes of the keys that the client is blocked on.
    keys: Vec<usize>,
    /// The hashes of the command's destination keys, as in `BLMOVE`.
    targets: Vec<u64>,
    pub(super) place: WaiterPlace,
    protocol: Protocol,
    /// Whether an error ends the wait.
    pub(in crate::command::db) fails: bool,
    retry_ms: Option<u64>,
    rights: Option<Arc<dyn Rights>>,
    deliver: ReplyCallback,
    /// Cleared once the client has been served or has stopped waiting.
    is_waiting: Mutex<bool>,
    is_outdated: AtomicBool,
    receipt: OnceLock<Box<dyn WaiterReceipt>>,
    may_stream: AtomicBool,
    /// The reply with its deferred parts, if it has any.
    stream: OnceLock<Mutex<Option<ReplyStream>>>,
}

impl BlockedClient {
    /// Sets the receipt to store when the client is served. Must be called before the batch that blocked it ends.
    pub fn set_receipt(&self, receipt: Box<dyn WaiterReceipt>) {
        assert!(self.receipt.set(receipt).is_ok(), "a blocked client has one receipt");
    }

    /// Lets a large reply be streamed. The callback may then receive only its start, and must pass that to
    /// [`write_reply`](Self::write_reply). Must be called before the blocking batch ends.
    pub fn allow_streaming(&self) {
        self.may_stream.store(true, Ordering::Relaxed);
    }

    /// Appends the delivered `reply` to `out`, along with its deferred parts.
    pub fn write_reply(&self, reply: &[u8], out: &mut Encoder) {
        match self.stream.get().and_then(|stream| stream.lock().take()) {
            Some(mut stream) => out.put_back(&mut stream, 0..reply.len()),
            None => out.raw(reply),
        }
    }

    /// Returns the request with its [replaced arguments](BlockOptions::args).
    pub fn args(&self) -> &[Vec<u8>] {
        &self.args
    }

    /// Returns when the client must unblock and retry, if data can become available merely because time passes.
    pub fn retry_after(&self) -> Option<Duration> {
        self.retry_ms.map(Duration::from_millis)
    }

    /// Lists the keys of a served read if the serving batch subsequently changed one of them.
    pub fn outdated_keys(&self) -> impl Iterator<Item = &[u8]> {
        let keys: &[usize] = if self.is_outdated.load(Ordering::Relaxed) { &self.keys } else { &[] };
        keys.iter().map(|at| &self.args[*at][..])
    }

    /// Returns the hashes of the destination keys that must be locked to serve this client.
    pub(super) fn targets(&self) -> &[u64] {
        &self.targets
    }

    /// Returns false if the client has lost permission for its request or was killed. The layer above then unblocks it.
    fn is_permitted(&self) -> bool {
        let Some(rights) = &self.rights else { return true };
        let args: Vec<&[u8]> = self.args.iter().map(Vec::as_slice).collect();
        rights.permits(self.spec, &args)
    }

    /// Returns the request as if `key` were its only key.
    fn args_for(&self, key: &[u8]) -> Vec<&[u8]> {
        let all = self.args.iter().map(Vec::as_slice);
        let (Some(&first), Some(&last)) = (self.keys.first(), self.keys.last()) else { return all.collect() };
        if first == last {
            return all.collect();
        }

        let mut args: Vec<&[u8]> = all.clone().take(first).collect();
        if matches!(self.spec.keys, Keys::Found(_)) {
            // In stream commands, an id for each key follows the keys.
            let matching = || self.keys.iter().filter(|&&at| self.args[at] == key);
            args.extend(matching().map(|&at| &self.args[at][..]));
            args.extend(matching().map(|&at| &self.args[at + self.keys.len()][..]));
            return args;
        }

        if let Some(count) = self.spec.keys.count_at() {
            args[count] = b"1";
        }
        let matching = self.keys.iter().copied().find(|&at| self.args[at] == key).unwrap_or(first);
        args.push(&self.args[matching]);
        args.extend(all.skip(last + 1));
        args
    }

    /// Unblocks the client and removes it from its keys' queues. Returns false if it has already been served.
    pub(in crate::command::db) fn leave(self: &Arc<Self>, databases: &Databases) -> bool {
        // Clearing the flag stops batches from serving the client, even though it is still queued.
        let mut is_waiting = self.is_waiting.lock();
        let was_waiting = std::mem::take(&mut *is_waiting);
        databases.observe(|| Observed::Left { waiter: Arc::as_ptr(self).addr() });
        planted!("cmd_leaver_served" => *is_waiting = true);
        drop(is_waiting);
        databases.reached("cmd.waiter_left");

        for &at in &self.keys {
            databases.locks.watchers().change_waiters(self.db, &self.args[at], &mut |waiters| waiters.remove(self));
        }
        was_waiting
    }
}

/// A served client, whose reply is held back until the batch commits.
pub(in crate::command::db) struct ServedClient {
    waiter: Arc<BlockedClient>,
    reply: Vec<u8>,
    /// The number of changes in the batch when the reply was made.
    changes_seen: usize,
}

/// The first client in each line, keyed by arrival number.
type Heads = BTreeMap<u64, Arc<BlockedClient>>;

/// Maps a database and key to the batch's change count when that key's waiters were last served.
type ServedAt = BTreeMap<(usize, Vec<u8>), usize>;

/// The outcome of an attempt to serve a client.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    /// The client was served or is no longer waiting.
    Finished,
    /// The client stays blocked for a reason that does not affect others.
    Skipped,
    /// The client stays blocked, as does the rest of its line.
    FoundNothing,
}

impl Batch<'_> {
    /// Blocks the client of the last request, which failed with `Failure::Empty`.
    pub fn wait(&mut self, request: Request<'_>, empty: EmptyReply) -> Arc<BlockedClient> {
        self.wait_with_rights(request, empty, None)
    }

    /// Like [`wait`](Self::wait), but rechecks the client's permissions before serving it, since they may change while
    /// it waits.
    pub fn wait_with_rights(
        &mut self,
        request: Request<'_>,
        empty: EmptyReply,
        rights: Option<Arc<dyn Rights>>,
    ) -> Arc<BlockedClient> {
        let watchers = self.databases.locks.watchers();
        let mut keys = Vec::new();
        request.spec.key_positions(request.args, &mut |at| keys.push(at));

        // A client that waits only for its first key writes to the others.
        let mut targets = Vec::new();
        if empty.first_key {
            targets = keys.drain(1..).map(|at| key_hash(request.args[at])).collect();
        }

        let block_options = std::mem::take(&mut self.block_options);
        let mut args: Vec<Vec<u8>> = request.args.iter().map(|arg| arg.to_vec()).collect();
        for (at, arg) in block_options.args {
            args[at] = arg;
        }

        let number = watchers.next_arrival();
        planted!("cmd_waiter_jumps_queue" => let number = u64::MAX - 1 - number);
        let line = self.line.take().unwrap_or(WaitingLine::Alone(number));
        let waiter = Arc::new(BlockedClient {
            db: request.db,
            run: request.run,
            spec: request.spec,
            args,
            keys,
            targets,
            place: WaiterPlace { line, number },
            protocol: request.protocol,
            fails: block_options.fails,
            retry_ms: self.retry_ms.take(),
            rights,
            deliver: request.deliver,
            is_waiting: Mutex::new(true),
            is_outdated: AtomicBool::new(false),
            receipt: OnceLock::new(),
            may_stream: AtomicBool::new(false),
            stream: OnceLock::new(),
        });

        self.databases.observe(|| Observed::Blocked {
            waiter: Arc::as_ptr(&waiter).addr(),
            args: &waiter.args,
            keys: &waiter.keys,
        });
        for (number, &at) in waiter.keys.iter().enumerate() {
            planted!("cmd_waiter_lost" => if number > 0 { break });
            watchers.change_waiters(waiter.db, &waiter.args[at], &mut |waiters| waiters.add(&waiter));
        }
        waiter
    }

    /// Serves the clients blocked on changed keys, starting at change index `from`.
    #[inline]
    pub fn serve(&mut self, from: usize) {
        if !self.databases.locks.watchers().is_empty() {
            self.serve_changes(from);
        }
    }

    #[inline(never)]
    fn serve_changes(&mut self, from: usize) {
        let mut at = from;
        let mut served_at = ServedAt::new();
        planted!("cmd_served_wake_nobody" => {
            for at in from..self.changes() {
                self.serve_change(at, &mut served_at);
            }
            at = self.changes();
        });
        // Serving a client can change more keys, which may unblock further clients.
        while self.serve_change(at, &mut served_at) {
            at += 1;
        }

        // A flush or a swap may change any key, and no single change reports that.
        if self.plan.work.layout.is_some() {
            for db in 0..self.ctx(0).db_count() {
                for key in self.databases.locks.watchers().awaited(db) {
                    self.serve_key(db, &key, self.heads(db, &key));
                }
            }
        }
    }

    /// Serves the clients blocked on the key of change number `at`. Returns false if there is no such change.
    fn serve_change(&mut self, at: usize, served_at: &mut ServedAt) -> bool {
        let Some(change) = self.plan.work.output.changes.get(at) else { return false };
        if matches!(change.class, Class::New | Class::Missed) {
            return true;
        }

        let heads = self.heads(change.db, change.key);
        if heads.is_empty() {
            return true;
        }

        // Skip this change if the key's waiters have already been tried since it was made.
        let db = change.db;
        let key = change.key.to_vec();
        let seen = served_at.entry((db, key.clone())).or_default();
        if *seen <= at {
            *seen = self.changes();
            self.serve_key(db, &key, heads);
        }
        true
    }

    /// Returns the first client of each line at a key.
    fn heads(&self, db: usize, key: &[u8]) -> Heads {
        let mut heads = Heads::new();
        self.databases.locks.watchers().visit_waiters(db, key, &mut |waiters| {
            heads.extend(waiters.heads().map(|head| (head.place.number, head.clone())));
        });
        heads
    }

    /// Serves a key's waiters in FIFO order until every line runs out of data.
    fn serve_key(&mut self, db: usize, key: &[u8], mut heads: Heads) {
        while let Some((_, waiter)) = heads.pop_first() {
            let attempt = self.serve_client(db, key, &waiter);
            if attempt == Attempt::FoundNothing {
                continue;
            }

            self.databases.locks.watchers().change_waiters(db, key, &mut |waiters| {
                if attempt == Attempt::Finished {
                    waiters.remove(&waiter);
                }
                if let Some(next) = waiters.next_in_line(waiter.place) {
                    heads.insert(next.place.number, next.clone());
                }
            });
        }
    }

    /// Runs the command of a blocked client, as if `key` were its only key.
    fn serve_client(&mut self, db: usize, key: &[u8], waiter: &Arc<BlockedClient>) -> Attempt {
        let mut is_waiting = waiter.is_waiting.lock();
        if !*is_waiting {
            return Attempt::Finished;
        }
        // A client that blocked in an earlier term may have been served by another leader since.
        let receipt = waiter.receipt.get();
        if !waiter.is_permitted() || receipt.is_some_and(|receipt| receipt.opening() != self.databases.openings()) {
            return Attempt::Skipped;
        }

        let mut out = Encoder::new(waiter.protocol);
        if waiter.may_stream.load(Ordering::Relaxed) {
            out.allow_deferring();
        }
        self.begin_command();
        let mut ctx = self.ctx(db);
        ctx.command = waiter.spec.name;
        ctx.is_served = true;
        let args = waiter.args_for(key);

        // Nothing would retry a blocked command that was denied memory.
        let was_forced = std::mem::replace(&mut ctx.work.working_set.is_forced, true);
        let mut outcome = run_command(&mut ctx, waiter.run, waiter.spec, &args, &mut out);
        ctx.work.working_set.is_forced = was_forced;

        let has_data = outcome.is_ok();
        if has_data {
            // Receipts and the simulator's checks need the whole reply.
            let may_share = out.may_defer() && receipt.is_none() && self.databases.observer().is_none();
            let reply_bytes = out.len();
            outcome = self.fan_out.get_or_insert_default().admit(self.databases.memory_pool(), &mut out, may_share);
            self.plan.work.working_set.other_bytes -= reply_bytes - if outcome.is_ok() { out.len() } else { 0 };
        }

        if let Err(failure) = outcome {
            self.undo();
            if matches!(failure, Failure::Empty(_)) {
                return Attempt::FoundNothing;
            }
            // A client whose reply is too large must be told, or it would stay blocked although there is data.
            if !has_data && !waiter.fails && !self.plan.work.working_set.is_exceeded() {
                // The key holds the wrong type for this client.
                return Attempt::Skipped;
            }
            out.truncate(0);
            out.error(failure.text().as_bytes());
        }

        *is_waiting = false;
        let id = Some(Arc::as_ptr(waiter).addr());
        self.databases.observe(|| {
            Observed::Ran(ObservedCommand { waiter: id, ..self.ran(db, &args, out.bytes(), out.protocol) })
        });
        drop(is_waiting);

        if let Some(receipt) = receipt {
            let (key, value) = receipt.complete(out.complete_replies(out.len()));
            self.put_receipt(&key, &value);
        }
        self.databases.reached("cmd.waiter_served");
        let served = ServedClient { waiter: waiter.clone(), reply: out.bytes().to_vec(), changes_seen: self.changes() };
        if out.has_deferred() {
            waiter.stream.get_or_init(|| Mutex::new(Some(out.take_replies())));
        }
        self.served.push(served);
        Attempt::Finished
    }

    /// Sends each served client its reply, or the error if the commit failed.
    pub(in crate::command::db) fn deliver(&mut self, refusal: Option<&str>) {
        for ServedClient { waiter, reply, changes_seen } in self.served.drain(..) {
            let has_read = |key: &[u8]| waiter.keys.iter().any(|at| waiter.args[*at] == key);
            let mut later_changes = (changes_seen..).map_while(|at| self.plan.work.output.changes.get(at));
            let is_outdated = waiter.spec.has(READONLY)
                && (self.plan.exchanged() || later_changes.any(|change| change.modifies && has_read(change.key)));
            waiter.is_outdated.store(is_outdated, Ordering::Relaxed);

            let result = match refusal {
                None => Ok(reply),
                Some(text) => Err(text.to_owned()),
            };
            (waiter.deliver)(result);
        }
    }
}
