//! Building blocks for every other layer: seeded randomness, the event trace and test scaling.

pub mod chooser;
pub mod test_scale;
pub(crate) mod trace;
