//! [`Allocator`]: the program's memory allocator, as `INFO memory` and `MEMORY` report it.
//!
//! A library leaves the choice of an allocator to the program. The program registers its choice with [`set_allocator`] before it starts a
//! server. Without that, the server reports the allocator of the C library, which has no figures.

use std::sync::OnceLock;

use crate::server::config::{Config, setting};

/// Huge pages take some megabytes more, and gain nothing while the data is small.
const HUGE_PAGES_BYTES_MIN: u64 = 256 << 20;

/// An allocator and its figures.
#[derive(Clone, Copy, Debug)]
pub struct Allocator {
    /// The name, for `mem_allocator` in `INFO memory`.
    pub name: &'static str,
    /// Returns the current figures; `None` if there are none.
    pub figures: fn() -> Option<Figures>,
}

/// The memory of the process as its allocator counts it, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Figures {
    /// The memory that the program has allocated.
    pub allocated: u64,
    /// The pages that hold allocated memory.
    pub active: u64,
    /// The pages that the allocator has from the system, with unused ones and its own data.
    pub resident: u64,
    /// Addresses that the allocator keeps for later, without memory behind them.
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

/// Returns the current figures; `None` if the allocator has none.
pub(crate) fn figures() -> Option<Figures> {
    (ALLOCATOR.get()?.figures)()
}

static THRIFT: OnceLock<fn()> = OnceLock::new();

/// Registers a function after which the allocator returns free pages to the system quickly.
#[doc(hidden)]
pub fn set_thrift_switch(switch: fn()) {
    let _ = THRIFT.set(switch);
}

/// Makes the allocator return free pages quickly. In a small container they would displace the page cache, or get the process killed.
pub(crate) fn be_thrifty() {
    if let Some(switch) = THRIFT.get() {
        switch();
    }
}

static THREAD_THRIFT: OnceLock<fn()> = OnceLock::new();

/// Registers a function after which the allocator keeps little memory for the calling thread.
#[doc(hidden)]
pub fn set_thread_thrift_switch(switch: fn()) {
    let _ = THREAD_THRIFT.set(switch);
}

/// Makes the allocator keep little memory for the calling thread, which is one of many in a small container.
pub(crate) fn be_thrifty_in_thread() {
    if let Some(switch) = THREAD_THRIFT.get() {
        switch();
    }
}

static HUGE_PAGES: OnceLock<fn(bool)> = OnceLock::new();

/// Registers a function that allows or forbids huge pages for the process.
#[doc(hidden)]
pub fn set_huge_pages_switch(allow: fn(bool)) {
    let _ = HUGE_PAGES.set(allow);
}

/// Allows huge pages while the data in memory is large. A server with `maxmemory` gets none, since it cannot count their unused parts.
pub(crate) fn choose_pages(config: &Config, data_bytes: u64) {
    if let Some(allow) = HUGE_PAGES.get() {
        allow(
            data_bytes >= HUGE_PAGES_BYTES_MIN && config.max_memory().bytes == 0 && !config.value(setting::DISABLE_THP),
        );
    }
}
