//! The [`Env`] trait, through which a database reaches clocks, files, threads, locks and randomness.
//!
//! [`StdEnv`] uses the operating system, and the `aidb-sim` crate derives everything from a seed. Write your own code
//! against `Env` to crash-test it together with the database.

pub use aidb_engine::env::{
    Condvar, DirEntry, Disk, DiskFile, Env, EnvCondvar, EnvJoin, Mono, Mutex, MutexGuard, Net, NodeId, OpenMode,
    RwLock, StdCondvar, StdDirLock, StdDisk, StdEnv, StdFile, StdJoin, SyncKind, Wall, disable_mapped_writes,
    read_file, write_file_atomic,
};
