//! [`SimNet`]: one endpoint on the simulated network.
//!
//! Nodes use their node numbers as addresses, while clients and supervisors use higher ones. A frame stays queued at
//! its destination until it is due and received, even if no fiber is waiting.
//! [`Faults::frame`](crate::fault::Faults::frame) decides which faults it suffers in transit. Frames sent by a fiber
//! that is being killed are dropped.

use crate::base::trace::{Event, mix};
use crate::runtime::env::tell;
use crate::runtime::scheduler::Reason;
use crate::runtime::world::{Caller, caller};
use aidb::env::{Net, NodeId};
use aidb_engine::base::hash::hash64;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;

/// Timeouts are clamped to this value so that deadlines cannot overflow.
const WAIT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// Maximum number of message bytes shown in a trace.
const PREVIEW_BYTES: usize = 60;

/// Holds the frames that have been sent but not yet received.
#[derive(Debug, Default)]
pub(crate) struct Network {
    /// The number of nodes. Addresses up to this value belong to nodes.
    nodes: u8,
    sent: u64,
    /// Queued frames, keyed by receiver and then by (due time, send order).
    waiting: BTreeMap<u8, BTreeMap<(u64, u64), Message>>,
    /// The fiber waiting to receive at each address.
    receivers: BTreeMap<u8, u32>,
}

/// A message that a node has received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The sender's node number.
    pub from: u8,
    /// The payload.
    pub bytes: Bytes,
}

/// One node's end of the simulated network; see [`SimNode::net`](crate::SimNode::net).
///
/// Messages between nodes may be lost, duplicated, delayed or reordered, but are never corrupted. Messages to a node
/// that is down are queued until it restarts.
#[derive(Clone, Copy, Debug)]
pub struct SimNet {
    address: u8,
}

impl SimNet {
    /// Opens an address on a network with `nodes` nodes.
    #[doc(hidden)]
    pub fn new(address: u8, nodes: u8) -> SimNet {
        if let Caller::Fiber(world, _) = caller() {
            world.network.borrow_mut().nodes = nodes;
        }
        SimNet { address }
    }

    /// Sends a message to node `to` without waiting for delivery. Like a disk write, this is a point at which the
    /// sender may crash. A crash before the message leaves can repeat after the restart, because faults are placed by
    /// the number of messages sent.
    ///
    /// # Panics
    /// Panics if node `to` does not exist.
    #[track_caller]
    pub fn send(&self, to: u8, message: impl Into<Bytes>) {
        let Caller::Fiber(world, _) = caller() else { return };
        let message: Bytes = message.into();
        let nodes = world.network.borrow().nodes;
        assert!((1..=nodes).contains(&to), "cannot send to node {to}: the nodes are 1 to {nodes}");
        let crash = world.core.borrow().faults.sender_crash((self.address, to));
        if crash.is_none_or(|(_, fault)| fault.crashes_after_operation()) {
            tell(|| format!("node {}: sends to {to}: {}", self.address, preview(&message)));
            self.post(to, message);
        }
        if let Some((at, fault)) = crash {
            world.crash_now(at, fault);
        }
    }

    /// Waits up to `timeout` for the next message.
    ///
    /// # Panics
    /// Panics if another thread on this node is already waiting for a message.
    pub fn receive(&self, timeout: Duration) -> Option<Message> {
        let message = self.wait(Some(timeout.min(WAIT_MAX)))?;
        tell(|| format!("node {}: receives from {}: {}", self.address, message.from, preview(&message.bytes)));
        Some(message)
    }

    /// Sends a frame, which may be lost.
    #[doc(hidden)]
    pub fn post(&self, to: u8, bytes: Bytes) {
        let Caller::Fiber(world, me) = caller() else { return };
        {
            let core = &mut *world.core.borrow_mut();
            let network = &mut *world.network.borrow_mut();
            let arrivals = if to == self.address {
                vec![0]
            } else {
                world.survey_frame(core, (self.address, to), Some(&bytes));
                core.faults.frame((self.address, to), core.now_ns, network.nodes)
            };
            core.trace_faults();
            let link = u64::from(self.address) << 8 | u64::from(to);
            core.event_named(Event::Send, mix(link, arrivals.len() as u64), hash64(&bytes, 0), || {
                format!("{} bytes to {to}", bytes.len())
            });

            for ns in arrivals {
                network.sent += 1;
                let frame = Message { from: self.address, bytes: bytes.clone() };
                network.waiting.entry(to).or_default().insert((core.now_ns + ns, network.sent), frame);
                if let Some(receiver) = network.receivers.get(&to) {
                    core.set_timer(*receiver, ns);
                }
            }
        }
        world.switch_point(me);
    }

    /// Waits up to `timeout` for a frame. Only one fiber may wait on an address at a time.
    #[doc(hidden)]
    pub fn wait(&self, timeout: Option<Duration>) -> Option<Message> {
        let Caller::Fiber(world, me) = caller() else { return None };
        world.switch_point(me);
        let deadline = timeout.map(|timeout| world.core.borrow().now_ns + timeout.as_nanos() as u64);
        loop {
            {
                let core = &mut *world.core.borrow_mut();
                let network = &mut *world.network.borrow_mut();
                let other = network.receivers.remove(&self.address).filter(|other| *other != me);
                let is_shared = other.is_some_and(|other| core.live.contains(&other));
                assert!(
                    !is_shared,
                    "two threads of node {} wait for messages, but only one may receive at a time",
                    self.address
                );
                let waiting = network.waiting.entry(self.address).or_default();
                let first = waiting.first_entry();
                let due = first.as_ref().map(|first| first.key().0);
                if let Some(first) = first.filter(|first| first.key().0 <= core.now_ns) {
                    let frame = first.remove();
                    core.event(Event::Receive, u64::from(frame.from), hash64(&frame.bytes, 0));
                    return Some(frame);
                }

                if deadline.is_some_and(|deadline| deadline <= core.now_ns) {
                    core.event(Event::Receive, 0, 0);
                    return None;
                }

                network.receivers.insert(self.address, me);
                core.begin_wait(me);
                if let Some(next) = due.into_iter().chain(deadline).min() {
                    core.set_timer(me, next - core.now_ns);
                }
            }
            world.block(me, Reason::Frame);
        }
    }
}

impl Net for SimNet {
    fn send(&self, to: NodeId, message: Bytes) {
        SimNet::send(self, u8::try_from(to.0).expect("node ID out of range"), message);
    }
}

/// Formats the start of a message for the trace, escaping unprintable bytes.
pub(crate) fn preview(bytes: &[u8]) -> String {
    let (first, rest) = bytes.split_at(bytes.len().min(PREVIEW_BYTES));
    format!(
        "{}{}",
        first.escape_ascii(),
        if rest.is_empty() { String::new() } else { format!(".. ({} bytes)", bytes.len()) }
    )
}

/// Replicated map nodes communicate over simulated TCP, which is subject to the same partitions, delays and losses.
#[cfg(all(feature = "replicated-map", target_os = "linux"))]
impl aidb::replicated::KnownNodes for SimNet {
    fn own_address(&self) -> String {
        address_of(self.address)
    }

    fn addresses(&self) -> Vec<String> {
        (1..=crate::host::world().network.borrow().nodes).map(address_of).collect()
    }
}

#[cfg(all(feature = "replicated-map", target_os = "linux"))]
pub fn address_of(node: u8) -> String {
    format!("{}:7000", crate::host::world().machines.borrow().address(node))
}
