//! Stackful fibers, on which simulated threads run.
//!
//! A fiber is a `corosensei` coroutine with a 2 MiB stack from a per-OS-thread pool. The world resumes a fiber, which
//! runs until it suspends inside an environment call. A killed fiber is resumed one last time and unwinds with a
//! [`Killed`] payload so that its destructors run.

use crate::runtime::world::{self, World};
use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};
use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

/// The size of a stack, as for a thread of Rust. The system provides only the pages that are used.
pub const STACK_BYTES: usize = 2 << 20;
/// The number of stacks that an OS thread keeps for later worlds.
const STACKS_POOLED_MAX: usize = 256;

mod pool {
    use super::{Cell, DefaultStack, RefCell, YielderPointer};
    thread_local! {
        pub(super) static STACKS: RefCell<Vec<DefaultStack>> = const { RefCell::new(Vec::new()) };
        pub(super) static YIELDER: Cell<YielderPointer> = const { Cell::new(std::ptr::null()) };
    }
}

/// The pointer through which a fiber returns control to the world.
pub(crate) type YielderPointer = *const Yielder<(), ()>;

/// The payload that a killed fiber unwinds with.
pub(crate) struct Killed;

/// Why a fiber returned control.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FiberStatus {
    /// It suspended itself.
    Suspended,
    /// Its body returned.
    Returned,
    /// Its body panicked.
    Panicked,
}

/// A fiber, started or not.
pub(crate) struct Fiber {
    coroutine: Coroutine<(), (), FiberStatus, DefaultStack>,
    yielder: YielderPointer,
}

impl Fiber {
    pub(crate) fn new(body: Box<dyn FnOnce()>) -> Fiber {
        let stack = pool::STACKS.with(|stacks| stacks.borrow_mut().pop());
        let stack = stack.unwrap_or_else(|| DefaultStack::new(STACK_BYTES).expect("failed to allocate a fiber stack"));
        let coroutine = Coroutine::with_stack(stack, move |yielder: &Yielder<(), ()>, ()| {
            pool::YIELDER.set(yielder);
            let run = move || {
                let body = body;
                if world::current().is_some_and(|world| world.killing()) {
                    // It was killed before it began. Its captured values are dropped while it unwinds, as in any killed
                    // fiber.
                    resume_unwind(Box::new(Killed));
                }
                body();
            };

            match catch_unwind(AssertUnwindSafe(run)) {
                Ok(()) => FiberStatus::Returned,
                Err(payload) if payload.is::<Killed>() => FiberStatus::Returned,
                Err(_) => FiberStatus::Panicked,
            }
        });
        Fiber { coroutine, yielder: std::ptr::null() }
    }

    /// Runs the fiber until it suspends itself or ends.
    pub(crate) fn resume(&mut self) -> FiberStatus {
        pool::YIELDER.set(self.yielder);
        let status = match self.coroutine.resume(()) {
            CoroutineResult::Yield(()) => FiberStatus::Suspended,
            CoroutineResult::Return(status) => status,
        };
        self.yielder = pool::YIELDER.get();
        status
    }

    /// Returns the stack of an ended fiber to the pool.
    pub(crate) fn recycle(self) {
        let stack = self.coroutine.into_stack();
        pool::STACKS.with(|stacks| {
            let mut stacks = stacks.borrow_mut();
            if stacks.len() < STACKS_POOLED_MAX {
                stacks.push(stack);
            }
        });
    }

    /// Abandons a fiber that suspends itself while it is killed: its stack and all its values leak.
    #[expect(unsafe_code, reason = "the one way to give up a coroutine without unwinding it")]
    pub(crate) fn leak(mut self) {
        // SAFETY: the stack is forgotten with everything on it, so no value on it is used or freed again.
        unsafe { self.coroutine.force_reset() };
        std::mem::forget(self.coroutine.into_stack());
    }
}

/// Returns control to the world until the fiber is resumed.
///
/// Unwinds if it was resumed to be killed, unless it does so already.
#[expect(unsafe_code, reason = "the yielder is only reachable by reference inside the coroutine's first function")]
pub(crate) fn suspend(world: &World) {
    let yielder = pool::YIELDER.get();
    assert!(!yielder.is_null(), "only a fiber suspends itself");
    // SAFETY: set by the fiber that is running (at its start, or by `resume`), whose first frame, which owns the
    // yielder, is live as long as the fiber runs.
    unsafe { (*yielder).suspend(()) };
    if world.killing() && !world.is_unwinding() {
        resume_unwind(Box::new(Killed));
    }
}

/// Suspends a fiber that is being killed, permanently. The world leaks it.
#[expect(unsafe_code, reason = "see `suspend`")]
pub(crate) fn suspend_forever() -> ! {
    // SAFETY: as in `suspend`.
    unsafe { (*pool::YIELDER.get()).suspend(()) };
    unreachable!("a leaked fiber is never resumed");
}

/// Records panics inside worlds instead of printing them. Installed once for the process, before the previous hook.
pub(crate) fn install_panic_hook() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            let text = info.payload_as_str().unwrap_or("a panic without a message");
            let location = info.location().map(|at| format!(" at {}:{}", at.file(), at.line())).unwrap_or_default();
            if !world::note_panic(format!("{text}{location}")) {
                previous(info);
            }
        }));
    });
}
