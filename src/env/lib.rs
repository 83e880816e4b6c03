//! [`Env`], through which AiDb reaches the outside world. Depend on [`aidb`](https://docs.rs/aidb) instead of this
//! crate, because only its paths are stable.
//!
//! An environment is a value with a [`Clock`], a [`Disk`] and a [`Host`]. They are the operating system's, except in a
//! simulation, which derives everything from a seed. Only cluster nodes need a network, so that is a separate trait,
//! [`Net`].
//!
//! Locks, [knobs](knob) and the other [`hooks`] need no environment. With the `simulation` feature they ask the
//! simulation that runs on the calling thread, if there is one. Without it, they are `parking_lot` and constants.
//!
//! **Invariant:** above this crate, all files, threads, clocks and random numbers come from `Env`, never from
//! `std::fs`, `std::thread` or `std::time`. No lock of another crate is held during an `Env` operation (`.clippy.toml`
//! and `tests/tidy.rs` check this). **Checked by** `.clippy.toml` and `runs_are_deterministic`.
//!
//! **For implementors:** an operation may take arbitrarily long and may switch threads, but must not call back into the
//! caller. Faults are injected inside [`Disk`] and [`DiskFile`], so higher layers never memory-map files: page faults
//! cannot be injected, and a bad sector or truncated file would kill the process with SIGBUS. Below those traits, the
//! tail of a log is mapped, unless you call [`disable_mapped_writes`].

#![allow(
    clippy::disallowed_macros,
    reason = "clippy reports these only at crate level; `tests/tidy.rs` restricts where they are used"
)]

mod blocking_pool;
mod code_id;
mod condvar;
mod cpu_sharing;
pub mod disk;
mod environment;
mod fork_count;
mod held;
pub mod hooks;
pub mod knob;
mod memory;
pub mod memory_limit;
mod net;
mod os;
mod os_disk;
mod pool;
mod prefault;
mod routing;
#[cfg(feature = "simulation")]
mod simulated_locks;
pub mod simulation;
mod sync;
#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod system;
#[cfg(feature = "simulation")]
pub mod testing;
mod thread_locals;
mod thread_mark;
pub mod threads;
mod time;
mod underway;
pub mod wait_hook;
mod window;
mod witness;

pub use condvar::Condvar;
pub use disk::{DirEntry, DirLock, Disk, DiskFile, File, OpenMode, SyncKind};
pub use disk::{insist, read_file, settle_full, write_beside, write_file_atomic, write_file_atomic_as};
pub use environment::{Env, Host};
pub use fork_count::forks;
pub use memory::new_dir as new_dir_in_memory;
pub use net::{Net, NodeId};
pub use pool::is_out_of_files;
pub use sync::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
pub use thread_mark::{ThreadMark, ThreadMarks};
pub use threads::{Job, JoinHandle};
pub use time::{Clock, Mono, Wall};
pub use underway::Underway;
pub use wait_hook::{WaitHook, set_wait_hook, take_device_reads};
pub use window::disable_mapped_writes;
