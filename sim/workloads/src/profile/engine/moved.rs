//! Runs the [trial of moved and deleted directories](moved_dirs) on a database.

use super::Shared;
use crate::profile::moved_dirs::{self, Store};
use aidb::{ColdStorage, DB, Durability, Options, Result, WriteBatch, WriteOptions};
use aidb_env::Env;
use aidb_sim::Simulated;
use std::collections::BTreeSet;

pub(super) fn check(env: &Env, shared: &Shared) {
    let options = shared.plan().workload.options.options(env.incarnation());
    moved_dirs::check(env, shared, &|dir, cold| {
        let options = Options { cold: cold.map(ColdStorage::at), compaction_filter: None, ..options.clone() };
        DB::open_in(env.clone(), dir, options)
    });
}

impl Store for DB {
    const LOG_DIR: &str = "wal";
    const HAS_COLD_DIR: bool = true;
    const KEEPS_FILES_OPEN: bool = true;

    fn write(&self, row: u32, padding: &[u8], is_synced: bool) -> Result<()> {
        let durability = match row % 3 {
            _ if is_synced => Durability::Sync,
            0 => Durability::Os,
            _ => Durability::Buffered,
        };
        let mut batch = WriteBatch::new();
        batch.put(row.to_be_bytes(), padding);
        self.write_opt(batch, WriteOptions { durability: Some(durability) }).map(drop)
    }

    fn maintain(&self) -> Result<()> {
        self.force_compaction()
    }

    fn rows(&self) -> Result<BTreeSet<u32>> {
        let row = |key: &[u8]| u32::from_be_bytes(key.try_into().expect("a key is a row number"));
        self.iter().map(|entry| Ok(row(&entry?.key))).collect()
    }

    fn shut_down(&self) -> Result<()> {
        self.close()
    }
}
