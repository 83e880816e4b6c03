//! Format of the password history. Numbers are little-endian.
//!
//! | size | field |
//! |---|---|
//! | 32 | digest of `requirepass` |
//! | 32 each | digests of the retired passwords |
//! | 32 each | fingerprints of the `initial`, then the `later`, then the `overridden` passwords |
//! | 4 each | the lengths of those three lists |
//! | 9 or 0 | the [`Owner`], which backups and settings files leave out |
//! | 8 | the start of the SHA-256 of all earlier bytes |
//!
//! A digest is the SHA-256 of a password's hash, because the hash itself is enough to join a cluster. A fingerprint is
//! the SHA-256 of a digest. No password is treated as an empty one.
//!
//! Releases up to 0.4.0 write only the first two fields, so their files are a multiple of 32 bytes long. They can read
//! this format, because they ignore an incomplete last entry and take the fingerprints for digests that match no
//! password.

use std::collections::BTreeSet;
use std::fmt;

use sha2::{Digest as _, Sha256};

use aidb_engine::base::coding::{Decoder, put_u32};

type Hash = [u8; 32];

const CHECKSUM_BYTES: usize = 8;
const LENGTHS_BYTES: usize = 3 * 4;
const _: () = assert!(LENGTHS_BYTES + size_of::<Owner>() + CHECKSUM_BYTES < size_of::<Hash>());

fn hash(bytes: &[u8]) -> Hash {
    Sha256::digest(bytes).into()
}

/// Identifies a password without revealing its hash.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Digest(Hash);

/// Identifies a password in a way that earlier releases do not recognize.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint(Hash);

impl Digest {
    pub fn of(password: &Hash) -> Digest {
        Digest(hash(password))
    }

    pub fn fingerprint(self) -> Fingerprint {
        Fingerprint(hash(&self.0))
    }
}

/// Identifies the server that wrote a record by three properties. Each is stored as the start of its SHA-256.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Owner([[u8; 3]; 3]);

impl Owner {
    pub fn of(properties: [&[u8]; 3]) -> Owner {
        Owner(properties.map(|property| {
            let [first, second, third, ..] = hash(property);
            [first, second, third]
        }))
    }

    /// Returns the number of properties that differ.
    pub fn distance(self, other: Owner) -> usize {
        self.0.iter().zip(&other.0).filter(|(own, other)| own != other).count()
    }
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0.as_flattened()))
    }
}

/// What one run of a server knew about the `default` user's passwords.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct PasswordRecord {
    /// `requirepass` at startup.
    pub configured: Digest,
    /// The passwords that a change of `requirepass` has replaced.
    pub retired: BTreeSet<Digest>,
    /// `requirepass` and the passwords in the ACL rules at startup. Empty if the rules were not recorded.
    pub initial: Vec<Fingerprint>,
    /// The passwords that were set while the server ran, oldest first.
    pub later: Vec<Fingerprint>,
    /// The passwords in settings that another source overrode.
    pub overridden: Vec<Fingerprint>,
    /// `None` if the record comes from a backup, a settings file or a release up to 0.4.0.
    pub owner: Option<Owner>,
}

impl PasswordRecord {
    /// Returns when a password appeared: 0 at startup, and higher numbers later. `None` means never.
    pub fn rank(&self, password: Digest) -> Option<usize> {
        let fingerprint = password.fingerprint();
        let later = self.later.iter().position(|later| *later == fingerprint).map(|index| index + 1);
        later.or(self.initial.contains(&fingerprint).then_some(0))
    }

    /// Returns whether this record shows that `password` was introduced after it was written.
    pub fn predates(&self, password: Digest) -> bool {
        !self.initial.is_empty() && self.rank(password).is_none()
    }

    pub fn encode(&self) -> Vec<u8> {
        let lists = [&self.initial, &self.later, &self.overridden];
        let mut bytes = self.configured.0.to_vec();
        bytes.extend(self.retired.iter().flat_map(|digest| digest.0));
        bytes.extend(lists.into_iter().flatten().flat_map(|fingerprint| fingerprint.0));
        for list in lists {
            put_u32(&mut bytes, list.len() as u32);
        }
        bytes.extend(self.owner.iter().flat_map(|owner| owner.0.as_flattened()));

        let checksum = hash(&bytes);
        bytes.extend(&checksum[..CHECKSUM_BYTES]);
        bytes
    }

    /// Returns `None` if the bytes are corrupt.
    pub fn decode(bytes: &[u8]) -> Option<PasswordRecord> {
        let (mut entries, trailer) = bytes.as_chunks::<32>();
        let mut lists: [Vec<Fingerprint>; 3] = Default::default();
        let mut owner = None;
        if !trailer.is_empty() {
            let (checked, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
            if !hash(checked).starts_with(checksum) {
                return None;
            }

            let owner_bytes = trailer.get(LENGTHS_BYTES..trailer.len().checked_sub(CHECKSUM_BYTES)?)?;
            owner = match owner_bytes.as_chunks() {
                ([], []) => None,
                (properties, []) => Some(Owner(properties.try_into().ok()?)),
                _ => return None,
            };

            let mut decoder = Decoder::new(trailer);
            let lengths = [decoder.u32()?, decoder.u32()?, decoder.u32()?];
            for (list, length) in lists.iter_mut().zip(lengths).rev() {
                let (earlier, own) = entries.split_at(entries.len().checked_sub(length as usize)?);
                list.extend(own.iter().copied().map(Fingerprint));
                entries = earlier;
            }
        }

        let (configured, retired) = entries.split_first()?;
        let retired = retired.iter().copied().map(Digest).collect();
        let [initial, later, overridden] = lists;
        Some(PasswordRecord { configured: Digest(*configured), retired, initial, later, overridden, owner })
    }
}
