//! Data model definitions: keys, records, slots, numbers, patterns, limits and errors. Nothing here accesses the store.

pub(super) mod arguments;
pub(super) mod data_errors;
pub mod eviction;
pub(super) mod expiry;
pub mod failure;
pub mod format;
pub mod glob;
pub mod limits;
pub mod long_double;
pub mod module_settings;
pub mod number;
pub(super) mod propagation;
pub mod refusals;
pub mod request_memory;
pub mod slot;
