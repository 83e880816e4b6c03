//! Configures jemalloc as the server's allocator.
//!
//! The server allocates and frees many values of a few sizes across several threads. jemalloc does this faster than
//! libc and with less fragmentation. Its background threads return unused memory to the OS within ten seconds, or
//! within one second if memory is scarce.

use crate::realloc::ReleasingRealloc;
use aikv::allocator;
use aikv::allocator::{Allocator, Figures};
use rustix::thread::disable_transparent_huge_pages;
use tikv_jemalloc_ctl::{Result, arenas, epoch, raw, stats};
use tikv_jemallocator::Jemalloc;

#[global_allocator]
static JEMALLOC: ReleasingRealloc<Jemalloc> = ReleasingRealloc(Jemalloc);

/// jemalloc's options, as a C string. They allow huge pages for all memory. Redis avoids them because it forks, which
/// `aikv` never does.
///
/// jemalloc defaults to four arenas per host core, however small the container is. Each arena retains partly used
/// pages, and 256 of them are enough to get a 128 MiB container OOM-killed.
// SAFETY: jemalloc declares this symbol as a weak pointer to a string, for programs to define.
#[expect(unsafe_code, reason = "jemalloc reads its options before `main`")]
#[unsafe(export_name = "_rjem_malloc_conf")]
static OPTIONS: &[u8; 21] = b"thp:always,narenas:8\0";

/// Registers jemalloc with the server, and disables huge pages until the server enables them.
pub(crate) fn register() {
    allocator::set_allocator(Allocator { name: "jemalloc", figures: || figures().ok() });
    allocator::set_thrift_switch(|| set_decay(1000));
    allocator::set_purge_switch(|| set_decay(0));
    allocator::set_thread_thrift_switch(shrink_thread_cache);
    if disable_transparent_huge_pages(true).is_ok() {
        allocator::set_huge_pages_switch(|allows| {
            // The same call succeeded at startup, so the result can be ignored.
            let _ = disable_transparent_huge_pages(!allows);
        });
    }
}

/// Sets how long free pages are retained, in both existing and future arenas.
fn set_decay(milliseconds: isize) {
    let existing = (0..arenas::narenas::read().unwrap_or(0)).map(|arena| format!("arena.{arena}.dirty_decay_ms\0"));
    for name in ["arenas.dirty_decay_ms\0".to_owned()].into_iter().chain(existing) {
        // SAFETY: both options have the type `ssize_t`, and the number of the arena is in range.
        #[expect(unsafe_code, reason = "no safe function sets this option")]
        // Ignore the result: an arena that no thread has used yet does not exist.
        let _ = unsafe { raw::write(name.as_bytes(), milliseconds) };
    }
}

/// Limits the calling thread's cache to a few small blocks, and moves the thread to arena 0. A full thread cache holds
/// several megabytes, and each arena retains freed large blocks for a second.
#[expect(unsafe_code, reason = "no safe function reads or sets these options")]
fn shrink_thread_cache() {
    const BLOCK_BYTES_MAX: usize = 1024;
    const BLOCKS_OF_EACH_SIZE: &[u8] = b"1-1024:32\0";
    const FIRST_ARENA: u32 = 0;

    // SAFETY: the option has the type `size_t`.
    if unsafe { raw::read::<usize>(b"thread.tcache.max\0") }.is_ok_and(|bytes| bytes == BLOCK_BYTES_MAX) {
        return;
    }

    // Ignore the results: jemalloc refuses an option that contradicts those of the environment.
    // SAFETY: the options have the types `size_t`, `char *` and `unsigned`. The text ends with a zero, and the arena
    // exists.
    unsafe {
        let _ = raw::write(b"thread.tcache.max\0", BLOCK_BYTES_MAX);
        let _ = raw::write_str(b"thread.tcache.ncached_max.write\0", BLOCKS_OF_EACH_SIZE);
        let _ = raw::write(b"thread.arena\0", FIRST_ARENA);
    }
}

fn figures() -> Result<Figures> {
    // jemalloc refreshes its statistics only when the epoch advances.
    epoch::advance()?;
    Ok(Figures {
        allocated: stats::allocated::read()? as u64,
        active: stats::active::read()? as u64,
        resident: stats::resident::read()? as u64,
        retained: stats::retained::read()? as u64,
    })
}
