//! The parts of the Redis databases' key layout that other layers rely on.
//!
//! The in-memory store shards keys by zone and slot, and the cluster treats a few ranges of system keys specially.
//! `command::format` and `command::db::format` describe the whole layout.

use std::ops::Range;

/// First byte of a store key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Zone {
    /// Database metadata.
    System = 0,
    /// One record for each key.
    Record = 1,
    /// Elements of split collections and strings.
    Element = 2,
    /// Keys by expiry time.
    Expiry = 3,
    /// Hashes by earliest field expiry.
    Fields = 4,
    /// The name index, whose keys have no slot.
    Name = 5,
}

/// Number of slots.
pub const SLOTS: u16 = 16384;

/// The half-open range of receipt keys.
pub const RECEIPT_KEYS: (&[u8], &[u8]) = (b"\x00receipt", b"\x00receipu");

/// Precedes the name of a format feature that the data uses.
pub const FEATURE_PREFIX: &[u8] = b"\x00feature";
/// Precedes the name of a function library.
pub const FUNCTION_PREFIX: &[u8] = b"\x00function";

/// Divides the slots into `parts` equal ranges and returns the one at index `part`.
///
/// # Panics
/// Panics if `part` is out of range or there are more parts than slots.
pub fn slots_of(part: usize, parts: usize) -> Range<u16> {
    assert!(part < parts && parts <= usize::from(SLOTS), "part {part} of {parts}");
    let first = |part: usize| (part * usize::from(SLOTS) / parts) as u16;
    first(part)..first(part + 1)
}

/// Returns the half-open range of feature keys.
pub fn feature_keys() -> (Vec<u8>, Vec<u8>) {
    (FEATURE_PREFIX.to_vec(), b"\x00featurf".to_vec())
}

/// Returns the half-open store key range that holds the function libraries.
pub fn function_keys() -> (Vec<u8>, Vec<u8>) {
    (FUNCTION_PREFIX.to_vec(), b"\x00functioo".to_vec())
}
