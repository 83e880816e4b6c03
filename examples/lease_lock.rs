//! Three nodes take turns at a lock, and one of them stops while it has that. Waiting nodes sleep until their turn.
//!
//! ```sh
//! cargo run -p aidb --features replicated-map --example lease_lock
//! ```
//!
//! A holder may be paused beyond its lease, and not know. So the guarded write has the lock as its condition.
//! `sim/workloads/tests/it/replicated/examples.rs` tests this file under faults.

use std::time::Duration;

use aidb::replicated::{Cluster, Replicated, Txn};
use aidb::{Options, Result};

pub(crate) const LEASE: Duration = Duration::from_secs(2);

/// Adds a line to the document under the lock. Without the lock, two nodes would overwrite each other's lines.
pub(crate) fn append(db: &Replicated, line: &str) -> Result<()> {
    loop {
        let lock = db.lock("document", LEASE)?;
        let document = db.get("document")?.unwrap_or_default();
        let longer = [&document[..], line.as_bytes(), b"\n"].concat();
        if db.transact(Txn::new().when(lock.held()).put("document", longer))?.succeeded {
            return lock.unlock();
        }
    }
}

pub(crate) fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let addresses = ["127.0.0.1:7101", "127.0.0.1:7102", "127.0.0.1:7103"];
    let open = |own| Replicated::open(dir.path().join(own), Cluster::new(own, addresses), Options::default());
    let first = open(addresses[0])?;
    let second = open(addresses[1])?;
    let third = open(addresses[2])?;

    let lock = first.lock("document", LEASE)?;
    first.close()?;
    println!("the first node has stopped with the lock, whose lease runs out");

    std::thread::scope(|scope| -> Result<()> {
        let writers = [(&second, "the second node writes"), (&third, "the third node writes")];
        let writers = writers.map(|(db, line)| scope.spawn(move || append(db, line)));
        for writer in writers {
            writer.join().expect("no writer panics")?;
        }
        Ok(())
    })?;
    print!("{}", String::from_utf8_lossy(&second.get("document")?.unwrap_or_default()));

    let late = second.transact(Txn::new().when(lock.held()).delete("document"))?;
    println!("a late write of the first holder succeeds: {}", late.succeeded);
    Ok(())
}
