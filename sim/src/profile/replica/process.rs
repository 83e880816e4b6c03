//! One process of a node: real databases, with a simple interface for clients instead of the server.
//!
//! The main thread receives messages, and starts a thread for each request and each replica. One thread keeps the link to the master, and
//! another does the housekeeping. After each change the node shows its data to the [`Ledger`](super::ledger::Ledger).

use super::case::{Action, DATABASES, NODES, Settings, Storage};
use super::ledger::Reached;
use super::shared::{NodeState, Shared, has_disk_failed};
use super::wire::{Inbox, Message};
use super::{feed, link};
use crate::SimEnv;
use crate::check::errors::Complaint;
use crate::net::SimNet;
use aidb::command::db::format::{encode_library, function_key};
use aidb::command::db::{Executed, find_command};
use aidb::command::{Context, Databases, EngineStore, MemoryStore, Plan, append_only, dump};
use aidb::env::{Condvar, Env, EnvCondvar, Mutex};
use aidb::log::LogOptions;
use aidb::lsm::{Engine, Options, WriteBatch};
use aidb::persistence::aof::LogPaths;
use aidb::replication::{DiskBacklog, ReplicationId};
use aidb::resp::{Encoder, Protocol};
use aidb::{Error, ErrorKind, Result};
use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// The interval of the housekeeping.
pub(super) const TICK: Duration = Duration::from_millis(100);
/// A node syncs, and a master sends `PING`, after so many ticks.
const TICKS_PER_BEAT: u64 = 5;

/// Counts the calls that wake the feeds.
#[derive(Default)]
pub(super) struct News {
    pub(super) count: Mutex<SimEnv, u64>,
    pub(super) changed: Condvar<SimEnv>,
}

/// The state that the threads of a node share.
pub(super) struct Process {
    pub(super) env: SimEnv,
    pub(super) shared: Shared,
    pub(super) net: SimNet,
    pub(super) number: u8,
    pub(super) settings: Settings,
    pub(super) databases: Databases<SimEnv>,
    pub(super) inbox: Arc<Inbox>,
    pub(super) news: Arc<News>,
    /// The current term, and its master.
    pub(super) role: Cell<(u64, Option<u8>)>,
    /// The term in which the link to the master is up.
    pub(super) up_in: Cell<Option<u64>>,
    /// Held while the role changes, and while the append-only file is rewritten.
    arranging: Mutex<SimEnv, ()>,
    rewriting: Mutex<SimEnv, ()>,
}

/// Returns the host and the port of a node.
pub(super) fn address(node: u8) -> (String, u16) {
    ("node".to_owned(), node.into())
}

/// Runs node `number` until it is killed, or cannot start.
pub(super) fn run(env: &SimEnv, shared: &Shared, number: u8) {
    let opened = open(env, shared, number).and_then(|process| process.begin().map(|()| Rc::new(process)));
    let process = match opened {
        Ok(process) => process,
        // After a failed sync the system may have lost earlier appends and kept later ones.
        Err(error) if matches!(error.kind(), ErrorKind::Persistence { .. }) && has_disk_failed(env) => {
            return shared.node(number, |node| {
                (node.disk, node.written, node.synced, node.backlog_from) = (node.disk + 1, None, None, None);
            });
        }
        Err(error) => return complain(shared, number, "start", &error),
    };
    let spawn = |name: &str, work: Box<dyn FnOnce(&Process)>| {
        let process = process.clone();
        env.spawn_local(name, move || work(&process));
    };
    spawn("link", Box::new(link::run));
    spawn("housekeeping", Box::new(Process::keep_house));
    while let Some(message) = shared.receive(process.net) {
        match message {
            Message::Act(action) => spawn("session", Box::new(move |of| _ = of.ok("a request", of.act(&action)))),
            Message::Look => spawn("session", Box::new(|of| _ = of.ok("a new role", of.arrange()))),
            Message::Connect { replica, connection, request } => {
                spawn("feed", Box::new(move |process| feed::run(process, replica, connection, &request)));
            }
            Message::Frame { connection, number, bytes } => process.inbox.put(connection, number, bytes),
        }
    }
}

/// Records an error of a node. Whether a fault explains it is judged when the run is over.
fn complain(shared: &Shared, number: u8, what: &str, error: &Error) {
    crate::env::tell(|| format!("{what}: {error}"));
    shared.with(|state| state.complaints.push(Complaint::new(format!("{what} of node {number}"), error)));
}

fn open(env: &SimEnv, shared: &Shared, number: u8) -> Result<Process> {
    let (settings, dir) =
        (shared.settings(number), PathBuf::from(format!("/disk{}", shared.node(number, |of| of.disk))));
    let databases = match settings.storage {
        Storage::Engine => {
            let memtable_bytes = shared.workload().memtable_bytes;
            let options =
                Options { memtable_bytes, block_cache_bytes: 64 << 10, background_threads: 1, ..Options::default() };
            let options = Options { wal_segment_bytes: 32 << 10, ..options };
            let engine = Engine::open_in(env.clone(), dir.join("data"), options)?;
            Databases::open(Arc::new(EngineStore::new(engine)), DATABASES)?
        }
        Storage::Log { snapshot } => open_log(env, &dir, snapshot)?,
    };
    let (stream, news) = (databases.stream(), Arc::<News>::default());
    stream.set_limits(settings.backlog_bytes, settings.lag_bytes_max);
    stream.set_shows_synced(settings.syncs_always);
    if settings.backlog_disk_bytes > 0 {
        let (env, dir, bytes) = (env.clone(), dir.join("backlog"), settings.backlog_disk_bytes);
        stream.keep_on_disk(move || DiskBacklog::open(env.clone(), &dir, bytes, LogOptions::default()));
    }
    let told = news.clone();
    stream.on_news(move || {
        *told.count.lock() += 1;
        told.changed.notify_all();
    });
    Ok(Process {
        env: env.clone(),
        shared: shared.clone(),
        net: SimNet::new(number, NODES),
        number,
        settings,
        databases,
        inbox: Arc::default(),
        news,
        role: Cell::new((0, None)),
        up_in: Cell::new(None),
        arranging: Mutex::<SimEnv, _>::default(),
        rewriting: Mutex::<SimEnv, _>::default(),
    })
}

/// Creates databases in memory, and loads or begins their append-only file.
fn open_log(env: &SimEnv, dir: &Path, snapshot: bool) -> Result<Databases<SimEnv>> {
    let databases = Databases::open(Arc::new(MemoryStore::in_env(env.clone())), DATABASES)?;
    let place = LogPaths { data_dir: dir.into(), dir_name: "appendonlydir".into(), file_name: "appendonly.aof".into() };
    match append_only::load(env, &databases, &place, true)? {
        None => _ = append_only::begin(env, &databases, &place, snapshot, false)?,
        Some(loaded) if loaded.needs_rewrite => _ = append_only::rewrite(env, &databases, snapshot)?,
        Some(_) => {}
    }
    Ok(databases)
}

impl Process {
    /// Judges the data that the process has found, and takes its role.
    fn begin(&self) -> Result<()> {
        let (databases, state) = (&self.databases, self.databases.stream_state()?);
        let owed = self.node(|node| {
            (node.copies, node.is_log_stale) = (0, false);
            [node.written, node.synced]
        });
        for owed in owed.into_iter().flatten() {
            if !state.as_ref().is_some_and(|(position, history)| owed.is_within(history, position.offset)) {
                let found = state.map(|(position, history)| Reached { id: history.id, offset: position.offset });
                let found = found.map_or("no position".to_owned(), |found| found.to_string());
                self.violation("position-lost", format_args!("it was at {owed}, and starts at {found}"));
            }
        }
        if let Some(first) = databases.check()?.first() {
            self.violation("databases-apart", first);
        }
        self.shared.with(|state| state.counts.recoveries += 1);
        self.show()?;
        let master = self.wished_master();
        if master.is_some() || databases.stream_history()?.is_some() {
            self.role.set((databases.follow(master.map(address), self.new_id())?, master));
        }
        Ok(())
    }

    pub(super) fn node<R>(&self, body: impl FnOnce(&mut NodeState) -> R) -> R {
        self.shared.node(self.number, body)
    }

    pub(super) fn new_id(&self) -> ReplicationId {
        ReplicationId::random(|| self.env.rand_u64())
    }

    fn wished_master(&self) -> Option<u8> {
        self.shared.with(|state| state.roles.master_of(self.number))
    }

    /// Returns whether the node is a master, or the link to its master is up.
    pub(super) fn is_current(&self) -> bool {
        let (term, master) = self.role.get();
        master.is_none() || self.up_in.get() == Some(term)
    }

    pub(super) fn violation(&self, kind: &str, what: impl std::fmt::Display) -> ! {
        self.env.violation(kind, format!("node {}: {what}", self.number))
    }

    /// Records an error. An engine that takes no more writes is restarted.
    pub(super) fn ok<R>(&self, what: &str, result: Result<R>) -> Option<R> {
        let error = match result {
            Ok(value) => return Some(value),
            Err(error) => error,
        };
        complain(&self.shared, self.number, what, &error);
        if *error.kind() == ErrorKind::Poisoned && self.settings.storage == Storage::Engine {
            self.node(|node| node.is_ailing = true);
        }
        None
    }

    /// Shows the data to the ledger. Returns its position, if it has one.
    pub(super) fn show(&self) -> Result<Option<Reached>> {
        let (before, has_stream) = (self.node(|node| node.clone()), self.databases.stream().is_on());
        let moment = self.databases.freeze(0)?;
        let Some((position, history)) = moment.stream_state()? else { return Ok(None) };
        let (content, offset) = ((dump::digest(&moment)?, moment.libraries()?), position.offset);
        self.env.note(offset, || format!("data at offset {offset} of {}", history.id));
        if let Err(message) = self.shared.with(|state| state.ledger.holds(self.number, &history, offset, &content)) {
            self.env.violation("position-apart", message);
        }
        let reached = Reached { id: history.id, offset };
        self.owe(&before, |node| {
            node.written = Some(reached);
            node.backlog_from = node.backlog_from.or(has_stream.then_some(offset));
        });
        Ok(Some(reached))
    }

    /// Records a promise about the data, unless that may have been replaced since `before`.
    pub(super) fn owe(&self, before: &NodeState, promise: impl FnOnce(&mut NodeState)) {
        self.node(|node| {
            if node.copies == before.copies
                && node.copies.is_multiple_of(2)
                && !before.is_log_stale
                && !node.is_log_stale
            {
                promise(node);
            }
        });
    }

    /// Takes the wished role.
    fn arrange(&self) -> Result<()> {
        let (_alone, master) = (self.arranging.lock(), self.wished_master());
        if self.role.get().1 != master {
            self.role.set((self.databases.follow(master.map(address), self.new_id())?, master));
            self.inbox.close();
        }
        Ok(())
    }

    fn context(&self) -> Context {
        Context { now_ms: self.env.wall().millis(), seed: self.env.rand_u64() }
    }

    /// Executes requests as one batch, and returns the replies.
    pub(super) fn execute(&self, db: usize, requests: &[impl AsRef<str>], is_transaction: bool) -> Result<String> {
        let words = |request| AsRef::<str>::as_ref(request).split(' ').map(str::as_bytes).collect();
        let requests: Vec<Vec<&[u8]>> = requests.iter().map(words).collect();
        let rows: Vec<_> = requests.iter().map(|args| find_command(args).expect("a known command")).collect();
        let (mut plan, mut out) = (Plan::new(), Encoder::new(Protocol::Resp2));
        rows.iter().zip(&requests).for_each(|((_, spec), args)| plan.add(spec, args));
        let mut batch = self.databases.begin(&mut plan, self.context());
        if is_transaction {
            batch.begin_transaction();
        }
        for ((run, spec), args) in rows.iter().zip(&requests) {
            let errors = out.errors();
            assert_eq!(batch.execute(db, *run, spec, args, &mut out), Executed::Done, "no command here waits");
            if out.errors() > errors {
                // A transaction with a refused command would be a part of one.
                return Ok(String::new());
            }
        }
        batch.commit().map_err(|failure| failure.error().clone())?;
        Ok(String::from_utf8_lossy(out.bytes()).into_owned())
    }

    fn act(&self, action: &Action) -> Result<()> {
        self.env.tell(|| format!("{action:?}"));
        self.shared.with(|state| state.counts.operations += 1);
        match action {
            Action::Batch { db, requests, is_transaction } => {
                _ = self.execute((*db).into(), requests, *is_transaction)?
            }
            Action::Library(version) => self.load_library(*version)?,
            Action::Publish => self.databases.tell(&["PUBLISH", "news", "text"])?,
            Action::Sync => self.sync()?,
            Action::Rewrite => self.rewrite()?,
            Action::Break => self.inbox.close(),
            Action::Crash(_) | Action::Arrange(_) => unreachable!("the operator does that"),
        }
        self.changed()
    }

    /// Follows a change of the data.
    pub(super) fn changed(&self) -> Result<()> {
        if self.settings.syncs_always { self.sync() } else { self.show().map(drop) }
    }

    fn load_library(&self, version: u32) -> Result<()> {
        let (text, mut writes) = (format!("#!lua name=library\nreturn {version}"), WriteBatch::new());
        writes.put(function_key(b"library"), encode_library(text.as_bytes()));
        match self.databases.write_aside(&mut writes, &[vec![b"FUNCTION", b"LOAD", b"REPLACE", text.as_bytes()]]) {
            Err(error) if *error.kind() == ErrorKind::ReadOnly => Ok(()),
            written => written,
        }
    }

    fn sync(&self) -> Result<()> {
        let before = self.node(|node| node.clone());
        let reached = self.show()?;
        self.databases.sync()?;
        self.owe(&before, |node| node.synced = reached);
        Ok(())
    }

    /// Rewrites the append-only file, if there is one.
    pub(super) fn rewrite(&self) -> Result<()> {
        let Storage::Log { snapshot } = self.settings.storage else { return Ok(()) };
        let (_alone, copies) = (self.rewriting.lock(), self.node(|node| node.copies));
        if has_disk_failed(&self.env) {
            // A log that takes no appends gets its position only behind the new base.
            self.node(|node| (node.written, node.synced, node.is_log_stale) = (None, None, true));
        }
        append_only::rewrite(&self.env, &self.databases, snapshot)?;
        self.node(|node| node.is_log_stale &= node.copies != copies || !copies.is_multiple_of(2));
        Ok(())
    }

    /// Does the housekeeping, for as long as the process runs.
    fn keep_house(&self) {
        for tick in 1.. {
            self.env.sleep(TICK);
            self.tick(tick);
        }
    }

    fn tick(&self, tick: u64) {
        let (databases, is_healing) = (&self.databases, self.shared.with(|state| state.is_healing));
        self.ok("a new role", self.arrange());
        let mut has_changed = false;
        self.ok("maintenance", databases.maintain(&mut Plan::new(), self.context(), 10, &mut |_| has_changed = true));
        databases.stream().trim_disk();
        if tick.is_multiple_of(TICKS_PER_BEAT) {
            if self.node(|node| node.is_log_stale) || databases.command_log().is_some_and(|log| log.is_stopped()) {
                self.ok("a rewrite", self.rewrite());
            }
            if !is_healing {
                self.ok("a PING", databases.tell(&["PING"]));
            }
            self.ok("a sync", self.sync());
        }
        if has_changed || is_healing {
            let reached = self.ok("a look", self.show()).flatten();
            let has_role = self.role.get().1 == self.wished_master();
            self.node(|node| node.settled = reached.filter(|_| has_role && self.is_current()));
        }
    }
}
