//! Formats records and timestamps as text, hexadecimal or JSON.

use clap::ValueEnum;
use std::fmt::Write;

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

/// Encodes `bytes` as lowercase hexadecimal.
pub(crate) fn hex(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(2 * bytes.len());
    for byte in bytes {
        // Writing to a `String` cannot fail.
        let _ = write!(text, "{byte:02x}");
    }
    text
}

/// Formats a Unix timestamp in microseconds, for example as `2026-11-21T14:05:00.000000Z`.
pub(crate) fn time(us: u64) -> String {
    let days = us / 86_400_000_000;
    let time_of_day_us = us % 86_400_000_000;
    // Days since 0000-03-01, in eras of 400 years; H. Hinnant, "chrono-compatible low-level date algorithms".
    let days = days + 719_468;
    let era = days / 146_097;
    let day = days % 146_097;
    let year = (day - day / 1460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    let month = if month < 10 { month + 3 } else { month - 9 };
    let year = year + era * 400 + u64::from(month <= 2);
    let seconds = time_of_day_us / 1_000_000;
    let us = time_of_day_us % 1_000_000;
    let hours = seconds / 3600;
    let minutes = seconds / 60 % 60;
    let seconds = seconds % 60;
    format!("{year:04}-{month:02}-{day:02}T{hours:02}:{minutes:02}:{seconds:02}.{us:06}Z")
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

    #[test]
    fn formats_hex() {
        assert_eq!(hex(&[0, 0xab, 7]), "00ab07");
    }
}
