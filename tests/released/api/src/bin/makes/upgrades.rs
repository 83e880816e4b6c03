//! Databases after an upgrade of several maps, and one that was killed during it.

use crate::CENTURY;
use crate::databases::small;
use crate::killed;
use crate::stores::Maker;
use aidb::{DB, Durability, Options};
use aidb_released::schemas::{INTERRUPTED, ROWS, has_ttl};
use aidb_released::upgrades::{ACCOUNTS_V1, IDS, old_rows, upgrade};
use aidb_released::{Failure, ensure, keys};
use std::path::Path;

/// By this row, the upgrade has written tables and sorted runs.
const INTERRUPTED_ROW: u32 = 400;

fn populate(case: &Path) -> Result<DB, Failure> {
    let db = DB::open(case.join("data"), Options { encryption: keys(case)?, durability: Durability::Os, ..small() })?;
    let accounts = db.map(ACCOUNTS_V1)?;
    for (id, account) in old_rows() {
        if has_ttl(id) {
            accounts.put_with_ttl(&id, &account, CENTURY)?;
        } else {
            accounts.put(&id, &account)?;
        }
    }

    let ids = db.sequence(IDS)?;
    while ids.next()? < u64::from(ROWS) {}
    Ok(db)
}

pub fn write_until_killed(case: &Path) -> Result<(), Failure> {
    upgrade(&populate(case)?, |id| {
        if id == INTERRUPTED_ROW {
            println!("1");
            loop {
                std::thread::park();
            }
        }
    })?;
    Err("the upgrade has finished".into())
}

impl Maker<'_> {
    pub fn upgrades(&self) -> Result<(), Failure> {
        let db = populate(&self.case("upgrade", "finished")?)?;
        upgrade(&db, drop)?;
        db.backup(self.case("upgrade-backup", "finished")?.join("data"))?;
        db.close()?;

        for (name, is_encrypted) in [("killed", false), ("encrypted-killed", true)] {
            let case = self.case("upgrade", name)?;
            if is_encrypted {
                std::fs::write(case.join("keys"), format!("1 {}\n", "5d".repeat(32)))?;
            }
            std::fs::write(case.join(INTERRUPTED), "upgrade")?;
            ensure(killed("write-upgrade", &case, 1)? == 1, "the upgrade was not interrupted")?;
        }
        Ok(())
    }
}
