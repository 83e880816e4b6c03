//! Encryption for small metadata files, using the same master keys as the data.

pub mod format;
