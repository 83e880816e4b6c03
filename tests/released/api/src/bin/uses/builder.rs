//! The byte-level API added in 0.3.0: `Builder`, `Readable`, size estimates, iterator modes and `try_transact`.

use crate::Done;
use aidb::env::{Env, StdEnv};
use aidb::lsm::{ByteRange, LevelStatistics};
use aidb::{Builder, CompactionPause, DB, DbIterator, Durability, KeyIterator, Keyspace, KeyspaceOptions};
use aidb::{KeyspaceStatistics, Options, PrefixFilter, ReadOnly, Readable, Release, Result, TransactionOptions, Value};
use std::io;
use std::ops::Bound;
use std::path::Path;
use std::time::Duration;

pub const DAY: Duration = Duration::from_secs(86_400);
const FILTERS: [PrefixFilter; 2] = [PrefixFilter::fixed(4), PrefixFilter::delimited(b':')];

struct OneKey(&'static [u8]);

impl ByteRange for OneKey {
    fn byte_bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        (Bound::Included(self.0), Bound::Included(self.0))
    }
}

fn read(from: &impl Readable) -> Result<()> {
    let _: Option<Value> = from.get("a")?;
    assert!(from.contains_key("a")? && from.ttl("b")?.is_some_and(|ttl| ttl <= DAY));
    let scans = [from.range("a".."b"), from.range("b"..), from.range(.."b"), from.range(..="a"), from.prefix("a")];
    assert_eq!(scans.map(Iterator::count), [1; 5]);
    let bounds = (Bound::Included("a"), Bound::Unbounded);
    assert_eq!([from.iter(), from.range(..), from.range("a"..="b"), from.range(bounds)].map(Iterator::count), [2; 4]);
    assert_eq!(from.range(OneKey(b"b")).count(), 1);
    Ok(())
}

pub fn all(dir: &Path) -> Done {
    assert_eq!("0.3.0".parse::<Release>()?, Release::V0_3_0);
    assert_ne!(FILTERS[0], FILTERS[1]);
    let builder: Builder = DB::builder(dir)
        .options(Options::default())
        .memory(16 << 20)
        .durability(Durability::Os)
        .compatible_with(Release::V0_3_0)
        .keyspace("events", KeyspaceOptions::default())
        .prefix_filter("events", FILTERS[1]);
    let db: DB = builder.clone().open()?;
    let events: Keyspace = db.find_keyspace("events").ok_or("a declared keyspace is missing")?;
    db.put("a", "1")?;
    db.put_with_ttl("b", "2", DAY)?;
    events.put("a", "1")?;
    events.put_with_ttl("b", "2", DAY)?;

    reads(&db, &events, &builder.clone().open_read_only()?)?;
    read(&builder.open_read_only_in(StdEnv)?)?;
    transactions(&db)?;
    maintenance(&db, &events)?;
    db.close()?;
    DB::builder_in_memory().open_in(StdEnv)?.close()?;

    let (sender, receiver) = std::sync::mpsc::channel();
    StdEnv.spawn_blocking(Box::new(move || sender.send(StdEnv.may_block()).expect("the receiver waits")))?;
    assert!(receiver.recv()?);
    Ok(())
}

fn reads(db: &DB, events: &Keyspace, view: &ReadOnly) -> Result<()> {
    let snapshot = db.snapshot();
    let tx = db.transaction(TransactionOptions::default());
    read(db)?;
    read(events)?;
    read(&snapshot)?;
    read(&tx)?;

    let ttls: [Option<Duration>; 4] = [view.ttl("b")?, snapshot.ttl("b")?, tx.ttl("b")?, tx.ttl_in(events, "b")?];
    assert!(ttls.iter().all(Option::is_some));
    let pages: [DbIterator; 5] =
        [db.after("a"), events.after("a"), view.after("a"), snapshot.after("a"), tx.after("a")];
    assert_eq!(pages.map(Iterator::count), [1; 5]);

    let keys: KeyIterator = db.iter().after("").before("b").without_caching().keys();
    assert_eq!(keys.rev().collect::<Result<Vec<Vec<u8>>>>()?, [b"a"]);
    Ok(())
}

/// Uses `io::Error` as the application's error type, which needs its `From<aidb::Error>`.
fn transactions(db: &DB) -> io::Result<()> {
    let failed: io::Result<()> = db.try_transact(|tx| {
        tx.put("c", "3")?;
        Err(io::Error::other("roll back"))
    });
    assert!(failed.is_err() && !db.contains_key("c")?);
    db.try_transact_with(TransactionOptions::default(), |tx| Ok(tx.put("c", "3")?))
}

fn maintenance(db: &DB, events: &Keyspace) -> Result<()> {
    let pause: CompactionPause = db.pause_compactions()?;
    let _: [u64; 2] = [db.approximate_len()?, db.approximate_bytes(..)?];
    let _: [u64; 2] = [events.approximate_len()?, events.approximate_bytes("a"..)?];
    let statistics: KeyspaceStatistics = events.statistics();
    fields!(statistics => levels: Vec<LevelStatistics>, disk_bytes: u64, garbage_bytes: u64, memtable_bytes: u64);
    fields!(statistics => immutable_memtable_bytes: u64, pinned_bytes: u64, pending_compaction_bytes: u64);
    assert_ne!(statistics.clone(), KeyspaceStatistics::default());
    drop(pause);

    db.delete_prefix("a")?;
    events.delete_prefix("a")?;
    assert_eq!([db.iter().count(), events.iter().count()], [2, 1]);
    db.clear()?;
    events.clear()?;
    assert_eq!(db.iter().chain(events.iter()).count(), 0);
    Ok(())
}
