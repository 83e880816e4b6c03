//! Metadata changes requested by operators and other servers: adding and removing nodes, and updating settings,
//! function libraries and users. They go through the *meta group*, the Raft group that stores the metadata.
//!
//! ```text
//! any node -> leader of the meta group -> one change at a time -> reply once it is committed, and no node acts on the old state
//! ```
//!
//! Requests are retried when the leader changes, so each must be idempotent. If the link to the leader is broken, a
//! third node relays them.
//!
//! **Invariants:**
//! - A dead node is removed only if each of its groups has a majority of other voters that have all reported since the
//!   request. Otherwise the dead node may be the only way to regain quorum. **Tripped by**
//!   `cluster_forget_trusts_leader`.
//! - A refusal is definitive: no earlier attempt is unresolved, and either a majority has confirmed the refusing leader
//!   or no leader received the request. Any other failure reports an unknown outcome. **Tripped by**
//!   `cluster_open_outcome_refused` and `cluster_last_attempt_refuses`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::Membership;
use super::address::random_name;
use super::bus::passwords::UNPROVEN;
use super::bus::request::Requester;
use super::join::read_application;
use crate::cluster::frames::request::format::{Outcome, RequestKind, decode_request, encode_request};
use crate::cluster::metadata::{Candidate, ClusterMetadata, NodeState, stored};
use crate::raft::{GroupId, LeaderTerm};
use crate::runtime::tasks::{Instant, run_blocking, sleep};
use aidb_engine::base::coding::{get_u64, put_u64};
use aidb_engine::lsm::WriteBatch;
use aidb_env::planted;
use aidb_env::{NodeId, hooks};

/// How long a request waits for a leader to be elected.
const ELECTION_WAIT_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a reply waits for this node to apply the change.
const LOCAL_APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a reply waits for connected nodes without leases to apply the change.
const PEER_APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a newly admitted node has to connect before another node may take over its address.
const JOIN_GRACE_PERIOD_MS: u64 = 3000;
/// Delay between attempts.
const RETRY_DELAY: Duration = Duration::from_millis(20);
const UNRECOGNIZED_REQUEST: &str = "unrecognized request";
/// The rejection message for a change that is based on a stale revision.
pub const CONFLICT: &str = "another node has made a change meanwhile";

/// Why the metadata was not changed.
pub enum Unchanged {
    /// This node is not the meta group leader.
    NotLeader,
    /// The change was proposed but not confirmed by a majority. It may still take effect.
    Unknown,
    /// The change is blocked, but an election may unblock it. Holds the message to report if it stays blocked.
    Waits(String),
    /// The change was rejected, with a message for the operator.
    Refused(String),
}

impl Unchanged {
    pub fn not_understood() -> Unchanged {
        Unchanged::Refused(UNRECOGNIZED_REQUEST.to_owned())
    }
}

/// A request's route to the meta group leader.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Way {
    Here,
    To(NodeId),
    /// Relayed through the given node.
    Through(NodeId),
}

/// A committed metadata change.
pub struct Changed<R> {
    result: R,
    pub metadata: ClusterMetadata,
    pub lead: LeaderTerm,
}

/// Why a change request failed.
pub enum Unanswered {
    /// The leader rejected the request for the given reason.
    Refused(String),
    /// The outcome is unknown, because a leader may have started the change.
    Unknown,
    /// No leader received the request.
    NoLeader,
}

impl Membership {
    /// Changes the metadata if this node leads the meta group, and waits for the commit. `change` may add other writes
    /// to the batch. `received_at` is the request's arrival time, or `None` for a planner step.
    pub async fn change_metadata<R>(
        &self,
        received_at: Option<Instant>,
        change: impl FnOnce(&mut ClusterMetadata, &mut WriteBatch) -> Result<R, Unchanged>,
    ) -> Result<Changed<R>, Unchanged> {
        let _guard = self.reconciler.changing.lock().await;
        let group = self.meta_group();
        let (lead, _pin) = self.node.pin_lead(group).ok_or(Unchanged::NotLeader)?;
        // Confirm leadership first, so that the store holds only committed state and a leader without a quorum writes
        // nothing.
        if received_at.is_some() && !self.is_confirmed(group, lead).await {
            return Err(Unchanged::NotLeader);
        }

        let store = &**self.node.store(group);
        let before = stored::read(store).ok().flatten().ok_or(Unchanged::NotLeader)?;
        if !self.node.holds(group, lead) {
            return Err(Unchanged::NotLeader);
        }

        let mut after = before.clone();
        let mut writes = WriteBatch::new();
        let result = change(&mut after, &mut writes)?;
        for (node, _) in before.present().filter(|(node, _)| !after.has(*node)) {
            self.check_removable(&after, node, received_at.unwrap_or_else(Instant::now))?;
        }

        if after != before {
            stored::put_changes(Some(&before), &after, &mut writes);
            store.write_under(lead, &mut writes).map_err(|error| match error.kind() {
                aidb_engine::ErrorKind::NotLeader => Unchanged::NotLeader,
                _ => Unchanged::Refused(error.to_string()),
            })?;
            if !self.is_confirmed(group, lead).await {
                return Err(Unchanged::Unknown);
            }
        }
        Ok(Changed { result, metadata: after, lead })
    }

    /// Checks that every group on `node` can work without it, using only reports received since `received_at`.
    fn check_removable(&self, metadata: &ClusterMetadata, node: NodeId, received_at: Instant) -> Result<(), Unchanged> {
        let answers = |voter: NodeId| voter == self.number || self.links.has_reported_since(voter, received_at);
        let has_majority = |voters: &Vec<NodeId>| {
            voters.is_empty()
                || voters.iter().filter(|voter| metadata.has(**voter) && answers(**voter)).count() > voters.len() / 2
        };
        let has_quorum = |group: usize| {
            planted!("cluster_forget_trusts_leader" => return self.is_led(group));
            let leader = self.reached_leader(group).filter(|leader| answers(*leader));
            leader.and_then(|leader| self.voters(group, leader)).is_some_and(|sets| sets.iter().all(has_majority))
        };

        let hosted = (0..metadata.groups.len()).filter(|group| metadata.groups[*group].kept_by(node).is_some());
        let without_quorum: Vec<usize> = hosted.filter(|group| !has_quorum(*group)).collect();
        let groups = match without_quorum.iter().filter(|group| **group != metadata.meta_group()).count() {
            _ if without_quorum.is_empty() => return Ok(()),
            0 => "the metadata group has".to_owned(),
            count => format!("{count} slot groups have"),
        };
        Err(Unchanged::Waits(format!(
            "{groups} no majority without {}: restart it or another member; {} can rescue the data on the \
             surviving nodes",
            metadata.nodes[&node].address,
            self.links.members().program.names().rescue
        )))
    }

    /// Lists a group's voters and outgoing voters according to its `leader`. Each set needs a majority.
    fn voters(&self, group: usize, leader: NodeId) -> Option<[Vec<NodeId>; 2]> {
        if leader != self.number && self.links.is_up(leader) {
            let view = self.links.view_of(leader, GroupId::at(group)).filter(|view| view.leader == leader)?;
            return Some([view.voters, view.former_voters]);
        }
        (leader == self.number || self.has_replica(group)).then(|| self.own_voters(group))
    }

    /// Returns whether `node` is unreachable from both this node and its connected peers.
    fn is_dead(&self, node: NodeId) -> bool {
        !self.answers(node) && !self.links.is_behind_broken_link(node)
    }

    /// Admits a server to the cluster and returns the contents of its `MEMBER` file.
    async fn admit(&self, request: &[u8], received_at: Instant) -> Result<Vec<u8>, Unchanged> {
        let (token, address) =
            read_application(self.links.members().program, request).ok_or_else(Unchanged::not_understood)?;
        if let Some(service) = self.service() {
            service.settings().check_growth().map_err(|why| Unchanged::Refused(why.into()))?;
        }

        let candidate = Candidate { token, name: random_name(), address: address.to_string() };
        let joined = self.change_metadata(Some(received_at), |metadata, _| {
            self.note_addresses(metadata);
            // The previous node at this address may have only just exited, so wait instead of rejecting.
            let is_taken = metadata.present().any(|(_, member)| member.address == candidate.address);
            let refusal = if is_taken { Unchanged::Waits } else { Unchanged::Refused };
            // A request from an earlier process at this address may still be queued, and must not evict a node that
            // just joined.
            let now_ms = self.now_ms();
            let nodes = metadata.nodes.clone();
            let is_settled = |node| now_ms.abs_diff(nodes[&node].since_ms) >= JOIN_GRACE_PERIOD_MS;
            metadata.join(candidate, now_ms, |node| is_settled(node) && self.is_dead(node)).map_err(refusal)
        });
        let Changed { result: own, metadata, .. } = joined.await?;
        Ok(self.links.members().follow(&metadata).admission(own, metadata.cluster).text().into())
    }

    /// Updates `metadata` with the current addresses of connected nodes.
    pub(crate) fn note_addresses(&self, metadata: &mut ClusterMetadata) {
        let members = self.links.members();
        for node in members.all().filter(|node| self.answers(*node)) {
            let address = members.node(node);
            if address.ip().is_none_or(|ip| !ip.is_unspecified()) {
                metadata.set_address(node, address.to_string());
            }
        }
    }

    /// Removes the node with the given client-visible name.
    fn remove(&self, metadata: &mut ClusterMetadata, name: &[u8]) -> Result<(), Unchanged> {
        let found = metadata.nodes.iter().find(|(_, member)| member.name.as_bytes() == name).map(|(node, _)| *node);
        let node =
            found.ok_or_else(|| Unchanged::Refused(format!("Unknown node {}", String::from_utf8_lossy(name))))?;
        metadata.forget(node, self.now_ms(), self.is_dead(node)).map_err(Unchanged::Refused)
    }

    /// Executes a request if this node leads the meta group, and returns the reply payload.
    async fn carry_out(&self, kind: RequestKind, data: &[u8], received_at: Instant) -> Result<Vec<u8>, Unchanged> {
        let revision = match kind {
            RequestKind::Join => return self.admit(data, received_at).await,
            RequestKind::Forget => {
                let changed =
                    self.change_metadata(Some(received_at), |metadata, _| self.remove(metadata, data)).await?;
                hooks::reached("server.node_forgotten");
                changed.metadata.revision
            }
            _ => self.service().ok_or(Unchanged::NotLeader)?.carry_out(kind, data, received_at).await?,
        };
        let mut reply = Vec::new();
        put_u64(&mut reply, revision);
        Ok(reply)
    }

    /// Returns a route to the meta group leader, if there is one.
    pub fn way_to_meta_leader(&self) -> Option<Way> {
        let group = self.meta_group();
        let id = GroupId::at(self.meta_group());
        match self.reached_leader(group).or_else(|| self.links.reported_leader(id)) {
            Some(leader) if leader == self.number => Some(Way::Here),
            Some(leader) => Some(Way::To(leader)),
            None => self.links.detour_to_leader(id, self.node.term(group)).map(|(relay, _)| Way::Through(relay)),
        }
    }

    /// Sends a request along one route. Returns `None` if no leader decided it, and sets `in_doubt` if it may still
    /// take effect. `connection` is kept for reuse.
    pub async fn ask_once(
        &self,
        route: Way,
        kind: RequestKind,
        data: &[u8],
        connection: &mut Option<(NodeId, Requester)>,
        in_doubt: &mut bool,
    ) -> Option<Outcome> {
        let (Way::To(node) | Way::Through(node)) = route else {
            return self.decide_locally(kind, data, in_doubt).await;
        };
        let mut requester = match connection.take().filter(|(to, _)| *to == node) {
            Some((_, requester)) => requester,
            None => self.links.requester(node).await.ok()?,
        };
        let relayed = encode_request(kind, data);
        let (kind, data) = if route == Way::Through(node) { (RequestKind::Relay, &relayed[..]) } else { (kind, data) };
        let outcome = requester.ask(kind, data).await.ok();
        *connection = outcome.is_some().then_some((node, requester));
        let decided = outcome.filter(|outcome| !matches!(outcome, Outcome::Elsewhere(_)));
        *in_doubt |= decided.is_none();
        decided
    }

    /// Like [`ask_once`](Self::ask_once), but handles the request locally. Retries while a pending election could still
    /// let it succeed.
    async fn decide_locally(&self, kind: RequestKind, data: &[u8], in_doubt: &mut bool) -> Option<Outcome> {
        let received_at = Instant::now();
        loop {
            match self.carry_out(kind, data, received_at).await {
                Ok(reply) => return Some(Outcome::Done(reply.into())),
                Err(Unchanged::Waits(_)) if received_at.elapsed() < ELECTION_WAIT_TIMEOUT => sleep(RETRY_DELAY).await,
                Err(Unchanged::Refused(reason) | Unchanged::Waits(reason)) => return Some(Outcome::Refused(reason)),
                Err(Unchanged::NotLeader) => return None,
                Err(Unchanged::Unknown) => {
                    *in_doubt = true;
                    return None;
                }
            }
        }
    }

    /// Retries a request until a leader decides it or the wait for an election times out.
    async fn decide(&self, kind: RequestKind, data: &[u8], in_doubt: &mut bool) -> Option<Outcome> {
        let deadline = Instant::now() + ELECTION_WAIT_TIMEOUT;
        loop {
            if let Some(route) = self.way_to_meta_leader() {
                hooks::reached("server.asking_leader");
                if let Some(outcome) = self.ask_once(route, kind, data, &mut None, in_doubt).await {
                    return Some(outcome);
                }
            }
            if Instant::now() >= deadline || self.node.has_ended() || self.links.dismissal().is_some() {
                return None;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Forwards another node's request to the leader, if it is reachable.
    async fn relay(&self, request: &[u8]) -> Option<Outcome> {
        let route = self.way_to_meta_leader().filter(|route| !matches!(route, Way::Through(_)))?;
        let (kind, data) = decode_request(request)?;
        self.ask_once(route, kind, data, &mut None, &mut false).await
    }

    /// Handles a request from another node. A server outside the cluster has ID 0 and may only ask to join. A server
    /// without the password has no ID.
    pub fn answer(self: &Arc<Self>, from: Option<NodeId>, kind: RequestKind, data: Bytes, to: mpsc::Sender<Outcome>) {
        let Some(service) = self.service() else { return };
        let cluster = self.clone();
        self.links.spawn("request", async move {
            let is_outsider = from.is_none_or(|from| from == NodeId(0));
            let outcome = match kind {
                RequestKind::Invite if is_outsider => {
                    Some(Outcome::Refused("it belongs to another cluster".to_owned()))
                }
                RequestKind::Invite => Some(Outcome::Done(Bytes::new())),
                // Don't decide yet, because this node's passwords may be stale.
                RequestKind::Join if is_outsider && !service.may_admit() => None,
                RequestKind::Join if from.is_none() => Some(Outcome::Refused(UNPROVEN.to_owned())),
                RequestKind::Join if is_outsider => cluster.decide(kind, &data, &mut false).await,
                // The sender may have only just joined, in which case it will retry.
                _ if is_outsider => None,
                RequestKind::Keys | RequestKind::Cut => match service.serve_backup(kind, &data, to.clone()).await {
                    true => return,
                    false => None,
                },
                RequestKind::Metadata => run_blocking(|| cluster.copy_of_metadata(&data)),
                RequestKind::Relay => cluster.relay(&data).await,
                _ => cluster.decide_locally(kind, &data, &mut false).await,
            };

            // Sending fails only if the connection has closed.
            let _ = to.send(outcome.unwrap_or(Outcome::Elsewhere(NodeId(0)))).await;
        });
    }

    /// Requests a metadata change from the leader and waits until this node has applied it. Sets `in_doubt` if a failed
    /// attempt may still have taken effect.
    pub async fn request_change(&self, kind: RequestKind, data: &[u8], in_doubt: &mut bool) -> Result<(), Unanswered> {
        let mut was_sent = false;
        let outcome = self.decide(kind, data, &mut was_sent).await;
        planted!("cluster_open_outcome_refused" => was_sent = false);
        if let Some(Outcome::Done(reply)) = &outcome {
            self.await_revision(get_u64(reply, 0).unwrap_or(0)).await;
        }

        *in_doubt |= was_sent && !data.is_empty();
        // A rejection does not prove that an earlier attempt failed. Conflicts are still reported, because the caller
        // retries them with the same `in_doubt` flag.
        let may_refuse = !*in_doubt;
        planted!("cluster_last_attempt_refuses" => let may_refuse = true);
        match outcome {
            Some(Outcome::Done(_)) => Ok(()),
            Some(Outcome::Refused(reason)) if may_refuse || reason == CONFLICT => Err(Unanswered::Refused(reason)),
            _ if *in_doubt => Err(Unanswered::Unknown),
            _ => Err(Unanswered::NoLeader),
        }
    }

    /// Waits, with a timeout, until this node and its connected peers have applied `revision`.
    async fn await_revision(&self, revision: u64) {
        let is_lagging =
            |node| self.links.is_up(node) && self.links.status(node).is_some_and(|status| status.roster < revision);
        let started = Instant::now();
        while self.known_revision() < revision && started.elapsed() < LOCAL_APPLY_TIMEOUT
            || self.links.members().others().any(is_lagging) && started.elapsed() < PEER_APPLY_TIMEOUT
        {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns whether this node is draining or has been removed.
    pub fn is_leaving(&self) -> bool {
        let local_state =
            self.known_metadata().and_then(|metadata| metadata.nodes.get(&self.number).map(|member| member.standing));
        local_state.is_some_and(|state| state != NodeState::Active)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every release compares rejections against this text to decide whether to retry.
    #[test]
    fn conflict_text_is_frozen() {
        assert_eq!(CONFLICT, "another node has made a change meanwhile");
    }
}
