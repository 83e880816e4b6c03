//! Aliases that keep the first release's paths working for items that moved to a higher layer. The lower layers
//! re-export them but never use them.

#[cfg(feature = "command")]
pub use crate::replication::psync;

#[cfg(all(feature = "cluster", target_os = "linux"))]
pub(crate) use crate::cluster::bus::format as frames;
#[cfg(all(feature = "cluster", target_os = "linux"))]
pub use crate::cluster::bus::request;

#[cfg(all(feature = "server", target_os = "linux"))]
impl crate::server::NodeList {
    /// Reads the node list from `config`, if it has one. May block to resolve host names.
    ///
    /// # Errors
    /// Fails if the list is invalid or does not include this server.
    pub fn of(config: &crate::server::config::Config) -> Result<Option<Self>, String> {
        Ok(crate::membership::NodeSettings::find_own(config)?)
    }
}
