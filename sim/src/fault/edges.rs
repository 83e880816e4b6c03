//! Collects the edges that a run reaches, along with the classes of fault that preceded each.
//!
//! `cargo explore` builds with SanitizerCoverage and `--cfg aidb_edges`. Any other build has no counters and exports no
//! symbols, so that it can still be linked with libFuzzer. The counters are global, so a collecting process must run
//! one world at a time.
//!
//! A *hit* is `index << 8 | mask`. The first [`PROBES`] indices are function probes, and the rest are edges. Bit 0 of
//! the mask is always set, and the other bits are fault classes.
#![allow(unexpected_cfgs, reason = "only `cargo explore` sets `aidb_edges`")]
#![cfg_attr(not(feature = "cli"), allow(dead_code, reason = "only `sim trials` collects edges"))]

use super::Fault;
use std::cell::RefCell;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

/// Must match the constant in `sim/mutate/src/coverage.rs`.
const PROBES: usize = 1 << 16;

/// The function probes and the edge counters.
static COUNTERS: OnceLock<[&[AtomicU8]; 2]> = OnceLock::new();
/// The address of a known symbol, and each edge's address and flags.
static PC_TABLE: OnceLock<(usize, &[[usize; 2]])> = OnceLock::new();

thread_local! {
    static COLLECTOR: RefCell<Collector> =
        const { RefCell::new(Collector { classes: 0, masks: Vec::new(), reached: Vec::new() }) };
}

struct Collector {
    /// The mask for whatever is reached from now on, or 0 between runs.
    classes: u8,
    masks: Vec<u8>,
    /// The indices of the nonzero masks.
    reached: Vec<u32>,
}

impl Collector {
    /// Moves the counters into the masks.
    fn drain_counters(&mut self) {
        const BLOCK: usize = 32;
        for (counters, first) in COUNTERS.get().into_iter().flatten().zip([0, PROBES]) {
            let (blocks, rest) = counters.as_chunks::<BLOCK>();
            for (number, block) in blocks.iter().enumerate() {
                // SAFETY: `AtomicU8` has the layout of `u8`, and no other thread is running.
                #[expect(unsafe_code, reason = "loading a million counters one by one would dominate a short run")]
                let [low, high] = unsafe { block.as_ptr().cast::<[u128; 2]>().read_unaligned() };
                if low | high != 0 {
                    self.drain_block(block, first + number * BLOCK);
                }
            }
            self.drain_block(rest, first + blocks.len() * BLOCK);
        }
    }

    fn drain_block(&mut self, block: &[AtomicU8], first: usize) {
        for (offset, counter) in block.iter().enumerate() {
            if counter.load(Relaxed) == 0 {
                continue;
            }
            counter.store(0, Relaxed);
            let mask = &mut self.masks[first + offset];
            if *mask == 0 && self.classes != 0 {
                self.reached.push((first + offset) as u32);
            }
            *mask |= self.classes;
        }
    }
}

/// Calls `run`, and returns its result and its hits.
pub(crate) fn collect<T>(run: impl FnOnce() -> T) -> (T, Vec<u32>) {
    COLLECTOR.with_borrow_mut(|collector| {
        // Allocate up front, because the simulator measures the heap during a run.
        let count = PROBES + COUNTERS.get().map_or(0, |[_, edges]| edges.len());
        collector.masks.resize(count, 0);
        collector.reached.reserve(count);
        collector.drain_counters();
        collector.classes = 1;
    });
    let result = run();

    COLLECTOR.with_borrow_mut(|collector| {
        collector.drain_counters();
        collector.classes = 0;
        let hit = |index: u32| index << 8 | u32::from(std::mem::take(&mut collector.masks[index as usize]));
        (result, collector.reached.drain(..).map(hit).collect())
    })
}

/// Notes that everything from now on happens after `fault`.
pub(super) fn note_fault(fault: Fault) {
    if !cfg!(aidb_edges) {
        return;
    }
    COLLECTOR.with_borrow_mut(|collector| {
        let class = 1 << class_bit(fault);
        if collector.classes != 0 && collector.classes & class == 0 {
            collector.drain_counters();
            collector.classes |= class;
        }
    });
}

/// Groups faults by the state that they leave behind. Mere delays leave none.
fn class_bit(fault: Fault) -> u8 {
    use Fault::*;
    match fault {
        ReadShort { .. } | Stall { .. } | Behind { .. } | RemoteStall { .. } | Slow { .. } | Left { .. } => 0,
        Crash { power: false, .. } => 1,
        Crash { .. } | Outage { .. } => 2,
        SyncFail { .. } | WriteFail { .. } => 3,
        NoSpace { .. } => 4,
        ReadError { .. } | BitRot { .. } | Misdirected { .. } | LostWrite { .. } | LostFile { .. } => 5,
        RemoteDamaged { .. } | RemoteGone | RemoteRot { .. } => 5,
        RemoteFail | RemoteLost | RemoteLate { .. } | RemoteConflict { .. } => 6,
        FrameLost | FrameTwice { .. } | FrameLate { .. } | Cut { .. } => 6,
        WallStep { .. } | Clock { .. } | Pause { .. } => 7,
    }
}

/// Returns each instrumented function's address, relative to `__sanitizer_cov_pcs_init`, and its number of edges.
pub(crate) fn functions() -> Vec<(isize, usize)> {
    const IS_ENTRY: usize = 1;
    let Some((origin, table)) = PC_TABLE.get() else { return Vec::new() };
    let functions = table.chunk_by(|_, [_, flags]| flags & IS_ENTRY == 0);
    functions.map(|edges| (edges[0][0].wrapping_sub(*origin).cast_signed(), edges.len())).collect()
}

#[cfg(aidb_edges)]
#[expect(unsafe_code, reason = "the instrumented code links to these symbols")]
mod exports {
    use super::*;

    #[unsafe(no_mangle)]
    static AIDB_FUNCTION_PROBES: [AtomicU8; PROBES] = [const { AtomicU8::new(0) }; PROBES];

    #[unsafe(no_mangle)]
    unsafe extern "C" fn __sanitizer_cov_8bit_counters_init(start: *const AtomicU8, end: *const AtomicU8) {
        // SAFETY: LLVM passes the bounds of a writable section of the executable.
        let edges = unsafe { std::slice::from_raw_parts(start, end.offset_from_unsigned(start)) };
        let _ = COUNTERS.set([&AIDB_FUNCTION_PROBES, edges]);
    }

    #[unsafe(no_mangle)]
    unsafe extern "C" fn __sanitizer_cov_pcs_init(start: *const [usize; 2], end: *const [usize; 2]) {
        // SAFETY: LLVM passes the bounds of a constant section of the executable, which has two words per edge.
        let table = unsafe { std::slice::from_raw_parts(start, end.offset_from_unsigned(start)) };
        let _ = PC_TABLE.set(((__sanitizer_cov_pcs_init as *const ()).addr(), table));
    }
}
