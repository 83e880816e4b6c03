//! [`LiveFiles`]: a point-in-time snapshot of every keyspace's tables and the unflushed part of the WAL.
//!
//! Taken on the caller's thread while writers, flushes and compactions continue. Nothing is flushed, unless the engine
//! has no log.
//!
//! - It pins table files by holding their versions, and keeps the WAL segments open.
//! - It is captured under the MANIFEST lock, so the keyspaces, tables and WAL position are consistent and the WAL
//!   cannot be truncated in between.
//! - No table holds a commit after [`LiveFiles::seq`], which is read after the versions. The log is read up to that
//!   number.

use super::dir_builder::TakeFrame;
use crate::base::concat_map::ConcatMap;
use crate::base::key::SeqNum;
use crate::base::{Error, Result};
use crate::log::Lsn;
use crate::log::tail::LogTail;
use crate::lsm::core::state::{Core, whole};
use crate::lsm::data::batch::frame::records_of;
use crate::lsm::data::manifest::format::{TreeEdit, VersionEdit};
use crate::lsm::data::table::Table;
use crate::lsm::data::values::ValueFile;
use crate::lsm::files::file_names::WAL_DIR;
use crate::lsm::files::gate::Mark;
use crate::lsm::versions::tree::CommitPosition;
use crate::lsm::versions::version::Version;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A point-in-time view of all committed data.
pub(super) struct LiveFiles {
    /// The newest commit in the snapshot.
    pub(super) seq: SeqNum,
    /// The next unused file number.
    pub(super) next_file: u64,
    /// The log position before which all commits are in tables.
    position: CommitPosition,
    next_keyspace: u32,
    /// The `clock` and `wall` fields for the copy's MANIFEST.
    clock: (Option<u64>, Option<u64>),
    pub(super) marker: Option<Mark>,
    trees: Vec<TreeEdit>,
    versions: Vec<Arc<Version>>,
    tail: LogTail,
    wal_dir: PathBuf,
}

impl LiveFiles {
    /// Takes a snapshot of all committed data.
    ///
    /// # Errors
    /// The engine is closed or poisoned, or the log's buffer could not be written to the operating system.
    pub(super) fn take(core: &Core) -> Result<LiveFiles> {
        if !core.options.wal {
            core.flush_and_wait(None)?;
        }

        let manifest = core.manifest.lock();
        core.check_running()?;
        let (seq, lsn) = manifest.position();
        let position = CommitPosition { lsn, seq };
        let (trees, versions, next_keyspace) = {
            let state = core.state.lock();
            let versions: Vec<_> = state.trees.values().map(|tree_state| Arc::clone(&tree_state.version)).collect();
            (whole(&state.trees), versions, state.next_keyspace)
        };

        let seq = if core.options.wal { core.visible() } else { position.seq };
        core.await_readable(seq)?;
        core.check_log_result(core.log.write_out())?;
        let tail = core.log.tail(lsn)?;

        let newest =
            versions.iter().concat_map(|version| version.tables()).map(|(_, table)| table.info().seq_max).max();
        assert!(
            newest.is_none_or(|newest| newest <= seq),
            "the tables go up to {newest:?}, but the last commit is {seq}"
        );
        assert!(position.seq <= seq, "the MANIFEST records {}, but the last commit is {seq}", position.seq);

        let next_file = core.next_file.load(Ordering::Relaxed);
        let wal_dir = core.dir.join(WAL_DIR);
        let clock = core.clock.to_record(&core.env);
        Ok(LiveFiles {
            seq,
            next_file,
            position,
            next_keyspace,
            clock,
            marker: core.gate.marker(),
            trees,
            versions,
            tail,
            wal_dir,
        })
    }

    /// Like [`take`](Self::take), but flushes first and excludes any commits made after the flush.
    pub(super) fn take_flushed(core: &Core) -> Result<LiveFiles> {
        if core.options.wal {
            core.flush_and_wait(None)?;
        }
        let live = LiveFiles::take(core)?;
        Ok(LiveFiles { seq: live.position.seq, ..live })
    }

    /// Returns the tables.
    pub(super) fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.versions.iter().concat_map(|version| version.tables()).map(|(_, table)| table)
    }

    /// Returns the blob files that the tables refer to.
    pub(super) fn values(&self) -> impl Iterator<Item = &Arc<ValueFile>> {
        self.versions.iter().concat_map(|version| version.values().files())
    }

    /// Returns the initial MANIFEST record for a copy, whose WAL starts at position 0 and which has no cold directory.
    pub(super) fn as_edit(&self) -> VersionEdit {
        let mut trees = self.trees.clone();
        let tables = trees.iter_mut().concat_map(|tree| &mut tree.added);
        for (_, info) in tables {
            info.is_cold = false;
        }

        VersionEdit {
            next_file: Some(self.next_file + 1),
            last_seq: Some(self.position.seq),
            wal_lsn: Some(Lsn(0)),
            wal_end: None,
            inherited_seq: None,
            next_keyspace: Some(self.next_keyspace),
            clock: self.clock.0,
            wall: self.clock.1,
            settled: Some(self.seq),
            trees,
            mark: self.marker.clone(),
        }
    }

    /// Returns true if the WAL holds unflushed records.
    pub(super) fn has_records(&self) -> bool {
        self.position.seq < self.seq
    }

    /// Calls `take` with each unflushed WAL record as a frame, oldest first.
    pub(super) fn records(&self, take: TakeFrame<'_>) -> Result<()> {
        let mut last = self.position.seq;
        self.tail.replay(&mut |frame| {
            let corruption = |what: &str| Error::corruption(&self.wal_dir, frame.lsn.0, what);
            for record in records_of(frame) {
                let (frame, record) = record.map_err(corruption)?;
                if frame.lsn < self.position.lsn || last >= self.seq {
                    continue;
                }
                if record.first.0 != last.0 + 1 {
                    let what = format!("log record {} follows sequence number {last}", record.first);
                    return Err(corruption(&what));
                }
                last.0 += u64::from(record.count);
                take(frame)?;
            }
            Ok(())
        })?;
        assert_eq!(last, self.seq, "the log holds every commit as one record");
        Ok(())
    }
}
