//! Blocking cluster-wide requests, made on behalf of a client.

use std::sync::Arc;

use crate::clustering::Cluster;
use crate::error::ReplyError;
use aidb_consensus::cluster::frames::request::format::{Outcome, RequestKind};
use aidb_consensus::membership::address::ListedNode;
use aidb_consensus::membership::bus::transport::reason;
use aidb_consensus::membership::changes::Unanswered;
use aidb_env::NodeId;

impl Cluster {
    /// Changes the metadata and blocks until this node has applied the change. Sets `is_in_doubt` if a failed attempt
    /// may still have taken effect.
    ///
    /// # Errors
    /// Fails if the change is rejected or its outcome is unknown.
    pub(crate) fn ask_meta_leader(
        self: &Arc<Self>,
        kind: RequestKind,
        data: &[u8],
        is_in_doubt: &mut bool,
    ) -> Result<(), ReplyError> {
        let cluster = self.clone();
        let request = data.to_vec();
        let mut was_in_doubt = *is_in_doubt;
        let asked = self
            .block_on(async move { (cluster.request_change(kind, &request, &mut was_in_doubt).await, was_in_doubt) });
        let changed;
        (changed, *is_in_doubt) = asked.unwrap_or((Err(Unanswered::NoLeader), *is_in_doubt || !data.is_empty()));
        changed.map_err(|why| match why {
            Unanswered::Refused(why) => ReplyError::because(why),
            _ if *is_in_doubt => ReplyError::UnknownOutcome,
            _ if !self.node.has_begun(self.meta_group()) => {
                ReplyError::because("all listed nodes must have started once: see CLUSTER INFO")
            }
            _ => ReplyError::because("a majority of the nodes must be running: see CLUSTER INFO"),
        })
    }

    /// Removes the node identified by ID, host, address or `MYSELF`. Blocks until the removal is decided.
    ///
    /// # Errors
    /// The error explains why the node was not removed.
    pub(crate) fn forget(self: &Arc<Self>, name: &[u8]) -> Result<(), ReplyError> {
        let members = self.links.members();
        let text = String::from_utf8_lossy(name).to_lowercase();
        let matches_name = |node: &NodeId| {
            let address = members.node(*node);
            text == "myself" && *node == self.number
                || text == address.host
                || text == address.to_string()
                || text == format!("{}:{}", address.host, address.port)
        };

        // Send the node ID, which is the only form that leaders on every release accept.
        let id = match members.all().filter(matches_name).collect::<Vec<_>>()[..] {
            [] => name.to_vec(),
            [node] => members.name(node).into_bytes(),
            _ => {
                return Err(ReplyError::because(format!(
                    "several nodes match {text}: specify HOST:PORT or the node ID"
                )));
            }
        };
        self.ask_meta_leader(RequestKind::Forget, &id, &mut false)
    }

    /// Invites the idle server at `address` and blocks until it accepts. If it is already a member, updates its
    /// address.
    ///
    /// # Errors
    /// Fails if the server is unreachable or declines.
    pub(crate) fn invite(&self, address: &ListedNode) -> Result<(), ReplyError> {
        let own_address = self.links.members().node(self.number).to_string();
        let links = self.links.clone();
        let to = address.clone();
        let invited =
            async move { links.requester_at(&to).await?.ask(RequestKind::Invite, own_address.as_bytes()).await };
        Err(ReplyError::because(match self.block_on(invited).ok_or("ERR this node has shut down")? {
            Ok(Outcome::Done(_)) => return Ok(()),
            Ok(Outcome::Refused(why)) => format!("{address} cannot join: {why}"),
            Ok(Outcome::Elsewhere(_)) => format!("{address} is already joining a cluster"),
            Err(error) => {
                let why = reason(&error).unwrap_or(error.to_string());
                format!("cannot reach {address}: {why}; start it with an empty --dir and --cluster-enabled yes")
            }
        }))
    }
}
