//! A CPU prefetch hint, used to overlap cache misses.

const LINE_BYTES: usize = 64;

/// Starts to load the first `lines` cache lines of `items`.
#[inline]
pub(crate) fn prefetch_lines<T>(items: &[T], lines: usize) {
    for line in 0..lines {
        prefetch(items.as_ptr().wrapping_byte_add(line * LINE_BYTES));
    }
}

/// Starts to load the cache line at `address`, without waiting for it.
#[inline]
pub fn prefetch<T>(address: *const T) {
    #[cfg(target_arch = "x86_64")]
    #[expect(unsafe_code, reason = "issues a CPU prefetch instruction")]
    // SAFETY: a prefetch has no observable effect and never faults, even on an invalid address.
    unsafe {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        _mm_prefetch::<_MM_HINT_T0>(address.cast());
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = address;
}
