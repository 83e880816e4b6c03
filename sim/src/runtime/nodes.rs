//! Multi-node simulation. Each node is a process with its own fibers and disk, and crashes independently.
//!
//! The main thread started by [`Harness::run_process`](crate::Harness::run_process), and any threads it spawns, run
//! outside the nodes. They call [`run_node`] to run the program on a node (numbered from 1), see how it exited,
//! and restart it if needed. Nodes share only time and the network ([`SimNet`](crate::runtime::net::SimNet)). Never
//! share a lock between a node and fibers that survive its crash, because a fiber that is being killed does not wake
//! waiters.

use crate::base::trace::Event;
use crate::fault::Loss;
use crate::runtime::config::Violation;
use crate::runtime::exemptions::{Cause, Lasts, Nodes, add_exemption};
use crate::runtime::harness::Exit;
use crate::runtime::host::freed_by;
use crate::runtime::scheduler::{Reason, State};
use crate::runtime::world::{Caller, Crash, LINGER_NS, World, caller};
use aidb_env::Env;
use std::path::Path;

impl World {
    /// Starts a new process on `node`, and returns its environment.
    pub(crate) fn begin(&self, node: u8) -> Env {
        let process = {
            let mut core = self.core.borrow_mut();
            let process = core.start(node);
            let name = usize::from(node).checked_sub(1).and_then(|index| core.names.get(index)).cloned();
            core.event_named(Event::Start, process.incarnation, u64::from(node), || name.unwrap_or_default());
            let now_ns = core.now_ns;
            core.exemptions.note_start(node, now_ns);
            process
        };
        if self.disks[usize::from(node)].borrow().has_corrupted_file() {
            add_exemption(Cause::Damage, Nodes::One(node), Lasts::UntilRestart);
        }
        self.disks[usize::from(node)].borrow_mut().begin_incarnation(process.incarnation);
        self.boot(node);
        process.env()
    }

    /// Returns whether `crash` kills only nodes, so that the fibers outside them survive to observe it.
    pub(crate) fn survives(&self, crash: Crash) -> bool {
        crash.node.map_or_else(|| self.core.borrow().nodes().next().is_some(), |node| node > 0)
    }

    /// Kills nodes, and wakes the fibers that wait for them.
    pub(crate) fn crash_nodes(&self, crash: Crash) {
        let is_victim = |node: u8| node > 0 && crash.node.is_none_or(|target| target == node);
        let heap_bytes = freed_by(|| {
            self.kill_fibers(is_victim);
        });
        if let Some(node) = crash.node {
            self.machines.borrow_mut().get(node).last_heap_bytes = heap_bytes;
        }
        let nodes: Vec<u8> = self.core.borrow().nodes().filter(|node| is_victim(*node)).collect();
        for node in nodes {
            {
                let mut core = self.core.borrow_mut();
                let process = core.started[usize::from(node)];
                core.event(Event::Crash, process, u64::from(crash.loss.is_some()));
            }

            if let Some(loss) = crash.loss {
                self.lose_power(node, loss);
            }
            self.close_sockets(node, crash.loss.is_some());
            let mut core = self.core.borrow_mut();
            core.crashed[usize::from(node)] = Some(crash.loss.is_some());

            // Waking every joiner is safe, because each one rechecks whether its target has exited.
            core.wake_all(|reason| matches!(reason, Reason::Node { .. } | Reason::Join { .. }));
        }
    }
}

/// Runs the program on a node until it exits or a fault kills it. Must be called from outside the nodes.
///
/// Once `main` returns, the node's other threads have one simulated minute to exit.
///
/// # Panics
/// If called outside a fiber.
pub fn run_node(node: u8, main: impl FnOnce(Env) + 'static) -> Exit {
    let (world, me) = match caller() {
        Caller::Fiber(world, me) => (world, me),
        Caller::Dying => return Exit::Violated,
        Caller::Outside | Caller::Body(_) | Caller::Task(_) => panic!("nodes are started by fibers"),
    };
    let env = world.begin(node);
    world.core.borrow_mut().crashed[usize::from(node)] = None;
    let main = world.spawn(node, format!("node {node}"), Box::new(move || main(env)));
    let mut deadline = None;

    loop {
        let (now, main_ended) = {
            let mut core = world.core.borrow_mut();
            if let Some(power) = core.crashed[usize::from(node)].take() {
                return Exit::Crashed { power };
            }
            if !core.is_alive(node) {
                return Exit::Finished;
            }
            (core.now_ns, core.threads[main as usize].state == State::Ended)
        };

        if !main_ended {
            world.block(me, Reason::Join { fiber: main });
            continue;
        }

        let deadline = *deadline.get_or_insert(now + LINGER_NS);
        if now >= deadline {
            let alive = world.core.borrow().describe_alive();
            crate::runtime::env::violation(
                Violation::LEAK,
                format!("node {node} exited with threads still running: {alive}"),
            );
        }
        world.block_for(me, deadline - now, Reason::Node { node });
    }
}

/// Kills `node`, or every node if it is `None`. Passing a `loss` makes this a power loss. Does nothing unless
/// called from a live fiber.
pub fn crash_nodes(node: Option<u8>, loss: Option<Loss>) {
    if let Caller::Fiber(world, me) = caller() {
        world.begin_crash(Crash { node, loss });
        world.block_for(me, 1, Reason::Sleep);
    }
}

/// Returns a power-loss outcome, as a pure function of the seed and `index`.
pub fn loss(index: u64) -> Loss {
    crate::runtime::world::current().map_or(Loss::ALL, |world| world.core.borrow().faults.loss(index))
}

/// Calls `read` with the log segments in `dir` on `node`, limited to the data guaranteed to survive a power loss.
#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only clusters need it"))]
pub fn durable_log_of<R>(node: u8, dir: &Path, read: impl FnOnce(&[&[u8]]) -> R) -> R {
    match crate::runtime::world::current() {
        Some(world) => read(&world.disks[usize::from(node)].borrow().durable(dir, "log")),
        None => read(&[]),
    }
}

/// Ends all faults: crashes, disk errors, network faults and pauses.
///
/// A minority of the nodes may stay unavailable until [`end_left`](Self::end_left) is called. Returns the
/// unavailable nodes that the caller must kill.
pub fn end_faults(nodes: u8) -> Vec<u8> {
    let Caller::Fiber(world, _) = caller() else { return Vec::new() };
    let mut core = world.core.borrow_mut();
    core.wake_all(|reason| reason == Reason::Pause);
    let dead = core.faults.end(nodes);
    core.trace_faults();
    dead
}

/// Reconnects the nodes that stayed unavailable when the faults ended.
#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only clusters need it"))]
pub fn end_left() {
    if let Caller::Fiber(world, _) = caller() {
        world.core.borrow_mut().faults.reconnect_all();
    }
}
