//! [`ScriptHeap`]: charges the growth of a running script's Lua state to the memory pool.
//!
//! Lua cannot reserve before each allocation, so the state is charged at intervals, and in between its own memory limit
//! is lowered to what the pool could still grant. A script that reaches the lowered limit is rolled back and run again
//! with more memory, even if it has caught the error.

use std::sync::atomic::Ordering;

use super::vm::{Control, ENDED, MEMORY_BYTES_MAX, Vm, hook_instructions};
use aidb_engine::base::memory_pool::ProcessMemory;
use aidb_redis::command::Outcome;
use aidb_redis::command::db::Ctx;
use aidb_redis::command::model::failure::Stopped;
use aidb_redis::command::request_memory::RequestMemory;

/// A state may always grow by this much, which covers small scripts and their garbage.
const FREE_BYTES: usize = 1 << 20;
/// The number of instructions between charges while the process is short of memory.
const PRESSED_HOOK_INSTRUCTIONS: u32 = 500;

/// Keeps an encoder's output, which is built outside the Lua state and then copied into it, within the free memory.
pub(super) struct OutputLimit<'c> {
    control: &'c Control,
    is_interrupted: &'c dyn Fn() -> bool,
    /// The length up to which no check is needed, or 0 once one has failed.
    checked_bytes: usize,
}

impl<'c> OutputLimit<'c> {
    pub(super) fn new(control: &'c Control, is_interrupted: &'c dyn Fn() -> bool) -> OutputLimit<'c> {
        OutputLimit { control, is_interrupted, checked_bytes: FREE_BYTES }
    }

    /// Fails like an allocation in Lua if there is no room for a copy of `output`, or if the script has to end.
    #[inline]
    pub(super) fn check(&mut self, output: &[u8]) -> Result<(), &'static str> {
        if output.len() <= self.checked_bytes { Ok(()) } else { self.measure(output.len()) }
    }

    #[cold]
    fn measure(&mut self, bytes: usize) -> Result<(), &'static str> {
        if (self.is_interrupted)() {
            return Err(ENDED);
        }

        let fits = |process: &ProcessMemory| {
            // A process that is too large without the output relies on swap or a soft limit.
            let is_far = || process.resident_bytes().abs_diff(process.critical_bytes()) > bytes;
            if !is_far() {
                process.purge_once();
            }
            is_far()
        };
        if self.checked_bytes > 0 && bytes <= MEMORY_BYTES_MAX && self.control.process.get().is_none_or(fits) {
            self.checked_bytes = bytes + FREE_BYTES / 2;
            return Ok(());
        }
        self.checked_bytes = 0;
        self.control.is_starved.store(true, Ordering::Relaxed);
        Err("not enough memory")
    }
}

/// The memory of one run of a script.
pub(super) struct ScriptHeap {
    /// The size of the state up to which nothing is charged.
    base: usize,
    charged: usize,
    /// Memory that the script holds outside its state.
    outside_bytes: usize,
    limit: usize,
    is_pressed: bool,
}

impl ScriptHeap {
    pub(super) fn begin(ctx: &Ctx<'_>, vm: &Vm) -> ScriptHeap {
        let base = vm.held_bytes() + FREE_BYTES;
        let is_pressed = ctx.request_memory().and_then(RequestMemory::resident_room).is_some()
            && vm.set_hook(PRESSED_HOOK_INSTRUCTIONS).is_ok();
        let mut heap = ScriptHeap { base, charged: 0, outside_bytes: 0, limit: MEMORY_BYTES_MAX, is_pressed };
        heap.follow_pool(ctx, vm);
        heap
    }

    /// Charges the state's growth. After an error the script has to end with it.
    pub(super) fn charge(&mut self, ctx: &mut Ctx<'_>, vm: &Vm) -> Outcome {
        let grown = vm.held_bytes().saturating_sub(self.base);
        if grown > self.charged {
            if let Some(memory) = ctx.request_memory() {
                memory.set_heap_bytes(grown);
            }
            ctx.reserve_script_memory(std::mem::replace(&mut self.charged, grown), grown)?;
            self.follow_pool(ctx, vm);
        }
        Ok(())
    }

    /// Like [`charge`](Self::charge), for `bytes` outside the state that are held until the script ends.
    pub(super) fn hold(&mut self, ctx: &mut Ctx<'_>, bytes: usize) -> Outcome {
        self.outside_bytes += bytes;
        ctx.reserve_script_memory(0, bytes)
    }

    /// Restores the state's limit. Fails if the script has to run again because it reached the lowered one.
    pub(super) fn end(mut self, ctx: &mut Ctx<'_>, vm: &Vm) -> Outcome {
        let limit = self.limit;
        self.set_limit(vm, MEMORY_BYTES_MAX);
        if self.is_pressed {
            // If this fails, later scripts are merely checked more often.
            let _ = vm.set_hook(hook_instructions());
        }
        if self.charged > 0
            && let Some(memory) = ctx.request_memory()
        {
            memory.set_heap_bytes(0);
        }
        ctx.reserve_script_memory(self.charged + self.outside_bytes, 0)?;

        match ctx.request_memory() {
            Some(memory) if limit < MEMORY_BYTES_MAX && vm.control.is_starved.load(Ordering::Relaxed) => {
                // Ask for more than the pool had, so that the retries end.
                let had = limit.max(memory.work() + if self.is_pressed { memory.headroom() } else { 0 });
                Err(Stopped::Memory { needed: had + had / 16 }.into_error().into())
            }
            _ => Ok(()),
        }
    }

    fn follow_pool(&mut self, ctx: &Ctx<'_>, vm: &Vm) {
        if let Some(memory) = ctx.request_memory() {
            let of_pool = (self.base + memory.work()).saturating_add(memory.headroom());
            let of_process = memory.resident_room().map_or(usize::MAX, |room| room.saturating_add(vm.held_bytes()));
            self.set_limit(vm, of_pool.min(of_process).min(MEMORY_BYTES_MAX));
        }
    }

    fn set_limit(&mut self, vm: &Vm, limit: usize) {
        if limit != std::mem::replace(&mut self.limit, limit) {
            vm.lua.set_memory_limit(limit).expect("the state has accepted a limit before");
        }
    }
}
