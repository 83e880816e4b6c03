//! Checkpoints and backups created by clients, and checked when the database is next opened.
//!
//! **Invariant.** An acknowledged checkpoint opens after any crash, as does an unacknowledged one that has a `CURRENT`
//! file and no `INCOMPLETE` file. An acknowledged backup can be restored after any crash, and every backup in the
//! directory is valid. In every keyspace, each copy matches a snapshot that could have been taken during the call, at
//! the sequence number it reports. The model checks it like any such snapshot.
//!
//! **Tripped by** `checkpoint_without_log`, `checkpoint_current_first`, `checkpoint_copy_not_synced`,
//! `backup_manifest_first`, `backup_table_not_synced`.

use super::mirrored_db::Opened;
use super::process::read_keyspaces;
use super::{Shared, repair};
use crate::SimEnv;
use crate::check::durability::Content;
use crate::check::history::{Sight, Time, View};
use crate::check::value::StepId;
use crate::profile::shared::{ATTEMPTS, lasting};
use crate::runtime::env::is_damaged;
use aidb::backup::{list_in, purge_in, restore_in, verify_in};
use aidb::env::{Disk, Env};
use aidb::lsm::Engine;
use aidb::{Error, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The directory of backups.
const BACKUPS: &str = "/backups";

/// The copy that a step created.
#[derive(Clone, Debug)]
pub(super) struct Copy {
    step: StepId,
    called: Time,
    /// The moment of its acknowledgement, and its sequence number.
    made: Option<(Time, u64)>,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Checkpoint,
    /// With its number, once known.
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

fn begin(shared: &Shared, step: StepId, kind: Kind) {
    shared.with(|state| {
        let called = state.history.tick();
        state.own.backups |= kind != Kind::Checkpoint;
        state.own.copies.push(Copy { step, called, made: None, kind });
    });
}

fn made(shared: &Shared, step: StepId, seq: u64, kind: Kind) {
    shared.with(|state| {
        let at = state.history.tick();
        if let Some(copy) = state.own.copies.iter_mut().find(|copy| copy.step == step) {
            copy.made = Some((at, seq));
            copy.kind = kind;
        }
    });
}

/// Creates a checkpoint.
pub(super) fn checkpoint(engine: &Engine<SimEnv>, shared: &Shared, step: StepId) {
    begin(shared, step, Kind::Checkpoint);
    match engine.checkpoint(checkpoint_dir(step)) {
        Ok(report) => made(shared, step, report.seq.0, Kind::Checkpoint),
        Err(error) => shared.record_side_error(|| format!("checkpoint in step {step}"), &error),
    }
}

/// Creates a backup, and after most steps removes all but the newest one. It fails while another client creates one.
pub(super) fn backup(env: &SimEnv, engine: &Engine<SimEnv>, shared: &Shared, step: StepId) {
    begin(shared, step, Kind::Backup(None));
    match engine.backup(BACKUPS) {
        Ok(report) => made(shared, step, report.seq.0, Kind::Backup(Some(report.number))),
        Err(error) if *error.kind() == ErrorKind::Locked => {}
        Err(error) => shared.record_side_error(|| format!("backup in step {step}"), &error),
    }
    if !step.is_multiple_of(4) {
        purge(env, shared);
    }
}

/// Removes all backups but the newest.
fn purge(env: &SimEnv, shared: &Shared) {
    // Set before the removal, because a crash may interrupt it.
    shared.with(|state| state.own.purged = true);
    match purge_in(env, BACKUPS, 1) {
        Err(error) if *error.kind() != ErrorKind::Locked => {
            shared.record_side_error(|| "purging the backups".into(), &error)
        }
        _ => {}
    }
}

/// Opens the copies created since the last open, and adds their contents to the history.
pub(super) fn check_all(env: &SimEnv, shared: &Shared) {
    while let Some(copy) = shared.with(|state| state.own.copies.last().cloned()) {
        match copy.kind {
            Kind::Checkpoint => check_checkpoint(env, shared, &copy),
            Kind::Backup(number) if copy.made.is_none() || !is_kept(env, shared, number) => {}
            Kind::Backup(number) => check_backup(env, shared, &copy, number),
        }
        // Remove it from the list only here, because a crash may interrupt the removal of its files.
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
fn is_kept(env: &SimEnv, shared: &Shared, number: Option<u64>) -> bool {
    // An unreadable manifest may belong to a newer backup.
    let newer = || {
        list_in(env, BACKUPS).is_ok_and(|list| {
            !list.problems.is_empty() || list.backups.iter().any(|backup| Some(backup.number) > number)
        })
    };
    !shared.with(|state| state.own.purged) || !newer()
}

/// Repeats `read` until it succeeds, and adds the result to the history.
fn check_one(
    env: &SimEnv,
    shared: &Shared,
    copy: &Copy,
    mut read: impl FnMut(u32) -> aidb::Result<Option<(Content, u64)>>,
) {
    for attempt in 0..ATTEMPTS {
        match read(attempt) {
            Ok(Some((content, seq))) => return saw(shared, copy, content, seq),
            Ok(None) => return,
            Err(error) => {
                shared.record_side_error(|| copy.name(), &error);
                if lasting(&error) {
                    return;
                }
            }
        }
        env.sleep(Duration::from_millis(10));
    }
}

fn check_checkpoint(env: &SimEnv, shared: &Shared, copy: &Copy) {
    let dir = checkpoint_dir(copy.step);
    let entries = env.disk().list(&dir).unwrap_or_default();
    let has = |name: &str| entries.iter().any(|entry| entry.name == name);
    // A checkpoint under repair was whole before, and may lack its CURRENT since.
    let is_changed = repair::is_changed(shared, copy.step);
    let is_whole = is_changed || copy.made.is_some() || (has("CURRENT") && !has("INCOMPLETE"));
    if is_whole && !is_changed {
        check_one(env, shared, copy, |_| read(env, shared, copy, &dir));
    }
    if is_whole && !shared.failed() {
        repair::check(env, shared, copy.step, &dir);
    }
}

fn check_backup(env: &SimEnv, shared: &Shared, copy: &Copy, number: Option<u64>) {
    let keys = shared.plan().workload.options.keys(env.incarnation());
    check_one(env, shared, copy, |attempt| {
        let dir = PathBuf::from(format!("/restored-{}-{}-{attempt}", copy.step, env.rand_u64()));
        let content = restore_in(env, BACKUPS, number, &dir, keys.as_ref()).and_then(|_| read(env, shared, copy, &dir));
        remove_all(env, &dir);
        content
    });
}

/// Checks every existing backup, and keeps the newest.
fn verify_and_purge_backups(env: &SimEnv, shared: &Shared) {
    let nothing = |error: &Error| {
        // No backup got far enough to create the directory.
        *error.kind() == ErrorKind::Io && env.disk().list(Path::new(BACKUPS)).is_err()
    };
    let keys = shared.plan().workload.options.keys(env.incarnation());
    match verify_in(env, BACKUPS, keys.as_ref()) {
        Ok(report) => {
            for problem in list_in(env, BACKUPS).iter().flat_map(|list| &list.problems).chain(&report.problems) {
                shared.record_side_error(|| "verifying the backups".into(), problem);
            }
        }
        Err(error) if nothing(&error) => return,
        Err(error) => shared.record_side_error(|| "verifying the backups".into(), &error),
    }
    purge(env, shared);
}

fn saw(shared: &Shared, copy: &Copy, content: Content, seq: u64) {
    if let Some((_, reported)) = copy.made.filter(|(_, reported)| *reported != seq) {
        // A corrupted log tail looks like a torn write.
        let what = format!("it opened at sequence {seq}, but its creation reported {reported}");
        return shared.record_side_error(|| copy.name(), &Error::corruption(&checkpoint_dir(copy.step), 0, what));
    }

    // Without an acknowledgement, there is no way to tell whether corruption truncated its log.
    if copy.made.is_none() && is_damaged() {
        return;
    }

    let end = shared.keys().count();
    shared.with(|state| {
        let opened = copy.made.map_or_else(|| state.history.tick(), |(at, _)| at);
        let sights = vec![Sight { start: 0, end, found: content.into_iter().collect() }];
        let Copy { step, called, .. } = *copy;
        state.history.views.push(View { step, called, opened, seq: Some(seq), late: true, sights });
    });
}

/// Reads the whole copy and its sequence number; `None` if it contains a value that no client wrote.
fn read(env: &SimEnv, shared: &Shared, copy: &Copy, dir: &Path) -> aidb::Result<Option<(Content, u64)>> {
    let opened = Opened::open_copy(env, &shared.plan().workload.options, dir)?;
    let seq = opened.engine.visible_seq().0;
    let content = read_keyspaces(shared, &opened, false)?;
    for problem in &opened.engine.validate_integrity()?.problems {
        shared.record_side_error(|| copy.name(), problem);
    }
    opened.engine.close()?;
    Ok(content.map(|content| (content, seq)))
}

/// Removes the files to free their space, as far as possible.
fn remove_all(env: &SimEnv, dir: &Path) {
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
