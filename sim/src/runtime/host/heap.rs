//! [`CountingAllocator`]: measures a simulated process's heap without relying on its own accounting.
//!
//! All nodes, disks and checkers share one OS thread, so allocations are not attributed as they happen. Instead, a
//! process's heap size is the amount by which the thread's total drops when that process is killed.
//!
//! **Limits:** mapped memtables and memory that is never freed, such as a reference cycle, are not counted.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
/// Bytes allocated minus bytes freed by this thread.
static BALANCE: Cell<isize> = const { Cell::new(0) };
}

/// The system allocator with a per-thread byte count.
#[derive(Debug)]
pub struct CountingAllocator(());

impl CountingAllocator {
    /// The value for a `#[global_allocator]` static.
    pub const NEW: CountingAllocator = CountingAllocator(());
}

fn add(bytes: isize) {
    BALANCE.with(|balance| balance.set(balance.get().wrapping_add(bytes)));
}

// SAFETY: every call is passed on to `System` unchanged, and updating the counter neither allocates nor panics.
#[expect(unsafe_code, reason = "allocators have no safe interface")]
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        add(layout.size() as isize);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        add(layout.size() as isize);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        add(new_size as isize - layout.size() as isize);
        // SAFETY: the caller upholds the same contract.
        unsafe { System.realloc(pointer, layout, new_size) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        add(-(layout.size() as isize));
        // SAFETY: the caller upholds the same contract.
        unsafe { System.dealloc(pointer, layout) }
    }
}

/// Returns how many bytes `work` frees, which is 0 unless [`CountingAllocator`] is the global allocator.
pub(crate) fn freed_by(work: impl FnOnce()) -> u64 {
    let before = BALANCE.get();
    work();
    before.wrapping_sub(BALANCE.get()).max(0) as u64
}

/// Returns this thread's allocated minus freed bytes, which is 0 unless [`CountingAllocator`] is the global allocator.
/// The trace is left out, so that recording it does not change a verdict.
pub fn heap_balance() -> isize {
    match BALANCE.get() {
        0 => 0,
        balance => balance - super::world().core.borrow().trace.heap_bytes() as isize,
    }
}
