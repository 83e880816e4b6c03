//! Simulated machines. Each node has an IP address, a hostname and a power state.
//!
//! For example, node 2 is named `db2`. Its address is 127.0.0.12 if all nodes appear to share one machine, and
//! otherwise 10.0.0.2 until it moves.

use super::{process, world};
use crate::runtime::scheduler::NODES_MAX;
use aidb::env::Env;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;
use std::time::Duration;

/// The machine of clients and operators.
pub(crate) const OUTSIDE: u8 = 0;
/// The time that a name server needs for an answer.
const DNS_LATENCY: Duration = Duration::from_micros(300);

/// One machine.
#[derive(Default)]
pub(crate) struct Machine {
    /// How often its address has changed.
    pub(crate) moves: u8,
    /// Whether it answers on the network.
    pub(crate) is_on: bool,
    /// The hostname does not resolve before this simulated time.
    pub(crate) named_from_ns: u64,
    /// Values that [`Env::limit`] returns here.
    pub(crate) limits: BTreeMap<&'static str, u64>,
    /// A test has filled its disk until this time.
    pub(crate) disk_full_until_ns: u64,
    /// A test has asked for its next sync to fail.
    pub(crate) fails_next_sync: bool,
    /// Set whenever its disk returns an injected error.
    pub(crate) has_disk_error: bool,
    /// The handler of SIGTERM, once its process has one.
    pub(crate) terminate: Option<Rc<dyn Fn()>>,
}

/// All machines, indexed by node number.
#[derive(Default)]
pub(crate) struct Machines {
    all: Vec<Machine>,
    /// The number of nodes that faults may choose from.
    pub(crate) nodes: u8,
    /// Whether nodes use non-loopback addresses. Their traffic is then encrypted, so only message lengths are
    /// deterministic.
    pub(crate) are_apart: bool,
}

/// Returns the name of a node's machine.
pub(crate) fn name_of(node: u8) -> String {
    format!("db{node}")
}

impl Machines {
    pub(crate) fn new(nodes: usize) -> Machines {
        Machines { all: (0..=nodes).map(|_| Machine::default()).collect(), ..Machines::default() }
    }

    pub(crate) fn get(&mut self, node: u8) -> &mut Machine {
        &mut self.all[usize::from(node)]
    }

    /// Prepares the first `count` machines for a user's program.
    pub(crate) fn prepare(&mut self, count: u8) {
        self.nodes = count;
        // Otherwise a world with low limits would let them pose as an earlier release.
        for machine in &mut self.all {
            machine.limits.insert("cluster_version", u64::MAX);
        }
    }

    pub(crate) fn address(&self, node: u8) -> IpAddr {
        let moves = self.all[usize::from(node)].moves;
        IpAddr::V4(if self.are_apart { Ipv4Addr::new(10, 0, moves, node) } else { Ipv4Addr::new(127, 0, 0, 10 + node) })
    }

    /// Returns the node that has an address now, as seen from node `from`.
    pub(crate) fn owner(&self, ip: IpAddr, from: u8) -> Option<u8> {
        if ip == Ipv4Addr::LOCALHOST || ip == Ipv4Addr::UNSPECIFIED {
            return Some(from);
        }
        (0..=NODES_MAX as u8).find(|node| self.address(*node) == ip)
    }
}

/// Returns whether the machine of the running fiber has an address.
pub fn has_address(ip: IpAddr) -> bool {
    let world = world();
    let node = process(&world).node;
    !ip.is_unspecified() && world.machines.borrow().owner(ip, node) == Some(node)
}

/// Looks up the addresses of a name. Blocks.
///
/// # Errors
/// No machine has the name now.
pub fn look_up(host: &str) -> io::Result<Vec<IpAddr>> {
    if let Ok(ip) = host.parse() {
        return Ok(vec![ip]);
    }
    super::env().sleep(DNS_LATENCY);
    let world = world();
    let mut machines = world.machines.borrow_mut();
    let now_ns = world.core.borrow().now_ns;
    let node = (1..=NODES_MAX as u8).find(|node| name_of(*node) == host);
    match node.filter(|node| machines.get(*node).named_from_ns <= now_ns) {
        Some(node) => Ok(vec![machines.address(node)]),
        None => Err(io::Error::other("failed to lookup address information: Name or service not known")),
    }
}

/// Sets the handler of SIGTERM for the process of the running fiber. The handler must not block.
pub fn on_terminate(handler: impl Fn() + 'static) {
    let world = world();
    world.machines.borrow_mut().get(process(&world).node).terminate = Some(Rc::new(handler));
}
