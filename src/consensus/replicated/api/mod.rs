//! The async API and the public types for reading, writing and monitoring the map.

pub(super) mod async_map;
pub(super) mod command_data;
pub(super) mod revision;
pub(super) mod scan;
pub(super) mod statistics;
pub(super) mod status;
pub(super) mod txn;
pub(super) mod view;
