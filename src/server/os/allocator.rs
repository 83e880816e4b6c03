//! [`Allocator`]: allocator statistics for `INFO memory` and `MEMORY`.
//!
//! The application chooses the allocator and registers it with [`set_allocator`] before starting a server. Otherwise
//! the server reports the libc allocator, without statistics.

use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use super::system_memory;
use crate::config::{Config, setting};
use aidb_engine::base::memory_pool::ProcessMemory;
use aidb_env::Env;

/// Minimum dataset size for huge pages, which cost a few megabytes and do not help small datasets.
const HUGE_PAGES_BYTES_MIN: u64 = 256 << 20;

/// An allocator's name and statistics callback.
#[derive(Clone, Copy, Debug)]
pub struct Allocator {
    /// The name, for `mem_allocator` in `INFO memory`.
    pub name: &'static str,
    /// Returns the current statistics, or `None` if they are unavailable.
    pub figures: fn() -> Option<Figures>,
}

/// Allocator statistics, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Figures {
    /// Memory allocated by the application.
    pub allocated: u64,
    /// The pages that hold allocated memory.
    pub active: u64,
    /// Resident pages, including unused pages and allocator metadata.
    pub resident: u64,
    /// Address space retained for reuse but not backed by physical memory.
    pub retained: u64,
}

static ALLOCATOR: OnceLock<Allocator> = OnceLock::new();

/// Registers the program's allocator. Only the first call has an effect.
pub fn set_allocator(allocator: Allocator) {
    let _ = ALLOCATOR.set(allocator);
}

/// Returns the name of the allocator.
pub(crate) fn name() -> &'static str {
    ALLOCATOR.get().map_or("libc", |allocator| allocator.name)
}

/// Returns the current statistics, or `None` if they are unavailable.
pub(crate) fn figures() -> Option<Figures> {
    (ALLOCATOR.get()?.figures)()
}

static THRIFT: OnceLock<fn()> = OnceLock::new();

/// Registers a callback that makes the allocator return free pages to the OS quickly.
pub fn set_thrift_switch(switch: fn()) {
    let _ = THRIFT.set(switch);
}

/// Makes the allocator return free pages quickly. In a small container they would displace the page cache, or get the
/// process killed.
pub(crate) fn minimize_retention() {
    if let Some(switch) = THRIFT.get() {
        switch();
        IS_PURGING.store(false, SeqCst);
    }
}

static PURGE: OnceLock<fn()> = OnceLock::new();
static IS_PURGING: AtomicBool = AtomicBool::new(false);

/// Registers a callback that makes the allocator return free pages immediately, until the thrift switch is called.
pub fn set_purge_switch(switch: fn()) {
    let _ = PURGE.set(switch);
}

/// Sets whether the allocator returns free pages immediately, which is slower but makes all freed memory available.
pub(crate) fn set_purging(is_on: bool) {
    match PURGE.get() {
        Some(switch) if is_on => {
            if !IS_PURGING.swap(true, SeqCst) {
                switch();
            }
        }
        _ => minimize_retention(),
    }
}

/// Returns the free pages that the allocator retains at this moment.
pub(crate) fn purge_once() {
    let Some((purge, thrift)) = PURGE.get().zip(THRIFT.get()) else { return };
    if !IS_PURGING.load(SeqCst) {
        purge();
        thrift();
        // Another thread may have started purging in between.
        if IS_PURGING.load(SeqCst) {
            purge();
        }
    }
}

/// Returns whether the resident size is a useful measure, which requires that free pages can be purged.
pub(crate) fn is_measurable() -> bool {
    cfg!(target_os = "linux") && PURGE.get().is_some()
}

/// Returns access to the memory of this process, which may use `limit` bytes.
pub(crate) fn process_memory(limit: u64) -> Option<ProcessMemory> {
    if !is_measurable() {
        return None;
    }
    let limit = usize::try_from(limit).ok()?;
    Some(ProcessMemory::new(limit, anonymous_bytes, || set_purging(true), purge_once))
}

/// Returns the resident memory that is not backed by files.
fn anonymous_bytes() -> Option<usize> {
    let text = system_memory::text(&Env::current(), Path::new("/proc/self/statm"))?;
    let pages = |field: usize| text.split_whitespace().nth(field)?.parse::<usize>().ok();
    Some(pages(1)?.saturating_sub(pages(2)?) * rustix::param::page_size())
}

static THREAD_THRIFT: OnceLock<fn()> = OnceLock::new();

/// Registers a callback that shrinks the allocator's cache for the calling thread.
pub fn set_thread_thrift_switch(switch: fn()) {
    let _ = THREAD_THRIFT.set(switch);
}

/// Shrinks the calling thread's allocator cache, since per-thread caches add up in a small container.
pub(crate) fn minimize_thread_retention() {
    if let Some(switch) = THREAD_THRIFT.get() {
        switch();
    }
}

static HUGE_PAGES: OnceLock<fn(bool)> = OnceLock::new();

/// Registers a function that allows or forbids huge pages for the process.
pub fn set_huge_pages_switch(allow: fn(bool)) {
    let _ = HUGE_PAGES.set(allow);
}

/// Enables huge pages for large in-memory datasets. They stay off under `maxmemory`, because the server cannot account
/// for their unused space.
pub(crate) fn choose_pages(config: &Config, data_bytes: u64) {
    if let Some(allow) = HUGE_PAGES.get() {
        allow(
            data_bytes >= HUGE_PAGES_BYTES_MIN && config.max_memory().bytes == 0 && !config.value(setting::DISABLE_THP),
        );
    }
}
