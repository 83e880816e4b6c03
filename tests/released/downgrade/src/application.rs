//! An application with a database, copies of it, and a record log.

use crate::{Result, workload};
use aidb::aof::{Aof, AofConfig, CursorStart};
use aidb::env::Env;
use aidb::lsm::merge::Append;
use aidb::{DB, Durability, KeyRing, Options, Release, backup};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub const SETUPS: [&str; 3] = ["plain", "blob-files", "encrypted"];

/// Returns options under which one round fills several tables and WAL segments.
pub fn options(setup: &str, compatible_with: Option<Release>) -> Result<Options> {
    let keys = KeyRing::new(1, [(1, [7; 32])])?;
    Ok(Options {
        compatible_with,
        durability: Durability::Os,
        memtable_bytes: 128 << 10,
        table_bytes: 64 << 10,
        wal_segment_bytes: 128 << 10,
        merge_operator: Some(Arc::new(Append::new(""))),
        separated_value_bytes_min: (setup == "blob-files").then_some(512),
        encryption: (setup == "encrypted").then_some(keys),
        ..Options::default()
    })
}

pub struct Application {
    dir: PathBuf,
    db: DB,
    log: Aof,
}

impl Application {
    pub fn open(dir: &Path, options: Options) -> Result<Application> {
        let mut config = AofConfig::builder();
        if let Some(keys) = &options.encryption {
            config = config.encryption(keys.clone());
        }
        let db = DB::open(dir.join("db"), options)?;
        let (log, _) = Aof::open(Env::current(), dir.join("log"), config.build()?)?;
        Ok(Application { dir: dir.to_owned(), db, log })
    }

    /// Writes the round `round`. All rounds share one backup directory, so that each build adds to the other's backups.
    pub fn write(&self, round: u32) -> Result {
        workload::write(&self.db, round)?;
        self.db.checkpoint(self.dir.join(format!("checkpoint-{}", round + 1)))?;
        self.db.backup(self.dir.join("backups"))?;

        for record in workload::records(round) {
            self.log.append_sync(&record)?;
        }
        Ok(())
    }

    pub fn verify(&self, rounds: u32) -> Result {
        let records = self.log.cursor(CursorStart::First)?.map(|record| record.map(|record| record.bytes.to_vec()));
        let records = records.collect::<aidb::Result<Vec<_>>>()?;
        assert!(records.into_iter().eq((0..rounds).flat_map(workload::records)), "the log has other records");
        workload::verify(&self.db, rounds)
    }

    pub fn close(self) -> Result {
        self.log.close()?;
        Ok(self.db.close()?)
    }
}

/// Verifies the latest checkpoint and the latest backup, without opening the database that they came from.
pub fn verify_copies(dir: &Path, options: &Options, rounds: u32) -> Result {
    let restored = dir.join(format!("restored-{rounds}"));
    backup::restore_in(&Env::current(), dir.join("backups"), None, &restored, options.encryption.as_ref())?;

    for copy in [restored, dir.join(format!("checkpoint-{rounds}"))] {
        let db = DB::open(copy, Options { create_if_missing: false, ..options.clone() })?;
        workload::verify(&db, rounds)?;
        db.close()?;
    }
    Ok(())
}
