//! Checkpoints: a point-in-time copy of all keyspaces in a second directory, which opens as an independent database.
//!
//! Runs on the caller's thread. Writers, flushes and compactions continue.
//!
//! 1. Capture the `LiveFiles`: the tables and the unflushed WAL, up to one sequence number.
//! 2. Hard-link each table and blob file under its original number, which is safe because they are immutable. If the
//!    file system cannot link a file, copy and sync it.
//! 3. Copy the unflushed records into a new WAL.
//! 4. Write the MANIFEST and complete the directory (`EngineDirBuilder`).
//!
//! Tables keep their encryption keys. The new log and MANIFEST use the engine's current key.

use super::dir_builder::EngineDirBuilder;
use super::files::{LinkOutcome, link_or_copy};
use super::live_files::LiveFiles;
use crate::base::Result;
use crate::base::key::SeqNum;
use crate::lsm::core::state::Core;
use crate::lsm::data::manifest::format::VersionEdit;
use crate::lsm::files::file_names::{table_path, value_path};
use crate::lsm::files::identity::Identity;
use crate::lsm::handles::db::DB;
use aidb_env::hooks;
use aidb_env::planted;
use std::fmt;
use std::path::Path;

/// The result of [`DB::checkpoint`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckpointReport {
    /// The sequence number of the newest commit in the checkpoint.
    pub seq: SeqNum,
    /// Number of tables in the checkpoint.
    pub tables: u64,
    /// Number of blob files in the checkpoint.
    pub values: u64,
    /// Total size of the tables and blob files.
    pub bytes: u64,
    /// Number of tables and blob files that were copied because they could not be hard-linked.
    pub copied: u64,
    /// Number of unflushed WAL records that were copied.
    pub records: u64,
}

impl fmt::Display for CheckpointReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CheckpointReport { seq, tables, values, bytes, copied, records } = self;
        write!(
            f,
            "sequence number {seq}, {tables} tables and {values} blob files ({copied} copied), {bytes} bytes, \
             {records} log records"
        )
    }
}

impl DB {
    /// Creates a database in `dir` with all data committed so far. It may also include commits made during the call,
    /// but always holds the same prefix of the commit order in every keyspace.
    ///
    /// Tables are hard-linked where possible, which takes almost no time or space, and copied otherwise. Unflushed
    /// commits are copied from the WAL, so call [`flush`](DB::flush) first to keep that part small. `dir` must be
    /// missing or empty, and can be opened as soon as this method returns.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let dir = tempfile::tempdir()?;
    /// let db = aidb::DB::open(dir.path().join("db"), aidb::Options::default())?;
    /// db.put("key", "then")?;
    /// db.checkpoint(dir.path().join("then"))?;
    /// db.put("key", "now")?;
    /// let then = aidb::DB::open(dir.path().join("then"), aidb::Options::default())?;
    /// assert_eq!(then.get("key")?.unwrap(), b"then");
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if `dir` is not empty,
    /// [`Locked`](crate::ErrorKind::Locked) if it is in use, or an I/O error. After an error the files in `dir` are
    /// removed as far as possible, and an engine refuses to open the rest. The source engine is unharmed, unless its
    /// own log could not be written.
    ///
    /// # Durability
    /// The checkpoint is durable once this method returns. After a power loss before then, it is either complete or
    /// fails to open.
    pub fn checkpoint(&self, dir: impl AsRef<Path>) -> Result<CheckpointReport> {
        self.checkpoint_to(dir.as_ref())
    }

    fn checkpoint_to(&self, dir: &Path) -> Result<CheckpointReport> {
        let core = self.core();
        core.check_running()?;
        let dir = core.env.disk().absolute(dir);
        let result = EngineDirBuilder::fill(&core.env, &dir, core.options.encryption.as_ref(), |builder| {
            CheckpointWriter::new(core, builder)?.write()
        });
        // Delete any tables that became obsolete while the checkpoint had them pinned.
        core.purge_obsolete();
        result
    }
}

/// Populates a checkpoint directory.
struct CheckpointWriter<'a> {
    core: &'a Core,
    builder: &'a EngineDirBuilder<'a>,
    live: LiveFiles,
}

impl<'a> CheckpointWriter<'a> {
    /// Captures the live files, which fixes the checkpoint's point in time.
    fn new(core: &'a Core, builder: &'a EngineDirBuilder<'a>) -> Result<CheckpointWriter<'a>> {
        Ok(CheckpointWriter { core, builder, live: LiveFiles::take(core)? })
    }

    fn write(self) -> Result<CheckpointReport> {
        let CheckpointWriter { core, builder, ref live } = self;
        planted!("checkpoint_current_first" => {
            builder.finish(live.next_file, &live.as_edit())?;
            return self.link_files();
        });
        let mut report = self.link_files()?;
        let parent = Identity::read(&core.env, &core.dir)?.id;
        Identity::of_copy(&core.env, parent).write(&core.env, builder.dir())?;

        let has_records = live.has_records();
        planted!("checkpoint_without_log" => let has_records = false);
        if has_records {
            builder.write_log(core.options.wal_segment_bytes, |take| {
                live.records(&mut |frame| {
                    report.records += 1;
                    core.check_open()?;
                    take(frame)
                })
            })?;
        }

        let edit = live.as_edit();
        planted!("checkpoint_drops_format_marker" => let edit = VersionEdit { mark: None, ..edit });
        builder.finish(live.next_file, &edit)?;
        hooks::reached("lsm.checkpoint");
        Ok(report)
    }

    /// Links or copies the tables and blob files.
    fn link_files(&self) -> Result<CheckpointReport> {
        let dir = self.builder.dir();
        let mut report = CheckpointReport { seq: self.live.seq, ..CheckpointReport::default() };

        for table in self.live.tables() {
            let info = table.info();
            self.link(table.path(), &table_path(dir, info.file_no), info.file_bytes, &mut report)?;
            report.tables += 1;
        }

        for file in self.live.values() {
            let info = file.info();
            self.link(file.path(), &value_path(dir, info.file_no), info.file_bytes, &mut report)?;
            report.values += 1;
        }
        Ok(report)
    }

    fn link(&self, from: &Path, to: &Path, bytes: u64, report: &mut CheckpointReport) -> Result<()> {
        self.core.check_open()?;
        if link_or_copy(&self.core.env, from, to, bytes)? == LinkOutcome::Copied {
            hooks::reached("lsm.checkpoint_copied");
            report.copied += 1;
        }
        report.bytes += bytes;
        Ok(())
    }
}
