//! [`ReleasingRealloc`]: grows large buffers without holding two copies of them.
//!
//! jemalloc grows a block by copying it, so a reply or write batch would briefly take twice the memory that was reserved
//! for it. This wrapper returns the old block's pages to the OS as it copies them.
#![expect(unsafe_code, reason = "an allocator has no safe interface")]

use std::alloc::{GlobalAlloc, Layout};

/// Smaller blocks fit into the memory pool's margin, and their pages are worth reusing.
const RELEASED_BYTES_MIN: usize = 8 << 20;
/// The unit of copying, which is a multiple of the page size and of the usual huge page size.
const CHUNK_BYTES: usize = 2 << 20;

/// An allocator that differs from `A` only in how it grows large blocks.
pub(crate) struct ReleasingRealloc<A>(pub(crate) A);

impl<A: GlobalAlloc> ReleasingRealloc<A> {
    /// Moves a block to a larger one.
    ///
    /// # Safety
    /// Same as [`GlobalAlloc::realloc`], and `new_size` must exceed the block's size.
    #[cold]
    unsafe fn grow(&self, old: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that the new size is valid for this alignment.
        let new = unsafe { self.0.alloc(Layout::from_size_align_unchecked(new_size, layout.align())) };
        if new.is_null() {
            return new;
        }

        let mut at = 0;
        while at < layout.size() {
            let len = (CHUNK_BYTES - (old.addr() + at) % CHUNK_BYTES).min(layout.size() - at);
            // SAFETY: `at..at + len` lies within both blocks, which are distinct. A full chunk is aligned, so its pages
            // belong to the old block alone, and nothing reads them again. If `madvise` fails, they stay resident.
            unsafe {
                old.add(at).copy_to_nonoverlapping(new.add(at), len);
                if len == CHUNK_BYTES {
                    libc::madvise(old.add(at).cast(), len, libc::MADV_DONTNEED);
                }
            }
            at += len;
        }

        // SAFETY: the caller guarantees that the block was allocated with this layout.
        unsafe { self.0.dealloc(old, layout) };
        new
    }
}

// SAFETY: every block comes from `A`, and each method passes its caller's guarantees on.
unsafe impl<A: GlobalAlloc> GlobalAlloc for ReleasingRealloc<A> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        unsafe { self.0.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        unsafe { self.0.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe { self.0.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // A small increase often fits in place, and copying for each one would take quadratic time.
        if layout.size() >= RELEASED_BYTES_MIN && new_size >= layout.size() + layout.size() / 4 {
            unsafe { self.grow(block, layout, new_size) }
        } else {
            unsafe { self.0.realloc(block, layout, new_size) }
        }
    }
}
