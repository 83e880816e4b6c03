//! Sets `cluster-leader-zone` in a single-group cluster, and cuts that zone off for a while.
//!
//! Only one node gets a zone, so no replica moves.
//!
//! **Invariant:** unless another fault interferes, that node leads whenever it is reachable, and `CLUSTER FAILOVER` cannot
//! take leadership out of its zone.

use super::case::{ALL_NODES, FOLLOWER};
use super::client::{Client, Outcome};
use super::disks::SECOND;
use aidb_sim::Simulated;

const ZONE: &str = "east";
/// Long enough for the other nodes to elect a leader.
const OUTAGE_SECONDS: u32 = 3;
/// Covers the transfer delay after it has doubled a few times.
const RETURN_SECONDS_MAX: u32 = 30;

impl Client {
    pub(super) fn prefer_zone(&mut self) {
        if !self.await_health() {
            return;
        }
        let node = self.shared.pick(FOLLOWER);
        let since_ns = self.healthy_at_ns;
        if self.set_zones(node, ZONE) {
            let result = self.check_zone(node);

            // Any restart since the beginning has reset the node's zone, even if the cluster is healthy again.
            self.healthy_at_ns = since_ns;
            if self.is_calm("leadership stays in its zone")
                && let Err(why) = result
            {
                self.env.violation("no-progress", why);
            }
        }
        self.set_zones(node, "");
    }

    /// Returns whether both changes were acknowledged.
    fn set_zones(&mut self, node: u8, zone: &str) -> bool {
        let set = |name| ["CONFIG", "SET", name, zone].map(str::to_owned).to_vec();
        let commands = [set("availability-zone"), set("cluster-leader-zone")];
        self.send(self.own_port(node), &commands).iter().all(Outcome::is_done)
    }

    fn check_zone(&mut self, node: u8) -> Result<(), &'static str> {
        if !self.await_leader(node) {
            return Err("leadership does not move to the leader zone");
        }
        if self.ask_node(self.shared.pick(FOLLOWER), "CLUSTER FAILOVER").is_done() {
            return Err("CLUSTER FAILOVER takes leadership out of the leader zone");
        }

        self.cut(node, &Vec::from_iter(ALL_NODES), OUTAGE_SECONDS * 1000, true);
        self.env.sleep(OUTAGE_SECONDS * SECOND);
        if self.await_leader(node) { Ok(()) } else { Err("leadership does not return to the leader zone") }
    }

    fn await_leader(&mut self, node: u8) -> bool {
        for _ in 0..RETURN_SECONDS_MAX {
            self.env.sleep(SECOND);
            if self.health().is_ok() && self.shared.node(node, |state| state.leads) {
                return true;
            }
        }
        false
    }
}
