//! [`Pass`]: the data that a stepwise manual compaction has to rewrite, and the file that lets a later call resume it.
//!
//! Progress needs no cursor, because every rewritten table gets a higher file number. So the `COMPACTING` file
//! holds just one line with the fields of [`Pass`] in decimal. It is only a hint: if it cannot be
//! written or read, the next call starts from the beginning.

use crate::base::key::SeqNum;
use crate::lsm::core::state::Core;
use crate::lsm::data::table::Table;
use crate::lsm::data::values::GcThreshold;
use crate::lsm::files::file_names::COMPACTING;
use crate::lsm::versions::version::Version;
use aidb_env::{OpenMode, SyncKind, read_file};
use std::sync::atomic::Ordering;

/// A pass moves the values out of blob files with more than this percentage of garbage.
const GARBAGE_PERCENT: u64 = 10;

/// The data that existed when a pass began. Later data is left alone, so that writers cannot prolong the work.
#[derive(Clone, Copy)]
pub(super) struct Pass {
    newest: SeqNum,
    /// The next unused file number when the pass began.
    file_no: u64,
    /// Last-level tables with this file number or higher are only rewritten if they hold garbage.
    rewritten_from: u64,
    /// The encryption key for new files.
    key_id: u32,
}

impl Pass {
    /// Starts a pass over the commits up to `newest`, which must be flushed. Work done by `previous` is not repeated.
    pub(super) fn begin(core: &Core, newest: SeqNum, previous: Option<Pass>) -> Pass {
        let file_no = core.next_file.load(Ordering::Relaxed);
        let rewritten_from = previous.map_or(file_no, |previous| previous.rewritten_from);
        Pass { newest, file_no, rewritten_from, key_id: core.key_id() }
    }

    /// Returns the interrupted pass, if there is one that can be resumed.
    pub(super) fn load(core: &Core) -> Option<Pass> {
        let text = String::from_utf8(read_file(core.env.disk(), &core.dir.join(COMPACTING)).ok()?).ok()?;
        let fields: Vec<u64> = text.split_whitespace().map(|field| field.parse().ok()).collect::<Option<_>>()?;
        let [newest, file_no, rewritten_from, key_id] = fields[..] else { return None };
        let pass = Pass { newest: SeqNum(newest), file_no, rewritten_from, key_id: key_id.try_into().ok()? };

        // A file left over from another database could cover tables that do not exist yet, so the pass would never end.
        let is_valid = pass.newest <= core.visible()
            && rewritten_from <= file_no
            && file_no <= core.next_file.load(Ordering::Relaxed);
        (is_valid && pass.key_id == core.key_id()).then_some(pass)
    }

    /// Saves the pass to disk. Errors are ignored, because a full disk must not stop the compaction that frees it.
    pub(super) fn store(self, core: &Core) {
        let line = format!("{} {} {} {}\n", self.newest.0, self.file_no, self.rewritten_from, self.key_id);
        Pass::forget(core);

        // The directory sync is left to the next flush or compaction, because its failure must not be ignored.
        if let Ok(file) = core.env.disk().open(&core.dir.join(COMPACTING), OpenMode::CreateNew) {
            let _ = file.write_at(line.as_bytes(), 0).and_then(|_| file.sync(SyncKind::Data));
        }
    }

    /// Deletes the saved pass. If that fails, the next manual compaction finds it complete and deletes it then.
    pub(super) fn forget(core: &Core) {
        let _ = core.env.disk().remove(&core.dir.join(COMPACTING));
    }

    /// Returns true if this pass still needs to move `table` down or, in the last level, rewrite it.
    pub(super) fn includes(self, version: &Version, level: usize, table: &Table) -> bool {
        let info = table.info();
        if level + 1 < version.levels().len() {
            return info.seq_min <= self.newest;
        }
        let has_garbage = info.tombstones > 0 || info.ranges.is_some() || table.hidden_bytes() > 0;
        info.file_no < if has_garbage { self.file_no } else { self.rewritten_from }
    }

    pub(super) fn urgency(self) -> GcThreshold {
        GcThreshold::Above { percent: GARBAGE_PERCENT, before: self.file_no }
    }

    /// Returns how many table and blob bytes remain to be rewritten.
    pub(super) fn left_bytes(self, version: &Version) -> u64 {
        let tables = version.tables().filter(|(level, table)| self.includes(version, *level, table));
        let in_tables: u64 = tables.map(|(_, table)| table.info().file_bytes).sum();
        in_tables + version.collectable_blobs(self.urgency()).iter().map(|file| file.live_bytes).sum::<u64>()
    }
}
