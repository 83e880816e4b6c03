//! Aliases that keep the first release's paths working for items that moved to a higher layer. The lower layers
//! re-export them but never use them.

pub(crate) use crate::cluster::bus::format as frames;
pub use crate::cluster::bus::request;
