//! [`Stage`]: three nodes, their faults, and the checks of each message.
//!
//! Each node continuously sends a few [`Letter`]s to every other one. A letter contains its sender, receiver and position, and its other
//! bytes follow from these. So the receiver can check that it is whole and in its place. A violation is recorded and ends the run at its
//! next step.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use aidb::env::{Net, NodeId};
use aidb::server::config::Config;
use aidb::server::{Links, Members, PeerIdentities};
use bytes::Bytes;
use tokio::time::sleep;

use super::stranger::intrude;
use super::wire::{Faults, Socket, host};

pub(super) const NODES: RangeInclusive<u64> = 1..=3;
/// The maximum time from the last fault until all nodes are connected.
pub(super) const HEALED_IN: Duration = Duration::from_secs(5);
/// The maximum time until a silent peer is detected.
const NOTICED_IN: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_millis(10);
/// The interval between two rounds of letters.
const ROUND: Duration = Duration::from_millis(80);
const LETTERS_A_ROUND: u64 = 3;
/// The maximum of queued bytes for a node: the limit of the links, and the one message that exceeds it.
const WAITING_BYTES_MAX: usize = (16 << 20) + FLOOD_BYTES;
const FLOOD_BYTES: usize = 256 << 10;
/// A directory in memory: nodes sync their files, and these tests have no power loss.
const MEMORY: &str = "/dev/shm";
/// The sender in the letters of strangers.
const STRANGER: u64 = 9;

/// The process that starts in the place of a node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum As {
    Itself,
    /// With the node's number, and different data.
    WithOtherData,
    /// With its data, and a different list of nodes.
    OfAnotherList,
}

/// The head of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Letter {
    from: u64,
    to: u64,
    /// The number of starts of the sender and its connections.
    connection: u64,
    number: u64,
}

impl Letter {
    fn write(self) -> Vec<u8> {
        let sum = mix(mix(self.from << 32 | self.to) ^ self.connection << 32 ^ self.number);
        let words = if sum.is_multiple_of(100) { 10_000 } else { sum % 100 };
        let head = [self.from, self.to, self.connection, self.number].map(u64::to_le_bytes).concat();
        [head, sum.to_le_bytes().repeat(words as usize)].concat()
    }

    fn read(message: &[u8]) -> Option<Letter> {
        let word = |index: usize| Some(u64::from_le_bytes(message.get(8 * index..8 * index + 8)?.try_into().ok()?));
        let letter = Letter { from: word(0)?, to: word(1)?, connection: word(2)?, number: word(3)? };
        (letter.write() == message).then_some(letter)
    }
}

/// Spreads the bits of a number.
fn mix(mut number: u64) -> u64 {
    number = (number ^ number >> 30).wrapping_add(0x9e37_79b9_7f4a_7c15).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    number = (number ^ number >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ number >> 31
}

/// A message that is counted while it takes memory.
struct Flood(Arc<AtomicUsize>);

impl AsRef<[u8]> for Flood {
    fn as_ref(&self) -> &[u8] {
        static BYTES: [u8; FLOOD_BYTES] = [0; FLOOD_BYTES];
        &BYTES
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        self.0.fetch_sub(FLOOD_BYTES, Ordering::Relaxed);
    }
}

/// The observations of all nodes.
#[derive(Default)]
struct Post {
    /// The number of letters between two nodes.
    sent: BTreeMap<(u64, u64), u64>,
    /// The last one that arrived on each connection: sender, receiver, connection.
    arrived: BTreeMap<(u64, u64, u64), u64>,
    /// The newest letter between two nodes.
    newest: BTreeMap<(u64, u64), u64>,
    connections: BTreeMap<(u64, u64), u64>,
    up: BTreeSet<(u64, u64)>,
    /// The nodes that strangers have replaced.
    strangers: BTreeSet<u64>,
    story: String,
    failure: Option<String>,
}

impl Post {
    fn tell(&mut self, what: &str) {
        let at = turmoil::sim_elapsed().unwrap_or_default().as_micros();
        self.story += &format!("{at} us, {what}\n");
    }

    fn fail(&mut self, why: String) {
        self.failure.get_or_insert(why);
    }

    /// Checks a message that arrived at `node`.
    fn arrive(&mut self, node: u64, message: &[u8]) {
        let Some(letter) = Letter::read(message) else {
            return self.fail(format!("node {node} got {} bytes that nobody sent", message.len()));
        };
        let Letter { from, to, connection, number } = letter;
        self.tell(&format!("{from} to {to}: {number}"));
        if to != node {
            self.fail(format!("node {node} got {letter:?}"));
        }
        if [from, to].iter().any(|node| *node == STRANGER || self.strangers.contains(node)) {
            self.fail(format!("a stranger was listened to, or told something: {letter:?}"));
        }
        if number > self.sent.get(&(from, to)).copied().unwrap_or(0) {
            self.fail(format!("{letter:?} was never sent"));
        }
        let last = self.arrived.insert((from, to, connection), number).unwrap_or(0);
        if number <= last {
            self.fail(format!("{letter:?} came after number {last}"));
        }
        let newest = self.newest.entry((from, to)).or_default();
        *newest = number.max(*newest);
    }

    /// Records the connections of a node.
    fn look(&mut self, node: u64, links: &Links) {
        for other in NODES.filter(|other| *other != node) {
            let way = (node, other);
            let is_up = links.is_up(NodeId(other));
            if is_up && self.up.insert(way) {
                *self.connections.entry(way).or_default() += 1;
                self.tell(&format!("{node} has found {other}"));
            } else if !is_up && self.up.remove(&way) {
                self.tell(&format!("{node} has lost {other}"));
            }
        }
    }

    fn next(&mut self, from: u64, to: u64) -> Letter {
        let number = self.sent.entry((from, to)).or_default();
        *number += 1;
        Letter { from, to, connection: self.connections.get(&(from, to)).copied().unwrap_or(0), number: *number }
    }
}

/// The state that the nodes share with the test.
struct World {
    post: Mutex<Post>,
    dir: tempfile::TempDir,
    faults: [Faults; 3],
    /// Bytes of [`Stage::flood`] in memory.
    flood: Arc<AtomicUsize>,
    /// The node that receives them; 0 for none.
    flooded: AtomicU64,
}

impl World {
    fn post(&self) -> MutexGuard<'_, Post> {
        self.post.lock().expect("nobody panics with it")
    }

    fn faults(&self, node: u64) -> &Faults {
        &self.faults[node as usize - 1]
    }

    /// Sends to all others until the node is stopped.
    async fn live(self: Arc<Self>, node: u64, who: As) -> turmoil::Result {
        let members = members(node, who);
        let (data, identity) = if who == As::WithOtherData { ("other", 70 + node) } else { ("data", 10 + node) };
        let dir = self.dir.path().join(format!("{data}{node}"));
        std::fs::create_dir_all(&dir)?;
        let links = Links::new(members);
        let socket = Socket::bind(port(node) + 10_000, self.faults(node).clone()).await?;
        let (world, looking, looked_at) = (self.clone(), self.clone(), links.clone());
        let receive = move |message: &[u8]| {
            if message.len() != FLOOD_BYTES {
                world.post().arrive(node, message);
            }
            true
        };
        links.start(socket, PeerIdentities::open(&dir, identity, || false)?, receive, move || {
            looking.post().look(node, &looked_at)
        });
        loop {
            for to in NODES.filter(|other| *other != node) {
                for _ in 0..LETTERS_A_ROUND {
                    let letter = self.post().next(node, to);
                    links.send(NodeId(to), letter.write().into());
                }
                if self.flooded.load(Ordering::Relaxed) == to {
                    (0..40).for_each(|_| links.send(NodeId(to), self.drop_of_flood()));
                }
            }
            sleep(ROUND).await;
        }
    }

    fn drop_of_flood(&self) -> Bytes {
        self.flood.fetch_add(FLOOD_BYTES, Ordering::Relaxed);
        Bytes::from_owner(Flood(self.flood.clone()))
    }
}

fn port(node: u64) -> u16 {
    7000 + node as u16
}

fn members(node: u64, who: As) -> Members {
    let nodes = if who == As::OfAnotherList { 1..=4 } else { NODES };
    let list: Vec<String> = nodes.map(|node| format!("127.0.0.1:{}", port(node))).collect();
    let mut config = Config::default();
    for (name, value) in [("cluster-nodes", list.join(",")), ("port", port(node).to_string())] {
        config.set(name, &value).expect("a setting that exists");
    }
    Members::of(&config).expect("a good list").expect("a list")
}

/// See the module.
pub(super) struct Stage {
    simulation: turmoil::Sim<'static>,
    world: Arc<World>,
    who: [Arc<Mutex<As>>; 3],
    name: &'static str,
    seed: u64,
    draws: u64,
}

impl Stage {
    /// Starts the three nodes.
    pub(super) fn new(name: &'static str, seed: u64) -> Stage {
        let mut simulation = turmoil::Builder::new()
            .rng_seed(seed)
            .tick_duration(TICK)
            .tcp_capacity(16)
            .max_message_latency(Duration::from_millis(50))
            .build();
        let world = Arc::new(World {
            post: Mutex::default(),
            dir: tempfile::tempdir_in(MEMORY).expect("room for a directory"),
            faults: Default::default(),
            flood: Arc::default(),
            flooded: AtomicU64::new(0),
        });
        let who = [(); 3].map(|()| Arc::new(Mutex::new(As::Itself)));
        for (node, who) in NODES.zip(who.clone()) {
            let world = world.clone();
            simulation
                .host(host(port(node)), move || world.clone().live(node, *who.lock().expect("nobody panics with it")));
        }
        Stage { simulation, world, who, name, seed, draws: 0 }
    }

    /// Returns the recorded events.
    pub(super) fn story(&self) -> String {
        self.world.post().story.clone()
    }

    fn fail(&self, why: &str) -> ! {
        let story = self.story();
        let end: Vec<&str> = story.lines().rev().take(40).collect();
        panic!("{} with seed {}: {why}; before that, the last first:\n{}", self.name, self.seed, end.join("\n"));
    }

    /// Returns a number below `count`.
    pub(super) fn draw(&mut self, count: u64) -> u64 {
        self.draws += 1;
        mix(self.seed << 32 ^ self.draws) % count
    }

    pub(super) fn draw_node(&mut self) -> u64 {
        1 + self.draw(3)
    }

    pub(super) fn draw_two(&mut self) -> (u64, u64) {
        let node = self.draw_node();
        (node, 1 + (node + self.draw(2)) % 3)
    }

    /// Advances the simulation by a tick. Returns whether no stranger is left.
    fn step(&mut self) -> bool {
        let is_finished = self.simulation.step().unwrap_or_else(|error| self.fail(&error.to_string()));
        let failure = self.world.post().failure.take();
        if let Some(why) = failure {
            self.fail(&why);
        }
        // Two nodes queue messages for a third one.
        let waiting = self.world.flood.load(Ordering::Relaxed);
        if waiting > 2 * WAITING_BYTES_MAX {
            self.fail(&format!("{waiting} bytes wait for a node that reads slowly"));
        }
        is_finished
    }

    /// Advances the simulation by a random time, in milliseconds.
    pub(super) fn run(&mut self, least: u64, most: u64) {
        let time = Duration::from_millis(least + self.draw(most - least));
        let end = self.simulation.elapsed() + time;
        while self.simulation.elapsed() < end {
            self.step();
        }
    }

    fn until(&mut self, within: Duration, what: &str, holds: impl Fn(&Post) -> bool) {
        let end = self.simulation.elapsed() + within;
        while !holds(&self.world.post()) {
            if self.simulation.elapsed() > end {
                let up = format!("{:?}", self.world.post().up);
                self.fail(&format!("{what} did not happen within {within:?}; connected are {up}"));
            }
            self.step();
        }
    }

    fn until_heard(&mut self, nodes: &[u64], within: Duration) {
        let ways = nodes.iter().flat_map(|from| nodes.iter().map(move |to| (*from, *to)));
        let ways: Vec<_> = ways.filter(|(from, to)| from != to).collect();
        let sent = self.world.post().sent.clone();
        self.until(within, &format!("news between {nodes:?}"), |post| {
            ways.iter().all(|way| post.up.contains(way) && post.newest.get(way) > sent.get(way))
        });
    }

    /// Checks that all nodes are soon connected, and receive new letters.
    pub(super) fn heals(&mut self) {
        self.until_heard(&NODES.collect::<Vec<_>>(), HEALED_IN);
    }

    /// Checks that these nodes receive each other's letters without delay.
    pub(super) fn talk(&mut self, nodes: &[u64]) {
        self.until_heard(nodes, Duration::from_millis(500));
    }

    /// Waits until a node detects that another one is unreachable.
    pub(super) fn until_apart(&mut self, node: u64, other: u64) {
        self.until(NOTICED_IN, &format!("{node} losing {other}"), |post| !post.up.contains(&(node, other)));
    }

    pub(super) fn reset(&mut self, node: u64) {
        self.world.faults(node).reset.notify_waiters();
    }

    fn note_cut(&self, node: u64, other: u64) {
        [node, other].iter().for_each(|node| self.world.faults(*node).is_cut.store(true, Ordering::Relaxed));
    }

    /// Drops all messages between two nodes.
    pub(super) fn cut(&mut self, node: u64, other: u64) {
        self.note_cut(node, other);
        self.simulation.partition(host(port(node)), host(port(other)));
    }

    /// Drops the messages from `node` to `other`.
    pub(super) fn cut_one_way(&mut self, node: u64, other: u64) {
        self.note_cut(node, other);
        self.simulation.partition_oneway(host(port(node)), host(port(other)));
    }

    /// Delays all messages between two nodes.
    pub(super) fn hold(&mut self, node: u64, other: u64) {
        self.simulation.hold(host(port(node)), host(port(other)));
    }

    /// Repairs the network; delayed messages arrive.
    pub(super) fn mend(&mut self) {
        for node in NODES {
            (1..node).for_each(|other| self.simulation.release(host(port(node)), host(port(other))));
            self.world.faults(node).is_cut.store(false, Ordering::Relaxed);
            self.world.faults(node).is_slow.store(false, Ordering::Relaxed);
        }
        self.world.flooded.store(0, Ordering::Relaxed);
    }

    /// Lets a node read its connections slowly.
    pub(super) fn read_slowly(&mut self, node: u64) {
        self.world.faults(node).is_slow.store(true, Ordering::Relaxed);
    }

    /// Lets the others send more to a node than it can read.
    pub(super) fn flood(&mut self, node: u64) {
        self.world.flooded.store(node, Ordering::Relaxed);
    }

    /// Stops a node. Its connections end first, because tokio drops tasks in a different order in each run.
    pub(super) fn stop(&mut self, node: u64) {
        self.reset(node);
        self.step();
        self.simulation.crash(host(port(node)));
        let mut post = self.world.post();
        post.up.retain(|(from, _)| *from != node);
        post.strangers.remove(&node);
    }

    /// Stops a node without any message to the others, not even a closed connection.
    pub(super) fn lose_power(&mut self, node: u64) {
        let others = NODES.filter(|other| *other != node);
        others.clone().for_each(|other| self.cut(node, other));
        self.stop(node);
        self.mend();
    }

    /// Restarts a node.
    pub(super) fn start(&mut self, node: u64, who: As) {
        *self.who[node as usize - 1].lock().expect("nobody panics with it") = who;
        if who != As::Itself {
            self.world.post().strangers.insert(node);
        }
        self.simulation.bounce(host(port(node)));
    }

    /// Lets strangers connect to a node until it has refused all of them.
    pub(super) fn send_strangers(&mut self, node: u64) {
        let letter = Letter { from: STRANGER, to: node, connection: 0, number: 1 };
        let other = 1 + node % 3;
        self.simulation.client("stranger", intrude(port(node) + 10_000, NodeId(node), NodeId(other), letter.write()));
        while !self.step() {}
    }
}
