//! The inputs of `INFO` that are expensive to read.
//!
//! Engine statistics are read once per request. Process statistics are reused for a short time, so that many clients
//! can poll them cheaply. Redis likewise refreshes its resident size and allocator statistics ten times a second.

use std::cell::OnceCell;
use std::ops::Deref;
use std::path::Path;
use std::time::Duration;

use crate::Server;
use crate::os::allocator::Figures;
use crate::os::{allocator, system_memory};
use aidb_engine::lsm::Statistics;
use aidb_env::Mono;
use aidb_env::Mutex;

const MEMORY_AGE_MAX: Duration = Duration::from_millis(100);
/// Linux counts CPU time in steps of this length.
const CPU_AGE_MAX: Duration = Duration::from_millis(10);
/// For values that practically never change.
const CONSTANT_AGE_MAX: Duration = Duration::from_secs(60);

/// A value and the time at which it was read.
#[derive(Default)]
struct Sampled<T>(Mutex<Option<(Mono, T)>>);

impl<T: Clone> Sampled<T> {
    fn get(&self, server: &Server, age_max: Duration, read: impl FnOnce() -> T) -> T {
        let now = server.env.now();
        if let Some((read_at, value)) = &*self.0.lock()
            && now.since(*read_at) < age_max
        {
            return value.clone();
        }
        self.resample(now, read)
    }

    fn resample(&self, now: Mono, read: impl FnOnce() -> T) -> T {
        let value = read();
        *self.0.lock() = Some((now, value.clone()));
        value
    }
}

/// The most recent process statistics.
#[derive(Default)]
pub(crate) struct ProcessSamples {
    memory: Sampled<(Option<u64>, Option<Figures>)>,
    cpu_seconds: Sampled<Option<(f64, f64)>>,
    system_bytes: Sampled<Option<u64>>,
    executable: Sampled<String>,
}

/// The server as one `INFO` request sees it.
pub(super) struct InfoSources<'s> {
    server: &'s Server,
    engine: OnceCell<Option<Statistics>>,
}

impl Deref for InfoSources<'_> {
    type Target = Server;

    fn deref(&self) -> &Server {
        self.server
    }
}

impl InfoSources<'_> {
    pub(super) fn new(server: &Server) -> InfoSources<'_> {
        InfoSources { server, engine: OnceCell::new() }
    }

    /// Returns the disk engine's statistics.
    pub(super) fn engine_statistics(&self) -> Option<&Statistics> {
        self.engine.get_or_init(|| self.backend.engine().map(|engine| engine.statistics())).as_ref()
    }

    /// Returns the resident size and the allocator statistics.
    pub(super) fn process_memory(&self) -> (Option<u64>, Option<Figures>) {
        self.samples.memory.get(self, MEMORY_AGE_MAX, || (super::resident_bytes(self), allocator::figures()))
    }

    /// Returns user and system CPU time.
    pub(super) fn cpu_seconds(&self) -> Option<(f64, f64)> {
        self.samples.cpu_seconds.get(self, CPU_AGE_MAX, || super::cpu_seconds(self))
    }

    /// Returns the machine's memory size.
    pub(super) fn system_bytes(&self) -> Option<u64> {
        self.samples.system_bytes.get(self, CONSTANT_AGE_MAX, || system_memory::memory_bytes(&self.env))
    }

    pub(super) fn executable(&self) -> String {
        self.samples.executable.get(self, CONSTANT_AGE_MAX, || {
            let line = system_memory::text(&self.env, Path::new("/proc/self/cmdline")).unwrap_or_default();
            line.split('\0').next().unwrap_or_default().to_owned()
        })
    }
}
