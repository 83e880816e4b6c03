//! Moves the leadership of all groups with a replica on this node to it, for `CLUSTER FAILOVER`.
//!
//! The node asks each leader for an ordinary transfer, so no write or reply is lost. It then keeps those groups for the
//! rest of its term, although other nodes are their preferred leaders, unless the cluster's placement changes.

use std::sync::Arc;
use std::time::Duration;

use super::Cluster;
use crate::config::setting;
use crate::error::ReplyError;
use aidb_consensus::raft::GroupId;
use aidb_consensus::runtime::tasks::timeout;

/// The requests are repeated for five seconds, as long as a manual failover may take in Redis.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
const REQUESTS_MAX: u32 = 10;

impl Cluster {
    /// Blocks until this node leads all groups that it can.
    ///
    /// # Errors
    /// The error reply says why it cannot lead.
    pub(crate) fn take_lead(self: &Arc<Self>) -> Result<(), ReplyError> {
        let groups = self.groups_to_take().map_err(ReplyError::because)?;
        let cluster = self.clone();
        let request = async move {
            for _ in 0..REQUESTS_MAX {
                for group in &groups {
                    cluster.node.raft().request_lead(GroupId::at(*group));
                }
                let leads_all = || groups.iter().all(|group| cluster.lead(*group).is_some());
                let is_done = timeout(REQUEST_INTERVAL, cluster.changes.until(leads_all)).await.is_ok();
                if !cluster.has_one_group() {
                    cluster.node.raft().keep_current_leads();
                }
                if is_done {
                    return true;
                }
            }
            false
        };
        if self.block_on(request) == Some(true) {
            return Ok(());
        }
        Err("ERR leadership has not moved: this node must be healthy and caught up, and the leader must be reachable. \
             See CLUSTER INFO"
            .into())
    }

    /// Lists the groups to request, or explains why there are none.
    fn groups_to_take(&self) -> Result<Vec<usize>, &'static str> {
        let mut groups: Vec<usize> = (0..self.groups()).filter(|group| self.has_replica(*group)).collect();
        groups.retain(|group| self.lead(*group).is_none());
        if groups.is_empty() {
            return Err(match self.leads().is_empty() {
                true => "this node has no replica, so it cannot lead: see cluster-copies",
                false => "You should send CLUSTER FAILOVER to a replica: this node already leads",
            });
        }

        let config = self.parts.settings.get();
        let zone = config.value(setting::CLUSTER_LEADER_ZONE);
        if !zone.is_empty() && config.value(setting::AVAILABILITY_ZONE) != zone {
            // The leadership of these groups would return at once.
            let zone_of_leader = |group| Some(self.links.status(self.leader(group)?)?.zone);
            groups.retain(|group| zone_of_leader(*group).as_ref() != Some(&zone));
        }
        if groups.is_empty() {
            return Err("this node is outside the cluster-leader-zone: change that setting first");
        }
        Ok(groups)
    }
}
