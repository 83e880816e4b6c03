//! Bytes of the file `COLD`. There are two such files: each directory of a pair names the other.
//!
//! One line of text, so that a user who finds the directory can read its purpose:
//!
//! ```text
//! AIDB-COLD-1 cccccccc 0123456789abcdef 1 /srv/db
//! ```
//!
//! | field | what |
//! |---|---|
//! | `AIDB-COLD-1` | magic and format version |
//! | 8 hexadecimal digits | CRC-32 of all behind the blank that follows them, up to the end of the line |
//! | 16 hexadecimal digits | the pair: the same in both files, and drawn at random |
//! | a number | how many levels, from the last one up, were cold when it was written |
//! | the rest | the other directory |
//!
//! The line ends the file. The file is replaced whole, so a torn one cannot occur, and a failed check is damage. Another format version has
//! another magic.

use crate::base::checksum::crc32;
use std::path::{Path, PathBuf};

const MAGIC: &str = "AIDB-COLD-1";

/// The contents of a file `COLD`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The random number of the pair.
    pub pair: u64,
    /// Number of cold levels, counted from the last one up.
    pub levels: usize,
    /// The other directory. If its path is not UTF-8, the stored text serves only human readers.
    pub other: PathBuf,
}

impl Mark {
    /// Returns the content of the file.
    pub fn encode(&self) -> String {
        let Mark { pair, levels, other } = self;
        let rest = format!("{pair:016x} {levels} {}", Path::display(other));
        format!("{MAGIC} {:08x} {rest}\n", crc32(&[], &[rest.as_bytes()]))
    }

    /// Decodes the content of the file. The error describes the damage.
    pub fn decode(bytes: &[u8]) -> Result<Mark, &'static str> {
        let text = str::from_utf8(bytes).map_err(|_| "COLD is not text")?;
        let mut fields = text.strip_suffix('\n').ok_or("COLD ends early")?.splitn(5, ' ');
        if fields.next() != Some(MAGIC) {
            return Err("COLD is of an unknown format version");
        }
        let _crc = fields.next();
        let pair = fields.next().and_then(|digits| u64::from_str_radix(digits, 16).ok());
        let levels = fields.next().and_then(|digits| digits.parse().ok());
        let other = fields.next().map(PathBuf::from);
        let mark = pair.zip(levels).zip(other).map(|((pair, levels), other)| Mark { pair, levels, other });
        mark.filter(|mark| mark.encode() == text).ok_or("COLD checksum")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_round_trip_and_damage_is_refused() {
        for other in ["/srv/db", "", "/a path/with\nall ", "/größer"] {
            let mark = Mark { pair: 0xabc, levels: 2, other: other.into() };
            let bytes = mark.encode().into_bytes();
            assert_eq!(Mark::decode(&bytes), Ok(mark));
            for at in 0..bytes.len() {
                let mut damaged = bytes.clone();
                damaged[at] ^= 1;
                assert!(Mark::decode(&damaged).is_err(), "byte {at}");
                assert!(Mark::decode(&bytes[..at]).is_err(), "length {at}");
            }
        }
    }
}
