//! The typed maps and commands of the `typed-map` fixtures, whose nodes are described as in [`map`](crate::map).
//!
//! Released fixtures contain exactly these maps and rows, so they must not change.

use crate::nodes::Node;
use crate::schemas::{Account, Accounts};
use crate::{Failure, map};
use aidb::replicated::{CommandDef, Data, Replicated};
use aidb::{Json, MapDef, Postcard};
use std::path::Path;

/// Enough rows to fill several memtables.
pub const ROWS: u32 = 200;

pub const ACCOUNTS: Accounts = MapDef::new("accounts").version(3);
pub const TOTALS: MapDef<String, i64, Json> = MapDef::new("totals");
/// Adds its argument to the row [`TOTAL`], and returns the sum.
pub const ADD: CommandDef<i64, i64, Postcard> = CommandDef::new("add");
pub const TOTAL: &str = "total";
/// The idempotency key of the only call of [`ADD`], and its argument.
pub const ADDED: (&str, i64) = ("first deposit", 250);
/// A byte string entry, which lives apart from the maps.
pub const RAW: (&str, &str) = ("accounts", "not a row");

fn add(data: &mut Data<'_>, amount: i64) -> aidb::Result<i64> {
    let sum = data.map(TOTALS)?.update(TOTAL, |total| Some(total.unwrap_or(0) + amount))?;
    Ok(sum.unwrap_or(0))
}

pub fn open_all(case: &Path, nodes: &[Node]) -> Result<Vec<Replicated>, Failure> {
    nodes.iter().map(|node| map::open(case, node, map::cluster(case, node)?.define(ADD, add))).collect()
}

/// Returns the first `count` rows of [`ACCOUNTS`].
pub fn rows(count: u32) -> Vec<(u32, Account)> {
    (0..count).map(|id| (id, Account::new(id))).collect()
}
