//! Gives a run the same memory addresses in every invocation, because `ahash` and hashbrown seed their hashers from
//! them.
//!
//! The supervisor starts without address randomization. Its own heap still depends on how many runs are in flight, so a
//! run's thread must get its stack and its heap from memory that the supervisor has never used.
//!
//! **Limits:** this assumes glibc's allocator, and a container may forbid turning randomization off. A run allocates
//! differently while it is shrunk, so a failure that depends on heap addresses replays only by its seed.
#![expect(unsafe_code, reason = "configures the process and its allocator")]

/// Glibc caches this many freed chunks of each size for each thread.
const CACHED_CHUNKS: usize = 7;
/// The objects that are handed to a new thread are smaller than this.
const HANDED_BYTES_MAX: usize = 512;

/// Turns address randomization off for the next program that this process executes. Async-signal-safe.
pub(super) fn disable_randomization() {
    const QUERY: libc::c_ulong = 0xffff_ffff;
    // SAFETY: the calls take no pointers.
    unsafe {
        if let Ok(current) = libc::c_ulong::try_from(libc::personality(QUERY)) {
            libc::personality(current | libc::ADDR_NO_RANDOMIZE as libc::c_ulong);
        }
    }
}

/// Keeps the supervisor's large allocations inside its heap, where they do not displace the mappings of a run.
pub(super) fn prepare_supervisor() {
    // SAFETY: the calls take no pointers.
    unsafe {
        libc::mallopt(libc::M_MMAP_MAX, 0);
        // Returning that memory at once would only cost page faults.
        libc::mallopt(libc::M_TRIM_THRESHOLD, 32 << 20);
    }
}

/// Keeps the next thread of a forked process from getting glibc's main heap, which the test harness has used.
///
/// A fork frees the heaps of all other threads, and a new thread takes a free one before it creates its own. Threads
/// that never end therefore take them until one has the main heap.
pub(super) fn occupy_main_heap() {
    const HEAPS_MAX: usize = 16;
    if uses_main_heap() {
        return;
    }
    for _ in 0..HEAPS_MAX {
        let (sender, receiver) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let _ = sender.send(uses_main_heap());
            loop {
                std::thread::park();
            }
        });
        if receiver.recv() != Ok(false) {
            return;
        }
    }
}

fn uses_main_heap() -> bool {
    // SAFETY: the allocation is only compared and freed. It is too large to come from the thread's cache.
    unsafe {
        let allocation = std::hint::black_box(libc::malloc(4096));
        let is_below_break = allocation < libc::sbrk(0);
        libc::free(allocation);
        is_below_break
    }
}

/// Uses up the chunks of the supervisor's heap that starting this thread has freed into its cache.
pub(super) fn prepare_run() {
    for bytes in (24..=HANDED_BYTES_MAX).step_by(16) {
        for _ in 0..CACHED_CHUNKS {
            std::mem::forget(std::hint::black_box(Vec::<u8>::with_capacity(bytes)));
        }
    }
}
