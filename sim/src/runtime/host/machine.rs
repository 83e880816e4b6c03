//! Simulated machines. Each node has an IP address, a hostname and a power state.
//!
//! For example, node 2 is named `db2`. Its address is 127.0.0.12 if all nodes appear to share one machine, and
//! otherwise 10.0.0.2 until it moves.

use super::{process, world};
use crate::runtime::scheduler::NODES_MAX;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::rc::Rc;
use std::time::Duration;

/// The node number for the machine that clients and operators run on.
pub const OUTSIDE: u8 = 0;
/// How long a DNS lookup takes.
const DNS_LATENCY: Duration = Duration::from_micros(300);

/// Per-machine state, which outlives the processes that run on it.
#[derive(Default)]
pub struct Machine {
    /// How many times the machine's IP address has changed.
    pub moves: u8,
    /// Whether the machine is powered on and responds to network traffic.
    pub is_on: bool,
    /// The hostname does not resolve before this simulated time.
    pub named_from_ns: u64,
    /// Overrides for `hooks::limit` on this machine.
    pub limits: BTreeMap<&'static str, u64>,
    /// Whether the disk reports that most reads go to the device, so that a server prefetches them.
    pub has_cold_reads: bool,
    /// The disk reports that it is full until this time, at the test's request.
    pub(crate) disk_full_until_ns: u64,
    /// Whether the test has requested that the next sync fail.
    pub(crate) fails_next_sync: bool,
    /// When the disk first and last returned an injected error.
    pub(crate) disk_errors_ns: Option<(u64, u64)>,
    /// Set when a sync fails, or another operation fails for a reason other than a full disk.
    pub(crate) has_io_error: bool,
    /// Set when a tokio task starts a thread or takes a lock.
    pub(crate) has_task_call: bool,
    /// The application's blocking jobs and file operations that the current process has started and not finished.
    #[cfg(feature = "turmoil")]
    pub(crate) unfinished_jobs: u32,
    /// Whether a `Replicated` node or a server has run on this machine.
    pub(crate) has_runtime: bool,
    /// The heap size of the last process that was killed on this machine alone.
    pub last_heap_bytes: u64,
    /// The SIGTERM handler, if the process has installed one.
    pub terminate: Option<Rc<dyn Fn()>>,
}

/// All machines, indexed by node number.
#[derive(Default)]
pub struct Machines {
    all: Vec<Machine>,
    /// The number of nodes that faults may choose from.
    pub nodes: u8,
    /// Whether nodes use non-loopback addresses. Their traffic is then encrypted, so only message lengths are
    /// deterministic.
    pub are_apart: bool,
    /// Whether a logged error that no fault explains is a violation.
    pub checks_logged_errors: bool,
}

/// Returns a node's hostname.
pub fn name_of(node: u8) -> String {
    format!("db{node}")
}

impl Machines {
    pub(crate) fn new(nodes: usize) -> Machines {
        Machines { all: (0..=nodes).map(|_| Machine::default()).collect(), ..Machines::default() }
    }

    pub fn get(&mut self, node: u8) -> &mut Machine {
        &mut self.all[usize::from(node)]
    }

    /// Prepares the first `count` machines for a user's program.
    pub(crate) fn prepare(&mut self, count: u8) {
        self.nodes = count;
        // Pin the cluster version, because `low_limits` could otherwise make the nodes act like an older release.
        for machine in &mut self.all {
            machine.limits.insert("cluster_version", u64::MAX);
        }
    }

    pub fn address(&self, node: u8) -> IpAddr {
        let moves = self.all[usize::from(node)].moves;
        IpAddr::V4(if self.are_apart {
            Ipv4Addr::new(10, 0, moves, node)
        } else {
            Ipv4Addr::new(127, 0, 0, node.wrapping_add(10))
        })
    }

    /// Returns the node that `ip` currently routes to from node `from`.
    pub fn owner(&self, ip: IpAddr, from: u8) -> Option<u8> {
        if ip == Ipv4Addr::LOCALHOST || ip == Ipv4Addr::UNSPECIFIED {
            return Some(from);
        }
        (0..self.all.len() as u8).find(|node| self.address(*node) == ip)
    }
}

/// Returns whether `ip` belongs to the current fiber's machine.
pub fn has_address(ip: IpAddr) -> bool {
    let world = world();
    let node = process(&world).node;
    !ip.is_unspecified() && world.machines.borrow().owner(ip, node) == Some(node)
}

/// Resolves a hostname, blocking for the simulated lookup.
///
/// # Errors
/// Fails if the hostname does not currently resolve.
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

/// Sets the current process's SIGTERM handler, which must not block.
pub fn on_terminate(handler: impl Fn() + 'static) {
    let world = world();
    world.machines.borrow_mut().get(process(&world).node).terminate = Some(Rc::new(handler));
}
