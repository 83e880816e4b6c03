//! Scripts: EVAL and its variants, SCRIPT, FUNCTION, FCALL.
//!
//! A script is a data command like any other. It is executed in a batch, under its locks, and calls other commands
//! through the registry in the same batch ([`run`]). All its changes are therefore stored at once, and a script that
//! fails leaves none. Keys that it did not declare are locked when it accesses them. If such a key is locked already,
//! the script is undone and executed again.
//!
//! | module | what |
//! |---|---|
//! | [`run`] | the commands that run scripts, and `redis.call` |
//! | [`body`] | the script cache and shebang parser |
//! | [`library`] | libraries of functions, and how they are stored |
//! | [`library_set`] | the loaded libraries, their index of functions, and edits to them |
//! | [`snapshot`] | the scripts and functions that a transaction has started with |
//! | [`vm`] | a Lua state, and how a running script is ended |
//! | [`host`], [`stack`] | connect `redis.call` with the command that runs the script, on Lua's C interface |
//! | [`api`], [`reply`] | the table `redis`; replies as Lua values |
//! | [`json`], [`msgpack`], [`pack`], [`bits`] | `cjson`, `cmsgpack`, `struct`, `bit` |
//! | [`standard`], [`pattern`] | safe replacements for `unpack` and the pattern functions |
//!
//! A long-running script moves the other sessions to another thread after 10 ms, so it blocks only clients that need
//! its locks. They wait until it has run for `busy-reply-threshold` and then get a BUSY error. `SCRIPT KILL` works even
//! after the script has written, because nothing has been committed yet. It discards the script's transaction too.

mod api;
mod bits;
pub(crate) mod body;
mod heap;
mod host;
pub(crate) mod json;
pub(crate) mod library;
pub(crate) mod library_set;
mod msgpack;
mod native;
mod pack;
mod pattern;
mod reply;
pub(super) mod run;
mod sha1;
pub(crate) mod snapshot;
mod stack;
mod standard;
mod vm;

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::clients::Client;
use crate::clients::pubsub::Message;
use crate::clients::state_charge::ServerCharge;
use crate::table::names::CommandNames;
use crate::table::{HandlerId, Registered};
use aidb_consensus::runtime::tasks::Changes;
use aidb_env::Mutex;
use aidb_env::{Env, Mono};
use aidb_redis::command::Databases;
use aidb_redis::command::registry::WRITE;
use aidb_redis::command::registry::tags::{CACHES_RESULT, PUBLISHES};
use aidb_redis::command::request_memory::SMALL_BYTES_MAX;
use aidb_redis::resp::Encoder;
use body::{Bodies, Body};
use library_set::Libraries;
use vm::{Control, End, Vm};

/// Maximum number of idle Lua states to keep.
const IDLE_MAX: usize = 64;
/// The number of idle states kept even if they were unused since the last garbage collection.
const IDLE_MIN: usize = 2;

/// A session command invoked by a script or a master, without a session or permission checks.
pub(crate) struct GuestCall<'c> {
    pub(crate) handler: HandlerId,
    pub(crate) args: &'c [&'c [u8]],
    pub(crate) client: Arc<Client>,
    /// The selected database, before and after the call.
    pub(crate) db: usize,
    /// Collects the messages that the command publishes. If `None`, they are published immediately.
    pub(crate) messages: Option<Vec<Message>>,
    pub(crate) out: &'c mut Encoder,
}

/// The interface through which scripts call session commands.
pub(crate) trait SessionCommands: Send + Sync {
    fn call(&self, call: &mut GuestCall<'_>);

    /// Returns whether `SLOWLOG` or `MONITOR` has to record a command.
    fn is_observed(&self, command: &Registered, took: Duration) -> bool;

    /// Returns the error reply for reads, while this server is a replica that must not serve its data.
    fn stale_refusal(&self) -> Option<&'static [u8]>;

    /// Returns whether this node is transferring the leadership of the group with `key`, or has lost it. Without a key,
    /// that has to hold for all groups.
    fn is_stepping_down(&self, key: Option<&[u8]>) -> bool;
}

/// State shared by all scripts on a server.
pub(crate) struct Scripts {
    sessions: OnceLock<Weak<dyn SessionCommands>>,
    /// The names by which scripts call commands.
    pub(crate) names: Arc<CommandNames>,
    /// The client under which scripts call session commands.
    client: Arc<Client>,
    /// The same for the scripts of TLS clients, which get the TLS ports of other nodes.
    tls_client: Arc<Client>,
    pub(crate) bodies: Mutex<Bodies>,
    /// Signals a new version of the script cache.
    pub(crate) cache_changes: Changes,
    pub(crate) cache_charge: ServerCharge,
    libraries: Mutex<Arc<Libraries>>,
    pub(crate) library_charge: ServerCharge,
    /// Held while the libraries are changed or read from the store, so that neither undoes the other.
    updating: Mutex<()>,
    /// The databases in which a master may change the libraries.
    replicated: OnceLock<Weak<Databases>>,
    /// How many of the databases' library changes have been loaded.
    loaded_changes: AtomicU64,
    pub(crate) idle: Mutex<Vec<Vm>>,
    pub(crate) running: Mutex<Vec<Arc<Running>>>,
    /// `busy-reply-threshold` in milliseconds.
    threshold_ms: AtomicU64,
}

impl fmt::Debug for Scripts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scripts").field("running", &self.running.lock().len()).finish_non_exhaustive()
    }
}

/// Counts and text sizes of scripts and libraries, for `INFO`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Known {
    pub(super) scripts: usize,
    pub(super) script_bytes: usize,
    pub(super) libraries: usize,
    pub(super) functions: usize,
    pub(super) library_bytes: usize,
}

/// A long-running script.
#[derive(Debug)]
pub(crate) struct Running {
    /// The script's digest or the function's name.
    pub(crate) name: String,
    /// The request that started the script.
    pub(crate) request: Vec<Vec<u8>>,
    is_function: bool,
    pub(crate) since: Mono,
    control: Arc<Control>,
}

impl Scripts {
    pub(super) fn new(names: Arc<CommandNames>) -> Scripts {
        Scripts {
            sessions: OnceLock::new(),
            names,
            client: Client::guest(),
            tls_client: Client::tls_guest(),
            bodies: Mutex::new(Bodies::default()),
            cache_changes: Changes::default(),
            cache_charge: ServerCharge::default(),
            libraries: Mutex::new(Arc::default()),
            library_charge: ServerCharge::default(),
            updating: Mutex::new(()),
            replicated: OnceLock::new(),
            loaded_changes: AtomicU64::new(0),
            idle: Mutex::new(Vec::new()),
            running: Mutex::new(Vec::new()),
            threshold_ms: AtomicU64::new(5000),
        }
    }

    /// Enables scripts to call session commands.
    pub(crate) fn connect(&self, sessions: Weak<dyn SessionCommands>) {
        let _ = self.sessions.set(sessions);
    }

    /// Returns the session commands, unless the server has ended.
    pub(crate) fn sessions(&self) -> Option<Arc<dyn SessionCommands>> {
        self.sessions.get()?.upgrade()
    }

    /// Caches a script. `is_loaded` marks scripts from `SCRIPT LOAD`, which are never evicted. Returns false if there
    /// is no memory for it.
    pub(crate) fn cache(&self, body: &Arc<Body>, is_loaded: bool) -> bool {
        let mut bodies = self.bodies.lock();
        let added_bytes = bodies.added_bytes(body);
        let mut fits = added_bytes == 0 || self.cache_charge.may_become(bodies.held_bytes() + added_bytes);
        while !fits && bodies.evict() {
            fits = bodies.held_bytes() + added_bytes <= self.cache_charge.bytes();
        }

        let version = bodies.version();
        if fits {
            bodies.keep(body, is_loaded);
        }
        if added_bytes > 0 {
            self.cache_charge.set(bodies.held_bytes());
        }
        if bodies.version() != version {
            drop(bodies);
            self.cache_changes.notify();
        }
        fits
    }

    /// Evicts about `bytes` of evaluated scripts. Returns false if there were not that many.
    pub(crate) fn evict(&self, bytes: usize) -> bool {
        let mut bodies = self.bodies.lock();
        let Some(bytes_max) = bodies.held_bytes().checked_sub(bytes) else { return false };
        while bodies.held_bytes() > bytes_max && bodies.evict() {}
        self.cache_charge.set(bodies.held_bytes());
        bodies.held_bytes() <= bytes_max
    }

    /// Compiles a script in `vm`, unless it is compiled already. A long one may take only what the process has free.
    pub(crate) fn compile(&self, vm: &mut Vm, body: &Body) -> Result<mlua::Function, String> {
        let room = if body.code.len() > SMALL_BYTES_MAX { self.cache_charge.process_room() } else { None };
        let Some(room) = room else { return vm.script(&body.digest, &body.code) };
        vm.limit_growth(room);
        let compiled = vm.script(&body.digest, &body.code);
        vm.limit_growth(usize::MAX);
        compiled
    }

    /// Empties the script cache.
    pub(crate) fn flush(&self) {
        let mut bodies = self.bodies.lock();
        bodies.flush();
        self.cache_charge.set(0);
        drop(bodies);
        self.idle.lock().clear();
        self.cache_changes.notify();
    }

    pub(super) fn set_threshold(&self, threshold: Duration) {
        self.threshold_ms.store(threshold.as_millis() as u64, Ordering::Relaxed);
    }

    fn threshold(&self) -> Duration {
        Duration::from_millis(self.threshold_ms.load(Ordering::Relaxed).max(1))
    }

    /// Returns the minimum time until any script reaches `busy-reply-threshold`.
    pub(super) fn time_until_busy(&self) -> Duration {
        let longest = self.running.lock().iter().map(|run| Env::current().now().since(run.since)).max();
        self.threshold().saturating_sub(longest.unwrap_or_default())
    }

    /// Returns the BUSY error if a script has run for longer than `busy-reply-threshold`.
    pub(super) fn busy(&self) -> Option<&'static str> {
        let threshold = self.threshold();
        let now = Env::current().now();
        let running = self.running.lock();
        running.iter().find(|run| now.since(run.since) >= threshold).map(|run| run.busy_text())
    }

    /// Kills all long-running scripts, or functions if `functions` is set. Returns an error reply if there are none.
    pub(crate) fn kill(&self, functions: bool) -> Result<(), &'static str> {
        let running = self.running.lock();
        if running.is_empty() {
            return Err("NOTBUSY No scripts in execution right now.");
        }
        let mut killed = running.iter().filter(|run| run.is_function == functions).peekable();
        if killed.peek().is_none() {
            return Err(running[0].busy_text());
        }
        for run in killed {
            run.control.end(End::Killed);
        }
        Ok(())
    }

    /// Ends all long-running scripts and functions at shutdown.
    pub(super) fn end_all(&self) {
        for run in self.running.lock().iter() {
            run.control.end(End::Killed);
        }
    }

    /// Returns true if a request that runs a script or function may change data. Without flags a script may write.
    pub(super) fn may_write(&self, command: &str, args: &[&[u8]]) -> bool {
        match command {
            "eval" => Body::parse(args[1]).map_or(true, |body| body.writes != Some(false)),
            "evalsha" => self.bodies.lock().get(args[1]).is_none_or(|body| body.writes != Some(false)),
            _ => self.loaded_libraries().function(args[1]).is_none_or(|(_, function)| function.writes),
        }
    }

    /// Returns whether a request calls a script or function whose flags permit writes. Returns false for a script
    /// without a shebang.
    pub(super) fn declares_writes(&self, command: &str, args: &[&[u8]]) -> bool {
        match command {
            "eval" => Body::parse(args[1]).is_ok_and(|body| body.writes == Some(true)),
            "evalsha" => self.bodies.lock().get(args[1]).is_some_and(|body| body.writes == Some(true)),
            "fcall" => self.loaded_libraries().function(args[1]).is_some_and(|(_, function)| function.writes),
            _ => false,
        }
    }

    /// Returns an idle state, or a new one.
    pub(crate) fn vm(&self) -> mlua::Result<Vm> {
        let idle = self.idle.lock().pop();
        if let Some(vm) = idle {
            return Ok(vm);
        }
        let vm = Vm::new()?;
        if let Some(process) = self.cache_charge.process() {
            vm.control.process.get_or_init(|| process);
        }
        Ok(vm)
    }

    /// Returns statistics for `INFO`.
    pub(super) fn known(&self) -> Known {
        let libraries = self.loaded_libraries();
        let (scripts, script_bytes) = self.bodies.lock().size();
        let all = || libraries.all();
        Known {
            scripts,
            script_bytes,
            libraries: all().count(),
            functions: all().map(|library| library.functions.len()).sum(),
            library_bytes: all().map(|library| library.text.len()).sum(),
        }
    }

    /// Returns the bytes used by idle Lua states and long-running scripts.
    pub(super) fn held_bytes(&self) -> usize {
        let idle: usize = self.idle.lock().iter().map(Vm::held_bytes).sum();
        idle + self.running.lock().iter().map(|run| run.control.held_bytes()).sum::<usize>()
    }

    /// Returns the memory that [`collect_garbage`](Self::collect_garbage) would not free in time, in bytes.
    pub(super) fn lasting_bytes(&self) -> usize {
        self.idle.lock().iter().rev().take(IDLE_MIN).map(Vm::live_bytes).sum()
    }

    /// Collects garbage in idle states and drops those that are no longer needed.
    pub(super) fn collect_garbage(&self) {
        let mut idle = self.idle.lock();
        let spare = idle.len().saturating_sub(IDLE_MIN);
        let unused: Vec<Vm> = idle.extract_if(..spare, |vm| !std::mem::take(&mut vm.was_used)).collect();
        let littered: Vec<Vm> = idle.extract_if(.., |vm| vm.has_garbage()).collect();
        drop((idle, unused));
        for vm in littered.into_iter().filter_map(|vm| vm.collected().ok()) {
            self.keep(vm);
        }
    }

    /// Returns a state to the pool, if it can be reused.
    pub(crate) fn keep(&self, mut vm: Vm) {
        let mut idle = self.idle.lock();
        if idle.len() < IDLE_MAX && vm.is_reusable() {
            vm.was_used = true;
            idle.push(vm);
        }
    }
}

impl Running {
    fn busy_text(&self) -> &'static str {
        if self.is_function {
            "BUSY Redis is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE."
        } else {
            "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE."
        }
    }
}

/// Returns true if a request changes data or has another effect that must be replicated.
pub(crate) fn changes_data(scripts: &Scripts, command: &Registered, args: &[&[u8]]) -> bool {
    match command.name {
        "eval" | "evalsha" | "fcall" => scripts.may_write(command.name, args),
        _ => command.has(WRITE) || has_side_effects(command),
    }
}

/// Returns true if a command that is not a write still publishes a message or caches its result in a value.
pub(crate) fn has_side_effects(command: &Registered) -> bool {
    command.has_tag(PUBLISHES | CACHES_RESULT)
}

#[cfg(test)]
mod tests;
