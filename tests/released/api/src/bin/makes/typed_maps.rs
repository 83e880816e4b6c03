//! A replicated map with typed maps that was killed, and its backup.

use crate::CENTURY;
use crate::killed;
use crate::maps::{founders, note_members};
use crate::stores::Maker;
use aidb_released::nodes::take_ports;
use aidb_released::schemas::has_ttl;
use aidb_released::typed_maps::{ACCOUNTS, ADD, ADDED, RAW, ROWS, open_all, rows};
use aidb_released::{Failure, ensure};
use std::path::Path;

pub fn write_until_killed(case: &Path) -> Result<(), Failure> {
    let nodes = founders();
    let dbs = open_all(case, &nodes)?;
    note_members(case, &dbs, &nodes)?;
    dbs[0].put(RAW.0, RAW.1)?;
    dbs[1].invoke_once(ADDED.0, ADD, &ADDED.1)?;
    for (id, account) in rows(ROWS) {
        let accounts = dbs[id as usize % dbs.len()].map(ACCOUNTS)?;
        if has_ttl(id) {
            accounts.put_with_ttl(&id, &account, CENTURY)?;
        } else {
            accounts.put(&id, &account)?;
        }
    }
    dbs[2].backup(case.join("backup"))?;

    println!("1");
    loop {
        std::thread::park();
    }
}

impl Maker<'_> {
    pub fn typed_maps(&self) -> Result<(), Failure> {
        let _ports = take_ports()?;
        let case = self.case("typed-map", "killed")?;
        ensure(killed("write-typed-maps", &case, 1)? == 1, "the writer has failed")?;
        Ok(std::fs::rename(case.join("backup"), self.case("typed-map-backup", "plain")?.join("data"))?)
    }
}
