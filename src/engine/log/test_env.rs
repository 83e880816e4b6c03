//! [`TestEnv`]: a disk and a clock for tests and fuzz targets that need faults or counters, but no scheduler.
//!
//! | constructor | files | monotonic clock | wall clock | random numbers |
//! |---|---|---|---|---|
//! | `default` | in-memory images, no directories | manual | manual | fixed sequence |
//! | `system` | real | real | real until set | fixed sequence |
//! | `in_memory` | under a new in-memory directory | real | manual | constant |
//!
//! Only *images*, in-memory files with separate cached and durable content, can crash. Writes go to their cache and are
//! remembered as dirty. A sync copies dirty ranges to the durable content; a failed one forgets them, as kernels do. A
//! power loss replaces the cache by the durable content, including names. The simulator adds torn sectors, reordering
//! and threads.

mod disk;
mod image;
#[cfg(test)]
mod page_cache;

#[cfg(test)]
pub(crate) use page_cache::ReadCosts;

use crate::base::sorted_map::SortedMap;
use aidb_env::{Clock, Disk, Env, Host, Job, JoinHandle, Mono, Wall, read_file, write_file_atomic};
use disk::{Files, TestDisk};
use image::{Image, Node};
#[cfg(test)]
use page_cache::PageCache;
use parking_lot::Mutex;
use std::io;
use std::ops::{Deref, Range};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

#[derive(Default)]
struct State {
    names: SortedMap<PathBuf, Node>,
    durable_names: SortedMap<PathBuf, Node>,
    /// Free space in bytes, or `None` for unlimited.
    room: Option<u64>,
    /// Number of file syncs that succeed before one fails.
    sync_fails_in: Option<u64>,
    random_draws: u64,
    wall: u64,
    /// Whether to use the real wall clock.
    uses_system_wall: bool,
    mono: u64,
    /// Nanoseconds that count as uptime, but not for the monotonic clock.
    suspended: u64,
    /// The thread with this name panics when it reads the monotonic clock.
    panicking_thread: Option<&'static str>,
    /// Every write stores half of its bytes and fails for lack of space.
    writes_fail: bool,
    /// Every file sync fails.
    syncs_fail: bool,
    /// A trace of file syncs (`s`) and truncations (`t`).
    steps: String,
    /// Number of opened files, listed names and reads.
    reads: u64,
    /// How far the monotonic clock moves while a file is synced.
    sync_takes: u64,
    /// Writes with these numbers fail for lack of space, even if they overwrite old bytes.
    full_at: Range<u64>,
    /// The directory sync that is this mutating operation fails for lack of space.
    dir_sync_full_at: Option<u64>,
    /// Number of writes.
    writes: u64,
    /// Opening a file fails for lack of a file descriptor.
    without_descriptors: bool,
    /// Hard links fail.
    without_links: bool,
    /// Number of mutating operations.
    operations: u64,
    /// So many further reads return a wrong first byte, each a different one.
    garbled_reads: u64,
    /// Number of bytes read from files.
    bytes_read: u64,
    /// `None` while every read counts as cached.
    #[cfg(test)]
    page_cache: Option<PageCache>,
    /// Ranges for which writeback was requested.
    begun: Vec<Range<u64>>,
    /// Every mutating operation from this number on fails, as in a dead process.
    dies_at: Option<u64>,
    /// Runs once during a file sync, after the dirty ranges have been collected.
    during_sync: Option<Box<dyn FnOnce() + Send>>,
    /// Runs once, after a directory was listed.
    after_list: Option<Box<dyn FnOnce() + Send>>,
}

/// An environment whose clocks, faults and counters are controlled by the test. Clones share state.
#[derive(Clone)]
pub struct TestEnv {
    env: Env,
    disk: Arc<TestDisk>,
}

impl Default for TestEnv {
    fn default() -> TestEnv {
        TestEnv::new(Files::Images, State::default())
    }
}

impl TestEnv {
    /// Returns an environment backed by the real file system.
    pub fn system() -> TestEnv {
        TestEnv::new(Files::System, State { uses_system_wall: true, ..State::default() })
    }

    /// Returns an environment in which the same calls always write the same bytes. Its files are deleted when the last
    /// clone is dropped.
    pub fn in_memory() -> TestEnv {
        TestEnv::new(Files::in_memory(), State { wall: 1_700_000_000_000_000, ..State::default() })
    }

    fn new(files: Files, state: State) -> TestEnv {
        let disk = Arc::new(TestDisk { state: Arc::new(Mutex::new(state)), files });
        TestEnv { env: Env::new(disk.clone(), disk.clone(), disk.clone()), disk }
    }

    /// Returns the environment that this value controls.
    pub fn env(&self) -> Env {
        self.env.clone()
    }

    /// Reads the whole file at `path`.
    pub fn get(&self, path: &Path) -> io::Result<Vec<u8>> {
        read_file(self.disk(), path)
    }

    /// Writes the whole file at `path`, creating its directory if necessary.
    pub fn put(&self, path: &Path, bytes: Vec<u8>) {
        self.disk.create_dir_all(path.parent().expect("a file")).expect("no fault is set");
        write_file_atomic(self.disk(), path, &bytes).expect("no fault is set");
    }

    pub fn set_wall(&self, wall: u64) {
        let mut state = self.disk.state.lock();
        state.wall = wall;
        state.uses_system_wall = false;
    }

    /// Simulates a suspend by advancing the uptime and the wall clock, so that values expire but no timers fire.
    pub fn suspend(&self, micros: u64) {
        let mut state = self.disk.state.lock();
        state.suspended += micros * 1000;
        state.wall = state.wall.wrapping_add(micros);
    }

    /// Makes the named thread panic when it reads the monotonic clock.
    pub fn doom(&self, thread: &'static str) {
        self.disk.state.lock().panicking_thread = Some(thread);
    }

    pub fn garble_reads(&self, reads: u64) {
        self.disk.state.lock().garbled_reads = reads;
    }

    pub fn fail_writes(&self, fail: bool) {
        self.disk.state.lock().writes_fail = fail;
    }

    pub fn fail_syncs(&self, fail: bool) {
        self.disk.state.lock().syncs_fail = fail;
    }

    /// Returns and clears the trace of file syncs (`s`) and truncations (`t`).
    pub fn take_steps(&self) -> String {
        std::mem::take(&mut self.disk.state.lock().steps)
    }

    /// Returns the number of opened files, listed names and reads.
    pub fn reads(&self) -> u64 {
        self.disk.state.lock().reads
    }

    /// Makes the next read of every page wait for the device, and resets the [costs](Self::read_costs).
    #[cfg(test)]
    pub(crate) fn empty_page_cache(&self) {
        self.disk.state.lock().page_cache = Some(PageCache::default());
    }

    /// Returns the costs of the reads since the page cache was emptied.
    #[cfg(test)]
    pub(crate) fn read_costs(&self) -> ReadCosts {
        self.disk.state.lock().page_cache.as_ref().map(|cache| cache.costs).unwrap_or_default()
    }

    /// Returns the costs of `operation` on an empty page cache, after it has run once to show that reads are cold.
    #[cfg(test)]
    pub(crate) fn cold_costs(&self, operation: impl Fn()) -> ReadCosts {
        for _ in 0..2 {
            self.empty_page_cache();
            operation();
        }
        self.read_costs()
    }

    /// Advances the monotonic clock, in nanoseconds.
    pub fn advance(&self, nanos: u64) {
        self.disk.state.lock().mono += nanos;
    }

    /// Makes every file sync advance the monotonic clock by `nanos`.
    pub fn sync_takes(&self, nanos: u64) {
        self.disk.state.lock().sync_takes = nanos;
    }

    pub fn set_room(&self, room: Option<u64>) {
        self.disk.state.lock().room = room;
    }

    /// Makes these writes, as counted by [`writes`](Self::writes), store half of their bytes and fail for lack of
    /// space.
    pub fn fill_at(&self, writes: Range<u64>) {
        self.disk.state.lock().full_at = writes;
    }

    /// Makes this one of the [`operations`](Self::operations) fail for lack of space, if it syncs a directory.
    #[cfg(test)]
    pub(super) fn fill_dir_sync_at(&self, operation: u64) {
        self.disk.state.lock().dir_sync_full_at = Some(operation);
    }

    pub fn writes(&self) -> u64 {
        self.disk.state.lock().writes
    }

    pub fn refuse_descriptors(&self, refuse: bool) {
        self.disk.state.lock().without_descriptors = refuse;
    }

    pub fn refuse_links(&self) {
        self.disk.state.lock().without_links = true;
    }

    pub fn fail_sync_in(&self, syncs: u64) {
        self.disk.state.lock().sync_fails_in = Some(syncs);
    }

    pub fn during_sync(&self, hook: impl FnOnce() + Send + 'static) {
        self.disk.state.lock().during_sync = Some(Box::new(hook));
    }

    pub fn after_list(&self, hook: impl FnOnce() + Send + 'static) {
        self.disk.state.lock().after_list = Some(Box::new(hook));
    }

    /// Removes a file durably, without the log's knowledge.
    pub fn forget(&self, path: &Path) {
        let mut state = self.disk.state.lock();
        state.names.remove(path).unwrap();
        state.durable_names.remove(path);
    }

    pub fn die_at(&self, operation: Option<u64>) {
        self.disk.state.lock().dies_at = operation;
    }

    pub fn operations(&self) -> u64 {
        self.disk.state.lock().operations
    }

    pub fn bytes_read(&self) -> u64 {
        self.disk.state.lock().bytes_read
    }

    pub fn begun(&self) -> Vec<Range<u64>> {
        self.disk.state.lock().begun.clone()
    }

    /// Simulates a power loss by discarding all unsynced state.
    pub fn lose_power(&self) {
        let mut state = self.disk.state.lock();
        let bytes =
            |names: &SortedMap<PathBuf, Node>| names.values().map(|node| node.lock().cache.len() as u64).sum::<u64>();
        let before = bytes(&state.names);
        state.names = state.durable_names.clone();
        state.dies_at = None;
        for node in state.names.values() {
            let mut image = node.lock();
            image.cache = image.durable.clone();
            image.dirty.clear();
        }
        let freed = before.saturating_sub(bytes(&state.names));
        state.room = state.room.map(|room| room + freed);
    }

    /// Changes a file durably, without the log's knowledge.
    pub fn damage(&self, path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
        let state = self.disk.state.lock();
        let mut image = state.names[path].lock();
        change(&mut image.cache);
        image.durable = image.cache.clone();
    }

    pub fn read(&self, path: &Path) -> Vec<u8> {
        self.disk.state.lock().names[path].lock().cache.clone()
    }

    pub fn files(&self) -> Vec<PathBuf> {
        self.disk.state.lock().names.keys().cloned().collect()
    }

    /// Returns a copy of all durable content, as a separate environment.
    pub fn fork_durable(&self) -> TestEnv {
        let fork = TestEnv::default();
        {
            let state = self.disk.state.lock();
            let mut copy = fork.disk.state.lock();
            copy.random_draws = state.random_draws + 1000;
            for (path, node) in &state.durable_names {
                let durable = node.lock().durable.clone();
                let image = Image { cache: durable.clone(), durable, dirty: Vec::new() };
                copy.durable_names.insert(path.clone(), Arc::new(Mutex::new(image)));
            }
            copy.names = copy.durable_names.clone();
        }
        fork
    }
}

impl Deref for TestEnv {
    type Target = Env;

    fn deref(&self) -> &Env {
        &self.env
    }
}

impl Clock for TestDisk {
    fn now(&self) -> Mono {
        let state = self.state.lock();
        assert!(
            state.panicking_thread.is_none() || state.panicking_thread != std::thread::current().name(),
            "the thread is doomed"
        );
        Mono(state.mono + if self.uses_real_time() { Env::os().now().0 } else { 0 })
    }

    fn uptime(&self) -> Mono {
        let state = self.state.lock();
        Mono(state.mono + state.suspended)
    }

    fn wall(&self) -> Wall {
        let state = self.state.lock();
        if state.uses_system_wall { Env::os().wall() } else { Wall(state.wall) }
    }

    fn sleep(&self, duration: Duration) {
        if self.uses_real_time() {
            Env::os().sleep(duration);
        }
    }
}

impl Host for TestDisk {
    fn rand_u64(&self) -> u64 {
        if matches!(self.files, Files::Memory(_)) {
            // The golden files depend on this value.
            return 4;
        }
        let mut state = self.state.lock();
        state.random_draws += 1;
        crate::base::hash::hash64(b"random", state.random_draws - 1)
    }

    fn spawn(&self, name: &'static str, body: Job) -> io::Result<JoinHandle> {
        Env::os().spawn(name, body)
    }

    fn spawn_blocking(&self, job: Job) -> io::Result<()> {
        Env::os().spawn_blocking(job)
    }

    fn code_id(&self, _: &[usize]) -> Option<u64> {
        None
    }
}
