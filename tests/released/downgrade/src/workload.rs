//! The writes of each round, and a model of what the database must contain after any number of rounds.
//!
//! Rounds overwrite and delete each other's keys, so that each build has to change what the other one wrote.

use crate::Result;
use aidb::{DB, Index, IndexedMap, Json, KeyspaceOptions, MapDef, Postcard};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

const KEYS: u32 = 200;
const USERS: MapDef<u32, User, Json> = MapDef::new("users");
const BY_EMAIL: Index<User, String> = Index::unique("email", |user| Some(user.email.clone()));
const BY_TEAM: Index<User, u32> = Index::new("team", |user| Some(user.team));

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct User {
    email: String,
    team: u32,
}

/// Every round migrates all accounts to the next version, and opens one more.
#[derive(Debug, PartialEq, Serialize, Deserialize, postcard_schema::Schema)]
struct Account {
    migrations: u32,
}

enum Operation {
    Put { key: String, value: Vec<u8>, ttl: Option<Duration> },
    Merge { key: String, operand: Vec<u8> },
    Delete { key: String },
    DeleteRange { start: String, end: String },
    PutUser { id: u32, user: User },
    DeleteUser { id: u32 },
    Compact,
}

fn key(number: u32) -> String {
    format!("key-{number:03}")
}

fn value(seed: u32, len: u32) -> Vec<u8> {
    (0..len).map(|at| ((seed + at * 7) % 251) as u8).collect()
}

/// The compaction comes halfway, so that a round leaves every kind of operation both in tables and in the WAL.
fn operations(round: u32) -> impl Iterator<Item = Operation> {
    (0..400).map(move |step| {
        let seed = round * 1009 + step;
        let number = seed * 37 % KEYS;
        let id = seed % 23;
        let len = if step == 16 { 100_000 } else { [10, 100, 1500][step as usize % 3] };
        match step % 8 {
            _ if step == 200 => Operation::Compact,
            _ if step % 100 == 50 => Operation::DeleteRange { start: key(number), end: key(number + 15) },
            0..=2 => Operation::Put { key: key(number), value: value(seed, len), ttl: None },
            3 => Operation::Put { key: key(number), value: value(seed, len), ttl: Some(Duration::from_hours(24)) },
            4 => Operation::Merge { key: key(seed % 21), operand: value(seed, 10) },
            5 => Operation::Delete { key: key(number) },
            _ if step % 5 == 0 => Operation::DeleteUser { id },
            _ => Operation::PutUser { id, user: User { email: format!("{seed}@example.org"), team: seed % 7 } },
        }
    })
}

/// Returns the records that a round appends to the log.
pub fn records(round: u32) -> [Vec<u8>; 3] {
    [10, 1000, 50_000].map(|len| value(round, len))
}

fn open_users(db: &DB) -> aidb::Result<IndexedMap<u32, User, Json>> {
    db.migrate(USERS).with(BY_EMAIL).with(BY_TEAM).open()
}

const fn accounts_after(rounds: u32) -> MapDef<'static, u32, Account, Postcard> {
    MapDef::new("accounts").version(rounds + 1)
}

pub fn write(db: &DB, round: u32) -> Result {
    let migrate = |old: Account| Account { migrations: old.migrations + 1 };
    let accounts = db.migrate(accounts_after(round + 1)).from(round + 1, migrate).open()?;
    accounts.put(&round, &Account { migrations: 0 })?;

    let entries = db.keyspace("entries", KeyspaceOptions::default())?;
    let users = open_users(db)?;
    for operation in operations(round) {
        match operation {
            Operation::Put { key, value, ttl: None } => entries.put(key, value)?,
            Operation::Put { key, value, ttl: Some(ttl) } => entries.put_with_ttl(key, value, ttl)?,
            Operation::Merge { key, operand } => entries.merge(key, operand)?,
            Operation::Delete { key } => entries.delete(key)?,
            Operation::DeleteRange { start, end } => entries.delete_range(start..end)?,
            Operation::PutUser { id, user } => users.put(&id, &user)?,
            Operation::DeleteUser { id } => users.delete(&id)?,
            Operation::Compact => db.force_compaction()?,
        }
    }
    Ok(())
}

#[derive(Default)]
struct Model {
    /// Each key's value, and whether it expires.
    entries: BTreeMap<String, (Vec<u8>, bool)>,
    users: BTreeMap<u32, User>,
}

impl Model {
    fn after(rounds: u32) -> Model {
        let mut model = Model::default();
        for operation in (0..rounds).flat_map(operations) {
            match operation {
                Operation::Put { key, value, ttl } => _ = model.entries.insert(key, (value, ttl.is_some())),
                Operation::Merge { key, operand } => model.entries.entry(key).or_default().0.extend(operand),
                Operation::Delete { key } => _ = model.entries.remove(&key),
                Operation::DeleteRange { start, end } => model.entries.retain(|key, _| *key < start || *key >= end),
                Operation::PutUser { id, user } => _ = model.users.insert(id, user),
                Operation::DeleteUser { id } => _ = model.users.remove(&id),
                Operation::Compact => {}
            }
        }
        model
    }
}

/// Asserts that every way of reading `db` agrees with the model.
pub fn verify(db: &DB, rounds: u32) -> Result {
    let model = Model::after(rounds);

    let entries = db.keyspace("entries", KeyspaceOptions::default())?;
    let keys: Vec<String> = (0..KEYS).map(key).collect();
    for (key, found) in keys.iter().zip(entries.multi_get(&keys)?) {
        let expected = model.entries.get(key);
        assert!(found.as_deref() == expected.map(|(value, _)| &value[..]), "multi_get of {key}");
        assert!(entries.get(key)?.as_deref() == found.as_deref(), "get of {key}");
        assert_eq!(entries.ttl(key)?.is_some(), expected.is_some_and(|&(_, expires)| expires), "TTL of {key}");
    }
    let scanned = entries.iter().collect::<aidb::Result<Vec<_>>>()?;
    let expected = model.entries.iter().map(|(key, (value, _))| (key.as_bytes(), &value[..]));
    assert!(scanned.iter().map(|entry| (&entry.key[..], &entry.value[..])).eq(expected), "scan");

    let users = open_users(db)?;
    let mut rows: Vec<(u32, User)> = model.users.into_iter().collect();
    assert_eq!(users.iter().collect::<aidb::Result<Vec<_>>>()?, rows);
    for row in &rows {
        assert_eq!(users.by(BY_EMAIL).get(&row.1.email)?.as_ref(), Some(row));
    }
    rows.retain(|(_, user)| (2..6).contains(&user.team));
    rows.sort_by_key(|(id, user)| (user.team, *id));
    assert_eq!(users.by(BY_TEAM).range(2..6).collect::<aidb::Result<Vec<_>>>()?, rows);
    let report = users.check_indexes()?;
    assert!(report.is_ok(), "{report:?}");

    let accounts = db.map(accounts_after(rounds))?.iter().collect::<aidb::Result<Vec<_>>>()?;
    let expected: Vec<_> = (0..rounds).map(|round| (round, Account { migrations: rounds - round - 1 })).collect();
    assert_eq!(accounts, expected);

    let problems = db.validate_integrity()?.problems;
    assert!(problems.is_empty(), "{problems:?}");
    Ok(())
}
