//! [`Allocator`]: the program's memory allocator, as `INFO memory` and `MEMORY` report it.
//!
//! A library leaves the choice of an allocator to the program. The program registers its choice with [`set_allocator`] before it starts a
//! server. Without that, the server reports the allocator of the C library, which has no figures.

use std::sync::OnceLock;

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
