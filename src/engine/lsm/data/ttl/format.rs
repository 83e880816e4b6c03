//! Encoding of a value with a TTL, as used in the WAL, memtables and tables. Integers are little-endian.
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 8 | expiry time in microseconds since 1970-01-01 UTC, below 2^63 |
//! | 8 | ... | the value |
//!
//! A timestamped merge operand uses the same encoding, with its commit time in place of the expiry time. The tombstone
//! for an expired value consists of only the expiry time.
//!
//! In an uncommitted batch, bit 63 is set and the other bits hold the TTL in microseconds. The commit converts this to
//! an expiry time, so the bit is never set in the WAL. The enclosing record or block provides the checksum, and a value
//! shorter than 8 bytes is corrupt. Changing the format requires a new entry kind.
//!
//! Example: `v`, which expires 2 microseconds after 1970 began, is `02 00 00 00 00 00 00 00  76`.

use crate::base::coding::get_u64;
use std::time::Duration;

/// Size of the timestamp prefix.
pub const EXPIRY_BYTES: usize = 8;
const _: () = assert!(EXPIRY_BYTES == size_of::<u64>());

/// Set when the prefix holds a relative TTL instead of an absolute expiry time.
const RELATIVE_FLAG: u64 = 1 << 63;

/// Returns the stored form of `value`, which will expire `ttl` after its commit.
pub fn encode(ttl: Duration, value: &[u8]) -> Vec<u8> {
    let micros = u64::try_from(ttl.as_micros()).map_or(RELATIVE_FLAG - 1, |micros| micros.min(RELATIVE_FLAG - 1));
    let mut bytes = Vec::with_capacity(EXPIRY_BYTES + value.len());
    bytes.extend_from_slice(&(micros | RELATIVE_FLAG).to_le_bytes());
    bytes.extend_from_slice(value);
    bytes
}

/// Replaces a time to live at the start of `bytes` with the expiry time, counted from `now`.
///
/// # Panics
/// If there are fewer than 8 bytes.
pub fn set_expiry(bytes: &mut [u8], now: u64) {
    let expiry = get_u64(bytes, 0).expect("the value starts with its expiry time");
    if expiry & RELATIVE_FLAG != 0 {
        let expiry = now.saturating_add(expiry & !RELATIVE_FLAG).min(RELATIVE_FLAG - 1);
        bytes[..EXPIRY_BYTES].copy_from_slice(&expiry.to_le_bytes());
    }
}

/// Returns `value` prefixed with `time`.
pub fn with_time(time: u64, value: &[u8]) -> Vec<u8> {
    [&time.min(RELATIVE_FLAG - 1).to_le_bytes()[..], value].concat()
}

/// Splits `bytes` into the expiry time and the value, or returns `None` if there are fewer than 8 bytes. The time is at
/// least 2^63 for an uncommitted value.
pub fn decode(bytes: &[u8]) -> Option<(u64, &[u8])> {
    Some((get_u64(bytes, 0)?, &bytes[EXPIRY_BYTES..]))
}

/// Returns the time from `now` until a [decoded](decode) `expiry`. An uncommitted value has its whole time to live
/// left.
pub(in crate::lsm) fn time_left(expiry: u64, now: u64) -> Duration {
    Duration::from_micros(if expiry & RELATIVE_FLAG == 0 {
        expiry.saturating_sub(now)
    } else {
        expiry & !RELATIVE_FLAG
    })
}

/// Returns true if `bytes` holds an absolute expiry time, as required in the WAL.
pub fn is_committed(bytes: &[u8]) -> bool {
    get_u64(bytes, 0).is_some_and(|expiry| expiry & RELATIVE_FLAG == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worked_example() {
        let mut bytes = encode(Duration::from_nanos(1999), b"v");
        assert!(!is_committed(&bytes) && decode(&bytes).is_some_and(|(expiry, _)| expiry > RELATIVE_FLAG));
        set_expiry(&mut bytes, 1);
        assert_eq!(bytes, b"\x02\0\0\0\0\0\0\0v");
        set_expiry(&mut bytes, 77);
        assert_eq!(decode(&bytes), Some((2, &b"v"[..])));
        assert!(is_committed(&bytes) && !is_committed(&bytes[..7]));
    }

    #[test]
    fn the_longest_ttl_saturates() {
        let mut bytes = encode(Duration::MAX, b"");
        set_expiry(&mut bytes, u64::MAX);
        assert_eq!(decode(&bytes), Some((RELATIVE_FLAG - 1, &b""[..])));
    }
}
