//! Encryption at rest. Each file has its own [`FileKey`], derived from the application's [`KeyRing`].
//!
//! This covers the files that contain keys, values or names: tables, blob files, the MANIFEST and backup logs. The
//! write-ahead log encrypts its own frames (`log::crypt`) with the same key ring.
//!
//! To add a file type, add a [`FileKind`] variant, call [`FileKey::create`] when creating the file and
//! [`FileKey::open`] before reading it, and store the [`KeyHeader`] in plaintext. Encrypt each chunk by passing it and
//! its offset to [`FileKey::seal`].
//!
//! ```text
//! key | check = HKDF-SHA256(ikm = master key, salt = 16 random bytes, info = kind of file | file number)
//! chunk         AES-256-GCM, nonce 00000000 | offset in the file (8 bytes), associated data: defined by the chunk's format
//! ```
//!
//! **Nonce uniqueness.** File numbers are never reused, so the kind and number identify a file within its directory.
//! Two directories can share numbers, for example after a checkpoint or restored backup is opened, but the random salt
//! keeps their keys distinct, as it does after a repair. Within a file the nonce is the offset, and each offset is
//! written once: files are append-only, a table or MANIFEST is abandoned after a failed write or sync, and links and
//! copies are byte-identical. A chunk therefore only stores its authentication tag, which replaces its checksum.
//!
//! **Protected:** keys, values, operands, range tombstones and keyspace names are confidential. Modifying a chunk,
//! moving it or substituting one from another file is detected. The MANIFEST records which key each table uses, so an
//! encrypted table cannot be swapped for a plaintext one.
//!
//! **Not protected:** footers and backup manifests expose sizes, counts, sequence numbers and timestamps. Compressed
//! sizes reveal how similar values are. An attacker with write access can roll back the whole directory, or replace it
//! with an unencrypted database, which an engine with keys also opens.
//!
//! **Key rotation:** existing files keep their key, and new files use the ring's current key, if any.
//! `force_compaction` rewrites every table that uses a different key, after which the old key is only needed for
//! backups and `lost/`.
//!
//! **Invariant:** with a current key no byte of a key or value reaches the disk in the clear, and no two files have the
//! same salt. The simulator checks both in every file on its disk. **Tripped by** `encryption_table_plain` and
//! `encryption_salt_reused`.
//!
//! Sources: RFC 5869; NIST SP 800-38D section 8.2.1; RocksDB `EncryptedEnv`, which has neither tags nor a key for each
//! file.

pub mod format;

pub use crate::log::KeyRing;
pub use format::{KEY_HEADER_BYTES, KeyHeader};

use crate::base::Result;
use crate::log::crypt::{KeyScope, Purpose, SegmentKey, current_key, find_key};
use aidb_env::Env;
use aidb_env::planted;
use std::path::Path;

/// Size of the authentication tag that follows each encrypted chunk.
pub const TAG_BYTES: usize = 16;

/// The type of an encrypted file. It is an input to key derivation, so existing variants must never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// A table.
    Table,
    /// A MANIFEST, either in a database directory or embedded in a backup manifest.
    Manifest,
    /// A backup log.
    BackupLog,
    /// A blob file.
    Values,
}

impl FileKind {
    fn purpose(self) -> Purpose {
        Purpose::Other(match self {
            FileKind::Table => "aidb lsm table",
            FileKind::Manifest => "aidb lsm manifest",
            FileKind::BackupLog => "aidb lsm backup log",
            FileKind::Values => "aidb lsm values",
        })
    }
}

/// A per-file encryption key, zeroized on drop. [`Debug`](std::fmt::Debug) shows the master key ID.
pub struct FileKey {
    key: SegmentKey,
    header: KeyHeader,
}

impl std::fmt::Debug for FileKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FileKey").field("key_id", &self.header.key_id).finish_non_exhaustive()
    }
}

fn scope(kind: FileKind, file_no: u64, key_id: u32, salt: [u8; 16]) -> KeyScope {
    KeyScope { purpose: kind.purpose(), key_id, log_id: [0; 16], segment_no: file_no, epoch: 0, salt }
}

fn new_salt(env: &Env) -> [u8; 16] {
    planted!("encryption_salt_reused" => return [0; 16]);
    crate::log::random_bytes(env)
}

impl FileKey {
    /// Derives a key for a new file from the ring's current key. Returns `None` if the file is not to be encrypted.
    pub fn create(env: &Env, keys: Option<&KeyRing>, kind: FileKind, file_no: u64) -> Option<FileKey> {
        let ring = keys?;
        let salt = new_salt(env);
        let key = current_key(ring, &scope(kind, file_no, ring.current(), salt))?;
        let header = KeyHeader { key_id: ring.current(), check: key.check(), salt };
        Some(FileKey { key, header })
    }

    /// Derives the key for an existing file from its `header`.
    ///
    /// # Errors
    /// [`Key`](crate::ErrorKind::Key), naming the file and key ID, if that key is missing from `keys` or does not
    /// match.
    pub fn open(
        keys: Option<&KeyRing>,
        kind: FileKind,
        file_no: u64,
        header: KeyHeader,
        path: &Path,
    ) -> Result<FileKey> {
        let scope = scope(kind, file_no, header.key_id, header.salt);
        let key = find_key(keys, &scope, &header.check, path)?;
        Ok(FileKey { key: key.expect("a key header names a key"), header })
    }

    /// Returns the header that the file stores in the clear.
    pub fn header(&self) -> &KeyHeader {
        &self.header
    }

    /// Encrypts the chunk at `offset` in place and returns its tag, which also authenticates `associated`.
    ///
    /// The caller must never seal anything else for this offset of the file.
    pub fn seal(&self, offset: u64, associated: &[u8], chunk: &mut [u8]) -> [u8; TAG_BYTES] {
        self.key.seal(offset, associated, chunk)
    }

    /// Decrypts `chunk` in place if `tag` matches `chunk` and `associated` at `offset`. Otherwise returns false, and
    /// the contents of `chunk` are unusable.
    #[must_use]
    pub fn unseal(&self, offset: u64, associated: &[u8], chunk: &mut [u8], tag: &[u8; TAG_BYTES]) -> bool {
        self.key.open(offset, associated, chunk, tag)
    }

    /// Decrypts `chunk` without checking its tag, for a planted bug.
    pub(in crate::lsm) fn unseal_unchecked(&self, offset: u64, chunk: &mut [u8]) {
        // In counter mode, encryption and decryption are the same.
        self.key.seal(offset, &[], chunk);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ErrorKind;

    fn ring(current: u32) -> KeyRing {
        KeyRing::new(current, [(1, [1; 32]), (2, [2; 32])]).unwrap()
    }

    #[test]
    fn chunks_decrypt_only_at_their_original_offset() {
        let path = Path::new("db/000007.sst");
        let key = FileKey::create(&Env::current(), Some(&ring(2)), FileKind::Table, 7).unwrap();
        let mut sealed = b"secret".to_vec();
        let tag = key.seal(4096, b"end", &mut sealed);
        assert_ne!(sealed, b"secret");
        let open = |kind, file_no, header, offset, associated: &[u8]| {
            let key = FileKey::open(Some(&ring(1)), kind, file_no, header, path).ok()?;
            let mut chunk = sealed.clone();
            key.unseal(offset, associated, &mut chunk, &tag).then_some(chunk)
        };
        let header = *key.header();
        assert_eq!(open(FileKind::Table, 7, header, 4096, b"end").unwrap(), b"secret");
        assert_eq!(open(FileKind::Table, 7, header, 4097, b"end"), None);
        assert_eq!(open(FileKind::Table, 7, header, 4096, b"END"), None);
        assert_eq!(open(FileKind::Table, 8, header, 4096, b"end"), None);
        assert_eq!(open(FileKind::Manifest, 7, header, 4096, b"end"), None);
        key.unseal_unchecked(4096, &mut sealed);
        assert_eq!(sealed, b"secret");
    }

    #[test]
    fn files_with_the_same_number_get_different_keys() {
        let seal = || {
            let key = FileKey::create(&Env::current(), Some(&ring(1)), FileKind::Table, 7).unwrap();
            let mut chunk = [0; 32];
            key.seal(0, &[], &mut chunk);
            chunk
        };
        assert_ne!(seal(), seal());
        assert!(FileKey::create(&Env::current(), None, FileKind::Table, 7).is_none());
        assert!(
            FileKey::create(&Env::current(), Some(&ring(0)), FileKind::Table, 7).is_none(),
            "key ID 0 must disable encryption"
        );
    }

    #[test]
    fn a_missing_or_wrong_key_is_reported_with_the_file() {
        let path = Path::new("db/MANIFEST-000007");
        let key = FileKey::create(&Env::current(), Some(&ring(2)), FileKind::Manifest, 7).unwrap();
        let wrong_key = KeyRing::new(2, [(2, [3; 32])]).unwrap();
        let missing_key = KeyRing::new(1, [(1, [1; 32])]).unwrap();
        for (keys, expected) in [
            (None, "no keys were given"),
            (Some(&missing_key), "not among the given keys"),
            (Some(&wrong_key), "is not the key"),
        ] {
            let error = FileKey::open(keys, FileKind::Manifest, 7, *key.header(), path).unwrap_err();
            let text = error.to_string();
            assert_eq!(error.kind(), &ErrorKind::Key);
            assert!(text.contains("db/MANIFEST-000007: encryption key 2") && text.contains(expected), "{text}");
        }
    }
}
