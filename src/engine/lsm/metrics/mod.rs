//! Event `counters` and latency histograms (`timings`), which any thread updates without a lock.

pub(super) mod counters;
pub(super) mod striped;
pub(super) mod timings;
