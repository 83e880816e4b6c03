//! [`YieldingStore`]: a store wrapper that keeps long commands from blocking other sessions.
//!
//! Long commands read many entries or large ones, or write much at once. An iteration therefore checks the clock
//! regularly. After [`LONG`] it moves other sessions to another thread, and again after twice that time.

use aidb_engine::base::release::Need;
use aidb_redis::command::store::Readers;
use std::sync::Arc;
use std::time::Duration;

use super::LONG;
use aidb_consensus::runtime::Runtime;
use aidb_consensus::runtime::tasks::run_blocking;
use aidb_engine::base::Result;
use aidb_engine::lsm::{Value, WriteBatch};
use aidb_env::{Env, Mono};
use aidb_redis::command::store::{InMemory, Position, Store, Walk};

/// The number of entries between clock checks.
const ENTRIES_PER_CHECK: u32 = 256;
/// The write size at which other sessions are moved to another thread.
const LARGE_WRITE_BYTES: usize = 1 << 20;
/// The value size at which a read moves other sessions to another thread.
const LARGE_VALUE_BYTES: usize = 1 << 20;

/// A store that yields to other sessions during long operations.
pub(crate) struct YieldingStore(pub(crate) Arc<dyn Store>, pub(crate) Option<AwaitReplication>);

/// Implements [`Store::await_replication`] for one group of a cluster.
pub(crate) type AwaitReplication = Box<dyn Fn() -> Result<()> + Send + Sync>;

struct YieldingWalk<'s> {
    walk: Box<dyn Walk + 's>,
    steps: u32,
    /// When the clock was first checked, after [`ENTRIES_PER_CHECK`] entries.
    since: Option<Mono>,
    /// How long the iteration runs before it lets others run again.
    pause: Duration,
}

impl<'s> YieldingWalk<'s> {
    #[inline]
    fn around(walk: Box<dyn Walk + 's>) -> Box<dyn Walk + 's> {
        Box::new(YieldingWalk { walk, steps: 0, since: None, pause: LONG })
    }

    #[inline]
    fn step(&mut self) {
        self.steps = self.steps.wrapping_add(1);
        if self.steps.is_multiple_of(ENTRIES_PER_CHECK) {
            self.check();
        }
    }

    #[cold]
    fn check(&mut self) {
        let now = Env::current().now();
        if now.since(*self.since.get_or_insert(now)) >= self.pause {
            Runtime::yield_thread();
            self.pause *= 2;
            self.since = None;
        }
    }
}

impl Walk for YieldingWalk<'_> {
    fn key(&self) -> Option<&[u8]> {
        self.walk.key()
    }

    fn value(&self) -> Result<&[u8]> {
        self.walk.value()
    }

    fn next(&mut self) -> Result<()> {
        self.step();
        self.walk.next()
    }

    fn seek(&mut self, key: &[u8]) -> Result<()> {
        self.step();
        self.walk.seek(key)
    }
}

/// Lets other sessions run if a command has read a large value.
#[inline]
fn check_value(value: &Option<Value>) {
    if value.as_ref().is_some_and(|value| value.len() >= LARGE_VALUE_BYTES) {
        Runtime::yield_thread();
    }
}

impl Store for YieldingStore {
    fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        self.0.get(key).inspect(check_value)
    }

    fn get_touched(&self, key: &[u8], touch: &dyn Fn(u32) -> u32) -> Result<Option<Value>> {
        self.0.get_touched(key, touch).inspect(check_value)
    }

    fn prefetch(&self, key: &[u8]) -> bool {
        self.0.prefetch(key)
    }

    fn peek(&self, key: &[u8]) -> Result<Option<Value>> {
        self.0.peek(key)
    }

    fn take_garbage(&self) -> Option<Box<dyn Send>> {
        self.0.take_garbage()
    }

    fn warm(&self, keys: &[&[u8]]) {
        self.0.warm(keys);
    }

    fn in_memory(&self) -> Option<&dyn InMemory> {
        self.0.in_memory()
    }

    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>> {
        self.0.walk(from, to, backward).map(YieldingWalk::around)
    }

    fn walk_once<'s>(&'s self, from: &[u8], to: &[u8], count: usize) -> Result<Box<dyn Walk + 's>> {
        self.0.walk_once(from, to, count).map(YieldingWalk::around)
    }

    fn horizon(&self, from: &[u8], to: &[u8], live_max: usize, dead_max: usize) -> Result<Option<Vec<u8>>> {
        self.0.horizon(from, to, live_max, dead_max)
    }

    fn write(&self, writes: &mut WriteBatch) -> Result<Position> {
        if writes.bytes() >= LARGE_WRITE_BYTES { run_blocking(|| self.0.write(writes)) } else { self.0.write(writes) }
    }

    fn write_in_order(&self, writes: &mut WriteBatch, ordered: &mut dyn FnMut()) -> Result<Position> {
        match writes.bytes() >= LARGE_WRITE_BYTES {
            true => run_blocking(|| self.0.write_in_order(writes, ordered)),
            false => self.0.write_in_order(writes, ordered),
        }
    }

    fn await_ordered(&self) {
        self.0.await_ordered();
    }

    fn yield_thread(&self) {
        Runtime::yield_thread();
    }

    fn can_await_replication(&self) -> bool {
        self.1.is_some()
    }

    fn await_replication(&self) -> Result<()> {
        self.1.as_ref().map_or(Ok(()), |wait| wait())
    }

    fn sync_to(&self, position: Position) -> Result<()> {
        self.0.sync_to(position)
    }

    fn sync(&self) -> Result<()> {
        self.0.sync()
    }

    fn freeze(&self) -> Result<Arc<dyn Store>> {
        self.0.freeze()
    }

    fn stale_keys(&self) -> Result<Vec<Vec<u8>>> {
        self.0.stale_keys()
    }

    fn readers(&self) -> Readers {
        self.0.readers()
    }

    fn require(&self, need: Need<'_>) -> Result<()> {
        // Only the first use of a release's features waits for the disk.
        let is_known = self.0.readers().needed.is_some_and(|needed| needed >= need.release);
        if is_known { self.0.require(need) } else { run_blocking(|| self.0.require(need)) }
    }

    fn memory_budget(&self) -> Option<u64> {
        self.0.memory_budget()
    }

    fn persistent(&self) -> bool {
        self.0.persistent()
    }
}
