//! Checks the maps of a finished upgrade, and repeats an interrupted one.

use crate::{done, killed_after};
use aidb::{DB, backup};
use aidb_released::schemas::{Account, INTERRUPTED, ROWS, has_ttl};
use aidb_released::upgrades::{ACCOUNTS, ACCOUNTS_V1, BY_BALANCE, IDS, NOTES, old_rows, upgrade};
use aidb_released::{Failure, ensure, has_other_version, is_refused, options};
use std::cmp::Reverse;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// Checks all maps, also after a write, a kill and a compaction.
pub fn open(case: &Path) -> Result<usize, Failure> {
    let db = DB::open(case.join("data"), options(case)?)?;
    let was_interrupted = case.join(INTERRUPTED).exists();
    if was_interrupted {
        let rows = db.map(ACCOUNTS_V1)?.iter().collect::<aidb::Result<Vec<_>>>()?;
        ensure(rows.into_iter().eq(old_rows()), "the interrupted upgrade has changed the old rows")?;
        ensure(db.map_version(NOTES.name())?.is_none(), "the interrupted upgrade has left a new map")?;
    } else {
        ensure(has_other_version(db.map(ACCOUNTS_V1)), "a map opens with its previous version")?;
        ensure(is_refused(db.map(ACCOUNTS)), "a map opens without its index")?;
    }

    let visits = AtomicU32::new(0);
    upgrade(&db, |_| _ = visits.fetch_add(1, Relaxed))?;
    ensure(visits.into_inner() == if was_interrupted { ROWS } else { 0 }, "the upgrade converts the wrong rows")?;
    ensure(db.sequence(IDS)?.next()? > u64::from(ROWS), "the sequence repeats an ID")?;
    check(&db, &account(1))?;
    db.close()?;

    killed_after("write-upgrade", case)?;
    let db = DB::open(case.join("data"), options(case)?)?;
    db.force_compaction()?;
    check(&db, &changed_account()).map_err(|why| format!("killed and compacted: {why}"))?;
    db.close()?;
    Ok(2 * ROWS as usize)
}

pub fn restore(case: &Path) -> Result<usize, Failure> {
    let restored = case.join("restored");
    std::fs::create_dir(&restored)?;
    backup::restore(case.join("data"), None, restored.join("data"))?;
    open(&restored)
}

/// Changes an indexed field, which has to find the row's old index entry through the stored reverse index.
pub fn write(case: &Path) -> Result<(), Failure> {
    let db = DB::open(case.join("data"), options(case)?)?;
    upgrade(&db, drop)?.0.put(&1, &changed_account())?;
    done()
}

fn account(id: u32) -> Account {
    Account::new(id).in_cents()
}

/// Returns a row 1 that keeps its position in the index.
fn changed_account() -> Account {
    Account { balance: account(1).balance + 1, ..account(1) }
}

fn check(db: &DB, row_1: &Account) -> Result<(), Failure> {
    let (accounts, notes) = upgrade(db, drop)?;
    let report = accounts.check_indexes()?;
    ensure(report.is_ok() && report.rows == u64::from(ROWS), &format!("the index is wrong: {report:?}"))?;

    let by_balance = accounts.by(BY_BALANCE).iter().collect::<aidb::Result<Vec<_>>>()?;
    ensure(by_balance.iter().map(|row| row.0).eq(0..ROWS), "the index returns the wrong rows")?;
    for (id, found) in by_balance {
        ensure(if id == 1 { found == *row_1 } else { found == account(id) }, "an account has changed")?;
        ensure(notes.ttl(&Reverse(id))?.is_some() == has_ttl(id), "a converted row has the wrong expiry")?;
    }

    let expected = old_rows().rev().map(|(id, account)| (Reverse(id), account.note));
    ensure(notes.iter().collect::<aidb::Result<Vec<_>>>()?.into_iter().eq(expected), "the notes have changed")
}
