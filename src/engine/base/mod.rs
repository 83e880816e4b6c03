//! Layer 1: primitives shared by all higher layers.
//!
//! Byte codecs, checksums, key types, the crate's error and the common limits.

pub mod checksum;
pub mod coding;
pub mod concat_map;
pub mod error;
pub mod export_guard;
pub mod exposition;
pub mod file_check;
#[cfg(test)]
pub(crate) mod fixtures;
pub mod hash;
pub mod health;
pub mod key;
pub mod limits;
pub mod logging;
pub mod memory_pool;
pub mod needs;
pub mod panics;
pub mod prefetch;
pub mod release;
pub mod sort;
pub mod sorted_map;
pub mod template;
#[cfg(any(test, feature = "testing"))]
pub mod test_scale;
pub mod zstandard;

pub use error::{Error, ErrorKind, Result};
pub(crate) use panics::{report_panic, while_dropping};
