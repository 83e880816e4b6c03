//! The versioned, indexed and copied maps of the `schema` fixtures.
//!
//! Released fixtures contain exactly these maps and rows, so they must not change.

use crate::Failure;
use aidb::typed::StepOutput;
use aidb::{DB, Index, IndexedMap, MapDef, Postcard};
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Names the job during which the writer was killed.
pub const INTERRUPTED: &str = "interrupted";
/// Enough rows for a job to commit three batches.
pub const ROWS: u32 = 600;

#[derive(Debug, Deserialize, PartialEq, Serialize, postcard_schema::Schema)]
pub struct Account {
    pub id: u32,
    pub balance: i64,
    pub note: String,
}

impl Account {
    pub fn new(id: u32) -> Account {
        Account { id, balance: i64::from(id) - 100, note: format!("note {id:04} ").repeat(100) }
    }

    /// Converts the balance to cents, which shows whether a row was converted exactly once.
    pub fn in_cents(self) -> Account {
        Account { balance: self.balance * 100, ..self }
    }
}

pub fn has_ttl(id: u32) -> bool {
    id % 7 == 0
}

pub type Accounts = MapDef<'static, u32, Account, Postcard>;

pub const MIGRATED_V1: Accounts = MapDef::new("migrated").version(1);
pub const MIGRATED: Accounts = MapDef::new("migrated").version(2);
pub const INDEXED: Accounts = MapDef::new("indexed");
pub const MOVED: Accounts = MapDef::new("moved");
pub const COPIED: Accounts = MapDef::new("copied");

pub const BY_BALANCE: Index<Account, i64> = Index::unique("balance", |account| {
    visit_row();
    Some(account.balance)
});
pub const BY_TEAM: Index<Account, i64> =
    Index::new("team", |account: &Account| (account.id >= 10).then_some(i64::from(account.id % 10))).version(2);
pub const BY_DIVISOR: Index<Account, i64> =
    Index::multi("divisor", |account| (2..5).filter(|divisor| i64::from(account.id) % divisor == 0).collect());

pub fn open_indexed(db: &DB) -> aidb::Result<IndexedMap<u32, Account, Postcard>> {
    db.migrate(INDEXED).with(BY_TEAM).with(BY_DIVISOR).with(BY_BALANCE).open()
}

#[derive(Debug, PartialEq)]
pub struct Label(String);
aidb::key_newtype!(Label(String));

/// The key types that 0.4.0 added.
pub type Sample = (f64, f32, SystemTime, Label);
pub const SAMPLES: MapDef<Sample, Label> = MapDef::new("samples");

/// Returns the entries of [`SAMPLES`] in key order.
pub fn samples() -> Vec<(Sample, Label)> {
    let offset = Duration::new(1_000_000_000, 500);
    let sample = |number: f64| {
        let time = if number < 0.0 { UNIX_EPOCH - offset } else { UNIX_EPOCH + offset };
        ((number, -number as f32, time, Label("a\0b".into())), Label(number.to_string()))
    };
    [f64::NEG_INFINITY, -1.5, 0.0, 0.1, f64::INFINITY].map(sample).into()
}

// This is a static because an index function cannot capture anything.
static VISITS: AtomicU32 = AtomicU32::new(0);

fn visit_row() {
    VISITS.fetch_add(1, Relaxed);
}

fn convert(account: Account) -> Account {
    visit_row();
    account.in_cents()
}

/// A resumable pass over a map.
#[derive(Clone, Copy, PartialEq)]
pub enum Job {
    Migration,
    IndexBuild,
    Copy,
}

impl Job {
    pub const ALL: [Job; 3] = [Job::Migration, Job::IndexBuild, Job::Copy];

    pub fn name(self) -> &'static str {
        match self {
            Job::Migration => "migration",
            Job::IndexBuild => "index-build",
            Job::Copy => "copy",
        }
    }

    pub fn interrupted_in(case: &Path) -> Option<Job> {
        let name = std::fs::read_to_string(case.join(INTERRUPTED)).ok()?;
        Job::ALL.into_iter().find(|job| job.name() == name)
    }

    /// Runs what is left of the job, and returns the number of rows that it visited.
    pub fn run(self, db: &DB) -> Result<u32, Failure> {
        VISITS.store(0, Relaxed);
        match self {
            Job::Migration => drop(db.migrate(MIGRATED).from(1, convert).open()?),
            Job::IndexBuild => drop(open_indexed(db)?),
            Job::Copy => {
                let step = |id, account, rows: &mut StepOutput<'_, _, _, _>| Ok(rows.put(&id, &convert(account))?);
                db.migrate(COPIED).move_from(MOVED, COPIED, step).open()?;
            }
        }
        Ok(VISITS.load(Relaxed))
    }
}
