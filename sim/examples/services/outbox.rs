//! Two plain TCP services joined by a transactional outbox.
//!
//! The shop stores each order together with an outbox entry. Its relay sends the entries to billing, and deletes each
//! one once it is acknowledged. Billing remembers the orders that it has charged, because the relay may send one twice.
//!
//! Both speak the same protocol. A request is an order ID and an amount, and the reply is the service's running total.

use aidb::env::planted;
use aidb::{AsyncDb, AsyncMap, Durability, MapDef, Plain};
// An application would import these from `tokio::net` outside its tests.
use aidb_sim::net::{TcpListener, TcpStream};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

pub(crate) const BUGS: [&str; 2] = ["retry_not_idempotent", "cancelled_between_writes"];

const ORDERS: MapDef<u64, u64> = MapDef::new("orders");
const OUTBOX: MapDef<u64, u64> = MapDef::new("outbox");
const TOTAL: MapDef<(), u64> = MapDef::new("total");

const REQUEST_TIMEOUT: Duration = Duration::from_millis(300);
const RELAY_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) async fn shop(db: AsyncDb) -> io::Result<()> {
    let maps = (db.map(ORDERS).await?, db.map(OUTBOX).await?, db.map(TOTAL).await?);
    tokio::spawn(relay(db.clone(), maps.1.clone()));
    let writes_twice = planted("cancelled_between_writes");

    serve(move |id, amount| {
        let db = db.clone();
        let (orders, outbox, total) = maps.clone();
        let late_outbox = outbox.clone();
        async move {
            let placed = db.try_transact(move |tx| {
                let sum = tx.map(&total).get(&())?.unwrap_or(0);
                if amount == 0 || tx.map(&orders).contains_key(&id)? {
                    return Ok((sum, false));
                }
                tx.map(&orders).put(&id, &amount)?;
                tx.map(&total).put(&(), &(sum + amount))?;
                if !writes_twice {
                    tx.map(&outbox).put(&id, &amount)?;
                }
                Ok::<_, aidb::Error>((sum + amount, true))
            });
            let (sum, is_new) = placed.await?;

            // Bug: if the client hangs up during the transaction, the handler never gets here.
            if writes_twice && is_new {
                late_outbox.put(&id, &amount).await?;
            }
            Ok(sum)
        }
    })
    .await
}

async fn relay(db: AsyncDb, outbox: AsyncMap<u64, u64, Plain>) {
    loop {
        if let Err(error) = drain(&db, &outbox).await {
            tracing::warn!(%error, "cannot drain the outbox");
        }
        sleep(RELAY_INTERVAL).await;
    }
}

async fn drain(db: &AsyncDb, outbox: &AsyncMap<u64, u64, Plain>) -> io::Result<()> {
    let entries = outbox.iter().next_page(100).await?;
    if !entries.is_empty() {
        // A scan can see an order whose sync is pending or has failed. Never bill one that the shop may still lose.
        db.persist(Durability::Sync).await?;
    }
    for (id, amount) in entries {
        call("billing", id, amount).await?;
        tracing::info!(id, "order relayed");
        outbox.delete(&id).await?;
    }
    Ok(())
}

pub(crate) async fn billing(db: AsyncDb) -> io::Result<()> {
    let maps = (db.map(ORDERS).await?, db.map(TOTAL).await?);
    // Bug: the relay retries whenever it misses the reply, even if the order was charged.
    let skips_duplicates = !planted("retry_not_idempotent");

    serve(move |id, amount| {
        let db = db.clone();
        let (charged, total) = maps.clone();
        async move {
            db.try_transact(move |tx| {
                let sum = tx.map(&total).get(&())?.unwrap_or(0);
                if amount == 0 || (skips_duplicates && tx.map(&charged).contains_key(&id)?) {
                    return Ok(sum);
                }
                tx.map(&charged).put(&id, &amount)?;
                tx.map(&total).put(&(), &(sum + amount))?;
                tracing::info!(id, amount, "charging");
                Ok(sum + amount)
            })
            .await
        }
    })
    .await
}

/// Answers one request per connection. Like an HTTP server, it cancels the handler if the client hangs up.
async fn serve<F>(handler: impl Fn(u64, u64) -> F + Clone + Send + 'static) -> io::Result<()>
where
    F: Future<Output = aidb::Result<u64>> + Send,
{
    let listener = TcpListener::bind("0.0.0.0:7000").await?;
    loop {
        let (mut stream, _) = listener.accept().await?;
        let handler = handler.clone();
        tokio::spawn(async move {
            let id = stream.read_u64().await?;
            let amount = stream.read_u64().await?;
            tokio::select! {
                biased;
                total = handler(id, amount) => stream.write_u64(total?).await,
                _ = stream.read_u8() => {
                    tracing::warn!(id, "request cancelled");
                    Ok(())
                }
            }
        });
    }
}

/// Sends an order to a service, and returns its total. An amount of zero only reads the total.
pub(crate) async fn call(host: &str, id: u64, amount: u64) -> io::Result<u64> {
    let request = async {
        let mut stream = TcpStream::connect((host, 7000)).await?;
        stream.write_u64(id).await?;
        stream.write_u64(amount).await?;
        stream.read_u64().await
    };
    timeout(REQUEST_TIMEOUT, request).await?
}
