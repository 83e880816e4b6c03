//! [`Arena`]: a bump allocator for one memtable's nodes, which are all freed together.
//!
//! The memtable's writer allocates while readers use earlier allocations. Chunks are never moved or freed before the
//! arena is dropped, so a pointer into one stays valid as long as the arena is alive.
//!
//! - One thread allocates at a time. [`Arena::alloc_at`] is unsafe for this reason only.
//! - Chunk sizes double from 4 KiB to 2 MiB, so that a tiny memtable uses little memory. An allocation larger than a
//!   quarter of a chunk gets a dedicated chunk to avoid waste.
//! - Large chunks use `mmap`, so that dropping the arena returns them to the OS. The global allocator might hold on to
//!   a memtable's worth of memory or more. Under heavy writes, a [`ChunkPool`] recycles them instead.
//! - An [`ArenaRef`] is a 4-byte pointer, made of a chunk number and an offset in 8-byte units. A directory maps chunk
//!   numbers to chunks, and doubles in size when it fills up. Old directories are kept because readers may still be
//!   using them.
//!
//! **Why a reader always finds its chunk.** The writer adds a chunk to the current directory before allocating from it.
//! A reader obtains an address from an `Acquire` load of a reference that was published later, so it sees a directory
//! that contains the chunk. It also loads the directory with `Acquire`, in case it has been replaced since.
//!
//! An arena holds at most 16,383 chunks. After the first few, each is at least 512 KiB.
//!
//! The differential and concurrency tests for both memtables also exercise the arena.
#![expect(unsafe_code, reason = "a leaf type: memory whose lifetime is the arena's, not a single owner's")]

use super::ChunkPool;
use memmap2::{MmapMut, MmapRaw};
use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::cell::UnsafeCell;
use std::ptr::{NonNull, null_mut};
use std::sync::atomic::{AtomicPtr, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

const CHUNK_BYTES_MIN: usize = 4 * 1024;
/// The size of a huge page.
pub(super) const CHUNK_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Chunks at least this large are allocated with `mmap`.
const MAPPED_BYTES_MIN: usize = 256 * 1024;
/// Every allocation starts at a multiple of this.
pub(super) const ALIGN: usize = 8;
/// Chunks are aligned to a cache line, which is also the largest alignment that [`Arena::alloc_at`] supports.
const ALIGN_MAX: usize = 64;
/// Number of low bits in an [`ArenaRef`] that hold the offset within the chunk.
const OFFSET_BITS: u32 = 18;
const OFFSET_MASK: u32 = (1 << OFFSET_BITS) - 1;
const CHUNKS_MAX: usize = 1 << (u32::BITS - OFFSET_BITS);
const DIRECTORY_LEN_MIN: usize = 8;

const _: () = assert!(CHUNK_BYTES_MAX / ALIGN == 1 << OFFSET_BITS);
const _: () = assert!(CHUNKS_MAX == 16_384);

/// A compact pointer to an allocation within an arena. Never 0.
pub(super) type ArenaRef = u32;

/// A bump allocator that frees all of its memory on drop.
pub(super) struct Arena {
    /// Maps each chunk number to the chunk's start address. Entry 0 is unused.
    directory: AtomicPtr<*mut u8>,
    chunks: UnsafeCell<Chunks>,
    bytes: ByteCount,
    pool: OnceLock<Arc<ChunkPool>>,
}

/// The allocated byte count. Like [`Chunks`], it changes on every allocation, so it has its own cache line to avoid
/// false sharing with the directory.
#[derive(Default)]
#[repr(align(64))]
struct ByteCount(AtomicUsize);

#[repr(align(64))]
struct Chunks {
    all: Vec<Memory>,
    /// The newest directory and the older ones that it replaced.
    directories: Vec<Memory>,
    directory_len: usize,
    /// The number and start address of the chunk that small allocations currently come from.
    current: u32,
    current_start: *mut u8,
    /// The unallocated remainder of that chunk.
    free: *mut u8,
    free_bytes: usize,
    next_chunk_bytes: usize,
}

// SAFETY: `chunks` is touched only by `alloc_at`, whose contract allows one thread at a time, and by `drop`, which has
// exclusive access. The raw pointers are owned by the arena and not tied to a thread.
unsafe impl Send for Arena {}
// SAFETY: as above. A shared reference only exposes atomics, `alloc_at` (one thread at a time by contract), and
// directory entries that were written before any reference to their chunk was published.
unsafe impl Sync for Arena {}

impl Arena {
    pub(super) fn new() -> Arena {
        let chunks = Chunks {
            all: Vec::new(),
            directories: Vec::new(),
            directory_len: 0,
            current: 0,
            current_start: null_mut(),
            free: null_mut(),
            free_bytes: 0,
            next_chunk_bytes: CHUNK_BYTES_MIN,
        };

        Arena {
            directory: AtomicPtr::new(null_mut()),
            chunks: UnsafeCell::new(chunks),
            bytes: ByteCount::default(),
            pool: OnceLock::new(),
        }
    }

    /// Takes future full-size chunks from `pool`, and returns all full-size chunks to it on drop.
    pub(super) fn use_pool(&self, pool: &Arc<ChunkPool>) {
        self.pool.get_or_init(|| Arc::clone(pool));
    }

    /// Returns the number of allocated bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.0.load(Ordering::Relaxed)
    }

    /// Allocates `bytes` of uninitialised memory aligned to `align`, which stays valid until the arena is dropped. Also
    /// returns an address that [`at`](Self::at) can resolve.
    ///
    /// # Safety
    /// Calls on this arena must not overlap: each must happen after the previous one.
    pub(super) unsafe fn alloc_at(&self, bytes: usize, align: usize) -> (ArenaRef, NonNull<u8>) {
        assert!((ALIGN..=ALIGN_MAX).contains(&align) && align.is_power_of_two());
        let bytes = bytes.max(1).next_multiple_of(ALIGN);
        // SAFETY: no other thread runs this function, and only it uses the chunks while the arena is shared.
        let chunks = unsafe { &mut *self.chunks.get() };
        let mut padding = chunks.free.addr().next_multiple_of(align) - chunks.free.addr();
        if padding + bytes > chunks.free_bytes {
            let chunk_bytes = chunks.next_chunk_bytes;
            chunks.next_chunk_bytes = (2 * chunk_bytes).min(CHUNK_BYTES_MAX);
            if bytes > chunk_bytes / 4 {
                let (number, start) = self.new_chunk(chunks, bytes);
                self.bytes.0.store(self.bytes() + bytes, Ordering::Relaxed);
                return (number << OFFSET_BITS, start);
            }

            let (number, start) = self.new_chunk(chunks, chunk_bytes);
            chunks.current = number;
            chunks.current_start = start.as_ptr();
            chunks.free = start.as_ptr();
            chunks.free_bytes = chunk_bytes;
            padding = 0;
        }

        self.bytes.0.store(self.bytes() + padding + bytes, Ordering::Relaxed);
        // SAFETY: `padding + bytes` is at most `free_bytes`, so both sums stay within the chunk or one past its end.
        let start = unsafe { chunks.free.add(padding) };
        // SAFETY: as above.
        chunks.free = unsafe { start.add(bytes) };
        chunks.free_bytes -= padding + bytes;
        let offset = (start.addr() - chunks.current_start.addr()) / ALIGN;
        let address = chunks.current << OFFSET_BITS | offset as u32;
        (address, NonNull::new(start).expect("a chunk does not start at null"))
    }

    /// Returns the start of the allocation at `address`.
    ///
    /// # Safety
    /// `address` must come from [`alloc_at`](Self::alloc_at) on this arena. If another thread allocated it, it must
    /// have been passed through a `Release` store and an `Acquire` load.
    #[inline]
    pub(super) unsafe fn at(&self, address: ArenaRef) -> *mut u8 {
        // SAFETY: the loaded directory contains the chunk (see the top of the file), and the offset lies within the chunk.
        unsafe {
            let chunk = *self.directory.load(Ordering::Acquire).add((address >> OFFSET_BITS) as usize);
            chunk.add((address & OFFSET_MASK) as usize * ALIGN)
        }
    }

    fn new_chunk(&self, chunks: &mut Chunks, bytes: usize) -> (u32, NonNull<u8>) {
        assert!(bytes > 0);
        let recycled = match self.pool.get() {
            Some(pool) if bytes == CHUNK_BYTES_MAX => pool.take(),
            _ => None,
        };
        let memory = recycled.map_or_else(|| Memory::new(bytes), Memory::Mapped);
        let chunk = memory.start();
        chunks.all.push(memory);
        let number = chunks.all.len();
        assert!(number < CHUNKS_MAX, "the memtable has too many chunks to address");
        if number >= chunks.directory_len {
            self.grow_directory(chunks);
        }

        // SAFETY: the directory has room for `number`, and nobody reads that entry before this chunk is published.
        unsafe { self.directory.load(Ordering::Relaxed).add(number).write(chunk.as_ptr()) };
        (number as u32, chunk)
    }

    #[cold]
    fn grow_directory(&self, chunks: &mut Chunks) {
        let len = (2 * chunks.directory_len).max(DIRECTORY_LEN_MIN);
        let memory = Memory::new(len * size_of::<*mut u8>());
        let directory = memory.start().cast::<*mut u8>().as_ptr();
        // SAFETY: the new directory is longer than the old one, which was written up to its length or not at all, and
        // nobody else can reach it yet; chunk memory is aligned for pointers.
        unsafe {
            directory.write_bytes(0, len);
            directory.copy_from_nonoverlapping(self.directory.load(Ordering::Relaxed), chunks.directory_len);
        }
        chunks.directories.push(memory);
        chunks.directory_len = len;
        self.directory.store(directory, Ordering::Release);
    }
}

impl Drop for Arena {
    fn drop(&mut self) {
        let Some(pool) = self.pool.get() else { return };
        for memory in self.chunks.get_mut().all.drain(..) {
            match memory {
                Memory::Mapped(chunk) if chunk.len() == CHUNK_BYTES_MAX => pool.put(chunk),
                _ => {}
            }
        }
    }
}

/// A memory region that is aligned to [`ALIGN_MAX`] and freed on drop.
enum Memory {
    Allocated(Allocation),
    Mapped(MmapRaw),
}

impl Memory {
    /// Allocates `bytes` bytes, which must not be zero.
    fn new(bytes: usize) -> Memory {
        let layout = Layout::from_size_align(bytes, ALIGN_MAX).expect("limits keep an entry far below isize::MAX");
        let memory = if bytes >= MAPPED_BYTES_MIN {
            MmapMut::map_anon(bytes).ok().map(|map| {
                // A small memtable may barely touch its last chunk, so a huge page could double its memory.
                #[cfg(all(target_os = "linux", not(miri)))]
                if bytes == CHUNK_BYTES_MAX {
                    let _ = map.advise(memmap2::Advice::NoHugePage);
                }
                Memory::Mapped(map.into())
            })
        } else {
            // SAFETY: the layout's size is not zero: callers ask for at least one byte.
            NonNull::new(unsafe { alloc(layout) }).map(|start| Memory::Allocated(Allocation { start, layout }))
        };
        memory.unwrap_or_else(|| handle_alloc_error(layout))
    }

    fn start(&self) -> NonNull<u8> {
        match self {
            Memory::Allocated(allocation) => allocation.start,
            Memory::Mapped(map) => NonNull::new(map.as_mut_ptr()).expect("nothing is mapped at null"),
        }
    }
}

struct Allocation {
    start: NonNull<u8>,
    layout: Layout,
}

impl Drop for Allocation {
    fn drop(&mut self) {
        // SAFETY: it came from `alloc` with this layout and is freed once, here.
        unsafe { dealloc(self.start.as_ptr(), self.layout) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocations_are_aligned_disjoint_and_addressable() {
        let arena = Arena::new();
        let mut allocations = Vec::new();
        for round in 0..2000usize {
            let bytes = if round % 500 == 7 { 3 << 20 } else { round % 97 };
            let align = if round % 3 == 0 { ALIGN_MAX } else { ALIGN };
            // SAFETY: the test is single-threaded.
            let (address, pointer) = unsafe { arena.alloc_at(bytes, align) };
            assert_eq!(pointer.as_ptr() as usize % align, 0);
            assert_ne!(address, 0);
            // SAFETY: the arena allocated that many bytes, and nothing else uses them.
            unsafe { pointer.as_ptr().write_bytes(round as u8, bytes) };
            allocations.push((address, pointer, bytes, round as u8));
        }

        for (address, pointer, bytes, fill) in allocations {
            // SAFETY: the address came from this arena.
            assert_eq!(unsafe { arena.at(address) }, pointer.as_ptr());
            // SAFETY: written above, and the arena is alive.
            let bytes = unsafe { std::slice::from_raw_parts(pointer.as_ptr(), bytes) };
            // Miri compares whole slices much faster than it runs a loop.
            assert!(bytes == vec![fill; bytes.len()]);
        }
        assert!(arena.bytes() >= 4 * (3 << 20));
    }

    #[test]
    fn chunks_are_reused_until_no_writer_asks_for_them() {
        let pool = Arc::new(ChunkPool::default());
        let count_use = || {
            let arena = Arena::new();
            arena.use_pool(&pool);
            // SAFETY: the test is single-threaded. The chunk is mapped, so its first byte is initialised.
            let uses = unsafe { arena.alloc_at(CHUNK_BYTES_MAX, ALIGN).1.as_mut() };
            *uses += 1;
            *uses
        };
        assert_eq!([count_use(), count_use()], [1, 2]);
        pool.trim();
        assert_eq!(count_use(), 3);
        pool.trim();
        pool.trim();
        assert_eq!(count_use(), 1);
    }

    #[test]
    fn chunks_are_prepared_only_for_a_large_memtable_that_is_growing() {
        let pool = ChunkPool::default();
        pool.prepare(64 << 20);
        assert!(pool.take().is_none());
        pool.prepare(8 << 20);
        assert_eq!(pool.bytes(), 0);
        for _ in 0..2 {
            pool.prepare(1 << 30);
            assert_eq!(pool.bytes(), 2 * CHUNK_BYTES_MAX as u64);
        }
    }

    #[test]
    fn values_of_a_few_kilobytes_share_chunks() {
        let arena = Arena::new();
        for _ in 0..4000 {
            // SAFETY: the test is single-threaded.
            unsafe { arena.alloc_at(3000, ALIGN) };
        }
        // SAFETY: the test is single-threaded.
        let chunks = unsafe { (*arena.chunks.get()).all.len() };
        assert!(chunks < 30, "{chunks} chunks for 12 MB");
    }
}
