//! Checks that every order is billed exactly once, while the shop and billing crash independently.

use crate::outbox::{billing, call, shop};
use aidb::DB;
use aidb_sim::{Sim, SimResult};
use std::time::Duration;
use tokio::time::sleep;

const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(crate) fn setup(sim: Sim) {
    sim.host("shop", async |_| Ok(shop(DB::builder("/data").open_async().await?).await?));
    sim.host("billing", async |_| Ok(billing(DB::builder("/data").open_async().await?).await?));
    sim.client("customer", order_and_verify(sim));
}

async fn order_and_verify(sim: Sim) -> SimResult {
    let mut acknowledged = 0;
    for id in 0..8 {
        // Each order has its own bit in the total. The customer gives up after two attempts.
        for _ in 0..2 {
            if call("shop", id, 1 << id).await.is_ok() {
                acknowledged |= 1 << id;
                break;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    sim.settle().await;
    let ordered = call("shop", 0, 0).await?;
    assert_eq!(ordered & acknowledged, acknowledged, "an order was lost");

    // The relay needs time to catch up.
    for _ in 0..20 {
        let billed = call("billing", 0, 0).await?;
        assert!(billed <= ordered, "an order was billed twice, or never placed: {billed} > {ordered}");
        if billed == ordered {
            return Ok(());
        }
        sleep(RETRY_DELAY).await;
    }
    panic!("an order was never billed");
}
