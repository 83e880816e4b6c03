//! [`Follower`]: applies a master's commands in batches, each of which also stores the replication position.
//!
//! A single thread feeds each replicated command to [`take`](Follower::take) and writes the accumulated commands with
//! [`commit`](Follower::commit). It commits only between commands and never inside a transaction, so readers see whole
//! transactions.
//!
//! **Time.** Commands run with a timestamp earlier than any expiry, so a key exists until the master deletes it.
//! Relative TTLs, which older masters send, count from the command's arrival.
//!
//! **Memory.** A batch may take half of the process's limit without waiting. A larger one queues for memory like the
//! request that its master accepted, so that a replica can keep up with a master of the same size. Short commands
//! such as `BF.ADD` can change far more than their own size, so each batch limits the length of the next.
//!
//! **Invariants**
//! - The data reflects exactly the commands before its position, even after a crash, because both are written
//!   atomically.
//! - The position never advances past a failed command, because the whole batch is discarded.
//! - A batch is written only during the [term](super::following) (the period under one master or leader) in which its
//!   commands arrived.
//! - Blocked clients are served only between the master's transactions and scripts.
//!
//! **Tripped by** `repl_place_apart`, `repl_place_in_multi` and `repl_serves_in_multi`. **Checked by**
//! `position_stays_before_a_command_that_fails`, `the_latest_directive_wins` and
//! `blocked_readers_see_whole_transactions`.

use super::functions::put_functions;
use crate::command::CommandFn;
use crate::command::db::batch::Batch;
use crate::command::db::batch::observed::{Observed, ObservedCommand};
use crate::command::db::{Context, Databases, Executed, Plan};
use crate::command::model::failure::{FailureKind, Stopped};
use crate::command::model::number::parse_integer;
use crate::command::model::propagation;
use crate::command::model::request_memory::RequestMemory;
use crate::command::registry::Spec;
use crate::psync::StreamPosition;
use crate::resp::{Encoder, Protocol};
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::WriteBatch;
use aidb_env::Env;
use aidb_env::planted;
use std::any::Any;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A time before every expiry.
const BEFORE_ANY_EXPIRY: Context = Context { now_ms: 0, seed: 0 };
/// Maximum buffer capacity retained between batches.
const RETAINED_BYTES_MAX: usize = 4 << 20;

/// Each change is held twice: in the overlay and in the write batch.
const CHANGE_COPIES: usize = 2;
/// The copies of a write that a master with replicas has room for, and the memory that its program needs besides.
const MASTER_COPIES: usize = 5;
const PROGRAM_BYTES: usize = 6 << 20;
const LACKS_MEMORY: &str = "OOM this replica does not have enough memory for it";

/// Looks up a request's handler. Returns `None` if it is not a known data command or has the wrong arity.
pub type FindCommand = fn(&[&[u8]]) -> Option<(CommandFn, &'static Spec)>;

/// Blocks until a working set of the given size is reserved. Returns a guard to hold while it is in use, or `None` if
/// there is no way to make room.
pub(crate) type AwaitMemory = Box<dyn Fn(&Arc<RequestMemory>, usize) -> Option<Box<dyn Any>> + Send + Sync>;

impl Databases {
    /// Sets how a replicated batch waits for memory, and how many `copies` of its changes the store needs. Only the
    /// first call has an effect.
    pub fn set_await_memory(&self, wait: AwaitMemory, copies: usize) {
        let _ = self.common.await_memory.set((wait, copies));
    }
}

/// A command that succeeded on the master but failed on this replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diverged {
    /// The name of the command.
    pub command: &'static str,
    /// The error.
    pub error: String,
}

impl Diverged {
    /// Returns whether the batch failed because it did not fit in memory.
    pub fn lacks_memory(&self) -> bool {
        self.error == LACKS_MEMORY
    }

    /// Returns whether the data has diverged from the master's. If not, this server cannot apply the command at all.
    pub fn is_of_data(&self) -> bool {
        FailureKind::of(&self.error) == FailureKind::Data
    }
}

struct Request {
    db: usize,
    run: CommandFn,
    spec: &'static Spec,
    /// The arguments, as a range of indexes into `Follower::ends`.
    args: Range<usize>,
    /// Whether the next request belongs to the same transaction.
    transaction_continues: bool,
}

/// The outcome of running a batch's commands.
enum BatchRun {
    Complete,
    /// The batch must be retried once this command has what it lacks.
    Stopped(&'static str, Stopped),
    Diverged(Diverged),
}

/// Applies a master's commands atomically with their replication position.
pub struct Follower<'d> {
    env: Env,
    databases: &'d Databases,
    find: FindCommand,
    term: u64,
    /// The database that the stream has selected.
    db: usize,
    is_in_transaction: bool,
    plan: Plan,
    memory: Arc<RequestMemory>,
    replies: Encoder,
    requests: Vec<Request>,
    /// The concatenated arguments of all requests. `ends` holds each argument's end offset.
    bytes: Vec<u8>,
    ends: Vec<usize>,
    /// Function library changes, and the corresponding requests for the command log.
    functions: WriteBatch,
    function_requests: Vec<Vec<Vec<u8>>>,
    /// Stream bytes received since the last batch, to relay to sub-replicas.
    relayed: Vec<u8>,
    commands_max: usize,
}

impl<'d> Follower<'d> {
    /// Creates a follower that applies commands to `databases` during `term`, starting with `database` selected. `find`
    /// looks up command handlers, for example [`find_command`](crate::command::find_command).
    pub fn new(env: Env, databases: &'d Databases, term: u64, database: u32, find: FindCommand) -> Follower<'d> {
        // Replies are discarded, so large ones need not be encoded.
        let mut replies = Encoder::new(Protocol::Resp2);
        replies.allow_deferring();
        let memory = Arc::new(RequestMemory::new(databases.memory_pool()));
        Follower {
            env,
            databases,
            find,
            term,
            db: database as usize,
            is_in_transaction: false,
            plan: Plan::charged_to(memory.clone(), CHANGE_COPIES),
            memory,
            replies,
            requests: Vec::new(),
            bytes: Vec::new(),
            ends: Vec::new(),
            functions: WriteBatch::new(),
            function_requests: Vec::new(),
            relayed: Vec::new(),
            commands_max: usize::MAX,
        }
    }

    /// Buffers raw stream bytes to forward unchanged to sub-replicas.
    pub fn relay(&mut self, bytes: &[u8]) {
        if !self.databases.stream().is_on() {
            return;
        }
        planted!("repl_reframed" => return self.relayed.extend(bytes.iter().map(u8::to_ascii_lowercase)));
        self.relayed.extend_from_slice(bytes);
    }

    /// Returns whether a batch may end here: the stream is not within a transaction.
    pub fn may_commit(&self) -> bool {
        planted!("repl_place_in_multi" => return true);
        !self.is_in_transaction
    }

    /// Returns whether there is nothing to [`commit`](Self::commit).
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty() && self.functions.is_empty() && self.relayed.is_empty()
    }

    /// Estimates the memory used by queued commands.
    fn queued_bytes(&self) -> usize {
        // While a transaction arrives, its buffers grow by doubling, and the allocator retains the outgrown ones.
        let growth = if self.is_in_transaction { 3 } else { 1 };
        let text_bytes = (self.bytes.len() + self.relayed.len()) * growth;
        text_bytes + self.list_bytes()
    }

    fn list_bytes(&self) -> usize {
        // The commit adds a slice for each argument.
        size_of_val(&self.requests[..]) + 3 * size_of_val(&self.ends[..])
    }

    /// Charges the queued commands and `incoming_bytes` more to the memory pool.
    pub(in crate::command) fn charge_memory(&self, incoming_bytes: usize) {
        // By half of the limit the caches have shrunk and outgrown buffers are purged, so they no longer count.
        let held_bytes = self.bytes.len() + self.relayed.len() + self.list_bytes();
        let queued_bytes = if self.spare_bytes() > 0 { self.queued_bytes() } else { held_bytes };
        self.memory.set(queued_bytes + incoming_bytes, 0);
    }

    /// Returns whether a master of this size could have accepted the queued commands and `unparsed_bytes` more, so
    /// that waiting for memory may help.
    pub(in crate::command) fn can_await_memory(&self, unparsed_bytes: usize) -> bool {
        let common = &self.databases.common;
        let limit = (common.changed_bytes_max.load(Ordering::Relaxed) as usize).saturating_mul(3);
        let needed = MASTER_COPIES * (self.bytes.len() + unparsed_bytes) + 2 * self.list_bytes();
        common.await_memory.get().is_some() && needed + PROGRAM_BYTES <= limit - limit / 32
    }

    /// Returns how much more memory the next batch may take without waiting.
    pub(in crate::command) fn spare_bytes(&self) -> usize {
        match self.databases.common.changed_bytes_max.load(Ordering::Relaxed) as usize {
            0 => usize::MAX,
            third_of_limit => (third_of_limit + third_of_limit / 2).saturating_sub(self.queued_bytes()),
        }
    }

    /// Returns how many commands like those of the last batch fit in a ninth of the process's limit.
    pub(in crate::command) fn commands_max(&self) -> usize {
        self.commands_max
    }

    /// Returns whether the next batch changes any function library.
    pub fn changes_functions(&self) -> bool {
        !self.functions.is_empty()
    }

    /// Selects a database that need not exist here. The index is only stored in the position, and no command may be
    /// queued for it.
    pub(in crate::command) fn select(&mut self, database: u32) {
        self.db = database as usize;
    }

    /// Queues the next replicated command. Returns false if it is not a data command, in which case the caller must run
    /// it.
    ///
    /// # Errors
    /// Returns a message naming the command if the database does not exist or the argument count is invalid here.
    pub fn take(&mut self, args: &[&[u8]]) -> Result<bool, String> {
        let is = |name: &str| args[0].eq_ignore_ascii_case(name.as_bytes());
        if is("multi") || is("exec") {
            self.is_in_transaction = is("multi");
            if let Some(last) = self.requests.last_mut() {
                last.transaction_continues = false;
            }
        } else if is("select") {
            self.db = selected_database(args, self.databases.count())?;
        } else if is("function") {
            put_functions(&mut self.functions, args)?;
            self.function_requests.push(args.iter().map(|arg| arg.to_vec()).collect());
        } else {
            return self.queue_data_command(args);
        }
        Ok(true)
    }

    fn queue_data_command(&mut self, args: &[&[u8]]) -> Result<bool, String> {
        let Some((mut run, mut spec)) = (self.find)(args) else { return Ok(false) };
        let start = self.ends.len();

        // The batch runs at a time before every expiry, so a relative time has to become an absolute one now.
        match propagation::request(spec.name, args, self.env.wall().millis()) {
            Some(rewritten) => {
                let rewritten: Vec<&[u8]> = rewritten.iter().map(|arg| &arg[..]).collect();
                let found = (self.find)(&rewritten);
                (run, spec) = found.ok_or_else(|| format!("malformed command '{}'", spec.name))?;
                self.push_args(&rewritten);
            }
            None => self.push_args(args),
        }

        self.requests.push(Request {
            db: self.db,
            run,
            spec,
            args: start..self.ends.len(),
            transaction_continues: self.is_in_transaction,
        });
        Ok(true)
    }

    fn push_args(&mut self, args: &[&[u8]]) {
        for arg in args {
            self.bytes.extend_from_slice(arg);
            self.ends.push(self.bytes.len());
        }
    }

    /// Writes the queued commands in one batch, together with their end `offset` in the stream. Calls `notify` with the
    /// changes before any blocked client gets its reply. Returns `None` if the term has ended, or the offending command
    /// if one failed. In both cases nothing is applied.
    ///
    /// # Errors
    /// Fails on a storage error, in which case nothing is applied.
    pub fn commit(&mut self, offset: u64, notify: &mut dyn FnMut(&Plan)) -> Result<Option<Vec<Diverged>>> {
        let databases = self.databases;
        let position = StreamPosition { offset, database: self.db as u32 };
        // The pool's limits would take spare capacity for memory in use.
        self.bytes.shrink_to(RETAINED_BYTES_MAX);
        self.relayed.shrink_to(RETAINED_BYTES_MAX);
        let starts = std::iter::once(0).chain(self.ends.iter().copied());
        let args: Vec<&[u8]> = starts.zip(&self.ends).map(|(start, end)| &self.bytes[start..*end]).collect();

        // Give new keys the current time as their access time.
        databases.begin_uses(self.env.wall().millis());
        self.charge_memory(0);
        self.plan.work.working_set.replica_bytes_max = self.spare_bytes().max(1);
        self.plan.set_copies(CHANGE_COPIES);
        let add_locks = |plan: &mut Plan| {
            plan.clear();
            for request in &self.requests {
                plan.add(request.spec, &args[request.args.clone()]);
            }
        };
        add_locks(&mut self.plan);
        // Once the term has ended, the data may come from another master, so a failure does not imply divergence.
        let fail = |diverged| Ok((databases.following.term() == self.term).then(|| vec![diverged]));
        let mut priority = None;

        loop {
            let mut batch = databases.begin(&mut self.plan, BEFORE_ANY_EXPIRY);
            batch.follow(position);
            match run_all(&mut batch, &self.requests, &args, &mut self.replies)? {
                BatchRun::Complete => {}
                BatchRun::Stopped(_, Stopped::Locks) => {
                    drop(batch);
                    self.plan.widen();
                    continue;
                }
                BatchRun::Stopped(_, Stopped::Leadership) => unreachable!("only a client's script gives way"),
                BatchRun::Stopped(command, Stopped::Memory { needed }) => {
                    drop(batch);
                    let logs = usize::from(databases.propagator.log().is_on()) + usize::from(!self.relayed.is_empty());
                    let copies = databases.common.await_memory.get().map_or(CHANGE_COPIES, |(_, copies)| *copies);
                    self.plan = Plan::charged_to(self.memory.clone(), copies + logs);
                    add_locks(&mut self.plan);
                    priority = self.await_memory(priority, needed);
                    if priority.is_some() {
                        continue;
                    }
                    return fail(Diverged { command, error: LACKS_MEMORY.to_owned() });
                }
                BatchRun::Diverged(diverged) => return fail(diverged),
            }
            batch.put_functions(&self.functions, &self.function_requests);

            let current = databases.following.lock_term();
            if current.term() != self.term {
                return Ok(None);
            }

            let stream = databases.propagator.stream();
            let mut turn = stream.turn();
            if stream.is_on() {
                let relayed = turn.pass_on(&self.relayed, position.database);
                assert!(relayed == position, "the relayed stream position must match the master's");
            }

            let committed = batch.commit_and_notify(|plan| {
                if !self.functions.is_empty() {
                    databases.following.note_library_change();
                }
                notify(plan);
            });
            let committed = committed.map_err(|failure| failure.error().clone())?;
            if committed.position.is_none() {
                // A batch without changes writes nothing, but the position has moved.
                databases.propagator.write_position(&turn, position)?;
            }
            turn.commit();
            break;
        }

        let third_of_limit = databases.common.changed_bytes_max.load(Ordering::Relaxed) as usize;
        if third_of_limit > 0
            && let Some(bytes_each) = self.memory.bytes().checked_div(self.requests.len())
        {
            self.commands_max = (third_of_limit / 3).div_ceil(bytes_each.max(1)).max(1);
        }
        self.clear();
        Ok(Some(Vec::new()))
    }

    /// Gives up the `earlier` attempt's memory, and waits for a working set of `needed` bytes.
    fn await_memory(&self, earlier: Option<Box<dyn Any>>, needed: usize) -> Option<Box<dyn Any>> {
        let has_exhausted_process = self.memory.end_watch();
        // The first attempt counts records twice.
        let needed = if earlier.is_some() { needed } else { needed / 2 };
        drop(earlier);
        self.charge_memory(0);
        let (wait, _) = self.databases.common.await_memory.get()?;
        if has_exhausted_process { None } else { wait(&self.memory, needed) }
    }

    /// Resets the buffers after a batch has been written.
    fn clear(&mut self) {
        self.requests.clear();
        self.ends.clear();
        self.bytes.clear();
        self.bytes.shrink_to(RETAINED_BYTES_MAX);
        self.functions.clear();
        self.function_requests.clear();
        self.relayed.clear();
        self.relayed.shrink_to(RETAINED_BYTES_MAX);
        self.replies.clear(RETAINED_BYTES_MAX);
        if self.memory.bytes() > RETAINED_BYTES_MAX {
            self.plan = Plan::charged_to(self.memory.clone(), CHANGE_COPIES);
            self.requests.shrink_to_fit();
            self.ends.shrink_to_fit();
        }
        self.memory.set(0, 0);
    }
}

/// Runs a batch's commands, stopping at the first failure.
///
/// # Errors
/// The store failed during a command. This does not indicate divergence, so the batch must be retried.
fn run_all(batch: &mut Batch<'_>, requests: &[Request], args: &[&[u8]], replies: &mut Encoder) -> Result<BatchRun> {
    // The number of changes that blocked clients have been offered.
    let mut offered = batch.changes();
    for request in requests {
        replies.clear(RETAINED_BYTES_MAX);
        let errors_before = replies.errors();

        let args = &args[request.args.clone()];
        if let Executed::Stopped(stopped) = batch.execute(request.db, request.run, request.spec, args, replies) {
            return Ok(BatchRun::Stopped(request.spec.name, stopped));
        }

        if replies.errors() > errors_before {
            let error = String::from_utf8_lossy(replies.bytes()).trim_start_matches('-').trim_end().to_owned();
            if let FailureKind::Store { cause } = FailureKind::of(&error) {
                return Err(Error::read(Path::new("database"), std::io::Error::other(cause.to_owned())));
            }
            return Ok(BatchRun::Diverged(Diverged { command: request.spec.name, error }));
        }

        if request.transaction_continues {
            batch.databases.reached("cmd.master_transaction_continues");
            planted!("repl_serves_in_multi" => batch.serve(offered));
        } else {
            batch.serve(offered);
            offered = batch.changes();
        }
    }
    Ok(BatchRun::Complete)
}

/// Parses a replayed `SELECT`, and checks that the index is below `count`.
pub(in crate::command) fn selected_database(args: &[&[u8]], count: usize) -> Result<usize, String> {
    let wanted = args.get(1).copied().unwrap_or_default();
    if let Some(number) = parse_integer(wanted)
        && let Ok(db) = usize::try_from(number)
        && db < count
    {
        return Ok(db);
    }

    let wanted = String::from_utf8_lossy(wanted);
    Err(format!("database {wanted} is selected, but only {count} exist; increase the `databases` setting"))
}

impl Batch<'_> {
    /// Marks this as a replicated batch that advances the data to `position`.
    fn follow(&mut self, position: StreamPosition) {
        self.stream_position = Some(position);
        self.plan.work.logged.relayed = Some(position);
        self.plan.work.logged.on = self.databases.propagator.log().is_on();
        self.admit_logged();
    }

    /// Adds function library changes.
    fn put_functions(&mut self, functions: &WriteBatch, requests: &[Vec<Vec<u8>>]) {
        if functions.is_empty() {
            return;
        }

        for request in requests {
            let args: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
            self.plan.work.logged.push(0, &args);
            self.databases.observe(|| Observed::Ran(ObservedCommand::aside(&args)));
        }
        self.plan.work.writes.append(functions);
        self.plan.work.changed = true;
    }
}
