//! What all reads from files share: the block `cache`, `early_reads` of several blocks at once, and the `value` that a
//! read returns.

pub mod cache;
pub(super) mod early_reads;
pub mod value;
