//! Backups of a replicated map, which are plain databases, and the cluster that begins with one.
//!
//! Both are filled in a directory beside their own, and get their name by one rename. So a directory of that name is complete.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use super::data::{check_size, checked};
use super::expiry::{put_deadline, system_time};
use super::format::{DEADLINE_KEYS, USER_KEYS, user_key};
use super::node::{GROUP, node_dir, node_options};
use super::supervisor::Shared;
use super::{Revision, View};
use crate::base::{Error, Result};
use crate::cluster::{Bootstrap, Stopped};
use crate::command::MemoryStore;
use crate::command::store::Store;
use crate::env::{DirEntry, Disk, NodeId, OpenMode, StdEnv};
use crate::lsm::{Durability, Engine, Entry, Options, WriteBatch};
use crate::membership::node_dir::{NodeDir, NodeFile};
use crate::raft::NodeConfig;
use crate::runtime::Platform;

/// The bytes of one write while data is copied.
const BATCH_BYTES: usize = 1 << 20;

/// Passes `entries` to `write` in batches, to which `add` adds each.
fn copy(
    entries: impl Iterator<Item = Result<Entry>>,
    add: impl Fn(&mut WriteBatch, Entry) -> Result<()>,
    mut write: impl FnMut(WriteBatch) -> Result<()>,
) -> Result<()> {
    let mut batch = WriteBatch::new();
    for entry in entries {
        add(&mut batch, entry?)?;
        if batch.bytes() >= BATCH_BYTES {
            write(std::mem::take(&mut batch))?;
        }
    }
    write(batch)
}

/// Returns the directory that is filled, and then becomes `dir`.
fn partial_of<P: Platform>(dir: &Path) -> NodeDir<P> {
    let mut name = dir.as_os_str().to_owned();
    name.push(".partial");
    NodeDir::new(name)
}

/// Returns whether `dir` has a file at any depth. An attempt that has failed leaves only directories and its lock.
fn has_files(disk: &impl Disk, dir: &Path) -> bool {
    let is_or_has_file =
        |entry: &DirEntry| if entry.is_dir { has_files(disk, &dir.join(&entry.name)) } else { entry.name != "LOCK" };
    disk.list(dir).is_ok_and(|entries| entries.iter().any(is_or_has_file))
}

/// Lets `fill` write a directory beside `dir`, which must have no files, and renames that. After an error it removes the files.
fn create<P: Platform>(dir: &Path, fill: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let (env, partial) = (P::current(), partial_of::<P>(dir));
    fill(&partial.0).inspect_err(|_| drop(partial.clear(&[])))?;
    let renamed = env.disk().rename(&partial.0, dir).and_then(|()| env.disk().sync_dir(dir.parent().unwrap_or(dir)));
    renamed.map_err(|error| Error::io("create", dir, error))
}

/// Writes a view as a database in the new directory `dir`.
pub(super) fn write<P: Platform>(view: &View, dir: &Path, options: &Options) -> Result<()> {
    let env = P::current();
    let dir: PathBuf = env.disk().absolute(dir).components().collect();
    if env.disk().list(&dir).is_ok_and(|entries| !entries.is_empty()) {
        return Err(Error::invalid_argument(format_args!("{} is not empty: name a new directory", dir.display())));
    }
    let partial = partial_of::<P>(&dir);
    if has_files(env.disk(), &partial.0) {
        let what = format!(
            "{partial} has files, as of a backup that runs or was cut off: remove it, or name another directory"
        );
        return Err(Error::invalid_argument(what));
    }
    create::<P>(&dir, |partial| {
        let engine = Engine::open_in(env, partial, Options { durability: Durability::Buffered, ..plain(options) })?;
        let add = |batch: &mut WriteBatch, Entry { key, value }| {
            let ttl = |deadline: SystemTime| {
                deadline.duration_since(system_time(P::current().wall().millis())).unwrap_or_default()
            };
            match view.expires_at(&key)? {
                Some(deadline) => batch.put_with_ttl(key, value, ttl(deadline)),
                None => batch.put(key, value),
            }
            Ok(())
        };
        copy(view.iter(), add, |batch| engine.write(batch).map(drop))?;
        engine.flush()?;
        engine.close()
    })
}

/// Returns the options of a backup: those that say how it is stored, and none that names a directory or runs the user's code.
fn plain(options: &Options) -> Options {
    Options { encryption: options.encryption.clone(), compression: options.compression, ..Options::default() }
}

/// Creates the directory of the first of `nodes` nodes, with the data of `backup`.
pub(super) fn found<P: Platform>(shared: &Shared<P>, backup: &Path, nodes: usize) -> Result<()> {
    let options = Options { merge_operator: shared.options.merge_operator.clone(), ..plain(&shared.options) };
    let source = Engine::open_read_only_in(P::current(), backup, options)?;
    if let Some(name) = source.keyspaces().first() {
        let what = format!("{} has the keyspace {name}, and a replicated map has none", backup.display());
        return Err(Error::invalid_argument(what));
    }
    let add = |batch: &mut WriteBatch, Entry { key, value }| {
        check_size(key.len() + value.len())?;
        let (deadline_us, key) = (source.expiry(&key)?, user_key(checked(&key)?));
        deadline_us.into_iter().for_each(|deadline_us| put_deadline(batch, &key, &value, deadline_us.div_ceil(1000)));
        batch.put(key, value);
        Ok(())
    };
    // It lies within the directory of the node, so only an earlier start has written there.
    let dir = node_dir::<P>(&shared.dir).0;
    partial_of::<P>(&dir).clear(&[])?;
    create::<P>(&dir, |partial| {
        let bootstrap = Bootstrap::begin(P::current(), partial, shared.options.clone(), 2)?;
        let store = bootstrap.store(GROUP);
        copy(source.iter(), add, |mut batch| store.write(&mut batch).map(drop))?;
        let log_bytes = shared.cluster.log_bytes;
        bootstrap.finish(NodeConfig { number: NodeId(1), nodes: nodes as u64, lanes: 1, log_bytes })
    })
}

/// Writes a [backup](super::Replicated::backup) from the directories of stopped nodes, after a cluster has lost its majority for ever.
///
/// It takes the node that has the latest data. Writes that only the lost nodes had are missing, and calls whose outcome was unknown may
/// be there. [`Cluster::founded_on`](super::Cluster::founded_on) begins a new cluster with it.
///
/// # Errors
/// A node runs, is damaged or belongs to another cluster; none has the data; `backup` or its `.partial` is not empty; or the disk fails.
pub fn rescue(nodes: impl IntoIterator<Item: AsRef<Path>>, backup: impl AsRef<Path>, options: Options) -> Result<()> {
    let nodes = nodes.into_iter().map(|dir| (StdEnv, dir.as_ref().to_owned()));
    read_stopped(nodes, options.clone(), |view| write::<StdEnv>(&view, backup.as_ref(), &options))
}

/// Passes the latest data of stopped nodes to `read`.
fn read_stopped<P: Platform, T>(
    nodes: impl Iterator<Item = (P, PathBuf)>,
    options: Options,
    read: impl FnOnce(View) -> Result<T>,
) -> Result<T> {
    let options = node_options(options)?;
    let open = |(env, dir): (P, PathBuf)| match has_node(&env, &dir) {
        true => Stopped::open(&env, &node_dir::<P>(&dir).0, options.clone()),
        false => Err(Error::not_found(format_args!("{} is not the directory of a node", dir.display()))),
    };
    let nodes: Vec<_> = nodes.map(open).collect::<Result<_>>()?;
    let lacks_data = || Error::not_found("none of these nodes had got the data of its cluster: name another one");
    let (store, index) = Stopped::latest_store(&nodes, GROUP)?.ok_or_else(lacks_data)?;
    let read = read(View { store: Ok(store), revision: Revision::after(0, index) })?;
    nodes.into_iter().try_for_each(Stopped::close).map(|()| read)
}

fn has_node<P: Platform>(env: &P, dir: &Path) -> bool {
    env.disk().open(&node_dir::<P>(dir).path(NodeFile::Engine), OpenMode::Read).is_ok()
}

/// Copies the map into memory, as [`rescue`] reads it from the stopped nodes that `machines` have in `dir`. The simulator calls it.
#[doc(hidden)]
pub fn load_stopped<P: Platform>(machines: &[P], dir: &Path, options: Options) -> Result<View> {
    let nodes = machines.iter().filter(|env| has_node(*env, dir)).map(|env| (env.clone(), dir.to_owned()));
    read_stopped(nodes, options, |View { store, revision }| {
        let (store, memory, mut batch) = (store?, MemoryStore::<P>::new(), WriteBatch::new());
        let mut walk = store.walk(DEADLINE_KEYS.0, USER_KEYS.1, false)?;
        while let Some(key) = walk.key() {
            batch.put(key, walk.value()?);
            walk.next()?;
        }
        memory.write(&mut batch)?;
        Ok(View { store: Ok(Arc::new(memory)), revision })
    })
}
