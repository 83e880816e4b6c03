//! Formats records and timestamps as text, hexadecimal or JSON.

use clap::ValueEnum;
use jiff::Timestamp;

/// How the bytes of a record are shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    /// The raw bytes of each record, then a newline.
    Text,
    /// ID, position, time, and the bytes in hexadecimal.
    Hex,
    /// One object per line: id, lsn, ts_us, tag, and text, or hex if it is not UTF-8.
    Json,
}

/// Formats a Unix timestamp in microseconds, for example as `2026-11-21T14:05:00.000000Z`.
pub(crate) fn time(us: u64) -> String {
    // Only a corrupt or crafted time lies beyond the year 9999.
    let time = i64::try_from(us).ok().and_then(|us| Timestamp::from_microsecond(us).ok());
    time.map_or_else(|| format!("{us} us"), |time| format!("{time:.6}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_timestamps() {
        assert_eq!(time(0), "1970-01-01T00:00:00.000000Z");
        assert_eq!(time(951_782_400_000_000 - 1), "2000-02-28T23:59:59.999999Z");
        assert_eq!(time(951_782_400_000_000), "2000-02-29T00:00:00.000000Z");
        assert_eq!(time(1_795_269_900_123_456), "2026-11-21T14:05:00.123456Z");
    }
}
