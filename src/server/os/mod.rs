//! Operating system integration: logging, supervision, signals and memory.

pub(crate) mod activation;
pub mod allocator;
pub(crate) mod daemon;
pub(crate) mod log_format;
pub(crate) mod signals;
mod syslog;
pub(crate) mod umask;
pub(crate) mod version;

pub(crate) use aidb_env::memory_limit as system_memory;
