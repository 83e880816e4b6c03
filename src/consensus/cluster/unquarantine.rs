//! Restores a [quarantined](SetAside) engine that turns out to be readable, for example after transient disk errors.
//!
//! The log stays in place during quarantine and records each group's *generation*, the number of its current copy of
//! the data. The quarantined data is usable if it has that generation and the log still reaches back to its last
//! applied entry, because the later entries can then be reapplied. Groups that the replacement engine has meanwhile
//! received from other nodes are copied into the quarantined engine before it is restored.
//!
//! **Invariant:** no group has less data afterwards. **Tripped by** `repair_forgets_set_aside`.

use super::format::{self, Applied};
use super::generations::buffered;
use super::lossy_marker::is_lossy;
use super::node::{LOG_DIR, Node};
use crate::cluster::knobs;
use crate::raft::{BASE, Generation, GroupId, StoppedLog};
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::set_aside::SetAside;
use aidb_engine::lsm::{DB, Durability, Options, WriteBatch};
use aidb_env::planted;
use aidb_env::{Env, hooks};
use std::path::Path;

/// Whether [lossy](super::lossy_marker) tables may be restored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Losses {
    Refused,
    Accepted,
}

/// The data that a group requires: `generation`, applied at least up to `index`, where the group's log starts.
#[derive(Clone, Copy)]
struct RequiredData {
    generation: Generation,
    index: u64,
}

impl RequiredData {
    /// Checks the value that an engine stores under the generation's applied key.
    fn is_met_by(self, stored: Option<&[u8]>) -> bool {
        stored.and_then(Applied::decode).is_some_and(|applied| applied.last.index >= self.index)
    }
}

fn without_wal(options: &Options) -> Options {
    Options { wal: false, durability: Durability::Buffered, ..options.clone() }
}

/// Returns the number of the newest quarantined engine that meets one of the `needs`.
///
/// # Errors
/// Fails at the first unreadable engine. Falling back to an older one is unsafe, because it may hold a partial snapshot
/// with the same generation.
fn find(
    env: &Env,
    quarantine: &SetAside,
    options: &Options,
    needs: &[RequiredData],
    losses: Losses,
) -> Result<Option<u64>> {
    for number in quarantine.engines()? {
        let (dir, options) = quarantine.locate(number, options);
        let engine = DB::open_read_only_in(env.clone(), &dir, without_wal(&options))?;
        // The lossy marker is written before a repaired engine can open.
        if losses == Losses::Refused && is_lossy(env, &dir)? {
            return Ok(None);
        }
        for need in needs {
            if need.is_met_by(engine.get(format::applied_key(need.generation))?.as_deref()) {
                return Ok(Some(number));
            }
        }
    }
    Ok(None)
}

/// Restores a quarantined engine into `dir` if it has a group that the current one lacks, and returns whether it did.
/// The node must be stopped.
pub(crate) fn restore_quarantined(
    env: &Env,
    dir: &Path,
    quarantine: &SetAside,
    options: &Options,
    losses: Losses,
) -> Result<bool> {
    planted!("repair_forgets_set_aside" => return Ok(false));
    if quarantine.engines()?.is_empty() {
        return Ok(false);
    }

    let current = DB::open_in(env.clone(), dir, without_wal(options))?;
    let log = StoppedLog::open_encrypted(env, &dir.join(LOG_DIR), options.encryption.clone())?;

    // A group whose log has never been truncated needs no engine.
    let mut missing = Vec::new();
    let mut available = Vec::new();
    for group in log.groups().iter().filter(|group| group.base().index > BASE.index) {
        let need = RequiredData { generation: group.generation(), index: group.base().index };
        let applied = current.get(format::applied_key(need.generation))?;
        if need.is_met_by(applied.as_deref()) { available.push(need.generation) } else { missing.push(need) }
    }

    if missing.is_empty() {
        return Ok(false);
    }
    let Some(number) = find(env, quarantine, options, &missing, losses)? else { return Ok(false) };

    if !available.is_empty() {
        let (quarantined_dir, options) = quarantine.locate(number, options);
        let quarantined = DB::open_in(env.clone(), &quarantined_dir, without_wal(&options))?;
        for generation in available {
            copy_generation(&current, &quarantined, generation)?;
        }
        quarantined.flush()?;
        quarantined.close()?;
    }

    drop(log);
    current.close()?;
    drop(current);
    quarantine.bring_back(number)?;
    hooks::reached("server.engine_taken_back");
    Ok(true)
}

/// Replaces a generation's data in `to`. The applied index is written last, so that a partial copy is ignored.
fn copy_generation(from: &DB, to: &DB, generation: Generation) -> Result<()> {
    let range = format::engine_key(generation, b"")..format::engine_end(generation);
    let applied_key = format::applied_key(generation);
    let mut batch = WriteBatch::new();
    batch.delete_range(range.clone());

    for entry in from.range(range) {
        let entry = entry?;
        if *entry.key != *applied_key {
            batch.put(&entry.key, &entry.value);
        }
        if knobs::COPY_BYTES.is_reached(batch.bytes()) {
            to.write_opt(std::mem::take(&mut batch), buffered())?;
        }
    }

    let applied = from.get(&applied_key)?.ok_or_else(|| Error::not_found("a group has lost its applied index"))?;
    batch.put(&applied_key, &applied);
    to.write_opt(batch, buffered()).map(drop)
}

impl Node {
    /// Returns whether a restart would [restore](restore_quarantined) a quarantined engine. Blocks on disk I/O.
    pub(crate) fn can_restore_quarantined(&self, quarantine: &SetAside, options: &Options) -> bool {
        planted!("repair_forgets_set_aside" => return false);
        let missing = (0..self.groups()).filter(|group| self.raft().lacks_data_of(GroupId::at(*group)));
        let need = |group| RequiredData { generation: self.store(group).generation(), index: self.progress(group).0 };
        let needs: Vec<RequiredData> = missing.map(need).collect();
        !needs.is_empty()
            && find(self.engine().env(), quarantine, options, &needs, Losses::Refused)
                .is_ok_and(|found| found.is_some())
    }
}
