//! Backups of a whole cluster, from any node.

pub(crate) mod cut;
mod remote_keys;
mod source;
