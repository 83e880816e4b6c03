//! A buggy service that uses only the API of version 0.3.0, which saved its failures in `corpus/services`.
//!
//! Do not change what it does, because the saved faults refer to its operations by number.

use aidb::{DB, MapDef};
use aidb_sim::{Sim, SimEnv, SimResult, http};
use axum::{Router, routing::get};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const LEDGER: MapDef<String, u64> = MapDef::new("ledger");

async fn shop(env: SimEnv) -> SimResult {
    let db = DB::builder("/data").open_async_in(env).await?;
    let ledger = db.map(LEDGER).await?;
    let sell = move || async move {
        let sale = async {
            let debit = ledger.get("debit").await?.unwrap_or(0) + 1;
            ledger.put("debit", &debit).await?;
            let credit = ledger.get("credit").await?.unwrap_or(0) + 1;
            ledger.put("credit", &credit).await?;
            Ok::<_, aidb::Error>(format!("{debit}/{credit}"))
        };
        sale.await.unwrap_or_default()
    };
    Ok(axum::serve(http::TcpListener::bind("0.0.0.0:80").await?, Router::new().route("/", get(sell))).await?)
}

pub(crate) fn setup(sim: Sim) {
    sim.host("shop", shop);
    sim.client("user", async move {
        let start = Instant::now();
        for _ in 0..6 {
            let _ = timeout(Duration::from_millis(300), http::get("http://shop/")).await;
            sleep(Duration::from_millis(50)).await;
        }
        sim.settle().await;
        let totals = http::get("http://shop/").await?.into_body();
        let is_balanced = totals.split_once('/').is_some_and(|(debit, credit)| debit == credit);
        assert!(is_balanced, "the totals are {totals} after {:?}", start.elapsed());
        Ok(())
    });
}
