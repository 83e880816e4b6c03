//! Compact frames, which store a small commit of the engine's WAL behind a 16-byte header.
//!
//! **Invariant.** A compact frame keeps everything that rule R2 relies on: a header checksum that covers its position,
//! a separate payload checksum, and the exact durable LSN. It depends on no other frame for these or for its record ID.
//! The same damage to the same appends therefore gets the same verdict, torn tail or corruption, in either layout.
//!
//! **Tripped by** `wal_compact_tail_rebased`. **Checked by** `damage_gets_the_same_verdict_in_both_layouts`.

pub mod format;
#[cfg(test)]
mod tests;

/// The frame layout that a log prefers for new frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Layout {
    /// Only full headers, which every release reads.
    Full,
    /// Compact headers where they fit, unless the log is encrypted.
    Compact,
}
