//! Backups of a replicated map, which are plain databases, and the cluster that begins with one.
//!
//! Both are filled in a directory beside their own, and get their name by one rename. So a directory of that name is complete.

use std::path::{Path, PathBuf};

use super::View;
use super::format::user_key;
use super::node::{GROUP, Shared, node_dir, node_options};
use crate::base::{Error, Result};
use crate::cluster::{Bootstrap, Stopped};
use crate::env::{DirEntry, Disk, NodeId, StdEnv};
use crate::lsm::{Durability, Engine, Entry, Options, WriteBatch};
use crate::membership::node_dir::{NodeDir, NodeFile};
use crate::raft::NodeConfig;
use crate::runtime::Platform;

/// The bytes of one write while data is copied.
const BATCH_BYTES: usize = 1 << 20;

/// Passes `entries` to `write` in batches, with the keys that `key_of` returns.
fn copy(
    entries: impl Iterator<Item = Result<Entry>>,
    key_of: impl Fn(Vec<u8>) -> Result<Vec<u8>>,
    mut write: impl FnMut(WriteBatch) -> Result<()>,
) -> Result<()> {
    let mut batch = WriteBatch::new();
    for entry in entries {
        let Entry { key, value } = entry?;
        batch.put(key_of(key)?, value);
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
        copy(view.iter(), Ok, |batch| engine.write(batch).map(drop))?;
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
    let entries = source.iter().map(|entry| {
        entry.and_then(|entry| super::data::check_size(entry.key.len() + entry.value.len()).map(|()| entry))
    });
    // It lies within the directory of the node, so only an earlier start has written there.
    let dir = node_dir::<P>(&shared.dir).0;
    partial_of::<P>(&dir).clear(&[])?;
    create::<P>(&dir, |partial| {
        let bootstrap = Bootstrap::begin(P::current(), partial, shared.options.clone(), 2)?;
        let (store, key_of) = (bootstrap.store(GROUP), |key: Vec<u8>| super::data::checked(&key).map(user_key));
        copy(entries, key_of, |mut batch| store.write(&mut batch).map(drop))?;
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
    let options = node_options(options)?;
    let open = |dir: &Path| match node_dir::<StdEnv>(dir) {
        node if node.has(NodeFile::Engine) => Stopped::open(&StdEnv, &node.0, options.clone()),
        _ => Err(Error::not_found(format_args!("{} is not the directory of a node", dir.display()))),
    };
    let nodes: Vec<_> = nodes.into_iter().map(|dir| open(dir.as_ref())).collect::<Result<_>>()?;
    let lacks_data = || Error::not_found("none of these nodes had got the data of its cluster: name another one");
    let latest = Stopped::latest_store(&nodes, GROUP)?.ok_or_else(lacks_data)?;
    write::<StdEnv>(&View(Ok(latest)), backup.as_ref(), &options)?;
    nodes.into_iter().try_for_each(Stopped::close)
}
