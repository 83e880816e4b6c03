//! The public modules. Each lists what applications may use of the inner crates.

pub mod aof;
pub mod async_db;
pub mod backup;
pub mod env;
pub mod lsm;
#[cfg(all(feature = "replicated-map", target_os = "linux"))]
pub mod replicated;
pub mod typed;
