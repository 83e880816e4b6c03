//! Layer 0: primitives shared by all other layers, with no dependency on any of them.
//!
//! Byte codecs, checksums, key types, the crate's error and the common limits. No I/O, no clock, no locks.

pub mod checksum;
pub mod coding;
pub(crate) mod concat_map;
pub mod error;
pub(crate) mod export_guard;
pub mod exposition;
#[cfg(test)]
pub(crate) mod fixtures;
pub mod hash;
pub mod health;
pub mod key;
pub mod limits;
pub(crate) mod logging;
#[doc(hidden)]
pub mod memory_pool;
pub(crate) mod needs;
pub(crate) mod panics;
pub(crate) mod prefetch;
pub mod release;
pub(crate) mod sort;
pub(crate) mod sorted_map;
#[doc(hidden)]
pub mod template;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod test_scale;
pub(crate) mod zstandard;

pub use error::{Error, ErrorKind, Result};
pub(crate) use panics::{report_panic, while_dropping};
