//! Tests `Replicated` on simulated nodes through the simulator's public API.
//!
//! `REPLICATED_SEEDS=FROM..TO` runs other seeds.

mod deadlines;
mod disks;
mod examples;
mod leases;
mod planted;
mod profile;
mod scenarios;
mod typed;

use super::support::said;
use aidb::replicated::{Cluster, Replicated, View};
use aidb::{Options, Result};
use aidb_sim::SimNode;
use std::ops::Range;

const NODES: u8 = 3;
/// Enough attempts to last half a minute with the shortest timeout.
const VIEW_ATTEMPTS: usize = 40;

type Map = Replicated;

fn text(reply: Vec<u8>) -> String {
    String::from_utf8(reply).unwrap()
}

fn open_map(node: &SimNode, cluster: Cluster) -> Result<Map> {
    let options = Options { memtable_bytes: 64 << 10, ..Options::default() };
    Replicated::open_in(node.env(), "/db", cluster.log_bytes(1 << 20), options)
}

/// Takes a snapshot, retrying until the node is available.
fn current_view(db: &Map) -> Result<View> {
    let is_final = |view: &Result<View>| !view.as_ref().is_err_and(aidb::Error::is_retryable);
    (0..VIEW_ATTEMPTS).map(|_| db.snapshot()).find(is_final).unwrap_or_else(|| db.snapshot())
}

fn seeds(default_seeds: Range<u64>) -> Range<u64> {
    let requested = std::env::var("REPLICATED_SEEDS").ok().map(|seeds| {
        let (from, to) = seeds.split_once("..").expect("REPLICATED_SEEDS=FROM..TO");
        from.parse().unwrap()..to.parse().unwrap()
    });
    requested.unwrap_or(default_seeds)
}
