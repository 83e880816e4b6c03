//! The public API for testing applications: crash tests, multi-node tests, tokio services and hand-written scenarios.

#[cfg(feature = "turmoil")]
pub mod fs;
#[cfg(feature = "hermetic")]
mod hermetic;
pub mod history;
#[cfg(feature = "axum")]
pub mod http;
#[cfg(feature = "turmoil")]
pub(crate) mod jobs;
#[cfg(feature = "record")]
pub(crate) mod record;
#[cfg(all(feature = "replicated-map", target_os = "linux"))]
pub(crate) mod replicated_map;
#[cfg(feature = "turmoil")]
pub(crate) mod services;
pub mod story;
#[cfg(all(any(feature = "hermetic", feature = "record"), target_os = "linux"))]
mod supervisor;
pub(crate) mod test;
