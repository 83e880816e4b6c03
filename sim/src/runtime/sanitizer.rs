//! Lets fibers run under `cargo fuzz` on Linux, with or without its default AddressSanitizer.
//!
//! The sanitizer has to be told about each change of stack, which `corosensei` does in such a build. A crate cannot
//! find out on stable Rust whether a sanitizer is linked, so this file defines weak versions of its symbols that do
//! nothing.
#![allow(unexpected_cfgs, reason = "only `cargo fuzz` sets `fuzzing`")]

#[cfg(all(fuzzing, target_os = "linux"))]
#[expect(unsafe_code, reason = "defines and calls functions of the sanitizer's runtime")]
mod fuzzing {
    std::arch::global_asm!(
        ".pushsection .text.aidb_sim_no_sanitizer,\"ax\"",
        ".balign 4",
        ".irp name, __sanitizer_start_switch_fiber, __sanitizer_finish_switch_fiber, \
         __asan_unpoison_memory_region, __lsan_disable, __lsan_enable",
        ".weak \\name",
        "\\name:",
        ".endr",
        "ret",
        ".popsection",
        ".pushsection .data.aidb_sim_no_sanitizer,\"aw\"",
        ".balign 4",
        ".weak __asan_option_detect_stack_use_after_return",
        "__asan_option_detect_stack_use_after_return: .long 0",
        ".popsection",
    );

    // SAFETY: the variable is a C `int`, and the functions only require that they are called in pairs.
    unsafe extern "C" {
        pub(super) safe static __asan_option_detect_stack_use_after_return: std::sync::atomic::AtomicI32;
        pub(super) safe fn __lsan_disable();
        pub(super) safe fn __lsan_enable();
    }
}

/// Adapts the sanitizer to a simulation on this thread, until it is dropped.
pub(crate) struct SanitizerGuard(());

impl SanitizerGuard {
    pub(crate) fn begin() -> SanitizerGuard {
        #[cfg(all(fuzzing, target_os = "linux"))]
        {
            // This check would leak megabytes for each fiber, so it stays off.
            fuzzing::__asan_option_detect_stack_use_after_return.store(0, std::sync::atomic::Ordering::Relaxed);
            // A crash leaks whatever the destructors that it interrupts were about to free.
            fuzzing::__lsan_disable();
        }
        SanitizerGuard(())
    }
}

#[cfg(all(fuzzing, target_os = "linux"))]
impl Drop for SanitizerGuard {
    fn drop(&mut self) {
        fuzzing::__lsan_enable();
    }
}
