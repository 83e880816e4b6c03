//! Layer 0: primitives shared by all other layers, with no dependency on any of them.
//!
//! Byte codecs, checksums, key types, the crate's error and the common limits. No I/O, no clock, no locks.

pub mod checksum;
pub mod coding;
pub mod error;
#[cfg(feature = "command")]
pub(crate) mod export_guard;
pub mod exposition;
pub mod hash;
pub mod health;
pub mod key;
pub mod limits;
#[cfg(feature = "command")]
#[doc(hidden)]
pub mod memory_pool;
pub(crate) mod panics;
pub(crate) mod prefetch;
pub mod release;
#[doc(hidden)]
pub mod template;
#[cfg(test)]
#[allow(dead_code, unreachable_pub, reason = "the simulator compiles this file too, and exports all of it")]
pub(crate) mod test_scale;
pub(crate) mod zstandard;

pub use error::{Error, ErrorKind, Result};
pub(crate) use panics::{report_panic, while_dropping};
