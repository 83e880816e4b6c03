//! The calls with which the layers above name the features of their data; see [`Gate`](crate::lsm::parts::gate::Gate).

use super::db::Engine;
use crate::base::Result;
use crate::base::release::{Need, Release};
use crate::env::Env;

impl<E: Env> Engine<E> {
    /// Prepares the directory for data that only `need.release` and later ones read. Call it before such data is written. After the first
    /// call for a release it costs no I/O.
    ///
    /// # Errors
    /// The engine is to stay [compatible](crate::Options::compatible_with) with an earlier release, or the mark cannot be written.
    #[doc(hidden)]
    pub fn require(&self, need: Need<'_>) -> Result<()> {
        self.core().require(need)
    }

    /// Sets whether the engine belongs to a cluster that may have nodes of an earlier release. It then begins no new form by itself.
    #[cfg(all(feature = "replicated", target_os = "linux"))]
    pub(crate) fn set_has_older_peers(&self, has_older_peers: bool) {
        let core = self.core();
        if core.memory.set_has_older_peers(has_older_peers) {
            core.wake_for_memory();
        }
    }

    /// Returns the latest release that the data is known to need.
    #[doc(hidden)]
    pub fn needed_release(&self) -> Option<Release> {
        self.core().gate.used().highest().map(|need| need.release)
    }

    /// Returns the needs of the data, which follow later calls of [`require`](Self::require).
    #[cfg(all(feature = "replicated", target_os = "linux"))]
    pub(crate) fn needs(&self) -> std::sync::Arc<crate::base::release::Needs> {
        self.core().gate.used().clone()
    }

    /// Returns [`Options::compatible_with`](crate::Options::compatible_with).
    #[doc(hidden)]
    pub fn compatible_with(&self) -> Option<Release> {
        self.core().options.compatible_with
    }
}
