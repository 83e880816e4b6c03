//! The public API for testing applications: crash tests, multi-node tests, tokio services and hand-written scenarios.

#[cfg(feature = "axum")]
pub mod http;
#[cfg(all(feature = "replicated", target_os = "linux"))]
pub(crate) mod replicated_map;
pub mod scenario;
#[cfg(feature = "turmoil")]
pub(crate) mod services;
pub(crate) mod test;
