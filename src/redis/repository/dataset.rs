//! [`DatasetRecord`]: what a server's data directory remembers about its data, whatever the settings say.
//!
//! The server compares its settings with the record at startup. `aidb restore` and `aidb import` write a new one. It is
//! a text file with one field per line, and hexadecimal numbers:
//!
//! ```text
//! id 5f0c3a9b1d2e4f60        the dataset's random ID
//! origin restored            `restored` if a restore or an import has created the data, else `new`
//! storage aof                where the latest writes are: `unknown`, `aidb`, `cluster`, `aof`, `rdb`, `both` or `neither`
//! access protected           `protected` if the default user has a password or restrictions, else `open`
//! role replica 0             `master`, `restored`, `consent HOST PORT`, `syncing ID OFFSET` or `replica CLUSTER`
//! port 18eb                  only for the memory engine: the port of the server that uses the files
//! rdb dump.rdb               the name of its RDB file, with escapes
//! aof appendonlydir/a.aof    the name of its append-only file, with escapes
//! dump 5d00c0ffee            the fingerprint of its RDB file, or 0 if there is none
//! saving yes                 only while the server replaces that file
//! log 3 1f40                 the first increment and the size of its append-only file at the last clean stop
//! crc 1c291ca3               the CRC-32 of the lines above
//! ```
//!
//! Readers ignore fields that they do not know. The file is replaced atomically, so it is never torn.

use crate::persistence::append_only::load::LogEnd;
use crate::psync::ReplicationId;
use aidb_engine::base::{Error, Result};
use aidb_env::{Env, read_file, write_file_atomic};
use std::fmt;
use std::io::ErrorKind;
use std::path::Path;

/// The record's name in a data directory.
pub const DATASET_FILE: &str = "dataset";
/// The file in which releases up to 0.5.0 keep the ID of a dataset. Their disk engine creates it at every start.
pub const OLD_ID_FILE: &str = "dataset-id";
/// The file in which those releases keep the ID of the last restore.
pub const OLD_RESTORE_FILE: &str = "restore-id";

/// The files that hold a dataset's latest writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Storage {
    /// Nothing was recorded, because Redis or an earlier release wrote the files.
    Unknown,
    /// The disk engine's files.
    Engine,
    /// The files of a cluster node.
    Cluster,
    /// The append-only file.
    Aof,
    /// The RDB file.
    Rdb,
    /// The append-only file, if there is one, has the same data as the RDB file.
    Both,
    /// The server has turned off its append-only file, and has completed no RDB file since.
    Neither,
}

/// A standalone server's part in replication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// The data may have writes that no other server has.
    Master,
    /// The data is a copy of a backup or an import, and no server has changed it.
    Restored,
    /// An operator has allowed the master at this address to replace the data.
    Consent(String, u16),
    /// A snapshot at this position was accepted as a replacement for the data, but may not have been loaded.
    Syncing(ReplicationId, u64),
    /// The data comes from a master: the cluster with this ID, or 0 for any other.
    Replica(u64),
}

/// A memory-engine server, several of which may share a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemoryServer {
    /// Its client port, or 0 if that is not fixed.
    pub port: u16,
    /// The name of its RDB file, on one line.
    pub rdb: String,
    /// The path of its append-only file within the directory, on one line.
    pub aof: String,
}

/// The contents of a [`DATASET_FILE`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DatasetRecord {
    /// Identifies the dataset. A restore or an import generates a new one.
    pub id: u64,
    /// Whether a restore or an import has created the data.
    pub is_restored: bool,
    /// Where the latest writes are.
    pub storage: Storage,
    /// Whether the `default` user has a password or restrictions.
    pub is_protected: bool,
    /// Where the data comes from.
    pub role: Role,
    /// The server that last used the files, if they are the memory engine's.
    pub server: Option<MemoryServer>,
    /// The fingerprint of that server's RDB file, or 0 if it has none. It reveals a deletion or a replacement.
    pub dump: Option<u64>,
    /// Whether the server itself may have replaced the RDB file since it took the fingerprint.
    pub is_saving: bool,
    /// How far that server's append-only file reached at its last clean stop. Later writes and rewrites keep it valid.
    pub log_end: Option<LogEnd>,
}

impl DatasetRecord {
    /// Describes a dataset about which nothing is known.
    pub fn new(id: u64) -> DatasetRecord {
        DatasetRecord {
            id: id.max(1),
            is_restored: false,
            storage: Storage::Unknown,
            is_protected: false,
            role: Role::Master,
            server: None,
            dump: None,
            is_saving: false,
            log_end: None,
        }
    }

    /// Describes data that a restore or an import has just written to `storage`.
    pub fn restored(id: u64, storage: Storage, is_protected: bool) -> DatasetRecord {
        DatasetRecord { is_restored: true, storage, is_protected, role: Role::Restored, ..DatasetRecord::new(id) }
    }

    /// Reads the record at `path`, if there is one.
    ///
    /// # Errors
    /// Fails if the file is unreadable or corrupt.
    pub fn read(env: &Env, path: &Path) -> Result<Option<DatasetRecord>> {
        let bytes = match read_file(env.disk(), path) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(None),
            read => read.map_err(|error| Error::io("read", path, error))?,
        };
        let corrupt = || Error::persistence(path, 0, "the file is corrupt; check the server's settings, and delete it");
        DatasetRecord::decode(&bytes).map(Some).ok_or_else(corrupt)
    }

    /// Durably replaces the record at `path`.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn write(&self, env: &Env, path: &Path) -> Result<()> {
        write_file_atomic(env.disk(), path, &self.encode()).map_err(|error| Error::io("write", path, error))
    }

    /// Returns the contents of the file.
    pub fn encode(&self) -> Vec<u8> {
        let DatasetRecord { id, storage, role, .. } = self;
        let origin = if self.is_restored { "restored" } else { "new" };
        let access = if self.is_protected { "protected" } else { "open" };
        let mut fields = format!("id {id:016x}\norigin {origin}\nstorage {storage}\naccess {access}\nrole {role}\n");
        if let Some(MemoryServer { port, rdb, aof }) = &self.server {
            fields += &format!("port {port:x}\nrdb {rdb}\naof {aof}\n");
        }
        if let Some(fingerprint) = self.dump {
            fields += &format!("dump {fingerprint:x}\n");
        }
        if self.is_saving {
            fields += "saving yes\n";
        }
        if let Some(LogEnd { first_increment, bytes }) = self.log_end {
            fields += &format!("log {first_increment:x} {bytes:x}\n");
        }
        format!("{fields}crc {:08x}\n", crc32fast::hash(fields.as_bytes())).into_bytes()
    }

    fn decode(bytes: &[u8]) -> Option<DatasetRecord> {
        let (fields, crc) = str::from_utf8(bytes).ok()?.rsplit_once("crc ")?;
        if crc != format!("{:08x}\n", crc32fast::hash(fields.as_bytes())) {
            return None;
        }

        let field = |name: &str| fields.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        let server = || {
            let port = hex(field("port")?)?.try_into().ok()?;
            Some(MemoryServer { port, rdb: field("rdb")?.to_owned(), aof: field("aof")?.to_owned() })
        };
        let log_end = || {
            let (first_increment, bytes) = field("log")?.split_once(' ')?;
            Some(LogEnd { first_increment: hex(first_increment)?, bytes: hex(bytes)? })
        };
        Some(DatasetRecord {
            id: hex(field("id")?)?,
            is_restored: field("origin")? == "restored",
            storage: Storage::parse(field("storage")?)?,
            is_protected: field("access")? != "open",
            role: Role::parse(field("role")?)?,
            server: server(),
            dump: field("dump").and_then(hex),
            is_saving: field("saving").is_some(),
            log_end: log_end(),
        })
    }
}

fn hex(digits: &str) -> Option<u64> {
    u64::from_str_radix(digits, 16).ok()
}

impl Storage {
    /// Returns whether the memory engine has written the data last.
    pub fn is_memory(self) -> bool {
        matches!(self, Storage::Aof | Storage::Rdb | Storage::Both | Storage::Neither)
    }

    fn parse(text: &str) -> Option<Storage> {
        match text {
            "unknown" => Some(Storage::Unknown),
            "aidb" => Some(Storage::Engine),
            "cluster" => Some(Storage::Cluster),
            "aof" => Some(Storage::Aof),
            "rdb" => Some(Storage::Rdb),
            "both" => Some(Storage::Both),
            "neither" => Some(Storage::Neither),
            _ => None,
        }
    }
}

impl fmt::Display for Storage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Storage::Unknown => f.write_str("unknown"),
            Storage::Engine => f.write_str("aidb"),
            Storage::Cluster => f.write_str("cluster"),
            Storage::Aof => f.write_str("aof"),
            Storage::Rdb => f.write_str("rdb"),
            Storage::Both => f.write_str("both"),
            Storage::Neither => f.write_str("neither"),
        }
    }
}

impl Role {
    fn parse(text: &str) -> Option<Role> {
        match text.split(' ').collect::<Vec<_>>()[..] {
            ["master"] => Some(Role::Master),
            ["restored"] => Some(Role::Restored),
            ["consent", host, port] => Some(Role::Consent(host.to_owned(), port.parse().ok()?)),
            ["syncing", id, offset] => Some(Role::Syncing(ReplicationId::parse(id.as_bytes())?, hex(offset)?)),
            ["replica", cluster] => hex(cluster).map(Role::Replica),
            _ => None,
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Role::Master => f.write_str("master"),
            Role::Restored => f.write_str("restored"),
            Role::Consent(host, port) => write!(f, "consent {host} {port}"),
            Role::Syncing(id, offset) => write!(f, "syncing {id} {offset:x}"),
            Role::Replica(cluster) => write!(f, "replica {cluster:x}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fields_are_frozen() {
        let text = String::from_utf8(DatasetRecord::restored(0xab, Storage::Engine, true).encode()).unwrap();
        let fields = "id 00000000000000ab\norigin restored\nstorage aidb\naccess protected\nrole restored\n";
        assert_eq!(text, format!("{fields}crc {:08x}\n", crc32fast::hash(fields.as_bytes())));
    }

    #[test]
    fn every_state_round_trips_and_every_flipped_bit_is_detected() {
        use Storage::{Aof, Both, Cluster, Engine, Neither, Rdb, Unknown};
        let storages = [Unknown, Engine, Cluster, Aof, Rdb, Both, Neither];
        let consent = Role::Consent("crc".to_owned(), 6379);
        let roles = [Role::Master, Role::Restored, consent, Role::Syncing(ReplicationId([3; 20]), 9), Role::Replica(5)];
        for (storage, role) in storages.into_iter().zip(roles.into_iter().cycle()) {
            let server = Some(MemoryServer { port: 6379, rdb: "crc 1".to_owned(), aof: "a/b".to_owned() });
            let record = DatasetRecord {
                storage,
                role,
                server,
                dump: Some(9),
                is_saving: storage == Rdb,
                log_end: (storage == Aof).then_some(LogEnd { first_increment: 3, bytes: 8000 }),
                ..DatasetRecord::new(1)
            };
            let bytes = record.encode();
            assert_eq!(DatasetRecord::decode(&bytes), Some(record));
            for bit in 0..bytes.len() * 8 {
                let mut corrupt = bytes.clone();
                corrupt[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(DatasetRecord::decode(&corrupt), None, "bit {bit}");
            }
        }
    }
}
