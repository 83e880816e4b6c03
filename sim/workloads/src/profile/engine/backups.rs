//! Checkpoints and backups created by clients, and checked when the database is next opened.
//!
//! **Invariant.** An acknowledged checkpoint opens after any crash, as does an unacknowledged one that has a `CURRENT`
//! file and no `INCOMPLETE` file. An acknowledged backup can be restored after any crash, and every backup in the
//! directory is valid. In every keyspace, each copy matches a snapshot that could have been taken during the call, at
//! the sequence number it reports. The model checks it like any such snapshot.
//!
//! **Tripped by** `checkpoint_without_log`, `checkpoint_current_first`, `checkpoint_copy_not_synced`,
//! `backup_manifest_first`, `backup_table_not_synced`.

use super::client::Caller;
use super::opened::Opened;
use super::{Shared, repair};
use crate::check::durability::Content;
use crate::check::history::{Sight, Time, View};
use crate::check::value::StepId;
use crate::profile::shared::{ATTEMPTS, is_permanent};
use aidb::backup::{list_in, purge_in, restore_in, verify_in};
use aidb::env::Env;
use aidb::{Error, ErrorKind};
use aidb_sim::Simulated;
use aidb_sim::host::block_on;
use aidb_sim::runtime::env::is_damaged;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The backup directory.
const BACKUP_DIR: &str = "/backups";

/// A checkpoint or backup started by a step.
#[derive(Clone, Debug)]
pub(super) struct Copy {
    step: StepId,
    called: Time,
    /// The acknowledgement time and the reported sequence number, once the call has succeeded.
    completed: Option<(Time, u64)>,
    kind: Kind,
    /// The release of the application that made it.
    release: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Checkpoint,
    /// Holds the backup number, once known.
    Backup(Option<u64>),
}

impl Copy {
    fn name(&self) -> String {
        let kind = if self.kind == Kind::Checkpoint { "checkpoint" } else { "backup" };
        format!("the {kind} of step {}", self.step)
    }
}

fn checkpoint_dir(step: StepId) -> PathBuf {
    PathBuf::from(format!("/checkpoint-{step}"))
}

fn begin(caller: &Caller<'_>, kind: Kind) {
    let Caller { shared, id: step, opened, .. } = *caller;
    shared.with(|state| {
        let called = state.history.tick();
        state.own.backups |= kind != Kind::Checkpoint;
        state.own.copies.push(Copy { step, called, completed: None, kind, release: opened.release });
    });
}

fn record_completion(shared: &Shared, step: StepId, seq: u64, kind: Kind) {
    shared.with(|state| {
        let at = state.history.tick();
        if let Some(copy) = state.own.copies.iter_mut().find(|copy| copy.step == step) {
            copy.completed = Some((at, seq));
            copy.kind = kind;
        }
    });
}

/// Creates a checkpoint.
pub(super) fn checkpoint(caller: &Caller<'_>) {
    let Caller { shared, id: step, .. } = *caller;
    begin(caller, Kind::Checkpoint);
    let dir = checkpoint_dir(step);
    match caller.async_db().map_or_else(|| caller.opened.engine.checkpoint(&dir), |db| block_on(db.checkpoint(&dir))) {
        Ok(report) => record_completion(shared, step, report.seq.0, Kind::Checkpoint),
        Err(error) => shared.record_side_error(|| format!("checkpoint in step {step}"), &error),
    }
}

/// Creates a backup, and usually purges the older ones. A `Locked` error is expected if another client is also backing
/// up.
pub(super) fn backup(caller: &Caller<'_>) {
    let Caller { env, shared, id: step, .. } = *caller;
    begin(caller, Kind::Backup(None));
    match caller.opened.engine.backup(BACKUP_DIR) {
        Ok(report) => record_completion(shared, step, report.seq.0, Kind::Backup(Some(report.number))),
        Err(error) if *error.kind() == ErrorKind::Locked => {}
        Err(error) => shared.record_side_error(|| format!("backup in step {step}"), &error),
    }
    if !step.is_multiple_of(4) {
        purge(env, shared);
    }
}

/// Removes all backups but the newest.
fn purge(env: &Env, shared: &Shared) {
    // Set the flag first, because a crash may interrupt the purge.
    shared.with(|state| state.own.purged = true);
    match purge_in(env, BACKUP_DIR, 1) {
        Err(error) if *error.kind() != ErrorKind::Locked => {
            shared.record_side_error(|| "purging the backups".into(), &error)
        }
        _ => {}
    }
}

/// Opens the copies created since the last open, and adds their contents to the history.
pub(super) fn check_all(env: &Env, shared: &Shared) {
    while let Some(copy) = shared.with(|state| state.own.copies.last().cloned()) {
        match copy.kind {
            Kind::Checkpoint => check_checkpoint(env, shared, &copy),
            Kind::Backup(number) if copy.completed.is_none() || !must_exist(env, shared, number) => {}
            Kind::Backup(number) => check_backup(env, shared, &copy, number),
        }
        // Pop the copy after checking it but before deleting its files, because a crash may interrupt either.
        shared.with(|state| state.own.copies.pop());
        if copy.kind == Kind::Checkpoint {
            remove_all(env, &checkpoint_dir(copy.step));
        }
    }

    if shared.with(|state| state.own.backups) {
        verify_and_purge_backups(env, shared);
    }
}

/// Returns false if a purge may have removed the backup because there is a newer one.
fn must_exist(env: &Env, shared: &Shared, number: Option<u64>) -> bool {
    // An unreadable manifest may belong to a newer backup.
    let has_newer = || {
        list_in(env, BACKUP_DIR).is_ok_and(|list| {
            !list.problems.is_empty() || list.backups.iter().any(|backup| Some(backup.number) > number)
        })
    };
    !shared.with(|state| state.own.purged) || !has_newer()
}

/// Calls `read`, retrying transient errors, and adds the result to the history.
fn check_one(
    env: &Env,
    shared: &Shared,
    copy: &Copy,
    mut read: impl FnMut(u32) -> aidb::Result<Option<(Content, u64)>>,
) {
    for attempt in 0..ATTEMPTS {
        match read(attempt) {
            Ok(Some((content, seq))) => return record_view(shared, copy, content, seq),
            Ok(None) => return,
            Err(error) => {
                shared.record_side_error(|| copy.name(), &error);
                if is_permanent(&error) {
                    return;
                }
            }
        }
        env.sleep(Duration::from_millis(10));
    }
}

fn check_checkpoint(env: &Env, shared: &Shared, copy: &Copy) {
    let dir = checkpoint_dir(copy.step);
    let entries = env.disk().list(&dir).unwrap_or_default();
    let has = |name: &str| entries.iter().any(|entry| entry.name == name);
    // The repair test only modifies complete checkpoints, but it may have removed CURRENT.
    let is_changed = repair::is_changed(shared, copy.step);
    let is_complete = is_changed || copy.completed.is_some() || (has("CURRENT") && !has("INCOMPLETE"));
    if is_complete && !is_changed {
        check_one(env, shared, copy, |_| read(env, shared, copy, &dir));
    }
    if is_complete && !shared.failed() {
        repair::check(env, shared, copy.step, &dir);
    }
}

fn check_backup(env: &Env, shared: &Shared, copy: &Copy, number: Option<u64>) {
    let keys = shared.plan().workload.options.keys(env.incarnation());
    check_one(env, shared, copy, |attempt| {
        let dir = PathBuf::from(format!("/restored-{}-{}-{attempt}", copy.step, env.rand_u64()));
        let content =
            restore_in(env, BACKUP_DIR, number, &dir, keys.as_ref()).and_then(|_| read(env, shared, copy, &dir));
        remove_all(env, &dir);
        content
    });
}

/// Checks every existing backup, and keeps the newest.
fn verify_and_purge_backups(env: &Env, shared: &Shared) {
    let is_dir_missing = |error: &Error| {
        // No backup got far enough to create the directory.
        *error.kind() == ErrorKind::Io && env.disk().list(Path::new(BACKUP_DIR)).is_err()
    };
    let keys = shared.plan().workload.options.keys(env.incarnation());
    match verify_in(env, BACKUP_DIR, keys.as_ref()) {
        Ok(report) => {
            for problem in list_in(env, BACKUP_DIR).iter().flat_map(|list| &list.problems).chain(&report.problems) {
                shared.record_side_error(|| "verifying the backups".into(), problem);
            }
        }
        Err(error) if is_dir_missing(&error) => return,
        Err(error) => shared.record_side_error(|| "verifying the backups".into(), &error),
    }
    purge(env, shared);
}

fn record_view(shared: &Shared, copy: &Copy, content: Content, seq: u64) {
    if let Some((_, reported)) = copy.completed.filter(|(_, reported)| *reported != seq) {
        // A corrupted log tail looks like a torn write.
        let what = format!("it opened at sequence {seq}, but its creation reported {reported}");
        return shared.record_side_error(|| copy.name(), &Error::corruption(&checkpoint_dir(copy.step), 0, what));
    }

    // Without an acknowledgement, there is no way to tell whether corruption truncated its log.
    if copy.completed.is_none() && is_damaged() {
        return;
    }

    let end = shared.keys().count();
    shared.with(|state| {
        let opened = copy.completed.map_or_else(|| state.history.tick(), |(at, _)| at);
        let sights = vec![Sight { start: 0, end, found: content.into_iter().collect() }];
        let Copy { step, called, .. } = *copy;
        state.history.views.push(View {
            step,
            called,
            opened,
            seq: Some(seq),
            late: true,
            is_tentative: false,
            sights,
        });
    });
}

/// Returns the copy's contents and sequence number, or `None` if it contains a value that no client wrote.
fn read(env: &Env, shared: &Shared, copy: &Copy, dir: &Path) -> aidb::Result<Option<(Content, u64)>> {
    let opened = Opened::open_copy(env, shared, dir, copy.release)?;
    let seq = opened.engine.visible_seq().0;
    let content = opened.read_content(shared, false)?;
    for problem in &opened.engine.validate_integrity()?.problems {
        shared.record_side_error(|| copy.name(), problem);
    }
    // The restored database takes another course than the original, and both go on to use the same file numbers.
    if copy.kind != Kind::Checkpoint && copy.step.is_multiple_of(2) {
        opened.engine.force_compaction()?;
        opened.engine.backup(BACKUP_DIR)?;
    }
    opened.engine.close()?;
    Ok(content.map(|content| (content, seq)))
}

/// Recursively deletes the files in `dir` to free space, ignoring errors.
fn remove_all(env: &Env, dir: &Path) {
    let Ok(entries) = env.disk().list(dir) else { return };
    for entry in entries {
        let path = dir.join(&entry.name);
        if entry.is_dir {
            remove_all(env, &path);
        } else {
            let _ = env.disk().remove(&path);
        }
    }
}
