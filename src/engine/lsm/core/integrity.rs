//! Verifies all of an engine's files and produces an [`IntegrityReport`].
//!
//! Runs on the caller's thread. Flushes and compactions wait while the directory is compared. Tables are read without a
//! lock, bypassing the cache.

use super::state::Core;
use crate::base::concat_map::ConcatMap;
use crate::base::sorted_map::SortedSet;
use crate::base::{Error, Result};
use crate::lsm::data::manifest::read_current;
use crate::lsm::data::table::TableInfo;
use crate::lsm::files::file_names::{CURRENT, FileType, manifest_name};
use crate::lsm::versions::version::Version;
use std::fmt;
use std::sync::atomic::Ordering;

/// The outcome of [`DB::validate_integrity`](crate::lsm::DB::validate_integrity).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct IntegrityReport {
    /// Number of tables verified.
    pub tables: u64,
    /// Number of entries in the verified tables.
    pub entries: u64,
    /// Total size of the verified tables, in bytes.
    pub bytes: u64,
    /// Values read from blob files.
    pub values: u64,
    /// All problems found. Empty if the database is intact.
    pub problems: Vec<Error>,
}

impl IntegrityReport {
    /// Returns true if no problem was found.
    pub fn is_sound(&self) -> bool {
        self.problems.is_empty()
    }

    /// Adds the result of checking one table.
    pub(in crate::lsm) fn add(&mut self, verified: Result<TableInfo>) {
        match verified {
            Ok(info) => {
                self.tables += 1;
                self.entries += info.entries;
                self.bytes += info.file_bytes;
            }
            Err(error) => self.problems.push(error),
        }
    }
}

impl fmt::Display for IntegrityReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} tables, {} entries, {} bytes", self.tables, self.entries, self.bytes)?;
        if self.values > 0 {
            write!(f, ", {} values in blob files", self.values)?;
        }
        f.write_str(": ")?;
        match self.problems.len() {
            0 => write!(f, "sound"),
            count => write!(f, "{count} problems"),
        }?;

        for problem in &self.problems {
            write!(f, "\n  {problem}")?;
        }
        Ok(())
    }
}

impl Version {
    /// Reads every table and referenced blob. Stops early if `check_cancelled` returns an error.
    pub(in crate::lsm) fn verify(
        &self,
        report: &mut IntegrityReport,
        check_cancelled: &dyn Fn() -> Result<()>,
    ) -> Result<()> {
        for (_, table) in self.tables() {
            check_cancelled()?;
            let verified = table.verify();
            let is_intact = verified.is_ok();
            report.add(verified);
            if is_intact {
                match self.values().verify(table) {
                    Ok(values) => report.values += values,
                    Err(error) => report.problems.push(error),
                }
            }
        }

        for file in self.values().files() {
            check_cancelled()?;
            report.problems.extend(file.check_ends().err());
        }
        report.problems.extend(self.values().recount(self.tables().map(|(_, table)| table.info())).err());
        Ok(())
    }
}

/// A running integrity check.
pub(in crate::lsm) struct IntegrityCheck<'a> {
    core: &'a Core,
    report: IntegrityReport,
}

impl IntegrityCheck<'_> {
    /// Checks that the directory matches the current versions, that no tables overlap illegally, and that every block
    /// is intact.
    pub(in crate::lsm) fn run(core: &Core) -> Result<IntegrityReport> {
        core.check_open()?;
        core.purge_obsolete();

        let mut check = IntegrityCheck { core, report: IntegrityReport::default() };
        check.check_directory()?;
        for version in core.versions() {
            check.check_version(&version)?;
        }
        Ok(check.report)
    }

    fn check_version(&mut self, version: &Version) -> Result<()> {
        let core = self.core;
        if let Some((level, a, b)) = version.overlap() {
            let message = format_args!("it overlaps with table {b} in level {level}");
            let table = version.tables().find(|(_, table)| table.info().file_no == a);
            let path = table.map_or(&*core.dir, |(_, table)| table.path());
            self.report.problems.push(Error::corruption(path, 0, message));
        }
        version.verify(&mut self.report, &|| core.check_open())
    }

    fn check_directory(&mut self) -> Result<()> {
        let core = self.core;
        // Holding the MANIFEST lock keeps the version stable. Known files are collected both before and after the
        // listing, to cover concurrent creation and deletion.
        let manifest = core.manifest.lock();
        // After a failed update of CURRENT, it is unknown which MANIFEST is in effect.
        core.check_running()?;
        let first_new = core.next_file.load(Ordering::Relaxed);
        let mut known = self.known_files();
        let mut paths = Vec::new();
        for dir in [&core.dir].into_iter().chain(core.options.cold.as_ref().map(|cold| &cold.dir)) {
            let entries = core.env.disk().list(dir).map_err(|error| Error::io("list", dir, error))?;
            paths.extend(entries.iter().map(|entry| dir.join(&entry.name)));
        }

        known.append(&mut self.known_files());
        // An ingest that fails can both create and delete its table during the listing.
        for number in first_new..core.next_file.load(Ordering::Relaxed) {
            known.insert(number);
        }

        paths.retain(|path| !manifest.orphans().unwrap_or_default().contains(path));
        let mut listed = SortedSet::new();
        for path in paths {
            let problem = match FileType::parse(path.file_name().unwrap_or_default()) {
                FileType::Table(number) | FileType::Values(number) if known.contains(&number) => {
                    listed.insert(path);
                    continue;
                }
                FileType::Table(_) => "orphan table, not listed in the manifest",
                FileType::Manifest(_) if path != manifest.path() => "a manifest that is not the current one",
                _ => continue,
            };
            self.report.problems.push(Error::corruption(&path, 0, problem));
        }

        for version in core.versions() {
            let tables = version.tables().map(|(_, table)| table.path());
            let missing = tables.chain(version.values().files().map(|file| file.path()));
            let missing = missing.filter(|path| !listed.contains(*path));
            self.report.problems.extend(missing.map(|path| Error::corruption(path, 0, "the file is missing")));
        }

        match read_current(&core.env, &core.dir) {
            Ok(number) if core.dir.join(manifest_name(number)) == manifest.path() => {}
            Ok(_) => self.report.problems.push(Error::corruption(
                &core.dir.join(CURRENT),
                0,
                "it points to a different manifest",
            )),
            Err(error) => self.report.problems.push(error),
        }
        Ok(())
    }

    fn known_files(&self) -> SortedSet<u64> {
        let state = self.core.state.lock();
        let tables = state.trees.values().concat_map(|tree_state| tree_state.version.tables()).map(|(_, table)| table);
        let tables = tables.chain(&state.obsolete).map(|table| table.info().file_no);
        let values = state.trees.values().concat_map(|tree_state| tree_state.version.values().files());
        let values = values.chain(&state.obsolete_values).map(|file| file.info().file_no);
        tables.chain(values).chain(state.pending.iter().copied()).collect()
    }
}
