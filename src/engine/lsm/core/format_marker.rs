//! Writes the format marker, which records the minimum required release, to the MANIFEST; see
//! [`Gate`](crate::lsm::files::gate::Gate).

use super::state::Core;
use crate::base::Result;
use crate::base::logging;
use crate::base::release::Need;
use crate::lsm::files::gate::{GateEvent, Mark};
use aidb_env::hooks;
use aidb_env::planted;

impl Core {
    /// Enables the format feature `need`, writing a marker if necessary. See
    /// [`DB::require`](crate::DB::require).
    #[inline(never)]
    pub(in crate::lsm) fn require(&self, need: Need<'_>) -> Result<()> {
        hooks::observe(&GateEvent::Needs(need.release));
        if self.gate.admit(&self.dir, need)? { self.write_format_marker(need) } else { Ok(()) }
    }

    /// Durably writes the format marker for `need`.
    fn write_format_marker(&self, need: Need<'_>) -> Result<()> {
        planted!("gate_mark_not_written" => return Ok(()));
        let mut manifest = self.manifest.lock();
        self.check_running()?;
        // Check again, because another thread may have written the marker while we waited for the lock.
        if !self.gate.admit(&self.dir, need)? {
            return Ok(());
        }

        // The marker can only be stored in a MANIFEST's first record.
        let marker = Mark::of(need);
        self.space.with_reserve(|| self.roll_manifest_with(&mut manifest, Some(marker.clone())))?;
        self.gate.note_marked(need);
        logging::info!(
            dir = %self.dir.display(),
            feature = %need.feature,
            min_release = %need.release,
            "enabled a format feature; releases before min_release can no longer open this directory"
        );
        Ok(())
    }

    /// Writes a marker that was deferred because the disk was full. If that fails, the next call retries.
    pub(super) fn write_deferred_marker(&self) {
        if let Some(need) = self.gate.unmarked()
            && !self.space.is_full()
        {
            let _ = self.write_format_marker(need);
        }
    }
}
