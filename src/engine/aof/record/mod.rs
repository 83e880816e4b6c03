//! Records within a frame: several in a batch, each found by its number within the batch.
//!
//! Encoded by the store's appends and decoded by cursors and tools; the log core treats payloads as opaque.

pub mod format;
