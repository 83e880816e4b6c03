//! Facts that nodes of version 6 add to their HELLO and STATUS: addresses, leaders and the time of the cluster.

pub mod format;
