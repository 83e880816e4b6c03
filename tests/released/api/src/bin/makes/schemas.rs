//! Databases with versioned, indexed and copied maps, including one that was killed during each kind of job.

use crate::databases::small;
use crate::killed;
use crate::stores::Maker;
use aidb::{DB, Durability, Options};
use aidb_released::schemas::{Account, INDEXED, INTERRUPTED, Job, MIGRATED_V1, MOVED, ROWS, SAMPLES, has_ttl, samples};
use aidb_released::{Failure, keys};
use std::path::Path;
use std::time::Duration;

pub const CENTURY: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Fills the maps, and runs every job except the one that is to be interrupted.
fn populate(case: &Path) -> Result<DB, Failure> {
    let db = DB::open(case.join("data"), Options { encryption: keys(case)?, durability: Durability::Os, ..small() })?;
    for definition in [MIGRATED_V1, INDEXED, MOVED] {
        let map = db.map(definition)?;
        for id in 0..ROWS {
            if has_ttl(id) {
                map.put_with_ttl(&id, &Account::new(id), CENTURY)?;
            } else {
                map.put(&id, &Account::new(id))?;
            }
        }
    }
    for (key, value) in samples() {
        db.map(SAMPLES)?.put(&key, &value)?;
    }

    for job in Job::ALL {
        if Some(job) != Job::interrupted_in(case) {
            job.run(&db)?;
        }
    }
    Ok(db)
}

pub fn write_until_killed(case: &Path) -> Result<(), Failure> {
    Job::interrupted_in(case).ok_or("no job is named")?.run_until_killed(&populate(case)?)
}

impl Maker<'_> {
    pub fn schemas(&self) -> Result<(), Failure> {
        let db = populate(&self.case("schema", "finished")?)?;
        db.backup(self.case("schema-backup", "finished")?.join("data"))?;
        db.close()?;

        let case = self.case("schema", "encrypted")?;
        std::fs::write(case.join("keys"), format!("1 {}\n", "c4".repeat(32)))?;
        let db = populate(&case)?;
        db.force_compaction()?;
        db.close()?;

        for job in Job::ALL {
            let case = self.case("schema", &format!("{}-killed", job.name()))?;
            std::fs::write(case.join(INTERRUPTED), job.name())?;
            if killed("write-schemas", &case, 1)? != 1 {
                return Err(format!("the {} was not interrupted", job.name()).into());
            }
        }
        Ok(())
    }
}
