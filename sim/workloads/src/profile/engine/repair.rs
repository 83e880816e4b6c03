//! Repair tests: corrupt a file in a valid checkpoint, repair the checkpoint and read it back.
//!
//! **Invariant.** The repaired checkpoint has its original contents, except that data the repair reported as lost may
//! be missing or stale. It opens and validates, and a second repair does nothing. This also holds if a crash or power
//! loss interrupts the repair, in which case the next process repeats it.
//!
//! A corrupted log tail looks like a torn write, so data lost there cannot be detected. Without a WAL, the same holds
//! for a truncated MANIFEST, because nothing else records the commits that it has lost.
//!
//! **Tripped by** `repair_counts_unfinished_manifest`, `salvage_forgets_moved_tables`,
//! `salvage_takes_named_tables_only`.

use super::Shared;
use super::space::Entries;
use crate::check::durability::Content;
use crate::check::format_markers;
use crate::check::text::Text;
use crate::check::value::StepId;
use crate::profile::shared::ATTEMPTS;
use aidb::env::{Env, read_file, write_file_atomic};
use aidb::lsm::{DB, Options};
use aidb::{Error, ErrorKind};
use aidb_engine::base::hash::hash64;
use aidb_engine::lsm::ops::repair::{RepairOptions, RepairReport, repair_in};
use aidb_sim::{Fault, Simulated};
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A checkpoint being corrupted and repaired.
#[derive(Clone, Debug)]
pub(super) struct Trial {
    step: StepId,
    /// The contents before corruption, or `None` while the checkpoint is still being prepared.
    before: Option<Content>,
    /// Whether the checkpoint's only record of its last commits was corrupted.
    log_is_damaged: bool,
    /// The losses reported by the dry run.
    losses: Option<Losses>,
}

/// An inclusive key range, where `None` means unbounded.
type KeyRange = (Option<Vec<u8>>, Option<Vec<u8>>);

/// The keys that may be missing or stale after a repair.
#[derive(Clone, Default)]
struct Losses {
    /// Whether any key may be affected.
    any: bool,
    /// The affected key ranges.
    ranges: Vec<KeyRange>,
}

impl fmt::Debug for Losses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ranges: Vec<_> =
            self.ranges.iter().map(|(from, to)| (from.as_deref().map(Text), to.as_deref().map(Text))).collect();
        f.debug_struct("Losses").field("any", &self.any).field("ranges", &ranges).finish()
    }
}

impl Losses {
    fn of(report: &RepairReport, log_is_damaged: bool) -> Losses {
        let lost = report.lost.iter().filter(|lost| lost.loses_entries);
        Losses {
            any: log_is_damaged || !report.log_gaps.is_empty() || !report.lost_seqs.is_empty(),
            ranges: lost.map(|lost| lost.keys.clone()).collect(),
        }
    }

    fn cover(&self, key: &[u8]) -> bool {
        let contains_key = |(lower, upper): &KeyRange| {
            lower.as_deref().is_none_or(|lower| lower <= key) && upper.as_deref().is_none_or(|upper| key <= upper)
        };
        self.any || self.ranges.iter().any(contains_key)
    }
}

/// Returns whether a repair test has started to modify the checkpoint from `step`.
pub(super) fn is_changed(shared: &Shared, step: StepId) -> bool {
    shared.with(|state| state.own.trial.as_ref().is_some_and(|trial| trial.step == step))
}

/// Corrupts, repairs and checks the checkpoint of `step` in `dir`, or resumes an interrupted repair test.
pub(super) fn check(env: &Env, shared: &Shared, step: StepId, dir: &Path) {
    // A typed map has a test of its own, and vanishing values would invalidate the comparison.
    let workload = &shared.plan().workload;
    if workload.is_typed() || workload.values_can_vanish() {
        return;
    }
    for _ in 0..ATTEMPTS {
        if has_injected_corruption() || shared.failed() {
            break;
        }
        match resume(env, shared, step, dir) {
            Ok(()) => break,
            Err(error) if matches!(error.kind(), ErrorKind::Io | ErrorKind::NoSpace | ErrorKind::Poisoned) => {
                shared.record_side_error(|| format!("repair of the checkpoint of step {step}"), &error);
            }
            Err(_) if has_injected_corruption() => break,
            Err(error) => shared.fail("repair", format!("the checkpoint of step {step}: {error}")),
        }
        env.sleep(Duration::from_millis(10));
    }
    shared.with(|state| state.own.trial = None);
}

/// Returns whether a fault caused additional corruption or permanent read errors, which the reported losses do not
/// cover.
pub(super) fn has_injected_corruption() -> bool {
    aidb_sim::runtime::env::is_damaged() || aidb_sim::runtime::env::has_bad_sectors()
}

/// Returns the number of read errors injected so far.
pub(super) fn failed_reads(env: &Env) -> usize {
    env.fired().iter().filter(|event| matches!(event.fault, Fault::ReadError { .. })).count()
}

fn resume(env: &Env, shared: &Shared, step: StepId, dir: &Path) -> aidb::Result<()> {
    let options = shared.plan().workload.engine_options(env.incarnation());
    let repair = |dry_run| repair_in(env, dir, RepairOptions { dry_run, options: options.clone() });
    let new_trial = Trial { step, before: None, log_is_damaged: false, losses: None };
    // Save the trial's progress before each stage, so that it can resume after a crash.
    let mut trial = shared.with(|state| state.own.trial.get_or_insert(new_trial).clone());
    assert_eq!(trial.step, step, "a checkpoint's repair must finish before the next one is checked");
    if trial.before.is_none() {
        trial.before = read(env, shared, dir, &options, |engine| rewrite_contents(engine, step))?;
    }
    let Some(before) = trial.before.clone() else { return Ok(()) };
    shared.with(|state| state.own.trial = Some(trial.clone()));
    let losses = match trial.losses {
        Some(losses) => losses,
        None => {
            let path = choose_file(env, step, dir)?;
            let cuts_only_log =
                is_manifest(&path) && corruption(step) == Corruption::Truncate && !shared.plan().workload.has_wal();
            let log_is_damaged = trial.log_is_damaged || path.starts_with(dir.join("wal")) || cuts_only_log;
            shared.with(|state| state.own.trial = Some(Trial { log_is_damaged, ..trial.clone() }));
            corrupt_file(env, step, &path).map_err(|error| Error::io("damage", &path, error))?;
            let losses = Losses::of(&repair(true)?, log_is_damaged);
            env.note(u64::from(step), || format!("corrupted {}: {losses:?}", path.display()));
            shared.with(|state| state.own.trial = Some(Trial { losses: Some(losses.clone()), ..trial.clone() }));
            losses
        }
    };

    let report = repair(false)?;
    let second_report = loop {
        // Repair treats unreadable data as corrupt, so retry the dry run if a read error interfered with it.
        let failed = failed_reads(env);
        let second_report = repair(true)?;
        if !second_report.needed || failed_reads(env) == failed || has_injected_corruption() {
            break second_report;
        }
    };
    if second_report.needed && !has_injected_corruption() {
        shared.fail("repair", format!("step {step}: {report}; a second repair found: {second_report}"));
    }

    let Some(after) = read(env, shared, dir, &options, |_| Ok(()))? else { return Ok(()) };
    if has_injected_corruption() {
        return Ok(());
    }

    for key in 0..shared.keys().count() {
        let before = before.get(&key);
        let after = after.get(&key);
        if before != after && !losses.cover(shared.keys().bytes(key)) {
            let message = format!("step {step}: key {key} had {before:?} and has {after:?}; {losses:?}; {report}");
            shared.fail("repair", message);
        }
    }
    Ok(())
}

/// Builds up MANIFEST edits for the corruption to lose. Compacts the database, and then usually rewrites all entries
/// one range at a time, so that their tables move down the levels unchanged.
fn rewrite_contents(engine: &DB, step: StepId) -> aidb::Result<()> {
    engine.force_compaction()?;
    let entries = engine.iter().collect::<aidb::Result<Vec<_>>>()?;
    let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Ok(()) };
    if random_below(step, 5, 3) == 0 {
        return Ok(());
    }

    engine.delete_range(&first.key[..]..=&last.key[..])?;
    engine.force_compaction()?;
    for chunk in entries.chunks(entries.len().div_ceil(2 + random_below(step, 6, 6))) {
        for entry in chunk {
            engine.put(&entry.key, &entry.value)?;
        }
        engine.flush()?;
        engine.compact_range(&chunk[0].key[..]..=&chunk[chunk.len() - 1].key[..])?;
    }
    Ok(())
}

/// Opens the database, runs `prepare`, then reads the default keyspace and validates its integrity.
fn read(
    env: &Env,
    shared: &Shared,
    dir: &Path,
    options: &Options,
    prepare: impl FnOnce(&DB) -> aidb::Result<()>,
) -> aidb::Result<Option<Content>> {
    format_markers::check_dir(0, dir, options.encryption.as_ref());
    let engine = DB::open_in(env.clone(), dir, Options { create_if_missing: false, ..options.clone() })?;
    prepare(&engine)?;
    let content = shared.read_once(Entries::Raw(engine.iter()), false)?;
    let report = engine.validate_integrity()?;
    engine.close()?;
    report.problems.into_iter().next().map_or(Ok(content), Err)
}

/// Picks a file in `dir` or its WAL directory, deterministically from `step`.
fn choose_file(env: &Env, step: StepId, dir: &Path) -> aidb::Result<PathBuf> {
    let mut paths = Vec::new();
    for dir in [dir.to_owned(), dir.join("wal")] {
        let entries = env.disk().list(&dir).map_err(|error| Error::io("list", &dir, error))?;
        let files = entries.into_iter().filter(|entry| !entry.is_dir && entry.bytes > 0 && entry.name != "LOCK");
        paths.extend(files.map(|entry| dir.join(entry.name)));
    }
    // A repair has most to work out after damage to the MANIFEST, which is only one file among many.
    if random_below(step, 7, 2) == 0 && paths.iter().any(|path| is_manifest(path)) {
        paths.retain(|path| is_manifest(path));
    }
    let at = random_below(step, 1, paths.len());
    Ok(paths.swap_remove(at))
}

fn is_manifest(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("MANIFEST"))
}

/// Ways to corrupt a file.
#[derive(Clone, Copy, PartialEq)]
enum Corruption {
    Remove,
    Truncate,
    FlipBit,
}

const CORRUPTIONS: [Corruption; 4] =
    [Corruption::Remove, Corruption::Truncate, Corruption::FlipBit, Corruption::FlipBit];

fn corruption(step: StepId) -> Corruption {
    CORRUPTIONS[random_below(step, 3, CORRUPTIONS.len())]
}

/// Deletes the file, truncates it or flips a bit in it, depending on `step`.
fn corrupt_file(env: &Env, step: StepId, path: &Path) -> std::io::Result<()> {
    let mut bytes = read_file(env.disk(), path)?;
    let at = random_below(step, 2, bytes.len());
    match corruption(step) {
        Corruption::Remove => return env.disk().remove(path),
        Corruption::Truncate => bytes.truncate(at),
        Corruption::FlipBit => bytes[at] ^= 1 << random_below(step, 4, 8),
    }
    // Replace the file instead of modifying it, because a checkpoint shares its tables with the live database.
    write_file_atomic(env.disk(), path, &bytes)
}

fn random_below(step: StepId, salt: u64, n: usize) -> usize {
    (hash64(&step.to_le_bytes(), salt) % n as u64) as usize
}
