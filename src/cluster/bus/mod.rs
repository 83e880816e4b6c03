//! The cluster bus: the frames that nodes send each other. The server has the sockets.

pub mod format;
pub mod gossip;
pub mod request;
