//! `aidb::async_db`, and the calls that 0.3.0 added to `async_aof`.

use crate::Done;
use crate::builder::DAY;
use crate::leases::shared;
use crate::typed::{ORDERS, OrderKey};
use aidb::async_db::{AsyncMapView, AsyncSnapshot, AsyncView, Scan};
use aidb::env::StdEnv;
use aidb::{AsyncDb, AsyncKeyspace, AsyncMap, CheckpointReport, CommitInfo, DB, Durability, Entry, Result, Value};
use aidb::{WriteBatch, WriteOptions, aof, async_aof};
use aidb_released::keyspace_options;
use futures_core::Stream;
use std::path::{Path, PathBuf};
use std::pin::Pin;

pub fn all(dir: &Path) -> Done {
    // Spawning proves that the futures are `Send`.
    let runtime = tokio::runtime::Builder::new_multi_thread().build()?;
    runtime.block_on(runtime.spawn(database(dir.to_owned())))??;
    Ok(runtime.block_on(runtime.spawn(log(dir.join("log"))))??)
}

async fn database(dir: PathBuf) -> Result<()> {
    let db: AsyncDb = shared(DB::builder(dir.join("db")).open_async().await?).clone();
    keyspaces(&db).await?;
    maps(&db).await?;

    db.default_keyspace().put("key", "value").await?;
    db.persist(Durability::Sync).await?;
    assert!(db.run(|db: &DB| db.contains_key("key")).await?);
    let _: CheckpointReport = db.checkpoint(dir.join("checkpoint")).await?;
    db.close().await?;

    let copy: AsyncDb<StdEnv> = DB::builder(dir.join("checkpoint")).open_async_in(StdEnv).await?;
    assert!(copy.drop_keyspace("orders").await? && copy.find_keyspace("orders").await?.is_none());
    assert_eq!(copy.keyspaces().await?, ["joined"]);
    copy.close().await
}

async fn keyspaces(db: &AsyncDb) -> Result<()> {
    let joined: AsyncKeyspace = shared(db.keyspace("joined", keyspace_options("joined")).await?).clone();
    let mut batch = WriteBatch::new();
    batch.put_in(joined.as_ref(), "a", "1");
    let _: CommitInfo = db.write_opt(batch, WriteOptions::default()).await?;
    joined.merge("a", "2").await?;
    joined.put_with_ttl("b", "3", DAY).await?;
    let _: [u64; 2] = [joined.approximate_len().await?, joined.approximate_bytes(..).await?];

    let snapshot: AsyncSnapshot = shared(db.snapshot().await?).clone();
    joined.delete("a").await?;
    joined.delete_range("b".."c").await?;
    joined.delete_prefix("c").await?;
    joined.clear().await?;
    assert!(joined.is_empty().await?);

    let view: AsyncView = shared(snapshot.keyspace(&joined)).clone();
    assert_eq!(view.name(), "joined");
    assert_eq!(view.get("a").await?.as_deref(), Some(&b"1,2"[..]));
    assert!(view.contains_key("b").await? && view.ttl("b").await?.is_some());
    let _: Vec<Option<Value>> = view.multi_get(["a", "b"]).await?;
    let scans: [Scan<Entry>; 3] = [view.range("b"..), view.prefix("b"), view.after("a")];
    for mut scan in scans {
        assert_eq!(scan.next_page(10).await?.len(), 1);
    }
    let mut keys: Scan<Vec<u8>> = view.iter().after("").before("c").keys().rev().without_caching();
    assert_eq!(keys.next().await.transpose()?, Some(b"b".to_vec()));
    let streamed = std::future::poll_fn(|context| Pin::new(&mut keys).poll_next(context)).await;
    assert_eq!(streamed.transpose()?, Some(b"a".to_vec()));
    Ok(())
}

async fn maps(db: &AsyncDb) -> Result<()> {
    let orders: AsyncMap<OrderKey, String> = shared(db.map(ORDERS).await?);
    orders.put(&("ada", 1), "tea").await?;
    orders.put_with_ttl(&("ada", 2), "milk", DAY).await?;
    let mut batch = WriteBatch::new();
    batch.map(&orders).put(&("bob", 1), "salt")?;
    let _: CommitInfo = db.write(batch).await?;
    let handle = orders.clone();
    db.try_transact(move |tx| tx.map(&handle).put(&("bob", 2), "rice")).await?;
    let _: [u64; 2] = [orders.approximate_len().await?, orders.approximate_bytes(..).await?];
    let _: &AsyncKeyspace = orders.raw();

    let view: AsyncMapView<OrderKey, String> = shared(db.snapshot().await?.map(&orders)).clone();
    orders.delete(&("ada", 1)).await?;
    orders.delete_range(("bob", 2)..).await?;
    orders.delete_prefix(&("bob",)).await?;
    orders.clear().await?;
    assert!(orders.is_empty().await?);

    assert_eq!(view.name(), "orders");
    assert_eq!(view.get(&("ada", 1)).await?.as_deref(), Some("tea"));
    assert!(view.contains_key(&("ada", 2)).await? && view.ttl(&("ada", 2)).await?.is_some());
    assert!(view.first().await? < view.last().await?);
    for mut scan in [view.range(("bob", 0)..), view.prefix(&("bob",)), view.after(&("ada", 2))] {
        assert_eq!(scan.next_page(10).await?.len(), 2);
    }
    let mut keys: Scan<OrderKey> = view.iter().after(&("ada", 1)).before(&("bob", 1)).keys();
    assert_eq!(keys.next_page(10).await?, [("ada".to_owned(), 2)]);
    Ok(())
}

async fn log(dir: PathBuf) -> Result<()> {
    let log: async_aof::Aof<StdEnv> = async_aof::Aof::open_in(StdEnv, dir, aof::AofConfig::default()).await?;
    let id: u64 = log.append_durable("record").await?;
    assert_eq!(log.run(|log: &aof::Aof<StdEnv>| Ok(log.next_id())).await?, id + 1);
    log.close().await
}
