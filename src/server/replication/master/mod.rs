//! The side of a master: its replicas, and the sessions that send them data.

pub(crate) mod replicas;
pub(crate) mod sender;
pub(crate) mod shutdown;
