//! Encryption checker, which scans every file on the simulated disk.
//!
//! **Invariant.** If every write was encrypted, no store, log, copy or backup file contains a plaintext value. No two
//! files in a database share a salt, which together with the file number gives each file a unique key.
//!
//! A value can be recognised (`value.rs`): it starts with twelve bytes and a hash of them. Other bytes match by chance
//! with a probability of one in 2^64.
//!
//! Not checked: values whose first twenty bytes were changed by compression.
//!
//! **Tripped by** `encryption_table_plain`, `encryption_salt_reused`.

use crate::check::value::begins_value;
use aidb_engine::lsm::crypt::KeyHeader;
use aidb_engine::lsm::manifest::format::key_header;
use aidb_engine::lsm::table::format::{FOOTER_BYTES, Footer};
use aidb_sim::FileContent;
use std::collections::BTreeMap;

/// Returns whether logging these values would reveal one of the profiles' keys, each of which repeats a single byte.
pub(crate) fn prints_key(values: &[&dyn std::fmt::Debug]) -> bool {
    let text = format!("{values:?}");
    let notations = |byte: u8| [format!("{byte}, "), format!("{byte:02x}"), format!("\\x{byte:02x}")];
    (1..=3).flat_map(notations).any(|notation| text.contains(&notation.repeat(31)))
}

/// Checks that the database files in `dir` have distinct salts and, if `always_encrypted` is set, that none of the
/// `files` contains plaintext.
///
/// # Errors
/// Describes the violation and the offending file.
pub fn check(files: &[FileContent], dir: &str, always_encrypted: bool) -> Result<(), String> {
    if always_encrypted {
        for file in files {
            if let Some(at) = (0..file.bytes.len()).find(|at| begins_value(&file.bytes[*at..])) {
                return Err(format!("{} contains a plaintext value at offset {at}", file.path));
            }
        }
    }

    let mut salts: BTreeMap<[u8; 16], &str> = BTreeMap::new();
    for file in files {
        let Some(name) = file.path.strip_prefix(dir).and_then(|rest| rest.strip_prefix('/')) else { continue };
        let Some(header) = header_of(name, &file.bytes) else { continue };
        if let Some(other) = salts.insert(header.salt, name) {
            return Err(format!("{name} and {other} use the same salt"));
        }
    }
    Ok(())
}

/// Returns the key header of a table or MANIFEST, if it has one.
fn header_of(name: &str, bytes: &[u8]) -> Option<KeyHeader> {
    if let Some(number) = name.strip_prefix("MANIFEST-") {
        return key_header(bytes, number.parse().ok()?).ok()?;
    }
    let number = name.strip_suffix(".sst")?.parse().ok()?;
    let offset = bytes.len().checked_sub(FOOTER_BYTES)?;
    let footer = Footer::decode(&bytes[offset..], number, bytes.len() as u64).ok()?;
    let header = footer.key_header(offset as u64)?;
    KeyHeader::decode(&bytes[header.offset as usize..offset], number).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::value::{Stamp, encode};
    use aidb::KeyRing;
    use aidb_engine::lsm::crypt::{FileKey, FileKind};
    use aidb_engine::lsm::manifest::format::put_file_header;
    use aidb_env::Env;

    fn file(path: &str, bytes: Vec<u8>) -> FileContent {
        FileContent { path: path.into(), durable: bytes.clone(), bytes }
    }

    #[test]
    fn plaintext_and_reused_salts_are_detected() {
        let plaintext = [&[9; 77][..], &encode(3, Stamp::put(8, 40))].concat();
        check(&[file("/db/wal/x", plaintext.clone())], "/db", false).unwrap();
        assert!(check(&[file("/backups/x", plaintext)], "/db", true).unwrap_err().contains("offset 77"));
        let manifest = |number: u64| {
            let ring = KeyRing::new(1, [(1, [1; 32])]).unwrap();
            let key = FileKey::create(&Env::current(), Some(&ring), FileKind::Manifest, number);
            let mut bytes = Vec::new();
            put_file_header(&mut bytes, number, key.as_ref());
            bytes
        };

        let path = "/db/MANIFEST-000004";
        let original = manifest(4);
        check(&[file(path, original.clone()), file("/db/MANIFEST-000005", manifest(5))], "/db", true).unwrap();
        check(&[file(path, original.clone()), file("/copy/MANIFEST-000004", original.clone())], "/db", true).unwrap();
        assert!(
            check(&[file(path, original.clone()), file(path, original)], "/db", true)
                .unwrap_err()
                .contains("the same salt")
        );
    }
}
