//! A change feed (transactional outbox): a log has every change of a database in order, and a follower applies each exactly once, whenever
//! the process crashes. Run with `cargo run --example change_feed`; kill it at any time and run it again.
//!
//! 1. One transaction writes a change to the database and a numbered message to the outbox.
//! 2. The relay watches the outbox and moves its messages to the log. `append_if` accepts a message only if its number is the next record id.
//! 3. The follower commits the id of a record together with the effect of that record.

use aidb::aof::{Aof, AofConfig, CursorStart};
use aidb::env::Env;
use aidb::{DB, Keyspace, KeyspaceOptions, Options, TransactionOptions, WatchEvent, WriteBatch};
use std::path::Path;

/// Decodes a counter: 8 bytes, big-endian, so that keys sort by number.
fn number(bytes: Option<&[u8]>) -> u64 {
    bytes.map_or(0, |bytes| u64::from_be_bytes(bytes.try_into().expect("a counter has 8 bytes")))
}

/// Where this example stops early, as in a crash.
#[derive(Clone, Copy, PartialEq)]
enum Stop {
    Never,
    AfterAppend,
    AfterHalf,
}

struct Shop {
    db: DB,
    outbox: Keyspace,
    feed: Aof,
    /// The number of this relay. The log refuses appends of older relays that still run.
    fence: u64,
}

impl Shop {
    fn open(dir: &Path) -> aidb::Result<Shop> {
        let db = DB::open(dir.join("shop"), Options::default())?;
        let outbox = db.keyspace("outbox", KeyspaceOptions::default())?;
        let (feed, _) = Aof::open(Env::current(), dir.join("feed"), AofConfig::default())?;
        let before = db.fetch_update("relays", |relays| Some((number(relays) + 1).to_be_bytes()))?;
        Ok(Shop { db, outbox, feed, fence: number(before.as_deref()) + 1 })
    }

    fn sell(&self, item: &str) -> aidb::Result<()> {
        self.db.transact(TransactionOptions::default(), |transaction| {
            let sold = number(transaction.get("changes")?.as_deref()) + 1;
            let key = format!("sold/{item}");
            let of_item = number(transaction.get(&key)?.as_deref()) + 1;
            transaction.put(&key, of_item.to_be_bytes())?;
            transaction.put("changes", sold.to_be_bytes())?;
            transaction.put_in(&self.outbox, sold.to_be_bytes(), item)
        })
    }

    /// Relays messages as they are committed, through number `last`. A service would run until the database is closed.
    fn relay(&self, last: u64, stop: Stop) -> aidb::Result<()> {
        while self.feed.next_id() <= last {
            // The snapshot and the changes are durable, so the log never gets a message that a power loss undoes.
            let (backlog, mut changes) = self.outbox.watch(..)?;
            for message in backlog.iter() {
                let message = message?;
                self.forward(&message.key, &message.value, stop)?;
            }
            drop(backlog);

            while self.feed.next_id() <= last {
                match changes.next().transpose()? {
                    Some(WatchEvent::Put { key, value, .. }) => self.forward(&key, &value, stop)?,
                    // The missed messages are still in the outbox, where the next snapshot finds them.
                    Some(WatchEvent::Lagged) | None => break,
                    Some(_) => {}
                }
            }
        }
        Ok(())
    }

    fn forward(&self, key: &[u8], message: &[u8], stop: Stop) -> aidb::Result<()> {
        let id = number(Some(key));
        // An earlier relay may have crashed between appending this message and deleting it from the outbox.
        if id >= self.feed.next_id() {
            let _ticket = self.feed.append_if(id, self.fence, message)?;
        }

        // The message stays in the outbox until the log is durable.
        self.feed.flush()?;
        if stop == Stop::AfterAppend { Ok(()) } else { self.outbox.delete(key) }
    }
}

/// Counts the sales in another database.
fn follow(follower: &DB, feed: &Aof, stop: Stop) -> aidb::Result<()> {
    let done = number(follower.get("done")?.as_deref());
    let new = feed.next_id() - 1 - done;
    let count = if stop == Stop::AfterHalf { new / 2 } else { new };
    for record in feed.cursor(CursorStart::Id(done + 1))?.take(count as usize) {
        let record = record?;
        let key = [b"sold/", &record.bytes[..]].concat();
        let sold = number(follower.get(&key)?.as_deref()) + 1;
        let mut batch = WriteBatch::new();
        batch.put(key, sold.to_be_bytes());
        batch.put("done", record.id.to_be_bytes());
        follower.write(batch)?;
    }

    // The only follower needs these records no more. The log frees their space in whole segments.
    feed.truncate_before(number(follower.get("done")?.as_deref()) + 1).map(|_| ())
}

fn main() -> aidb::Result<()> {
    let dir = std::env::temp_dir().join("aidb-change-feed");
    for stop in [Stop::AfterAppend, Stop::AfterHalf, Stop::Never] {
        // Each round opens everything again, as after a crash.
        let shop = Shop::open(&dir)?;
        let follower = DB::open(dir.join("follower"), Options::default())?;
        let items = ["pear", "apple", "pear", "plum", "pear"];
        let last = number(shop.db.get("changes")?.as_deref()) + items.len() as u64;
        std::thread::scope(|scope| {
            let relay = scope.spawn(|| shop.relay(last, stop));
            for item in items {
                // Closing the database ends the watch, so that the relay does not wait for a failed sale.
                shop.sell(item).inspect_err(|_| drop(shop.db.close()))?;
            }
            relay.join().expect("the relay panicked")
        })?;

        follow(&follower, &shop.feed, stop)?;
        if stop == Stop::Never {
            for entry in shop.db.prefix("sold/") {
                let entry = entry?;
                println!("{}: {}", String::from_utf8_lossy(&entry.key), number(Some(&entry.value)));
                assert_eq!(follower.get(&entry.key)?, Some(entry.value), "the follower missed or repeated a change");
            }
            println!("The follower has counted the same, after {} changes.", shop.feed.next_id() - 1);
        }
    }
    Ok(())
}
