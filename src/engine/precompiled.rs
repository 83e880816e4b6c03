//! Instantiates the engine and the record log for [`StdEnv`], so that applications do not have to compile them.
//!
//! Both are generic over their environment, and generic code is normally compiled by the calling crate. Optimized
//! builds make one exception: they reuse an `#[inline(never)]` function that a dependency has already instantiated for
//! the same types. Every large operation therefore goes through such a function, whose only type parameter is the
//! environment, and this file calls them all.
//!
//! None of this code ever runs. The linker discards it, along with any operations that the application does not use.

use crate::MapDef;
use crate::aof::{Aof, AofConfig, CursorStart};
use crate::env::{Env, StdEnv};
use crate::{DB, Durability, Engine, KeyspaceOptions, Options, Result, TransactionOptions, WriteBatch, WriteOptions};
use std::path::Path;
use std::time::Duration;

type Instantiation = fn(&Path, &[u8]) -> Result<()>;

/// Forces code generation, because the compiler emits every static and the functions that it references.
#[expect(dead_code, reason = "only the compiler reads it")]
static INSTANTIATIONS: &[Instantiation] = &[
    |dir, key| engine(StdEnv, dir, key),
    transactions,
    maps,
    record_log,
    // Four test binaries would otherwise compile this copy of the engine.
    #[cfg(feature = "testing")]
    |dir, key| engine(crate::log::test_env::TestEnv::default(), dir, key),
    #[cfg(feature = "maintenance")]
    maintenance,
];

fn engine<E: Env>(env: E, dir: &Path, key: &[u8]) -> Result<()> {
    let db = Engine::open_in(env, dir, Options::default())?;
    db.sync_to(db.write(WriteBatch::new())?.lsn)?;
    db.persist(Durability::Sync)?;
    db.ingest([(key, key)])?;
    let _ = (db.get(key), db.contains_key(key), db.ttl(key), db.iter(), db.snapshot(), db.statistics());
    db.keyspace("", KeyspaceOptions::default())?.force_compaction()?;
    db.find_keyspace("");
    db.catalog()?.start_flush();
    db.default_keyspace().reader_at(None)?.get_cached(key);
    db.finish_write(db.begin_write(WriteBatch::new(), WriteOptions::default())?)?;
    db.drop_keyspace("")?;
    db.compact_range(key..)?;
    db.compact_in_steps(&mut |_| true)?;
    db.force_compaction()?;
    db.close()
}

fn transactions(dir: &Path, key: &[u8]) -> Result<()> {
    let db = DB::open(dir, Options::default())?;
    db.transact(TransactionOptions::default(), |_| Ok(()))?;
    let mut transaction = db.transaction(TransactionOptions::default());
    let _ = (transaction.get(key), transaction.get_for_update(key), transaction.iter());
    transaction.put(key, key)?;
    transaction.merge(key, key)?;
    transaction.commit().map(drop)
}

fn maps(dir: &Path, _: &[u8]) -> Result<()> {
    DB::open(dir, Options::default())?.map(MapDef::<(), ()>::new(""))?.put_if_absent(&(), &()).map(drop)
}

/// Operations for the two binaries. Few applications need them, so library-only builds skip them to save compile time.
#[cfg(feature = "maintenance")]
fn maintenance(dir: &Path, _: &[u8]) -> Result<()> {
    use crate::{RepairOptions, backup};
    let db = DB::open(dir, Options::default())?;
    let _ = (db.validate_integrity(), db.checkpoint(dir), db.backup(dir));
    let _ = (db.compact_corrupt_blob_files(), db.drop_damaged(&[], db.snapshot().seq()));
    db.write_in_order(WriteBatch::new(), &mut || {})?;
    Aof::open(StdEnv, dir, AofConfig::default())?.0.verify()?;
    Aof::open_read_only(StdEnv, dir, AofConfig::default())?.verify()?;
    Aof::verify_read_only(StdEnv, dir, &AofConfig::default())?;
    let view = DB::open_read_only(dir, Options::default())?;
    let _ = (view.refresh(), view.iter(), view.verify(), view.statistics());
    backup::verify_in(&StdEnv, dir, None)?;
    backup::purge_in(&StdEnv, dir, 1)?;
    backup::restore_in(&StdEnv, dir, None, dir, None)?;
    crate::repair(dir, RepairOptions::default()).map(drop)
}

fn record_log(dir: &Path, record: &[u8]) -> Result<()> {
    let (log, _) = Aof::open(StdEnv, dir, AofConfig::default())?;
    log.append_if(1, 1, record)?.wait()?;
    let _ = (log.read(1), log.seal(), log.segments(), log.prometheus());
    let _ = (log.pin("", 1), log.unpin(""), log.truncate_before(1));
    log.cursor(CursorStart::First)?.next_within(Duration::ZERO);
    log.close()
}
