//! Compares three local `Replicated` nodes with three etcd nodes: throughput, CPU time per call, watch latency across
//! nodes, and the cost of leases, idle watches and locks.
//!
//! ```sh
//! ETCD=/path/to/etcd cargo bench --bench replicated
//! ETCD=/path/to/etcd ONLY=leases PORT=5300 cargo bench --bench replicated    # the last table, on 23 ports from 5300 on
//! ```
//!
//! Both systems sync each write on a quorum and confirm each read with one. Callers are spread over the three nodes,
//! and each has one call in flight. CPU time is summed over the three processes, so it includes the callers for
//! `Replicated` but not for etcd.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "starts processes, and measures real time")]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

use aidb::Options;
use aidb::replicated::{Cluster, Replicated};

const TIME: Duration = Duration::from_secs(4);
const KEYS: u64 = 1000;
const VALUE: [u8; 100] = [b'v'; 100];
/// The number of callers per node.
const CALLERS: [usize; 2] = [1, 32];
/// The number of puts for each pair of writing and watching nodes, and the pause before each put.
const WATCHED_PUTS: usize = 200;
const WATCH_PAUSE: Duration = Duration::from_millis(10);
/// The number of leases, idle watches and lock contenders per node.
const LEASES: u64 = 3334;
const IDLE_WATCHES: u64 = 3334;
const WAITERS: usize = 17;
/// `Replicated` renews a lease with this TTL once a second.
const TTL: Duration = Duration::from_secs(3);
/// The number of requests sent to an etcd stream at once.
const BURST: usize = 100;
const HOST: &str = "127.0.0.1";

/// Returns a port: 0 to 2 are those of `Replicated`, 10 to 12 those for etcd's clients, and 20 to 22 those of its
/// peers.
fn port(number: usize) -> u16 {
    std::env::var("PORT").map_or(23_790, |first| first.parse().unwrap()) + number as u16
}

/// Runs `callers` threads for [`TIME`], each repeatedly calling the function that `connect` returns. Returns the total
/// number of calls.
fn load<F: FnMut(&[u8])>(callers: usize, connect: impl Fn() -> F + Sync) -> u64 {
    let until = Instant::now() + TIME;
    let caller = |first: u64| {
        let mut call = connect();
        let numbers = (first..).take_while(|_| Instant::now() < until);
        numbers.map(|number| call(format!("key:{:012}", number % KEYS).as_bytes())).count() as u64
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..callers as u64).map(|index| scope.spawn(move || caller(index * 31))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    })
}

fn now_us() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_micros() as u64
}

/// Pauses, and returns the time at which `put` begins.
fn timed_put(put: impl FnOnce()) -> u64 {
    std::thread::sleep(WATCH_PAUSE);
    let began = now_us();
    put();
    began
}

/// Returns [`WATCHED_PUTS`] times as one line.
fn times(next: impl FnMut() -> u64) -> String {
    std::iter::repeat_with(next).take(WATCHED_PUTS).map(|time| time.to_string()).collect::<Vec<_>>().join(" ")
}

fn address(node: usize) -> String {
    format!("{HOST}:{}", port(node))
}

/// Runs one node. Each line of its input starts a load, and each line of its output has the number of calls, or their
/// times.
fn node(dir: &str, number: usize) {
    let db = Replicated::open(dir, Cluster::new(address(number), (0..3).map(address)), Options::default()).unwrap();
    db.put("ready", "").unwrap();
    println!("0");
    let mut leases = Vec::new();
    let mut watches = Vec::new();
    for line in std::io::stdin().lines().map(Result::unwrap) {
        if line == "grant" {
            let granting: Vec<_> = (0..LEASES).map(|_| db.to_async().grant(TTL)).collect();
            leases.extend(granting.into_iter().map(|lease| lease.wait().unwrap()));
            println!("0");
            continue;
        } else if line == "revoke" {
            assert!(leases.iter().all(|lease| !lease.has_ended()), "a lease has expired");
            let closing: Vec<_> = leases.drain(..).map(|lease| lease.close_async()).collect();
            println!("{}", closing.into_iter().map(|closed| closed.wait().unwrap()).count());
            continue;
        } else if line == "idle" {
            let revision = db.snapshot().unwrap().revision();
            watches.extend((0..IDLE_WATCHES).map(|tenant| db.watch(format!("tenant/{tenant}/"), revision)));
            assert!(watches.iter_mut().all(|watch| watch.next_timeout(Duration::ZERO).unwrap().is_none()));
            println!("0");
            continue;
        } else if line == "watch" {
            let mut watch = db.watch("watched", db.snapshot().unwrap().revision());
            println!("0");
            println!("{}", times(|| watch.next().unwrap().map(|_| now_us()).unwrap()));
            continue;
        } else if line == "announce" {
            println!("{}", times(|| timed_put(|| db.put("watched", VALUE).unwrap())));
            continue;
        }

        let (what, callers) = line.split_once(' ').unwrap();
        let call = |key: &[u8]| match what {
            "put" => db.put(key, VALUE).unwrap(),
            "get" => drop(db.get(key).unwrap()),
            _ => db.lock("lock", 20 * TTL).unwrap().unlock().unwrap(),
        };
        println!("{}", load(callers.parse().unwrap(), || call));
    }
}

/// A gRPC connection to etcd, with one call at a time.
struct Etcd {
    socket: BufReader<TcpStream>,
    stream: u32,
    /// Received message bytes that have not been consumed yet.
    unread: Vec<u8>,
}

/// Returns a numeric field of a message.
fn number_field(field: u8, mut number: u64) -> Vec<u8> {
    let mut bytes = vec![field << 3];
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}

/// Returns a field with fewer than 128 bytes.
fn bytes_field(field: u8, bytes: &[u8]) -> Vec<u8> {
    [&[field << 3 | 2, bytes.len() as u8], bytes].concat()
}

fn with_length(message: &[u8]) -> Vec<u8> {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

fn frame(kind: u8, flags: u8, stream: u32, body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), body].concat()
}

impl Etcd {
    fn connect(node: usize) -> std::io::Result<Etcd> {
        let mut socket = TcpStream::connect((HOST, port(10 + node)))?;
        socket.set_nodelay(true)?;
        let window = frame(8, 0, 0, &(1u32 << 30).to_be_bytes());
        let settings = frame(4, 0, 0, &[0, 4, 0x40, 0, 0, 0]);
        socket.write_all(&[&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &settings, &window].concat())?;
        Ok(Etcd { socket: BufReader::new(socket), stream: 1, unread: Vec::new() })
    }

    /// Makes a call that must succeed. Returns its reply.
    fn ask(&mut self, path: &str, message: &[u8]) -> Vec<u8> {
        self.send(path, message, true).unwrap();
        let reply = self.message();
        assert!(self.receive().unwrap().is_none());
        reply
    }

    /// Returns the next message of the stream.
    fn message(&mut self) -> Vec<u8> {
        loop {
            if let Some([_, length @ ..]) = self.unread.first_chunk::<5>() {
                let end = 5 + u32::from_be_bytes(*length) as usize;
                if self.unread.len() >= end {
                    return self.unread.drain(..end).skip(5).collect();
                }
            }
            let data = self.receive().unwrap().expect("etcd rejected a call");
            self.unread.extend(data);
        }
    }

    /// Sends further messages to the last stream, and waits for a reply to each.
    fn exchange(&mut self, messages: &[Vec<u8>]) {
        for burst in messages.chunks(BURST) {
            let data: Vec<u8> = burst.iter().flat_map(|message| with_length(message)).collect();
            self.socket.get_mut().write_all(&frame(0, 0, self.stream - 2, &data)).unwrap();
            for _ in burst {
                self.message();
            }
        }
    }

    /// Begins a stream with `messages`, and waits for a reply to each.
    fn open_stream(node: usize, path: &str, messages: &[Vec<u8>]) -> Etcd {
        let mut etcd = Etcd::connect(node).unwrap();
        etcd.send(path, &messages[0], false).unwrap();
        etcd.message();
        etcd.exchange(&messages[1..]);
        etcd
    }

    /// Grants a lease that outlasts the run. Returns its number.
    fn grant(&mut self) -> u64 {
        static LAST: AtomicU64 = AtomicU64::new(0);
        let lease = LAST.fetch_add(1, Ordering::Relaxed) + 1;
        self.ask("/etcdserverpb.Lease/LeaseGrant", &[number_field(1, 3600), number_field(2, lease)].concat());
        lease
    }

    /// Puts or gets a key. Returns whether etcd has answered with a message, which it does after a success.
    fn call(&mut self, is_put: bool, key: &[u8]) -> std::io::Result<bool> {
        let path = if is_put { "/etcdserverpb.KV/Put" } else { "/etcdserverpb.KV/Range" };
        let value = if is_put { [&[0x12, VALUE.len() as u8], &VALUE[..]].concat() } else { Vec::new() };
        self.send(path, &[&[0x0a, key.len() as u8], key, &value].concat(), true)?;
        Ok(self.receive()?.is_some() && self.receive()?.is_none())
    }

    /// Watches a key. Returns a function that waits for its next change.
    fn watch(mut self, key: &'static [u8]) -> std::io::Result<impl FnMut()> {
        self.send(
            "/etcdserverpb.Watch/Watch",
            &[&[0x0a, key.len() as u8 + 2, 0x0a, key.len() as u8], key].concat(),
            false,
        )?;
        self.receive()?;
        let mut unread = 0;
        Ok(move || {
            while unread == 0 {
                unread = self.receive().unwrap().unwrap().windows(key.len()).filter(|bytes| *bytes == key).count();
            }
            unread -= 1;
        })
    }

    /// Begins a stream with one message.
    fn send(&mut self, path: &str, message: &[u8], is_last: bool) -> std::io::Result<()> {
        let fields = [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", path),
            (":authority", HOST),
            ("content-type", "application/grpc"),
        ];

        let literal = |(name, value): (&str, &str)| {
            [&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
        };
        let data = with_length(message);
        let request =
            [frame(1, 4, self.stream, &fields.map(literal).concat()), frame(0, is_last.into(), self.stream, &data)];
        self.socket.get_mut().write_all(&request.concat())?;
        self.stream += 2;
        Ok(())
    }

    /// Returns the stream's next data, or `None` at its end.
    fn receive(&mut self) -> std::io::Result<Option<Vec<u8>>> {
        loop {
            let mut head = [0; 9];
            self.socket.read_exact(&mut head)?;
            let mut body = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
            self.socket.read_exact(&mut body)?;
            match (head[3], head[4] & 1) {
                (0, _) => return Ok(Some(body)),
                (1, 1) => return Ok(None),
                // Settings and pings are acknowledged.
                (4, 0) => self.socket.get_mut().write_all(&frame(4, 1, 0, &[]))?,
                (6, 0) => self.socket.get_mut().write_all(&frame(6, 1, 0, &body))?,
                _ => {}
            }
        }
    }
}

/// Three processes, which are killed on drop.
struct Nodes(Vec<Child>);

impl Nodes {
    fn start(command: impl Fn(usize) -> Command) -> Nodes {
        let start = |node| command(node).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("the program");
        Nodes((0..3).map(start).collect())
    }

    fn replies(&mut self) -> u64 {
        (0..3).map(|node| self.line(node).parse::<u64>().unwrap()).sum()
    }

    /// Sends a request to all nodes. Returns the sum of their replies.
    fn ask_all(&mut self, request: &str) -> u64 {
        for child in &self.0 {
            writeln!(child.stdin.as_ref().unwrap(), "{request}").unwrap();
        }
        self.replies()
    }

    fn line(&mut self, node: usize) -> String {
        BufReader::new(self.0[node].stdout.as_mut().unwrap()).lines().next().unwrap().unwrap()
    }

    fn ask(&mut self, node: usize, request: &str) -> String {
        writeln!(self.0[node].stdin.as_ref().unwrap(), "{request}").unwrap();
        self.line(node)
    }

    /// Returns a load's calls per second and CPU microseconds per call.
    fn measure(&mut self, load: impl FnOnce(&mut Nodes) -> u64) -> (f64, f64) {
        let ticks = |child: &Child| -> f64 {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", child.id())).unwrap();
            stat.split(' ').skip(13).take(2).map(|ticks| ticks.parse::<f64>().unwrap()).sum()
        };
        let before: f64 = self.0.iter().map(ticks).sum();
        let calls = load(self) as f64;
        (calls / TIME.as_secs_f64(), (self.0.iter().map(ticks).sum::<f64>() - before) * 10_000.0 / calls)
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for child in &mut self.0 {
            drop((child.kill(), child.wait()));
        }
    }
}

fn start_etcd(program: &str, dir: &Path) -> Nodes {
    let url = |number: usize| format!("http://{HOST}:{}", port(number));
    let list: Vec<String> = (0..3).map(|node| format!("{node}={}", url(20 + node))).collect();
    let nodes = Nodes::start(|node| {
        let mut command = Command::new(program);
        command.args(["--logger", "zap", "--log-level", "fatal"]);
        command.args(["--name", &node.to_string(), "--initial-cluster", &list.join(",")]);
        command.args(["--listen-client-urls", &url(10 + node), "--advertise-client-urls", &url(10 + node)]);
        command.args(["--listen-peer-urls", &url(20 + node), "--initial-advertise-peer-urls", &url(20 + node)]);
        command.arg("--data-dir").arg(dir.join(format!("etcd{node}")));
        command
    });

    let serves = |node| Etcd::connect(node).and_then(|mut etcd| etcd.call(true, b"ready")).unwrap_or(false);
    let has_started = (0..100).any(|_| {
        (0..3).all(serves) || {
            std::thread::sleep(TIME / 20);
            false
        }
    });
    assert!(has_started, "etcd failed to start");
    nodes
}

/// Prints the latency from a put to its watcher over all node pairs, alternating between the systems.
fn compare_watches(own: &mut Nodes) {
    let mut delays = [Vec::new(), Vec::new()];
    let mut note = |system: usize, puts: String, arrivals: String| {
        let delay = |(put, arrival): (&str, &str)| arrival.parse::<i64>().unwrap() - put.parse::<i64>().unwrap();
        delays[system].extend(puts.split(' ').zip(arrivals.split(' ')).map(delay));
    };
    for (writer, watcher) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        own.ask(watcher, "watch");
        note(0, own.ask(writer, "announce"), own.line(watcher));
        let mut next = Etcd::connect(watcher).unwrap().watch(b"watched").unwrap();
        let arrivals = std::thread::spawn(move || {
            times(|| {
                next();
                now_us()
            })
        });
        let mut etcd = Etcd::connect(writer).unwrap();
        note(1, times(|| timed_put(|| assert!(etcd.call(true, b"watched").unwrap()))), arrivals.join().unwrap());
    }

    for delays in &mut delays {
        delays.sort_unstable();
    }
    println!("\n| from a put to its watcher | ms | etcd | ratio |\n|---|--:|--:|--:|");
    for percentile in [50, 99] {
        let [time, peer] = [0, 1].map(|system| delays[system][delays[system].len() * percentile / 100] as f64 / 1000.0);
        println!("| p{percentile} | {time:.1} | {peer:.1} | {:.2} |", time / peer);
    }
}

/// Runs `work` for each node at once. Returns the results.
fn at_each_node<T: Send>(work: impl Fn(usize) -> T + Sync) -> [T; 3] {
    let work = &work;
    std::thread::scope(|scope| {
        [0, 1, 2].map(|node| scope.spawn(move || work(node))).map(|thread| thread.join().unwrap())
    })
}

/// Runs puts or gets on `callers` threads per etcd node, and returns the total number of calls.
fn load_etcd(is_put: bool, callers: usize) -> u64 {
    let connect = |node| {
        let mut etcd = Etcd::connect(node).unwrap();
        move |key: &[u8]| assert!(etcd.call(is_put, key).unwrap(), "etcd rejected a call")
    };
    at_each_node(|node| load(callers, || connect(node))).iter().sum()
}

/// Prints the throughput and CPU time of puts and gets.
fn compare_calls(own: &mut Nodes, etcd: &mut Nodes) {
    println!("| call | callers | calls/s | etcd | ratio | CPU µs | etcd | ratio |\n|---|--:|--:|--:|--:|--:|--:|--:|");
    for (what, callers) in ["put", "get"].into_iter().flat_map(|what| CALLERS.map(|callers| (what, callers))) {
        let (rate, time) = own.measure(|nodes| nodes.ask_all(&format!("{what} {callers}")));
        let (peer_rate, peer_time) = etcd.measure(|_| load_etcd(what == "put", callers));
        let callers = 3 * callers;
        let rates = rate / peer_rate;
        let times = time / peer_time;
        println!(
            "| {what} | {callers} | {rate:.0} | {peer_rate:.0} | {rates:.2} | {time:.0} | {peer_time:.0} | {times:.2} |"
        );
    }
}

fn print_row(what: &str, own: f64, peer: f64) {
    println!("| {what} | {own:.2} | {peer:.2} | {:.2} |", own / peer);
}

/// Prints the lock handoff time under contention.
fn compare_locks(own: &mut Nodes, etcd: &mut Nodes) {
    let (rate, time) = own.measure(|nodes| nodes.ask_all(&format!("lock {WAITERS}")));

    let connect = |node| {
        let mut etcd = Etcd::connect(node).unwrap();
        let lease = etcd.grant();
        move |_: &[u8]| {
            etcd.ask("/v3lockpb.Lock/Lock", &[bytes_field(1, b"lock"), number_field(2, lease)].concat());
            etcd.ask("/v3lockpb.Lock/Unlock", &bytes_field(1, format!("lock/{lease:x}").as_bytes()));
        }
    };
    let (peer_rate, peer_time) = etcd.measure(|_| at_each_node(|node| load(WAITERS, || connect(node))).iter().sum());

    print_row("hand-over of a lock with 50 waiters, ms", 1000.0 / rate, 1000.0 / peer_rate);
    print_row("the same, CPU µs", time, peer_time);
}

/// Prints the CPU time per renewal, with each lease renewed once a second.
fn compare_renewals(own: &mut Nodes, etcd: &mut Nodes) {
    own.ask_all("grant");
    std::thread::sleep(TTL);
    let (_, time) = own.measure(|_| {
        std::thread::sleep(TIME);
        3 * LEASES * TIME.as_secs()
    });
    own.ask_all("revoke");

    let renewals = at_each_node(|node| {
        let mut etcd = Etcd::connect(node).unwrap();
        (0..LEASES).map(|_| number_field(1, etcd.grant())).collect::<Vec<_>>()
    });
    let renew = |node: usize| {
        let mut stream = Etcd::open_stream(node, "/etcdserverpb.Lease/LeaseKeepAlive", &renewals[node][..1]);
        let began = Instant::now();
        for second in 1..=TIME.as_secs() {
            stream.exchange(&renewals[node]);
            std::thread::sleep(Duration::from_secs(second).saturating_sub(began.elapsed()));
        }
        LEASES * TIME.as_secs()
    };
    let (_, peer_time) = etcd.measure(|_| at_each_node(renew).iter().sum());

    print_row("a renewal among 10,000 leases, CPU µs", time, peer_time);
}

/// Prints the CPU time of a put with unrelated watches, relative to a put without them.
fn compare_idle_watches(own: &mut Nodes, etcd: &mut Nodes) {
    let mut put = |own: &mut Nodes| {
        let (_, time) = own.measure(|nodes| nodes.ask_all("put 1"));
        (time, etcd.measure(|_| load_etcd(true, 1)).1)
    };
    let (alone, peer_alone) = put(own);

    own.ask_all("idle");
    let create = |tenant| {
        let range = [
            bytes_field(1, format!("tenant/{tenant}/").as_bytes()),
            bytes_field(2, format!("tenant/{tenant}0").as_bytes()),
        ];
        bytes_field(1, &range.concat())
    };
    let requests: Vec<_> = (0..IDLE_WATCHES).map(create).collect();
    let _watches = at_each_node(|node| Etcd::open_stream(node, "/etcdserverpb.Watch/Watch", &requests));
    let (watched, peer_watched) = put(own);

    print_row("a put, CPU µs", alone, peer_alone);
    print_row("a put beside 10,000 watches of other keys, times that", watched / alone, peer_watched / peer_alone);
}

pub(crate) fn main() {
    if let [_, dir, number] = &std::env::args().collect::<Vec<_>>()[..]
        && let Ok(number) = number.parse()
    {
        return node(dir, number);
    }

    let Ok(program) = std::env::var("ETCD") else {
        return println!("skipped: set ETCD to the path of the etcd binary");
    };
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut etcd = start_etcd(&program, dir.path());
    let mut own = Nodes::start(|node| {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.arg(dir.path().join(node.to_string())).arg(node.to_string());
        command
    });
    own.replies();

    if !std::env::var("ONLY").is_ok_and(|only| only == "leases") {
        compare_calls(&mut own, &mut etcd);
        compare_watches(&mut own);
    }

    println!("\n| | `Replicated` | etcd | ratio |\n|---|--:|--:|--:|");
    compare_locks(&mut own, &mut etcd);
    compare_renewals(&mut own, &mut etcd);
    compare_idle_watches(&mut own, &mut etcd);
}
