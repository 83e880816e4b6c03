//! [`RecoveringReplica`]: a replica that starts with an empty log, either in a new cluster or in place of a lost one.
//!
//! Other nodes may rely on votes and acknowledgements that the lost replica gave and this one knows nothing about. It
//! therefore asks every peer for its term and takes the highest as its *term floor* ([`RecoveringReplica::past`]).
//! Every vote or acknowledgement that matters was given in or before that term, because one that no peer received has
//! no effect.
//!
//! - If the floor is the first term, no node has voted yet and the cluster is new. If one node was [seeded with
//!   data](super::bootstrap()), the others start after the entry that represents it. Since they lack that data, they do
//!   not campaign until they have received a snapshot.
//! - Otherwise the group needs a later term in which the lost replica took no part, so the leader transfers leadership
//!   when it learns the floor. The replica ignores all messages from terms up to the floor. It acknowledges later
//!   entries, but neither votes nor campaigns until it has applied one, which completes recovery.
//!
//! **Why this is safe.** Any leader of a term above the floor was elected without the lost replica. Its voters overlap
//! every majority that acknowledged an entry, and the shared node cannot be the lost replica. The leader therefore has
//! every committed entry. So does the recovering replica, once it has the first entry of that term.
//!
//! **A replica that joins a group** has no initial members to ask and no floor, because its ID is new. It may vote
//! after its first snapshot.
//!
//! **Limits:** all other initial members must answer, which they stop doing after the group's first membership change.
//! If a majority has lost its data, no leader can be elected.
//!
//! **Tripped by** `raft_wiped_node_votes` and `raft_past_of_lowest_term`.

use super::log::BASE;
use super::types::ReplicaId;
use super::wire::format::{Message, MessageKind};
use ::bytes::Bytes;
use aidb_engine::base::coding::put_u64;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_engine::base::{Error, Result};
use aidb_env::NodeId;

/// Collects the peers' terms to determine when a replica with an empty log may safely participate.
#[derive(Debug)]
pub(super) struct RecoveringReplica {
    id: NodeId,
    peers: Vec<NodeId>,
    /// A per-process nonce that replies echo, so that replies meant for an earlier process can be dropped.
    context: Bytes,
    /// The term from each peer's first reply.
    terms: SortedMap<NodeId, u64>,
    /// The new cluster's base index, as reported by each node that knows it.
    bases: SortedMap<NodeId, u64>,
}

impl RecoveringReplica {
    /// Starts recovery. `nonce` must be a random value that no earlier process has used.
    pub(super) fn new(id: ReplicaId, initial: impl Iterator<Item = ReplicaId>, nonce: u64) -> RecoveringReplica {
        let mut context = Vec::new();
        put_u64(&mut context, nonce);

        let peers = initial.filter(|replica| *replica != id).map(|replica| NodeId(replica.0)).collect();
        let id = NodeId(id.0);
        RecoveringReplica { id, peers, context: context.into(), terms: SortedMap::new(), bases: SortedMap::new() }
    }

    /// Returns a request for each peer. Each carries the [term floor](Self::past), so that the leader learns it.
    pub(super) fn requests(&self) -> impl Iterator<Item = Message> + '_ {
        let index = self.past().unwrap_or(0);
        let context = &self.context;
        let request = move |to: &NodeId| Message {
            index,
            context: context.clone(),
            ..Message::new(MessageKind::RecoveryRequest, self.id, *to, BASE.term)
        };
        self.peers.iter().map(request)
    }

    /// Records the term that a peer reported.
    pub(super) fn record_reply(&mut self, reply: &Message) {
        if reply.context != self.context || self.terms.contains_key(&reply.from) {
            return;
        }

        if reply.index > BASE.index {
            // A reply with a base index comes from the initial term. Its term is inflated so that old nodes wait; see
            // `reply_to`.
            self.bases.insert(reply.from, reply.index);
            self.terms.insert(reply.from, BASE.term);
        } else {
            self.terms.insert(reply.from, reply.term);
        }
    }

    /// Returns the node that has the seed data and the cluster's base index, or `None` if the cluster starts empty.
    /// `local_base` is this replica's base index.
    ///
    /// # Errors
    /// Fails if more than one node was seeded.
    pub(super) fn bootstrap_source(&self, local_base: u64) -> Result<Option<(NodeId, u64)>> {
        let local = (local_base > BASE.index).then_some((self.id, local_base));
        let peers = self.bases.iter().map(|(node, base)| (*node, *base));
        let mut bases = local.into_iter().chain(peers);
        let Some((source, base)) = bases.next() else { return Ok(None) };

        if let Some((other, _)) = bases.find(|(_, other_base)| *other_base != base) {
            return Err(Error::invalid_argument(format_args!(
                "nodes {source} and {other} both have seed data: only one node may be seeded, and the others must \
                 start with an empty directory"
            )));
        }
        Ok(Some((source, base)))
    }

    /// Returns the term floor, which is the latest term that the lost replica may have participated in, or `None` until
    /// all peers have replied.
    pub(super) fn past(&self) -> Option<u64> {
        let latest = self.terms.values().copied().max().unwrap_or(BASE.term);
        let all_have_replied = self.terms.len() == self.peers.len();
        all_have_replied.then_some(latest)
    }

    /// Planted bug: replaces every reported term with the lowest one.
    pub(super) fn keep_lowest_term(&mut self) {
        let lowest = self.terms.values().copied().min().unwrap_or(BASE.term);
        for term in self.terms.values_mut() {
            *term = lowest;
        }
    }

    /// Returns whether the cluster is new.
    pub(super) fn is_first(&self) -> bool {
        self.past() == Some(BASE.term)
    }

    /// Returns whether `term` is later than the [term floor](Self::past).
    pub(super) fn is_later(&self, term: u64) -> bool {
        self.past().is_some_and(|past| term > past)
    }

    /// Returns whether to accept a message.
    pub(super) fn accepts(&self, message: &Message) -> bool {
        let is_election =
            matches!(message.kind, MessageKind::RequestVote | MessageKind::PreVote | MessageKind::TimeoutNow);
        !is_election && self.is_later(message.term)
    }
}

/// Builds the reply to a recovery request, given this node's current `term` and log `base`.
pub(super) fn reply_to(request: &Message, term: u64, base: u64) -> Message {
    let mut reply = Message::new(MessageKind::RecoveryReply, request.to, request.from, term);
    reply.context = request.context.clone();

    // Before the first election, the log base is the cluster's base. Nodes running the first release ignore that field,
    // so inflate the term to make them wait.
    if term == BASE.term && base > BASE.index {
        reply.index = base;
        reply.term = term + 1;
    }
    reply
}

/// Returns the term floor in a recovery request, or 0 if the sender does not know it yet.
pub(super) fn past_of(request: &Message) -> u64 {
    request.index
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recovering() -> RecoveringReplica {
        RecoveringReplica::new(ReplicaId(1), (1..=3).map(ReplicaId), 7)
    }

    fn receive_reply(recovering: &mut RecoveringReplica, from: u64, term: u64) {
        let requests: Vec<Message> = recovering.requests().collect();
        let request = requests.iter().find(|request| request.to == NodeId(from)).unwrap();
        recovering.record_reply(&reply_to(request, term, BASE.index));
    }

    #[test]
    fn term_floor_is_the_highest_peer_term() {
        let mut recovering = recovering();
        receive_reply(&mut recovering, 2, 4);
        assert_eq!((recovering.past(), recovering.is_later(9)), (None, false));
        receive_reply(&mut recovering, 3, 6);
        receive_reply(&mut recovering, 2, 9);
        assert_eq!(recovering.past(), Some(6), "only each peer's first reply counts");
        assert!(recovering.requests().all(|request| past_of(&request) == 6));
        let message = |kind, term| Message::new(kind, NodeId(2), NodeId(1), term);
        assert!(
            !recovering.accepts(&message(MessageKind::AppendEntries, 6))
                && recovering.accepts(&message(MessageKind::AppendEntries, 7))
        );
        assert!(!recovering.accepts(&message(MessageKind::RequestVote, 7)));
    }

    #[test]
    fn cluster_is_new_if_all_peers_are_in_the_initial_term() {
        let mut recovering = recovering();
        receive_reply(&mut recovering, 2, BASE.term);
        assert!(!recovering.is_first());
        receive_reply(&mut recovering, 3, BASE.term);
        assert!(recovering.is_first());
    }

    #[test]
    fn bootstraps_from_one_seeded_node() {
        let after_replies = |bases: [u64; 2]| {
            let mut recovering = recovering();
            for (request, base) in recovering.requests().collect::<Vec<_>>().iter().zip(bases) {
                recovering.record_reply(&reply_to(request, BASE.term, base));
            }
            assert!(recovering.is_first());
            recovering
        };
        assert_eq!(after_replies([1, 1]).bootstrap_source(1).unwrap(), None);
        assert_eq!(after_replies([1, 1]).bootstrap_source(70).unwrap(), Some((NodeId(1), 70)));
        assert_eq!(after_replies([1, 70]).bootstrap_source(1).unwrap(), Some((NodeId(3), 70)));
        assert_eq!(
            after_replies([70, 70]).bootstrap_source(1).unwrap(),
            Some((NodeId(2), 70)),
            "one peer adopted the other's base"
        );
        assert!(
            after_replies([70, 80]).bootstrap_source(1).is_err()
                && after_replies([1, 70]).bootstrap_source(80).is_err()
        );
        let request = recovering().requests().next().unwrap();
        let later = reply_to(&request, 5, 70);
        assert_eq!((later.term, later.index), (5, 0), "an established cluster reports no base");
    }

    #[test]
    fn answers_to_an_earlier_process_do_not_count() {
        let earlier = recovering();
        let mut recovering = RecoveringReplica::new(ReplicaId(1), (1..=2).map(ReplicaId), 8);
        for request in earlier.requests() {
            recovering.record_reply(&reply_to(&request, 1, BASE.index));
        }
        assert_eq!(recovering.past(), None);
    }
}
