//! Runs the [trial of moved and deleted directories](moved_dirs) on a record log.

use super::process;
use super::shared::Shared;
use crate::profile::moved_dirs::{self, Store};
use aidb::Result;
use aidb::aof::{Aof, AofConfig, CursorStart, Retention};
use aidb_env::Env;
use std::collections::BTreeSet;

pub(super) fn check(env: &Env, shared: &Shared) {
    let config = AofConfig {
        archive: None,
        unarchived_segments_max: 0,
        retention: Retention { age: None, bytes: None },
        pending_bytes_max: 64 << 20,
        ..process::config(shared)
    };
    moved_dirs::check(env, shared, &|dir, _| Ok(Aof::open(env.clone(), dir, config.clone())?.0));
}

impl Store for Aof {
    const LOG_DIR: &str = "";
    const HAS_COLD_DIR: bool = false;
    const KEEPS_FILES_OPEN: bool = false;

    fn write(&self, row: u32, padding: &[u8], is_synced: bool) -> Result<()> {
        let ticket = self.append_tagged(row, padding)?;
        if is_synced { ticket.wait() } else { Ok(()) }
    }

    fn maintain(&self) -> Result<()> {
        self.seal().map(drop)
    }

    fn rows(&self) -> Result<BTreeSet<u32>> {
        self.cursor(CursorStart::First)?.map(|record| Ok(record?.tag)).collect()
    }

    fn shut_down(&self) -> Result<()> {
        self.close()
    }
}
