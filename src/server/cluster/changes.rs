//! Changes of the roster that operators and other servers ask for: nodes join and are forgotten, settings, libraries and users change.
//!
//! ```text
//! any node -> leader of the roster's group -> one change at a time -> reply once it is committed, and the connected nodes follow it
//! ```
//!
//! A request is repeated when the leader changes, so each may be carried out twice without harm.
//!
//! **Invariant:** a dead node is not let go while one of its groups has no leader. It may be the only way back to a majority there.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::super::blocking::run_blocking;
use super::join::{Admission, read_application};
use super::link::clock_ms;
use super::node::Cluster;
use super::transport::reason;
use super::{ListedNode, random_name, shared, users};
use crate::base::coding::{get_u64, put_u64};
use crate::cluster::roster::{Candidate, Roster, Standing, stored};
use crate::env::NodeId;
use crate::lsm::WriteBatch;
use crate::raft::wire::request::format::{Outcome, RequestKind};
use crate::server::host::{Host, Instant, Runtime, sleep};

/// How long a request waits for elections.
const ELECTIONS_TIME: Duration = Duration::from_secs(6);
/// How long its reply then waits until this node follows the change, and until all connected nodes do.
const FOLLOW_TIME: Duration = Duration::from_secs(5);
const OTHERS_TIME: Duration = Duration::from_secs(1);
/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(20);
const NOT_UNDERSTOOD: &str = "a request that is not understood";

/// The reason why the roster stays as it is.
pub(super) enum Unchanged {
    /// Another node leads its group, or no node does.
    NotLeader,
    /// An election may soon allow the change. Otherwise the text tells the operator why it is refused.
    Waits(String),
    /// The text tells the operator why.
    Refused(String),
}

impl Unchanged {
    pub(super) fn not_understood() -> Unchanged {
        Unchanged::Refused(NOT_UNDERSTOOD.to_owned())
    }
}

impl Cluster {
    /// Changes the roster, if this node leads its group, and waits until the change is committed. `change` may add writes beside it.
    pub(super) async fn change_roster<R>(
        &self,
        change: impl FnOnce(&mut Roster, &mut WriteBatch) -> Result<R, Unchanged>,
    ) -> Result<(R, Roster), Unchanged> {
        let _alone = self.keeper.changing.lock().await;
        let group = self.roster_group();
        let lead = self.node.lead(group).ok_or(Unchanged::NotLeader)?;
        let store = &**self.node.store(group);
        let before = stored::read(store).ok().flatten().ok_or(Unchanged::NotLeader)?;
        let (mut after, mut writes) = (before.clone(), WriteBatch::new());
        let done = change(&mut after, &mut writes)?;
        before.present().filter(|(node, _)| !after.has(*node)).try_for_each(|(node, _)| self.may_go(&after, node))?;
        if after != before {
            stored::write(store, Some(&before), &after, writes).map_err(|error| match error.kind() {
                crate::ErrorKind::NotLeader => Unchanged::NotLeader,
                _ => Unchanged::Refused(error.to_string()),
            })?;
        }
        match self.confirm_writes(&[(group, lead)]).await.is_empty() {
            true => Ok((done, after)),
            false => Err(Unchanged::NotLeader),
        }
    }

    /// Checks that all groups of a node work without it.
    fn may_go(&self, roster: &Roster, node: NodeId) -> Result<(), Unchanged> {
        let needing = self.leaderless().into_iter().filter(|group| roster.groups[*group].kept_by(node).is_some());
        match needing.count() {
            0 => Ok(()),
            count => Err(Unchanged::Waits(format!(
                "{count} groups of slots have no majority without {}: start it or another of their nodes again; `aidb export` saves the \
                 data of the survivors",
                roster.nodes[&node].address
            ))),
        }
    }

    /// Takes a server into the cluster. Returns the lines of its file `MEMBER`.
    async fn take_in(&self, request: &[u8]) -> Result<Vec<u8>, Unchanged> {
        let (token, address) = read_application(request).ok_or_else(Unchanged::not_understood)?;
        let candidate = Candidate { token, name: random_name(), address: address.to_string() };
        let joined = self.change_roster(|roster, _| {
            roster.join(candidate, clock_ms(), |node| !self.answers(node)).map_err(Unchanged::Refused)
        });
        let (own, roster) = joined.await?;
        let nodes =
            roster.present().map(|(node, member)| (node, member.address.clone(), member.name.clone())).collect();
        let (cluster, groups, list) = (roster.cluster, self.groups(), self.links.members().founders());
        Ok(Admission { own, cluster, groups, list, nodes }.text().into())
    }

    /// Lets the node go that clients know by this name.
    fn let_go(&self, roster: &mut Roster, name: &[u8]) -> Result<(), Unchanged> {
        let found = roster.nodes.iter().find(|(_, member)| member.name.as_bytes() == name).map(|(node, _)| *node);
        let node =
            found.ok_or_else(|| Unchanged::Refused(format!("Unknown node {}", String::from_utf8_lossy(name))))?;
        roster.forget(node, clock_ms(), !self.answers(node)).map_err(Unchanged::Refused)
    }

    /// Carries a request out, if this node leads the roster's group. Returns the bytes of its reply.
    async fn carry_out(&self, kind: RequestKind, data: &[u8]) -> Result<Vec<u8>, Unchanged> {
        let (_, roster) = match kind {
            RequestKind::Join => return self.take_in(data).await,
            RequestKind::Forget => self.change_roster(|roster, _| self.let_go(roster, data)).await?,
            RequestKind::Setting => self.change_roster(|roster, _| shared::set(roster, data)).await?,
            RequestKind::Libraries => self.change_roster(|roster, writes| shared::store(roster, writes, data)).await?,
            RequestKind::Users => self.change_roster(|roster, _| users::store(roster, data)).await?,
            RequestKind::Keys | RequestKind::Invite => return Err(Unchanged::not_understood()),
        };
        let mut reply = Vec::new();
        put_u64(&mut reply, roster.revision);
        Ok(reply)
    }

    /// Has a request carried out: here, or at the leader of the roster's group if it `passes_on`.
    async fn decide(&self, kind: RequestKind, data: &[u8], passes_on: bool) -> Outcome {
        let until = Instant::now() + ELECTIONS_TIME;
        loop {
            let is_over = Instant::now() >= until;
            match self.carry_out(kind, data).await {
                Ok(reply) => return Outcome::Done(reply.into()),
                Err(Unchanged::Refused(why)) => return Outcome::Refused(why),
                Err(Unchanged::Waits(why)) if is_over => return Outcome::Refused(why),
                Err(Unchanged::Waits(_)) => {}
                Err(Unchanged::NotLeader) => {
                    let leader = self.node.leader(self.roster_group()).filter(|leader| self.links.is_up(*leader));
                    if is_over || !passes_on {
                        return Outcome::Elsewhere(leader.unwrap_or(NodeId(0)));
                    }
                    if let Some(leader) = leader
                        && let Ok(mut requester) = self.links.requester(leader).await
                        && let Ok(outcome @ (Outcome::Done(_) | Outcome::Refused(_))) = requester.ask(kind, data).await
                    {
                        return outcome;
                    }
                }
            }
            sleep(PAUSE).await;
        }
    }

    /// Answers a request of another node, or of a server outside the cluster, which may only ask to join.
    pub(super) fn answer(self: Arc<Self>, from: NodeId, kind: RequestKind, data: Bytes, to: mpsc::Sender<Outcome>) {
        Host::spawn("request", async move {
            let outcome = match (kind, from) {
                (RequestKind::Join, NodeId(0)) => self.decide(kind, &data, true).await,
                (RequestKind::Invite, NodeId(0)) => Outcome::Refused("it belongs to another cluster".to_owned()),
                (RequestKind::Invite, _) => Outcome::Done(Bytes::new()),
                // It may have joined a moment ago, and asks again.
                (_, NodeId(0)) => Outcome::Elsewhere(NodeId(0)),
                (RequestKind::Keys, _) => return self.send_keys(&data, to).await,
                _ => self.decide(kind, &data, false).await,
            };
            // Ignore the result: the connection may have ended.
            let _ = to.send(outcome).await;
        });
    }

    /// Changes the roster for a client of this node. Blocks until this node follows the change, and the others too unless they are slow.
    ///
    /// # Errors
    /// The text tells the operator why the change is refused, or may not have been made.
    pub(super) fn ask_roster(&self, kind: RequestKind, data: &[u8]) -> Result<(), String> {
        let asked = async {
            let revision = match self.decide(kind, data, true).await {
                Outcome::Done(reply) => get_u64(&reply, 0).ok_or(NOT_UNDERSTOOD)?,
                Outcome::Refused(why) => return Err(why),
                Outcome::Elsewhere(_) if self.roster().is_none() => {
                    return Err("all nodes have to run a version that knows this: see CLUSTER INFO".to_owned());
                }
                Outcome::Elsewhere(_) => return Err("a majority of the nodes has to run: see CLUSTER INFO".to_owned()),
            };
            let is_late =
                |node| self.links.is_up(node) && self.links.status(node).is_some_and(|of| of.roster < revision);
            let began = Instant::now();
            while self.revision() < revision && began.elapsed() < FOLLOW_TIME
                || self.links.members().others().any(is_late) && began.elapsed() < OTHERS_TIME
            {
                sleep(PAUSE).await;
            }
            Ok(())
        };
        run_blocking(|| Host::current().block_on(asked))
    }

    /// Lets a node go, for an operator. Blocks until that is decided.
    ///
    /// # Errors
    /// The text tells the operator why it stays.
    pub(in crate::server) fn forget(&self, name: &[u8]) -> Result<(), String> {
        self.ask_roster(RequestKind::Forget, name)
    }

    /// Returns whether the cluster lets this node go.
    pub(in crate::server) fn is_leaving(&self) -> bool {
        let own = self.roster().and_then(|roster| roster.nodes.get(&self.number).map(|member| member.standing));
        own.is_some_and(|standing| standing != Standing::In)
    }

    /// Asks the idle server at `address` to join this cluster, unless it is a node already. Blocks until it has agreed.
    ///
    /// # Errors
    /// It cannot be reached, or refuses; the text says why.
    pub(super) fn invite(&self, address: &ListedNode) -> Result<(), String> {
        let own = self.links.members().node(self.number).to_string();
        let invited = async { self.links.requester_at(address).await?.ask(RequestKind::Invite, own.as_bytes()).await };
        match run_blocking(|| Host::current().block_on(invited)) {
            Ok(Outcome::Done(_)) => Ok(()),
            Ok(Outcome::Refused(why)) => Err(format!("{address} does not join: {why}")),
            Ok(Outcome::Elsewhere(_)) => Err(format!("{address} is about to join a cluster already")),
            Err(error) => {
                let why = reason(&error).unwrap_or(error.to_string());
                Err(format!("cannot reach {address}: {why}; start it with an empty --dir and --cluster-enabled yes"))
            }
        }
    }
}
