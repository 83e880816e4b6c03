//! The files that `makes` writes and `opens` reads back: how each directory is opened, and the file that says what was written.
//!
//! A fixture is a folder `KIND/NAME` of a release:
//!
//! | file | what it is |
//! |---|---|
//! | `data/` | the directory as it was left |
//! | `cold/`, `archive/` | its cold directory, or the archive of a log |
//! | `keys` | its encryption keys, if there are any |
//! | `expected.txt` | what was written: one [`Entry`] a line |
//! | `expected-or.txt` | if the writer was killed: what is there if the write that nobody answered had arrived |
//! | `kept.txt` | pins and fence of a log |
//! | `without-log` | there if a database has no write-ahead log |
//! | `compatible-with` | the release with which a database or a replicated map stays compatible |
//! | `declared` | present if a database has the keyspaces, prefix filters and typed maps in [`declared`] |
//! | `interrupted` | the unfinished job of a `schema` or `upgrade` fixture, whose rows are in [`schemas`] |
//! | `name-index.txt` | the state of the server's [name index](name_index) |
//! | `leftovers.txt` | [internal keys](leftovers) that the server must delete after it starts |
//! | `mark.txt` | the release and the feature that each engine is [marked](marks) for |
//! | `flags` | further arguments of the server, one a line |
//! | `asked.txt` | commands for the server, each with its reply, and `expected-then.txt` what they leave |
//! | `holds.txt` | commands about users and settings, each with the reply that it gets after every start |
//! | `first.txt` | the same for the first start alone, before any key is read |
//! | `password` | the password of the user `default` |
//! | `redis.conf`, `aikv.toml` | the settings of the server, as `CONFIG REWRITE` has left them |
//! | `nodes` | several servers, one [`Node`](nodes::Node) a line; each has a folder in `data/` |
//! | `expected-behind.txt` | what the followers of a master had when they stopped |
//! | `expected-ahead.txt` | what the replica `ahead` keeps, since its master has restored a backup |
//! | `members.txt` | the ids of the nodes of a cluster, or the addresses of those of a replicated map |
//! | `secret` | the secret of its nodes |
//! | `once.txt` | keys of `call_once`, each with its reply |
//! | `watch.txt` | a revision of a replicated map, and the changes of the keys `watched/` after it |
//! | `revisions.txt` | keys of a replicated map, each with the revisions of its creation and its last put, and its lease |
//! | `locks.txt` | names of locks. One that is held has the value of its holder, and the least and the highest token that this may have |
//! | `high-water.txt` | a revision and a lease ID that all new ones must exceed |
//! | `damaged.txt` | the files in `data/` that were damaged on purpose |
//! | `expected-1.txt`, .. | what each backup in `data/` has |
//! | `server/` | the directory of the server that has made these backups |

pub mod declared;
pub mod leftovers;
pub mod map;
pub mod marks;
pub mod name_index;
pub mod nodes;
pub mod schemas;
pub mod server;
pub mod typed_maps;
pub mod upgrades;

use aidb::lsm::merge::{AddI64, Append, Max, Min};
use aidb::{ColdStorage, Durability, KeyRing, KeyspaceOptions, MergeOperator, Options, Release};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;

/// 2100-01-01, in milliseconds since 1970.
pub const FAR: u64 = 4_102_444_800_000;

pub type Failure = Box<dyn std::error::Error + Send + Sync>;

/// The separator of [`entries_of`] and [`text_of`], which no place has in its name.
const GAP: char = '\t';

/// The record of a value: enough to tell it from any other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    pub bytes: u64,
    /// FNV-1a of 64 bits.
    pub hash: u64,
    /// When it expires, milliseconds since 1970; 0 for never.
    pub expires_ms: u64,
}

/// Entries by place (keyspace, database, log) and key.
pub type Entries = BTreeMap<(String, Vec<u8>), Entry>;

impl Entry {
    pub fn of(value: &[u8], expires_ms: u64) -> Entry {
        let hash = value
            .iter()
            .fold(0xcbf2_9ce4_8422_2325u64, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3));
        Entry { bytes: value.len() as u64, hash, expires_ms }
    }
}

/// Writes `entries` as `place, key in hexadecimal digits, length, hash, expiry`, one a line.
pub fn text_of(entries: &Entries) -> String {
    let mut text = String::new();
    for ((place, key), Entry { bytes, hash, expires_ms }) in entries {
        let _ = writeln!(text, "{place}{GAP}{}{GAP}{bytes}{GAP}{hash:016x}{GAP}{expires_ms}", hex(key));
    }
    text
}

/// Reads what [`text_of`] has written.
pub fn entries_of(file: &Path) -> Result<Entries, Failure> {
    let text = std::fs::read_to_string(file).map_err(|error| format!("{}: {error}", file.display()))?;
    let line = |line: &str| -> Option<((String, Vec<u8>), Entry)> {
        let [place, key, bytes, hash, expires] = line.split(GAP).collect::<Vec<_>>().try_into().ok()?;
        let (bytes, hash) = (bytes.parse().ok()?, u64::from_str_radix(hash, 16).ok()?);
        Some(((place.to_owned(), unhex(key)?), Entry { bytes, hash, expires_ms: expires.parse().ok()? }))
    };
    text.lines().map(|text| line(text).ok_or(format!("{}: {text:?}", file.display()).into())).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(text: &str) -> Option<Vec<u8>> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok()).collect()
}

/// Returns the encryption keys of the fixture in `case`.
pub fn keys(case: &Path) -> Result<Option<KeyRing>, Failure> {
    let file = case.join("keys");
    Ok(if file.exists() { Some(KeyRing::parse(&std::fs::read_to_string(file)?)?) } else { None })
}

/// Returns the release that the fixture in `case` stays compatible with, unless its operator has had to remove that.
pub fn compatible_with(case: &Path) -> Result<Option<Release>, Failure> {
    let release = std::fs::read_to_string(case.join("compatible-with")).ok();
    Ok(release.map(|release| release.parse()).transpose()?.filter(|release| *release >= Release::PREVIOUS))
}

/// Removes `--compatible-with` from a server's flags if it names a release that is no longer supported, as the changelog says.
pub fn upgraded_flags<'f>(flags: impl Iterator<Item = &'f str>) -> Vec<&'f str> {
    let mut flags = Vec::from_iter(flags);
    let is_too_old = |name: &str| name.parse().is_ok_and(|release: Release| release < Release::PREVIOUS);
    if let Some(at) = flags.windows(2).position(|pair| pair[0] == "--compatible-with" && is_too_old(pair[1])) {
        flags.drain(at..at + 2);
    }
    flags
}

/// Returns how the database in `case` is opened: as its writer did, as far as that matters for reading.
pub fn options(case: &Path) -> Result<Options, Failure> {
    let cold = std::path::absolute(case.join("cold"))?;
    let has_log = !case.join("without-log").exists();
    Ok(Options {
        compatible_with: compatible_with(case)?,
        create_if_missing: false,
        wal: has_log,
        durability: if has_log { Durability::Sync } else { Durability::Buffered },
        merge_operator: operator(""),
        encryption: keys(case)?,
        cold: cold.exists().then(|| ColdStorage::at(cold)),
        ..Options::default()
    })
}

/// Returns the operator of a keyspace: those that have one are named after it.
pub fn operator(keyspace: &str) -> Option<Arc<dyn MergeOperator>> {
    match keyspace {
        "" => Some(Arc::new(AddI64)),
        "joined" => Some(Arc::new(Append::new(","))),
        "largest" => Some(Arc::new(Max)),
        "smallest" => Some(Arc::new(Min)),
        _ => None,
    }
}

pub fn keyspace_options(keyspace: &str) -> KeyspaceOptions {
    KeyspaceOptions { merge_operator: operator(keyspace), ..KeyspaceOptions::default() }
}

/// Milliseconds since 1970.
pub fn now_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64)
}

/// Fails with `problem` unless the condition `holds`.
pub fn ensure(holds: bool, problem: &str) -> Result<(), Failure> {
    if holds { Ok(()) } else { Err(problem.into()) }
}

/// Returns whether a map has refused its definition.
pub fn is_refused<T>(result: aidb::Result<T>) -> bool {
    result.is_err_and(|error| *error.kind() == aidb::ErrorKind::InvalidArgument)
}

/// Returns whether a map was refused because it is stored at another version.
pub fn has_other_version<T>(result: aidb::Result<T>) -> bool {
    result.is_err_and(|error| matches!(error.kind(), aidb::ErrorKind::VersionMismatch { .. }))
}
