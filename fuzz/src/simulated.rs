//! Runs a fuzzer's input as a simulator case. A failure leaves the case in `failures/`, which `sim min` shrinks.
//!
//! The address sanitizer does not fully support fibers. It would keep a shadow stack for each, and report a leak for a
//! fiber that is killed in the middle of a destructor.

use aidb_workloads::case::Case;
use aidb_workloads::shrink::finished;
use std::ffi::c_char;

/// The address sanitizer reads this when the process starts.
///
/// A run allocates often and frees soon, so long stack records and a large quarantine cost more time than they are
/// worth. To see whole allocation stacks in a report, run its input with `ASAN_OPTIONS=malloc_context_size=30`.
#[unsafe(no_mangle)]
pub extern "C" fn __asan_default_options() -> *const c_char {
    c"detect_stack_use_after_return=0:detect_leaks=0:malloc_context_size=2:quarantine_size_mb=16".as_ptr()
}

pub fn run(case: &Case) {
    let run = case.run();
    if let Some(violation) = &run.outcome.violation {
        match finished(case, &run).write_failure() {
            Ok(path) => panic!("{violation}; the case is in {}", path.display()),
            Err(error) => panic!("{violation}; the case was not saved: {error}"),
        }
    }
}
