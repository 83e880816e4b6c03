//! The migrations, indexes and map operations that 0.4.0 added.

use crate::Done;
use aidb::async_db::{AsyncIndexView, AsyncIndexedView, IndexScan};
use aidb::typed::{IndexIter, IndexReport, IndexView};
use aidb::{AsyncDb, AsyncIndexedMap, AsyncMap, DB, Error, ErrorKind, Index, IndexedMap, Json, Map, MapDef, Options};
use aidb::{Release, Result, TransactionOptions, Unchecked};
use std::path::Path;
use std::time::Duration;

type Pair = (u32, u32);

const V1: MapDef<Pair, u32> = MapDef::new("scores").version(1);
const V3: MapDef<Pair, u32> = MapDef::new("scores").version(3);
const COPY: MapDef<Pair, u32> = MapDef::new("copy");
const BY_DIGITS: Index<u32, Pair> = Index::unique("digits", |score| Some((score / 10, score % 10)));
const _: [Index<u32, u32>; 3] = [
    Index::new("one", |score: &u32| Some(*score)).version(2),
    Index::multi("many", |score| vec![*score]),
    Index::unique_multi("distinct", |score| vec![*score]),
];
const _: MapDef<UserId, u32, Unchecked<Json>> = MapDef::new("unchecked");
const HOUR: Duration = Duration::from_secs(3600);

#[derive(Debug)]
struct UserId(u64);
aidb::key_newtype!(UserId(u64));

fn increment(score: Option<u32>) -> Option<u32> {
    score.map(|score| score + 1)
}

pub fn all(dir: &Path) -> Done {
    assert_eq!("0.4.0".parse::<Release>()?, Release::V0_4_0);
    assert_eq!("0.5.0".parse::<Release>()?, Release::V0_5_0);
    let db = DB::builder(dir.join("blocking")).compatible_with(Release::V0_4_0).open()?;
    migrations(&db)?;
    indexes(&db)?;
    fields!(db.statistics() => transaction_conflicts: u64, transaction_reservations: u64);
    db.close()?;

    let reader = DB::open_read_only(dir.join("blocking"), Options::default())?.snapshot();
    assert_eq!(reader.indexed(COPY).with(BY_DIGITS).open()?.by(BY_DIGITS).iter().count(), 3);

    // Spawning requires every future to be `Send`.
    let runtime = tokio::runtime::Builder::new_multi_thread().build()?;
    let db = runtime.block_on(DB::builder(dir.join("async")).open_async())?;
    runtime.block_on(runtime.spawn(async move {
        async_migrations(&db).await?;
        async_indexes(&db).await?;
        db.close().await
    }))??;
    Ok(())
}

fn migrations(db: &DB) -> Done {
    let map: Map<Pair, u32> = db.map(V1)?;
    map.ingest([((1, 1), 0)])?;
    assert!(map.put_if_absent(&(2, 1), &1)?);
    map.update(&(1, 1), increment)?;
    db.try_transact(|tx| {
        assert!(!tx.map(&map).put_if_absent(&(2, 1), &9)?);
        tx.map(&map).update(&(2, 1), increment)?;
        tx.view(&map).get(&(2, 1))
    })?;
    assert_eq!(map.multi_get([(2, 1), (3, 1)])?, [Some(2), None]);
    assert_eq!(map.prefix_range((2,)..).count(), 1);
    drop(map);

    db.migrate(V3).from(1, |old: u32| old * 5).try_from(2, |old: u32| Ok(old * 2)).open()?;
    db.migrate(V3).reset_shape().open()?;
    assert!(db.copy_map(V3, COPY, |key, score| (key, score))? && db.find_map(V3)?.is_none());
    Ok(())
}

fn indexes(db: &DB) -> Done {
    let map: IndexedMap<Pair, u32> = db.indexed(COPY).without("old").with(BY_DIGITS).open()?;
    let error: Error = map.put(&(3, 1), &10).unwrap_err();
    assert_eq!((error.kind(), error.index()), (&ErrorKind::Duplicate, Some(BY_DIGITS.name())));
    assert!(error.key::<Pair>() == Some((1, 1)) && error.raw_key().is_some());
    map.put_with_ttl(&(3, 1), &30, HOUR)?;
    assert!(map.put_if_absent(&(4, 1), &40)?);
    map.update(&(3, 1), increment)?;
    map.delete(&(4, 1))?;
    db.try_transact(|tx| {
        let mut rows = tx.indexed(&map);
        assert!(rows.get_for_update(&(4, 1))?.is_none() && rows.put_if_absent(&(4, 1), &40)?);
        rows.put(&(4, 1), &41)?;
        rows.put_with_ttl(&(4, 1), &42, HOUR)?;
        rows.update(&(4, 1), increment)?;
        assert_eq!(rows.by(BY_DIGITS).get(&(4, 3))?, Some(((4, 1), 43)));
        rows.delete(&(4, 1))?;
        tx.view_indexed(&map).by(BY_DIGITS).get(&(4, 3))
    })?;

    let index: IndexView<'_, Pair, Pair, u32> = map.by(BY_DIGITS);
    let page: IndexIter<Pair, Pair, u32> = index.iter().after(&(1, 0), &(1, 1)).before(&(3, 1), &(3, 1));
    assert_eq!(page.keys().collect::<Result<Vec<_>>>()?, [((2, 0), (2, 1))]);
    for scan in [index.get_all(&(3, 1)), index.range((3, 0)..), index.prefix(&(3,)), index.prefix_range((3,)..)] {
        assert_eq!(scan.with_index_keys().next_back().transpose()?, Some(((3, 1), (3, 1), 31)));
    }
    let ((snapshot, _), _, _) = (map.watch(..)?, map.watch_prefix(&(1,))?, map.approximate_len()?);
    assert_eq!(snapshot.indexed(&map).by(BY_DIGITS).iter().count(), 3);

    let report: IndexReport = map.check_indexes()?;
    fields!(report => rows: u64, entries: u64, problems: Vec<String>);
    assert!(report.is_ok());
    Ok(())
}

async fn async_migrations(db: &AsyncDb) -> Result<()> {
    let map: AsyncMap<Pair, u32> = db.map(V1).await?;
    map.ingest([((1, 1), 0)]).await?;
    assert!(map.put_if_absent(&(2, 1), &2).await?);
    map.update(&(1, 1), increment).await?;
    assert_eq!(map.multi_get([(1, 1), (3, 1)]).await?, [Some(1), None]);
    assert_eq!(map.prefix_range((2,)..).next().await.transpose()?, Some(((2, 1), 2)));
    drop(map);

    db.migrate(V3).from(1, |old: u32| old * 5).try_from(2, |old: u32| Ok(old * 2)).open().await?;
    assert!(db.copy_map(V3, COPY, |key, score| (key, score)).await? && db.find_map(V3).await?.is_none());
    Ok(())
}

async fn async_indexes(db: &AsyncDb) -> Result<()> {
    let map: AsyncIndexedMap<Pair, u32> = db.indexed(COPY).with(BY_DIGITS).open().await?;
    map.put_with_ttl(&(3, 1), &30, HOUR).await?;
    map.update(&(3, 1), increment).await?;
    map.put(&(4, 1), &40).await?;
    assert!(!map.put_if_absent(&(4, 1), &41).await?);
    map.delete(&(4, 1)).await?;
    let _: u64 = map.approximate_len().await?;
    assert!(map.check_indexes().await?.is_ok());

    let ((snapshot, _), _) = (map.watch(..).await?, map.watch_prefix(&(1,)).await?);
    let view: AsyncIndexedView<Pair, u32> = snapshot.indexed(&map);
    let index: AsyncIndexView<'_, Pair, Pair, u32> = view.by(BY_DIGITS);
    assert_eq!(index.get(&(1, 0)).await?, Some(((1, 1), 10)));
    let page: IndexScan<Pair, Pair, u32> = index.iter().after(&(1, 0), &(1, 1)).before(&(3, 1), &(3, 1));
    assert_eq!(page.keys().next_page(10).await?, [((2, 0), (2, 1))]);
    for scan in [index.get_all(&(3, 1)), index.range((3, 0)..), index.prefix(&(3,)), index.prefix_range((3,)..)] {
        assert_eq!(scan.rev().with_index_keys().next().await.transpose()?, Some(((3, 1), (3, 1), 31)));
    }
    db.try_transact_with(TransactionOptions::default(), move |tx| tx.indexed(&map).delete(&(1, 1))).await
}
