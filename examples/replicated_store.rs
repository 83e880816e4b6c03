//! A replicated key-value store. Start it three times, with `0`, `1` and `2`, and type `set KEY VALUE` or `get KEY`.
//!
//! `sim/workloads/tests/it/replicated/typed.rs` crash-tests [`execute`] on three nodes.

use aidb::replicated::{Cluster, Replicated};
use aidb::{MapDef, Options, Result};

const NODES: [&str; 3] = ["127.0.0.1:7100", "127.0.0.1:7101", "127.0.0.1:7102"];
const ENTRIES: MapDef<String, String> = MapDef::new("entries");

/// Runs one line of input, and returns the value that it has read, if any.
pub(crate) fn execute(db: &Replicated, line: &str) -> Result<Option<String>> {
    let entries = db.map(ENTRIES)?;
    match Vec::from_iter(line.splitn(3, ' '))[..] {
        ["get", key] => entries.get(key),
        ["set", key, value] => entries.put(key, value).map(|()| None),
        ["delete", key] => entries.delete(key).map(|()| None),
        _ => Err(aidb::Error::invalid_argument("expected `get KEY`, `set KEY VALUE` or `delete KEY`")),
    }
}

pub(crate) fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node: usize = std::env::args().nth(1).ok_or("pass the node's number: 0, 1 or 2")?.parse()?;
    let cluster = Cluster::new(NODES.get(node).ok_or("there are only three nodes")?, NODES);
    let db = Replicated::open(std::env::temp_dir().join(format!("aidb-store-{node}")), cluster, Options::default())?;

    for line in std::io::stdin().lines() {
        match execute(&db, &line?) {
            Ok(value) => println!("{}", value.as_deref().unwrap_or("ok")),
            Err(error) => println!("{error}"),
        }
    }
    Ok(db.close()?)
}
