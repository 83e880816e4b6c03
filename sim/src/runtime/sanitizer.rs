//! Lets fibers run under `cargo fuzz` on Linux, with or without its default AddressSanitizer.
//!
//! The sanitizer has to be told about each change of stack, which `corosensei` does in such a build. A crate cannot
//! find out on stable Rust whether a sanitizer is linked, so this file defines weak versions of its functions that do
//! nothing.
#![allow(unexpected_cfgs, reason = "only `cargo fuzz` sets `fuzzing`")]

#[cfg(all(fuzzing, target_os = "linux"))]
#[expect(unsafe_code, reason = "defines and calls functions of the sanitizer's runtime")]
mod fuzzing {
    std::arch::global_asm!(
        ".pushsection .text.aidb_sim_no_sanitizer,\"ax\"",
        ".balign 4",
        ".irp name, __sanitizer_start_switch_fiber, __sanitizer_finish_switch_fiber, __asan_unpoison_memory_region, __lsan_disable, __lsan_enable",
        ".weak \\name",
        "\\name:",
        ".endr",
        "ret",
        ".popsection",
    );

    // SAFETY: neither function takes an argument or has a precondition, except that they are called in pairs.
    unsafe extern "C" {
        pub(super) safe fn __lsan_disable();
        pub(super) safe fn __lsan_enable();
    }
}

/// Keeps the leak detector from reporting this thread's allocations until it is dropped. A crash leaks whatever the
/// destructors that it interrupts were about to free.
pub(crate) struct IgnoredLeaks(());

impl IgnoredLeaks {
    pub(crate) fn begin() -> IgnoredLeaks {
        #[cfg(all(fuzzing, target_os = "linux"))]
        fuzzing::__lsan_disable();
        IgnoredLeaks(())
    }
}

#[cfg(all(fuzzing, target_os = "linux"))]
impl Drop for IgnoredLeaks {
    fn drop(&mut self) {
        fuzzing::__lsan_enable();
    }
}
