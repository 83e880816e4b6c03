//! Backups and health checks: the steps of operators, and the checks of saved files and of each node's `backup-target`.
//!
//! The target is on the node's own disk, so every fault of that disk reaches it. The target alone also fills up, rots, vanishes and
//! refuses deletes. The nodes of a cluster share no target here, so the operator accepts the next one with `BACKUP ANEW`.
//!
//! **Invariants:** at any moment each listed backup can be restored, and is a cut. An acknowledged one stays until a later one exists, and
//! has the writes, the library and the user from before its request. After the last fault a backup succeeds, and all nodes are ready.
//! Rot excuses only the backups that need the rotten piece. Once a later backup is acknowledged, those are no longer listed as sound. No
//! backup is acknowledged while the target of the last one has vanished.

use super::case::{Metadata, TargetFault};
use super::client::{Client, Connection, Outcome, deadline};
use super::data::{COUNTERS, counter_key};
use super::shared::{Shared, State, world};
use crate::check::cut::{self, Backup};
use crate::check::evidence::Time;
use crate::check::server::read_content;
use crate::{Harness, SimEnv};
use aidb::command::db::find_command;
use aidb::command::{Context, Databases, MemoryStore, Plan, dump};
use aidb::env::{Disk, Env, write_file_atomic};
use aidb::repository::{ListedBackup, Repository};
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
    /// The pieces that have rotted, in that order.
    rotten: Vec<String>,
    /// How many of them had rotted before the acknowledged request.
    rotten_before: usize,
}

impl TargetCopy {
    pub(super) fn of(node: u8, requested: Option<Time>) -> TargetCopy {
        let all = world().disks[usize::from(node)].borrow().files().into_iter();
        let files = all.filter_map(|file| Some((file.path.strip_prefix(TARGET)?.to_owned(), file.bytes))).collect();
        TargetCopy { node, requested, files, rotten: rotten(node), rotten_before: 0 }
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

fn rotten(node: u8) -> Vec<String> {
    let damage = world().disks[usize::from(node)].borrow().damage.clone();
    damage.iter().filter_map(|damage| Some(damage.path.strip_prefix(TARGET)?.to_owned())).collect()
}

impl Client {
    /// Asks a node for a backup, and keeps its target as it is afterwards.
    pub(super) fn back_up(&mut self, node: u8, free_bytes: Option<u32>) -> Result<(), String> {
        let requested = self.shared.with(State::tick);
        let rotten_before = rotten(node).len();
        let set_quota = |quota| world().disks[usize::from(node)].borrow_mut().quota = quota;
        set_quota(free_bytes.map(|bytes| (TARGET, bytes.into())));
        let mut outcome = self.ask_node(node, "BACKUP");
        let is_other_target =
            matches!(&outcome, Outcome::Failed(text) | Outcome::Refused(text) if text.contains("BACKUP ANEW"));

        if is_other_target
            && self.shared.topology().is_cluster()
            && world().disks[usize::from(node)].borrow().unmounted.is_none()
        {
            self.shared.with(|state| state.open_anews += 1);
            outcome = self.ask_node(node, "BACKUP ANEW");
            self.shared.with(|state| state.open_anews -= u32::from(!matches!(outcome, Outcome::Open)));
        }

        set_quota(None);
        let requested = outcome.clone().reply().map(|_| requested);
        let copy =
            TargetCopy { rotten_before: requested.map_or(0, |_| rotten_before), ..TargetCopy::of(node, requested) };
        self.shared.with(|state| state.targets.push(copy));
        requested.map(drop).ok_or_else(|| format!("no backup succeeds; node {node}, {outcome:?}"))
    }

    /// Asks a node for a backup, and for another one after a fault of its target.
    pub(super) fn harm_target(&mut self, node: u8, fault: TargetFault) {
        let has_backup = self.back_up(node, None).is_ok();
        let world = world();
        let disk = || world.disks[usize::from(node)].borrow_mut();
        self.tell(node, || format!("harms its backup-target: {fault:?}"));
        match fault {
            TargetFault::Rot(salt) => {
                disk().rot_below("/backups/pieces/0", salt.into());
                _ = self.back_up(node, None);
            }
            TargetFault::RefuseDeletes(of_manifests) => {
                disk().undeletable = Some(if of_manifests { "/backups/manifests" } else { TARGET });
                let outcome = self.back_up(node, None);
                disk().undeletable = None;
                if let Some(why) = outcome.err().filter(|why| why.contains("permission denied")) {
                    self.env.violation("lost-backup", format!("a backup depends on a delete; {why}"));
                }
            }
            // A server cannot know a target before its first backup.
            TargetFault::Vanish if !has_backup || self.shared.with(|state| state.open_anews > 0) => {}
            TargetFault::Vanish => {
                disk().unmounted = Some("backups");
                let is_acknowledged = self.ask_node(node, "BACKUP").reply().is_some();
                let is_unmounted = disk().unmounted.take().is_some();
                if is_unmounted && is_acknowledged {
                    self.env.violation("lost-backup", format!("a backup has gone to a mount point; node {node}"));
                }
            }
        }
    }

    /// Asks a node's HTTP port whether it is ready.
    pub(super) fn ask_readiness(&mut self, node: u8) -> Result<(), String> {
        self.ask_probe(node, "/readyz")
    }

    pub(super) fn ask_probe(&mut self, node: u8, path: &str) -> Result<(), String> {
        let until = deadline(self.patience_ms);
        let mut response = String::new();
        if let Ok(mut connection) = Connection::open((node, HTTP_PORT), until) {
            let _ = connection.write_bytes(format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes(), until);
            while let Ok(bytes) = connection.fill(until) {
                response = String::from_utf8_lossy(bytes).into_owned();
            }
        }

        let text = response.lines().last().unwrap_or_default();
        self.tell(node, || format!("gets from {path}: {text}"));
        let is_limited = self.shared.workload().flags.iter().any(|flag| flag.text.starts_with("maxmemory "));
        if response.starts_with("HTTP/1.1 200") || is_limited && text.ends_with("refused by maxmemory") {
            Ok(())
        } else {
            Err(format!("a node is not ready: {text}; node {node}"))
        }
    }
}

/// Judges the saved files and the targets.
pub(super) fn judge(harness: &mut Harness, shared: &Shared) {
    let env = harness.env();
    let mut acknowledged = BTreeMap::new();
    let (files, targets) =
        shared.with(|state| (std::mem::take(&mut state.backups), std::mem::take(&mut state.targets)));
    for (began, file) in &files {
        let databases = empty_databases(&env);
        let path = Path::new("/backup.rdb");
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
    let listed = repository.catalog().map_err(broken)?;
    let newest = listed.last().map_or(0, |backup| backup.number);
    let is_replaced = shared.node(target.node, |of| of.is_replaced);
    if newest < (*least).max(target.requested.is_some().into()) && !is_replaced {
        return Err(("lost-backup", "an acknowledged backup is gone".to_owned()));
    }
    if target.requested.is_some() {
        *least = newest;
    }

    for ListedBackup { number, is_sound, .. } in listed {
        let backup = repository.backup(Some(number)).map_err(broken)?;
        let groups = [empty_databases(env)];
        let mut excuses =
            target.rotten.iter().skip(if is_sound || number == newest { target.rotten_before } else { 0 });
        match backup.load(&groups, CONTEXT, Path::new("/scratch"), &mut |_, _| {}) {
            Err(error) if excuses.any(|piece| error.to_string().contains(piece)) => continue,
            loaded => loaded.map_err(broken)?,
        };

        // A replica may lag.
        let began = target.requested.filter(|_| number == newest && !is_replaced && !shared.topology().has_replicas());
        check_cut(shared, &groups[0], began.unwrap_or(0)).map_err(|why| ("backup-gap", why))?;
        let judged = began.map(|began| check_metadata(shared, &groups[0], &backup.users, began));
        judged.transpose().map_err(|why| ("backup-gap", why))?;
    }
    Ok(())
}

fn empty_databases(env: &SimEnv) -> Databases<SimEnv> {
    Databases::open(Arc::new(MemoryStore::in_env(env.clone())), 16).expect("memory has no faults")
}

fn check_cut(shared: &Shared, databases: &Databases<SimEnv>, began: Time) -> Result<(), String> {
    let content = read_content(&databases.freeze(0).expect("memory has no faults"))
        .map_err(|failure| failure.text().into_owned())?;
    // The model judges each group by itself, and the counters show whether the groups fit together.
    if shared.with(|state| state.model.judge_backup(content, began).map(|()| state.model.groups == 1))? {
        return Ok(());
    }

    let read = |counter: u8| {
        let key = counter_key(counter);
        let words = [b"INCRBY", key.as_bytes(), b"0"];
        let (run, spec) = find_command(&words).expect("a command");
        let mut plan = Plan::new();
        let mut out = Encoder::new(Protocol::Resp2);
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
    let version = super::metadata::version_of(&libraries);
    if shared.topology().is_cluster() && !allowed((Metadata::Library, 0)).contains(&version) {
        return Err(format!("a backup has an old library; it is that of step {version:?}"));
    }

    let needs_user = !allowed((Metadata::User, (!shared.topology().is_cluster()).into())).contains(&None);
    if needs_user && !String::from_utf8_lossy(users).contains("user app ") {
        return Err("a backup lacks a user".to_owned());
    }
    Ok(())
}
