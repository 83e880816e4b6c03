//! Backup and health-check operations, and verification of saved files and each node's `backup-target`.
//!
//! The target lives on the node's own disk and shares its faults. It can also independently fill up, suffer bit rot,
//! disappear or reject deletes. Cluster nodes do not share a target here, so the operator accepts each new one with
//! `BACKUP ANEW`.
//!
//! **Invariants:** every listed backup is always restorable and captures all groups at one logical point in time. An
//! acknowledged backup is kept until a newer one exists, and contains the writes, library and user that preceded its
//! request. After the last fault, a backup succeeds and all nodes are ready. Bit rot exempts only backups that need the
//! corrupted chunk, and these are no longer listed as intact once a newer backup is acknowledged. No backup is
//! acknowledged while the previous backup's target is missing.

use super::case::{Metadata, TargetFault};
use super::client::{Client, Connection, Outcome, deadline};
use super::data::{COUNTERS, counter_key};
use super::shared::{Shared, State, world};
use crate::check::cut::{self, Backup};
use crate::check::evidence::Time;
use crate::check::server::{CheckResult, read_content};
use aidb::env::{Env, write_file_atomic};
use aidb_redis::command::refusals::UNREADY_BY_MAXMEMORY;
use aidb_redis::command::{Context, Databases, MemoryStore, Plan, dump, find_command};
use aidb_redis::repository::{ListedBackup, Repository};
use aidb_redis::resp::{Encoder, Protocol};
use aidb_sim::runtime::exemptions::{Cause, Lasts, Nodes, add_exemption};
use aidb_sim::{Harness, Simulated};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// Server flags for runs that use backups.
pub(super) const TARGET_FLAG: &str = "backup-target /backups";
pub(super) const RESTORE_FLAG: &str = "backup-restore-if-empty yes";
pub(super) const HTTP_FLAG: &str = "http-port 9121";
pub(super) const TARGET: &str = "/backups/";
const HTTP_PORT: u16 = 9121;
/// The server's database count.
const SERVER_DATABASES: usize = 16;
const CONTEXT: Context = Context { now_ms: 0, seed: 0 };

/// A snapshot of the files in a node's backup target.
pub(super) struct TargetCopy {
    node: u8,
    /// When the backup was requested, if this snapshot follows a successful one.
    requested: Option<Time>,
    files: Vec<(String, Vec<u8>)>,
    /// The corrupted chunks, in order of corruption.
    corrupt_chunks: Vec<String>,
    /// How many chunks were already corrupt when the successful backup was requested.
    prior_corruptions: usize,
}

impl TargetCopy {
    pub(super) fn of(node: u8, requested: Option<Time>) -> TargetCopy {
        let mut files = Vec::new();
        for file in world().disks[usize::from(node)].borrow().files() {
            if let Some(name) = file.path.strip_prefix(TARGET) {
                files.push((name.to_owned(), file.bytes));
            }
        }
        TargetCopy { node, requested, files, corrupt_chunks: corrupt_chunks(node), prior_corruptions: 0 }
    }

    /// Writes the files to `dir` and opens it as a repository.
    fn open(&self, env: &Env, dir: &str) -> aidb::Result<Repository> {
        for (name, bytes) in &self.files {
            let path = Path::new(dir).join(name);
            env.disk()
                .create_dir_all(path.parent().expect("a directory"))
                .expect("no faults are injected outside a process");
            write_file_atomic(env.disk(), &path, bytes).expect("no faults are injected outside a process");
        }
        Repository::open(env.clone(), dir, None)
    }
}

/// Lists the corrupted files in a node's target, in order of corruption.
fn corrupt_chunks(node: u8) -> Vec<String> {
    let damage = world().disks[usize::from(node)].borrow().damage.clone();
    damage.iter().filter_map(|damage| Some(damage.path.strip_prefix(TARGET)?.to_owned())).collect()
}

impl Client {
    /// Requests a backup and copies the resulting target for later verification.
    pub(super) fn back_up(&mut self, node: u8, free_bytes: Option<u32>) -> Result<(), String> {
        let requested = self.shared.with(State::tick);
        let prior_corruptions = corrupt_chunks(node).len();

        let set_quota = |quota| world().disks[usize::from(node)].borrow_mut().quota = quota;
        set_quota(free_bytes.map(|bytes| (TARGET, bytes.into())));
        let outcome = self.request_backup(node);
        set_quota(None);

        if outcome.is_done() {
            let copy = TargetCopy { prior_corruptions, ..TargetCopy::of(node, Some(requested)) };
            self.shared.with(|state| state.targets.push(copy));
            Ok(())
        } else {
            let copy = TargetCopy::of(node, None);
            self.shared.with(|state| state.targets.push(copy));
            Err(format!("backups keep failing; node {node}, {outcome:?}"))
        }
    }

    /// Sends `BACKUP`, and retries with `BACKUP ANEW` if the cluster's last backup went to another node's target.
    fn request_backup(&mut self, node: u8) -> Outcome {
        let outcome = self.ask_node(node, "BACKUP");
        let is_other_target =
            matches!(&outcome, Outcome::Failed(text) | Outcome::Refused(text) if text.contains("BACKUP ANEW"));
        if !is_other_target || !self.shared.topology().is_cluster() {
            return outcome;
        }
        self.back_up_anew(node).unwrap_or(outcome)
    }

    /// Sends `BACKUP ANEW`, unless the target is unmounted and the server would accept the empty mount point.
    pub(super) fn back_up_anew(&mut self, node: u8) -> Option<Outcome> {
        if world().disks[usize::from(node)].borrow().unmounted.is_some() {
            return None;
        }

        self.shared.with(|state| state.open_anews += 1);
        let outcome = self.ask_node(node, "BACKUP ANEW");
        if outcome != Outcome::Open {
            self.shared.with(|state| state.open_anews -= 1);
        }
        Some(outcome)
    }

    /// Takes a backup, injects `fault` into the target, and then requests another backup.
    pub(super) fn inject_target_fault(&mut self, node: u8, fault: TargetFault) {
        let has_backup = self.back_up(node, None).is_ok();
        let world = world();
        let disk = || world.disks[usize::from(node)].borrow_mut();
        self.tell(node, || format!("injects a backup-target fault: {fault:?}"));
        if !matches!(fault, TargetFault::RefuseDeletes(_)) {
            // With this setting, an empty server refuses to start if its backup is corrupted or missing.
            let setting = ("backup-restore-if-empty".to_owned(), "no".to_owned());
            self.shared.node(node, |node_state| node_state.changed_settings.extend([setting]));
        }

        match fault {
            TargetFault::Rot(salt) => {
                if !self.shared.with(|state| state.model.serves(node, 0)) && !self.shared.topology().is_cluster() {
                    // The node may be restoring this backup at startup.
                    add_exemption(Cause::Damage, Nodes::One(node), Lasts::UntilRestart);
                }
                disk().rot_below("/backups/pieces/0", salt.into());
                // Ignore the result: the target snapshot is verified at the end of the run.
                let _ = self.back_up(node, None);
            }
            TargetFault::RefuseDeletes(manifests_only) => {
                disk().undeletable = Some(if manifests_only { "/backups/manifests" } else { TARGET });
                let outcome = self.back_up(node, None);
                disk().undeletable = None;
                if let Err(reason) = outcome
                    && reason.contains("permission denied")
                {
                    self.env.violation(
                        "lost-backup",
                        format!("a backup failed because it could not delete a file; {reason}"),
                    );
                }
            }
            TargetFault::Vanish => {
                // The server cannot recognize its target before the first backup, and a delayed `BACKUP ANEW` would
                // accept the empty mount point.
                if !has_backup || self.shared.with(|state| state.open_anews > 0) {
                    return;
                }

                disk().unmounted = Some("backups");
                let is_acknowledged = self.ask_node(node, "BACKUP").is_done();
                let is_unmounted = disk().unmounted.take().is_some();
                if is_unmounted && is_acknowledged {
                    self.env
                        .violation("lost-backup", format!("a backup was written to an unmounted target; node {node}"));
                }
            }
        }
    }

    /// Queries the node's HTTP readiness probe.
    pub(super) fn ask_readiness(&mut self, node: u8) -> Result<(), String> {
        self.ask_probe(node, "/readyz")
    }

    /// Queries the HTTP probe at `path`. Being unready because of the run's size limit counts as success.
    pub(super) fn ask_probe(&mut self, node: u8, path: &str) -> Result<(), String> {
        let response = self.http_get(node, path);
        let text = response.lines().last().unwrap_or_default();
        self.tell(node, || format!("gets from {path}: {text}"));

        let is_set = |name| self.shared.workload().flags.iter().any(|flag| flag.name() == name);
        let is_full = (is_set("maxmemory") && UNREADY_BY_MAXMEMORY.matches(text))
            || (is_set("maxdisk") && text == "writes are refused by maxdisk");
        if response.starts_with("HTTP/1.1 200") || is_full {
            return Ok(());
        }
        Err(format!("a node is not ready: {text}; node {node}"))
    }

    /// Returns a node's response to a `GET`, reading until the connection closes or times out.
    pub(super) fn http_get(&self, node: u8, path: &str) -> String {
        let deadline_ns = deadline(self.patience_ms);
        let Ok(mut connection) = Connection::open((node, HTTP_PORT), deadline_ns) else { return String::new() };
        let _ = connection.write_bytes(format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes(), deadline_ns);

        let mut response = String::new();
        while let Ok(bytes) = connection.fill(deadline_ns) {
            response = String::from_utf8_lossy(bytes).into_owned();
        }
        response
    }
}

/// Checks the saved files and backup targets.
pub(super) fn check_all(harness: &mut Harness, shared: &Shared) {
    let env = harness.env();
    // Outside a simulated process, the thread that reads large files cannot be spawned.
    world().machines.borrow_mut().get(env.process().node).limits.insert("rdb.parallel_bytes", u64::MAX);

    let files = shared.with(|state| std::mem::take(&mut state.backups));
    let targets = shared.with(|state| std::mem::take(&mut state.targets));

    for (began, file) in &files {
        let databases = empty_databases(&env);
        let path = Path::new("/backup.rdb");
        write_file_atomic(env.disk(), path, file).expect("no faults are injected outside a process");

        let result = match dump::load(&env, &databases, path, CONTEXT, &mut |_, _| {}) {
            Ok(_) => check_cut(shared, &databases, *began),
            Err(error) => Err(format!("a backup cannot be loaded: {error}")),
        };
        if let Err(reason) = result {
            harness.violation("backup-gap", reason);
        }
    }

    // Each node's last acknowledged backup number.
    let mut acknowledged = BTreeMap::new();
    for (at, target) in targets.iter().enumerate() {
        let last_acked = acknowledged.entry(target.node).or_insert(0);
        if let Err((kind, reason)) = check_target(&env, shared, target, &format!("/target{at}"), last_acked) {
            harness.violation(kind, format!("{reason}; node {}", target.node));
        }
    }
}

/// Copies a target to `dir` and restores each backup. `last_acked` is the last acknowledged backup number.
fn check_target(env: &Env, shared: &Shared, target: &TargetCopy, dir: &str, last_acked: &mut u64) -> CheckResult {
    let restore_error = |error: aidb::Error| ("lost-backup", format!("a backup cannot be restored; {error}"));
    let gap_error = |reason: String| ("backup-gap", reason);
    let repository = target.open(env, dir).map_err(restore_error)?;
    let listed = repository.catalog().map_err(restore_error)?;

    // Replacing a node's disk also loses its backup target.
    let is_replaced = shared.node(target.node, |node_state| node_state.is_replaced);
    let is_acknowledged = target.requested.is_some();
    let newest = listed.last().map_or(0, |backup| backup.number);
    let is_missing = newest < *last_acked || (is_acknowledged && newest == 0);
    if is_missing && !is_replaced {
        return Err(("lost-backup", "an acknowledged backup is missing".to_owned()));
    }
    if is_acknowledged {
        *last_acked = newest;
    }

    for ListedBackup { number, is_sound, .. } in listed {
        let backup = repository.backup(Some(number)).map_err(restore_error)?;
        let groups = [empty_databases(env)];

        // A successful backup detects all earlier corruption, so from then on that corruption exempts only the older
        // backups that were marked corrupt.
        let detected_count = if is_sound || number == newest { target.prior_corruptions } else { 0 };
        let mut exempt_chunks = target.corrupt_chunks.iter().skip(detected_count);
        match backup.load(&groups, CONTEXT, Path::new("/scratch"), &mut |_, _| {}) {
            Err(error) if exempt_chunks.any(|chunk| error.to_string().contains(chunk)) => continue,
            loaded => loaded.map_err(restore_error)?,
        };

        // A replica may lag.
        let must_be_current = number == newest && !is_replaced && !shared.topology().has_replicas();
        let began = if must_be_current { target.requested } else { None };
        check_cut(shared, &groups[0], began.unwrap_or(0)).map_err(gap_error)?;
        if let Some(began) = began {
            check_metadata(shared, &groups[0], &backup.users, began).map_err(gap_error)?;
        }
    }
    Ok(())
}

fn empty_databases(env: &Env) -> Databases {
    Databases::open(Arc::new(MemoryStore::in_env(env)), SERVER_DATABASES).expect("in-memory storage cannot fail")
}

/// Checks that a restored backup matches a point in the history and contains every write acknowledged before it
/// `began`.
fn check_cut(shared: &Shared, databases: &Databases, began: Time) -> Result<(), String> {
    let snapshot = databases.freeze(0).expect("in-memory storage cannot fail");
    let content = read_content(&snapshot).map_err(|failure| failure.text().into_owned())?;
    drop(snapshot);
    shared.with(|state| state.model.check_backup(content, began))?;

    // The model checks each group separately, and the counters check consistency across groups.
    if shared.with(|state| state.model.groups) == 1 {
        return Ok(());
    }
    let counters = (0..COUNTERS).map(|counter| (usize::from(counter), read_counter(databases, counter))).collect();
    shared.with(|state| cut::check(&Backup { began, counters }, &state.increments))
}

fn read_counter(databases: &Databases, counter: u8) -> u64 {
    let key = counter_key(counter);
    let words = [b"INCRBY", key.as_bytes(), b"0"];
    let (run, spec) = find_command(&words).expect("a command");
    let mut plan = Plan::new();
    plan.add(spec, &words);

    let mut out = Encoder::new(Protocol::Resp2);
    let _ = databases.begin(&mut plan, CONTEXT).execute(0, run, spec, &words, &mut out);
    String::from_utf8_lossy(out.bytes()).trim_matches([':', '\r', '\n']).parse().expect("a counter is a number")
}

/// Checks that a restored backup contains the function library and ACL user acknowledged before it `began`.
fn check_metadata(shared: &Shared, databases: &Databases, users: &[u8], began: Time) -> Result<(), String> {
    let is_cluster = shared.topology().is_cluster();
    let allowed = |register| shared.with(|state| state.registers.entry(register).or_default().allowed(began));

    let libraries =
        databases.freeze(0).and_then(|data| data.libraries()).expect("in-memory storage cannot fail").concat();
    let version = super::metadata::version_of(&libraries);
    if is_cluster && !allowed((Metadata::Library, 0)).contains(&version) {
        return Err(format!("a backup has a stale function library; it is from step {version:?}"));
    }

    // Outside a cluster, only single-server backups are checked here.
    let owner = if is_cluster { 0 } else { 1 };
    let needs_user = !allowed((Metadata::User, owner)).contains(&None);
    if needs_user && !String::from_utf8_lossy(users).contains("user app ") {
        return Err("a backup is missing a user".to_owned());
    }
    Ok(())
}
