//! How nodes create a cluster, join it, move and leave.

pub(crate) mod addresses;
mod bootstrap;
pub(crate) mod changes;
pub(crate) mod join;
pub(crate) mod load;
pub(crate) mod reconciler;
