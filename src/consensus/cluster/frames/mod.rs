//! The cluster bus: the frames that nodes exchange. Sockets are handled in a higher layer.

pub mod format;
pub mod gossip;
pub mod request;
