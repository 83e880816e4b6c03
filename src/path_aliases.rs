//! Paths of the first release whose items have moved to a higher layer. The lower layer exports them, and uses none.

#[cfg(feature = "command")]
pub use crate::replication::psync;

#[cfg(all(feature = "cluster", target_os = "linux"))]
pub(crate) use crate::cluster::bus::format as frames;
#[cfg(all(feature = "cluster", target_os = "linux"))]
pub use crate::cluster::bus::request;

#[cfg(all(feature = "server", target_os = "linux"))]
impl crate::server::NodeList {
    /// Reads the list from `config`; none if it has no list. Names may be looked up, which blocks.
    ///
    /// # Errors
    /// The list is invalid, or lacks this server; the text gives the reason.
    pub fn of(config: &crate::server::config::Config) -> Result<Option<Self>, String> {
        Ok(crate::membership::NodeSettings::find_own(config)?)
    }
}
