//! Switches the WAL to [compact frames](crate::log::compact).
//!
//! A database starts with full frames. The switch costs a new MANIFEST and a new segment, so the WAL thread makes it
//! only once a process has logged a sixteenth of a segment.
//!
//! **Invariant:** the MANIFEST has the [marker](crate::lsm::files::gate) whenever the WAL has a compact segment. Older
//! releases refuse such a segment by themselves, but report it as corruption and recommend a repair, which would lose
//! its commits. **Checked by** `marker_covers_compact_segments_after_any_crash`.

use super::state::Core;
use crate::base::{Result, logging};
use crate::log::compact::Layout;
use aidb_env::hooks;

/// The switch happens once a segment's size divided by this number has been logged.
const SEGMENT_SHARE: u64 = 16;

impl Core {
    /// Switches to compact frames if they are allowed and worthwhile. Without the space or the file descriptors for
    /// that, a later call or the next roll completes it.
    pub(super) fn enable_compact_wal(&self) -> Result<()> {
        let is_possible = !self.options.keeps_wal_layout && self.key_id() == 0 && !self.space.is_full();
        if !is_possible
            || self.log.layout() == Layout::Compact
            || self.log.stats().bytes < self.options.wal_segment_bytes / SEGMENT_SHARE
        {
            return Ok(());
        }

        let switched = self.write_compact_wal_marker().and_then(|()| {
            hooks::reached("lsm.wal_compact");
            logging::debug!(dir = %self.dir.display(), "enabled compact WAL frames");
            self.log.enable_compact_frames();
            self.check_log_result(self.log.seal_unless_compact()).map(drop)
        });
        switched.or_else(|error| if error.is_transient() { Ok(()) } else { Err(error) })
    }

    /// Durably adds the marker, which can only be stored in a MANIFEST's first record.
    fn write_compact_wal_marker(&self) -> Result<()> {
        let mut manifest = self.manifest.lock();
        self.check_running()?;
        self.gate.set_marks_compact_wal(true);
        self.roll_manifest(&mut manifest)
    }
}
