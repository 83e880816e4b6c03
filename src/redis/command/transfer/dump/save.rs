//! Writes a snapshot of all databases to a file, or passes it to a replica.

use super::{Receiver, export};
use crate::command::Failure;
use crate::command::db::{DatabaseSnapshot, damaged};
use crate::persistence::rdb::format::{VALKEY_VERSION, VERSION, VERSION_CHECKED, VERSION_TIMED};
use crate::persistence::rdb::module::Field;
use crate::persistence::rdb::{Body, SaveOptions, Saver, Sink, put_about, put_database, put_library};
use crate::persistence::value::{KeyUse, Piece, Shape};
use crate::psync::{ReplicationId, StreamPosition};
use aidb_engine::base::Result;
use aidb_env::Env;
use std::path::Path;

/// A callback that receives the number of keys written so far. Returning an error aborts the save.
type Progress<'p> = &'p mut dyn FnMut(u64) -> Result<()>;

/// The result of a save.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Saved {
    /// The total number of keys.
    pub keys: u64,
    /// The file size in bytes.
    pub bytes: u64,
}

/// Writes one key's value to an RDB file.
struct Writer<'s> {
    saver: &'s mut Saver,
    key: &'s [u8],
    expiry: Option<u64>,
    used: KeyUse,
    body: Option<Body>,
    has_fields: bool,
}

impl Receiver for Writer<'_> {
    fn begin(&mut self, shape: Shape) {
        self.body = Some(self.saver.begin_key(self.key, self.expiry, self.used, shape));
    }

    fn field(&mut self, field: Field<'_>) -> Result<()> {
        self.has_fields = true;
        self.saver.put_field(self.key, self.expiry, self.used, field);
        self.saver.spill()
    }

    fn piece(&mut self, piece: Piece<'_>) -> Result<()> {
        if let Some(body) = &mut self.body {
            body.piece(&mut self.saver.out, piece);
        }
        self.saver.spill()
    }
}

/// Writes the keys of `snapshots` to the file at `path`, whose directory must exist. Periodically calls `progress` with
/// the number of keys written, and aborts if it returns an error.
///
/// # Durability
/// The file survives a power loss once this returns. Until then, `path` is the old file or does not exist.
///
/// # Errors
/// Returns any error from the store, the file system or `progress`.
pub fn save(
    env: &Env,
    snapshots: &[DatabaseSnapshot],
    path: &Path,
    options: SaveOptions,
    progress: Progress<'_>,
) -> Result<Saved> {
    let mut saver = create_file(env, snapshots, path, version(snapshots, VERSION)?)?.with_options(options);
    if let [snapshot] = snapshots
        && let Some((position, history)) = snapshot.stream_state()?
    {
        put_about(&mut saver.out, "repl-stream-db", &position.database.to_string());
        put_about(&mut saver.out, "repl-id", &history.id.to_string());
        put_about(&mut saver.out, "repl-offset", &position.offset.to_string());
    }
    write(saver, snapshots, progress)
}

/// Key statistics for database 0 across several snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeySummary {
    /// The approximate number of keys.
    pub keys: u64,
    /// The approximate number of keys with an expiry.
    pub expires: u64,
    /// Whether any hash field has an expiry, which requires a newer RDB version.
    pub expires_fields: bool,
}

impl KeySummary {
    /// Computes the totals across `snapshots`.
    ///
    /// # Errors
    /// Fails if a store read fails.
    pub fn of(snapshots: &[DatabaseSnapshot]) -> Result<KeySummary> {
        let (keys, expires) = sizes(snapshots, 0);
        Ok(KeySummary { keys, expires, expires_fields: version(snapshots, VERSION)? == VERSION_TIMED })
    }
}

/// A source of database 0 keys [encoded](encode_keys) by another process.
pub trait RemoteKeys {
    /// Returns the key statistics.
    fn summary(&self) -> KeySummary;

    /// Appends the next chunk to `out`. Returns the total key count at the end of the data, and `None` until then.
    ///
    /// # Errors
    /// Returns an error if the other process fails or is unreachable.
    fn read(&mut self, out: &mut Vec<u8>) -> Result<Option<u64>>;
}

/// Encodes the keys in database 0 for a file that another process [writes](save_with_remote), streaming the output to
/// `sink`. Returns the bytes not yet passed to `sink`, and the key count.
///
/// # Errors
/// Returns any error from the store or `sink`.
pub fn encode_keys(snapshots: &[DatabaseSnapshot], options: SaveOptions, sink: Sink) -> Result<(Vec<u8>, u64)> {
    let mut saver = Saver::to_sink(sink, VERSION, 0).with_options(SaveOptions { has_checksum: false, ..options });
    // The destination file has its own header.
    saver.out.clear();
    let keys = write_first_database(&mut saver, snapshots, &mut |_| Ok(()))?;
    Ok((saver.out, keys))
}

/// Like [`save`], but includes keys from other processes. All keys are in database 0.
///
/// # Errors
/// Same as [`save`]. Also fails if any `remote` source does.
pub fn save_with_remote(
    env: &Env,
    (snapshots, remote): (&[DatabaseSnapshot], &mut [Box<dyn RemoteKeys + Send>]),
    path: &Path,
    options: SaveOptions,
    progress: Progress<'_>,
) -> Result<Saved> {
    let begin = |version| Ok(create_file(env, snapshots, path, version)?.with_options(options));
    write_with_remote(begin, snapshots, remote, progress)
}

/// Streams an RDB file, without a replication position, to `sink`. With `remote` keys, all keys are in database 0.
pub(crate) fn save_to_sink(
    env: &Env,
    snapshots: &[DatabaseSnapshot],
    remote: &mut [Box<dyn RemoteKeys + Send>],
    sink: Sink,
) -> Result<Saved> {
    let begin = |version| Saver::to_sink(sink, version, env.wall().millis() / 1000);
    match remote.is_empty() {
        true => write(begin(version(snapshots, VERSION_CHECKED)?), snapshots, &mut |_| Ok(())),
        false => write_with_remote(
            |base_version| Ok(begin(base_version.max(VERSION_CHECKED))),
            snapshots,
            remote,
            &mut |_| Ok(()),
        ),
    }
}

/// Writes both local and remote keys. `begin` creates the output for a given RDB version.
fn write_with_remote(
    begin: impl FnOnce(u16) -> Result<Saver>,
    snapshots: &[DatabaseSnapshot],
    remote: &mut [Box<dyn RemoteKeys + Send>],
    progress: Progress<'_>,
) -> Result<Saved> {
    let summaries: Vec<KeySummary> =
        remote.iter().map(|part| part.summary()).chain([KeySummary::of(snapshots)?]).collect();
    let version = if summaries.iter().any(|part| part.expires_fields) { VERSION_TIMED } else { VERSION };
    let mut saver = begin(version)?;
    write_libraries(&mut saver, snapshots)?;
    let sum = |count_of: fn(&KeySummary) -> u64| summaries.iter().map(count_of).sum();
    put_database(&mut saver.out, 0, sum(|part| part.keys), sum(|part| part.expires));
    let mut keys = write_first_database(&mut saver, snapshots, progress)?;

    for part in remote {
        keys += loop {
            let count = part.read(&mut saver.out)?;
            saver.spill()?;
            progress(keys)?;
            if let Some(count) = count {
                break count;
            }
        };
    }
    Ok(Saved { keys, bytes: saver.finish()? })
}

/// Writes the keys in database 0, without a database header, and returns how many there were.
fn write_first_database(saver: &mut Saver, snapshots: &[DatabaseSnapshot], progress: Progress<'_>) -> Result<u64> {
    let mut keys = 0;
    for snapshot in snapshots {
        write_keys(saver, snapshot, 0, 0, &mut keys, &|_| (), progress)?;
    }
    Ok(keys)
}

/// Like [`save`], for a command log's RDB preamble. The snapshot is self-delimiting.
///
/// # Errors
/// Fails if reading the store or writing the file fails.
pub fn save_front(env: &Env, snapshot: &DatabaseSnapshot, path: &Path) -> Result<Saved> {
    let snapshots = std::slice::from_ref(snapshot);
    write(create_file(env, snapshots, path, version(snapshots, VERSION_CHECKED)?)?, snapshots, &mut |_| Ok(()))
}

/// Which parts of a snapshot a replica requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotParts {
    /// Whether to include the keys.
    pub keys: bool,
    /// Whether to include the function libraries.
    pub functions: bool,
}

/// Streams a snapshot to `sink`, including its position in replication stream `id`, and returns its length. The output
/// is deterministic. If the replica `is_valkey` (version 9 or later), field expiry uses Valkey's encoding.
///
/// # Errors
/// Returns any error from the store or `sink`.
pub fn save_for_replica(
    snapshot: &DatabaseSnapshot,
    parts: SnapshotParts,
    is_valkey: bool,
    (id, position): (ReplicationId, StreamPosition),
    created_seconds: u64,
    sink: Sink,
) -> Result<u64> {
    let version = match version(std::slice::from_ref(snapshot), VERSION_CHECKED)? {
        VERSION_TIMED if is_valkey => VALKEY_VERSION,
        version => version,
    };
    let mut saver = Saver::to_sink(sink, version, created_seconds);
    put_about(&mut saver.out, "repl-stream-db", &position.database.to_string());
    put_about(&mut saver.out, "repl-id", &id.to_string());
    put_about(&mut saver.out, "repl-offset", &position.offset.to_string());
    let snapshots = if parts.keys { std::slice::from_ref(snapshot) } else { &[] };
    if parts.functions {
        write_libraries(&mut saver, std::slice::from_ref(snapshot))?;
    }
    write_databases(&mut saver, snapshots, &mut |_| Ok(()))?;
    saver.finish()
}

/// Creates the file for `snapshots`, which all come from the same engine.
fn create_file(env: &Env, snapshots: &[DatabaseSnapshot], path: &Path, version: u16) -> Result<Saver> {
    let guard = snapshots.first().map(|snapshot| snapshot.export_guard.clone());
    Saver::create(env, path, version, guard.unwrap_or_default())
}

fn version(snapshots: &[DatabaseSnapshot], base_version: u16) -> Result<u16> {
    for snapshot in snapshots {
        if snapshot.expires_fields()? {
            return Ok(VERSION_TIMED);
        }
    }
    Ok(base_version)
}

fn write(mut saver: Saver, snapshots: &[DatabaseSnapshot], progress: Progress<'_>) -> Result<Saved> {
    write_libraries(&mut saver, snapshots)?;
    let keys = write_databases(&mut saver, snapshots, progress)?;
    Ok(Saved { keys, bytes: saver.finish()? })
}

fn write_libraries(saver: &mut Saver, snapshots: &[DatabaseSnapshot]) -> Result<()> {
    for snapshot in snapshots {
        snapshot.visit_libraries(&mut |library| {
            put_library(&mut saver.out, library);
            saver.spill()
        })?;
    }
    Ok(())
}

/// Returns the approximate numbers of keys and expiring keys in database `db` across `snapshots`.
fn sizes(snapshots: &[DatabaseSnapshot], db: usize) -> (u64, u64) {
    let sizes = snapshots.iter().filter_map(|snapshot| snapshot.sizes().nth(db));
    sizes.fold((0, 0), |sum, (keys, expires)| (sum.0 + keys, sum.1 + expires))
}

/// Writes the keys in all databases and returns how many there were.
fn write_databases(saver: &mut Saver, snapshots: &[DatabaseSnapshot], progress: Progress<'_>) -> Result<u64> {
    let mut keys = 0;
    let count = snapshots.first().map_or(0, |snapshot| snapshot.sizes().count());
    for db in 0..count {
        let (key_count, expires) = sizes(snapshots, db);
        let keys_before_db = keys;
        for snapshot in snapshots.iter().filter(|snapshot| db < snapshot.sizes().count()) {
            let begin = |saver: &mut Saver| put_database(&mut saver.out, db as u64, key_count, expires);
            write_keys(saver, snapshot, db, keys_before_db, &mut keys, &begin, progress)?;
        }
    }
    progress(keys)?;
    Ok(keys)
}

/// Writes a snapshot's keys in database `db`, incrementing `keys` for each. `keys_before_db` is the count when this
/// database started, so that `begin` writes the database header only before its first key.
fn write_keys(
    saver: &mut Saver,
    snapshot: &DatabaseSnapshot,
    db: usize,
    keys_before_db: u64,
    keys: &mut u64,
    begin: &dyn Fn(&mut Saver),
    progress: Progress<'_>,
) -> Result<()> {
    const PROGRESS_KEYS: u64 = 1024;
    let visited = snapshot.visit(db, &mut |ctx, key| {
        let Some(header) = ctx.header(key)? else { return Ok(()) };
        if *keys == keys_before_db {
            begin(saver);
        }

        let mut writer =
            Writer { saver, key, expiry: header.expiry, used: ctx.usage().saved(key)?, body: None, has_fields: false };
        export(ctx, key, header.kind, &mut writer)?;
        if writer.body.is_none() && !writer.has_fields {
            return Ok(());
        }
        if writer.body.is_some_and(|body| !body.end(&mut saver.out)) {
            return Err(damaged("a value's element count does not match its elements").into());
        }

        saver.spill()?;
        *keys += 1;
        if keys.is_multiple_of(PROGRESS_KEYS) {
            progress(*keys)?;
        }
        Ok(())
    });
    visited.map_err(Failure::into_error)
}
