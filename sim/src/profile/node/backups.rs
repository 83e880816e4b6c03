//! Backups and health checks: the steps of operators, and the checks of saved files and of each node's `backup-target`.
//!
//! The target is on the node's own disk, so every fault of that disk reaches it. A quota also fills the target alone.
//!
//! **Invariants:** at any moment each listed backup can be restored, and is a cut. An acknowledged one stays until a later one exists, and
//! has the writes, the library and the user from before its request. After the last fault a backup succeeds, and all nodes are ready.

use super::case::Metadata;
use super::client::{Client, Connection, deadline};
use super::data::{COUNTERS, counter_key};
use super::shared::{Shared, State, world};
use crate::check::cut::{self, Backup};
use crate::check::evidence::Time;
use crate::{Harness, SimEnv};
use aidb::command::db::find_command;
use aidb::command::{Context, Databases, MemoryStore, Plan, dump};
use aidb::env::{Disk, Env, write_file_atomic};
use aidb::repository::Repository;
use aidb::resp::{Encoder, Protocol};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// The settings of a run with backups.
pub(super) const FLAGS: [&str; 2] = ["backup-target /backups", "http-port 9121"];
const TARGET: &str = "/backups/";
const HTTP_PORT: u16 = 9121;
const CONTEXT: Context = Context { now_ms: 0, seed: 0 };

/// The files of a node's target at one moment.
pub(super) struct TargetCopy {
    node: u8,
    /// The time of the request, if a backup has just been acknowledged.
    requested: Option<Time>,
    files: Vec<(String, Vec<u8>)>,
}

impl TargetCopy {
    pub(super) fn of(node: u8, requested: Option<Time>) -> TargetCopy {
        let all = world().disks[usize::from(node)].borrow().files().into_iter();
        let files = all.filter_map(|file| Some((file.path.strip_prefix(TARGET)?.to_owned(), file.bytes))).collect();
        TargetCopy { node, requested, files }
    }

    fn open(&self, env: &SimEnv, dir: &str) -> aidb::Result<Repository<SimEnv>> {
        for (name, bytes) in &self.files {
            let path = Path::new(dir).join(name);
            let created = env.disk().create_dir_all(path.parent().expect("a directory"));
            created
                .and_then(|()| write_file_atomic(env.disk(), &path, bytes))
                .expect("the body of a run meets no faults");
        }
        Repository::open(env.clone(), dir, None)
    }
}

impl Client {
    /// Asks a node for a backup, and keeps its target as it is afterwards.
    pub(super) fn back_up(&mut self, node: u8, free_bytes: Option<u32>) -> Result<(), String> {
        let requested = self.shared.with(State::tick);
        let set_quota = |quota| world().disks[usize::from(node)].borrow_mut().quota = quota;
        set_quota(free_bytes.map(|bytes| (TARGET, bytes.into())));
        let outcome = self.ask_node(node, "BACKUP");
        set_quota(None);
        let requested = outcome.clone().reply().map(|_| requested);
        self.shared.with(|state| state.targets.push(TargetCopy::of(node, requested)));
        requested.map(drop).ok_or_else(|| format!("no backup succeeds; node {node}, {outcome:?}"))
    }

    /// Asks a node's HTTP port whether it is ready.
    pub(super) fn ask_readiness(&mut self, node: u8) -> Result<(), String> {
        let (until, mut response) = (deadline(self.patience_ms), String::new());
        if let Ok(mut connection) = Connection::open((node, HTTP_PORT), until) {
            let _ = connection.write_text("GET /readyz HTTP/1.1\r\n\r\n", until);
            while let Ok(bytes) = connection.fill(until) {
                response = String::from_utf8_lossy(bytes).into_owned();
            }
        }
        let text = response.lines().last().unwrap_or_default();
        self.tell(node, || format!("gets from /readyz: {text}"));
        if response.starts_with("HTTP/1.1 200") {
            Ok(())
        } else {
            Err(format!("a node is not ready: {text}; node {node}"))
        }
    }
}

/// Judges the saved files and the targets.
pub(super) fn judge(harness: &mut Harness, shared: &Shared) {
    let (env, mut acknowledged) = (harness.env(), BTreeMap::new());
    let (files, targets) =
        shared.with(|state| (std::mem::take(&mut state.backups), std::mem::take(&mut state.targets)));
    for (began, file) in files.iter().filter(|_| !shared.may_have_lost()) {
        let (databases, path) = (empty_databases(&env), Path::new("/backup.rdb"));
        write_file_atomic(env.disk(), path, file).expect("the body of a run meets no faults");
        let loaded = dump::load(&env, &databases, path, CONTEXT, &mut |_, _| {});
        let loaded = loaded.map_err(|error| format!("a backup cannot be loaded: {error}"));
        if let Err(why) = loaded.and_then(|_| check_cut(shared, &databases, *began)) {
            harness.violation("backup-gap", why);
        }
    }
    for (at, target) in targets.iter().enumerate() {
        let least = acknowledged.entry(target.node).or_insert(0);
        if let Err((kind, why)) = judge_target(&env, shared, target, &format!("/target{at}"), least) {
            harness.violation(kind, format!("{why}; node {}", target.node));
        }
    }
}

/// Restores each backup of a target, by way of `dir`. `least` is the number of the last acknowledged one.
fn judge_target(
    env: &SimEnv,
    shared: &Shared,
    target: &TargetCopy,
    dir: &str,
    least: &mut u64,
) -> Result<(), (&'static str, String)> {
    let broken = |error: aidb::Error| ("lost-backup", format!("a backup cannot be restored; {error}"));
    let repository = target.open(env, dir).map_err(broken)?;
    let numbers = repository.numbers().map_err(broken)?;
    let (newest, is_replaced) = (numbers.last().copied().unwrap_or(0), shared.node(target.node, |of| of.is_replaced));
    if newest < (*least).max(target.requested.is_some().into()) && !is_replaced {
        return Err(("lost-backup", "an acknowledged backup is gone".to_owned()));
    }
    if target.requested.is_some() {
        *least = newest;
    }
    for number in numbers {
        let (backup, groups) = (repository.backup(Some(number)).map_err(broken)?, [empty_databases(env)]);
        backup.load(&groups, CONTEXT, Path::new("/scratch"), &mut |_, _| {}).map_err(broken)?;
        // A replica may lag.
        let began = target.requested.filter(|_| number == newest && !is_replaced && !shared.topology().has_replicas());
        if !shared.may_have_lost() {
            check_cut(shared, &groups[0], began.unwrap_or(0)).map_err(|why| ("backup-gap", why))?;
            let judged = began.map(|began| check_metadata(shared, &groups[0], &backup.users, began));
            judged.transpose().map_err(|why| ("backup-gap", why))?;
        }
    }
    Ok(())
}

fn empty_databases(env: &SimEnv) -> Databases<SimEnv> {
    Databases::open(Arc::new(MemoryStore::in_env(env.clone())), 16).expect("memory has no faults")
}

fn check_cut(shared: &Shared, databases: &Databases<SimEnv>, began: Time) -> Result<(), String> {
    let read = |counter: u8| {
        let key = counter_key(counter);
        let words = [b"INCRBY", key.as_bytes(), b"0"];
        let ((run, spec), mut plan, mut out) =
            (find_command(&words).expect("a command"), Plan::new(), Encoder::new(Protocol::Resp2));
        plan.add(spec, &words);
        let _ = databases.begin(&mut plan, CONTEXT).execute(0, run, spec, &words, &mut out);
        let value = String::from_utf8_lossy(out.bytes()).trim_matches([':', '\r', '\n']).parse();
        (usize::from(counter), value.expect("a counter is a number"))
    };
    let backup = Backup { began, counters: (0..COUNTERS).map(read).collect() };
    shared.with(|state| cut::check(&backup, &state.increments))
}

fn check_metadata(shared: &Shared, databases: &Databases<SimEnv>, users: &[u8], began: Time) -> Result<(), String> {
    // Nodes of the last release have no leases.
    if !shared.workload().old_nodes.is_empty() {
        return Ok(());
    }
    let allowed = |register| shared.with(|state| state.registers.entry(register).or_default().allowed(began));
    let libraries = databases.freeze(0).and_then(|data| data.libraries()).expect("memory has no faults").concat();
    let version = String::from_utf8_lossy(&libraries).split(' ').find_map(|word| word.parse().ok());
    if !allowed((Metadata::Library, 0)).contains(&version) {
        return Err(format!("a backup has an old library; it is that of step {version:?}"));
    }
    let needs_user = !allowed((Metadata::User, (!shared.topology().is_cluster()).into())).contains(&None);
    if needs_user && !String::from_utf8_lossy(users).contains("user app ") {
        return Err("a backup lacks a user".to_owned());
    }
    Ok(())
}
