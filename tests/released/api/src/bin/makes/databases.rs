//! Databases: steps of a few operations each, which are written to a database and to a [`Model`].

use crate::{expect, killed, noise, text};
use aidb::{
    ColdStorage, Compression, DB, Durability, Keyspace, KeyspaceOptions, Options, TransactionOptions, WriteBatch,
    WriteOptions,
};
use aidb_released::{Entries, Entry, Failure, keys, keyspace_options, now_ms, operator};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

const KEYS: u64 = 3000;
const CENTURY: Duration = Duration::from_secs(100 * 365 * 86_400);
/// The default keyspace, one for each other operator, and one of another compression.
const KEYSPACES: [&str; 5] = ["", "joined", "largest", "smallest", "Größe ☃"];

type Bytes = Vec<u8>;

/// An operation on a keyspace.
enum Do {
    Put(&'static str, Bytes, Bytes),
    Lease(&'static str, Bytes, Bytes, Duration),
    Merge(&'static str, Bytes, Bytes),
    Delete(&'static str, Bytes),
    DeleteRange(&'static str, Bytes, Bytes),
}

fn key(number: u64) -> Bytes {
    format!("key:{:05}", number % KEYS).into_bytes()
}

/// The writes of the `n`th commit. After 3,000 of them every key was written, and many more than once.
fn step(n: u64) -> Vec<Do> {
    let name = |name: &str, of: u64| format!("{name}:{:03}", n % of).into_bytes();
    let mut all = vec![
        Do::Put("", b"last".to_vec(), n.to_string().into_bytes()),
        Do::Put("", key(n * 1009), text(n, 30 + n as usize * 7 % 200)),
    ];
    if n % 3 == 0 {
        all.push(Do::Put("", key(n * 613), text(n + 1_000_000, 60)));
        all.push(Do::Put("Größe ☃", name("größe", 400), text(n, 20 + n as usize % 90)));
    }
    if n % 5 == 0 {
        all.push(Do::Merge("", name("count", 50), (n as i64 * 31 - 40_000).to_le_bytes().to_vec()));
    }
    if n % 7 == 0 {
        all.push(Do::Delete("", key(n * 31)));
    }
    if n % 11 == 0 {
        all.push(Do::Merge("joined", name("list", 20), format!("item {n}").into_bytes()));
        all.push(Do::Merge("largest", name("peak", 20), text(n * 37 % 1000, 12)));
        all.push(Do::Merge("smallest", name("peak", 20), text(n * 37 % 1000, 12)));
    }
    if n % 17 == 0 {
        all.push(Do::Lease("", name("lease", 2000), text(n, 40), CENTURY));
        all.push(Do::Lease("", name("gone", 2000), text(n, 40), Duration::from_millis(1)));
    }
    if n % 97 == 0 {
        all.push(Do::Put("", name("large", 20), text(n, 1500 + n as usize * 5)));
    }
    if n % 400 == 399 {
        all.push(Do::DeleteRange("", key(n * 3), key(n * 3 + 60)));
    }
    all
}

/// The expected content of a database, worked out without one.
#[derive(Clone, Default)]
pub struct Model(BTreeMap<(String, Bytes), (Bytes, u64)>);

impl Model {
    pub fn after(steps: u64) -> Model {
        let mut model = Model::default();
        (0..steps).flat_map(step).for_each(|operation| model.apply(&operation));
        model
    }

    fn apply(&mut self, operation: &Do) {
        match operation {
            Do::Put(place, key, value) => self.put(place, key, value, 0),
            Do::Lease(place, key, value, ttl) => self.put(place, key, value, now_ms() + ttl.as_millis() as u64),
            Do::Delete(place, key) => drop(self.0.remove(&(place.to_string(), key.clone()))),
            Do::DeleteRange(place, from, to) => {
                self.0.retain(|(of, key), _| of != place || key < from || key >= to);
            }
            Do::Merge(place, key, operand) => {
                let old = self.0.get(&(place.to_string(), key.clone())).map(|(value, _)| value.clone());
                let number = |bytes: &[u8]| i64::from_le_bytes(bytes.try_into().expect("8 bytes"));
                let new = match (*place, old) {
                    (_, None) => operand.clone(),
                    ("", Some(old)) => (number(&old) + number(operand)).to_le_bytes().to_vec(),
                    ("joined", Some(old)) => [&old[..], operand].join(&b","[..]),
                    ("largest", Some(old)) => old.max(operand.clone()),
                    (_, Some(old)) => old.min(operand.clone()),
                };
                self.put(place, key, &new, 0);
            }
        }
    }

    pub fn put(&mut self, place: &str, key: &[u8], value: &[u8], expires_ms: u64) {
        self.0.insert((place.to_owned(), key.to_vec()), (value.to_vec(), expires_ms));
    }

    pub fn entries(&self) -> Entries {
        self.0.iter().map(|(key, (value, expires_ms))| (key.clone(), Entry::of(value, *expires_ms))).collect()
    }
}

/// A database with its keyspaces, and what it should hold.
pub struct Writer {
    pub db: DB,
    keyspaces: BTreeMap<&'static str, Keyspace>,
    pub model: Model,
}

impl Writer {
    pub fn open(dir: &Path, options: Options, model: Model) -> Result<Writer, Failure> {
        Writer::new(DB::open(dir, options)?, model)
    }

    pub fn new(db: DB, model: Model) -> Result<Writer, Failure> {
        let open = |name: &'static str| {
            let compression = (name == "Größe ☃").then_some(Compression::Snappy);
            db.keyspace(name, KeyspaceOptions { compression, ..keyspace_options(name) })
                .map(|keyspace| (name, keyspace))
        };
        let keyspaces = KEYSPACES.into_iter().filter(|name| !name.is_empty()).map(open).collect::<Result<_, _>>()?;
        Ok(Writer { db, keyspaces, model })
    }

    /// Writes `operations` as one batch.
    fn write(&mut self, operations: &[Do]) -> Result<(), Failure> {
        let mut batch = WriteBatch::new();
        for operation in operations {
            self.model.apply(operation);
            match operation {
                Do::Put("", key, value) => batch.put(key, value),
                Do::Put(place, key, value) => batch.put_in(&self.keyspaces[place], key, value),
                Do::Lease("", key, value, ttl) => batch.put_with_ttl(key, value, *ttl),
                Do::Lease(place, key, value, ttl) => batch.put_with_ttl_in(&self.keyspaces[place], key, value, *ttl),
                Do::Merge("", key, operand) => batch.merge(key, operand),
                Do::Merge(place, key, operand) => batch.merge_in(&self.keyspaces[place], key, operand),
                Do::Delete("", key) => batch.delete(key),
                Do::Delete(place, key) => batch.delete_in(&self.keyspaces[place], key),
                Do::DeleteRange("", from, to) => batch.delete_range(&from[..]..&to[..]),
                Do::DeleteRange(place, from, to) => batch.delete_range_in(&self.keyspaces[place], &from[..]..&to[..]),
            }
        }
        self.db.write_opt(batch, WriteOptions { durability: Some(Durability::Os) })?;
        Ok(())
    }

    pub fn steps(&mut self, steps: std::ops::Range<u64>) -> Result<(), Failure> {
        steps.map(step).try_for_each(|operations| self.write(&operations))
    }

    pub fn close(self, case: &Path) -> Result<(), Failure> {
        let levels: Vec<u64> = self.db.statistics().levels.iter().map(|level| level.files).collect();
        println!("tables by level: {levels:?}");
        self.db.close()?;
        expect(case, "expected.txt", &self.model.entries())
    }
}

/// Small everything, so that little data lies in tables of several levels.
pub fn small() -> Options {
    use Compression::{Lz4, None, Snappy, Zstd};
    Options {
        memtable_bytes: 64 << 10,
        table_bytes: 32 << 10,
        block_bytes: 1 << 10,
        level_bytes_base: 48 << 10,
        level_size_multiplier: 3,
        l0_compaction_files: 2,
        l0_stall_files: 8,
        levels_max: 5,
        wal_segment_bytes: 64 << 10,
        compression_per_level: vec![None, Snappy, Lz4, Lz4, Zstd],
        separated_value_bytes_min: Some(1 << 10),
        merge_operator: operator(""),
        ..Options::default()
    }
}

/// Makes all of them in `dir`.
pub fn make(dir: &Path) -> Result<(), Failure> {
    let case = |kind: &str, name: &str| {
        let case = dir.join(kind).join(name);
        std::fs::create_dir_all(&case).map(|()| case)
    };

    // Everything there is, with a checkpoint and two backups on the way.
    let (everything, checkpoint, backups) =
        (case("database", "everything")?, case("database", "checkpoint")?, case("backup", "two")?);
    let mut writer = Writer::open(&everything.join("data"), small(), Model::default())?;
    writer.steps(0..600)?;
    writer.db.backup(backups.join("data"))?;
    expect(&backups, "expected-1.txt", &writer.model.entries())?;
    writer.steps(600..1200)?;
    // So that small keyspaces have tables too.
    writer.db.flush()?;
    writer.db.checkpoint(checkpoint.join("data"))?;
    expect(&checkpoint, "expected.txt", &writer.model.entries())?;
    extremes(&mut writer)?;
    writer.db.backup(backups.join("data"))?;
    expect(&backups, "expected-2.txt", &writer.model.entries())?;
    // The end of them is in the log alone.
    writer.steps(1200..KEYS)?;
    writer.close(&everything)?;

    // As most programs do it.
    let defaults = case("database", "defaults")?;
    let db = DB::open(defaults.join("data"), Options::default())?;
    let mut model = Model::default();
    for n in 0..500 {
        let (key, value) = (key(n), text(n, 100));
        db.put(&key, &value)?;
        model.put("", &key, &value, 0);
    }
    db.close()?;
    expect(&defaults, "expected.txt", &model.entries())?;

    // Begun with one key, gone on with the next.
    let encrypted = case("database", "encrypted")?;
    let (first, second) = (format!("1 {}\n", "0f".repeat(32)), format!("2 {}\n", "a7".repeat(32)));
    std::fs::write(encrypted.join("keys"), &first)?;
    let mut writer =
        Writer::open(&encrypted.join("data"), Options { encryption: keys(&encrypted)?, ..small() }, Model::default())?;
    writer.steps(0..500)?;
    writer.db.close()?;
    std::fs::write(encrypted.join("keys"), first + &second)?;
    let options = Options { encryption: keys(&encrypted)?, ..small() };
    let mut writer = Writer::open(&encrypted.join("data"), options, writer.model)?;
    writer.steps(500..800)?;
    writer.close(&encrypted)?;

    // The last level in a directory of its own, which may be moved together with the database.
    let cold = case("database", "cold")?;
    let options = Options { cold: Some(ColdStorage::at(std::path::absolute(cold.join("cold"))?)), ..small() };
    let mut writer = Writer::open(&cold.join("data"), options, Model::default())?;
    writer.steps(0..800)?;
    writer.db.force_compaction()?;
    writer.steps(800..1000)?;
    println!("cold: {} of {} bytes", writer.db.statistics().cold_bytes(), writer.db.statistics().table_bytes());
    writer.close(&cold)?;

    // Killed in the middle of writes.
    let dead = case("database", "killed")?;
    let steps = killed("write-database", &dead.join("data"), 1200)?;
    expect(&dead, "expected.txt", &Model::after(steps).entries())?;
    expect(&dead, "expected-or.txt", &Model::after(steps + 1).entries())
}

/// Writes what lies at the edge of what can be stored, and by the other ways in.
fn extremes(writer: &mut Writer) -> Result<(), Failure> {
    let every_byte: Bytes = (0..=255).collect();
    writer.write(&[
        Do::Put("", Vec::new(), b"of the empty key".to_vec()),
        Do::Put("", b"empty".to_vec(), Vec::new()),
        Do::Put("", every_byte.clone(), every_byte),
        Do::Put("", vec![0xff; 65_535], b"of the longest key".to_vec()),
        Do::Put("", b"noise".to_vec(), noise(1, 30_000)),
        Do::Put("", b"long text".to_vec(), text(1, 100_000)),
    ])?;

    let ingested: Vec<(Bytes, Bytes)> =
        (0..200).map(|n| (format!("ingested:{n:03}").into_bytes(), text(n, 50))).collect();
    writer.db.ingest(ingested.iter().map(|(key, value)| (key, value)))?;
    ingested.iter().for_each(|(key, value)| writer.model.put("", key, value, 0));

    let mut transaction = writer.db.transaction(TransactionOptions::default());
    transaction.put("by a transaction", "yes")?;
    transaction.put_in(&writer.keyspaces["Größe ☃"], "by a transaction", "yes")?;
    transaction.commit()?;
    writer.model.put("", b"by a transaction", b"yes", 0);
    writer.model.put("Größe ☃", b"by a transaction", b"yes", 0);

    // Must not be back.
    let dropped = writer.db.keyspace("dropped", KeyspaceOptions::default())?;
    (0..100).try_for_each(|n| dropped.put(key(n), text(n, 50)))?;
    dropped.flush()?;
    writer.db.drop_keyspace("dropped")?;
    Ok(())
}

/// Writes step after step, and answers each with how many there are.
pub fn write_until_killed(dir: &Path) -> Result<(), Failure> {
    let mut writer = Writer::open(dir, small(), Model::default())?;
    for n in 0.. {
        writer.write(&step(n))?;
        println!("{}", n + 1);
    }
    Ok(())
}
