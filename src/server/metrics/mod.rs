//! Counters, latencies and slow commands, as `INFO`, `LATENCY` and `SLOWLOG` show them.

pub(crate) mod figures;
pub(crate) mod latency;
pub(crate) mod slowlog;
pub mod stats;
