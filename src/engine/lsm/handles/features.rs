//! Lets higher layers declare which format features their data uses; see [`Gate`](crate::lsm::files::gate::Gate).

use super::db::DB;
use crate::base::Result;
use crate::base::release::{Need, Release};

impl DB {
    /// Marks the database as requiring `need.release` or later. Call this before writing data that older releases
    /// cannot read. Only the first call for a release does any I/O.
    ///
    /// # Errors
    /// The database must stay [compatible](crate::Options::compatible_with) with an older release, or the format marker
    /// cannot be written.
    #[doc(hidden)]
    pub fn require(&self, need: Need<'_>) -> Result<()> {
        self.core().require(need)
    }

    /// Returns the minimum release that the data is known to require.
    #[doc(hidden)]
    pub fn needed_release(&self) -> Option<Release> {
        self.core().gate.used().highest().map(|need| need.release)
    }

    /// Returns a live view of the format requirements, which reflects later calls to [`require`](Self::require).
    #[doc(hidden)]
    pub fn needs(&self) -> std::sync::Arc<crate::base::needs::Needs> {
        self.core().gate.used().clone()
    }

    /// Returns [`Options::compatible_with`](crate::Options::compatible_with).
    #[doc(hidden)]
    pub fn compatible_with(&self) -> Option<Release> {
        self.core().options.compatible_with
    }
}
