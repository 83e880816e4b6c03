//! Declared indexes against handwritten ones, native_db and SQLite, and a migration against a plain rewrite.
//!
//! Usage: `indexes DIRECTORY [MIGRATED_ROWS]`. It creates and removes a subdirectory, and reports the CPU time of all
//! threads. AiDb and SQLite write each commit to the operating system without a sync. native_db always syncs a file, so
//! it runs in memory, which favors it. Peak memory is read from `/proc`, so this needs Linux.

use aidb::{DB, Durability, Index, IndexedMap, Map, MapDef, Postcard, WriteBatch};
use native_db::{Models, ToKey, native_db};
use native_model::{Model, native_model};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use std::hint::black_box;
use std::path::{Path, PathBuf};

const ROUNDS: usize = 3;
const USER_COUNT: u64 = 50_000;
const TEAMS: u64 = 1000;

const USERS: MapDef<u64, User, Postcard> = MapDef::new("users");
const BY_EMAIL: Index<User, String> = Index::unique("email", |user| Some(user.email.clone()));
const BY_TEAM: Index<User, u32> = Index::new("team", |user| Some(user.team));

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

#[derive(Serialize, Deserialize, postcard_schema::Schema)]
#[native_model(id = 1, version = 1)]
#[native_db]
struct User {
    #[primary_key]
    id: u64,
    #[secondary_key(unique)]
    email: String,
    #[secondary_key]
    team: u32,
    name: String,
}

fn email(id: u64) -> String {
    format!("{:016x}@example.org", id.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

fn user(id: u64) -> User {
    User { id, email: email(id), team: (id % TEAMS) as u32, name: "Augusta Ada King, Countess of Lovelace".into() }
}

trait UserStore {
    fn put_user(&self, user: User) -> Result;
    fn by_email(&self, email: &str) -> Result<Option<User>>;
    fn by_teams(&self, from: u32, until: u32) -> Result<Vec<User>>;
}

impl UserStore for IndexedMap<u64, User, Postcard> {
    fn put_user(&self, user: User) -> Result {
        Ok(self.put(&user.id, &user)?)
    }

    fn by_email(&self, email: &str) -> Result<Option<User>> {
        Ok(self.by(BY_EMAIL).get(email)?.map(|(_, user)| user))
    }

    fn by_teams(&self, from: u32, until: u32) -> Result<Vec<User>> {
        self.by(BY_TEAM).range(from..until).map(|row| Ok(row?.1)).collect()
    }
}

struct ByHand {
    db: DB,
    users: Map<u64, User, Postcard>,
    emails: Map<String, u64>,
    teams: Map<(u32, u64), ()>,
}

impl UserStore for ByHand {
    fn put_user(&self, user: User) -> Result {
        self.db.try_transact(|tx| {
            if let Some(old) = tx.map(&self.users).get(&user.id)? {
                tx.map(&self.emails).delete(&old.email)?;
                tx.map(&self.teams).delete(&(old.team, old.id))?;
            }
            if tx.map(&self.emails).contains_key(&user.email)? {
                return Err("duplicate".into());
            }
            tx.map(&self.emails).put(&user.email, &user.id)?;
            tx.map(&self.teams).put(&(user.team, user.id), &())?;
            Ok(tx.map(&self.users).put(&user.id, &user)?)
        })
    }

    fn by_email(&self, email: &str) -> Result<Option<User>> {
        let snapshot = self.db.snapshot();
        let Some(id) = snapshot.map(&self.emails).get(email)? else { return Ok(None) };
        Ok(snapshot.map(&self.users).get(&id)?)
    }

    fn by_teams(&self, from: u32, until: u32) -> Result<Vec<User>> {
        let snapshot = self.db.snapshot();
        let keys = snapshot.map(&self.teams).range((from, 0)..(until, 0)).keys();
        keys.map(|key| Ok(snapshot.map(&self.users).get(&key?.1)?.ok_or("no such user")?)).collect()
    }
}

impl UserStore for native_db::Database<'_> {
    fn put_user(&self, user: User) -> Result {
        let tx = self.rw_transaction()?;
        tx.upsert(user)?;
        Ok(tx.commit()?)
    }

    fn by_email(&self, email: &str) -> Result<Option<User>> {
        Ok(self.r_transaction()?.get().secondary(UserKey::email, email)?)
    }

    fn by_teams(&self, from: u32, until: u32) -> Result<Vec<User>> {
        self.r_transaction()?.scan().secondary::<User>(UserKey::team)?.range(from..until)?.map(|row| Ok(row?)).collect()
    }
}

const SQL_SCHEMA: &str = "PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF;
    PRAGMA cache_size = -262144;
    CREATE TABLE users (id INTEGER PRIMARY KEY, email TEXT UNIQUE, team INTEGER, name TEXT);
    CREATE INDEX teams ON users (team);";

fn sql_user(row: &rusqlite::Row<'_>) -> rusqlite::Result<User> {
    Ok(User { id: row.get(0)?, email: row.get(1)?, team: row.get(2)?, name: row.get(3)? })
}

impl UserStore for rusqlite::Connection {
    fn put_user(&self, user: User) -> Result {
        let sql =
            "INSERT INTO users VALUES (?1, ?2, ?3, ?4) ON CONFLICT (id) DO UPDATE SET email = ?2, team = ?3, name = ?4";
        self.prepare_cached(sql)?.execute((user.id, user.email, user.team, user.name))?;
        Ok(())
    }

    fn by_email(&self, email: &str) -> Result<Option<User>> {
        Ok(Some(self.prepare_cached("SELECT * FROM users WHERE email = ?1")?.query_row([email], sql_user)?))
    }

    fn by_teams(&self, from: u32, until: u32) -> Result<Vec<User>> {
        let mut query = self.prepare_cached("SELECT * FROM users WHERE team >= ?1 AND team < ?2 ORDER BY team")?;
        query.query_map([from, until], sql_user)?.map(|row| Ok(row?)).collect()
    }
}

fn open(dir: &Path) -> Result<DB> {
    Ok(DB::builder(dir).memory(256 << 20).durability(Durability::Os).open()?)
}

/// Returns the CPU time of `work`, in microseconds.
fn cpu_time(work: impl FnOnce() -> Result) -> Result<f64> {
    let start = clock_gettime(ClockId::ProcessCPUTime);
    work()?;
    let spent = clock_gettime(ClockId::ProcessCPUTime) - start;
    Ok(spent.tv_sec as f64 * 1e6 + spent.tv_nsec as f64 / 1e3)
}

/// Prints the time of each store per call of `operation`. They take turns, so that noise affects them alike.
fn compare(name: &str, stores: &[&dyn UserStore], calls: u64, operation: fn(&dyn UserStore, u64) -> Result) -> Result {
    const TURNS: u64 = 10;
    let mut times = vec![0.0; stores.len()];
    for turn in 0..TURNS {
        for (store, time) in stores.iter().zip(&mut times) {
            *time += cpu_time(|| {
                for call in turn * calls / TURNS..(turn + 1) * calls / TURNS {
                    operation(*store, call * 7919 % USER_COUNT)?;
                }
                Ok(())
            })?;
        }
    }
    println!("{name:16}{}", String::from_iter(times.iter().map(|time| format!("{:11.2}", time / calls as f64))));
    Ok(())
}

fn indexes(dir: &Path) -> Result {
    let declared_db = open(&dir.join("declared"))?;
    let declared = declared_db.migrate(USERS).with(BY_EMAIL).with(BY_TEAM).open()?;
    let db = open(&dir.join("by-hand"))?;
    let (emails, teams) = (db.map(MapDef::new("emails"))?, db.map(MapDef::new("teams"))?);
    let by_hand = ByHand { users: db.map(USERS)?, emails, teams, db };
    let mut models = Models::new();
    models.define::<User>()?;
    let native = native_db::Builder::new().create_in_memory(&models)?;
    let sqlite = rusqlite::Connection::open(dir.join("sqlite"))?;
    sqlite.execute_batch(SQL_SCHEMA)?;

    let stores: [&dyn UserStore; 4] = [&declared, &by_hand, &native, &sqlite];
    println!("microseconds       declared    by hand  native_db     SQLite");
    compare("put", &stores, USER_COUNT, |store, id| store.put_user(user(id)))?;
    for place in ["memtable", "tables"] {
        compare(&format!("lookup, {place}"), &stores, 2 * USER_COUNT, |store, id| {
            let id = id * 31 % USER_COUNT;
            assert_eq!(black_box(store.by_email(&email(id))?).map(|user| user.id), Some(id));
            Ok(())
        })?;
        compare(&format!("range, {place}"), &stores, 2000, |store, id| {
            let team = (id % (TEAMS - 1)) as u32;
            assert_eq!(black_box(store.by_teams(team, team + 2)?).len(), 100);
            Ok(())
        })?;
        declared_db.flush()?;
        by_hand.db.flush()?;
    }
    Ok(())
}

/// Rewrites `rows` values, and prints the time and the peak memory.
fn migration(dir: &Path, rows: u64, is_declared: bool) -> Result {
    const OLD: MapDef<u64, (String, u64), Postcard> = MapDef::new("accounts");
    let convert = |(email, balance): (String, u64)| (email, balance * 100);
    let db = open(dir)?;
    db.map(OLD)?.ingest((0..rows).map(|id| (id, (email(id), id))))?;
    std::fs::write("/proc/self/clear_refs", "5")?;

    let time = cpu_time(|| {
        if is_declared {
            db.migrate(OLD.version(2)).from(1, convert).open()?;
        } else {
            let accounts = db.map(OLD)?;
            let mut batch = WriteBatch::new();
            for row in accounts.iter().without_caching() {
                let (id, account) = row?;
                batch.map(&accounts).put(&id, &convert(account))?;
                if batch.bytes() >= 256 << 10 {
                    db.write(std::mem::take(&mut batch))?;
                }
            }
            db.write(batch)?;
        }
        Ok(db.flush()?)
    })?;
    let status = std::fs::read_to_string("/proc/self/status")?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap_or_default().trim();
    println!("{} of {rows} rows: {:.2} s, peak {peak}", if is_declared { "migration" } else { "rewrite" }, time / 1e6);
    db.close()?;
    Ok(std::fs::remove_dir_all(dir)?)
}

fn main() -> Result {
    let mut arguments = std::env::args().skip(1);
    let parent = PathBuf::from(arguments.next().ok_or("usage: indexes DIRECTORY [MIGRATED_ROWS]")?);
    let rows: u64 = arguments.next().map_or(Ok(10_000_000), |rows| rows.parse())?;
    let dir = parent.join(format!("indexes-{}", std::process::id()));

    migration(&dir, rows / 3, true)?;
    for _ in 0..ROUNDS {
        migration(&dir, rows, true)?;
        migration(&dir, rows, false)?;
    }
    for _ in 0..ROUNDS {
        indexes(&dir)?;
        std::fs::remove_dir_all(&dir)?;
    }
    Ok(())
}
