//! The simulated host platform: an executor, TCP, name resolution and signals.
//!
//! It is used by the server, by `Replicated` nodes and by the `node` profile's clients.
//!
//! | file | holds |
//! |---|---|
//! | `task.rs` | futures on fibers, and their timers |
//! | `machine.rs` | a node's address, name, power and signals |
//! | `heap.rs` | a process's heap size |
//! | `tcp.rs` | connections |
//! | `fibers.rs` | the async runtime built from these parts |

#[cfg(feature = "replicated-map")]
mod fibers;
mod heap;
mod machine;
mod task;
mod tcp;

#[cfg(feature = "replicated-map")]
pub(crate) use fibers::Fibers;
pub use heap::CountingAllocator;
pub(crate) use heap::freed_by;
pub use heap::heap_balance;
pub(crate) use machine::Machines;
pub use machine::{OUTSIDE, name_of};
pub use machine::{has_address, look_up, on_terminate};
pub use task::{block_on, now_ns, sleep_until};
pub use tcp::SocketFilter;
pub(crate) use tcp::Tcp;
pub use tcp::{Listener, Stream};

use crate::SimDisk;
use crate::runtime::exemptions::{Cause, Nodes, is_exempt, since};
use crate::runtime::scheduler::Process;
use crate::runtime::world::{self, World};
use aidb_env::Env;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

thread_local! {
    /// The environments that [`env`] has made. Later simulations on this thread reuse them, since each is only an ID.
    static ENVS: RefCell<BTreeMap<(u8, u64), Env>> = RefCell::default();
}

/// Returns the current simulation. Panics if called outside one.
pub fn world() -> Rc<World> {
    world::current().unwrap_or_else(|| panic!("{}", world::outside()))
}

/// Returns the process that the current fiber or tokio task belongs to, even while it is being killed.
pub fn process(world: &World) -> Process {
    let core = world.core.borrow();
    let fiber_node = world.running().map_or(0, |fiber| core.threads[fiber as usize].node);
    let node = world.tasks.node().unwrap_or(fiber_node);
    Process { node, incarnation: core.started[usize::from(node)] }
}

/// Returns the current fiber's environment.
pub fn env() -> Env {
    let process = process(&world());
    ENVS.with_borrow_mut(|envs| {
        envs.entry((process.node, process.incarnation)).or_insert_with(|| process.env()).clone()
    })
}

/// Returns the current fiber's disk.
pub fn disk() -> SimDisk {
    SimDisk::new(process(&world()))
}

/// Adds a log line from the current process to the trace, if a trace is being recorded.
pub fn log(line: impl FnOnce() -> String) {
    let Some(world) = world::current() else { return };
    let checks_errors = world.machines.borrow().checks_logged_errors;
    if !checks_errors && !world.core.borrow().trace.recording {
        return;
    }

    let (node, line) = (process(&world).node, line());
    crate::runtime::env::tell(|| format!("node {node}: {line}"));
    if checks_errors && let Some(error) = line.strip_prefix("ERROR ") {
        check_logged_error(&world, node, error);
    }
}

/// Checks that a server logs an error only after a fault on some disk.
fn check_logged_error(world: &World, node: u8, error: &str) {
    let causes = [Cause::DiskError, Cause::Damage, Cause::Stall, Cause::OtherData];
    // A backup depends on its target, while a join and a cluster's save depend on nodes that may be down.
    let is_failed_save = error.trim_start_matches("shutdown aborted: ").starts_with("cannot save the data");
    let may_need_peers = is_failed_save && world.machines.borrow().nodes > 1;
    let has_outside_cause = may_need_peers || error.contains("/backups") || error.starts_with("CLUSTER MEET failed");
    // An operator has removed this node, or started it on a release that cannot read the data.
    let is_rejected = error.starts_with("the cluster has let this node go")
        || error.contains("is older than the data of this cluster");
    if !has_outside_cause && !is_rejected && !is_exempt(&causes, Nodes::All, since(0)) {
        world.violate("error-without-cause", format!("node {node} logged an error, and no fault explains it; {error}"));
    }
}
