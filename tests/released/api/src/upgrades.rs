//! The maps of the `upgrade` fixtures, which one call migrates, splits and indexes together.
//!
//! Released fixtures contain exactly these maps and rows, so they must not change.

use crate::schemas::{Account, Accounts, ROWS};
use aidb::{DB, Index, IndexedMap, Map, MapDef, Postcard};
use std::cmp::Reverse;

pub const ACCOUNTS_V1: Accounts = MapDef::new("accounts");
pub const ACCOUNTS: Accounts = MapDef::new("accounts").version(2);
/// Split off [`ACCOUNTS_V1`]. Its keys are in the opposite order, so the upgrade has to sort them.
pub const NOTES: MapDef<Reverse<u32>, String, Postcard> = MapDef::new("notes");
pub const BY_BALANCE: Index<Account, i64> = Index::unique("balance", |account| Some(account.balance));

/// The sequence that has returned the IDs up to [`ROWS`].
pub const IDS: &str = "ids";

pub type Upgraded = (IndexedMap<u32, Account, Postcard>, Map<Reverse<u32>, String, Postcard>);

/// Upgrades the maps if necessary, and calls `visit` with the ID of each row that it converts.
pub fn upgrade(db: &DB, visit: impl Fn(u32) + Send) -> aidb::Result<Upgraded> {
    let in_cents = move |account: Account| {
        visit(account.id);
        account.in_cents()
    };
    let accounts = db.migrate(ACCOUNTS).from(1, in_cents).with(BY_BALANCE);
    let notes =
        db.migrate(NOTES).convert(ACCOUNTS_V1, NOTES, |id, account, rows| Ok(rows.put(&Reverse(id), &account.note)?));
    db.upgrade((accounts, notes))
}

/// Returns the rows from before the upgrade.
pub fn old_rows() -> impl DoubleEndedIterator<Item = (u32, Account)> {
    (0..ROWS).map(|id| (id, Account::new(id)))
}
