//! A timestamp oracle, which hands out ranges of numbers that only ever increase, whichever node is asked.
//!
//! `sim/workloads/tests/it/replicated/typed.rs` crash-tests [`with_oracle`] on three nodes.

use aidb::replicated::{Cluster, CommandDef, Replicated};
use aidb::{MapDef, Options, Result};

/// Its only row is the highest timestamp that has been handed out.
const HIGHEST: MapDef<(), u64> = MapDef::new("highest timestamp");
/// Reserves this many timestamps, and replies with the first.
pub(crate) const RESERVE: CommandDef<u32, u64> = CommandDef::new("reserve");

/// Adds the oracle to a node.
pub(crate) fn with_oracle(cluster: Cluster) -> Cluster {
    cluster.define(RESERVE, |data, count| {
        let mut highest = data.map(HIGHEST)?;
        let last = highest.get(&())?.unwrap_or(0);
        highest.put(&(), &(last + u64::from(count)))?;
        Ok(last + 1)
    })
}

pub(crate) fn main() -> Result<()> {
    let dir = std::env::temp_dir().join("aidb-oracle");
    let db =
        Replicated::open(dir, with_oracle(Cluster::new("127.0.0.1:7110", ["127.0.0.1:7110"])), Options::default())?;

    for count in [1, 100, 1] {
        println!("{count} from {}", db.invoke(RESERVE, &count)?);
    }
    db.close()
}
