//! Test helpers: a store that counts accesses and injects faults, and functions that run requests.

use crate::command::db::{Batch, Context, Databases, Executed, Plan};
use crate::command::registry::{Registered, Registry};
use crate::command::store::{MemoryStore, Position, Store, Walk};
use crate::command::{COMMANDS, CommandFn};
use crate::resp::{Encoder, Protocol};
use aidb_engine::base::key::ValueKind;
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::{Value, WriteBatch};
use aidb_env::Mutex;
use aidb_env::testing::plant;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

static REGISTRY: LazyLock<Registry<CommandFn>> = LazyLock::new(|| Registry::new(COMMANDS));

/// Splits a request into arguments at each space.
pub(super) fn split(request: &str) -> Vec<&[u8]> {
    request.split(' ').map(str::as_bytes).collect()
}

/// Looks up a request's command, or returns its error reply.
pub(super) fn called(args: &[&[u8]]) -> Result<&'static Registered<CommandFn>, Vec<u8>> {
    REGISTRY.get(args[0]).expect("a data command").called(args)
}

/// Executes a valid request that the batch has planned.
pub(super) fn execute(batch: &mut Batch<'_>, db: usize, args: &[&[u8]], out: &mut Encoder) -> Executed {
    let command = called(args).expect("valid");
    batch.execute(db, command.run, command, args, out)
}

impl Plan {
    /// Resets the plan to cover only `requests`, which must be valid.
    pub(super) fn only<'a>(&mut self, requests: &[impl AsRef<[&'a [u8]]>]) -> &mut Plan {
        self.clear();
        for args in requests.iter().map(AsRef::as_ref) {
            self.add(called(args).expect("valid"), args);
        }
        self
    }
}

impl Databases {
    /// Runs a valid request in its own batch. Returns the reply.
    pub(super) fn reply_to(&self, context: Context, db: usize, protocol: Protocol, args: &[&[u8]]) -> Vec<u8> {
        let mut plan = Plan::new();
        let mut out = Encoder::new(protocol);
        let mut batch = self.begin(plan.only(&[args]), context);
        let _ = execute(&mut batch, db, args, &mut out);
        batch.commit().expect("the test store does not fail");
        out.bytes().to_vec()
    }
}

/// The cost of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Cost {
    pub(super) gets: u64,
    pub(super) walks: u64,
    /// The number of times any iterator was advanced.
    pub(super) steps: u64,
    /// The total number of write operations, including `puts` and range deletes (`ranges`).
    pub(super) writes: u64,
    pub(super) puts: u64,
    pub(super) ranges: u64,
    /// Bytes of keys and values written.
    pub(super) bytes: u64,
}

/// An in-memory store that counts accesses, and can inject read and write errors.
#[derive(Default)]
pub(super) struct TestStore {
    memory: MemoryStore,
    cost: Mutex<Cost>,
    is_persistent: bool,
    /// The most operations in one write, not counting point deletes, which the engine can attach in bulk.
    pub(super) inserts_max: AtomicU64,
    pub(super) refuses: AtomicBool,
    /// Makes the nth read from now fail, counting from 1; 0 disables this.
    pub(super) fails: AtomicU64,
}

impl TestStore {
    /// Creates a store that claims to be persistent. It also plants `bug`, or none if that is empty.
    pub(super) fn as_on_disk(bug: &'static str) -> Arc<TestStore> {
        plant(bug);
        Arc::new(TestStore { is_persistent: true, ..TestStore::default() })
    }

    /// Returns the cost since the last call.
    pub(super) fn take_cost(&self) -> Cost {
        std::mem::take(&mut self.cost.lock())
    }
}

struct CountingWalk<'s>(Box<dyn Walk + 's>, &'s TestStore);

impl Walk for CountingWalk<'_> {
    fn key(&self) -> Option<&[u8]> {
        self.0.key()
    }

    fn value(&self) -> Result<&[u8]> {
        self.0.value()
    }

    fn next(&mut self) -> Result<()> {
        self.1.cost.lock().steps += 1;
        self.0.next()
    }

    fn seek(&mut self, key: &[u8]) -> Result<()> {
        self.0.seek(key)
    }
}

impl Store for TestStore {
    fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        if self.fails.fetch_sub(1, Ordering::Relaxed) == 1 {
            return Err(Error::read("table".as_ref(), std::io::ErrorKind::Other.into()));
        }
        self.cost.lock().gets += 1;
        self.memory.get(key)
    }

    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>> {
        self.cost.lock().walks += 1;
        Ok(Box::new(CountingWalk(self.memory.walk(from, to, backward)?, self)))
    }

    fn write(&self, writes: &mut WriteBatch) -> Result<Position> {
        if self.refuses.load(Ordering::Relaxed) {
            return Err(Error::io("write", "wal".as_ref(), std::io::ErrorKind::StorageFull.into()));
        }
        let count = |kind| writes.iter().filter(|operation| operation.kind == kind).count() as u64;
        self.inserts_max.fetch_max(writes.len() as u64 - count(ValueKind::Delete), Ordering::Relaxed);
        self.cost.lock().writes += writes.len() as u64;
        self.cost.lock().puts += count(ValueKind::Put);
        self.cost.lock().ranges += count(ValueKind::RangeDelete);
        self.cost.lock().bytes += writes.bytes() as u64;
        self.memory.write(writes)
    }

    fn sync_to(&self, position: Position) -> Result<()> {
        self.memory.sync_to(position)
    }

    fn sync(&self) -> Result<()> {
        self.memory.sync()
    }

    fn freeze(&self) -> Result<Arc<dyn Store>> {
        self.memory.freeze()
    }

    fn persistent(&self) -> bool {
        self.is_persistent
    }
}

/// A client that measures the cost of each request.
pub(super) struct Counted {
    pub(super) store: Arc<TestStore>,
    pub(super) databases: Databases,
    pub(super) context: Context,
}

impl Counted {
    pub(super) fn new() -> Counted {
        let store = Arc::new(TestStore::default());
        let databases = Databases::open(store.clone(), 2).expect("the in-memory store does not fail");
        Counted { store, databases, context: Context { now_ms: 1, seed: 1 } }
    }

    /// Runs a request in its own batch. Returns the reply and the cost.
    pub(super) fn run(&mut self, args: &[&[u8]]) -> (Vec<u8>, Cost) {
        self.run_as(called(args).expect("valid").run, args)
    }

    /// Like [`run`](Self::run), but with a custom handler.
    pub(super) fn run_as(&mut self, run: CommandFn, args: &[&[u8]]) -> (Vec<u8>, Cost) {
        self.batch(&[(run, args.to_vec())])
    }

    /// Runs requests in one batch, each with a custom handler.
    pub(super) fn batch(&mut self, requests: &[(CommandFn, Vec<&[u8]>)]) -> (Vec<u8>, Cost) {
        let command = |args: &[&[u8]]| called(args).expect("valid");
        self.store.take_cost();
        let mut plan = Plan::new();
        for (_, args) in requests {
            plan.add(command(args), args);
        }

        let mut batch = self.databases.begin(&mut plan, self.context);
        let mut out = Encoder::new(Protocol::Resp2);
        for (run, args) in requests {
            let _ = batch.execute(0, *run, command(args), args, &mut out);
        }

        batch.commit().expect("the in-memory store does not fail");
        self.context = self.context.next();
        (out.bytes().to_vec(), self.store.take_cost())
    }

    /// Runs a space-separated request and asserts that it succeeds.
    pub(super) fn words(&mut self, request: &str) -> (String, Cost) {
        let (reply, cost) = self.run(&split(request));
        assert!(!reply.starts_with(b"-"), "{request}: {}", String::from_utf8_lossy(&reply));
        (String::from_utf8_lossy(&reply).into_owned(), cost)
    }

    /// Like [`words`](Self::words), but returns `[gets, walks, steps, writes]`.
    pub(super) fn cost(&mut self, request: &str) -> [u64; 4] {
        let Cost { gets, walks, steps, writes, .. } = self.words(request).1;
        [gets, walks, steps, writes]
    }

    /// Panics if the databases are inconsistent.
    pub(super) fn check(&self) {
        assert_eq!(self.databases.check().expect("the in-memory store does not fail"), Vec::<String>::new());
    }
}
