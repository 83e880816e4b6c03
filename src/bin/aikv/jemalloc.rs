//! jemalloc, which allocates the memory of the server.
//!
//! The server allocates and frees many values of a few sizes, on several threads. jemalloc needs less time for that than the C library, and
//! keeps fewer free pages between the values. Its background threads return unused memory to the system within ten seconds.

use aidb::server::allocator::{self, Allocator, Figures};
use rustix::thread::disable_transparent_huge_pages;
use tikv_jemalloc_ctl::{Result, epoch, stats};
use tikv_jemallocator::Jemalloc;

#[global_allocator]
static JEMALLOC: Jemalloc = Jemalloc;

/// The options of jemalloc, as a C string: all its memory may get huge pages. Redis avoids them because it forks, which `aikv` never does.
// SAFETY: jemalloc declares this symbol as a weak pointer to a string, for programs to define.
#[expect(unsafe_code, reason = "jemalloc reads its options before `main`")]
#[unsafe(export_name = "_rjem_malloc_conf")]
static OPTIONS: &[u8; 11] = b"thp:always\0";

/// Describes jemalloc to the server, and forbids huge pages until the server allows them.
pub(crate) fn register() {
    allocator::set_allocator(Allocator { name: "jemalloc", figures: || figures().ok() });
    if disable_transparent_huge_pages(true).is_ok() {
        allocator::set_huge_pages_switch(|allows| _ = disable_transparent_huge_pages(!allows));
    }
}

fn figures() -> Result<Figures> {
    // The figures are those of the last epoch.
    epoch::advance()?;
    Ok(Figures {
        allocated: stats::allocated::read()? as u64,
        active: stats::active::read()? as u64,
        resident: stats::resident::read()? as u64,
        retained: stats::retained::read()? as u64,
    })
}
