//! Repairs a server's data, where one key consists of many engine entries and may have lost only some of them.
//!
//! Runs on the thread of `aidb repair` or of a cluster recovery, while the databases are closed.
//!
//! 1. Before the engine's repair changes a file, write its `losses` to the journal, `REPAIRING-KEYS`.
//! 2. Repair the engine, and restore the `layout` of the databases.
//! 3. Reach a `verdict` on each split value. Report the incomplete keys, and keep their remains in a checkpoint.
//! 4. Delete those keys, and `sweep` away whatever no longer matches a record. Then recount, and remove the journal.
//!
//! **Invariant:** no server opens a directory that has a journal, and every step can be repeated. **Checked by**
//! `an_interrupted_repair_keeps_the_server_from_starting`.

pub mod format;
mod layout;
mod losses;
mod sweep;
mod verdict;

use super::db::format::{LAYOUT_KEY, Layout};
use super::db::{discard_name_index, features, recount};
use super::model::number::counted;
use super::store::{EngineStore, Store};
use super::types::upkeep_of;
use crate::persistence::append_only::locate::{exists, list};
use crate::psync::ReplicationId;
use aidb_engine::base::key::SeqNum;
use aidb_engine::base::{Error, ErrorKind, Result, logging};
use aidb_engine::lsm::file_names::LOST_DIR;
use aidb_engine::lsm::ops::repair::repair_dir;
use aidb_engine::lsm::{DB, Options, RepairOptions, RepairReport};
use aidb_env::{Env, read_file, write_file_atomic};
use losses::{Loss, Losses};
use std::path::Path;
use std::{fmt, io};
use verdict::Evidence;

const JOURNAL: &str = "REPAIRING-KEYS";

/// Something that the operator needs to know about a repair.
#[derive(Debug)]
pub enum Finding<'f> {
    /// The result of the engine's repair.
    Engine(&'f RepairReport),
    /// The keys of an unknown database were assigned to this one.
    Adopted(usize),
    /// The database and name of a key that is deleted.
    Incomplete(usize, &'f [u8]),
    /// A consistent key whose latest changes may have been lost.
    MaybeOutdated(usize, &'f [u8]),
    /// A key with gaps, when nothing is known about what was lost.
    Sparse(usize, &'f [u8]),
    /// The checkpoint that still has the deleted keys.
    Saved(&'f Path),
    /// The number of values whose elements had no record.
    Orphans(u64),
    /// The number of remaining keys, and whether any data was lost.
    Counted(u64, bool),
}

impl fmt::Display for Finding<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut about =
            |db: usize, key: &[u8], what: &str| write!(f, "key \"{}\" in database {db} {what}", key.escape_ascii());
        match *self {
            Finding::Engine(report) => write!(f, "{report}"),
            Finding::Adopted(db) => {
                write!(f, "keys whose database number is lost are now in database {db}: see SWAPDB")
            }
            Finding::Incomplete(db, key) => about(db, key, "may be incomplete and is deleted"),
            Finding::MaybeOutdated(db, key) => about(db, key, "is kept, but may have lost recent changes"),
            Finding::Sparse(db, key) => {
                about(db, key, "is kept, but has gaps: rewrite it unless it is meant to be sparse")
            }
            Finding::Saved(dir) => write!(f, "the remains of the deleted keys are in {}", dir.display()),
            Finding::Orphans(count) => write!(f, "deleted the elements of {} without a name", counted(count, "key")),
            Finding::Counted(keys, false) => write!(f, "the server has {}", counted(keys, "key")),
            Finding::Counted(keys, true) => write!(
                f,
                "the server has {}; its next connection to a master or replica will start a full resync",
                counted(keys, "key")
            ),
        }
    }
}

/// Receives each finding. An error interrupts the repair, so that no key is deleted without being reported.
type OnFinding<'a> = &'a mut dyn FnMut(Finding<'_>) -> Result<()>;

/// Repairs the engine in `dir`, and then its keys if it belongs to a server. Returns whether any data is lost.
///
/// # Errors
/// Any error from the engine or from `notify`. The repair must then be run again.
pub fn repair_directory(env: &Env, dir: &Path, options: RepairOptions, notify: OnFinding<'_>) -> Result<bool> {
    let journal = dir.join(JOURNAL);
    let mut losses = match read_file(env.disk(), &journal) {
        Ok(bytes) => format::decode(&bytes).unwrap_or_else(|| vec![Loss::UNKNOWN]),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(Error::io("read", &journal, error)),
    };
    let write_journal = |losses: &[Loss]| {
        write_file_atomic(env.disk(), &journal, &format::encode(losses))
            .map_err(|error| Error::io("write", &journal, error))
    };

    let mut report = repair_dir(env, dir, options.clone(), &mut |report| {
        losses.extend(Loss::all_in(report));
        write_journal(&losses)
    })?;
    let RepairOptions { dry_run, options } = options;
    let options = Options { create_if_missing: false, ..options };

    // The name index can be rebuilt, but in an application's database the same keys are data.
    let has_index_loss = losses.iter().chain(&Loss::all_in(&report)).any(Loss::is_within_name_index)
        && belongs_to_server(env, dir, &options)?;
    let is_rebuildable = |loss: &Loss| has_index_loss && loss.is_within_name_index();
    for lost in report.lost.iter_mut().filter(|lost| lost.loses_entries && is_rebuildable(&Loss::of(lost))) {
        lost.loses_entries = false;
        lost.what += " in the name index, which the server rebuilds";
    }

    notify(Finding::Engine(&report))?;
    let mut has_lost = report.loses_entries() || !losses.iter().all(is_rebuildable);
    if dry_run {
        return Ok(has_lost);
    }

    if belongs_to_server(env, dir, &options)? {
        let store = EngineStore::new(DB::open_in(env.clone(), dir, options)?);
        // This includes directories that an earlier release has repaired.
        if !losses.is_empty() || list(env.disk(), &dir.join(LOST_DIR))?.is_some() {
            features::stored_needs(&store, upkeep_of)?;
            write_journal(&losses)?;
            if has_index_loss {
                discard_name_index(&store)?;
            }
            has_lost |= repair_keys(env, &store, &Losses::new(losses), notify)?;
        }
        let keys = recount(&store, has_lost, ReplicationId::random(|| env.rand_u64()))?;
        store.engine().close()?;
        notify(Finding::Counted(keys, has_lost))?;
    }

    match env.disk().remove(&journal).and_then(|()| env.disk().sync_dir(dir)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Error::io("remove", &journal, error)),
        _ => Ok(has_lost),
    }
}

/// Returns whether any key was deleted.
fn repair_keys(env: &Env, store: &EngineStore, losses: &Losses, notify: OnFinding<'_>) -> Result<bool> {
    let engine = store.engine();
    let layout = layout::restore(store, losses, notify)?;
    let survey = Evidence { store, losses, written_at: &|raw| engine.written_at(raw) }.survey(&layout, notify)?;
    let deletes_keys = !survey.incomplete.is_empty();
    if deletes_keys {
        let checkpoint = engine.path().join(LOST_DIR).join(format!("keys-{}", env.wall().millis()));
        engine.checkpoint(&checkpoint)?;
        notify(Finding::Saved(&checkpoint))?;
    }
    sweep::run(store, &layout, &survey, notify)?;
    Ok(deletes_keys)
}

fn belongs_to_server(env: &Env, dir: &Path, options: &Options) -> Result<bool> {
    let probe = || -> Result<bool> {
        let engine = DB::open_read_only_in(env.clone(), dir, options.clone())?;
        if engine.get(LAYOUT_KEY)?.is_some_and(|bytes| Layout::decode(&bytes).is_some()) {
            return Ok(true);
        }
        let first = engine.range(layout::RECORDS).next().transpose()?;
        Ok(first.is_some_and(|entry| layout::is_record_key(&entry.key)))
    };
    match probe() {
        // An application's database may need options that the CLI cannot supply.
        Err(error) if *error.kind() != ErrorKind::Io => Ok(false),
        result => result,
    }
}

/// Deletes and logs the inconsistent keys in a copy of repaired data. The caller must recount the keys.
///
/// # Errors
/// Any error from the store.
pub fn repair_copy(store: &dyn Store) -> Result<()> {
    let notify: OnFinding<'_> = &mut |finding| {
        logging::warn!(%finding, "the recovered data has lost entries");
        Ok(())
    };
    let losses = Losses::new(Vec::new());
    let layout = layout::restore(store, &losses, notify)?;
    let survey = Evidence { store, losses: &losses, written_at: &|_| Ok(SeqNum(0)) }.survey(&layout, notify)?;
    sweep::run(store, &layout, &survey, notify)
}

/// Checks that `dir` is safe to serve.
///
/// # Errors
/// A repair was interrupted, so some keys may be incomplete, or an I/O error hides whether one was.
pub fn check_repair_finished(env: &Env, dir: &Path) -> Result<()> {
    if !exists(env.disk(), &dir.join(JOURNAL))? {
        return Ok(());
    }
    let dir = dir.display();
    Err(Error::invalid_argument(format_args!(
        "a repair of {dir} did not finish (it contains {JOURNAL}): run `aidb repair` again"
    )))
}
