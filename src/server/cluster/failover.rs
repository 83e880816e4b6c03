//! Moves the leadership of a single-group cluster to this node, for `CLUSTER FAILOVER`.
//!
//! The node asks the leader for an ordinary transfer, so no write or reply is lost, and a failed attempt changes
//! nothing.

use std::sync::Arc;
use std::time::Duration;

use super::Cluster;
use crate::server::config::setting;
use crate::server::error::ReplyError;
use crate::server::host::timeout;

/// The requests are repeated for five seconds, as long as a manual failover may take in Redis.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
const REQUESTS_MAX: u32 = 10;

impl Cluster {
    /// Blocks until this node leads.
    ///
    /// # Errors
    /// The error reply says why it cannot lead.
    pub(crate) fn take_lead(self: &Arc<Self>) -> Result<(), ReplyError> {
        if let Some(why) = self.failover_obstacle() {
            return Err(ReplyError::because(why));
        }

        let cluster = self.clone();
        let request = async move {
            for _ in 0..REQUESTS_MAX {
                aidb_cluster::internal::request_lead(&cluster.node, 0);
                if timeout(REQUEST_INTERVAL, cluster.changes.until(|| cluster.lead(0).is_some())).await.is_ok() {
                    return true;
                }
            }
            false
        };
        if self.block_on(request) == Some(true) {
            return Ok(());
        }
        Err("ERR leadership has not moved: this node must be healthy and caught up, and the leader must be reachable \
             and newer than 0.3.0. See CLUSTER INFO"
            .into())
    }

    fn failover_obstacle(&self) -> Option<&'static str> {
        if !self.has_one_group() {
            return Some(
                "failover is automatic with 32 groups, where every node is a master: a node hands its groups over when \
                 it is stopped, and cluster-leader-zone chooses which nodes lead",
            );
        }
        if self.lead(0).is_some() {
            return Some("You should send CLUSTER FAILOVER to a replica: this node already leads");
        }
        if !self.has_replica(0) {
            return Some("this node has no replica, so it cannot lead: see cluster-copies");
        }

        let config = self.parts.settings.get();
        let zone = config.value(setting::CLUSTER_LEADER_ZONE);
        let is_led_from_zone =
            self.leader(0).and_then(|leader| self.links.status(leader)).is_some_and(|of| of.zone == zone);
        let would_return = !zone.is_empty() && is_led_from_zone && config.value(setting::AVAILABILITY_ZONE) != zone;
        would_return.then_some("this node is outside the cluster-leader-zone: change that setting first")
    }
}
