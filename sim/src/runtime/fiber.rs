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

/// The fiber stack size, which matches Rust's default for threads. Pages are committed only when they are used.
const STACK_BYTES: usize = 2 << 20;
/// The maximum number of stacks that each OS thread keeps for reuse.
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
    /// The fiber suspended itself and can be resumed.
    Suspended,
    /// The fiber's body returned, or finished unwinding after being killed.
    Returned,
    /// The fiber's body panicked.
    Panicked,
}

/// A coroutine that runs one simulated thread.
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
                    // The fiber was killed before it started. Unwind anyway, so that its captured values are dropped
                    // the same way as in any other killed fiber.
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

    /// Returns a finished fiber's stack to the pool.
    pub(crate) fn recycle(self) {
        let stack = self.coroutine.into_stack();
        pool::STACKS.with(|stacks| {
            let mut stacks = stacks.borrow_mut();
            if stacks.len() < STACKS_POOLED_MAX {
                stacks.push(stack);
            }
        });
    }

    /// Abandons a fiber that cannot be unwound, leaking its stack and everything on it.
    #[expect(unsafe_code, reason = "the one way to give up a coroutine without unwinding it")]
    pub(crate) fn leak(mut self) {
        // SAFETY: the stack is forgotten with everything on it, so no value on it is used or freed again.
        unsafe { self.coroutine.force_reset() };
        std::mem::forget(self.coroutine.into_stack());
    }
}

/// Returns control to the world until the fiber is resumed.
///
/// If the fiber is resumed in order to be killed, this starts unwinding it, unless it is already unwinding.
#[expect(unsafe_code, reason = "the yielder is only reachable by reference inside the coroutine's first function")]
pub(crate) fn suspend(world: &World) {
    let yielder = pool::YIELDER.get();
    assert!(!yielder.is_null(), "only a fiber suspends itself");
    // SAFETY: `YIELDER` was set for the running fiber, either when it started or by `resume`. The yielder is owned by
    // the fiber's first stack frame, which stays live for as long as the fiber runs.
    unsafe { (*yielder).suspend(()) };
    if world.killing() && !world.is_unwinding() {
        resume_unwind(Box::new(Killed));
    }
}

/// Permanently suspends a fiber that is being killed. The world then leaks it.
#[expect(unsafe_code, reason = "see `suspend`")]
pub(crate) fn suspend_forever() -> ! {
    // SAFETY: as in `suspend`.
    unsafe { (*pool::YIELDER.get()).suspend(()) };
    unreachable!("a leaked fiber is never resumed");
}

/// Installs a process-wide hook, once, that records panics inside a simulation instead of printing them. Other panics
/// are passed to the previous hook.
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
