//! [`CommandRunner`]: runs user commands on a separate thread so that the leader can abandon one that hangs.
//!
//! Threads cannot be killed, so a command that times out keeps its thread and later commands get a new one. The
//! abandoned command's reads fail and its writes are discarded. It holds nothing that would stop the node from closing
//! or reopening.

use std::panic::resume_unwind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::term_store::TermStore;
use crate::replicated::api::command_data::{CommandWrites, Data};
use crate::replicated::config::Command;
use crate::replicated::storage::expiry::Unexpired;
use crate::replicated::typed::open::OpenMaps;
use aidb_engine::base::panics::message;
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_env::{Condvar, Env, JoinHandle, Mono, Mutex, threads};

/// Maximum number of stuck threads per command. Further calls to it are rejected until one returns.
const STUCK_THREADS_MAX: usize = 3;

/// A command's reply and buffered writes.
type Effect = Result<(Vec<u8>, CommandWrites)>;

/// Runs the command or query `name`, converting a panic into an error.
pub(crate) fn guarded<T>(kind: &str, name: &str, run: impl FnOnce() -> Result<T>) -> Result<T> {
    catch::<T>(&|| format!("the {kind} {name:?} panicked and changed nothing"), run)
}

/// Converts a panic into an error, whose message starts with a `description`.
pub(crate) fn catch<T>(description: &dyn Fn() -> String, run: impl FnOnce() -> Result<T>) -> Result<T> {
    threads::catch_panic(run).unwrap_or_else(|payload| {
        if threads::is_crash(&*payload) {
            resume_unwind(payload);
        }
        Err(Error::new(ErrorKind::Panicked, format!("{}: {}", description(), message(&*payload))))
    })
}

/// A request to run a command.
pub(crate) struct Invocation {
    pub(crate) name: String,
    pub(crate) command: Arc<Command>,
    pub(crate) argument: Vec<u8>,
    pub(crate) store: TermStore,
    pub(crate) maps: Arc<OpenMaps>,
    pub(crate) now_ms: u64,
    /// Keys that expired by this time are still stored and must be hidden.
    pub(crate) hidden_ms: Option<u64>,
}

/// Passes an invocation to the command thread, and its effect back to the leader.
#[derive(Default)]
struct Mailbox {
    invocation: Option<Invocation>,
    effect: Option<Effect>,
}

/// The state shared with one command thread.
#[derive(Default)]
struct CommandThread {
    mailbox: Mutex<Mailbox>,
    changed: Condvar,
    is_retired: Arc<AtomicBool>,
}

impl CommandThread {
    fn serve(&self) {
        while let Some(Invocation { name, command, argument, store, maps, now_ms, hidden_ms }) = self.next() {
            let store = TermStore { is_revoked: Some(self.is_retired.clone()), ..store };
            let store = Unexpired::over(Arc::new(store), hidden_ms);
            let mut data = Data::new(&store, &maps, now_ms);
            let run = || guarded("command", &name, || command(&mut data, &argument));
            let reply = maps.run_callback(run);
            let effect = reply.map(|reply| (reply, data.finish()));

            self.mailbox.lock().effect = Some(effect);
            self.changed.notify_all();
        }
    }

    fn next(&self) -> Option<Invocation> {
        let mut mailbox = self.mailbox.lock();
        while mailbox.invocation.is_none() && !self.is_retired.load(Ordering::SeqCst) {
            self.changed.wait(&mut mailbox);
        }
        mailbox.invocation.take()
    }

    /// Submits an invocation and waits for its effect. Returns `None` if `deadline` passes or the thread is retired
    /// first.
    fn call(&self, invocation: Invocation, deadline: Mono) -> Option<Effect> {
        self.mailbox.lock().invocation = Some(invocation);
        self.changed.notify_all();

        let mut mailbox = self.mailbox.lock();
        while mailbox.effect.is_none() && !self.is_retired.load(Ordering::SeqCst) {
            let remaining = deadline.since(Env::current().now());
            if remaining.is_zero() {
                return None;
            }
            self.changed.wait_for(&mut mailbox, remaining);
        }
        mailbox.effect.take()
    }

    fn retire(&self) {
        self.is_retired.store(true, Ordering::SeqCst);
        // Take the lock to avoid a lost wakeup: a thread that has just checked the flag holds it until it waits.
        drop(self.mailbox.lock());
        self.changed.notify_all();
    }
}

#[derive(Default)]
struct Threads {
    current: Option<(Arc<CommandThread>, JoinHandle)>,
    /// The running command and its start time.
    running: Option<(String, Mono)>,
    /// Commands that were abandoned and may still be running.
    stuck: Vec<(String, Weak<CommandThread>)>,
    is_closed: bool,
}

/// Runs commands on a replaceable thread. Only one thread may call [`run`](Self::run) at a time.
#[derive(Default)]
pub(crate) struct CommandRunner(Mutex<Threads>);

impl CommandRunner {
    /// Runs a command. Returns `None` if it exceeds `timeout` or the runner is closed.
    pub(crate) fn run(&self, invocation: Invocation, timeout: Duration) -> Option<Effect> {
        let now = Env::current().now();
        let thread = match self.begin(&invocation.name, now) {
            Ok(Some(thread)) => thread,
            Ok(None) => return None,
            Err(error) => return Some(Err(error)),
        };
        let effect = thread.call(invocation, now.after(timeout));

        let mut threads = self.0.lock();
        let running = threads.running.take();
        if effect.is_none()
            && let Some((name, _)) = running
        {
            thread.retire();
            threads.current = None;
            threads.stuck.push((name, Arc::downgrade(&thread)));
        }

        if threads.is_closed { None } else { effect }
    }

    /// Marks the command as running and returns the command thread, spawning it if necessary. Returns `None` if the
    /// runner is closed.
    fn begin(&self, name: &str, now: Mono) -> Result<Option<Arc<CommandThread>>> {
        let mut threads = self.0.lock();
        if threads.is_closed {
            return Ok(None);
        }

        debug_assert!(threads.running.is_none(), "one command runs at a time");

        // A thread drops its reference when its command returns.
        threads.stuck.retain(|(_, thread)| thread.strong_count() > 0);
        let stuck_calls = threads.stuck.iter().filter(|(stuck, _)| stuck == name).count();
        if stuck_calls >= STUCK_THREADS_MAX {
            return Err(Error::timed_out(format_args!(
                "{STUCK_THREADS_MAX} earlier calls of the command {name:?} are stuck at the leader: restart its process"
            )));
        }

        if threads.current.is_none() {
            let thread = Arc::new(CommandThread::default());
            let worker = thread.clone();
            let started = Env::current().spawn("aidb-commands", move || worker.serve());
            let spawn_error = |error| Error::new(ErrorKind::Io, format!("the leader cannot start a thread: {error}"));
            threads.current = Some((thread, started.map_err(spawn_error)?));
        }

        threads.running = Some((name.to_owned(), now));
        Ok(threads.current.as_ref().map(|(thread, _)| thread.clone()))
    }

    /// Returns the running command and its elapsed time.
    pub(crate) fn running(&self) -> Option<(String, Duration)> {
        let threads = self.0.lock();
        let (name, since) = threads.running.clone()?;
        Some((name, Env::current().now().since(since)))
    }

    /// Returns the names of abandoned commands that are still running.
    pub(crate) fn stuck(&self) -> Vec<String> {
        let threads = self.0.lock();
        let still_stuck = threads.stuck.iter().filter(|(_, thread)| thread.strong_count() > 0);
        still_stuck.map(|(name, _)| name.clone()).collect()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.lock().is_closed
    }

    /// Abandons the running command and rejects all later ones.
    pub(crate) fn close(&self) {
        let mut threads = self.0.lock();
        threads.is_closed = true;
        if let Some((thread, join)) = threads.current.take() {
            thread.retire();
            // Only join an idle thread, because a running command may never return.
            if threads.running.is_none() {
                join.join();
            }
        }
    }
}
