//! The connections between nodes, and how nodes recognise each other.

pub(crate) mod clock;
pub(crate) mod frame;
mod handshake;
mod incarnations;
pub(crate) mod link;
pub(crate) mod passwords;
pub(crate) mod peer_ids;
pub(crate) mod request;
pub(crate) mod tls;
pub(crate) mod transport;
