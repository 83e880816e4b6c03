//! A lock with a lease. Three nodes take turns at it, and one of them never gives it back. Waiting nodes sleep until the lock is free.
//!
//! ```sh
//! cargo run --example lease_lock
//! ```
//!
//! A holder may be paused beyond its lease, and not know. So each holder gets a higher *token*, and the guarded writes check it. The node
//! that holds such a lock and renews it is also a chosen leader. `sim/tests/it/replicated/examples.rs` tests this file under faults.

use std::time::Duration;

use aidb::replicated::{Cluster, Data, Platform, Replicated};
use aidb::{Error, ErrorKind, Options, Result};

const LEASE: Duration = Duration::from_secs(2);

/// Takes the lock if it is free. Returns the new token, or nothing.
fn acquire(data: &mut Data, _: &[u8]) -> Result<Vec<u8>> {
    if data.get("lock")?.is_some() {
        return Ok(Vec::new());
    }
    let last = data.get("token")?.and_then(|last| last.first_chunk().copied()).map_or(0, u64::from_be_bytes);
    let token = (last + 1).to_be_bytes();
    data.put("token", token)?;
    data.put_with_ttl("lock", token, LEASE)?;
    Ok(token.to_vec())
}

/// Begins the lease anew, unless it is over.
fn renew(data: &mut Data, token: &[u8]) -> Result<Vec<u8>> {
    if data.get("lock")?.as_deref() != Some(token) {
        return Err(Error::conflict("the lease is over"));
    }
    data.put_with_ttl("lock", token, LEASE)?;
    Ok(Vec::new())
}

/// Replaces the guarded document, and renews the lease. The argument is the token, and then the text.
fn save(data: &mut Data, argument: &[u8]) -> Result<Vec<u8>> {
    let (token, text) = argument.split_at(size_of::<u64>());
    data.put("document", text)?;
    renew(data, token)
}

pub(crate) fn with_commands(cluster: Cluster) -> Cluster {
    cluster.command("acquire", acquire).command("renew", renew).command("save", save)
}

/// Blocks until this caller holds the lock. Returns its token.
pub(crate) fn lock<P: Platform>(db: &Replicated<P>) -> Result<Vec<u8>> {
    loop {
        let (holder, revision) = db.snapshot().and_then(|view| Ok((view.get("lock")?, view.revision())))?;
        if holder.is_none() {
            match db.call("acquire", "")? {
                token if token.is_empty() => continue,
                token => return Ok(token),
            }
        }
        // The watch begins at the view, so it cannot miss the release or the expiry.
        for change in db.watch("lock", revision) {
            match change {
                Ok(renewal) if renewal.value.is_some() => {}
                Err(error) if *error.kind() != ErrorKind::NotFound => return Err(error),
                _ => break,
            }
        }
    }
}

/// Adds a line to the document under the lock. Without the lock, two nodes would overwrite each other's lines.
pub(crate) fn append<P: Platform>(db: &Replicated<P>, line: &str) -> Result<()> {
    let token = lock(db)?;
    let document = db.get("document")?.unwrap_or_default();
    db.call("save", [&token, &document[..], line.as_bytes(), b"\n"].concat())?;
    db.compare_and_set("lock", Some(&token), None).map(drop)
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (dir, addresses) = (tempfile::tempdir()?, ["127.0.0.1:7101", "127.0.0.1:7102", "127.0.0.1:7103"]);
    let open =
        |own| Replicated::open(dir.path().join(own), with_commands(Cluster::new(own, addresses)), Options::default());
    let nodes = addresses.into_iter().map(open).collect::<Result<Vec<_>>>()?;

    let forgotten = lock(&nodes[0])?;
    println!("the first node has the lock, and lets its lease run out");
    std::thread::scope(|scope| {
        let writers = [(&nodes[1], "the second node writes"), (&nodes[2], "the third node writes")];
        let writers = writers.map(|(db, line)| scope.spawn(move || append(db, line)));
        writers.into_iter().try_for_each(|writer| writer.join().expect("no writer panics"))
    })?;
    print!("{}", String::from_utf8_lossy(&nodes[0].get("document")?.unwrap_or_default()));
    println!("the first node is late: {}", nodes[0].call("renew", forgotten).expect_err("others have had the lock"));
    Ok(())
}
