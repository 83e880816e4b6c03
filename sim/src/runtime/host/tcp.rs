//! Simulated TCP, with a pair of byte pipes per connection.
//!
//! Data arrives in order but may be delayed and fragmented, and a stalled reader applies backpressure to the writer.
//! Faults come from [`Faults::segment`](crate::fault::Faults::segment) and from partitions requested by the workload:
//!
//! | event | the peer sees |
//! |---|---|
//! | a socket is closed, or its process dies | the data already sent, then EOF; a reset if it keeps writing |
//! | a power loss | silence; a reset once the machine is back and gets a segment |
//! | a partition | nothing until it heals, then all data |
//! | a lost segment | a reset, at both ends |
//!
//! The world owns all socket state and handles are just IDs, so a crash also closes any sockets the process leaked.
//!
//! **Limit:** a one-way partition does not block acknowledgements, so traffic continues in the other direction.

use super::machine::OUTSIDE;
use super::{now_ns, process, sleep_until, world};
use crate::base::chooser::roll;
use crate::base::trace::Event;
use crate::runtime::world::{Caller, World, caller};
use aidb_engine::base::hash::hash64;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::task::{Context, Poll, Waker};

/// Maximum bytes in flight per direction.
const WINDOW_BYTES: usize = 64 << 10;
/// Minimum segment latency.
const LATENCY_NS_MIN: u64 = 30_000;
/// The connect retry interval, and the maximum number of attempts.
const RETRY_NS: u64 = 1_000_000_000;
const ATTEMPTS_MAX: u32 = 120;
/// One in this many reads returns only part of a segment.
const SHORT_READ_ONE_IN: u64 = 8;
/// One in this many writes is short.
const SHORT_WRITE_ONE_IN: u64 = 32;
/// The first ephemeral port.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;
/// The address that represents clients in the fault plan.
const CLIENTS: u8 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SocketState {
    Open,
    /// Incoming segments are answered with a reset.
    Closed,
    /// The machine has lost power, so incoming segments get no response.
    PoweredOff,
}

/// One end of a connection, including the data in flight towards it. Socket `n`'s peer is `n ^ 1`.
struct Socket {
    node: u8,
    address: SocketAddr,
    state: SocketState,
    /// Incoming segments, each with its arrival time.
    segments: VecDeque<(u64, Vec<u8>)>,
    bytes: usize,
    /// The latest arrival time scheduled so far, which is used to keep segments in order.
    last_arrival_ns: u64,
    eof_at_ns: Option<u64>,
    reset_at_ns: Option<u64>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Socket {
    fn new(node: u8, address: SocketAddr) -> Socket {
        let state = SocketState::Open;
        let segments = VecDeque::new();
        let eof_at_ns = None;
        let reset_at_ns = None;
        let reader = None;
        let writer = None;
        Socket { node, address, state, segments, bytes: 0, last_arrival_ns: 0, eof_at_ns, reset_at_ns, reader, writer }
    }

    fn wake(&mut self) {
        for waker in [self.reader.take(), self.writer.take()].into_iter().flatten() {
            waker.wake();
        }
    }

    /// Schedules a reset to arrive at `at_ns`, or after the segments already in flight if that is later.
    fn reset(&mut self, at_ns: u64) {
        self.reset_at_ns.get_or_insert(at_ns.max(self.last_arrival_ns));
        self.wake();
    }
}

/// The connections that a listener has not accepted yet.
struct Backlog {
    node: u8,
    address: SocketAddr,
    waiting: VecDeque<usize>,
    acceptor: Option<Waker>,
}

/// The state of every socket in the simulation.
#[derive(Default)]
pub struct Tcp {
    sockets: Vec<Socket>,
    /// The connecting ends of the links on which nodes forward their clients.
    forwarding_links: Vec<usize>,
    listeners: BTreeMap<usize, Backlog>,
    /// A counter from which listener IDs and ephemeral ports are allocated.
    last_id: usize,
    /// Counts reads and writes.
    transfers: u64,
    /// When each workload-requested partition heals, by sender and receiver.
    pub cuts: BTreeMap<(u8, u8), u64>,
    /// Maximum bytes accepted per write, if the workload sets a limit.
    pub segment_bytes_max: Option<u32>,
}

/// The open sockets of `node` that lead to `peer`, among those that have the given numbers or belong to a link that
/// carries forwarded clients.
#[derive(Clone)]
pub struct SocketFilter {
    pub numbers: std::ops::Range<usize>,
    pub node: u8,
    pub peer: u8,
}

impl Tcp {
    /// Returns the number that the next socket gets.
    pub fn next_socket(&self) -> usize {
        self.sockets.len()
    }

    fn select(&self, filter: &SocketFilter) -> Vec<usize> {
        let mut sockets = self.sockets_on(filter.node, SocketState::Open);
        let is_chosen =
            |socket: &usize| filter.numbers.contains(socket) || self.forwarding_links.contains(&(socket & !1));
        sockets.retain(|socket| is_chosen(socket) && self.sockets[socket ^ 1].node == filter.peer);
        sockets
    }

    /// Delays whatever is sent to these sockets from now on.
    pub fn delay_input(&mut self, filter: &SocketFilter, until_ns: u64) {
        for socket in self.select(filter) {
            let socket = &mut self.sockets[socket];
            socket.last_arrival_ns = socket.last_arrival_ns.max(until_ns);
        }
    }

    /// Breaks the connections of these sockets, which lose their unread input. They notice at `at_ns`, and their peers
    /// at `peer_at_ns`.
    pub fn sever(&mut self, filter: &SocketFilter, at_ns: u64, peer_at_ns: u64) {
        for socket in self.select(filter) {
            self.sockets[socket ^ 1].reset(peer_at_ns);
            let socket = &mut self.sockets[socket];
            socket.segments.clear();
            socket.bytes = 0;
            socket.eof_at_ns = None;
            socket.reset_at_ns = Some(at_ns);
            socket.wake();
        }
    }

    fn free_port(&mut self) -> u16 {
        self.last_id += 1;
        FIRST_EPHEMERAL_PORT + (self.last_id % 20_000) as u16
    }

    /// Returns when a segment sent now will arrive, or `None` if it is lost.
    fn arrival(&self, world: &World, (from, to): (u8, u8)) -> Option<u64> {
        let core = &mut *world.core.borrow_mut();
        let address = |node| if node == OUTSIDE { CLIENTS } else { node };
        world.survey_frame(core, (address(from), address(to)), None);
        let delay_ns = core.faults.segment((address(from), address(to)), core.now_ns, world.machines.borrow().nodes);
        core.trace_faults();
        Some((core.now_ns + delay_ns?).max(self.cuts.get(&(from, to)).copied().unwrap_or(0)) + LATENCY_NS_MIN)
    }

    /// Like [`arrival`](Self::arrival), for a segment from `socket` to its peer that is retransmitted if lost.
    fn arrival_at_peer(&self, world: &World, socket: usize) -> u64 {
        let local = &self.sockets[socket];
        let peer = &self.sockets[socket ^ 1];
        let retransmit_ns = || world.core.borrow().now_ns + RETRY_NS;
        self.arrival(world, (local.node, peer.node)).unwrap_or_else(retransmit_ns).max(peer.last_arrival_ns)
    }

    fn shut_down(&mut self, world: &World, socket: usize) {
        if self.sockets[socket ^ 1].eof_at_ns.is_none() && self.sockets[socket].reset_at_ns.is_none() {
            let at_ns = self.arrival_at_peer(world, socket);
            let peer = &mut self.sockets[socket ^ 1];
            peer.eof_at_ns = Some(at_ns);
            peer.last_arrival_ns = at_ns;
            peer.wake();
        }
    }

    fn close(&mut self, world: &World, socket: usize) {
        self.shut_down(world, socket);
        self.refuse(world, socket);
    }

    /// Marks a socket as closed, so that further data triggers a reset. Sends the reset now if it has unread data.
    fn refuse(&mut self, world: &World, socket: usize) {
        self.sockets[socket].state = SocketState::Closed;
        if !std::mem::take(&mut self.sockets[socket].segments).is_empty() {
            self.sockets[socket].bytes = 0;
            let at_ns = self.arrival_at_peer(world, socket);
            self.sockets[socket ^ 1].reset(at_ns);
        }
    }

    fn sockets_on(&self, node: u8, state: SocketState) -> Vec<usize> {
        (0..self.sockets.len())
            .filter(|at| (self.sockets[*at].node, self.sockets[*at].state) == (node, state))
            .collect()
    }
}

#[cfg(feature = "turmoil")]
impl Tcp {
    /// Holds back what two nodes send to each other until `until_ns` or later.
    pub(crate) fn partition(&mut self, a: u8, b: u8, until_ns: u64) {
        for link in [(a, b), (b, a)] {
            let end_ns = self.cuts.entry(link).or_default();
            // Leave room to add latencies to a partition that never ends.
            *end_ns = until_ns.clamp(*end_ns, u64::MAX / 2);
        }
    }

    /// Ends all partitions except those in `kept`, and delivers what they have delayed.
    pub(crate) fn heal(&mut self, kept: &BTreeMap<(u8, u8), u64>, now_ns: u64) {
        self.cuts.retain(|link, _| kept.contains_key(link));
        for index in 0..self.sockets.len() {
            if kept.contains_key(&(self.sockets[index ^ 1].node, self.sockets[index].node)) {
                continue;
            }
            let socket = &mut self.sockets[index];
            let arrivals = socket.segments.iter_mut().map(|(at_ns, _)| at_ns).chain([&mut socket.last_arrival_ns]);
            for at_ns in arrivals.chain(&mut socket.eof_at_ns).chain(&mut socket.reset_at_ns) {
                *at_ns = now_ns.min(*at_ns);
            }
            socket.wake();
        }
    }

    /// Resets both ends of every connection of `node`.
    pub(crate) fn reset_all(&mut self, node: u8, now_ns: u64) {
        for socket in self.sockets_on(node, SocketState::Open) {
            self.sockets[socket].reset(now_ns);
            self.sockets[socket ^ 1].reset(now_ns);
        }
    }
}

impl World {
    /// Closes a dead process's sockets. After a power loss, the peers are not notified.
    pub(crate) fn close_sockets(&self, node: u8, has_lost_power: bool) {
        let handler = {
            let mut machines = self.machines.borrow_mut();
            machines.get(node).is_on &= !has_lost_power;
            machines.get(node).terminate.take()
        };
        drop(handler);
        let tcp = &mut *self.tcp.borrow_mut();
        tcp.listeners.retain(|_, listener| listener.node != node);
        for socket in tcp.sockets_on(node, SocketState::Open) {
            match has_lost_power {
                true => tcp.sockets[socket].state = SocketState::PoweredOff,
                false => tcp.close(self, socket),
            }
        }
    }

    /// Powers a machine on. Traffic on its previous connections gets a reset unless its address has changed.
    pub(crate) fn boot(&self, node: u8) {
        self.machines.borrow_mut().get(node).is_on = true;
        let ip = self.machines.borrow().address(node);
        let tcp = &mut *self.tcp.borrow_mut();
        for socket in tcp.sockets_on(node, SocketState::PoweredOff) {
            if tcp.sockets[socket].address.ip() == ip {
                tcp.refuse(self, socket);
            }
        }
    }
}

/// A listening socket.
#[derive(Debug)]
pub struct Listener {
    number: usize,
    address: SocketAddr,
}

impl Listener {
    /// Listens on `address` on the current fiber's machine.
    ///
    /// # Errors
    /// Fails if the address does not belong to this machine or is already in use.
    pub fn bind(mut address: SocketAddr) -> io::Result<Listener> {
        let world = world();
        let node = process(&world).node;
        let tcp = &mut *world.tcp.borrow_mut();
        if world.machines.borrow().owner(address.ip(), node) != Some(node) {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        }
        if address.port() == 0 {
            address.set_port(tcp.free_port());
        }
        if tcp.listeners.values().any(|other| other.listens_on(node, address)) {
            return Err(io::ErrorKind::AddrInUse.into());
        }

        tcp.last_id += 1;
        tcp.listeners.insert(tcp.last_id, Backlog { node, address, waiting: VecDeque::new(), acceptor: None });
        Ok(Listener { number: tcp.last_id, address })
    }

    /// Returns the local address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Polls for the next connection, and returns it with the peer's address.
    pub fn poll_accept(&self, context: &mut Context<'_>) -> Poll<(Stream, SocketAddr)> {
        let world = world();
        let tcp = &mut *world.tcp.borrow_mut();
        let Some(backlog) = tcp.listeners.get_mut(&self.number) else { return Poll::Pending };
        let Some(socket) = backlog.waiting.pop_front() else {
            backlog.acceptor = Some(context.waker().clone());
            return Poll::Pending;
        };
        Poll::Ready((Stream { socket }, tcp.sockets[socket ^ 1].address))
    }
}

impl Backlog {
    fn listens_on(&self, node: u8, address: SocketAddr) -> bool {
        let local = self.address.ip();
        let other = address.ip();
        (self.node, self.address.port()) == (node, address.port())
            && (local == other || local.is_unspecified() || other.is_unspecified())
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let Caller::Fiber(world, _) = caller() else { return };
        let tcp = &mut *world.tcp.borrow_mut();
        let waiting = tcp.listeners.remove(&self.number).map(|backlog| backlog.waiting);
        for socket in waiting.into_iter().flatten() {
            tcp.close(&world, socket);
        }
    }
}

/// One end of a connection.
#[derive(Debug)]
pub struct Stream {
    socket: usize,
}

impl Stream {
    /// Connects to `address` from the current fiber's machine.
    ///
    /// # Errors
    /// Fails if nothing is listening on `address`, or if the machine does not respond for two minutes.
    pub async fn connect(address: SocketAddr) -> io::Result<Stream> {
        for _ in 0..ATTEMPTS_MAX {
            sleep_until(now_ns() + round_trip_ns(address).unwrap_or(RETRY_NS)).await;
            match Stream::open(address) {
                Some(opened) => return opened,
                None => sleep_until(now_ns() + RETRY_NS).await,
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    /// Completes the handshake. Returns `None` if no machine responds.
    fn open(address: SocketAddr) -> Option<io::Result<Stream>> {
        let world = world();
        let from = process(&world).node;
        let is_forwarding_link = {
            let core = world.core.borrow();
            let forwards = |task: &str| task.ends_with("shared-link") || task.ends_with("dedicated-link");
            core.current.is_some_and(|fiber| forwards(&core.threads[fiber as usize].name))
        };
        let tcp = &mut *world.tcp.borrow_mut();
        let machines = &mut *world.machines.borrow_mut();
        let to = machines.owner(address.ip(), from).filter(|to| machines.get(*to).is_on)?;
        let local = SocketAddr::new(machines.address(from), tcp.free_port());
        let socket = tcp.sockets.len();
        let Some(backlog) = tcp.listeners.values_mut().find(|listener| listener.listens_on(to, address)) else {
            return Some(Err(io::ErrorKind::ConnectionRefused.into()));
        };
        tcp.sockets.extend([Socket::new(from, local), Socket::new(to, address)]);
        if is_forwarding_link {
            tcp.forwarding_links.push(socket);
        }
        backlog.waiting.push_back(socket + 1);
        if let Some(acceptor) = backlog.acceptor.take() {
            acceptor.wake();
        }
        Some(Ok(Stream { socket }))
    }

    /// Returns the local address.
    pub fn address(&self) -> SocketAddr {
        world().tcp.borrow().sockets[self.socket].address
    }

    /// Reads into `buffer`, and returns the number of bytes read, or 0 at EOF.
    ///
    /// # Errors
    /// The connection was reset.
    pub fn poll_read(&self, context: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let Caller::Fiber(world, me) = caller() else { return Poll::Ready(Ok(0)) };
        world.switch_point(me);
        let now_ns = world.core.borrow().now_ns;
        let tcp = &mut *world.tcp.borrow_mut();
        let local = &mut tcp.sockets[self.socket];
        let due_ns = local.segments.front().map(|(at_ns, _)| *at_ns).or(local.eof_at_ns).or(local.reset_at_ns);
        if due_ns.is_none_or(|due_ns| due_ns > now_ns) {
            if let Some(due_ns) = due_ns {
                world.poll_again_at(due_ns);
            }
            local.reader = Some(context.waker().clone());
            return Poll::Pending;
        }

        if local.segments.is_empty() {
            return Poll::Ready(local.eof_at_ns.map(|_| 0).ok_or_else(|| io::ErrorKind::ConnectionReset.into()));
        }
        tcp.transfers += 1;
        let bits = roll(world.seed(), "read", tcp.transfers);
        let mut count = 0;

        while let Some((_, bytes)) =
            local.segments.front_mut().filter(|(at_ns, _)| *at_ns <= now_ns && count < buffer.len())
        {
            let available = bytes.len().min(buffer.len() - count);
            let is_split = bits.is_multiple_of(SHORT_READ_ONE_IN);
            let len = if is_split { 1 + (bits >> 8) as usize % available } else { available };
            buffer[count..count + len].copy_from_slice(bytes.drain(..len).as_slice());
            count += len;
            if bytes.is_empty() {
                local.segments.pop_front();
            }
            if is_split {
                break;
            }
        }

        local.bytes -= count;
        if let Some(writer) = tcp.sockets[self.socket ^ 1].writer.take() {
            writer.wake();
        }
        Poll::Ready(Ok(count))
    }

    /// Writes some or all of `bytes`, and returns the number of bytes written.
    ///
    /// # Errors
    /// The connection was reset.
    pub fn poll_write(&self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Caller::Fiber(world, me) = caller() else { return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())) };
        world.switch_point(me);
        let now_ns = world.core.borrow().now_ns;
        let tcp = &mut *world.tcp.borrow_mut();
        let local = self.socket;
        let peer = self.socket ^ 1;
        let reset_at_ns = tcp.sockets[local].reset_at_ns;
        if reset_at_ns.is_some_and(|at_ns| at_ns <= now_ns) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }

        if tcp.sockets[peer].bytes >= WINDOW_BYTES {
            if let Some(at_ns) = reset_at_ns {
                world.poll_again_at(at_ns);
            }
            tcp.sockets[local].writer = Some(context.waker().clone());
            return Poll::Pending;
        }

        let bytes_max = tcp.segment_bytes_max.map_or(WINDOW_BYTES, |bytes| (bytes as usize).clamp(1, WINDOW_BYTES));
        let bytes = &bytes[..bytes.len().min(bytes_max)];
        let link = (tcp.sockets[local].node, tcp.sockets[peer].node);
        if bytes.is_empty() || reset_at_ns.is_some() {
            return Poll::Ready(Ok(bytes.len()));
        }

        tcp.transfers += 1;
        let bits = roll(world.seed(), "write", tcp.transfers);
        let bytes =
            if bits.is_multiple_of(SHORT_WRITE_ONE_IN) { &bytes[..=(bits >> 8) as usize % bytes.len()] } else { bytes };
        let hash = if world.machines.borrow().are_apart { bytes.len() as u64 } else { hash64(bytes, 0) };
        let describe =
            || format!("{} bytes to {}: {}", bytes.len(), link.1, bytes[..bytes.len().min(40)].escape_ascii());
        world.core.borrow_mut().event_named(Event::Send, local as u64, hash, describe);

        match tcp.arrival(&world, link) {
            None => {
                for socket in [local, peer] {
                    tcp.sockets[socket].reset(now_ns + LATENCY_NS_MIN);
                }
            }
            Some(at_ns) if tcp.sockets[peer].state == SocketState::Closed => {
                let reply_ns = tcp.arrival_at_peer(&world, peer);
                tcp.sockets[local].reset(at_ns.max(reply_ns));
            }
            Some(at_ns) => {
                let peer = &mut tcp.sockets[peer];
                peer.last_arrival_ns = at_ns.max(peer.last_arrival_ns);
                peer.bytes += bytes.len();
                peer.segments.push_back((peer.last_arrival_ns, bytes.to_vec()));
                if let Some(reader) = peer.reader.take() {
                    reader.wake();
                }
            }
        }
        Poll::Ready(Ok(bytes.len()))
    }

    /// Shuts down the write half, so that the peer sees EOF.
    pub fn shut_down(&self) {
        if let Caller::Fiber(world, _) = caller() {
            world.tcp.borrow_mut().shut_down(&world, self.socket);
        }
    }
}

/// Returns the handshake's round-trip time, or `None` if either segment is lost.
fn round_trip_ns(address: SocketAddr) -> Option<u64> {
    let world = world();
    let from = process(&world).node;
    let tcp = world.tcp.borrow();
    let now_ns = world.core.borrow().now_ns;
    let to = world.machines.borrow().owner(address.ip(), from)?;
    Some(tcp.arrival(&world, (from, to))?.max(tcp.arrival(&world, (to, from))?) - now_ns)
}

impl Drop for Stream {
    fn drop(&mut self) {
        // A dying fiber can skip this, because `close_sockets` cleans up after its process.
        if let Caller::Fiber(world, _) = caller() {
            world.tcp.borrow_mut().close(&world, self.socket);
        }
    }
}
