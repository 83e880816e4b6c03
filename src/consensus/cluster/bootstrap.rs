//! [`Bootstrap`]: loads a new cluster's seed data on one of its nodes.
//!
//! ```text
//! begin -> fill the databases on each group's store -> finish: flush, then create a log that starts after the data
//! ```
//!
//! The engine has no WAL, so all data is flushed to tables. The other nodes receive it as snapshots; see
//! [`raft::bootstrap()`].
//!
//! **Invariant:** a directory that has a log has all the seed data, even after a power loss. A directory without a log
//! is not a cluster yet and is rebuilt.
//!
//! **Tripped by** `cluster_load_not_flushed`.

use super::format;
use super::frozen::Frozen;
use super::generations::buffered;
use super::merged_walk::MergedWalk;
use super::node::LOG_DIR;
use super::replica::Pending;
use crate::raft::{self, EntryId, Generation, GroupId, NodeConfig};
use aidb_engine::base::key::ValueKind;
use aidb_engine::base::release::Need;
use aidb_engine::base::{Error, Result};
use aidb_engine::log::KeyRing;
use aidb_engine::lsm::{DB, Durability, Options, Value, WriteBatch};
use aidb_engine::store::{Peers, Position, Readers, Store, Walk};
use aidb_env::Env;
use aidb_env::planted;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Loads seed data into a node directory before the cluster first starts.
pub struct Bootstrap {
    env: Env,
    dir: PathBuf,
    engine: DB,
    groups: usize,
    keys: Option<KeyRing>,
}

/// The store of one group.
struct GroupStore {
    engine: DB,
    generation: Generation,
}

impl Bootstrap {
    /// Creates an engine in the empty directory `dir`.
    ///
    /// # Errors
    /// The directory is in use, or the device fails.
    pub fn begin(env: Env, dir: &Path, options: Options, groups: usize) -> Result<Bootstrap> {
        let keys = options.encryption.clone();
        let options = Options { wal: false, durability: Durability::Buffered, error_if_exists: true, ..options };
        let engine = DB::open_in(env.clone(), dir, options)?;
        Ok(Bootstrap { env, dir: dir.to_path_buf(), engine, groups, keys })
    }

    /// Returns the store of a group.
    pub fn store(&self, group: usize) -> Arc<dyn Store> {
        Arc::new(GroupStore { engine: self.engine.clone(), generation: Generation::first_of(GroupId::at(group)) })
    }

    /// Makes the data durable and initializes the directory for node `member`.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn finish(self, member: NodeConfig) -> Result<()> {
        self.finish_at(member, None)
    }

    /// Like [`finish`](Self::finish), but starts the log at `first_index` if given, which must be partly random.
    pub(crate) fn finish_at(self, member: NodeConfig, first_index: Option<u64>) -> Result<()> {
        self.commit(member, first_index)?;
        self.engine.close()
    }

    fn commit(&self, member: NodeConfig, first_index: Option<u64>) -> Result<()> {
        let mut first = raft::first_entry(&self.env);
        first.index = first_index.unwrap_or(first.index);
        let mut batch = WriteBatch::new();
        for group in 0..self.groups {
            let generation = Generation::first_of(GroupId::at(group));
            batch.put(format::applied_key(generation), format::encode_applied(first, member.nodes));
        }
        self.engine.write_opt(batch, buffered())?;
        planted!("cluster_load_not_flushed" => return self.create_log(member, first));
        self.engine.flush()?;
        self.create_log(member, first)
    }

    fn create_log(&self, member: NodeConfig, first: EntryId) -> Result<()> {
        let log_dir = self.dir.join(LOG_DIR);
        let created = self.env.disk().create_dir_all(&log_dir);
        created.map_err(|error| Error::io("create", &log_dir, error))?;
        raft::bootstrap(&self.env, &log_dir, member, self.groups, self.keys.clone(), first)
    }
}

impl Store for GroupStore {
    fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        self.engine.get(format::engine_key(self.generation, key))
    }

    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>> {
        let stored =
            self.engine.scan(format::engine_key(self.generation, from), format::engine_key(self.generation, to));
        Ok(Box::new(MergedWalk::begin((self.generation, stored.into_cursor()?), Vec::new(), Vec::new(), backward)?))
    }

    fn write(&self, writes: &mut WriteBatch) -> Result<Position> {
        writes.accepted()?;
        let mut batch = WriteBatch::new();
        let key = |key: &[u8]| format::engine_key(self.generation, key);
        for write in writes.iter() {
            match write.kind {
                ValueKind::Put => batch.put(key(write.key), write.value),
                ValueKind::Delete => batch.delete(key(write.key)),
                ValueKind::RangeDelete if write.value.is_empty() => {
                    batch.delete_range(key(write.key)..format::engine_end(self.generation));
                }
                ValueKind::RangeDelete => batch.delete_range(key(write.key)..key(write.value)),
                kind => unreachable!("databases do not write {kind:?}"),
            }
        }

        self.engine.write_opt(batch, buffered())?;
        writes.clear();
        Ok(Position::default())
    }

    /// Returns at once. [`Bootstrap::finish`] makes everything durable.
    fn sync_to(&self, _: Position) -> Result<()> {
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn freeze(&self) -> Result<Arc<dyn Store>> {
        Ok(Arc::new(Frozen { data: self.engine.snapshot(), generation: self.generation, pending: Pending::default() }))
    }

    fn readers(&self) -> Readers {
        Readers::of(&self.engine, Peers::None)
    }

    fn require(&self, need: Need<'_>) -> Result<()> {
        self.engine.require(need)
    }

    fn persistent(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::StoppedLog;
    use aidb_engine::log::test_env::TestEnv;
    use aidb_env::NodeId;
    use aidb_env::testing::plant;

    /// Returns whether all data survives a power loss immediately after the bootstrap.
    fn survives_power_loss(bug: Option<&'static str>) -> bool {
        let env = TestEnv::default();
        let dir = Path::new("db");
        plant(bug.unwrap_or_default());

        let bootstrap = Bootstrap::begin(env.env(), dir, Options::default(), 2).unwrap();
        for group in 0..2 {
            let mut writes = WriteBatch::new();
            writes.put("key", format!("of {group}"));
            bootstrap.store(group).write(&mut writes).unwrap();
        }

        let is_cluster = |env: &TestEnv| StoppedLog::open(env, &dir.join(LOG_DIR)).is_ok();
        assert!(!is_cluster(&env.fork_durable()));
        bootstrap.commit(NodeConfig { number: NodeId(1), nodes: 3, lanes: 1, log_bytes: 1 << 20 }, None).unwrap();
        let recovered = env.fork_durable();
        assert!(is_cluster(&recovered));
        let options = Options { wal: false, durability: Durability::Buffered, ..Options::default() };
        let engine = DB::open_in(recovered.env(), dir, options).unwrap();
        (0..2).all(|group| {
            let store = GroupStore { engine: engine.clone(), generation: Generation::first_of(GroupId::at(group)) };
            store.get(b"key").unwrap().is_some_and(|value| *value == *format!("of {group}").as_bytes())
        })
    }

    #[test]
    fn a_cluster_begins_once_its_data_is_durable() {
        assert!(survives_power_loss(None));
        assert!(!survives_power_loss(Some("cluster_load_not_flushed")));
    }
}
