//! A test client that counts store accesses, over databases in memory.

use crate::base::Result;
use crate::command::db::{Context, Databases, Plan};
use crate::command::registry::Registry;
use crate::command::store::{MemoryStore, Position, Store, Walk};
use crate::command::{COMMANDS, CommandFn};
use crate::env::StdEnv;
use crate::lsm::{Value, WriteBatch};
use crate::resp::{Encoder, Protocol};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

static REGISTRY: LazyLock<Registry<CommandFn>> = LazyLock::new(|| Registry::new(COMMANDS));

/// The cost of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cost {
    pub(super) gets: u64,
    pub(super) walks: u64,
    /// The steps of all scans.
    pub(super) steps: u64,
    pub(super) writes: u64,
    /// Bytes of keys and values written.
    pub(super) bytes: u64,
}

/// A store in memory that counts its calls.
#[derive(Default)]
pub(super) struct Counting {
    memory: MemoryStore,
    counters: [AtomicU64; 5],
}

impl Counting {
    fn count(&self, counter: usize, by: usize) {
        self.counters[counter].fetch_add(by as u64, Ordering::Relaxed);
    }
}

struct CountingWalk<'s>(Box<dyn Walk + 's>, &'s Counting);

impl Walk for CountingWalk<'_> {
    fn key(&self) -> Option<&[u8]> {
        self.0.key()
    }

    fn value(&self) -> Result<&[u8]> {
        self.0.value()
    }

    fn next(&mut self) -> Result<()> {
        self.1.count(2, 1);
        self.0.next()
    }

    fn seek(&mut self, key: &[u8]) -> Result<()> {
        self.0.seek(key)
    }
}

impl Store for Counting {
    fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        self.count(0, 1);
        self.memory.get(key)
    }

    fn walk<'s>(&'s self, from: &[u8], to: &[u8], backward: bool) -> Result<Box<dyn Walk + 's>> {
        self.count(1, 1);
        Ok(Box::new(CountingWalk(self.memory.walk(from, to, backward)?, self)))
    }

    fn write(&self, writes: &mut WriteBatch) -> Result<Position> {
        self.count(3, writes.len());
        self.count(4, writes.bytes());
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
        false
    }
}

/// A client whose requests are counted.
pub(super) struct Counted {
    pub(super) store: Arc<Counting>,
    pub(super) databases: Databases<StdEnv>,
    pub(super) context: Context,
}

impl Counted {
    pub(super) fn new() -> Counted {
        let store = Arc::new(Counting::default());
        let databases = Databases::open(store.clone(), 2).expect("memory works");
        Counted { store, databases, context: Context { now_ms: 1, seed: 1 } }
    }

    /// Runs a request in its own batch. Returns the reply and the cost.
    pub(super) fn run(&mut self, args: &[&[u8]]) -> (Vec<u8>, Cost) {
        let command = REGISTRY.get(args[0]).expect("known").called(args).expect("valid");
        self.run_as(command.run, args)
    }

    /// As [`run`](Self::run), with another function instead of the command's own.
    pub(super) fn run_as(&mut self, run: CommandFn, args: &[&[u8]]) -> (Vec<u8>, Cost) {
        self.batch(&[(run, args.to_vec())])
    }

    /// Runs requests in one batch, each with a function instead of the command's own.
    pub(super) fn batch(&mut self, requests: &[(CommandFn, Vec<&[u8]>)]) -> (Vec<u8>, Cost) {
        let command = |args: &[&[u8]]| REGISTRY.get(args[0]).expect("known").called(args).expect("valid");
        let read = || self.store.counters.each_ref().map(|counter| counter.load(Ordering::Relaxed));
        let before = read();
        let mut plan = Plan::new();
        requests.iter().for_each(|(_, args)| plan.add(command(args), args));
        let mut batch = self.databases.begin(&mut plan, self.context);
        let mut out = Encoder::new(Protocol::Resp2);
        for (run, args) in requests {
            let _ = batch.execute(0, *run, command(args), args, &mut out);
        }
        batch.commit().expect("memory works");
        self.context = self.context.next();
        let after = read();
        let [gets, walks, steps, writes, bytes] = std::array::from_fn(|at| after[at] - before[at]);
        (out.bytes().to_vec(), Cost { gets, walks, steps, writes, bytes })
    }

    /// Runs a request of words without spaces, which must succeed.
    pub(super) fn words(&mut self, request: &str) -> (String, Cost) {
        let args: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
        let (reply, cost) = self.run(&args);
        assert!(!reply.starts_with(b"-"), "{request}: {}", String::from_utf8_lossy(&reply));
        (String::from_utf8_lossy(&reply).into_owned(), cost)
    }

    /// Panics if the databases are inconsistent.
    pub(super) fn check(&self) {
        assert_eq!(self.databases.check().expect("memory works"), Vec::<String>::new());
    }
}
