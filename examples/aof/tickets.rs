//! Appends to a log, and waits until records are durable. Run with `cargo run --example aof tickets`.

use aidb::aof::{Aof, AofConfig, FlushStrategy};
use aidb::env::Env;

pub(crate) fn run() -> aidb::Result<()> {
    let dir = std::env::temp_dir().join("aidb-aof-tickets");
    // The strategy defines when the log syncs by itself: here after 1,000 records or 50 ms, whichever comes first.
    let strategy = FlushStrategy::BatchedOrPeriodic { records: 1000, ms: 50 };
    let config = AofConfig::builder().flush_strategy(strategy).build()?;
    let (aof, report) = Aof::open(Env::current(), &dir, config)?;
    println!("{} segments found, the next record has id {}", report.log.segments, aof.next_id());

    // An append returns at once; its ticket contains the position of the record.
    let first = aof.append(b"nobody waits for me")?;
    println!("record {} lies at {}, durable: {}", first.ids().start, first.lsn(), first.is_durable());

    // A caller may wait. One sync serves all callers that wait at the same time.
    let second = aof.append(b"I am waited for")?;
    second.wait()?;
    println!("record {} is durable, and so is every one before it: {}", second.ids().start, first.is_durable());

    // The same in one call.
    let ids = aof.append_sync(b"append and wait")?;
    println!("record {} is durable", ids.start);

    // The records of a batch are recovered completely or not at all.
    let batch = aof.append_batch(&["debit 5", "credit 5"])?;
    println!("records {:?} go together", batch.ids());

    // A writer that must not act on a stale view passes the id it expects, and a fence: later appends with a lower fence are refused.
    let fence = 7;
    aof.append_if(aof.next_id(), fence, b"I am the leader of term 7")?.wait()?;
    let refused = aof.append_if(aof.next_id(), fence - 1, b"so was I, once").unwrap_err();
    println!("refused: {refused}");

    #[cfg(feature = "async")]
    wait_in_a_task(&aof)?;
    println!("{} records are durable in {}", aof.durable_id(), dir.display());
    aof.close()
}

/// A ticket is also a future: tasks wait without blocking their thread, under any runtime.
#[cfg(feature = "async")]
fn wait_in_a_task(aof: &Aof) -> aidb::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime without timers or sockets");
    runtime.block_on(async {
        let tickets = (0..100).map(|number| aof.append(format!("task {number}").as_bytes()));
        for ticket in tickets.collect::<aidb::Result<Vec<_>>>()? {
            ticket.await?;
        }
        Ok(())
    })
}
