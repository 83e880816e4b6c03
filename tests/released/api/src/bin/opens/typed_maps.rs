//! Replicated typed maps, and their backups.

use crate::{done, killed_after};
use aidb::{DB, MapDef, Postcard};
use aidb_released::nodes::{Node, take_ports};
use aidb_released::schemas::{Account, has_ttl};
use aidb_released::server::soon;
use aidb_released::typed_maps::{ACCOUNTS, ADD, ADDED, RAW, ROWS, TOTAL, TOTALS, open_all, rows};
use aidb_released::{Failure, ensure, has_other_version, is_refused, options};
use std::path::Path;

/// Decodes every stored value, but misreads the balance, so that only the recorded shape can reject it.
const MISREAD: MapDef<u32, (u32, u64, String), Postcard> = MapDef::new("accounts").version(3);

/// Lets two processes [`run`] the nodes, and kills each.
pub fn start(case: &Path) -> Result<usize, Failure> {
    let _ports = take_ports()?;
    killed_after("write-typed-maps", case)?;
    killed_after("read-typed-maps", case)?;
    Ok(ROWS as usize + 2)
}

/// Starts the nodes, compares the rows on each, and adds one. The second time the first node stays away.
pub fn run(case: &Path, is_again: bool) -> Result<(), Failure> {
    let dbs = open_all(case, &Node::all(case)?[usize::from(is_again)..])?;
    let sum = soon(|| Ok(dbs[0].invoke_once(ADDED.0, ADD, &ADDED.1)?))?;
    ensure(sum == ADDED.1, "a command has run twice")?;

    for db in &dbs {
        ensure(is_refused(db.map(MISREAD)), "a map opens with a type that misreads it")?;
        ensure(has_other_version(db.map(ACCOUNTS.version(2))), "a map opens with another version")?;
        let view = soon(|| Ok(db.snapshot()?))?;
        let found = view.map(ACCOUNTS)?.iter().collect::<aidb::Result<Vec<_>>>()?;
        ensure(found == rows(ROWS + u32::from(is_again)), "the accounts have changed")?;
        ensure(view.map(TOTALS)?.get(TOTAL)? == Some(ADDED.1), "the total has changed")?;
        let raw = view.iter().collect::<aidb::Result<Vec<_>>>()?;
        ensure(raw.len() == 1 && raw[0].value[..] == *RAW.1.as_bytes(), "the byte strings have changed")?;
    }

    soon(|| Ok(dbs[1].map(ACCOUNTS)?.put(&ROWS, &Account::new(ROWS))?))?;
    done()
}

/// Opens the backup as the embedded database that it is.
pub fn restore(case: &Path) -> Result<usize, Failure> {
    let db = DB::open(case.join("data"), options(case)?)?;
    ensure(is_refused(db.map(MISREAD)), "a map opens with a type that misreads it")?;
    let accounts = db.map(ACCOUNTS)?;
    ensure(accounts.iter().collect::<aidb::Result<Vec<_>>>()? == rows(ROWS), "the accounts have changed")?;
    for id in 0..ROWS {
        ensure(accounts.ttl(&id)?.is_some() == has_ttl(id), "a row has the wrong expiry")?;
    }

    ensure(db.map(TOTALS)?.get(TOTAL)? == Some(ADDED.1), "the total has changed")?;
    ensure(db.get(RAW.0)?.as_deref() == Some(RAW.1.as_bytes()), "the byte strings have changed")?;
    Ok(ROWS as usize + 2)
}
