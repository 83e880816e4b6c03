//! Runs futures on fibers. Each task is a fiber that polls its future and parks until a waker or timer fires.
//!
//! Timers do not use wakers. Polling a timer registers its deadline with the fiber, which parks until the earliest
//! deadline.
//!
//! **Invariant:** a waker never switches fibers, because its caller may hold a lock that the simulator cannot see.

use super::{process, world};
use crate::runtime::scheduler::{Reason, State};
use crate::runtime::world::{Caller, World, caller};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, Wake, Waker};

struct Parker {
    fiber: u32,
    is_woken: AtomicBool,
}

impl Wake for Parker {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Relaxed);
        let Some(world) = crate::runtime::world::current() else { return };
        let mut core = world.core.borrow_mut();
        if core.threads[self.fiber as usize].state == State::Blocked(Reason::Task) {
            core.wake(self.fiber);
        }
    }
}

/// Blocks the running fiber until `future` completes. Calls may be nested.
///
/// # Panics
/// Panics if called outside a fiber.
pub fn block_on<F: Future>(future: F) -> F::Output {
    let world = world();
    let me = world.running().expect("futures run on fibers");
    let parker = Arc::new(Parker { fiber: me, is_woken: AtomicBool::new(false) });
    let waker = Waker::from(parker.clone());
    let mut future = pin!(future);
    let swap_deadline =
        |next| std::mem::replace(&mut world.core.borrow_mut().threads[me as usize].poll_deadline_ns, next);
    let outer_deadline = swap_deadline(None);

    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            swap_deadline(outer_deadline);
            return output;
        }
        let deadline = swap_deadline(None);
        match caller() {
            Caller::Fiber(..) if parker.is_woken.load(Relaxed) => world.yield_point(me),
            Caller::Fiber(..) => world.park(me, deadline),
            // A dying fiber that blocks in a destructor spins here until `caller` abandons it.
            _ => {}
        }
        parker.is_woken.store(false, Relaxed);
    }
}

impl World {
    fn park(&self, me: u32, until_ns: Option<u64>) {
        {
            let mut core = self.core.borrow_mut();
            if let Some(until_ns) = until_ns {
                let after_ns = until_ns.saturating_sub(core.now_ns);
                core.set_timer(me, after_ns);
            }
        }
        self.block(me, Reason::Task);
        // Invalidate the timer in case a waker fired first, so that it cannot cut a later wait short.
        self.core.borrow_mut().begin_wait(me);
    }

    /// Schedules the current fiber to poll its future again by simulated time `at_ns`.
    pub(super) fn poll_again_at(&self, at_ns: u64) {
        let Some(me) = self.running() else { return };
        let deadline = &mut self.core.borrow_mut().threads[me as usize].poll_deadline_ns;
        *deadline = Some(deadline.map_or(at_ns, |current| current.min(at_ns)));
    }
}

/// Reads the monotonic clock on the current fiber's machine.
pub fn now_ns() -> u64 {
    let world = world();
    let node = process(&world).node;
    let core = world.core.borrow();
    core.faults.clocks[usize::from(node)].shows(core.now_ns)
}

/// Completes when [`now_ns`] has reached `deadline_ns`.
pub fn sleep_until(deadline_ns: u64) -> impl Future<Output = ()> + Send {
    poll_fn(move |_| {
        let Some(remaining_ns) = deadline_ns.checked_sub(now_ns()).filter(|remaining| *remaining > 0) else {
            return Poll::Ready(());
        };
        let world = world();
        let node = usize::from(process(&world).node);
        let at_ns = {
            let core = world.core.borrow();
            core.now_ns.saturating_add(core.faults.clocks[node].sim_duration(remaining_ns))
        };
        world.poll_again_at(at_ns);
        Poll::Pending
    })
}
