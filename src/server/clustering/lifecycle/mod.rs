//! The settings and commands by which servers create a cluster, join it and leave it. [`membership`](aidb_consensus::membership)
//! does the rest.

mod bootstrap;
pub(crate) mod load;
mod recover;
mod requests;
pub(crate) mod settings;
