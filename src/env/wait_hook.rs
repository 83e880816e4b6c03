//! A per-thread hook that wraps blocking calls.
//!
//! A server thread multiplexes many sessions, so one disk read would block them all. Such a thread calls
//! [`set_wait_hook`] to install a hook that hands its other work to another thread, and this crate then
//! runs blocking calls inside that hook. Threads without a hook simply block.

use crate::thread_locals::{DEVICE_READS, READ_HOOK, WAIT_HOOK};

/// Calls its argument once, while another thread continues the calling thread's other work.
pub type WaitHook = fn(&mut dyn FnMut());

/// Sets the hook for the calling thread.
pub fn set_wait_hook(hook: WaitHook) {
    WAIT_HOOK.set(Some(hook));
}

/// Sets a separate hook for disk reads. They complete without help from other threads, so this hook may choose to block
/// in place.
pub fn set_read_hook(hook: WaitHook) {
    READ_HOOK.set(Some(hook));
}

/// Returns true if the calling thread has a hook.
#[inline]
pub(super) fn has_wait_hook() -> bool {
    WAIT_HOOK.get().is_some()
}

/// Runs blocking work inside the hook, if there is one.
pub(super) fn wait<R>(work: impl FnOnce() -> R) -> R {
    wait_in(WAIT_HOOK.get(), work)
}

fn wait_in<R>(hook: Option<WaitHook>, work: impl FnOnce() -> R) -> R {
    let Some(hook) = hook else { return work() };
    let mut work = Some(work);
    let mut result = None;
    hook(&mut || result = work.take().map(|work| work()));
    result.expect("the hook has run the work")
}

/// Like [`wait`], but counts a device read and prefers the read hook.
pub(super) fn wait_for_read<R>(read: impl FnOnce() -> R) -> R {
    DEVICE_READS.set(DEVICE_READS.get().saturating_add(1));
    wait_in(READ_HOOK.get().or(WAIT_HOOK.get()), read)
}

/// Returns and resets the number of reads on this thread that blocked inside its hook.
#[inline]
pub fn take_device_reads() -> u32 {
    DEVICE_READS.take()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};

    #[test]
    fn only_threads_with_a_hook_wait_through_it() {
        static CALLS: AtomicU32 = AtomicU32::new(0);
        assert_eq!(wait(|| 1), 1);
        set_wait_hook(|work| {
            CALLS.fetch_add(1, Ordering::Relaxed);
            work();
        });
        assert_eq!((wait(|| 2), CALLS.load(Ordering::Relaxed)), (2, 1));
    }
}
