//! Applies the fault plan to turmoil's network.
//!
//! Turmoil is configured with a latency so long that it never delivers anything by itself. After each step we assign a
//! delivery time to the new messages on its links, and before each step we release those that are due. Network faults
//! are thus ordinary fault events, which shrink and replay together with the disk faults.

use super::state::{self, State, Status};
use crate::base::trace::Event;
use crate::runtime::net;
use crate::runtime::world::{Crash, World};
use crate::{Fault, host};
use aidb_engine::base::hash::Map;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use turmoil::{Protocol, Segment, SentRef};

/// The latency that turmoil is configured with.
pub(super) const NEVER: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// TCP retransmits a lost segment after this delay.
const RETRANSMIT_NS: u64 = 200_000_000;
/// A client is no longer in the middle of reading a reply once the host has sent nothing for this long.
const REPLY_GAP_NS: u64 = 50_000_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Syn,
    Data(u64),
    Fin(u64),
    Reset,
    Datagram,
}

/// Identifies a message across steps.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Header {
    sockets: (SocketAddr, SocketAddr),
    kind: Kind,
}

fn parse<'a>(sent: &'a SentRef<'_>) -> (Header, &'a [u8]) {
    let (kind, payload): (Kind, &[u8]) = match sent.protocol() {
        Protocol::Tcp(Segment::Syn(_)) => (Kind::Syn, &[]),
        Protocol::Tcp(Segment::Data(sequence, bytes)) => (Kind::Data(*sequence), bytes),
        Protocol::Tcp(Segment::Fin(sequence)) => (Kind::Fin(*sequence), &[]),
        Protocol::Tcp(Segment::Rst) => (Kind::Reset, &[]),
        Protocol::Udp(datagram) => (Kind::Datagram, &datagram.0),
    };
    (Header { sockets: sent.pair(), kind }, payload)
}

struct InFlight {
    header: Header,
    /// The sending and the receiving node.
    link: (u8, u8),
    /// `None` if the message is lost.
    due_ns: Option<u64>,
    /// Whether this message closes a socket that belonged to a dead process.
    is_teardown: bool,
}

impl InFlight {
    /// Returns `None` if the message is lost, or is waiting for a pause to end.
    fn arrival_ns(&self, state: &State) -> Option<u64> {
        let at_ns = self.due_ns?.max(partition_end_ns(state, self.link));
        (!state.is_paused(self.link.0) && !state.is_paused(self.link.1)).then_some(at_ns)
    }
}

#[derive(Default)]
pub(super) struct Network {
    pub(super) nodes: BTreeMap<IpAddr, u8>,
    /// The number of connection attempts.
    pub(super) connects: u64,
    /// Mirrors the queue of each turmoil link.
    queues: Vec<Vec<InFlight>>,
    /// When each connection last carried data, keyed by the sender and receiver of that data.
    last_data_ns: Map<(SocketAddr, SocketAddr), u64>,
    /// A host that lost power, and a peer that was left with a half-open connection to it.
    half_open: Option<(u8, u8)>,
}

impl Network {
    /// Schedules the messages sent since the last call, and returns any crash that the plan places after one.
    pub(super) fn collect(&mut self, turmoil: &turmoil::Sim<'_>, world: &World, state: &mut State) -> Option<Crash> {
        let mut crash = None;
        turmoil.links(|links| {
            for (index, link) in links.enumerate() {
                if index == self.queues.len() {
                    self.queues.push(Vec::new());
                }
                // Turmoil appends new messages. Known ones disappear only if the test calls turmoil's own faults.
                let mut known = std::mem::take(&mut self.queues[index]).into_iter();
                for sent in link {
                    let (header, payload) = parse(&sent);
                    let message = known.find(|message| message.header == header);
                    let message = message.unwrap_or_else(|| self.schedule(header, payload, world, state, &mut crash));
                    self.queues[index].push(message);
                }
            }
        });
        crash
    }

    fn schedule(
        &mut self,
        header: Header,
        payload: &[u8],
        world: &World,
        state: &mut State,
        crash: &mut Option<Crash>,
    ) -> InFlight {
        let link @ (from, to) = (self.nodes[&header.sockets.0.ip()], self.nodes[&header.sockets.1.ip()]);
        let teardown = |due_ns| InFlight { header, link, due_ns: Some(due_ns), is_teardown: true };
        let is_host = state.node(from).is_host;
        let status = state.node(from).status;
        match status {
            Status::Down { has_power, .. } if !self.survives_crash(header, to, has_power, state) => {
                if header.kind != Kind::Datagram {
                    self.half_open = self.half_open.max(Some(link));
                }
                return InFlight { header, link, due_ns: None, is_teardown: true };
            }
            // A machine without power is silent, so its peers notice nothing until it is back.
            Status::Down { until_ns, has_power: false } => return teardown(until_ns),
            Status::Exiting { .. } | Status::Down { .. } | Status::Finished if is_host => return teardown(0),
            _ => {}
        }

        state.is_active = true;
        state.node(from).has_traffic = true;
        self.track(header);
        if !payload.is_empty() {
            state::log(from, || format!("sends to {}: {}", state.node(to).name, preview(payload)));
        }
        let core = &mut *world.core.borrow_mut();
        // The payload is not hashed, because HTTP servers put the real date into every response.
        core.event(Event::Send, u64::from(from) << 8 | u64::from(to), payload.len() as u64);

        if is_host
            && crash.is_none()
            && let Some((at, mut fault)) = core.faults.sender_crash(link)
        {
            if let Fault::Crash { after, .. } | Fault::Outage { after, .. } = &mut fault {
                *after = true;
            }
            core.faults.crashes += 1;
            *crash = Some(Crash::of(core.faults.fire(at, fault), from));
        }

        let nodes = self.nodes.len() as u8;
        let delay_ns = match header.kind {
            Kind::Datagram if core.now_ns < partition_end_ns(state, link) => None,
            Kind::Datagram => core.faults.frame(link, core.now_ns, nodes).first().copied(),
            _ => core.faults.segment(link, core.now_ns, nodes).or(Some(RETRANSMIT_NS)),
        };
        core.trace_faults();
        InFlight { header, link, due_ns: delay_ns.map(|ns| core.now_ns + ns), is_teardown: false }
    }

    fn track(&mut self, Header { sockets: (from, to), kind }: Header) {
        self.connects += u64::from(kind == Kind::Syn);
        self.last_data_ns.remove(&(to, from));
        match kind {
            Kind::Data(_) => self.last_data_ns.insert((from, to), state::now_ns()),
            _ => self.last_data_ns.remove(&(from, to)),
        };
    }

    /// Returns whether a message from a dead process's destructors reaches node `to`.
    ///
    /// After a power loss, a peer notices nothing until it sends. We exempt a client that is waiting for a reply, as if
    /// it were retransmitting its request, so that a test's own requests need no timeouts.
    fn survives_crash(&self, Header { sockets, kind }: Header, to: u8, has_power: bool, state: &mut State) -> bool {
        let is_idle = self.last_data_ns.get(&sockets).is_some_and(|at_ns| at_ns + REPLY_GAP_NS <= state::now_ns());
        let awaits_reply = !state.node(to).is_host && !is_idle;
        kind != Kind::Datagram && (has_power || awaits_reply || state.endpoints.has_keepalive((sockets.1, sockets.0)))
    }

    /// Returns a hint for a run that is stuck, if a half-open connection may be the cause.
    pub(super) fn describe_half_open(&self, state: &mut State) -> String {
        let Some((host, peer)) = self.half_open else { return String::new() };
        let host = state.node(host).name.clone();
        let peer = &state.node(peer).name;
        format!("\n  {peer} was connected to {host} when it lost power; a read without a timeout then waits forever")
    }

    /// Returns the number of messages in flight.
    pub(super) fn backlog(&self) -> usize {
        self.queues.iter().map(Vec::len).sum()
    }

    pub(super) fn next_arrival_ns(&self, state: &State) -> u64 {
        self.queues.iter().flatten().filter_map(|message| message.arrival_ns(state)).min().unwrap_or(u64::MAX)
    }

    /// Lets the next step deliver the messages that are due.
    pub(super) fn release(&mut self, turmoil: &turmoil::Sim<'_>, state: &mut State, now_ns: u64) {
        if self.backlog() == 0 {
            return;
        }
        let is_due = |message: &InFlight| message.arrival_ns(state).is_some_and(|at_ns| at_ns <= now_ns);
        let mut receivers = Vec::new();
        let mut only_lost = Vec::new();
        turmoil.links(|links| {
            for (mut link, queue) in links.zip(&mut self.queues).filter(|(_, queue)| !queue.is_empty()) {
                if queue.iter().all(|message| message.due_ns.is_none()) {
                    only_lost.push(link.pair());
                    queue.clear();
                }

                // Tokio drops the tasks of a dead process in an order that depends on process-wide task IDs. Closing
                // one connection per step, sorted by address, hides that order from the peer.
                let teardowns = queue.iter().filter(|message| message.is_teardown && is_due(message));
                let closing = teardowns.map(|message| message.header.sockets).min();
                queue.retain(|message| {
                    let sent = link.next().expect("the queue mirrors the link");
                    let arrives = is_due(message) && (!message.is_teardown || Some(message.header.sockets) == closing);
                    if arrives {
                        sent.deliver();
                        receivers.push(message.link.1);
                    }
                    !arrives
                });
            }
        });

        for node in receivers {
            state.is_active = true;
            state.node(node).has_traffic = true;
        }

        // A partition is the only way to remove messages from a link.
        for (a, b) in only_lost {
            turmoil.partition(a, b);
            turmoil.repair(a, b);
        }
    }

    /// Makes all delayed messages due.
    pub(super) fn flush(&mut self) {
        for message in self.queues.iter_mut().flatten() {
            message.due_ns = message.due_ns.and(Some(0));
        }
    }
}

fn partition_end_ns(state: &State, link: (u8, u8)) -> u64 {
    let isolation_end_ns = |node: u8| state.nodes[usize::from(node) - 1].isolated_until_ns;
    isolation_end_ns(link.0).max(isolation_end_ns(link.1)).max(state.partitions.get(&link).copied().unwrap_or(0))
}

/// Cuts `node` off from all others, also on the network that carries `Replicated`.
pub(super) fn isolate(state: &mut State, node: u8, duration: Duration) {
    let until_ns = state::after(duration).max(state.node(node).isolated_until_ns);
    state.node(node).isolated_until_ns = until_ns;
    for peer in (1..=state.nodes.len() as u8).filter(|peer| *peer != node) {
        host::world().tcp.borrow_mut().partition(node, peer, until_ns);
    }
    state::log(node, || format!("is cut off for {duration:.1?}"));
}

pub(super) fn reset_connections(state: &mut State, node: u8) {
    let address = state.node(node).address.expect("nodes have addresses once the run has started");
    state.endpoints.reset(address);
    host::world().tcp.borrow_mut().reset_all(node, state::now_ns());
    state::log(node, || "has its connections reset".to_owned());
}

/// Shortens a payload for the timeline. HTTP headers are left out in favour of the body.
fn preview(payload: &[u8]) -> String {
    let message = str::from_utf8(payload).ok().and_then(|text| text.split_once("\r\n\r\n"));
    match message.and_then(|(head, body)| Some((head.lines().next()?, body))) {
        Some((line, body)) if line.contains("HTTP/1.") => format!("{line:.100} {body:.100}"),
        _ => net::preview(payload),
    }
}
