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
use aidb::base::hash::hash64;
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
/// One read in this many returns only a part of a segment.
const SPLIT_ONE_IN: u64 = 8;
/// One write in this many takes only a part of its bytes.
const SHORT_ONE_IN: u64 = 32;
/// The first ephemeral port.
const FIRST_FREE_PORT: u16 = 32_768;
/// The address that represents clients in the fault plan.
const CLIENTS: u8 = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SocketState {
    Open,
    /// Its machine answers segments with a reset.
    Closed,
    /// Its machine has lost power.
    PoweredOff,
}

/// One end of a connection, with the bytes on their way to it. The peer of socket `n` is `n ^ 1`.
struct Socket {
    node: u8,
    address: SocketAddr,
    state: SocketState,
    /// Segments, each with the time of its arrival.
    segments: VecDeque<(u64, Vec<u8>)>,
    bytes: usize,
    /// The latest arrival so far.
    last_ns: u64,
    ends_ns: Option<u64>,
    resets_ns: Option<u64>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Socket {
    fn new(node: u8, address: SocketAddr) -> Socket {
        let state = SocketState::Open;
        let segments = VecDeque::new();
        let ends_ns = None;
        let resets_ns = None;
        let reader = None;
        let writer = None;
        Socket { node, address, state, segments, bytes: 0, last_ns: 0, ends_ns, resets_ns, reader, writer }
    }

    fn wake(&mut self) {
        for waker in [self.reader.take(), self.writer.take()].into_iter().flatten() {
            waker.wake();
        }
    }

    /// Lets a reset arrive at `at_ns`, or after the segments before it.
    fn reset(&mut self, at_ns: u64) {
        self.resets_ns.get_or_insert(at_ns.max(self.last_ns));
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

/// All sockets of a world.
#[derive(Default)]
pub(crate) struct Tcp {
    sockets: Vec<Socket>,
    listeners: BTreeMap<usize, Backlog>,
    /// Counts listeners and chosen ports.
    numbers: usize,
    /// Counts reads and writes.
    transfers: u64,
    /// When each workload-requested partition heals, by sender and receiver.
    pub(crate) cuts: BTreeMap<(u8, u8), u64>,
    /// Maximum bytes accepted per write, if the workload sets a limit.
    pub(crate) segment_bytes_max: Option<u32>,
}

/// The open sockets of `node` that lead to `peer`, among those with the given numbers.
#[derive(Clone)]
pub(crate) struct SocketFilter {
    pub(crate) numbers: std::ops::Range<usize>,
    pub(crate) node: u8,
    pub(crate) peer: u8,
}

impl Tcp {
    /// Returns the number that the next socket gets.
    pub(crate) fn next_socket(&self) -> usize {
        self.sockets.len()
    }

    fn select(&self, filter: &SocketFilter) -> Vec<usize> {
        let mut sockets = self.of_node(filter.node, SocketState::Open);
        sockets.retain(|socket| filter.numbers.contains(socket) && self.sockets[socket ^ 1].node == filter.peer);
        sockets
    }

    /// Delays whatever is sent to these sockets from now on.
    pub(crate) fn delay_input(&mut self, filter: &SocketFilter, until_ns: u64) {
        for socket in self.select(filter) {
            let socket = &mut self.sockets[socket];
            socket.last_ns = socket.last_ns.max(until_ns);
        }
    }

    /// Breaks the connections of these sockets, which lose their unread input. They notice at `at_ns`, and their peers
    /// at `peer_at_ns`.
    pub(crate) fn sever(&mut self, filter: &SocketFilter, at_ns: u64, peer_at_ns: u64) {
        for socket in self.select(filter) {
            self.sockets[socket ^ 1].reset(peer_at_ns);
            let socket = &mut self.sockets[socket];
            socket.segments.clear();
            socket.bytes = 0;
            socket.ends_ns = None;
            socket.resets_ns = Some(at_ns);
            socket.wake();
        }
    }

    fn free_port(&mut self) -> u16 {
        self.numbers += 1;
        FIRST_FREE_PORT + (self.numbers % 20_000) as u16
    }

    /// Returns the time at which a segment arrives that is sent now; `None` if it is lost.
    fn arrival(&self, world: &World, (from, to): (u8, u8)) -> Option<u64> {
        let core = &mut *world.core.borrow_mut();
        let address = |node| if node == OUTSIDE { CLIENTS } else { node };
        let delay_ns = core.faults.segment((address(from), address(to)), core.now_ns, world.machines.borrow().nodes);
        core.trace_faults();
        Some((core.now_ns + delay_ns?).max(self.cuts.get(&(from, to)).copied().unwrap_or(0)) + LATENCY_NS_MIN)
    }

    /// As [`arrival`](Self::arrival), for a segment to the peer of `socket` that is sent again if it is lost.
    fn arrival_at_peer(&self, world: &World, socket: usize) -> u64 {
        let own = &self.sockets[socket];
        let peer = &self.sockets[socket ^ 1];
        let again_ns = || world.core.borrow().now_ns + RETRY_NS;
        self.arrival(world, (own.node, peer.node)).unwrap_or_else(again_ns).max(peer.last_ns)
    }

    fn shut_down(&mut self, world: &World, socket: usize) {
        if self.sockets[socket ^ 1].ends_ns.is_none() && self.sockets[socket].resets_ns.is_none() {
            let at_ns = self.arrival_at_peer(world, socket);
            let peer = &mut self.sockets[socket ^ 1];
            peer.ends_ns = Some(at_ns);
            peer.last_ns = at_ns;
            peer.wake();
        }
    }

    fn close(&mut self, world: &World, socket: usize) {
        self.shut_down(world, socket);
        self.refuse(world, socket);
    }

    /// Makes a socket answer with a reset, now if it has unread bytes.
    fn refuse(&mut self, world: &World, socket: usize) {
        self.sockets[socket].state = SocketState::Closed;
        if !std::mem::take(&mut self.sockets[socket].segments).is_empty() {
            self.sockets[socket].bytes = 0;
            let at_ns = self.arrival_at_peer(world, socket);
            self.sockets[socket ^ 1].reset(at_ns);
        }
    }

    fn of_node(&self, node: u8, state: SocketState) -> Vec<usize> {
        (0..self.sockets.len())
            .filter(|at| (self.sockets[*at].node, self.sockets[*at].state) == (node, state))
            .collect()
    }
}

impl World {
    /// Closes the sockets of a process that has ended. After a power loss its peers are not told.
    pub(crate) fn close_sockets(&self, node: u8, has_lost_power: bool) {
        let handler = {
            let mut machines = self.machines.borrow_mut();
            machines.get(node).is_on &= !has_lost_power;
            machines.get(node).terminate.take()
        };
        drop(handler);
        let tcp = &mut *self.tcp.borrow_mut();
        tcp.listeners.retain(|_, listener| listener.node != node);
        for socket in tcp.of_node(node, SocketState::Open) {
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
        for socket in tcp.of_node(node, SocketState::PoweredOff) {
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
    /// Listens at `address`, on the machine of the running fiber.
    ///
    /// # Errors
    /// The machine lacks the address, or another socket listens there.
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

        tcp.numbers += 1;
        tcp.listeners.insert(tcp.numbers, Backlog { node, address, waiting: VecDeque::new(), acceptor: None });
        Ok(Listener { number: tcp.numbers, address })
    }

    /// Returns the address that it listens at.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the next connection, and the address of its peer.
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
        let own = self.address.ip();
        let other = address.ip();
        (self.node, self.address.port()) == (node, address.port())
            && (own == other || own.is_unspecified() || other.is_unspecified())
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
    /// Connects the machine of the running fiber to `address`.
    ///
    /// # Errors
    /// No process listens there, or no machine answers for two minutes.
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

    /// Completes a handshake; `None` if no machine answers.
    fn open(address: SocketAddr) -> Option<io::Result<Stream>> {
        let world = world();
        let from = process(&world).node;
        let tcp = &mut *world.tcp.borrow_mut();
        let machines = &mut *world.machines.borrow_mut();
        let to = machines.owner(address.ip(), from).filter(|to| machines.get(*to).is_on)?;
        let local = SocketAddr::new(machines.address(from), tcp.free_port());
        let socket = tcp.sockets.len();
        let Some(backlog) = tcp.listeners.values_mut().find(|listener| listener.listens_on(to, address)) else {
            return Some(Err(io::ErrorKind::ConnectionRefused.into()));
        };
        tcp.sockets.extend([Socket::new(from, local), Socket::new(to, address)]);
        backlog.waiting.push_back(socket + 1);
        if let Some(acceptor) = backlog.acceptor.take() {
            acceptor.wake();
        }
        Some(Ok(Stream { socket }))
    }

    /// Returns the address of this end.
    pub fn address(&self) -> SocketAddr {
        world().tcp.borrow().sockets[self.socket].address
    }

    /// Reads into `buffer`, and returns the number of bytes; 0 at the end.
    ///
    /// # Errors
    /// The connection was reset.
    pub fn poll_read(&self, context: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let Caller::Fiber(world, me) = caller() else { return Poll::Ready(Ok(0)) };
        world.switch_point(me);
        let now_ns = world.core.borrow().now_ns;
        let tcp = &mut *world.tcp.borrow_mut();
        let own = &mut tcp.sockets[self.socket];
        let due_ns = own.segments.front().map(|(at_ns, _)| *at_ns).or(own.ends_ns).or(own.resets_ns);
        if due_ns.is_none_or(|due_ns| due_ns > now_ns) {
            if let Some(due_ns) = due_ns {
                world.poll_again_at(due_ns);
            }
            own.reader = Some(context.waker().clone());
            return Poll::Pending;
        }

        if own.segments.is_empty() {
            return Poll::Ready(own.ends_ns.map(|_| 0).ok_or_else(|| io::ErrorKind::ConnectionReset.into()));
        }
        tcp.transfers += 1;
        let bits = roll(world.seed(), "read", tcp.transfers);
        let mut count = 0;

        while let Some((_, bytes)) =
            own.segments.front_mut().filter(|(at_ns, _)| *at_ns <= now_ns && count < buffer.len())
        {
            let most = bytes.len().min(buffer.len() - count);
            let is_split = bits.is_multiple_of(SPLIT_ONE_IN);
            let part = if is_split { 1 + (bits >> 8) as usize % most } else { most };
            buffer[count..count + part].copy_from_slice(bytes.drain(..part).as_slice());
            count += part;
            if bytes.is_empty() {
                own.segments.pop_front();
            }
            if is_split {
                break;
            }
        }

        own.bytes -= count;
        if let Some(writer) = tcp.sockets[self.socket ^ 1].writer.take() {
            writer.wake();
        }
        Poll::Ready(Ok(count))
    }

    /// Sends the first part of `bytes`, and returns its length.
    ///
    /// # Errors
    /// The connection was reset.
    pub fn poll_write(&self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Caller::Fiber(world, me) = caller() else { return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())) };
        world.switch_point(me);
        let now_ns = world.core.borrow().now_ns;
        let tcp = &mut *world.tcp.borrow_mut();
        let own = self.socket;
        let peer = self.socket ^ 1;
        let resets_ns = tcp.sockets[own].resets_ns;
        if resets_ns.is_some_and(|at_ns| at_ns <= now_ns) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }

        if tcp.sockets[peer].bytes >= WINDOW_BYTES {
            if let Some(at_ns) = resets_ns {
                world.poll_again_at(at_ns);
            }
            tcp.sockets[own].writer = Some(context.waker().clone());
            return Poll::Pending;
        }

        let bytes_max = tcp.segment_bytes_max.map_or(WINDOW_BYTES, |bytes| (bytes as usize).clamp(1, WINDOW_BYTES));
        let bytes = &bytes[..bytes.len().min(bytes_max)];
        let link = (tcp.sockets[own].node, tcp.sockets[peer].node);
        if bytes.is_empty() || resets_ns.is_some() {
            return Poll::Ready(Ok(bytes.len()));
        }

        tcp.transfers += 1;
        let bits = roll(world.seed(), "write", tcp.transfers);
        let bytes =
            if bits.is_multiple_of(SHORT_ONE_IN) { &bytes[..=(bits >> 8) as usize % bytes.len()] } else { bytes };
        let hash = if world.machines.borrow().are_apart { bytes.len() as u64 } else { hash64(bytes, 0) };
        let describe =
            || format!("{} bytes to {}: {}", bytes.len(), link.1, bytes[..bytes.len().min(40)].escape_ascii());
        world.core.borrow_mut().event_named(Event::Send, own as u64, hash, describe);

        match tcp.arrival(&world, link) {
            None => {
                for socket in [own, peer] {
                    tcp.sockets[socket].reset(now_ns + LATENCY_NS_MIN);
                }
            }
            Some(at_ns) if tcp.sockets[peer].state == SocketState::Closed => {
                let back_ns = tcp.arrival_at_peer(&world, peer);
                tcp.sockets[own].reset(at_ns.max(back_ns));
            }
            Some(at_ns) => {
                let peer = &mut tcp.sockets[peer];
                peer.last_ns = at_ns.max(peer.last_ns);
                peer.bytes += bytes.len();
                peer.segments.push_back((peer.last_ns, bytes.to_vec()));
                if let Some(reader) = peer.reader.take() {
                    reader.wake();
                }
            }
        }
        Poll::Ready(Ok(bytes.len()))
    }

    /// Tells the peer that no more bytes follow.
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
        // The end of a process closes the sockets of its dying fibers.
        if let Caller::Fiber(world, _) = caller() {
            world.tcp.borrow_mut().close(&world, self.socket);
        }
    }
}
