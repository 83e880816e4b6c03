//! Accepts connections at TCP ports and Unix sockets, and starts their sessions.

mod certified_user;
pub(crate) mod endpoints;
pub(crate) mod forward;
pub(crate) mod listener;
pub(crate) mod replayed;
mod tls;
pub(crate) mod unix_socket;
