//! The per-thread state of the operating system's threads. Simulated threads share one, so they use none of this.

use crate::{ThreadMarks, WaitHook};
use std::cell::{Cell, RefCell};

thread_local! {
    /// See [`set_wait_hook`](crate::set_wait_hook).
    pub(crate) static WAIT_HOOK: Cell<Option<WaitHook>> = const { Cell::new(None) };
    /// Overrides the wait hook for disk reads.
    pub(crate) static READ_HOOK: Cell<Option<WaitHook>> = const { Cell::new(None) };
    /// See [`take_device_reads`](crate::take_device_reads).
    pub(crate) static DEVICE_READS: Cell<u32> = const { Cell::new(0) };
    /// The clock reading from which [`share_cpu`](crate::threads::share_cpu) yields again.
    pub(crate) static NEXT_YIELD: Cell<u64> = const { Cell::new(0) };
    /// See [`ThreadMark`](crate::ThreadMark).
    pub(crate) static MARKS: RefCell<ThreadMarks> = RefCell::default();
}

#[cfg(feature = "simulation")]
thread_local! {
    /// What the test that this thread belongs to has set up.
    pub(crate) static TEST_SETUP: RefCell<crate::testing::SharedSetup> = RefCell::default();
}
