//! Paths of the first release whose items have moved to a higher layer. The lower layer exports them, and uses none.

#[cfg(feature = "command")]
pub use crate::replication::psync;

#[cfg(all(feature = "cluster", target_os = "linux"))]
pub(crate) use crate::cluster::bus::format as frames;
#[cfg(all(feature = "cluster", target_os = "linux"))]
pub use crate::cluster::bus::request;
