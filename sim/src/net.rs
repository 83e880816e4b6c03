//! [`SimNet`]: the network of a simulated world, as seen from one address.
//!
//! Frames travel between addresses. Nodes use their numbers, other fibers (clients, and those that start nodes) use higher ones. A frame
//! waits at its receiver's address until it is due and received, even if no fiber waits there.
//! [`Faults::frame`](crate::fault::Faults::frame) decides the faults on the way. Fibers use it; a frame sent by a dying fiber is lost.

use crate::scheduler::Reason;
use crate::trace::{Event, mix};
use crate::world::{Caller, caller};
use aidb::base::hash::hash64;
use aidb::env::{Net, NodeId};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;

/// Frames that were not received yet.
#[derive(Debug, Default)]
pub(crate) struct Network {
    /// The number of nodes; addresses up to here are theirs.
    nodes: u8,
    sent: u64,
    /// By receiver, then by due time and order of sending.
    waiting: BTreeMap<u8, BTreeMap<(u64, u64), Frame>>,
    /// The fiber that waits at each address.
    receivers: BTreeMap<u8, u32>,
}

/// A received frame.
#[derive(Clone, Debug)]
pub(crate) struct Frame {
    /// The sender's address.
    pub(crate) from: u8,
    pub(crate) bytes: Bytes,
}

/// One address on the network; see the module.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SimNet {
    address: u8,
}

impl SimNet {
    /// Opens an address on a network with `nodes` nodes.
    pub(crate) fn new(address: u8, nodes: u8) -> SimNet {
        if let Caller::Fiber(world, _) = caller() {
            world.network.borrow_mut().nodes = nodes;
        }
        SimNet { address }
    }

    /// Sends a frame, which may be lost.
    pub(crate) fn post(&self, to: u8, bytes: Bytes) {
        let Caller::Fiber(world, me) = caller() else { return };
        {
            let (core, network) = (&mut *world.core.borrow_mut(), &mut *world.network.borrow_mut());
            let arrivals = if to == self.address {
                vec![0]
            } else {
                core.faults.frame((self.address, to), core.now_ns, network.nodes)
            };
            core.trace_faults();
            let link = u64::from(self.address) << 8 | u64::from(to);
            core.event_named(Event::Send, mix(link, arrivals.len() as u64), hash64(&bytes, 0), || {
                format!("{} bytes to {to}", bytes.len())
            });
            for ns in arrivals {
                network.sent += 1;
                let frame = Frame { from: self.address, bytes: bytes.clone() };
                network.waiting.entry(to).or_default().insert((core.now_ns + ns, network.sent), frame);
                if let Some(receiver) = network.receivers.get(&to) {
                    core.set_timer(*receiver, ns);
                }
            }
        }
        world.switch_point(me);
    }

    /// Waits for a frame, at most for `timeout`. One fiber at a time may wait at an address.
    pub(crate) fn receive(&self, timeout: Option<Duration>) -> Option<Frame> {
        let Caller::Fiber(world, me) = caller() else { return None };
        world.switch_point(me);
        let until = timeout.map(|timeout| world.core.borrow().now_ns + timeout.as_nanos() as u64);
        loop {
            {
                let (core, network) = (&mut *world.core.borrow_mut(), &mut *world.network.borrow_mut());
                network.receivers.remove(&self.address);
                let waiting = network.waiting.entry(self.address).or_default();
                let first = waiting.first_entry();
                let due = first.as_ref().map(|first| first.key().0);
                if let Some(first) = first.filter(|first| first.key().0 <= core.now_ns) {
                    let frame = first.remove();
                    core.event(Event::Receive, u64::from(frame.from), hash64(&frame.bytes, 0));
                    return Some(frame);
                }
                if until.is_some_and(|until| until <= core.now_ns) {
                    core.event(Event::Receive, 0, 0);
                    return None;
                }
                network.receivers.insert(self.address, me);
                core.begin_wait(me);
                if let Some(next) = due.into_iter().chain(until).min() {
                    core.set_timer(me, next - core.now_ns);
                }
            }
            world.block(me, Reason::Frame);
        }
    }
}

impl Net for SimNet {
    fn send(&self, to: NodeId, message: Bytes) {
        self.post(u8::try_from(to.0).expect("the number of a node"), message);
    }
}
