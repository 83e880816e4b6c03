//! Formats of `IDENTITY` in a database directory, and of `OWNERS` in a backup directory.
//!
//! Both are text. The first line has a magic with the format version, and the CRC-32 of all further lines. IDs are 16
//! hexadecimal digits, and 0 stands for none.
//!
//! ```text
//! AIDB-IDENTITY-1 cccccccc
//! <ID> <parent ID> <rollback ID>
//!
//! AIDB-OWNERS-1 cccccccc
//! <number of the first backup> <ID> <database directory>      one line for each change of owner, oldest first
//! ```
//!
//! The files are replaced atomically and cannot be torn, so a failed check means corruption. Releases before 0.6.0
//! ignore them.

use crate::base::checksum::crc32;

const IDENTITY_MAGIC: &str = "AIDB-IDENTITY-1";
const OWNERS_MAGIC: &str = "AIDB-OWNERS-1";

/// The contents of `IDENTITY`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// Tells this database from all others, including its copies.
    pub id: u64,
    /// The database that this one was copied from, and may replace.
    pub parent: u64,
    /// Changes whenever the data is set back, so that it may lack writes that were acknowledged.
    pub rollback: u64,
}

/// A line of `OWNERS`: the database that made the backups from `first_backup` up to that of the next line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    /// A backup number.
    pub first_backup: u64,
    /// The database's [ID](Identity::id).
    pub id: u64,
    /// Where the database was at its last backup. Has no line break.
    pub dir: String,
}

impl Identity {
    /// Encodes the file contents.
    pub fn encode(&self) -> String {
        let Identity { id, parent, rollback } = self;
        seal(IDENTITY_MAGIC, &format!("{id:016x} {parent:016x} {rollback:016x}\n"))
    }

    /// Returns `None` if the file is corrupt.
    pub fn decode(bytes: &[u8]) -> Option<Identity> {
        let mut ids = unseal(IDENTITY_MAGIC, bytes)?.split_whitespace().map(parse_id);
        Some(Identity { id: ids.next()??, parent: ids.next()??, rollback: ids.next()?? })
    }
}

/// Encodes the contents of `OWNERS`.
pub fn encode_owners(owners: &[Owner]) -> String {
    let line = |Owner { first_backup, id, dir }: &Owner| format!("{first_backup} {id:016x} {dir}\n");
    seal(OWNERS_MAGIC, &String::from_iter(owners.iter().map(line)))
}

/// Returns `None` if `OWNERS` is corrupt.
pub fn decode_owners(bytes: &[u8]) -> Option<Vec<Owner>> {
    let owner = |line: &str| {
        let (first_backup, rest) = line.split_once(' ')?;
        let (id, dir) = rest.split_once(' ')?;
        Some(Owner { first_backup: first_backup.parse().ok()?, id: parse_id(id)?, dir: dir.to_owned() })
    };
    unseal(OWNERS_MAGIC, bytes)?.split_terminator('\n').map(owner).collect()
}

fn parse_id(digits: &str) -> Option<u64> {
    u64::from_str_radix(digits, 16).ok()
}

fn seal(magic: &str, lines: &str) -> String {
    format!("{magic} {:08x}\n{lines}", crc32(&[], &[lines.as_bytes()]))
}

fn unseal<'a>(magic: &str, bytes: &'a [u8]) -> Option<&'a str> {
    let text = str::from_utf8(bytes).ok()?;
    let (_, lines) = text.split_once('\n')?;
    (seal(magic, lines) == text).then_some(lines)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::fixtures::read_golden;

    fn check_corruption(bytes: &[u8], is_accepted: fn(&[u8]) -> bool) {
        for at in 0..bytes.len() {
            let mut corrupted = bytes.to_vec();
            corrupted[at] ^= 1;
            assert!(!is_accepted(&corrupted) && !is_accepted(&bytes[..at]), "byte {at}");
        }
    }

    #[test]
    fn identity_matches_its_golden_file() {
        let identity = Identity { id: 0xa1, parent: 0, rollback: u64::MAX };
        let golden = read_golden("IDENTITY");
        assert_eq!(identity.encode().as_bytes(), golden);
        assert_eq!(Identity::decode(&golden), Some(identity));
        check_corruption(&golden, |bytes| Identity::decode(bytes).is_some());
    }

    #[test]
    fn owners_match_their_golden_file() {
        let owner = |first_backup, id, dir: &str| Owner { first_backup, id, dir: dir.into() };
        let owners = vec![owner(1, 0xa1, "/srv/db"), owner(12, 0xb2, "/srv/restored db")];
        let golden = read_golden("OWNERS");
        assert_eq!(encode_owners(&owners).as_bytes(), golden);
        assert_eq!(decode_owners(&golden), Some(owners));
        check_corruption(&golden, |bytes| decode_owners(bytes).is_some());
    }
}
