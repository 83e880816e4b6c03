//! Layer 1: the `Env` trait, through which the engine accesses the outside world.
//!
//! [`Env`] provides clocks, the file system, threads, locks and randomness. [`StdEnv`] uses the operating system, while
//! the simulator derives everything from a seed. The engine is generic over `Env` rather than using `dyn Env`, so the
//! simulator's hooks cost nothing in production, which `benches/env_overhead.rs` measures. Only cluster nodes need a
//! network, so that is a separate trait, [`Net`].
//!
//! **Invariant:** above this layer, all files, threads, clocks and random numbers come from `Env`, never from
//! `std::fs`, `std::thread` or `std::time`. No lock of another crate is held during an `Env` operation (`.clippy.toml`
//! and `tests/tidy.rs` check this). **Checked by** `.clippy.toml` and `runs_are_deterministic`.
//!
//! **For implementors:** an operation may take arbitrarily long and may switch threads, but must not call back into the
//! caller. Faults are injected inside [`Disk`] and [`DiskFile`], so higher layers never memory-map files: page faults
//! cannot be injected, and a bad sector or truncated file would kill the process with SIGBUS. Below this layer,
//! [`StdEnv`] does map the tail of a log, unless you call [`disable_mapped_writes`].

mod blocking_pool;
mod code_id;
#[cfg(target_os = "linux")]
mod condvar;
mod cpu_sharing;
pub mod disk;
mod disks;
pub mod file_check;
mod held;
pub mod knob;
mod memory;
pub mod memory_limit;
mod net;
mod planted;
mod pool;
mod prefault;
pub mod probes;
mod std;
mod sync;
#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod system;
mod thread_mark;
mod time;
mod underway;
pub mod wait_hook;
mod window;
mod witness;

#[cfg(debug_assertions)]
pub use self::std::plant;
#[cfg(all(test, target_os = "linux"))]
pub(crate) use self::std::tests::{fork_off, in_child, is_alone};
pub use self::std::{StdCondvar, StdEnv, StdJoin};
pub use disk::write_file_atomic_as;
pub use disk::{DirEntry, Disk, DiskFile, OpenMode, SyncKind, read_file, write_file_atomic, write_zeros};
pub(crate) use disk::{insist, settle_full, write_beside};
pub use disks::set_open_hook;
pub use disks::{StdDirLock, StdDisk, StdFile};
pub(crate) use file_check::{hold_and_lock, hold_if_present};
pub(crate) use knob::CurrentEnv;
pub use memory::new_dir as new_dir_in_memory;
pub use net::{Net, NodeId};
pub use pool::is_out_of_files;
pub use sync::{Condvar, EnvCondvar, EnvJoin, Mutex, MutexGuard, RwLock};
pub use thread_mark::{ThreadMark, ThreadMarks};
pub use time::{Mono, Wall};
pub use underway::Underway;
pub use wait_hook::{WaitHook, set_wait_hook, take_device_reads};
pub use window::disable_mapped_writes;

use ::std::io;
use ::std::path::Path;
use ::std::time::Duration;

/// Provides clocks, files, threads, locks and randomness. Clones are cheap and refer to the same environment.
pub trait Env: Clone + Send + Sync + 'static {
    /// The lock behind [`Mutex`].
    type RawMutex: lock_api::RawMutex + Send + Sync + 'static;
    /// The lock behind [`RwLock`].
    type RawRwLock: lock_api::RawRwLock + Send + Sync + 'static;
    /// The condition variable used with [`Mutex`].
    type Condvar: EnvCondvar<Self::RawMutex>;
    /// A handle for joining a spawned thread.
    type Join: EnvJoin;
    /// The file system.
    type Disk: Disk;

    /// Whether tests can enable [planted bugs](Env::planted). Code that queries them through dynamic dispatch checks
    /// this constant first, so that the compiler can still optimize the bugs away.
    #[doc(hidden)]
    const HAS_PLANTED_BUGS: bool = true;

    /// Returns the disk.
    fn disk(&self) -> &Self::Disk;

    /// Returns an environment whose disk *holds* the directory that is now at the [absolute](Disk::absolute) path
    /// `dir`, as well as those that this one holds.
    ///
    /// Paths that start with `dir` keep leading into that directory, even if it is renamed or another takes its place.
    /// If it is deleted, or loses its `LOCK` file after [`Disk::lock_dir`], they fail with
    /// [`io::ErrorKind::StaleNetworkFileHandle`]. The default implementation holds nothing.
    ///
    /// # Errors
    /// Fails if `dir` cannot be opened.
    fn hold_dir(&self, _dir: &Path) -> io::Result<Self> {
        Ok(self.clone())
    }

    /// Makes every environment of this process hold the directories that this one holds. This is for a server that has
    /// the process to itself, and only the first call has an effect.
    #[doc(hidden)]
    fn share_held_dirs(&self) {}

    /// Reads the monotonic clock. A single get or put does not call this unless values have a TTL.
    fn now(&self) -> Mono;

    /// Reads a monotonic clock that also advances while the machine is suspended. By default it is [`now`](Env::now).
    fn uptime(&self) -> Mono {
        self.now()
    }

    /// Reads the wall clock, which may step in either direction.
    fn wall(&self) -> Wall;

    /// Blocks the calling thread for `duration`.
    fn sleep(&self, duration: Duration);

    /// Returns 64 random bits. In production they are unpredictable, because keys depend on them, and come from the
    /// operating system each time. In simulation the seed determines them.
    fn rand_u64(&self) -> u64;

    /// Returns a number that differs between a forked child and its parent. Handles made before the fork belong to the
    /// parent, whose threads do not run in the child. Called by every get and put.
    #[inline(always)]
    fn forks(&self) -> u64 {
        0
    }

    /// Starts a thread called `name`.
    ///
    /// # Errors
    /// Fails if the operating system cannot create the thread.
    fn spawn(&self, name: &'static str, body: impl FnOnce() + Send + 'static) -> io::Result<Self::Join>;

    /// Returns a number for the code at these addresses, which is the same in each run of one build and differs between
    /// builds. Without one, indexes are verified at every open.
    fn code_id(&self, _functions: &[usize]) -> Option<u64> {
        None
    }

    /// Runs `job` on another thread, on behalf of an async task. By default every job gets a new thread.
    ///
    /// A job must start without waiting for other jobs, because they may be waiting for it.
    ///
    /// # Errors
    /// Fails if no thread could be started, in which case the job is dropped.
    fn spawn_blocking(&self, job: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        self.spawn("aidb-blocking", job).map(drop)
    }

    /// Returns whether the caller may use this environment's locks, clocks and disk.
    ///
    /// This is false only in an async task under simulation, which cannot be suspended. Such a task has to pass all
    /// work to [`spawn_blocking`](Env::spawn_blocking).
    #[inline(always)]
    fn may_block(&self) -> bool {
        true
    }

    /// Marks a point where the simulator may switch threads although nothing blocks.
    #[inline(always)]
    fn yield_point(&self) {}

    /// Marks a possible race between two reads of shared state. The simulator often pauses a thread here for long
    /// enough that others replace the state.
    #[inline(always)]
    fn race_point(&self) {}

    /// Briefly yields to other threads. For use in bounded spin loops.
    #[inline(always)]
    fn relax(&self) {
        self.yield_point();
    }

    /// Lets threads that are waiting for this CPU run. Background jobs call it every 100 us or so.
    #[doc(hidden)]
    fn share_cpu(&self) {}

    /// Spins until `done` returns true or sleeping would be cheaper, and returns the last result of `done`.
    ///
    /// Use this when another thread is expected to finish within a fraction of a millisecond. `done` must only read
    /// atomics.
    #[inline]
    fn spin(&self, done: impl Fn() -> bool) -> bool {
        self.yield_point();
        done()
    }

    /// Returns a shard hint, a number that usually differs between concurrent threads and is used to reduce contention.
    /// It never affects behavior.
    #[inline(always)]
    fn lane(&self) -> usize {
        0
    }

    /// Calls `access` with the calling thread's [marks](ThreadMark). An environment whose threads are not the operating
    /// system's has to keep them itself.
    #[doc(hidden)]
    #[inline]
    fn with_thread_marks<T>(&self, access: impl Fn(&mut ThreadMarks) -> T) -> T {
        // A thread that is exiting may have dropped its marks, and is outside any callback by then.
        let accessed = self::std::thread_locals::MARKS.try_with(|marks| access(&mut marks.borrow_mut()));
        accessed.unwrap_or_else(|_| access(&mut ThreadMarks::default()))
    }

    /// Returns true if the caller should take the rare but legal path at `site`. Always false outside simulation.
    #[inline(always)]
    fn buggify(&self, _site: &'static str) -> bool {
        false
    }

    /// Returns the internal limit `name`, which is normally `usual`. Some simulations lower it so that small workloads
    /// reach it. Every call with the same `name` and `usual` returns the same value.
    #[inline(always)]
    fn limit(&self, _name: &'static str, usual: u64) -> u64 {
        usual
    }

    /// Reports to the simulator that a point of interest was reached, for coverage.
    #[inline(always)]
    fn reached(&self, _mark: &'static str) {}

    /// Reports an internal event to the simulator's checkers, which downcast it.
    #[doc(hidden)]
    #[inline(always)]
    fn observe(&self, _event: &dyn ::std::any::Any) {}

    /// Returns true if the planted bug `name` is enabled. Only tests enable one, and in release builds this compiles to
    /// nothing.
    #[inline(always)]
    fn planted(&self, _name: &'static str) -> bool {
        false
    }
}
