//! Instruction counts of the release binary, for every data type on both engines.
//!
//! A debug build cannot show that a loop is no longer inlined or vectorized. These tests therefore run the `aikv` that
//! `RELEASE_AIKV` names under callgrind, and count the instructions of request execution: from command lookup to the
//! encoded reply, without socket I/O and background threads.

use super::commands::{Bench, Target, borrowed};
use super::figures_path;
use super::instructions::{Dumps, callgrind};
use super::sheet::{Column, Sheet};
use super::workloads::{self, Workload};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The allowance covers the thread hand-off after a command that took over a millisecond, which depends on the machine.
const COLUMNS: &[Column] = &[Column { name: "instructions", factor: 1.4, allowance: 16_000.0 }];
const COUNTED_FUNCTION: &str = "aidb::server::session::execute::Executor::execute";
/// Whether this function runs depends on the time since the previous request.
const EXCLUDED_FUNCTION: &str = "aidb::server::commands::info::sources::Sampled*resample";
/// Turns off jemalloc's timed work. It trims a thread's cache at most every 10 ms, which is rare in production but
/// affects most requests under callgrind. One arena keeps the cost independent of which thread runs the request.
const JEMALLOC_OPTIONS: &str = "tcache_gc_incr_bytes:1000000000000,dirty_decay_ms:-1,narenas:1,abort_conf:true";
/// Makes `memcpy` and `memset` use vector loops. Callgrind counts `rep movsb` once per byte, so one extra copy, such as
/// a `realloc` that has to move, would outweigh the rest of the command.
const GLIBC_TUNABLES: &str =
    "glibc.cpu.x86_rep_movsb_threshold=0x7fffffffffff:glibc.cpu.x86_rep_stosb_threshold=0x7fffffffffff";
const STEPS: usize = 2;
/// Each row is the cheapest of this many rounds, because timers and the allocator add work to some requests.
const ROUNDS: usize = 3;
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
    reply: Vec<u8>,
    dumps: Dumps,
    _process: KillOnDrop,
    _dir: TempDir,
}

impl Profiled {
    fn start(on_disk: bool) -> Profiled {
        let binary = std::env::var_os("RELEASE_AIKV").expect("RELEASE_AIKV is not set: run `.ci/run release-costs`");
        let dir = tempfile::tempdir().unwrap();
        let stem = dir.path().join("count");
        let socket = dir.path().join("socket");

        let mut command = callgrind(COUNTED_FUNCTION, &stem);
        command.env("_RJEM_MALLOC_CONF", JEMALLOC_OPTIONS).env("GLIBC_TUNABLES", GLIBC_TUNABLES);
        command.arg(format!("--toggle-collect={EXCLUDED_FUNCTION}"));
        command.arg(binary).args(["--engine", if on_disk { "aidb" } else { "memory" }]);
        command.args(["--port", "0", "--threads", "1", "--appendfsync", "no", "--scrub-every", "0"]);
        command.args(["--slowlog-log-slower-than", "-1", "--loglevel", "warning"]);
        command.arg("--unixsocket").arg(&socket).arg("--dir").arg(dir.path().join("data"));
        let mut process = KillOnDrop(command.stdout(Stdio::null()).spawn().expect("valgrind is installed"));

        let stream = poll("the server's socket", || {
            assert_eq!(process.0.try_wait().unwrap(), None, "the server exited");
            UnixStream::connect(&socket).ok()
        });
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let connection = BufReader::new(stream);
        let dumps = Dumps::new(stem);
        let mut server = Profiled { on_disk, connection, reply: Vec::new(), dumps, _process: process, _dir: dir };
        server.wait_for_info("loading:0");
        server
    }

    fn wait_for_info(&mut self, wanted: &str) {
        poll(wanted, || {
            let info = String::from_utf8_lossy(self.execute(&[b"INFO", b"everything"]));
            info.lines().any(|line| line == wanted).then_some(())
        });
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

fn measure(on_disk: bool) -> Sheet {
    let mut sheet = Sheet::new(COLUMNS);
    for &(name, workload, sizes) in MEASURED {
        for &size in sizes {
            let mut bench = Bench::load(Profiled::start(on_disk), workload, size, 0);
            for (lines, writes) in [(workload.reads, false), (workload.writes, true)] {
                for line in lines.iter().filter(|line| !RANDOMIZED.iter().any(|command| line.starts_with(command))) {
                    sheet.add(format!("{name} {size}: {line}"), &[count(&mut bench, line, writes) as f64]);
                }
            }
        }
    }

    let mut bench = Bench::load(Profiled::start(on_disk), &workloads::KEYSPACE, 300, 0);
    for line in SERVER_COMMANDS {
        sheet.add(format!("server: {line}"), &[count(&mut bench, line, false) as f64]);
    }
    sheet
}

#[test]
#[ignore = "needs valgrind and a release build: run `.ci/run release-costs`"]
fn memory() {
    measure(false).hold(&figures_path("release/memory"));
}

#[test]
#[ignore = "needs valgrind and a release build: run `.ci/run release-costs`"]
fn disk() {
    measure(true).hold(&figures_path("release/disk"));
}

#[test]
fn every_workload_is_measured() {
    for workload in super::commands::WORKLOADS {
        let is_measured = MEASURED.iter().any(|(_, measured, _)| measured.reads == workload.reads);
        assert!(is_measured, "add the workload of `{}` to MEASURED", workload.create);
    }
}
