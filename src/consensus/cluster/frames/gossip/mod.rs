//! Gossip that protocol version 6 adds to HELLO and STATUS: addresses, leaders and cluster time.

pub mod format;
