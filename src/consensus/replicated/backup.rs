//! Backup and restore for a replicated map. A backup is an ordinary database, which can seed a new cluster.
//!
//! Backups and restored nodes are written to a temporary sibling directory and then renamed, so a directory with the
//! final name is always complete.

use crate::replicated::knobs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::api::command_data::{check_size, checked};
use super::api::scan::span;
use super::format::{NO_LEASE, RECORDING, SILENCE_KEYS, TIME, USER_KEYS, user_key, without_prefix};
use super::leases::store::attached_lease;
use super::node::{GROUP, node_dir, node_options};
use super::storage::continuity::{continue_after_restore, save_marks};
use super::storage::expiry::{deadline_of, put_deadline, stored_number};
use super::storage::versions::lease_ttl_ms;
use super::supervisor::Shared;
use super::typed::format::{MAP_KEYS, MARKER, RECORD_KEYS, map_of_record, record_key, row_prefix};
use super::typed::reserved::{check_untyped, has_maps};
use super::{Revision, Scan, View};
use crate::cluster::{Bootstrap, Stopped, TYPED_MAPS_KEY};
use crate::membership::node_dir::{NodeDir, NodeFile};
use crate::raft::NodeConfig;
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::db_iter::bounds::Bounds;
use aidb_engine::lsm::identity::record_rollback;
use aidb_engine::lsm::{DB, Durability, Entry, Options, ReadOnly, WriteBatch};
use aidb_engine::store::{MemoryStore, Store};
use aidb_engine::typed::external::ExternalRecord;
use aidb_env::{DirEntry, Disk, Env, Mono, NodeId, OpenMode};

/// Each node runs two Raft groups: the map's group and the meta group.
const GROUPS: usize = 2;

/// Collects `entries` into batches using `add`, and passes each batch to `write`.
fn copy(
    entries: impl Iterator<Item = Result<Entry>>,
    add: impl Fn(&mut WriteBatch, Entry) -> Result<()>,
    mut write: impl FnMut(WriteBatch) -> Result<()>,
) -> Result<()> {
    let mut batch = WriteBatch::new();
    for entry in entries {
        add(&mut batch, entry?)?;
        if knobs::BACKUP_BATCH_BYTES.is_reached(batch.bytes()) {
            write(std::mem::take(&mut batch))?;
        }
    }
    write(batch)
}

/// Returns the temporary directory that is renamed to `dir` when complete.
fn partial_dir(dir: &Path) -> NodeDir {
    let mut name = dir.as_os_str().to_owned();
    name.push(".partial");
    NodeDir::new(name)
}

/// Returns whether `dir` contains a file at any depth. Ignores lock files, which a failed attempt leaves behind.
fn has_files(disk: &dyn Disk, dir: &Path) -> bool {
    let Ok(entries) = disk.list(dir) else { return false };
    let is_or_has_file =
        |entry: &DirEntry| if entry.is_dir { has_files(disk, &dir.join(&entry.name)) } else { entry.name != "LOCK" };
    entries.iter().any(is_or_has_file)
}

/// Runs `fill` on an empty sibling directory and renames it to `dir`. The files are removed on error.
fn create(dir: &Path, fill: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let env = Env::current();
    let partial = partial_dir(dir);
    if let Err(error) = fill(&partial.0) {
        // Ignore the result: the first error names the cause.
        let _ = partial.clear(&[]);
        return Err(error);
    }

    let failed = |error| Error::io("create", dir, error);
    env.disk().rename(&partial.0, dir).map_err(failed)?;
    env.disk().sync_dir(dir.parent().unwrap_or(dir)).map_err(failed)
}

/// Converts a view's deadlines to TTLs, which the backup's engine measures with the local clock.
struct TtlConverter {
    store: Arc<dyn Store>,
    has_leases: bool,
    /// Cluster time and monotonic time at the start of the backup.
    start_ms: u64,
    started_at: Mono,
    /// How far the local clock lags behind the cluster's median clock.
    lag: Duration,
    env: Env,
}

impl TtlConverter {
    /// `median_ms` is the median of the nodes' clocks, if it includes any peer's.
    fn of(view: &View, median_ms: Option<u64>) -> Result<TtlConverter> {
        let env = Env::current();
        let store = view.store.clone()?;
        let wall_ms = env.wall().millis();
        let median_ms = median_ms.unwrap_or(wall_ms);
        Ok(TtlConverter {
            has_leases: store.get(RECORDING)?.is_some(),
            start_ms: median_ms.max(stored_number(&*store, TIME)?.unwrap_or(0)),
            started_at: env.now(),
            lag: Duration::from_millis(median_ms.saturating_sub(wall_ms)),
            store,
            env,
        })
    }

    /// Returns a user key's TTL, if it has one. The local clock's lag is added so that no other machine expires it
    /// early.
    fn key_ttl(&self, key: &[u8]) -> Result<Option<Duration>> {
        let key = user_key(key);
        if let Some(deadline_ms) = deadline_of(&*self.store, &key)? {
            let remaining = Duration::from_millis(deadline_ms.saturating_sub(self.start_ms));
            let elapsed = self.env.now().since(self.started_at);
            return Ok(Some(remaining.saturating_sub(elapsed).saturating_add(self.lag)));
        }

        // Leases are never renewed in a backup, so the key gets its lease's TTL instead.
        let lease = if self.has_leases { attached_lease(&*self.store, &key)? } else { NO_LEASE };
        if lease == NO_LEASE {
            return Ok(None);
        }
        let ttl_ms = lease_ttl_ms(&*self.store, lease)?.unwrap_or(0);
        Ok(Some(Duration::from_millis(ttl_ms) + self.lag))
    }
}

/// Writes a view as a database in the new directory `dir`. `median_ms` is as for [`TtlConverter::of`].
pub(crate) fn write(view: &View, median_ms: Option<u64>, dir: &Path, options: &Options) -> Result<()> {
    let env = Env::current();
    let remaining = TtlConverter::of(view, median_ms)?;
    let dir: PathBuf = env.disk().absolute(dir).components().collect();
    if env.disk().list(&dir).is_ok_and(|entries| !entries.is_empty()) {
        return Err(Error::invalid_argument(format_args!("{} is not empty: specify a new directory", dir.display())));
    }

    let partial = partial_dir(&dir);
    if has_files(env.disk(), &partial.0) {
        let message = format!(
            "{partial} contains files, possibly from a running or interrupted backup: remove it, or specify \
             another directory"
        );
        return Err(Error::invalid_argument(message));
    }

    create(&dir, |partial| {
        // Like any backup, this one has full WAL frames.
        let unsynced = Options { durability: Durability::Buffered, keeps_wal_layout: true, ..backup_options(options) };
        let engine = DB::open_in(env, partial, unsynced)?;
        let add = |batch: &mut WriteBatch, Entry { key, value }| {
            match remaining.key_ttl(&key)? {
                Some(ttl) => batch.put_with_ttl(key, value, ttl),
                None => batch.put(key, value),
            }
            Ok(())
        };
        copy(view.iter(), add, |batch| engine.write(batch).map(drop))?;
        write_maps(&engine, &remaining)?;
        engine.flush()?;
        engine.close()?;
        record_rollback(engine.env(), partial)?;
        save_marks(view, partial)
    })
}

/// Copies each typed map to a local map of `engine`.
fn write_maps(engine: &DB, remaining: &TtlConverter) -> Result<()> {
    let store = &*remaining.store;
    if !has_maps(store)? {
        return Ok(());
    }

    for record in Scan::of_store_keys(Ok(store), (RECORD_KEYS.0.to_vec(), RECORD_KEYS.1.to_vec())) {
        let (record_key, record) = record.map(|entry| (user_key(&entry.key), entry.value))?;
        let name = map_of_record(&record_key)?;
        let map = ExternalRecord::decode(name, &record)?.create_local(engine, name)?;

        let prefix = row_prefix(name);
        let add = |batch: &mut WriteBatch, Entry { key, value }| {
            let own_key = &key[without_prefix(&prefix).len()..];
            match remaining.key_ttl(&key)? {
                Some(ttl) => batch.put_with_ttl_in(&map, own_key, value, ttl),
                None => batch.put_in(&map, own_key, value),
            }
            Ok(())
        };
        let rows = Scan::of_store_keys(Ok(store), span(Bounds::from_prefix(without_prefix(&prefix))));
        copy(rows, add, |batch| engine.write(batch).map(drop))?;
    }
    Ok(())
}

/// Returns the options for a backup: only the storage format, without directories or user callbacks.
fn backup_options(options: &Options) -> Options {
    Options { encryption: options.encryption.clone(), compression: options.compression, ..Options::default() }
}

/// Creates the first node's directory for a cluster of `nodes` nodes, seeded from `backup`.
pub(crate) fn found(shared: &Shared, backup: &Path, nodes: usize) -> Result<()> {
    let options = Options { merge_operator: shared.options.merge_operator.clone(), ..backup_options(&shared.options) };
    let source = DB::open_read_only_in(Env::current(), backup, options)?;
    let mut maps = Vec::new();
    for name in source.keyspaces() {
        maps.extend(ExternalRecord::of_local(&source, &name)?.map(|record| (name, record)));
    }
    if !maps.is_empty() {
        check_untyped(source.prefix(without_prefix(MAP_KEYS.0)).next().is_some(), || Ok(true))?;
    }

    // The partial directory is inside the node's own, so it can only hold leftovers from an earlier start.
    let dir = node_dir(&shared.dir).0;
    partial_dir(&dir).clear(&[])?;
    create(&dir, |partial| {
        let bootstrap = Bootstrap::begin(Env::current(), partial, shared.options.clone(), GROUPS)?;
        let store = bootstrap.store(GROUP);
        restore_rows(&source, USER_KEYS.0, &*store)?;
        for (name, record) in &maps {
            let mut batch = WriteBatch::new();
            batch.put(TYPED_MAPS_KEY, []);
            batch.put(MAP_KEYS.0, MARKER);
            batch.put(record_key(name), record.encode());
            store.write(&mut batch)?;
            restore_rows(&source.keyspace(name)?, &row_prefix(name), &*store)?;
        }
        let first_index = continue_after_restore(&*store, backup)?;
        let log_bytes = shared.cluster.log_bytes;
        bootstrap
            .finish_at(NodeConfig { number: NodeId(1), nodes: nodes as u64, lanes: 1, log_bytes }, Some(first_index))
    })
}

/// Copies the entries of a keyspace to the store keys that start with `prefix`.
fn restore_rows(rows: &ReadOnly, prefix: &[u8], store: &dyn Store) -> Result<()> {
    let add = |batch: &mut WriteBatch, Entry { key, value }| {
        check_size(key.len() + value.len())?;
        let deadline_us = rows.expiry(&key)?;
        let key = [prefix, &key].concat();
        checked(without_prefix(&key))?;
        if let Some(deadline_us) = deadline_us {
            put_deadline(batch, &key, &value, deadline_us.div_ceil(1000));
        }
        batch.put(key, value);
        Ok(())
    };
    copy(rows.iter(), add, |mut batch| store.write(&mut batch).map(drop))
}

/// Writes a [backup](super::Replicated::backup) from the directories of stopped nodes, after a permanent quorum loss.
///
/// It uses the node with the most recent data. Writes that only the lost nodes had are missing, and calls with an
/// unknown outcome may be included. Use [`Cluster::bootstrap_from`](super::Cluster::bootstrap_from) to restore the
/// backup into a new cluster.
///
/// # Errors
/// Fails if a node is running, is corrupt or belongs to another cluster, if no node has the data, if `backup` or its
/// `.partial` is not empty, or on an I/O error.
pub fn rescue(nodes: impl IntoIterator<Item: AsRef<Path>>, backup: impl AsRef<Path>, options: Options) -> Result<()> {
    let nodes = nodes.into_iter().map(|dir| (Env::current(), dir.as_ref().to_owned()));
    read_stopped(nodes, options.clone(), |view| write(&view, None, backup.as_ref(), &options))
}

/// Calls `read` with the most recent data found among the stopped nodes.
fn read_stopped<T>(
    nodes: impl Iterator<Item = (Env, PathBuf)>,
    options: Options,
    read: impl FnOnce(View) -> Result<T>,
) -> Result<T> {
    let options = node_options(options)?;
    let mut stopped = Vec::new();
    for (env, dir) in nodes {
        if !has_node(&env, &dir) {
            return Err(Error::not_found(format_args!("{} is not a node's data directory", dir.display())));
        }
        stopped.push(Stopped::open(&env, &node_dir(&dir).0, options.clone())?);
    }

    let Some((store, index)) = Stopped::latest_store(&stopped, GROUP)? else {
        return Err(Error::not_found("none of these nodes had received the cluster's data: specify another node"));
    };
    let outcome = read(View { store: Ok(store), revision: Revision::after(0, index), maps: Arc::default() })?;

    for node in stopped {
        node.close()?;
    }
    Ok(outcome)
}

fn has_node(env: &Env, dir: &Path) -> bool {
    env.disk().open(&node_dir(dir).path(NodeFile::Engine), OpenMode::Read).is_ok()
}

/// Loads the map into memory from the stopped nodes in `dir` on `machines`, reading it the same way as [`rescue`]. Used
/// by the simulator.
pub fn load_stopped(machines: &[Env], dir: &Path, options: Options) -> Result<View> {
    let nodes = machines.iter().filter(|env| has_node(env, dir)).map(|env| (env.clone(), dir.to_owned()));
    read_stopped(nodes, options, |View { store, revision, maps }| {
        let store = store?;
        let memory = MemoryStore::new();
        let mut batch = WriteBatch::new();

        // This range spans all of the map's key prefixes.
        let mut walk = store.walk(TIME, SILENCE_KEYS.1, false)?;
        while let Some(key) = walk.key() {
            batch.put(key, walk.value()?);
            walk.next()?;
        }

        memory.write(&mut batch)?;
        Ok(View { store: Ok(Arc::new(memory)), revision, maps })
    })
}
