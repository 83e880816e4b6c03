//! Format of the `COLD` marker file. The main and cold directories each hold one that points to the other.
//!
//! It is a single line of text, so that an operator who finds the directory can tell what it belongs to:
//!
//! ```text
//! AIDB-COLD-1 cccccccc 0123456789abcdef 1 /srv/db
//! ```
//!
//! | Field | Meaning |
//! |---|---|
//! | `AIDB-COLD-1` | magic and format version |
//! | 8 hexadecimal digits | CRC-32 of the rest of the line, starting after the next space |
//! | 16 hexadecimal digits | random pair ID, identical in both files |
//! | a number | how many of the bottom levels were cold when the file was written |
//! | the rest | the other directory |
//!
//! Nothing follows the line. The file is replaced atomically and cannot be torn, so a failed check means corruption. A
//! new format version gets a new magic.

use crate::base::checksum::crc32;
use std::path::{Path, PathBuf};

const MAGIC: &str = "AIDB-COLD-1";

/// The contents of a `COLD` marker file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The random ID shared by both directories.
    pub pair: u64,
    /// Number of cold levels, counted from the last one up.
    pub levels: usize,
    /// The other directory's path. A non-UTF-8 path is stored lossily, and is then only informational.
    pub other: PathBuf,
}

impl Mark {
    /// Encodes the file contents.
    pub fn encode(&self) -> String {
        let Mark { pair, levels, other } = self;
        let rest = format!("{pair:016x} {levels} {}", Path::display(other));
        format!("{MAGIC} {:08x} {rest}\n", crc32(&[], &[rest.as_bytes()]))
    }

    /// Decodes the file contents. The error describes the corruption.
    pub fn decode(bytes: &[u8]) -> Result<Mark, &'static str> {
        let text = str::from_utf8(bytes).map_err(|_| "COLD is not text")?;
        let mut fields = text.strip_suffix('\n').ok_or("COLD is truncated")?.splitn(5, ' ');
        if fields.next() != Some(MAGIC) {
            return Err("COLD has an unknown format version");
        }
        let _crc = fields.next();
        let pair = fields.next().and_then(|digits| u64::from_str_radix(digits, 16).ok());
        let levels = fields.next().and_then(|digits| digits.parse().ok());
        let other = fields.next().map(PathBuf::from);
        let marker = pair.zip(levels).zip(other).map(|((pair, levels), other)| Mark { pair, levels, other });
        marker.filter(|marker| marker.encode() == text).ok_or("COLD checksum mismatch")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_round_trip_and_corruption_is_refused() {
        for other in ["/srv/db", "", "/a path/with\nall ", "/größer"] {
            let marker = Mark { pair: 0xabc, levels: 2, other: other.into() };
            let bytes = marker.encode().into_bytes();
            assert_eq!(Mark::decode(&bytes), Ok(marker));
            for at in 0..bytes.len() {
                let mut corrupted = bytes.clone();
                corrupted[at] ^= 1;
                assert!(Mark::decode(&corrupted).is_err(), "byte {at}");
                assert!(Mark::decode(&bytes[..at]).is_err(), "length {at}");
            }
        }
    }
}
