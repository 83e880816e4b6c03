//! [`Env`], through which a database reaches clocks, files, threads and randomness, and locks to go with it.
//!
//! [`Env::current`] is the operating system, except in a test of the `aidb-sim` crate, which derives everything from a
//! seed. Use it in your own code to crash-test that together with the database.

pub use aidb_env::hooks::{planted, yield_point};
pub use aidb_env::{
    Clock, Condvar, DirEntry, DirLock, Disk, DiskFile, Env, File, JoinHandle, Mono, Mutex, MutexGuard, Net, NodeId,
    OpenMode, RwLock, SyncKind, Wall, disable_mapped_writes, read_file, write_file_atomic,
};
