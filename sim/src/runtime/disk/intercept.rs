//! Lets a workload act at the moment when another thread is about to change the disk, or get ahead of it.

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

/// What holds up the engine's own threads: a delay for each of their next few disk writes, or a lack of space.
#[derive(Clone, Copy, Default)]
pub(crate) struct Slowdown {
    writes: u32,
    delay_ns: u64,
    lacks_space: bool,
}

impl World {
    /// Returns whether the current fiber is a flush or compaction for which the disk is full.
    pub(super) fn is_job_without_space(&self) -> bool {
        let Caller::Fiber(_, me) = caller() else { return false };
        let is_job = |name: &str| name.starts_with("aidb-flush") || name.starts_with("aidb-compact");
        self.slowdown.get().lacks_space && is_job(&self.core.borrow().threads[me as usize].name)
    }

    /// Wakes the interceptor, if there is one, and holds fiber `me` back while it acts.
    pub(super) fn yield_to_interceptor(&self, node: u8, me: u32) {
        let slowdown = self.slowdown.get();
        if slowdown.writes > 0 && self.core.borrow().threads[me as usize].name.starts_with("aidb-") {
            self.slowdown.set(Slowdown { writes: slowdown.writes - 1, ..slowdown });
            self.block_for(me, slowdown.delay_ns, Reason::Disk);
        }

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

pub fn slow_engine_threads(writes: u32, delay: Duration) {
    if let Caller::Fiber(world, _) = caller() {
        world.slowdown.update(|slowdown| Slowdown { writes, delay_ns: delay.as_nanos() as u64, ..slowdown });
    }
}

pub fn deny_space_to_jobs(lacks_space: bool) {
    if let Caller::Fiber(world, _) = caller() {
        world.slowdown.update(|slowdown| Slowdown { lacks_space, ..slowdown });
    }
}

/// Waits until a thread on `node` starts a write, sync or directory change, which is then delayed by `hold`. Returns
/// false on timeout.
pub fn intercept_disk_write(node: u8, timeout: Duration, hold: Duration) -> bool {
    let Caller::Fiber(world, fiber) = caller() else { return false };
    world.interceptor.set(Some(Interceptor { fiber, node, hold_ns: hold.as_nanos() as u64 }));
    world.block_for(fiber, timeout.as_nanos() as u64, Reason::Sleep);
    world.interceptor.take().is_none()
}
