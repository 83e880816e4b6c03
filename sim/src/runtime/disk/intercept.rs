//! Lets a workload act at the moment when another thread is about to change the disk.

use crate::SimEnv;
use crate::runtime::scheduler::Reason;
use crate::runtime::world::{Caller, World, caller};
use std::time::Duration;

/// A fiber that is waiting for the next write to a node's disk.
#[derive(Clone, Copy)]
pub(crate) struct Interceptor {
    fiber: u32,
    node: u8,
    hold_ns: u64,
}

impl World {
    /// Wakes the interceptor, if there is one, and holds fiber `me` back while it acts.
    pub(super) fn yield_to_interceptor(&self, node: u8, me: u32) {
        if let Some(interceptor) = self.interceptor.get()
            && interceptor.node == node
        {
            self.interceptor.set(None);
            let mut core = self.core.borrow_mut();
            // Cancel its timeout.
            core.begin_wait(interceptor.fiber);
            core.wake(interceptor.fiber);
            drop(core);
            self.block_for(me, interceptor.hold_ns, Reason::Disk);
        }
    }
}

impl SimEnv {
    /// Waits until a thread on `node` starts a write, sync or directory change, which is then delayed by `hold`. Returns
    /// false on timeout.
    pub(crate) fn intercept_disk_write(&self, node: u8, timeout: Duration, hold: Duration) -> bool {
        let Caller::Fiber(world, fiber) = caller() else { return false };
        world.interceptor.set(Some(Interceptor { fiber, node, hold_ns: hold.as_nanos() as u64 }));
        world.block_for(fiber, timeout.as_nanos() as u64, Reason::Sleep);
        world.interceptor.take().is_none()
    }
}
