//! Instruction counts of the release binary, for every data type on both engines.
//!
//! A debug build cannot show that a loop is no longer inlined or vectorized. These tests therefore run the `aikv` that
//! `RELEASE_AIKV` names under callgrind, and count the instructions of request execution: from command lookup to the
//! encoded reply, without socket I/O and background threads.
//!
//! The server runs with `frozen_clock.c` preloaded, which keeps its timed work out of the count.

use super::commands::{Bench, Target, borrowed};
use super::figures_path;
use super::instructions::{Dumps, callgrind};
use super::sheet::{Column, Sheet};
use super::workloads::{self, Workload};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The allowance stays below 5% of a `GET`, so that even the cheapest rows cannot grow by 10%.
const COLUMNS: &[Column] = &[Column { name: "instructions", factor: 1.05, allowance: 200.0 }];
/// `Executor::execute` as it appears in a mangled symbol, in whichever crate or module.
const COUNTED_FUNCTION: &str = "8Executor7execute";
/// The standard library's slow path for formatting floats, which `INFO` takes or not depending on the resident size.
const EXCLUDED_FROM_INFO: &str = "6dragon12format_exact";
/// Gives jemalloc large thread caches that are never trimmed, because the cost of flushing and refilling them depends
/// on what other threads have allocated. One arena keeps the cost independent of which thread runs the request.
const JEMALLOC_OPTIONS: &str = "tcache_ncached_max:1-4096:2048,\
    tcache_gc_incr_bytes:1000000000000,dirty_decay_ms:-1,narenas:1,abort_conf:true";
/// Makes `memcpy` and `memset` use vector loops. Callgrind counts `rep movsb` once per byte, so one extra copy, such as
/// a `realloc` that has to move, would outweigh the rest of the command.
const GLIBC_TUNABLES: &str =
    "glibc.cpu.x86_rep_movsb_threshold=0x7fffffffffff:glibc.cpu.x86_rep_stosb_threshold=0x7fffffffffff";
const STEPS: usize = 2;
/// Each row is the cheapest of this many rounds, because the allocator adds work to some requests.
const ROUNDS: usize = 3;
/// The engine's background threads can leave a memtable in a state that costs a few percent more. A workload with a
/// new or differing row is therefore measured on up to this many servers. A regression shows on all of them.
const SERVERS_MAX: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(300);
/// The cost of these commands depends on the server's random seed.
const RANDOMIZED: &[&str] = &["HRANDFIELD", "RANDOMKEY", "SPOP", "SRANDMEMBER", "ZRANDMEMBER"];

/// Commands that monitoring agents poll.
const SERVER_COMMANDS: &[&str] = &["INFO", "INFO memory", "INFO keyspace"];

/// Types with two encodings have a size for each.
const MEASURED: &[(&str, &Workload, &[usize])] = &[
    ("counter", &workloads::COUNTER, &[1]),
    ("string", &workloads::STRING, &[10_000, 1_000_000]),
    ("hash", &workloads::HASH, &[120, 600]),
    ("set", &workloads::SET, &[120, 200]),
    ("integers", &workloads::INTEGERS, &[500]),
    ("zset", &workloads::SORTED_SET, &[120, 300]),
    ("geo", &workloads::GEO, &[200]),
    ("list", &workloads::LIST, &[120, 1200]),
    ("holes", &workloads::LIST_WITH_HOLES, &[4200]),
    ("long_members", &workloads::LONG_MEMBERS, &[100]),
    ("stream", &workloads::STREAM, &[120]),
    ("hyperloglog", &workloads::SKETCH, &[10, 2000]),
    ("json", &workloads::JSON, &[100, 3000]),
    ("bloom", &workloads::BLOOM, &[100_000]),
    ("keyspace", &workloads::KEYSPACE, &[300]),
];

/// The binary to measure, and what callgrind needs to run it.
struct Binary {
    path: PathBuf,
    symbols: String,
    frozen_clock: PathBuf,
    _dir: TempDir,
}

impl Binary {
    fn prepare() -> Binary {
        let path = std::env::var_os("RELEASE_AIKV").expect("RELEASE_AIKV is not set: run `.ci/run release-costs`");
        let symbols = output_of(Command::new("nm").arg(&path));

        let dir = tempfile::tempdir().unwrap();
        let frozen_clock = dir.path().join("frozen_clock.so");
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join("tests/costs/cost_table/frozen_clock.c");
        output_of(Command::new("cc").args(["-O2", "-shared", "-fPIC", "-o"]).arg(&frozen_clock).arg(source));
        Binary { path: path.into(), symbols, frozen_clock, _dir: dir }
    }

    /// Returns the only symbol of `function`, whatever its hash or codegen unit suffix. Closures do not match.
    fn symbol(&self, function: &str) -> &str {
        let is_match = |symbol: &&str| {
            let Some((_, suffix)) = symbol.split_once(function) else { return false };
            suffix.is_empty() || suffix.starts_with("17h") || suffix.starts_with(".llvm.")
        };
        let matches: Vec<_> = self.symbols.split_whitespace().filter(is_match).collect();
        assert_eq!(matches.len(), 1, "was {function} renamed, inlined or stripped? It matches {matches:?}");
        matches[0]
    }
}

pub(super) fn output_of(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A server under callgrind, and a connection to it.
struct Profiled {
    on_disk: bool,
    connection: BufReader<UnixStream>,
    /// Polling uses its own connection, because the number of polls varies and would shift the session's random seed.
    polling: BufReader<UnixStream>,
    reply: Vec<u8>,
    dumps: Dumps,
    _process: KillOnDrop,
    _dir: TempDir,
}

impl Profiled {
    fn start(binary: &Binary, on_disk: bool, excluded: Option<&str>) -> Profiled {
        let dir = tempfile::tempdir().unwrap();
        let stem = dir.path().join("count");
        let socket = dir.path().join("socket");

        let mut command = callgrind(binary.symbol(COUNTED_FUNCTION), &stem);
        command.args(excluded.map(|function| format!("--toggle-collect={}", binary.symbol(function))));
        command.env("_RJEM_MALLOC_CONF", JEMALLOC_OPTIONS).env("GLIBC_TUNABLES", GLIBC_TUNABLES);
        command.env("LD_PRELOAD", &binary.frozen_clock).arg("--demangle=no");
        command.arg(&binary.path).args(["--engine", if on_disk { "aidb" } else { "memory" }]);
        command.args(["--port", "0", "--threads", "1", "--appendfsync", "no", "--scrub-every", "0"]);
        command.args(["--slowlog-log-slower-than", "-1", "--loglevel", "warning"]);
        command.arg("--unixsocket").arg(&socket).arg("--dir").arg(dir.path().join("data"));
        let mut process = KillOnDrop(command.stdout(Stdio::null()).spawn().expect("valgrind is installed"));

        let [connection, polling] = [(); 2].map(|()| {
            let stream = poll("the server's socket", || {
                assert_eq!(process.0.try_wait().unwrap(), None, "the server exited");
                UnixStream::connect(&socket).ok()
            });
            stream.set_read_timeout(Some(TIMEOUT)).unwrap();
            BufReader::new(stream)
        });
        let dumps = Dumps::new(stem);
        let mut server =
            Profiled { on_disk, connection, polling, reply: Vec::new(), dumps, _process: process, _dir: dir };
        server.wait_for_info("loading:0");

        let stats = String::from_utf8_lossy(server.execute(&[b"INFO", b"commandstats"]));
        assert!(stats.contains(",usec=0,"), "the server reads a clock that frozen_clock.c does not replace: {stats}");
        server
    }

    fn wait_for_info(&mut self, wanted: &str) {
        std::mem::swap(&mut self.connection, &mut self.polling);
        poll(wanted, || {
            let info = String::from_utf8_lossy(self.execute(&[b"INFO", b"everything"]));
            info.lines().any(|line| line == wanted).then_some(())
        });
        std::mem::swap(&mut self.connection, &mut self.polling);
    }

    /// Appends one RESP2 value to `self.reply`.
    fn read_value(&mut self) {
        let mut line = String::new();
        assert!(self.connection.read_line(&mut line).unwrap() > 0, "the server closed the connection");
        self.reply.extend(line.bytes());

        let Ok(length) = line[1..].trim_end().parse::<u64>() else { return };
        if line.starts_with('$') {
            (&mut self.connection).take(length + 2).read_to_end(&mut self.reply).unwrap();
        } else if line.starts_with('*') {
            for _ in 0..length {
                self.read_value();
            }
        }
    }
}

impl Target for Profiled {
    /// A time in 2096.
    const FUTURE_SECONDS: usize = 4_000_000_000;

    fn execute(&mut self, args: &[&[u8]]) -> &[u8] {
        let mut request = format!("*{}\r\n", args.len()).into_bytes();
        for arg in args {
            request.extend([format!("${}\r\n", arg.len()).as_bytes(), arg, b"\r\n"].concat());
        }
        self.connection.get_mut().write_all(&request).unwrap();

        self.reply.clear();
        self.read_value();
        &self.reply
    }

    fn is_on_disk(&self) -> bool {
        self.on_disk
    }

    fn compact(&mut self) {
        if self.on_disk {
            self.execute(&[b"COMPACT"]);
            self.wait_for_info("aidb_compact_completed:1");
        }
    }
}

fn poll<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        assert!(start.elapsed() < TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Returns the instructions of the cheapest step of a line.
fn count(bench: &mut Bench<Profiled>, line: &str, writes: bool) -> u64 {
    let mut least = u64::MAX;
    for _ in 0..ROUNDS {
        let steps: Vec<_> = (0..STEPS).map(|step| bench.requests(line, step)).collect();
        bench.prepare(line, writes);
        bench.target.dumps.take();

        for requests in &steps {
            bench.run(&borrowed(requests));
            least = least.min(bench.target.dumps.take());
        }
    }
    least
}

/// Measures every line of a workload on a new server.
fn measure(server: Profiled, name: &str, workload: &'static Workload, size: usize) -> Vec<(String, u64)> {
    let mut bench = Bench::load(server, workload, size, 0);
    let mut rows = Vec::new();
    for (lines, writes) in [(workload.reads, false), (workload.writes, true)] {
        for line in lines.iter().filter(|line| !RANDOMIZED.iter().any(|command| line.starts_with(command))) {
            rows.push((format!("{name} {size}: {line}"), count(&mut bench, line, writes)));
        }
    }
    rows
}

fn sheet_of(rows: &[(String, u64)]) -> Sheet {
    let mut sheet = Sheet::new(COLUMNS);
    for (name, instructions) in rows {
        sheet.add(name.clone(), &[*instructions as f64]);
    }
    sheet
}

/// Returns the lowest count of each row, calling `measure` again only while one is new or out of tolerance.
fn cheapest(committed: &str, measure: impl Fn() -> Vec<(String, u64)>) -> Vec<(String, u64)> {
    let mut rows = measure();
    for _ in 1..SERVERS_MAX {
        // The rows of other workloads count as gone.
        if sheet_of(&rows).differences(committed).iter().all(|difference| difference.starts_with("gone")) {
            break;
        }
        for ((_, least), (_, instructions)) in rows.iter_mut().zip(measure()) {
            *least = instructions.min(*least);
        }
    }
    rows
}

fn check(on_disk: bool, figures: &Path) {
    let binary = Binary::prepare();
    let committed = std::fs::read_to_string(figures).unwrap_or_default();
    let mut rows = Vec::new();
    for &(name, workload, sizes) in MEASURED {
        for &size in sizes {
            rows.extend(cheapest(&committed, || {
                measure(Profiled::start(&binary, on_disk, None), name, workload, size)
            }));
        }
    }

    let server = Profiled::start(&binary, on_disk, Some(EXCLUDED_FROM_INFO));
    let mut bench = Bench::load(server, &workloads::KEYSPACE, 300, 0);
    for line in SERVER_COMMANDS {
        rows.push((format!("server: {line}"), count(&mut bench, line, false)));
    }
    sheet_of(&rows).hold(figures);
}

#[test]
#[ignore = "needs valgrind and a release build: run `.ci/run release-costs`"]
fn memory() {
    check(false, &figures_path("release/memory"));
}

#[test]
#[ignore = "needs valgrind and a release build: run `.ci/run release-costs`"]
fn disk() {
    check(true, &figures_path("release/disk"));
}

#[test]
fn a_get_that_costs_a_tenth_more_fails() {
    for file in ["release/memory", "release/disk"] {
        let committed = std::fs::read_to_string(figures_path(file)).unwrap();
        let mut sheet = Sheet::new(COLUMNS);
        let mut gets = 0;
        for (figure, name) in committed.lines().filter_map(|line| line.split_once(" | ")) {
            let is_get = name.contains(": GET ");
            gets += usize::from(is_get);
            let figure: f64 = figure.trim().parse().unwrap();
            sheet.add(name.to_owned(), &[if is_get { figure * 1.1 } else { figure }]);
        }

        assert!(gets > 0, "{file} has no GET");
        assert_eq!(sheet.differences(&committed).len(), gets, "the tolerance hides a slower GET in {file}");
    }
}

#[test]
fn every_workload_is_measured() {
    for workload in super::commands::WORKLOADS {
        let is_measured = MEASURED.iter().any(|(_, measured, _)| measured.reads == workload.reads);
        assert!(is_measured, "add the workload of `{}` to MEASURED", workload.create);
    }
}
