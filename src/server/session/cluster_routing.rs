//! Cluster routing for a session: executes requests where their slots are served and holds replies until they are
//! confirmed.
//!
//! The slots are divided into groups, each led by one node. A node leads some groups and executes their requests:
//!
//! ```text
//! admit    requests of one group that this node leads; otherwise the client is sent to the leader, or waits for an election
//! execute  on the databases of the group, which include writes that are not committed yet
//! settle   in each group, a majority has the writes and confirms that the node still led when it read: replies leave
//! ```
//!
//! A pipeline is therefore executed in runs of one group each. It waits once, at its end, for all groups.
//!
//! **With one group of slots** the cluster looks like a single server: any command may access any keys. Where a request
//! would otherwise be sent to another node, the session ends, and its connection is resumed on the new leader or
//! closed. See `net::node::forward`.
//!
//! **If the node loses leadership of a group** before confirmation, replies to reads become `MOVED`. The outcome of a
//! write is unknown, so the connection is closed after the preceding replies, which tells the client not to retry
//! blindly.
//!
//! **A leadership transfer loses no replies.** A session pins the leadership from admission until confirmation, and
//! while its client is blocked. **Tripped by** `cluster_handover_unpinned`.
//!
//! **Without a metadata lease**, the node's users and functions may be stale, so it runs only commands that report its
//! own state.

use std::ops::Range;

use crate::Server;
use crate::clustering::Cluster;
use crate::clustering::view::LeaseState;
use crate::commands::{SessionState, integer, transaction};
use crate::config::setting;
use crate::storage::leadership::{LeadPin, LeaderBinding, LeaderTerm};
use crate::storage::run::BlockedRequest;
use crate::table::request::Request;
use crate::table::{Dispatch, Registered};
use aidb_env::hooks;
use aidb_env::planted;
use aidb_redis::command::registry::tags::{
    CROSS_DATABASE, LOGIN, NEEDS_LEASE, NO_LEASE, RUNS_QUEUE, STOPS_SERVER, SUBSCRIPTION,
};
use aidb_redis::command::registry::{ADMIN, Spec, WHOLE, WRITE};
use aidb_redis::command::slot::{SLOTS, part_of, slot, slots_of};
use aidb_redis::resp::Encoder;

const CROSS_SLOT: &str = "CROSSSLOT Keys in request don't hash to the same slot";
/// The reply to a node-wide request if another node took over some of the slots while it ran.
const AGAIN: &str = "TRYAGAIN This node has just lost some slots: ask again";

/// The reply to a data command on the node administration port.
const ADMIN_PORT_ERROR: &str =
    "ERR this port is for node administration: send data commands to the client port of any node";

const NO_QUORUM: &str = "this node cannot confirm a quorum: see CLUSTER INFO";

/// Why a request cannot be executed now.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RouteError {
    /// Refused, with this error reply.
    Reply(String),
    /// The group has no leader yet. The request is retried after an election.
    Later(usize),
    /// The session ends without a reply, since its leadership has ended.
    Ended,
    /// Like `Ended`, but the connection is resumable, so its next session executes the request.
    Detached,
}

/// The keys that a request accesses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SlotScope {
    Slot(u16),
    /// No keys are known before execution.
    Anywhere,
    /// All keys of the node.
    Everywhere,
}

/// Requests that can be executed now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RoutedRequests {
    /// The number of requests, at least one.
    pub(super) requests: usize,
    /// The slot group, or `None` if the request spans every group that this node leads.
    pub(super) group: Option<usize>,
}

/// One or more consecutive replies of one group.
#[derive(Debug)]
struct Reply {
    span: Range<usize>,
    group: usize,
    /// The range of the requests' slots in [`PendingReplies::slots`]; empty for a request that concerns every group.
    slots: Range<usize>,
    wrote: bool,
}

/// Replies that wait for confirmation, with the leaderships that they depend on.
#[derive(Debug, Default)]
pub(super) struct PendingReplies {
    /// The groups that requests were admitted to, each with its leader term at admission.
    leads: Vec<(usize, LeaderTerm)>,
    replies: Vec<Reply>,
    /// One pin for each entry in `leads`.
    pins: Vec<LeadPin>,
    /// The slots of all admitted requests.
    slots: Vec<u16>,
}

fn refuse<T>(text: impl Into<String>) -> Result<T, RouteError> {
    Err(RouteError::Reply(text.into()))
}

/// Returns the keys that a request accesses. If `before` is a slot, they must belong to it too.
fn scope_of(spec: &Spec, args: &[&[u8]], before: SlotScope) -> Result<SlotScope, RouteError> {
    if spec.has_tag(CROSS_DATABASE) {
        return refuse(format!("ERR {} is not allowed in cluster mode", spec.name.to_uppercase()));
    }
    let mut scope = before;
    let mut crosses = false;
    spec.key_positions(args, &mut |at| {
        let own = SlotScope::Slot(slot(args[at]));
        crosses |= matches!(scope, SlotScope::Slot(_)) && scope != own;
        scope = own;
    });
    match scope {
        _ if crosses => refuse(CROSS_SLOT),
        SlotScope::Anywhere if spec.has(WHOLE) => Ok(SlotScope::Everywhere),
        scope => Ok(scope),
    }
}

/// Returns the keys that a session command accesses; `None` if any node may answer.
fn scope_of_session(
    state: &SessionState,
    command: &Registered,
    args: &[&[u8]],
) -> Result<Option<SlotScope>, RouteError> {
    let watched = state.watching.slot().map_or(SlotScope::Anywhere, SlotScope::Slot);
    match (command.name, &state.queue) {
        ("exec", Some(queue)) => {
            let mut scope = watched;
            let mut has_data = false;
            for (command, args) in queue.requests() {
                let is_data = matches!(command.run, Dispatch::Data(_));
                // Function libraries are shared by all nodes.
                if command.has(WHOLE) || !is_data && command.has(WRITE) {
                    let name = command.name.replace('|', " ").to_uppercase();
                    return refuse(format!(
                        "ERR in a cluster {name} is not allowed in transactions because it affects all slots"
                    ));
                }
                scope = scope_of(command, &args, scope)?;
                has_data |= is_data;
            }
            let needs_group = has_data || scope != SlotScope::Anywhere;
            Ok(needs_group.then_some(scope))
        }
        // The subscription may have outlived this node's leadership.
        ("sunsubscribe", _) if args[1..].iter().any(|name| state.subscriptions.has_shard_channel(name)) => {
            scope_of(command, args, SlotScope::Anywhere).map(|_| None)
        }
        ("watch", _) => scope_of(command, args, watched).map(Some),
        ("cluster|countkeysinslot" | "cluster|getkeysinslot", _) => {
            let slot = integer(args[2]).and_then(|slot| u16::try_from(slot).ok());
            Ok(slot.filter(|slot| *slot < SLOTS).map(SlotScope::Slot))
        }
        _ => Ok(Some(scope_of(command, args, SlotScope::Anywhere)?).filter(|scope| *scope != SlotScope::Anywhere)),
    }
}

/// Returns why a command cannot be queued for a transaction on this node: another node serves its keys, or they belong
/// to several slots.
pub(super) fn refusal_in_queue(server: &Server, has_tls: bool, command: &Registered, args: &[&[u8]]) -> Option<String> {
    let cluster = server.cluster.as_ref().filter(|cluster| !cluster.has_one_group())?;
    match scope_of(command, args, SlotScope::Anywhere) {
        Err(RouteError::Reply(text)) => Some(text),
        Ok(SlotScope::Slot(slot)) => cluster.elsewhere(slot, has_tls),
        _ => None,
    }
}

/// Returns whether a session command depends on data, in a cluster with one group of slots.
fn depends_on_data(state: &SessionState, command: &Registered, args: &[&[u8]]) -> bool {
    let mut has_keys = false;
    command.key_positions(args, &mut |_| has_keys = true);
    let executes = command.has_tag(RUNS_QUEUE) && state.queue.as_ref().is_some_and(|queue| queue.len() > 0);
    has_keys || executes || command.has(WRITE) || command.has(WHOLE)
}

/// Rejects commands that an idle server does not support while waiting to join a cluster.
fn refuse_while_idle(server: &Server, command: Option<&Registered>) -> Result<(), RouteError> {
    match server.idle.get() {
        Some(idle) if command.is_some_and(|command| idle.serves(command)) => Ok(()),
        // The cluster node has started, so the client will reach it by reconnecting.
        Some(idle) if idle.node().is_some() => Err(RouteError::Ended),
        Some(_) => refuse(
            "CLUSTERDOWN this server has not joined a cluster yet: see `redis-cli --cluster create` and \
                 CLUSTER MEET",
        ),
        None => Ok(()),
    }
}

fn needs_lease(command: &Spec) -> bool {
    !command.has_tag(NO_LEASE) || command.has_tag(NEEDS_LEASE)
}

/// Returns whether this server's users and functions are known to be current, or `None` if `request` must wait for a
/// lease.
#[inline]
pub(super) fn has_lease(server: &Server, request: &Request) -> Option<bool> {
    match server.cluster.as_ref().map_or(LeaseState::Held, |cluster| cluster.lease_state()) {
        LeaseState::Held => Some(true),
        LeaseState::Awaited if request.command.is_some_and(|command| needs_lease(command)) => None,
        LeaseState::Awaited | LeaseState::Missing => Some(false),
    }
}

/// Rejects a command on a node without a lease, unless it is harmless or an operator needs it for recovery. A rejected
/// `EXEC` ends the transaction. `MULTI` is never rejected, because the following commands could then run individually.
pub(super) fn admit(
    server: &Server,
    state: &mut SessionState,
    command: Result<&'static Registered, Vec<u8>>,
    has_lease: bool,
) -> Result<&'static Registered, Vec<u8>> {
    if has_lease {
        return command;
    }

    let command = command?;
    let has_own_users = server.cluster.as_ref().is_some_and(|cluster| !cluster.has_shared_users());
    let may_stop = command.has_tag(STOPS_SERVER) && (state.client.is_local() || has_own_users);
    let is_rescue = command.has(ADMIN) && server.config().value(setting::CLUSTER_IGNORE_USERS);
    if !needs_lease(command) || command.has_tag(LOGIN) || may_stop || is_rescue {
        return Ok(command);
    }
    if command.has_tag(RUNS_QUEUE) {
        transaction::abandon(server, state);
    }
    // Clients of a single server retry after `LOADING`.
    Err(format!("{} {NO_QUORUM}", if server.is_sharded() { "CLUSTERDOWN" } else { "LOADING" }).into_bytes())
}

fn first_slot(cluster: &Cluster, group: usize) -> u16 {
    slots_of(group, cluster.groups()).start
}

impl PendingReplies {
    /// Checks that the node serves a slot, and returns its group.
    fn enter(&mut self, cluster: &Cluster, state: &mut SessionState, slot: u16) -> Result<usize, RouteError> {
        let group = part_of(slot, cluster.groups());
        let known = self.leads.iter().find(|(entered, _)| *entered == group).map(|(_, lead)| *lead);
        if let Some(known) = known {
            // If requests were executed under an earlier leadership, answer them first.
            let refusal = if state.resumable.is_some() { RouteError::Detached } else { RouteError::Later(group) };
            return if cluster.lead(group) == Some(known) { Ok(group) } else { Err(refusal) };
        }

        let pinned = cluster.pin_lead(group);
        if state
            .resumable
            .as_ref()
            .is_some_and(|resumable| pinned.as_ref().is_none_or(|(lead, _)| *lead != resumable.lead))
        {
            return Err(RouteError::Detached);
        }
        match pinned {
            Some((lead, pin)) => {
                self.leads.push((group, lead));
                self.pins.push(pin);
                planted!("cluster_handover_unpinned" => self.pins.clear());
                Ok(group)
            }
            None => {
                let is_led = cluster.is_led(group);
                if is_led {
                    state.leaderless.retain(|other| *other != group);
                }
                if cluster.has_one_group() && (is_led || state.leaderless.contains(&group)) {
                    return Err(RouteError::Ended);
                }

                // Redirect to the leader, or fail fast if this session has already timed out waiting for an election.
                if is_led || state.leaderless.contains(&group) {
                    refuse(cluster.moved(slot, state.client.has_tls()))
                } else {
                    Err(RouteError::Later(group))
                }
            }
        }
    }

    /// Returns a group that the node leads, for a request without keys.
    fn enter_any(&mut self, cluster: &Cluster, state: &mut SessionState) -> Result<usize, RouteError> {
        let led = (0..cluster.groups()).find(|group| cluster.lead(*group).is_some());
        let slot = led.map_or(0, |group| first_slot(cluster, group));
        self.enter(cluster, state, slot)
    }

    /// Returns how many of the data commands `requests` can be executed now, and in which group.
    pub(super) fn route(
        &mut self,
        server: &Server,
        state: &mut SessionState,
        requests: &[Request],
        args: &[&[u8]],
    ) -> Result<RoutedRequests, RouteError> {
        let Some(cluster) = &server.cluster else {
            refuse_while_idle(server, None)?;
            return Ok(RoutedRequests { requests: requests.len(), group: Some(0) });
        };
        if cluster.has_one_group() {
            return self.admit_all(cluster, state, requests.len());
        }

        let mut entered = None;
        for (number, request) in requests.iter().enumerate() {
            let command = request.command.expect("data commands are known");
            let scope = scope_of(command, &args[request.args.clone()], SlotScope::Anywhere);
            let slot = if let Ok(SlotScope::Slot(slot)) = scope { Some(slot) } else { None };
            let group = match (scope, entered) {
                (Ok(SlotScope::Everywhere), None) => return Ok(RoutedRequests { requests: 1, group: None }),
                (Ok(SlotScope::Slot(slot)), None) => self.enter(cluster, state, slot)?,
                (Ok(SlotScope::Anywhere), None) => self.enter_any(cluster, state)?,
                (Ok(SlotScope::Anywhere), Some(group)) => group,
                (Ok(SlotScope::Slot(slot)), Some(group)) if part_of(slot, cluster.groups()) == group => group,
                (Err(refusal), None) => return Err(refusal),
                (_, Some(group)) => return Ok(RoutedRequests { requests: number, group: Some(group) }),
            };
            entered = Some(group);
            self.slots.push(slot.unwrap_or_else(|| first_slot(cluster, group)));
        }
        Ok(RoutedRequests { requests: requests.len(), group: entered })
    }

    /// Admits requests in a single-group cluster.
    fn admit_all(
        &mut self,
        cluster: &Cluster,
        state: &mut SessionState,
        requests: usize,
    ) -> Result<RoutedRequests, RouteError> {
        if state.client.is_at_node() {
            return refuse(ADMIN_PORT_ERROR);
        }
        let group = self.enter(cluster, state, 0)?;
        self.slots.extend(std::iter::repeat_n(0, requests));
        Ok(RoutedRequests { requests, group: Some(group) })
    }

    /// Admits a request to every group that the node leads. If it leads none, returns the first group, whose databases
    /// are empty then.
    pub(super) fn admit_everywhere(
        &mut self,
        server: &Server,
        state: &mut SessionState,
    ) -> Result<Vec<usize>, RouteError> {
        let Some(cluster) = &server.cluster else { return Ok(vec![0]) };
        let mut groups = Vec::new();
        for group in (0..cluster.groups()).filter(|group| cluster.lead(*group).is_some()) {
            match self.enter(cluster, state, first_slot(cluster, group)) {
                Ok(group) => groups.push(group),
                Err(RouteError::Reply(_)) => {}
                Err(later) => return Err(later),
            }
        }
        Ok(if groups.is_empty() { vec![0] } else { groups })
    }

    /// Admits a session command. Returns true if its reply depends on data of the cluster, and sets `state.group` to
    /// the group. A refused `EXEC` ends the transaction.
    pub(super) fn admit_session(
        &mut self,
        server: &Server,
        state: &mut SessionState,
        command: &Registered,
        args: &[&[u8]],
    ) -> Result<bool, RouteError> {
        let Some(cluster) = &server.cluster else { return refuse_while_idle(server, Some(command)).map(|()| false) };
        if cluster.has_one_group() {
            let depends = depends_on_data(state, command, args);
            if depends {
                self.admit_all(cluster, state, 1)?;
                state.group = 0;
            }
            return Ok(depends);
        }

        let entered = scope_of_session(state, command, args).and_then(|scope| match scope {
            Some(SlotScope::Slot(slot)) => self.enter(cluster, state, slot).map(|group| Some((group, slot))),
            Some(_) => self.enter_any(cluster, state).map(|group| Some((group, first_slot(cluster, group)))),
            None => Ok(None),
        });
        if command.has_tag(RUNS_QUEUE) && matches!(entered, Err(RouteError::Reply(_))) {
            transaction::abandon(server, state);
        }

        let Some((group, slot)) = entered? else { return Ok(false) };
        // A subscription takes effect immediately, so its reply cannot be withdrawn. A message ends it when its slot
        // moves.
        if command.has_tag(SUBSCRIPTION) {
            return Ok(false);
        }

        state.group = group;
        self.slots.push(slot);
        Ok(true)
    }

    /// Records the replies to the requests that were admitted last. `executed` is the number of executed requests, and
    /// `wrote` tells whether they wrote.
    pub(super) fn note(&mut self, span: Range<usize>, admitted: RoutedRequests, executed: usize, wrote: bool) {
        let Some(group) = admitted.group else { return };
        // Outside a cluster there is no leadership to record.
        if self.leads.is_empty() {
            return;
        }
        let first = self.slots.len() - admitted.requests;
        self.slots.truncate(first + executed);
        if executed > 0 {
            self.replies.push(Reply { span, group, slots: first..first + executed, wrote });
        }
    }

    /// Records the reply to a request that was executed in all of these groups.
    pub(super) fn note_everywhere(&mut self, span: &Range<usize>, groups: &[usize], wrote: bool) {
        let entered = groups.iter().filter(|group| self.leads.iter().any(|(entered, _)| entered == *group));
        let reply = |group: &usize| Reply { span: span.clone(), group: *group, slots: 0..0, wrote };
        self.replies.extend(entered.map(reply));
    }

    /// Ties a blocked client to the leadership under which its request was executed. The request is the one recorded
    /// last.
    pub(super) fn bind(&mut self, waiting: &mut BlockedRequest) {
        let Some(reply) = self.replies.last_mut() else { return };
        // The blocked request has no reply yet.
        reply.slots.end -= 1;
        let Some(at) = self.leads.iter().position(|(group, _)| *group == reply.group) else { return };
        waiting.binding =
            Some(LeaderBinding { group: reply.group, lead: self.leads[at].1, slot: self.slots[reply.slots.end] });
        waiting.pin = self.pins.get(at).cloned();
    }

    /// Records that the replies from `start` onward were dropped because the client turned replies off.
    pub(super) fn silence(&mut self, start: usize) {
        for reply in self.replies.iter_mut().filter(|reply| reply.span.end > start) {
            reply.span = start..start;
            reply.slots = 0..0;
        }
    }

    /// Waits until the replies are confirmed, or corrects them. Returns false if the connection must be closed.
    pub(super) async fn confirm(
        &mut self,
        server: &Server,
        state: &mut SessionState,
        waiting: &mut Option<BlockedRequest>,
    ) -> bool {
        let Some(cluster) = &server.cluster else { return true };
        planted!("cluster_read_unconfirmed" => self.replies.retain(|reply| reply.wrote));
        let lost = if self.replies.is_empty() {
            Vec::new()
        } else {
            hooks::reached("server.confirming");
            server.publisher.confirm(cluster, &self.leads, state.client.id).await
        };

        self.pins.clear();
        let is_unknown = self.replies.iter().any(|reply| reply.wrote && lost.contains(&reply.group));
        if !lost.is_empty() {
            hooks::reached(if is_unknown { "server.write_in_doubt" } else { "server.read_withdrawn" });
        }

        let is_lost =
            |waiting: &mut BlockedRequest| waiting.binding.is_some_and(|binding| lost.contains(&binding.group));
        let stranded = waiting.take_if(is_lost).map(|waiting| (server.backend.leave(&waiting), waiting));
        let ends = cluster.has_one_group();
        if !lost.is_empty() && !is_unknown && !ends {
            // Wait for the new leaders, because the redirects need their addresses.
            cluster.wait_for_leaders(&lost).await;
        }

        let has_tls = state.client.has_tls();
        let mut stays_open =
            lost.is_empty() || self.correct(&mut state.out, &lost, ends, &|slot| cluster.moved(slot, has_tls));
        self.leads.clear();
        self.replies.clear();
        self.slots.clear();
        if let Some((was_unserved, waiting)) = stranded {
            // If the client was served meanwhile, the element may be lost, so close the connection.
            stays_open &= was_unserved && !ends;
            if stays_open && let Some(binding) = waiting.binding {
                state.out.error(cluster.moved(binding.slot, has_tls));
            }
        }
        stays_open
    }

    /// Replaces replies from `lost` groups with redirects. At the first such write, or the first such reply if `ends`
    /// is set, truncates the output and returns false.
    fn correct(&self, out: &mut Encoder, lost: &[usize], ends: bool, moved: &dyn Fn(u16) -> String) -> bool {
        let len = out.len();
        let mut given = out.take_replies();
        let mut at = 0;
        for Reply { span, slots, wrote, .. } in self.replies.iter().filter(|reply| lost.contains(&reply.group)) {
            if *wrote || ends {
                out.put_back(&mut given, at..span.start);
                return false;
            }
            if span.is_empty() || span.start < at {
                // The reply was removed, or already replaced because of another group.
                continue;
            }

            out.put_back(&mut given, at..span.start);
            if slots.is_empty() {
                out.error(AGAIN);
            }

            for slot in &self.slots[slots.clone()] {
                out.error(moved(*slot));
            }
            at = span.end;
        }
        out.put_back(&mut given, at..len);
        true
    }
}

impl LeaderBinding {
    /// Waits for this term's writes to commit. Returns false if leadership was lost, in which case the write that
    /// served the blocked client may be lost too.
    pub(super) async fn holds(self, cluster: &Cluster) -> bool {
        hooks::race_point();
        cluster.confirm_writes(&[(self.group, self.lead)]).await.is_empty()
    }

    /// Returns whether this leadership has ended, or is being transferred.
    pub(super) fn is_over(self, cluster: &Cluster) -> bool {
        cluster.lead(self.group) != Some(self.lead)
    }

    /// Returns the redirect for an unblocked client, or `None` in a single-group cluster, where the session closes.
    pub(super) async fn redirection(self, cluster: &Cluster, has_tls: bool) -> Option<String> {
        if cluster.has_one_group() {
            return None;
        }
        cluster.wait_for_leaders(&[self.group]).await;
        Some(cluster.moved(self.slot, has_tls))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::COMMANDS;

    fn scope(request: &str, before: SlotScope) -> Result<SlotScope, RouteError> {
        let args: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
        scope_of(COMMANDS.get(args[0]).expect("a command"), &args, before)
    }

    #[test]
    fn requests_are_routed_by_key() {
        let slot = SlotScope::Slot(slot(b"tag"));
        let crosses = refuse(CROSS_SLOT);
        assert_eq!(scope("get tag", SlotScope::Anywhere), Ok(slot));
        assert_eq!(scope("mset {tag}a 1 {tag}b 2", slot), Ok(slot));
        assert_eq!(scope("mset {tag}a 1 b 2", SlotScope::Anywhere), crosses);
        assert_eq!(scope("get b", slot), crosses);
        assert_eq!(scope("eval return 0", slot), Ok(slot));
        assert_eq!(scope("eval return 0", SlotScope::Anywhere), Ok(SlotScope::Anywhere));
        assert_eq!(scope("dbsize", SlotScope::Anywhere), Ok(SlotScope::Everywhere));
        assert_eq!(scope("swapdb 0 0", SlotScope::Anywhere), refuse("ERR SWAPDB is not allowed in cluster mode"));
    }

    /// Executes some requests and then loses groups. Returns the client's output, and whether it stays connected.
    fn corrected(requests: &[(&[usize], &str, bool)], lost: &[usize]) -> (String, bool) {
        let mut pending_replies = PendingReplies { slots: vec![7], ..PendingReplies::default() };
        let mut out = Encoder::default();
        for (groups, reply, wrote) in requests {
            let start = out.len();
            out.raw(reply.as_bytes());
            let slots = if groups.len() == 1 { 0..1 } else { 0..0 };
            let reply =
                |group: &usize| Reply { span: start..out.len(), group: *group, slots: slots.clone(), wrote: *wrote };
            pending_replies.replies.extend(groups.iter().map(reply));
        }
        let stays = pending_replies.correct(&mut out, lost, false, &|slot| format!("MOVED {slot}"));
        (String::from_utf8(out.bytes().to_vec()).expect("text"), stays)
    }

    #[test]
    fn only_replies_from_lost_groups_are_corrected() {
        let read = [(&[1][..], ":1\r\n", false), (&[2], ":2\r\n", false), (&[1], ":3\r\n", false)];
        assert_eq!(corrected(&read, &[2]), (":1\r\n-MOVED 7\r\n:3\r\n".into(), true));
        assert_eq!(corrected(&read, &[1]), ("-MOVED 7\r\n:2\r\n-MOVED 7\r\n".into(), true));
        // The outcome of the write is unknown, so later requests get no reply.
        let wrote = [read[0], read[1], (&[1], "+OK\r\n", true), read[1]];
        assert_eq!(corrected(&wrote, &[1]), ("-MOVED 7\r\n:2\r\n".into(), false));
        assert_eq!(corrected(&wrote, &[2]), (":1\r\n-MOVED 7\r\n+OK\r\n-MOVED 7\r\n".into(), true));
        // One reply that depends on several groups.
        let all = [(&[1, 2, 3][..], ":9\r\n", false), read[0]];
        assert_eq!(corrected(&all, &[2, 3]), (format!("-{AGAIN}\r\n:1\r\n"), true));
    }
}
