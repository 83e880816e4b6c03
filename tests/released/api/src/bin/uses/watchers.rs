//! The watches of maps and keyspaces that 0.4.0 added.

use crate::Done;
use aidb::{AsyncDb, AsyncWatcher, DB, KeyspaceOptions, MapDef, Options, Result, WatchEvent, Watcher};
use futures_core::Stream;
use std::path::Path;
use std::time::Duration;

const SCORES: MapDef<(u32, u32), u32> = MapDef::new("scores");

/// Matches every variant and field, because the enum is exhaustive.
fn name<K, V>(event: Option<Result<WatchEvent<K, V>>>) -> Result<&'static str> {
    Ok(match event.transpose()? {
        Some(WatchEvent::Put { key: _, value: _, expires_at: _ }) => "put",
        Some(WatchEvent::Delete { key: _ }) => "delete",
        Some(WatchEvent::DeleteRange { range: _ }) => "delete range",
        Some(WatchEvent::Merge { key: _, operand: _ }) => "merge",
        Some(WatchEvent::Lagged) => "lagged",
        None => "nothing",
    })
}

pub fn all(dir: &Path) -> Done {
    let db = DB::open(dir.join("blocking"), Options::default())?;
    let keyspace = db.keyspace("raw", KeyspaceOptions::default())?;
    let watches: [(_, Watcher); 4] =
        [db.watch(..)?, db.watch_prefix("k")?, keyspace.watch("a".."z")?, keyspace.watch_prefix("k")?];
    db.put("key", "value")?;
    keyspace.put("key", "value")?;
    for (_, mut watcher) in watches {
        watcher.set_buffer_bytes(1 << 20);
        let before = watcher.seq();
        assert_eq!(name(watcher.next())?, "put");
        assert!(watcher.ends_batch() && watcher.seq() > before);
        assert_eq!(name(watcher.next_within(Duration::ZERO))?, "nothing");
    }

    let map = db.map(SCORES)?;
    for (_, mut watcher) in [map.watch((1, 0)..(2, 0))?, map.watch_prefix(&(1,))?] {
        map.put(&(3, 0), &1)?;
        map.clear()?;
        let Some(Ok(WatchEvent::DeleteRange { range })) = watcher.next() else { return Err("no range delete".into()) };
        assert!(range.contains(&(1, 5)) && Some(range.start()) < range.end());
    }
    db.close()?;

    let runtime = tokio::runtime::Builder::new_multi_thread().build()?;
    let db = runtime.block_on(DB::builder(dir.join("async")).open_async())?;
    Ok(runtime.block_on(runtime.spawn(async_watchers(db)))??)
}

async fn async_watchers(db: AsyncDb) -> Result<()> {
    let keyspace = db.default_keyspace();
    let watches: [(_, AsyncWatcher); 2] = [keyspace.watch(..).await?, keyspace.watch_prefix("k").await?];
    keyspace.delete("key").await?;
    for (_, mut watcher) in watches {
        let _: &(dyn Stream<Item = Result<WatchEvent>> + Send + Unpin) = &watcher;
        watcher.set_buffer_bytes(1 << 20);
        let before = watcher.seq();
        assert_eq!(name(watcher.next().await)?, "delete");
        assert!(watcher.ends_batch() && watcher.seq() > before);
    }

    let map = db.map(SCORES).await?;
    let watches = [map.watch(..).await?, map.watch_prefix(&(1,)).await?];
    map.put(&(1, 1), &1).await?;
    for (_, mut watcher) in watches {
        assert_eq!(name(watcher.next().await)?, "put");
    }
    db.close().await
}
