//! [`Env`]: a clock, a disk and a host, as one value.

use crate::os::Os;
use crate::os_disk::SystemDisk;
use crate::routing::RoutedDisk;
use crate::{Clock, Disk, Job, JoinHandle, Mono, Wall, simulation};
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use std::{fmt, io};

/// Provides clocks, files, threads and randomness. Clones are cheap and refer to the same environment.
///
/// Code that uses [`Env::current`] runs unchanged on the operating system and in a crash test.
#[derive(Clone)]
pub struct Env(Option<Arc<Parts>>);

struct Parts {
    clock: Arc<dyn Clock>,
    disk: RoutedDisk,
    host: Arc<dyn Host>,
}

/// The parts of `Env(None)`, whose clones thus share no reference count.
static OS: LazyLock<Parts> = LazyLock::new(|| Parts {
    clock: Arc::new(Os),
    disk: RoutedDisk(Arc::new(SystemDisk::default())),
    host: Arc::new(Os),
});

/// The threads, randomness and code of a process. The methods of [`Env`] with the same names describe them.
#[allow(missing_docs, reason = "`Env` documents the methods")]
pub trait Host: Send + Sync + 'static {
    fn rand_u64(&self) -> u64;
    fn spawn(&self, name: &'static str, body: Job) -> io::Result<JoinHandle>;
    fn spawn_blocking(&self, job: Job) -> io::Result<()>;
    fn code_id(&self, functions: &[usize]) -> Option<u64>;
}

impl Env {
    /// Returns the environment of the simulated host that runs the caller, or else that of the operating system.
    #[inline]
    pub fn current() -> Env {
        simulation::running().map_or(Env::os(), |simulator| simulator.env())
    }

    /// Returns the operating system's environment, even in a simulation.
    #[doc(hidden)]
    #[inline]
    pub const fn os() -> Env {
        Env(None)
    }

    /// Assembles an environment.
    #[doc(hidden)]
    pub fn new(clock: Arc<dyn Clock>, disk: Arc<dyn Disk>, host: Arc<dyn Host>) -> Env {
        Env(Some(Arc::new(Parts { clock, disk: RoutedDisk(disk), host })))
    }

    /// Returns an environment that differs from this one only in its clock.
    #[must_use]
    pub fn with_clock(&self, clock: Arc<dyn Clock>) -> Env {
        Env::new(clock, Arc::clone(&self.parts().disk.0), Arc::clone(&self.parts().host))
    }

    /// Returns an environment that differs from this one only in its disk.
    #[must_use]
    pub fn with_disk(&self, disk: Arc<dyn Disk>) -> Env {
        Env::new(Arc::clone(&self.parts().clock), disk, Arc::clone(&self.parts().host))
    }

    #[inline]
    fn parts(&self) -> &Parts {
        self.0.as_deref().unwrap_or_else(|| &OS)
    }

    /// Returns the disk.
    #[inline]
    pub fn disk(&self) -> &dyn Disk {
        &self.parts().disk
    }

    /// Returns the disk that this environment was made with, if it has the type `D`.
    #[doc(hidden)]
    pub fn disk_as<D: Disk>(&self) -> Option<&D> {
        (&*self.parts().disk.0 as &dyn std::any::Any).downcast_ref()
    }

    /// Returns an environment whose disk [holds](Disk::hold_dir) the directory `dir`.
    ///
    /// # Errors
    /// Fails if `dir` cannot be opened.
    pub fn hold_dir(&self, dir: &Path) -> io::Result<Env> {
        Ok(self.disk().hold_dir(dir)?.map_or_else(|| self.clone(), |disk| self.with_disk(disk)))
    }

    /// Reads the monotonic clock. A single get or put does not call this unless values have a TTL.
    #[inline]
    pub fn now(&self) -> Mono {
        self.parts().clock.now()
    }

    /// Reads a monotonic clock that also advances while the machine is suspended.
    #[inline]
    pub fn uptime(&self) -> Mono {
        self.parts().clock.uptime()
    }

    /// Reads the wall clock, which may step in either direction.
    #[inline]
    pub fn wall(&self) -> Wall {
        self.parts().clock.wall()
    }

    /// Blocks the calling thread for `duration`.
    pub fn sleep(&self, duration: Duration) {
        self.parts().clock.sleep(duration);
    }

    /// Returns 64 random bits. In production they are unpredictable, because keys depend on them, and come from the
    /// operating system each time. In simulation the seed determines them.
    pub fn rand_u64(&self) -> u64 {
        self.parts().host.rand_u64()
    }

    /// Starts a thread called `name`.
    ///
    /// # Errors
    /// Fails if the operating system cannot create the thread.
    pub fn spawn(&self, name: &'static str, body: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle> {
        self.parts().host.spawn(name, Box::new(body))
    }

    /// Runs `job` on another thread, on behalf of an async task.
    ///
    /// A job starts without waiting for other jobs, because they may be waiting for it.
    ///
    /// # Errors
    /// Fails if no thread could be started, in which case the job is dropped.
    pub fn spawn_blocking(&self, job: Job) -> io::Result<()> {
        self.parts().host.spawn_blocking(job)
    }

    /// Returns a number for the code at these addresses, which is the same in each run of one build and differs between
    /// builds. Without one, indexes are verified at every open.
    #[doc(hidden)]
    pub fn code_id(&self, functions: &[usize]) -> Option<u64> {
        self.parts().host.code_id(functions)
    }
}

impl Default for Env {
    /// Returns [`Env::current`].
    fn default() -> Env {
        Env::current()
    }
}

impl fmt::Debug for Env {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Env").finish_non_exhaustive()
    }
}
