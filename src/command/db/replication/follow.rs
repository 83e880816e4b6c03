//! [`Follower`]: applies the commands that a master has executed, in batches that include their position in its stream.
//!
//! One thread passes each command of the stream to [`take`](Follower::take), and writes the collected ones with
//! [`commit`](Follower::commit), between two commands and never within a transaction. Readers therefore see whole transactions.
//!
//! **While databases follow a master** ([`Databases::follow`]), only these batches change them. Other commands that write are refused, and
//! reads do not remove expired keys. Maintenance and eviction rest. The master removes such keys, and its stream says so.
//!
//! **Time.** Commands run at a time before every expiry, so a key exists until the master deletes it. Expiry times relative to now, which
//! old masters send, count from the arrival of the command.
//!
//! **Invariants**
//! - The data has exactly the commands before its position, also after a crash: one write has both.
//! - The position never passes a command that has failed: such a batch is dropped whole.
//! - Each change of the master begins a new *term*, and so does each change of the leader of a group in a cluster. Batches and snapshots of
//!   an earlier term are dropped. The lock of the term is taken after all others, and held during the write.

use super::functions::put_functions;
use super::stream::put_records;
use crate::base::{Error, Result};
use crate::command::db::batch::Batch;
use crate::command::db::batch::observed::{Observed, ObservedCommand};
use crate::command::db::batch::overlay::Refusal;
use crate::command::db::{Context, Databases, Executed, Plan};
use crate::command::model::number::parse_integer;
use crate::command::model::propagation;
use crate::command::registry::Spec;
use crate::command::store::Store;
use crate::command::{CommandFn, Failure};
use crate::env::Env;
use crate::lsm::WriteBatch;
use crate::planted;
use crate::replication::position::{HISTORY_KEY, ORDER_KEY, POSITION_KEY, decode_order, encode_order};
use crate::replication::{History, ReplicationId, StreamPosition};
use crate::resp::{Encoder, Protocol};
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::Ordering;

/// A time before every expiry.
const NEVER: Context = Context { now_ms: 0, seed: 0 };
/// Memory that is kept for the next batch: its arguments, and the replies, which nobody reads.
const BYTES_KEPT: usize = 4 << 20;

/// Finds the function of a request. Returns `None` if there is no such data command, or the number of arguments is wrong.
pub type FindCommand = fn(&[&[u8]]) -> Option<(CommandFn, &'static Spec)>;

/// A command that has failed here, although the master has executed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diverged {
    /// The name of the command.
    pub command: &'static str,
    /// The error.
    pub error: String,
}

impl Diverged {
    /// Returns whether the data differs from the master's. Otherwise this server cannot apply the command to any data.
    #[doc(hidden)]
    pub fn is_of_data(&self) -> bool {
        Failure::depends_on_data(&self.error)
    }
}

struct Request {
    db: usize,
    run: CommandFn,
    spec: &'static Spec,
    /// Its arguments, by their number in `ends`.
    args: Range<usize>,
}

/// Applies commands of a master; see the module.
pub struct Follower<'d, E: Env> {
    env: E,
    databases: &'d Databases<E>,
    find: FindCommand,
    term: u64,
    /// The database that the stream has selected.
    db: usize,
    is_in_transaction: bool,
    plan: Plan,
    replies: Encoder,
    requests: Vec<Request>,
    /// The arguments of all requests, and the end of each.
    bytes: Vec<u8>,
    ends: Vec<usize>,
    /// Changes of the libraries of functions, and their requests for the command log.
    functions: WriteBatch,
    function_requests: Vec<Vec<Vec<u8>>>,
    /// The bytes of the stream since the last batch, for replicas of these databases.
    relayed: Vec<u8>,
}

impl<'d, E: Env> Follower<'d, E> {
    /// Applies commands to `databases` during `term`, from a position on at which the stream has selected `database`. `find` returns the
    /// functions of commands, such as [`find_command`](crate::command::find_command).
    pub fn new(env: E, databases: &'d Databases<E>, term: u64, database: u32, find: FindCommand) -> Follower<'d, E> {
        Follower {
            env,
            databases,
            find,
            term,
            db: database as usize,
            is_in_transaction: false,
            plan: Plan::new(),
            replies: Encoder::new(Protocol::Resp2),
            requests: Vec::new(),
            bytes: Vec::new(),
            ends: Vec::new(),
            functions: WriteBatch::new(),
            function_requests: Vec::new(),
            relayed: Vec::new(),
        }
    }

    /// Takes the bytes of the commands, which replicas of these databases get unchanged.
    pub fn relay(&mut self, bytes: &[u8]) {
        if !self.databases.stream().is_on() {
            return;
        }
        planted!(self.env, "repl_reframed" => return self.relayed.extend(bytes.iter().map(u8::to_ascii_lowercase)));
        self.relayed.extend_from_slice(bytes);
    }

    /// Returns whether a batch may end here: the stream is not within a transaction.
    pub fn may_commit(&self) -> bool {
        planted!(self.env, "repl_place_in_multi" => return true);
        !self.is_in_transaction
    }

    /// Returns whether no command waits for [`commit`](Self::commit).
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty() && self.functions.is_empty() && self.relayed.is_empty()
    }

    /// Returns whether the next batch changes libraries of functions.
    pub fn changes_functions(&self) -> bool {
        !self.functions.is_empty()
    }

    /// Selects a database that need not exist here. Only the position names it: no command may be taken for it.
    pub(in crate::command) fn select(&mut self, database: u32) {
        self.db = database as usize;
    }

    /// Takes the next command of the stream. Returns false if it is not about data, so that the caller has to run it.
    ///
    /// # Errors
    /// It cannot be applied: there is no such database, or the command has another number of arguments than here. The text names it.
    pub fn take(&mut self, args: &[&[u8]]) -> Result<bool, String> {
        let is = |name: &str| args[0].eq_ignore_ascii_case(name.as_bytes());
        if is("multi") || is("exec") {
            self.is_in_transaction = is("multi");
        } else if is("select") {
            self.db = self.databases.selected(args)?;
        } else if is("function") {
            put_functions(&mut self.functions, args)?;
            self.function_requests.push(args.iter().map(|arg| arg.to_vec()).collect());
        } else {
            return self.take_data(args);
        }
        Ok(true)
    }

    fn take_data(&mut self, args: &[&[u8]]) -> Result<bool, String> {
        let Some((mut run, mut spec)) = (self.find)(args) else { return Ok(false) };
        let start = self.ends.len();
        match propagation::request(spec.name, args, self.env.wall().millis()) {
            Some(lasting) => {
                let lasting: Vec<&[u8]> = lasting.iter().map(|arg| &arg[..]).collect();
                let found = (self.find)(&lasting);
                (run, spec) = found.ok_or_else(|| format!("malformed command '{}'", spec.name))?;
                self.keep(&lasting);
            }
            None => self.keep(args),
        }
        self.requests.push(Request { db: self.db, run, spec, args: start..self.ends.len() });
        Ok(true)
    }

    fn keep(&mut self, args: &[&[u8]]) {
        for arg in args {
            self.bytes.extend_from_slice(arg);
            self.ends.push(self.bytes.len());
        }
    }

    /// Writes the collected commands in one batch, with their end in the stream, `offset`. Calls `notify` with the changes before any blocked
    /// client gets its reply. Returns `None` if the term is over, and a command if that has failed. In both cases nothing was applied.
    ///
    /// # Errors
    /// The store fails, and nothing was applied.
    pub fn commit(&mut self, offset: u64, notify: &mut dyn FnMut(&Plan)) -> Result<Option<Vec<Diverged>>> {
        let starts = std::iter::once(0).chain(self.ends.iter().copied());
        let args: Vec<&[u8]> = starts.zip(&self.ends).map(|(start, end)| &self.bytes[start..*end]).collect();
        let position = StreamPosition { offset, database: self.db as u32 };
        // New keys count as used now.
        self.databases.begin_uses(self.env.wall().millis());
        self.plan.clear();
        for request in &self.requests {
            self.plan.add(request.spec, &args[request.args.clone()]);
        }

        loop {
            let mut batch = self.databases.begin(&mut self.plan, NEVER);
            batch.follow(position);
            if let Some(diverged) = run_all(&mut batch, &self.requests, &args, &mut self.replies)? {
                if !diverged.is_empty() {
                    return Ok((self.databases.term() == self.term).then_some(diverged));
                }
                batch.put_functions(&self.functions, &self.function_requests);
                let changes = self.databases.replication.term.lock();
                if self.databases.term_after(*changes) != self.term {
                    return Ok(None);
                }

                let stream = self.databases.stream();
                let databases = self.databases;
                let mut turn = stream.turn();
                let relayed = stream.is_on().then(|| turn.pass_on(&self.relayed, position.database));
                assert!(relayed.is_none_or(|relayed| relayed == position), "replicas get the bytes of the master");
                let committed =
                    batch.commit_and_notify(|plan| notify(plan)).map_err(|failure| failure.error().clone())?;
                if committed.position.is_none() {
                    databases.write_position(position)?;
                }
                turn.commit();
                break;
            }
            drop(batch);
            self.plan.widen();
        }

        self.requests.clear();
        self.ends.clear();
        self.bytes.clear();
        self.bytes.shrink_to(BYTES_KEPT);
        self.functions.clear();
        self.function_requests.clear();
        self.relayed.clear();
        self.relayed.shrink_to(BYTES_KEPT);
        Ok(Some(Vec::new()))
    }
}

/// Runs the commands of a batch, up to one that fails. Returns that one, or `None` if the batch lacks locks.
///
/// # Errors
/// The store has failed under a command. The data does not differ for that, so the batch has to be repeated.
fn run_all<E: Env>(
    batch: &mut Batch<'_, E>,
    requests: &[Request],
    args: &[&[u8]],
    replies: &mut Encoder,
) -> Result<Option<Vec<Diverged>>> {
    for request in requests {
        replies.clear(BYTES_KEPT);
        let changes = batch.changes();
        let errors = replies.errors();
        let args = &args[request.args.clone()];
        if batch.execute(request.db, request.run, request.spec, args, replies) == Executed::Unlocked {
            return Ok(None);
        }

        if replies.errors() > errors {
            let error = String::from_utf8_lossy(replies.bytes()).trim_start_matches('-').trim_end().to_owned();
            if let Some(cause) = Failure::store_cause(&error) {
                return Err(Error::io("read", Path::new("database"), std::io::Error::other(cause.to_owned())));
            }
            return Ok(Some(vec![Diverged { command: request.spec.name, error }]));
        }
        batch.serve(changes);
    }
    Ok(Some(Vec::new()))
}

fn stream_history(store: &dyn Store) -> Result<Option<History>> {
    Ok(store.get(HISTORY_KEY)?.and_then(|bytes| History::decode(&bytes)))
}

pub(super) fn stream_state(store: &dyn Store) -> Result<Option<(StreamPosition, History)>> {
    let position = store.get(POSITION_KEY)?.and_then(|bytes| StreamPosition::decode(&bytes));
    Ok(position.zip(stream_history(store)?))
}

impl<E: Env> Batch<'_, E> {
    /// Makes this a batch of the stream that the databases follow, up to `position`.
    fn follow(&mut self, position: StreamPosition) {
        self.stream_position = Some(position);
        self.plan.work.logged.relayed = Some(position);
        self.plan.work.logged.on = self.databases.replication.is_logged.load(Ordering::Relaxed);
        self.admit_logged();
    }

    /// Adds changes of the libraries of functions.
    fn put_functions(&mut self, functions: &WriteBatch, requests: &[Vec<Vec<u8>>]) {
        if !functions.is_empty() {
            for request in requests {
                let args: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
                self.plan.work.logged.push(0, &args);
                self.databases.observe(|| Observed::Ran(ObservedCommand::aside(&args)));
            }
            self.plan.work.writes.append(functions);
            self.plan.work.changed = true;
        }
    }
}

impl<E: Env> Databases<E> {
    /// Lets the databases follow a master from now on, or none. Returns the number of the term that begins. Batches that have begun before
    /// still end as they began: see [`await_batches`](Self::await_batches).
    ///
    /// Without a master the stream goes on as that of these databases, under the new `id`.
    ///
    /// # Errors
    /// The store fails, and nothing has changed.
    pub fn follow(&self, master: Option<(String, u16)>, id: ReplicationId) -> Result<u64> {
        let mut changes = self.replication.term.lock();
        let follows = master.is_some();
        match master {
            Some(_) => {
                let turn = self.stream().turn();
                let history = self.stream_history()?.unwrap_or_else(|| History::new(id));
                self.write_records(&turn, Some(&History { master, ..history }), None)?;
            }
            // Commands that write are still refused, so no write is under way.
            None if self.stream_state()?.is_some() => self.take_over_stream(id)?,
            None => self.write_records(&self.stream().turn(), None, None)?,
        }

        self.replication.follows.store(follows, Ordering::Release);
        *changes += 1;
        Ok(self.term_after(*changes))
    }

    /// As [`follow`](Self::follow) for a group of a cluster, which has no stream of its own. Orders have growing numbers, and the data keeps
    /// the last one. So a later leader that has not learned of an order yet cannot take it back.
    ///
    /// Returns the term in which the group is under order `number` now; `None` if `term` is over, or the group has obeyed a later order. A new
    /// term begins only if the master changes.
    ///
    /// # Errors
    /// The store fails, and nothing has changed.
    pub fn obey(&self, term: u64, number: u64, master: Option<&(String, u16)>) -> Result<Option<u64>> {
        let _opening = self.state.read();
        let mut changes = self.replication.term.lock();
        let is_current = self.term_after(*changes) == term;
        let obeyed = self.store.get(ORDER_KEY)?.and_then(|bytes| decode_order(&bytes)).unwrap_or(0);
        if !is_current || obeyed >= number {
            return Ok((is_current && obeyed == number).then_some(term));
        }

        let before = self.stream_history()?;
        let is_other = before.as_ref().and_then(|history| history.master.as_ref()) != master;
        // The id does not count until a copy gives the data a position.
        let before = before.unwrap_or(History::new(ReplicationId([0; 20])));
        let history = master.map(|master| History { master: Some(master.clone()), ..before });
        let mut writes = WriteBatch::new();
        writes.put(ORDER_KEY, encode_order(number));
        put_records(&mut writes, history.as_ref(), None);
        self.store.write(&mut writes)?;
        self.replication.follows.store(master.is_some(), Ordering::Release);
        *changes += u64::from(is_other);
        Ok(Some(term + u64::from(is_other)))
    }

    /// Ends the term of a group whose leader changes. The caller holds the exclusive lock.
    pub(super) fn end_following(&self) {
        self.replication.openings.fetch_add(1, Ordering::AcqRel);
        self.replication.follows.store(false, Ordering::Release);
    }

    /// Lets a group follow the master that its data names, if there is one. A new leader calls it before it serves clients.
    ///
    /// # Errors
    /// The store fails.
    pub fn resume_following(&self) -> Result<()> {
        let follows = self.stream_history()?.is_some_and(|history| history.master.is_some());
        self.replication.follows.store(follows, Ordering::Release);
        Ok(())
    }

    /// Returns how often the databases were reopened.
    #[doc(hidden)]
    pub fn openings(&self) -> u64 {
        self.replication.openings.load(Ordering::Acquire)
    }

    /// Returns the term after this many changes of the master. The caller holds their lock.
    pub(super) fn term_after(&self, changes: u64) -> u64 {
        changes + self.openings()
    }

    /// Begins a new term with the same master, unless `term` is over. Batches and snapshots of earlier links are dropped from now on.
    pub fn next_term(&self, term: u64) -> Option<u64> {
        let mut changes = self.replication.term.lock();
        (self.term_after(*changes) == term).then(|| {
            *changes += 1;
            term + 1
        })
    }

    /// Returns whether the databases follow a master.
    #[inline]
    pub fn follows(&self) -> bool {
        self.replication.follows.load(Ordering::Acquire)
    }

    /// Returns why commands that write are refused.
    pub(in crate::command::db) fn refusal(&self) -> Refusal {
        if self.follows() { Refusal::Follows } else { self.common.refusal() }
    }

    /// Returns the database that a `SELECT` of a master or a log names.
    pub(in crate::command) fn selected(&self, args: &[&[u8]]) -> Result<usize, String> {
        let number = args.get(1).and_then(|number| usize::try_from(parse_integer(number)?).ok());
        let count = self.count();
        number.filter(|number| *number < count).ok_or_else(|| {
            let wanted = args.get(1).map(|number| String::from_utf8_lossy(number)).unwrap_or_default();
            format!("database {wanted} is selected, and there are {count}; the setting databases makes more")
        })
    }

    /// Waits until all batches have ended that began before this call.
    pub fn await_batches(&self) {
        drop(self.lock_exclusive());
    }

    /// Returns the position of the data in a stream, and the history of that stream; `None` if the data belongs to none.
    ///
    /// # Errors
    /// The store fails.
    pub fn stream_state(&self) -> Result<Option<(StreamPosition, History)>> {
        stream_state(&*self.store)
    }

    /// Returns the history of the stream that the databases follow, with the master.
    ///
    /// # Errors
    /// The store fails.
    pub fn stream_history(&self) -> Result<Option<History>> {
        stream_history(&*self.store)
    }

    /// Returns the current term, which is over once the databases follow another master, or are reopened.
    pub fn term(&self) -> u64 {
        self.term_after(*self.replication.term.lock())
    }

    /// Changes the history of the stream, unless `term` is over.
    ///
    /// # Errors
    /// The store fails, and nothing has changed.
    pub fn set_stream_history(&self, term: u64, history: &History) -> Result<()> {
        let _opening = self.state.read();
        let changes = self.replication.term.lock();
        if self.term_after(*changes) != term {
            return Ok(());
        }
        self.write_records(&self.stream().turn(), Some(history), None)
    }
}
