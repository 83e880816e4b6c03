//! Switches the WAL to [compact frames](crate::log::compact), and back for a downgrade.
//!
//! A database starts with full frames. The WAL thread switches once a process has logged a sixteenth of a segment, so
//! that a tool which opens a database and writes little does not lock older releases out. Opening the database with
//! [`compatible_with`](crate::Options::compatible_with) at 0.4.0 or earlier switches back, on the opener's thread.
//!
//! **Invariant:** the MANIFEST has the [marker](crate::lsm::files::gate) whenever the WAL has a compact segment. Older
//! releases refuse such a segment by themselves, but report it as corruption and recommend a repair, which would lose
//! its commits. **Checked by** `marker_covers_compact_segments_after_any_crash`.

use super::state::Core;
use crate::base::{Result, logging};
use crate::env::Env;
use crate::log::compact::Layout;

/// The switch happens once a segment's size divided by this number has been logged.
const SEGMENT_SHARE: u64 = 16;

impl<E: Env> Core<E> {
    /// Switches to compact frames if they are allowed and worthwhile. Without the space or the file descriptors for
    /// that, a later call or the next roll completes it.
    pub(super) fn enable_compact_wal(&self) -> Result<()> {
        let is_possible = self.gate.allows_compact_wal() && self.key_id() == 0 && !self.space.is_full();
        if !is_possible
            || self.log.layout() == Layout::Compact
            || self.log.stats().bytes < self.options.wal_segment_bytes / SEGMENT_SHARE
        {
            return Ok(());
        }

        let switched = self.write_compact_wal_marker(true).and_then(|()| {
            self.env.reached("lsm.wal_compact");
            logging::info!(
                dir = %self.dir.display(),
                "enabled compact WAL frames; to downgrade to 0.4.0 or earlier, first start once with compatible-with"
            );
            self.log.enable_compact_frames();
            self.check_log_result(self.log.seal_unless_compact()).map(drop)
        });
        switched.or_else(|error| if error.is_transient() { Ok(()) } else { Err(error) })
    }

    /// Flushes and drops the compact segments and removes their marker, if `compatible_with` does not allow them.
    ///
    /// The database must open on a full disk so that keys can be deleted. The marker then stays until the next open.
    pub(in crate::lsm) fn downgrade_wal(&self) -> Result<()> {
        if self.gate.allows_compact_wal() || !self.gate.marks_compact_wal() {
            return Ok(());
        }

        let dropped = self.flush_and_wait(None).and_then(|()| self.drop_flushed_segments());
        let downgraded = dropped.and_then(|()| self.write_compact_wal_marker(self.log.has_compact_segments()));
        match downgraded {
            Err(error) if error.is_transient() => {
                logging::warn!(%error, "failed to convert the WAL for a downgrade; free some space and start again");
                Ok(())
            }
            downgraded => downgraded.inspect(|()| self.env.reached("lsm.wal_downgraded")),
        }
    }

    /// Durably adds or removes the marker, which can only be stored in a MANIFEST's first record.
    fn write_compact_wal_marker(&self, is_marked: bool) -> Result<()> {
        let mut manifest = self.manifest.lock();
        self.check_running()?;
        self.gate.set_marks_compact_wal(is_marked);
        self.roll_manifest(&mut manifest)
    }
}
