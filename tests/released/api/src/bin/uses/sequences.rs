//! The macro and the `Send` futures that 0.5.0 added, which the API listing does not cover.

use crate::Done;
use aidb::replicated::{MapChange, MapWatch};
use aidb::{DB, Index, MapDef, Result};
use std::path::Path;

#[derive(Debug)]
enum Status {
    Open,
    Shipped,
}
aidb::key_enum!(Status { Open = 0, Shipped = 1 });

const ORDERS: MapDef<(Status, u64), u32> = MapDef::new("orders").version(2);
const BY_TOTAL: Index<u32, u32> = Index::new("total", |total| Some(*total));

fn receive(watch: &mut MapWatch<u32, u32>) -> impl Future<Output = Result<MapChange<u32, u32>>> + Send {
    watch.recv()
}

pub fn all(dir: &Path) -> Done {
    let _ = receive;

    // Spawning requires every future to be `Send`.
    let runtime = tokio::runtime::Builder::new_multi_thread().build()?;
    let db = runtime.block_on(DB::builder(dir).open_async())?;
    runtime.block_on(runtime.spawn(async move {
        let ids = db.sequence("order IDs").await?;
        let (first, second) = (ids.next().await?, ids.next().await?);
        assert!(first < second);

        let orders = db.indexed(ORDERS).with(BY_TOTAL).open().await?;
        assert_eq!(db.map_version("orders").await?, Some(2));
        orders.put(&(Status::Open, first), &10).await?;
        orders.put(&(Status::Open, second), &20).await?;
        orders.put(&(Status::Shipped, first), &30).await?;

        orders.delete_range((Status::Open, first)..(Status::Open, second)).await?;
        assert_eq!(orders.get(&(Status::Open, first)).await?, None);
        orders.delete_prefix(&(Status::Shipped,)).await?;
        assert_eq!(orders.get(&(Status::Shipped, first)).await?, None);
        assert_eq!(orders.get(&(Status::Open, second)).await?, Some(20));
        orders.clear().await?;
        assert_eq!(orders.get(&(Status::Open, second)).await?, None);
        db.close().await
    }))??;
    Ok(())
}
