//! Per-key deadlines and revisions, and the write batches that maintain them.

pub(super) mod continuity;
pub(super) mod expiry;
pub(super) mod staging;
pub(super) mod versions;
