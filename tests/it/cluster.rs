//! Three real processes as one cluster, each of which leads a part of the slots. One of them is repeatedly killed with
//! SIGKILL under load. Writes continue, acknowledged writes survive, and no read returns an older value than the last
//! acknowledged one.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::rdb::single_file_aof;
use crate::support::{Process, Raw, command, image, request, until_blocked};

const NODES: usize = 3;
/// The slot range that each node leads when all nodes are up.
const PARTS: [(u16, u16); NODES] = [(0, 5631), (5632, 11263), (11264, 16383)];
const KILLS: usize = 6;
const WRITERS: usize = 4;
const READERS: usize = 2;
pub(crate) const KEYS_PER_WRITER: u64 = 25;
/// The minimum number of acknowledged writes between two kills.
const ROUND_WRITES_MIN: u64 = 300;
/// A timeout that only a failing test reaches.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Nodes with one address each, some of which may be dead.
pub(crate) struct Cluster {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) nodes: Vec<Option<Process>>,
    pub(crate) flags: Vec<String>,
    /// The data from which the first node bootstraps the cluster.
    load: Option<PathBuf>,
}

/// The port at which the next test starts its search.
static NEXT_PORT: AtomicU16 = AtomicU16::new(7200);

/// Finds free client and cluster bus ports.
pub(crate) fn free_addresses() -> Vec<SocketAddr> {
    let is_free = |port: u16| [port, port + 10_000].iter().all(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok());
    let mut next = || NEXT_PORT.fetch_add(NODES as u16, Ordering::Relaxed);
    let first = std::iter::repeat_with(&mut next).take(60).find(|first| (*first..first + NODES as u16).all(is_free));
    let first = first.expect("three free ports");
    (first..first + NODES as u16).map(|port| SocketAddr::from(([127, 0, 0, 1], port))).collect()
}

impl Cluster {
    pub(crate) fn start() -> Cluster {
        Cluster::start_with(&[])
    }

    pub(crate) fn start_with(flags: &[&str]) -> Cluster {
        Cluster::load(None, flags)
    }

    pub(crate) fn load(load: Option<PathBuf>, flags: &[&str]) -> Cluster {
        let dir = tempfile::tempdir().expect("a directory");
        let nodes = (0..NODES).map(|_| None).collect();
        let flags = flags.iter().map(ToString::to_string).collect();
        let mut cluster = Cluster { dir, addresses: free_addresses(), nodes, flags, load };
        for at in 0..NODES {
            cluster.revive(at);
        }
        cluster
    }

    /// Returns the list of all nodes.
    pub(crate) fn list(&self) -> String {
        self.addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    }

    pub(crate) fn revive(&mut self, at: usize) {
        let list = self.list();
        let port = self.addresses[at].port().to_string();
        let dir = self.dir.path().join(at.to_string());
        let load = self.load.as_ref().filter(|_| at == 0).map(|load| ["--cluster-load", load.to_str().expect("text")]);
        let load = load.as_ref().map_or(&[][..], |load| &load[..]);
        let common: Vec<&str> = self.flags.iter().map(String::as_str).collect();
        let flags = [&["--port", &port, "--cluster-nodes", &list], &common[..], load].concat();
        self.nodes[at] = Some(Process::start(&dir, &flags));
    }

    pub(crate) fn node(&self, at: usize) -> &Process {
        self.nodes[at].as_ref().expect("it runs")
    }

    /// Waits until all nodes agree that each leads its own slot range. All of them can vote by then, so one may fail.
    pub(crate) fn settle(&self) {
        let leads = |nodes: &str, address: &SocketAddr, (first, last): (u16, u16)| {
            let name = format!(" {address}@");
            let slots = format!("connected {first}-{last}");
            nodes.lines().any(|line| line.contains(&name) && line.ends_with(&slots))
        };
        for node in self.nodes.iter().flatten() {
            let mut raw = node.connect();
            until(|| {
                let nodes = text(&mut raw, "CLUSTER NODES");
                self.addresses.iter().zip(PARTS).all(|(address, part)| leads(&nodes, address, part)).then_some(())?;
                text(&mut raw, "CLUSTER INFO").contains("aidb_cluster_status:all slots are served").then_some(())
            });
        }
    }

    /// Kills the node that leads the slot of a key; returns its index.
    fn kill_leader(&mut self) -> usize {
        let mut client = Client::new(&self.addresses);
        let leader = until(|| if client.ask(&["SET", "who", "leads"]) { client.address() } else { None });
        let at = self.addresses.iter().position(|address| *address == leader).expect("a known address");
        self.nodes[at].take().expect("it answered").kill();
        at
    }
}

/// Ends the load, even if the test fails.
pub(crate) struct Stop<'s>(pub(crate) &'s AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Repeats `attempt` until it returns a value.
pub(crate) fn until<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(done) = attempt() {
            return done;
        }
        assert!(began.elapsed() < TIMEOUT, "timed out");
        thread::sleep(Duration::from_millis(5));
    }
}

/// A client that follows redirects, and tries another node when one is down.
pub(crate) struct Client<'c> {
    addresses: &'c [SocketAddr],
    next: usize,
    connection: Option<(SocketAddr, BufReader<TcpStream>)>,
    pub(crate) reply: String,
}

impl<'c> Client<'c> {
    pub(crate) fn new(addresses: &'c [SocketAddr]) -> Client<'c> {
        Client { addresses, next: 0, connection: None, reply: String::new() }
    }

    fn address(&self) -> Option<SocketAddr> {
        self.connection.as_ref().map(|(address, _)| *address)
    }

    fn connect(&mut self, address: SocketAddr) -> Option<()> {
        self.connection = None;
        let stream = TcpStream::connect(address).ok()?;
        stream.set_nodelay(true).ok()?;
        stream.set_read_timeout(Some(TIMEOUT)).ok()?;
        self.connection = Some((address, BufReader::new(stream)));
        Some(())
    }

    /// Sends a request once and reads the reply: a line, or a string.
    fn exchange(&mut self, args: &[&str]) -> Option<()> {
        let (_, reader) = self.connection.as_mut()?;
        reader.get_mut().write_all(&request(args)).ok()?;
        self.reply.clear();
        reader.read_line(&mut self.reply).ok()?;
        if let Some(len) = self.reply.strip_prefix('$').and_then(|len| len.trim_end().parse::<usize>().ok()) {
            let mut bytes = vec![0; len + 2];
            reader.read_exact(&mut bytes).ok()?;
            self.reply = String::from_utf8(bytes).expect("text");
        }
        self.reply.ends_with('\n').then_some(())
    }

    /// Returns true if a request was executed. Otherwise its result is unknown, and the next request goes to another
    /// node if necessary.
    pub(crate) fn ask(&mut self, args: &[&str]) -> bool {
        if self.connection.is_none() {
            // Retrying immediately would starve the election of CPU time.
            thread::sleep(Duration::from_millis(10));
            self.next += 1;
            if self.connect(self.addresses[self.next % self.addresses.len()]).is_none() {
                return false;
            }
        }

        if self.exchange(args).is_none() {
            self.connection = None;
            return false;
        }

        if let Some(moved) = self.reply.strip_prefix("-MOVED ") {
            let address = moved.trim_end().split(' ').nth(1).expect("slot and address").parse().expect("an address");
            self.connect(address);
            return false;
        }

        if self.reply.starts_with("-CLUSTERDOWN") {
            self.connection = None;
            return false;
        }
        assert!(!self.reply.starts_with('-'), "{}", self.reply);
        true
    }
}

/// The last acknowledged number for each key.
pub(crate) type Acknowledged = Vec<AtomicU64>;

/// Writes increasing numbers to this client's keys.
pub(crate) fn write(
    addresses: &[SocketAddr],
    writer: usize,
    acknowledged: &Acknowledged,
    total: &AtomicU64,
    stop: &AtomicBool,
) {
    let mut client = Client::new(addresses);
    let mut number = 0;
    while !stop.load(Ordering::Relaxed) {
        number += 1;
        let key = writer * KEYS_PER_WRITER as usize + (number % KEYS_PER_WRITER) as usize;
        if client.ask(&["SET", &format!("key:{key}"), &number.to_string()]) {
            assert_eq!(client.reply, "+OK\r\n");
            acknowledged[key].store(number, Ordering::SeqCst);
            total.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Reads a key and compares it with the last number that was acknowledged before the read.
pub(crate) fn check(client: &mut Client<'_>, key: usize, acknowledged: &Acknowledged) -> bool {
    let before = acknowledged[key].load(Ordering::SeqCst);
    let read = client.ask(&["GET", &format!("key:{key}")]);
    if read {
        let found = client.reply.trim_end().parse().unwrap_or(0);
        assert!(found >= before, "key:{key} was {before}, and is {found} at {:?}", client.address());
    }
    read
}

fn read(addresses: &[SocketAddr], reader: usize, acknowledged: &Acknowledged, stop: &AtomicBool) -> u64 {
    let mut client = Client::new(addresses);
    let mut reads = 0;
    for number in reader.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        reads += u64::from(check(&mut client, number * 7 % acknowledged.len(), acknowledged));
    }
    reads
}

#[test]
#[ignore = "long: run with --ignored"]
fn killing_the_leader_loses_no_acknowledged_write() {
    let mut cluster = Cluster::start();
    let addresses = cluster.addresses.clone();
    let acknowledged: Acknowledged = (0..WRITERS * KEYS_PER_WRITER as usize).map(|_| AtomicU64::new(0)).collect();
    let total = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let more = |writes: u64| {
        let before = total.load(Ordering::Relaxed);
        // The timeout applies to each write, so that the test passes on a slow machine.
        for seen in before..before + writes {
            until(|| (total.load(Ordering::Relaxed) > seen).then_some(()));
        }
    };

    let reads: u64 = thread::scope(|scope| {
        let load = Stop(&stop);
        for writer in 0..WRITERS {
            let addresses = &addresses;
            let acknowledged = &acknowledged;
            let total = &total;
            let stop = &stop;
            scope.spawn(move || write(addresses, writer, acknowledged, total, stop));
        }

        let readers: Vec<_> = (0..READERS)
            .map(|reader| {
                let addresses = &addresses;
                let acknowledged = &acknowledged;
                let stop = &stop;
                scope.spawn(move || read(addresses, reader, acknowledged, stop))
            })
            .collect();

        for _ in 0..KILLS {
            more(ROUND_WRITES_MIN);
            let killed = cluster.kill_leader();
            let began = Instant::now();
            let mut client = Client::new(&addresses);
            until(|| client.ask(&["SET", "who", "leads"]).then_some(()));
            println!("node {} killed, the next write to its slots after {:?}", killed + 1, began.elapsed());
            more(ROUND_WRITES_MIN);
            cluster.revive(killed);
        }
        drop(load);
        readers.into_iter().map(|reader| reader.join().expect("no stale reads")).sum()
    });

    let mut client = Client::new(&addresses);
    for key in 0..acknowledged.len() {
        until(|| check(&mut client, key, &acknowledged).then_some(()));
    }
    println!("{} writes and {reads} reads, {KILLS} leaders killed", total.load(Ordering::Relaxed));
    assert!(reads > 0);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "clusters require Linux")]
fn all_nodes_may_be_killed_at_once() {
    let mut cluster = Cluster::start();
    let addresses = cluster.addresses.clone();
    let mut client = Client::new(&addresses);
    for number in 0..10 {
        until(|| client.ask(&["SET", "key", &number.to_string()]).then_some(()));
    }
    cluster.nodes.iter_mut().filter_map(Option::take).for_each(Process::kill);
    for at in 0..NODES {
        cluster.revive(at);
    }
    until(|| client.ask(&["GET", "key"]).then_some(()));
    assert_eq!(client.reply, "9\r\n");
}

/// Returns the bytes of all files in a directory.
fn bytes_in(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir).expect("a directory").flatten();
    files.map(|file| file.metadata().map_or(0, |file| file.len())).sum()
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_node_that_missed_log_compaction_catches_up() {
    const KEYS: usize = 400;
    const LOG_BYTES_MAX: u64 = 4 << 20;
    let mut cluster = Cluster::start_with(&["--cluster-log-bytes", "1mb", "--memtable-bytes", "1mb"]);
    let addresses = cluster.addresses.clone();
    let away = (cluster.kill_leader() + 1) % NODES;
    let killed = cluster.nodes.iter().position(Option::is_none).expect("the leader");
    cluster.revive(killed);
    cluster.nodes[away].take().expect("it runs").kill();
    let mut client = Client::new(&addresses);
    let value = |number: usize| format!("{number:08}").repeat(1000);
    for number in 0..3 * KEYS {
        until(|| client.ask(&["SET", &format!("key:{}", number % KEYS), &value(number)]).then_some(()));
    }

    for at in (0..NODES).filter(|at| *at != away) {
        let bytes = bytes_in(&cluster.dir.path().join(at.to_string()).join("cluster/raft"));
        assert!(bytes < LOG_BYTES_MAX, "node {} has a log of {bytes} bytes", at + 1);
    }

    // From here on, a quorum needs the node that was down.
    cluster.revive(away);
    cluster.kill_leader();
    for number in 2 * KEYS..3 * KEYS {
        until(|| client.ask(&["GET", &format!("key:{}", number % KEYS)]).then_some(()));
        assert_eq!(client.reply.trim_end(), value(number), "key:{}", number % KEYS);
    }
    until(|| client.ask(&["SET", "key", "last"]).then_some(()));
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_node_that_lost_its_directory_rejoins_and_catches_up() {
    const KEYS: usize = 200;
    let mut cluster = Cluster::start();
    let addresses = cluster.addresses.clone();
    let mut client = Client::new(&addresses);
    for number in 0..KEYS {
        until(|| client.ask(&["SET", &format!("key:{number}"), &number.to_string()]).then_some(()));
    }

    let lost = cluster.kill_leader();
    std::fs::remove_dir_all(cluster.dir.path().join(lost.to_string())).expect("it is there");
    cluster.revive(lost);
    // Ask the node itself whether it has caught up.
    let mut raw = cluster.node(lost).connect();
    until(|| crate::membership::leads(&mut raw, addresses[lost]));

    // From here on, a quorum needs this node.
    cluster.nodes[(lost + 1) % NODES].take().expect("it runs").kill();
    for number in 0..KEYS {
        until(|| client.ask(&["GET", &format!("key:{number}")]).then_some(()));
        assert_eq!(client.reply.trim_end(), number.to_string(), "key:{number}");
    }
    until(|| client.ask(&["SET", "key", "last"]).then_some(()));
}

/// Starts `aikv` with invalid flags; returns its error.
pub(crate) fn refusal(dir: &Path, flags: &[&str]) -> String {
    let output = command(dir, flags).output().expect("aikv starts");
    assert!(!output.status.success());
    String::from_utf8(output.stderr).expect("text")
}

/// Returns a text reply.
pub(crate) fn text(client: &mut Raw, line: &str) -> String {
    client.send(format!("{line}\r\n"));
    String::from_utf8(client.bulk().expect("text")).expect("text")
}

/// Returns a numeric reply, or the length of an array, whose strings are read.
fn count(client: &mut Raw, line: &str) -> usize {
    let head = client.line_after(line);
    let count = head[1..].trim_end().parse().unwrap_or_else(|_| panic!("{line}: {head}"));
    if head.starts_with('*') {
        for _ in 0..count {
            client.bulk();
        }
    }
    count
}

#[test]
#[ignore = "long: run with --ignored"]
fn clients_are_redirected() {
    let cluster = Cluster::start();
    cluster.settle();
    let leader = cluster.addresses[1];
    cluster.node(1).connect().ask("SET {tag}a 1", "+OK\r\n");
    for at in 0..NODES {
        let mut raw = cluster.node(at).connect();
        if at != 1 {
            raw.ask("GET {tag}a", &format!("-MOVED 8338 {leader}\r\n"));
            raw.ask("DBSIZE", ":0\r\n");
        } else {
            raw.ask("GET {tag}a", "$1\r\n1\r\n");
            raw.ask("MULTI", "+OK\r\n");
            raw.ask("INCR {tag}a", "+QUEUED\r\n");
            raw.ask("GET {tag}a", "+QUEUED\r\n");
            raw.ask("EXEC", "*2\r\n:2\r\n$1\r\n2\r\n");
            raw.ask("DBSIZE", ":1\r\n");
            raw.ask("WATCH {tag}a", "+OK\r\n");
            raw.ask("WATCH {tag}b other", "-CROSSSLOT Keys in request don't hash to the same slot\r\n");
            let reached = raw.line_after("EVAL \"return redis.call('GET', 'foo')\" 1 {tag}a");
            assert!(reached.starts_with("-CROSSSLOT "), "{reached}");
        }

        raw.ask("EVAL \"return 1\" 0", ":1\r\n");
        raw.ask("MSET {tag}b 1 other 2", "-CROSSSLOT Keys in request don't hash to the same slot\r\n");
        raw.ask("MULTI", "+OK\r\n");
        raw.ask("DBSIZE", "+QUEUED\r\n");
        raw.ask("EXEC", "-ERR in a cluster DBSIZE is not allowed in transactions because it affects all slots\r\n");
        raw.ask("CLUSTER KEYSLOT {tag}a", ":8338\r\n");
        raw.send("CLUSTER SLOTS\r\n");
        assert_eq!(raw.line(), "*3\r\n");

        for (address, (first, last)) in cluster.addresses.iter().zip(PARTS) {
            let slots = ["*3", &format!(":{first}"), &format!(":{last}"), "*4", "$9", "127.0.0.1"];
            for line in &slots {
                assert_eq!(raw.line().trim_end(), *line);
            }
            assert_eq!(raw.line(), format!(":{}\r\n", address.port()));
            assert_eq!(raw.bulk().expect("a name").len(), 40);
            assert_eq!(raw.line(), "*0\r\n");
        }
    }

    let list = cluster.list();
    let dir = cluster.dir.path();
    let port = cluster.addresses[0].port().to_string();
    assert!(refusal(&dir.join("x"), &["--cluster-nodes", &list]).contains("not on the list"));
    assert!(refusal(&dir.join("x"), &["--port", &port, "--cluster-nodes", &list]).contains("already in use"));
}

#[test]
#[ignore = "long: run with --ignored"]
fn each_node_has_a_part_of_the_keys() {
    const KEYS: usize = 300;
    let cluster = Cluster::start();
    cluster.settle();
    let mut client = Client::new(&cluster.addresses);
    for key in 0..KEYS {
        until(|| client.ask(&["SET", &format!("key:{key}"), "1"]).then_some(()));
    }

    let mut sum = 0;
    for at in 0..NODES {
        let mut raw = cluster.node(at).connect();
        let mut cursor = "0".to_owned();
        let mut keys = BTreeSet::new();
        loop {
            assert_eq!(raw.line_after(&format!("SCAN {cursor} COUNT 7")), "*2\r\n");
            cursor = String::from_utf8(raw.bulk().expect("a cursor")).expect("text");
            let found: usize = raw.line()[1..].trim_end().parse().expect("a number");
            for _ in 0..found {
                assert!(
                    keys.insert(String::from_utf8(raw.bulk().expect("a key")).expect("text")),
                    "SCAN returned a key twice"
                );
            }
            if cursor == "0" {
                break;
            }
        }

        assert!(keys.len() > KEYS / 5, "{} of {KEYS} keys", keys.len());
        assert_eq!((count(&mut raw, "DBSIZE"), count(&mut raw, "KEYS *")), (keys.len(), keys.len()));
        assert!(text(&mut raw, "INFO keyspace").contains(&format!("db0:keys={},", keys.len())));
        assert!(keys.contains(&text(&mut raw, "RANDOMKEY")));

        // One pipeline over all slot groups that the node leads.
        raw.send(keys.iter().map(|key| format!("INCR {key}\r\nGET {key}\r\n")).collect::<String>());
        for _ in &keys {
            raw.expect(":2\r\n$1\r\n2\r\n");
        }

        let slot = count(&mut raw, &format!("CLUSTER KEYSLOT {}", keys.first().expect("it has some")));
        assert!(count(&mut raw, &format!("CLUSTER COUNTKEYSINSLOT {slot}")) > 0);
        assert!(count(&mut raw, &format!("CLUSTER GETKEYSINSLOT {slot} 10")) > 0);
        sum += keys.len();
    }

    assert_eq!(sum, KEYS);
    cluster.node(0).connect().ask("FLUSHALL", "+OK\r\n");
    let left = |at: usize| count(&mut cluster.node(at).connect(), "DBSIZE");
    assert_eq!(left(0), 0);
    assert!(left(1) > 0 && left(2) > 0);
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_blocked_client_is_redirected_when_its_slot_moves() {
    let mut cluster = Cluster::start();
    cluster.settle();
    cluster.nodes[2].take().expect("it runs").kill();
    let addresses = cluster.addresses.clone();
    let mut client = Client::new(&addresses);
    let heir = until(|| if client.ask(&["EXISTS", "foo"]) { client.address() } else { None });
    let heir = addresses.iter().position(|address| *address == heir).expect("a known address");
    let own = ["bar", "{tag}a"][heir];
    let [mut moved, mut stays, mut other] = [(); 3].map(|()| cluster.node(heir).connect());
    moved.send("BLPOP foo 0\r\n");
    stays.send(format!("BLPOP {own} 0\r\n"));
    until_blocked(&mut other, 2);
    cluster.revive(2);

    // On a busy machine the third node may win an election before the slot is back.
    let line = moved.line();
    let redirect = |at: usize| format!("-MOVED 12182 {}\r\n", addresses[at]);
    assert!(line == redirect(2) || line == redirect(1 - heir), "{line}");
    until(|| (moved.line_after("EXISTS foo") == redirect(2)).then_some(()));
    until_blocked(&mut other, 1);
    other.ask(&format!("RPUSH {own} x"), ":1\r\n");
    stays.expect(format!("*2\r\n${}\r\n{own}\r\n$1\r\nx\r\n", own.len()));
}

/// Sets keys in every node's slot range.
fn fill(addresses: &[SocketAddr], keys: usize, value: &str) {
    let mut client = Client::new(addresses);
    for key in 0..keys {
        until(|| client.ask(&["SET", &format!("key:{key}"), value]).then_some(()));
    }
}

/// Copies a directory recursively.
fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory");
    for entry in std::fs::read_dir(from).expect("a directory").flatten() {
        let path = entry.path();
        let copy = to.join(entry.file_name());
        if path.is_dir() {
            copy_dir(&path, &copy);
        } else {
            std::fs::copy(&path, &copy).expect("a copy");
        }
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_stale_data_directory_rolls_back_no_writes() {
    const KEYS: usize = 20;
    let mut cluster = Cluster::start();
    let addresses = cluster.addresses.clone();
    cluster.settle();
    fill(&addresses, KEYS, "old");
    let own = cluster.dir.path().join("2");
    let copy = cluster.dir.path().join("copy");
    cluster.nodes[2].take().expect("it runs").terminate();
    copy_dir(&own, &copy);
    cluster.revive(2);
    cluster.settle();

    // The second node has seen the third one's newer state, and now misses writes that the other two acknowledge.
    cluster.nodes[1].take().expect("it runs").terminate();
    fill(&addresses, KEYS, "new");
    cluster.nodes[0].take().expect("it runs").terminate();
    cluster.nodes[2].take().expect("it runs").terminate();
    std::fs::remove_dir_all(&own).expect("it is there");
    copy_dir(&copy, &own);
    cluster.revive(1);
    let list = addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let printed = refusal(&own, &["--port", &addresses[2].port().to_string(), "--cluster-nodes", &list]);
    assert!(printed.contains("older copy") && printed.contains("empty --dir"), "{printed}");

    // With an empty directory, the node resyncs all data.
    std::fs::remove_dir_all(&own).expect("it is there");
    cluster.revive(0);
    cluster.revive(2);
    cluster.settle();
    let mut client = Client::new(&addresses);
    for key in 0..KEYS {
        until(|| client.ask(&["GET", &format!("key:{key}")]).then_some(()));
        assert_eq!(client.reply, "new\r\n", "key:{key}");
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn all_data_can_be_exported_from_one_node() {
    const KEYS: usize = 50;
    let mut cluster = Cluster::start();
    fill(&cluster.addresses, KEYS, "value");
    cluster.settle();

    // One node shuts down cleanly, and another does not.
    cluster.nodes[0].take().expect("it runs").terminate();
    cluster.nodes.iter_mut().filter_map(Option::take).for_each(Process::kill);
    for (at, below) in [(0, ""), (1, "cluster")] {
        let file = cluster.dir.path().join("saved.rdb");
        let dir = cluster.dir.path().join(at.to_string()).join(below);
        let run = |args: &[&Path]| {
            let mut tool = std::process::Command::new(env!("CARGO_BIN_EXE_aidb"));
            let output = tool.args(args).output().expect("aidb starts");
            (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
        };
        let (done, printed) = run(&["export".as_ref(), &file, "--data-dir".as_ref(), &dir]);
        assert!(done && printed.contains(&format!("exported {KEYS} keys")), "{printed}");
        let (done, printed) = run(&["import".as_ref(), &file, "--data-dir".as_ref(), &dir]);
        assert!(!done && printed.contains("a cluster node"), "{printed}");
        let whole = cluster.dir.path().join(format!("single{at}"));
        let (done, printed) = run(&["import".as_ref(), &file, "--data-dir".as_ref(), &whole]);
        assert!(done && printed.contains(&format!("{KEYS} keys imported")), "{printed}");
    }

    // They continue as before.
    for at in 0..NODES {
        cluster.revive(at);
    }

    let mut client = Client::new(&cluster.addresses);
    until(|| client.ask(&["GET", "key:7"]).then_some(()));
    assert_eq!(client.reply, "value\r\n");
}

/// Installing the package starts a standalone server, and loading its keys in place keeps its engine too.
#[test]
#[ignore = "long: run with --ignored"]
fn an_earlier_standalone_engine_does_not_hide_a_node() {
    const KEYS: usize = 50;
    let dir = tempfile::tempdir().expect("a directory");
    let [loaded, empty] = ["0", "1"].map(|name| dir.path().join(name));
    let server = Process::start(&loaded, &[]);
    server.connect().ask("SET key:0 old", "+OK\r\n");
    server.terminate();
    Process::start(&empty, &[]).terminate();

    let nodes = (0..NODES).map(|_| None).collect();
    let mut cluster = Cluster { dir, addresses: free_addresses(), nodes, flags: vec![], load: Some(loaded.clone()) };
    for at in 0..NODES {
        cluster.revive(at);
    }
    fill(&cluster.addresses, KEYS, "value");
    cluster.settle();
    cluster.nodes.iter_mut().filter_map(Option::take).for_each(Process::kill);

    let run = |args: &[&str], dir: &Path| {
        let mut tool = std::process::Command::new(env!("CARGO_BIN_EXE_aidb"));
        let output = tool.current_dir(cluster.dir.path()).args(args).arg(dir).output().expect("aidb starts");
        (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    let (done, printed) = run(&["export", "saved.rdb", "--with", "0", "--with", "2", "--data-dir"], &empty);
    assert!(done && printed.contains(&format!("exported {KEYS} keys")), "{printed}");
    let (done, printed) = run(&["verify"], &empty);
    assert!(!done && printed.contains("belongs to a cluster node"), "{printed}");
    let (done, printed) = run(&["export", "saved.rdb", "--data-dir"], &loaded);
    assert!(done && printed.contains("1 key exported") && printed.contains("the cluster node's is in"), "{printed}");

    // The node's own engine is not a server's database either.
    let node = empty.join("cluster");
    let (done, printed) = run(&["backup", "create", "1/cluster"], Path::new("backups"));
    assert!(done && printed.contains("internal records"), "{printed}");
    let (_, printed) = run(&["get", "1/cluster"], Path::new("key:1"));
    assert!(printed.contains("internal records"), "{printed}");

    let port = cluster.addresses[0].port().to_string();
    for source in [&empty, &node].map(|dir| dir.to_str().expect("text")) {
        let flags = ["--port", &port, "--cluster-nodes", &cluster.list(), "--cluster-load", source];
        let error = refusal(&cluster.dir.path().join("new"), &flags);
        assert!(error.contains("contains cluster node data"), "{error}");
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_cluster_bootstraps_from_a_single_servers_data() {
    const KEYS: usize = 300;
    let dir = tempfile::tempdir().expect("a directory");
    let single = dir.path().join("single");
    let server = Process::start(&single, &[]);
    let mut raw = server.connect();
    for key in 0..KEYS {
        raw.ask(&format!("SET key:{key} {key}"), "+OK\r\n");
    }

    raw.ask("RPUSH list a b c", ":3\r\n");
    raw.ask(
        r##"FUNCTION LOAD "#!lua name=one\nredis.register_function('one', function() return 1 end)""##,
        "$3\r\none\r\n",
    );
    raw.ask("SAVE", "+OK\r\n");
    server.terminate();
    let before = image(&single);

    // A single-file AOF that extends the list after its snapshot.
    let log = dir.path().join("appendonly.aof");
    std::fs::write(&log, single_file_aof(&single.join("dump.rdb"), &["RPUSH", "list", "d"])).expect("a log");

    for (source, len) in [(single.clone(), 2), (single.join("dump.rdb"), 2), (log, 3)] {
        let mut cluster = Cluster::load(Some(source), &[]);
        cluster.settle();
        // The other nodes have all the data even without the first.
        let first = cluster.nodes[0].take().expect("it runs");
        first.kill();
        let addresses = cluster.addresses.clone();
        let mut client = Client::new(&addresses);
        for key in 0..KEYS {
            until(|| client.ask(&["GET", &format!("key:{key}")]).then_some(()));
            assert_eq!(client.reply, format!("{key}\r\n"));
        }

        until(|| client.ask(&["LPOP", "list"]).then_some(()));
        assert_eq!(client.reply, "a\r\n");
        until(|| (cluster.node(1).connect().line_after("FUNCTION LIST") == "*1\r\n").then_some(()));
        // Restarted with the same command line, the node rejoins the cluster.
        cluster.revive(0);
        cluster.settle();
        until(|| client.ask(&["LLEN", "list"]).then_some(()));
        assert_eq!(client.reply, format!(":{len}\r\n"));
    }
    assert!(image(&single) == before, "the source directory was modified");
}

#[test]
#[ignore = "long: run with --ignored"]
fn a_backup_of_any_node_is_a_consistent_cut() {
    const SAVES: usize = 4;
    let cluster = Cluster::start();
    cluster.settle();
    let stop = AtomicBool::new(false);
    let acknowledged = AtomicU64::new(0);
    let written = thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut client = Client::new(&cluster.addresses);
            let mut number = 0;
            while !stop.load(Ordering::Relaxed) {
                number += 1;
                until(|| client.ask(&["SET", &format!("key:{number}"), "x"]).then_some(()));
                acknowledged.fetch_add(1, Ordering::SeqCst);
            }
            number
        });

        let _stop = Stop(&stop);
        for save in 0..SAVES {
            let before = acknowledged.load(Ordering::SeqCst);
            until(|| (acknowledged.load(Ordering::SeqCst) >= before + 10).then_some(()));
            // A save is refused during an election, or if the nodes are too slow to agree on a cut.
            until(|| (cluster.node(save % NODES).connect().line_after("SAVE") == "+OK\r\n").then_some(()));
            let file = cluster.dir.path().join((save % NODES).to_string()).join("dump.rdb");
            let restored = cluster.dir.path().join(format!("restored{save}"));
            std::fs::create_dir_all(&restored).expect("a directory");
            std::fs::copy(file, restored.join("dump.rdb")).expect("a copy");
        }
        stop.store(true, Ordering::Relaxed);
        writer.join().expect("it writes")
    });

    let mut last = 0;
    for save in 0..SAVES {
        let server = Process::start(&cluster.dir.path().join(format!("restored{save}")), &["--engine", "memory"]);
        let mut raw = server.connect();
        let keys = count(&mut raw, "DBSIZE");
        assert!(last < keys && keys <= written, "{keys} keys after {last}, and {written} were written");
        // The client wrote each key after the reply for the one before.
        for key in 1..=keys {
            raw.ask(&format!("EXISTS key:{key}"), ":1\r\n");
        }
        last = keys;
    }
}

#[test]
#[ignore = "long: run with --ignored"]
fn messages_reach_subscribers_on_every_node() {
    let mut cluster = Cluster::start();
    cluster.settle();
    let mut listeners: Vec<Raw> = (0..NODES).map(|at| cluster.node(at).connect()).collect();
    for raw in &mut listeners {
        raw.ask("SUBSCRIBE news", "*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n");
    }

    cluster.node(1).connect().ask("PUBLISH news hi", ":1\r\n");
    for raw in &mut listeners {
        raw.expect("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$2\r\nhi\r\n");
    }

    // A shard subscription survives when its slot's leader changes.
    cluster.nodes[2].take().expect("it runs").kill();
    let addresses = cluster.addresses.clone();
    let mut client = Client::new(&addresses);
    let heir = until(|| if client.ask(&["EXISTS", "foo"]) { client.address() } else { None });
    let heir = addresses.iter().position(|address| *address == heir).expect("a known address");
    let mut listener = cluster.node(heir).connect();
    listener.ask("SSUBSCRIBE foo", "*3\r\n$10\r\nssubscribe\r\n$3\r\nfoo\r\n:1\r\n");
    cluster.revive(2);
    cluster.settle();
    cluster.node(2).connect().ask("SPUBLISH foo hi", ":0\r\n");
    listener.expect("*3\r\n$8\r\nsmessage\r\n$3\r\nfoo\r\n$2\r\nhi\r\n");
    listener.ask("SUNSUBSCRIBE foo", "*3\r\n$12\r\nsunsubscribe\r\n$3\r\nfoo\r\n:0\r\n");
    listener.ask("SSUBSCRIBE foo", &format!("-MOVED 12182 {}\r\n", addresses[2]));
}

#[test]
#[ignore = "long: run with --ignored"]
fn cluster_introspection_is_accurate() {
    let mut cluster = Cluster::start();
    cluster.settle();
    let mut raw = cluster.node(0).connect();
    raw.ask("SET bar 1", "+OK\r\n");

    // The second follower may have confirmed the write already.
    let confirmed = raw.line_after("WAIT 1 0");
    assert!([":1\r\n", ":2\r\n"].contains(&confirmed.as_str()), "{confirmed}");
    raw.ask("WAIT 2 0", ":2\r\n");
    raw.ask("WAITAOF 1 2 0", "*2\r\n:1\r\n:2\r\n");
    raw.ask("SWAPDB 0 0", "-ERR SWAPDB is not allowed in cluster mode\r\n");
    raw.ask("MULTI", "+OK\r\n");
    raw.ask("SET foo 1", &format!("-MOVED 12182 {}\r\n", cluster.addresses[2]));
    raw.ask("EXEC", "-EXECABORT Transaction discarded because of previous errors.\r\n");
    let name = text(&mut raw, "CLUSTER MYID");
    assert_eq!(text(&mut raw, "CLUSTER MYSHARDID").len(), 40);
    raw.ask(&format!("CLUSTER REPLICAS {name}"), "*0\r\n");
    raw.ask("CLUSTER REPLICAS nobody", "-ERR Unknown node nobody\r\n");
    assert_eq!(raw.line_after("CLUSTER LINKS"), "*4\r\n");

    let mut raw = cluster.node(0).connect();
    cluster.nodes[2].take().expect("it runs").kill();
    let dead = format!("{}@", cluster.addresses[2]);
    until(|| {
        text(&mut raw, "CLUSTER NODES")
            .lines()
            .any(|line| line.contains(&dead) && line.contains(" master,fail "))
            .then_some(())
    });

    raw.ask("SET bar 2", "+OK\r\n");
    raw.ask("WAIT 1 0", ":1\r\n");
    raw.ask("WAIT 2 50", ":1\r\n");
}

#[test]
#[ignore = "long: run with --ignored"]
fn uncommitted_writes_emit_no_events() {
    let mut cluster = Cluster::start_with(&["--notify-keyspace-events", "KEA"]);
    cluster.settle();
    let mut listener = cluster.node(0).connect();
    let subscribed = "*3\r\n$9\r\nsubscribe\r\n$18\r\n__keyevent@0__:set\r\n:1\r\n";
    listener.ask("SUBSCRIBE __keyevent@0__:set", subscribed);
    let event = |key: &str| format!("*3\r\n$7\r\nmessage\r\n$18\r\n__keyevent@0__:set\r\n${}\r\n{key}\r\n", key.len());
    let mut writer = cluster.node(0).connect();
    writer.ask("SET bar 1", "+OK\r\n");
    listener.expect(event("bar"));
    for node in &mut cluster.nodes[1..] {
        node.take().expect("it runs").kill();
    }

    writer.send("SET {bar}lost 1\r\n");
    assert!(!writer.rest().contains("OK"));
    for at in 1..NODES {
        cluster.revive(at);
    }

    cluster.settle();
    cluster.node(0).connect().ask("SET {bar}kept 1", "+OK\r\n");
    listener.expect(event("{bar}kept"));
}
