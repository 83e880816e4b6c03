//! Multi-node simulation. Each node is a process with its own fibers and disk, and crashes independently.
//!
//! The main thread of [`Harness::run_process`](crate::Harness::run_process) and its threads run outside the nodes.
//! There [`SimEnv::run_node`] starts the program on a node, by its number from 1 up. The caller learns how the program
//! ended, and may start it again. Nodes share only time and the network ([`SimNet`](crate::runtime::net::SimNet)). A
//! value shared by both sides of a crash must not be a lock, because a dying fiber wakes no other.

use crate::base::trace::Event;
use crate::fault::Loss;
use crate::runtime::config::Violation;
use crate::runtime::env::SimEnv;
use crate::runtime::exemptions::{Cause, Lasts, Nodes, add_exemption};
use crate::runtime::harness::Exit;
use crate::runtime::scheduler::{Reason, State};
use crate::runtime::world::{Caller, Crash, LINGER_NS, World, caller};
use std::path::Path;

impl World {
    /// Starts the next process of `node`.
    pub(crate) fn begin(&self, node: u8) -> SimEnv {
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
        SimEnv::new(process)
    }

    /// Returns whether a live fiber remains that can report the effect of `crash`.
    pub(crate) fn survives(&self, crash: Crash) -> bool {
        crash.node.map_or_else(|| self.core.borrow().nodes().next().is_some(), |node| node > 0)
    }

    /// Kills nodes, and wakes the fibers that wait for them.
    pub(crate) fn crash_nodes(&self, crash: Crash) {
        let is_victim = |node: u8| node > 0 && crash.node.is_none_or(|target| target == node);
        self.kill_fibers(is_victim);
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

            // A joining thread checks again whether its target has ended.
            core.wake_all(|reason| matches!(reason, Reason::Node { .. } | Reason::Join { .. }));
        }
    }
}

impl SimEnv {
    /// Runs the program on a node until it ends or a fault kills it. For fibers outside the nodes.
    ///
    /// When `main` has returned, its other threads have a minute to end.
    ///
    /// # Panics
    /// If called outside a fiber.
    pub(crate) fn run_node(&self, node: u8, main: impl FnOnce(SimEnv) + 'static) -> Exit {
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
                self.violation(Violation::LEAK, format!("node {node} exited with threads still running: {alive}"));
            }
            world.block_for(me, deadline - now, Reason::Node { node });
        }
    }

    /// Kills one node, or all of them; with a `loss` they lose power. For fibers outside the nodes.
    pub(crate) fn crash_nodes(&self, node: Option<u8>, loss: Option<Loss>) {
        if let Caller::Fiber(world, me) = caller() {
            world.begin_crash(Crash { node, loss });
            world.block_for(me, 1, Reason::Sleep);
        }
    }

    /// Returns a power-loss outcome, as a pure function of the seed and `index`.
    pub(crate) fn loss(&self, index: u64) -> Loss {
        crate::runtime::world::current().map_or(Loss::ALL, |world| world.core.borrow().faults.loss(index))
    }

    /// Reads the segments of the log in `dir` of `node`, limited to the data guaranteed to survive a power loss.
    pub(crate) fn durable_log_of<R>(&self, node: u8, dir: &Path, read: impl FnOnce(&[&[u8]]) -> R) -> R {
        match crate::runtime::world::current() {
            Some(world) => read(&world.disks[usize::from(node)].borrow().durable(dir, "log")),
            None => read(&[]),
        }
    }

    /// Ends all faults: crashes, disk errors, network faults and pauses.
    ///
    /// A minority may stay unavailable until [`end_left`](Self::end_left); returns the nodes that the caller must kill
    /// for that.
    pub(crate) fn end_faults(&self, nodes: u8) -> Vec<u8> {
        let Caller::Fiber(world, _) = caller() else { return Vec::new() };
        let mut core = world.core.borrow_mut();
        core.wake_all(|reason| reason == Reason::Pause);
        let dead = core.faults.end(nodes);
        core.trace_faults();
        dead
    }

    /// Reconnects the nodes that stayed unavailable when the faults ended.
    pub(crate) fn end_left(&self) {
        if let Caller::Fiber(world, _) = caller() {
            world.core.borrow_mut().faults.reconnect_all();
        }
    }
}
