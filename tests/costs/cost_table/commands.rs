//! Cost table rows for data commands: every line of a [`Workload`] at every size, on disk and in memory.
//!
//! Requests run in this process, one per batch, with a fixed time and seed. Read rows run first, on data that has been
//! flushed to a table. Each write row starts from a fresh copy of the key, so that rows are independent.

use super::sheet::Sheet;
use super::workloads::{self, Workload};
use super::{COLUMNS, Meter, figures_path, scattered};
use aidb_engine::{DB, Durability, Options};
use aidb_redis::command::registry::Registry;
use aidb_redis::command::{COMMANDS, Context, Databases, EngineStore, MemoryStore, Plan, Store, find_command};
use aidb_redis::resp::{Encoder, Protocol};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The number of measured steps per row.
const STEPS: usize = 4;
/// The record cache admits one in this many misses.
const READS_UNTIL_CACHED: usize = 4;
/// A collection counts as edited after this many steps of [`Workload::edit`].
const EDITS: usize = 30;
/// The number of steps in the repeated-edit row, enough for its mean to include several folds.
const LONG_STEPS: usize = 300;
/// The first value of the placeholder `<later>`.
const LATER: usize = 1_000_000;

type Request = Vec<Vec<u8>>;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Storage {
    Disk,
    Memory,
    /// A planted slowdown.
    DiskWithoutCache,
}

/// Executes the requests of a [`Bench`].
pub(super) trait Target {
    /// An offset for absolute expiry times that puts them in the future of the target's clock.
    const FUTURE_SECONDS: usize;

    /// Executes one request and returns its RESP2 reply.
    fn execute(&mut self, args: &[&[u8]]) -> &[u8];

    fn is_on_disk(&self) -> bool;

    /// Moves all data into tables, so that no compaction runs during a measurement.
    fn compact(&mut self);

    /// Restarts the random number sequence, if the target allows it.
    fn reset_seed(&mut self) {}
}

/// The command layer in this process, with a fixed time and seed.
pub(super) struct InProcess {
    databases: Databases,
    engine: Option<DB>,
    plan: Plan,
    out: Encoder,
    seed: u64,
}

impl Target for InProcess {
    const FUTURE_SECONDS: usize = 0;

    fn execute(&mut self, args: &[&[u8]]) -> &[u8] {
        let (run, spec) = find_command(args).unwrap_or_else(|| panic!("invalid {} request", args[0].escape_ascii()));
        self.seed += 1;
        self.plan.clear();
        self.plan.add(spec, args);
        self.out.clear(4 << 20);

        let mut batch = self.databases.begin(&mut self.plan, Context { now_ms: 1000, seed: self.seed });
        let _ = batch.execute(0, run, spec, args, &mut self.out);
        batch.commit().unwrap();
        self.out.bytes()
    }

    fn is_on_disk(&self) -> bool {
        self.engine.is_some()
    }

    fn compact(&mut self) {
        if let Some(engine) = &self.engine {
            engine.flush().unwrap();
            engine.force_compaction().unwrap();
        }
    }

    fn reset_seed(&mut self) {
        self.seed = 0;
    }
}

/// A target that holds the keys `key` and `twin` of one workload and size.
pub(super) struct Bench<T = InProcess> {
    pub(super) target: T,
    workload: &'static Workload,
    size: usize,
    /// The number of [`Workload::edit`] steps applied to each new copy of the key.
    edits: usize,
}

impl Bench {
    pub(super) fn new(storage: Storage, workload: &'static Workload, size: usize, edits: usize) -> Bench {
        // The server separates values of this size too.
        let separated_value_bytes_min = Some(16_448);
        let options =
            Options { durability: Durability::Os, separated_value_bytes_min, scrub_every: None, ..Options::default() };
        // A background thread switches the WAL to compact frames. The moment would decide at which offsets later steps
        // write, and so how many pages of the in-memory file they allocate.
        let options = Options { keeps_wal_layout: true, ..options };
        let engine = (storage != Storage::Memory).then(|| DB::open_in_memory(options).unwrap());
        let store: Arc<dyn Store> = match engine.clone() {
            Some(engine) if storage == Storage::Disk => Arc::new(EngineStore::with_cache(engine)),
            Some(engine) => Arc::new(EngineStore::new(engine)),
            None => Arc::new(MemoryStore::new().in_place()),
        };
        let databases = Databases::open(store, 2).unwrap();
        let out = Encoder::new(Protocol::Resp2);
        Bench::load(InProcess { databases, engine, plan: Plan::new(), out, seed: 0 }, workload, size, edits)
    }

    /// Measures `steps` steps of a line.
    fn measure(&mut self, line: &str, writes: bool, steps: usize) -> Vec<f64> {
        let steps: Vec<Vec<Request>> = (0..steps).map(|step| self.requests(line, step)).collect();
        self.prepare(line, writes);

        let mut meter = Meter::new(self.target.engine.clone());
        for requests in &steps {
            let requests = borrowed(requests);
            meter.step(|| self.run(&requests));
        }
        meter.figures()
    }
}

impl<T: Target> Bench<T> {
    /// Creates the workload's keys in an empty target.
    pub(super) fn load(target: T, workload: &'static Workload, size: usize, edits: usize) -> Bench<T> {
        let mut bench = Bench { target, workload, size, edits };
        bench.run_line(workload.create, 0);
        if !workload.grow.is_empty() {
            for step in 0..size {
                bench.run_line(workload.grow, step);
            }
        }

        for step in 0..edits {
            bench.run_line(workload.edit, LONG_STEPS + step);
        }
        bench.run_line("COPY key twin", 0);

        bench.target.compact();
        bench
    }

    /// Runs requests, none of which may fail.
    pub(super) fn run(&mut self, requests: &[Vec<&[u8]>]) {
        for args in requests {
            let reply = self.target.execute(args);
            assert!(!reply.starts_with(b"-"), "{}: {}", args[0].escape_ascii(), reply.escape_ascii());
        }
    }

    fn run_line(&mut self, line: &str, step: usize) {
        let requests = self.requests(line, step);
        self.run(&borrowed(&requests));
    }

    /// Returns the bytes of the bulk string at the end of the reply to `line`.
    fn last_bulk(&mut self, line: &str) -> Vec<u8> {
        let args: Vec<_> = line.split(' ').map(str::as_bytes).collect();
        let reply = self.target.execute(&args);
        let length_at = reply.iter().position(|&byte| byte == b'$').unwrap();
        let length_bytes = reply[length_at..].iter().position(|&byte| byte == b'\n').unwrap() + 1;
        reply[length_at + length_bytes..reply.len() - 2].to_vec()
    }

    /// Returns the requests of one step of `line`; [`workloads`] lists the placeholders.
    pub(super) fn requests(&mut self, line: &str, step: usize) -> Vec<Request> {
        let mut requests = Vec::new();
        for text in line.split("; ") {
            let mut request = Request::new();
            for word in text.split(' ') {
                match word {
                    "<all>" => request.extend((self.workload.all)(self.size).into_iter().map(String::into_bytes)),
                    "<dump>" => request.push(self.last_bulk("DUMP twin")),
                    "<chunk>" => request.push(self.last_bulk("BF.SCANDUMP twin 0")),
                    "<later>" if request[0].ends_with(b"EXPIREAT") => {
                        let unit = if request[0].ends_with(b"PEXPIREAT") { 1000 } else { 1 };
                        request.push((T::FUTURE_SECONDS * unit + LATER + step).to_string().into_bytes());
                    }
                    _ => request.push(self.filled_in(word, step, request.len()).into_bytes()),
                }
            }
            requests.push(request);
        }
        requests
    }

    fn filled_in(&self, word: &str, step: usize, position: usize) -> String {
        let Some((before, rest)) = word.split_once('<') else { return word.to_owned() };
        let (placeholder, after) = rest.split_once('>').expect("a placeholder ends");
        let text = match placeholder {
            "member" => (self.workload.member)(scattered(step * 16 + position) % self.size),
            "new" => (self.workload.member)(10_000 + step),
            "value" => format!("value:{:014}", scattered(step + 1_000_000)),
            "rank" => (scattered(step) % self.size).to_string(),
            "step" => (step + 1).to_string(),
            "later" => (LATER + step).to_string(),
            "size" => self.size.to_string(),
            _ => panic!("there is no placeholder <{placeholder}>"),
        };
        format!("{before}{text}{after}")
    }

    /// Resets the keys to the initial state for a row.
    pub(super) fn prepare(&mut self, line: &str, writes: bool) {
        if writes {
            // Copying writes the whole value, so the key no longer counts as edited.
            self.run_line("DEL other; COPY twin key REPLACE", 0);
            for step in 0..self.edits {
                self.run_line(self.workload.edit, LONG_STEPS + self.edits + step);
            }
        }

        if self.target.is_on_disk() {
            for key in ["key", "twin"] {
                self.run_line(&format!("EXISTS{}", format!(" {key}").repeat(READS_UNTIL_CACHED)), 0);
            }
        }

        if !writes {
            self.run_line(line, STEPS);
        }
        self.target.reset_seed();
    }
}

pub(super) fn borrowed(requests: &[Request]) -> Vec<Vec<&[u8]>> {
    requests.iter().map(|words| words.iter().map(Vec::as_slice).collect()).collect()
}

/// Measures every line of a workload at one size.
fn measure(storage: Storage, workload: &'static Workload, size: usize, edits: usize) -> Sheet {
    let mut bench = Bench::new(storage, workload, size, edits);
    let mut sheet = Sheet::new(COLUMNS);
    for (lines, writes) in [(workload.reads, false), (workload.writes, true)] {
        for line in lines {
            sheet.add(line.to_string(), &bench.measure(line, writes, STEPS));
        }
    }
    if edits > 0 {
        sheet.add(format!("{LONG_STEPS} times {}", workload.edit), &bench.measure(workload.edit, true, LONG_STEPS));
    }
    sheet
}

/// Defines a test and a file for each size of each workload, on each storage. Sizes after `edited` are also measured after edits.
macro_rules! sheets {
    ($($workload:ident: $($name:ident = $size:literal $($edited:ident)?),+;)+) => {
        pub(super) const WORKLOADS: &[&Workload] = &[$(&workloads::$workload),+];

        $($(mod $name {
            use super::*;

            #[test]
            fn disk() {
                hold(Storage::Disk, stringify!($name), &workloads::$workload, $size, 0);
            }

            #[test]
            fn memory() {
                hold(Storage::Memory, stringify!($name), &workloads::$workload, $size, 0);
            }

            $(#[test]
            fn $edited() {
                hold(Storage::Disk, stringify!($name), &workloads::$workload, $size, EDITS);
            })?
        })+)+
    };
}

fn hold(storage: Storage, name: &str, workload: &'static Workload, size: usize, edits: usize) {
    let folder = match storage {
        Storage::Memory => "memory",
        _ if edits > 0 => "edited",
        _ => "disk",
    };
    measure(storage, workload, size, edits).hold(&figures_path(&format!("{folder}/{name}")));
}

// The sizes straddle the encoding thresholds: 1 KiB, 64 items, 128 or 512 members and 16 KiB for collections, and 16
// KiB and 512 KiB for strings.
sheets! {
    HASH: hash_10 = 10, hash_60 = 60, hash_120 = 120 edited, hash_400 = 400 edited, hash_500 = 500, hash_600 = 600;
    SET: set_10 = 10, set_120 = 120 edited, set_200 = 200;
    INTEGERS: integers_10 = 10, integers_120 = 120, integers_500 = 500 edited, integers_600 = 600;
    SORTED_SET: zset_10 = 10, zset_60 = 60, zset_120 = 120 edited, zset_600 = 600;
    GEO: geo_10 = 10, geo_200 = 200;
    LIST: list_10 = 10, list_60 = 60 edited, list_120 = 120, list_1200 = 1200;
    LIST_WITH_HOLES: holes_4200 = 4200;
    LONG_MEMBERS: long_members_100 = 100;
    STREAM: stream_10 = 10, stream_300 = 300;
    STRING: string_16 = 16, string_1000 = 1000, string_10000 = 10_000 edited, string_20000 = 20_000, string_100000 = 100_000,
        string_600000 = 600_000;
    COUNTER: counter = 1;
    SKETCH: sketch_10 = 10, sketch_2000 = 2000 edited;
    JSON: json_10 = 10, json_100 = 100, json_400 = 400 edited, json_3000 = 3000;
    BLOOM: bloom_100 = 100, bloom_100000 = 100_000;
    KEYSPACE: keyspace_10 = 10, keyspace_300 = 300;
}

#[test]
fn every_data_command_has_a_row() {
    // The first two are accepted only from a master, and have no effect. The third is a test itself.
    let mut covered = BTreeSet::from(["xcfgset", "xidmprecord", "pfselftest"]);
    let registry = Registry::new(COMMANDS);
    for workload in WORKLOADS {
        for request in workload.reads.iter().chain(workload.writes).flat_map(|line| line.split("; ")) {
            let words: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
            let command = registry.get(words[0]).expect("a data command");
            let subcommand = words.get(1).and_then(|word| command.subcommand(word));
            covered.insert(subcommand.unwrap_or(command).name);
        }
    }

    let mut missing = Vec::new();
    for command in registry.all() {
        let callable =
            if command.subcommands.is_empty() { std::slice::from_ref(command) } else { &command.subcommands };
        let names = callable.iter().map(|command| command.name);
        missing.extend(names.filter(|name| !covered.contains(name) && !name.ends_with("|help")));
    }
    assert!(missing.is_empty(), "add lines for {missing:?} to tests/costs/cost_table/workloads.rs");
}

#[test]
fn a_planted_slowdown_names_its_row() {
    let sound = measure(Storage::Disk, &workloads::COUNTER, 1, 0).rewritten("");
    let differences = measure(Storage::DiskWithoutCache, &workloads::COUNTER, 1, 0).differences(&sound);

    assert!(differences.iter().any(|line| line == "HIGHER  GET key: gets 0 -> 1"), "{differences:#?}");
}
