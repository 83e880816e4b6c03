//! Accepts connections at TCP ports and Unix sockets, and starts their sessions.

mod certified_user;
pub(crate) mod endpoints;
pub(crate) mod listener;
#[cfg_attr(not(target_os = "linux"), path = "node/unsupported.rs")]
pub(crate) mod node;
pub(crate) mod probes;
mod tls;
pub(crate) mod unix_socket;
