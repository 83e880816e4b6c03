//! The server as a process of the system: its log, its supervisor, its signals and its memory.

pub(crate) mod activation;
pub mod allocator;
pub(crate) mod daemon;
mod syslog;
pub(crate) mod system_memory;
