//! [`SharedLinks`]: connections between nodes that each carry many clients, so that resuming one needs no handshake.
//!
//! A link is opened on first use, and one task at each end moves the frames of its [streams](super::streams). Raft has
//! its own connections, so client traffic never queues in front of a heartbeat. Both ends send a keep-alive every
//! [`TICK`] and close a silent link, whose clients then resume on a new one.
//!
//! The node that has opened a link also opens the dedicated links for its bulk streams. It does so a few at a time, while
//! those streams keep running on the shared link, so that a failover never waits for these handshakes.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::sync::Semaphore;

use super::forward::admit;
use super::streams::{BULK_BYTES, LinkStream, Multiplexer};
use crate::Server;
use crate::clustering::Sockets;
use crate::resume::format::{LinkRequest, SHARED_LINK, StreamHead, StreamKind};
use aidb_consensus::cluster::frames::format::PassedClient;
use aidb_consensus::membership::bus::ServeClient;
use aidb_consensus::membership::bus::transport::Wire;
use aidb_consensus::runtime::Runtime;
use aidb_consensus::runtime::tasks::sleep;
use aidb_engine::base::hash::hash64;
use aidb_engine::base::sorted_map::SortedMap;
use aidb_env::NodeId;
use aidb_env::{Mutex, hooks};

const TICK: Duration = Duration::from_millis(500);
/// A link is broken after this many ticks without input. Unlike a timeout, this tolerates a pause of the own process.
const SILENT_TICKS_MAX: u32 = 5;
/// A link's encryption is limited to one core, so larger machines open several links to each node.
const THREADS_PER_LINK: usize = 2;
const LINKS_MAX: usize = 8;
const INPUT_BYTES: usize = 64 << 10;
/// After this many frames, the tasks that they have woken run before more are read.
const FRAMES_PER_YIELD: usize = 64;
/// Maximum number of dedicated links that are being opened at once.
const HANDSHAKES_MAX: usize = 16;

/// This node's shared links.
pub(super) struct SharedLinks {
    opened: Mutex<OpenLinks>,
    accepted: Mutex<Vec<LinkEndpoint>>,
    handshakes: Semaphore,
}

impl Default for SharedLinks {
    fn default() -> SharedLinks {
        SharedLinks { opened: Mutex::default(), accepted: Mutex::default(), handshakes: Semaphore::new(HANDSHAKES_MAX) }
    }
}

#[derive(Default)]
struct OpenLinks {
    by_node: SortedMap<(NodeId, usize), Arc<Multiplexer>>,
    turn: usize,
    /// The number of links that were ever opened.
    count: u64,
}

/// This node's end of a shared link.
#[derive(Clone)]
struct LinkEndpoint {
    peer: NodeId,
    id: u64,
    is_accepted: bool,
    streams: Arc<Multiplexer>,
}

impl SharedLinks {
    /// Forwards a connection to `node`. Returns `None` if that node is unreachable or cannot serve it.
    pub(super) async fn pass_on(&self, server: &Arc<Server>, node: NodeId, client: &PassedClient) -> Option<Wire> {
        let mut stream = self.open(server, node, &client.encode())?;
        stream.is_answered().await.then(|| Box::new(stream) as Wire)
    }

    /// Returns whether frames from `node` are still waiting to be passed to their streams.
    pub(super) fn has_backlog(&self, node: NodeId) -> bool {
        let links = self.opened.lock();
        let mut to_node = (0..LINKS_MAX).filter_map(|turn| links.by_node.get(&(node, turn)));
        to_node.any(|link| link.has_backlog.load(Ordering::Relaxed))
    }

    fn open(&self, server: &Arc<Server>, node: NodeId, body: &[u8]) -> Option<LinkStream> {
        let mut links = self.opened.lock();
        links.turn = (links.turn + 1) % (Runtime::threads() / THREADS_PER_LINK).clamp(1, LINKS_MAX);
        let key = (node, links.turn);
        if let Some(stream) = links.by_node.get(&key).and_then(|link| link.open(body)) {
            return Some(stream);
        }

        let bulk_bytes = hooks::limit("cluster_bulk_bytes", BULK_BYTES as u64) as usize;
        let streams = Multiplexer::new(server.backend.databases().memory_pool(), bulk_bytes);
        let stream = streams.open(body);
        links.by_node.insert(key, streams.clone());
        links.count += 1;
        let id = hash64(server.run_id.as_bytes(), links.count);
        Runtime::spawn(
            "shared-link",
            connect(server.clone(), LinkEndpoint { peer: node, id, is_accepted: false, streams }),
        );
        stream
    }
}

/// Opens the connection for a shared link, or the dedicated link for one `stream` of it.
async fn request(server: &Server, end: &LinkEndpoint, stream: Option<u64>) -> Option<Wire> {
    let local = LinkRequest { link: end.id, stream }.encode();
    let request = PassedClient { peer: SHARED_LINK.to_owned(), local, ..PassedClient::default() };
    Box::pin(server.cluster.as_ref()?.links.pass_on(&Sockets::default(), end.peer, &request)).await.ok()?
}

async fn connect(server: Arc<Server>, end: LinkEndpoint) {
    if let Some(wire) = request(&server, &end, None).await {
        carry(&server, &end, wire).await;
    }
    end.streams.close().await;
}

/// Tries to open a dedicated link for as long as `stream` is in use.
async fn connect_dedicated(server: Arc<Server>, end: LinkEndpoint, stream: u64) {
    let _place = server.forwarding.links.handshakes.acquire().await;
    while end.streams.is_open(stream) {
        if let Some(wire) = request(&server, &end, Some(stream)).await {
            hooks::reached("server.link_dedicated");
            return end.streams.dedicate(stream, wire);
        }
        sleep(TICK).await;
    }
}

/// Returns a handler for the link that `peer` requests, unless it refers to an unknown one.
pub(super) fn accept(server: Arc<Server>, peer: NodeId, request: LinkRequest) -> Option<ServeClient> {
    if let Some(stream) = request.stream {
        let accepted = server.forwarding.links.accepted.lock();
        let streams = accepted.iter().find(|end| end.peer == peer && end.id == request.link)?.streams.clone();
        return Some(Box::new(move |wire| streams.dedicate(stream, wire)));
    }
    if server.stopping.is_set() {
        return None;
    }

    let streams = Multiplexer::new(server.backend.databases().memory_pool(), usize::MAX);
    let end = LinkEndpoint { peer, id: request.link, is_accepted: true, streams };
    Some(Box::new(move |wire| Runtime::spawn("shared-link", serve(server, end, wire))))
}

/// Serves the clients that the peer forwards over `wire`.
async fn serve(server: Arc<Server>, end: LinkEndpoint, wire: Wire) {
    let accepted = &server.forwarding.links.accepted;
    accepted.lock().push(end.clone());
    carry(&server, &end, wire).await;
    accepted.lock().retain(|other| !Arc::ptr_eq(&other.streams, &end.streams));
    end.streams.close().await;
}

/// Moves frames until the link breaks, or the server is stopping and the last stream has ended.
async fn carry(server: &Arc<Server>, end: &LinkEndpoint, wire: Wire) {
    let link = &end.streams;
    let mut carrier = Carrier::new(link, wire, end.is_accepted);
    let mut accept = |body: &[u8], stream: LinkStream| {
        if end.is_accepted
            && let Some(serve) = PassedClient::decode(body).and_then(|client| admit(server, end.peer, client))
        {
            serve(Box::new(stream));
        }
    };
    let mut tick = pin!(sleep(TICK));
    let mut stopping = pin!(server.stopping.wait());
    let mut closing = None;

    loop {
        let pause = poll_fn(|cx| {
            while tick.as_mut().poll(cx).is_ready() {
                tick.set(sleep(TICK));
                carrier.silent_ticks += 1;
                carrier.owes_keepalive = true;
            }
            if closing.is_none() && stopping.as_mut().poll(cx).is_ready() {
                closing = Some(server.clients.begin_closing());
            }

            let pause = carrier.poll(cx, &mut accept);
            for stream in link.take_bulk_streams() {
                Runtime::spawn("dedicated-link", connect_dedicated(server.clone(), end.clone(), stream));
            }
            match pause {
                Poll::Pending if closing.is_some() && carrier.output.is_empty() && link.close_if_unused() => {
                    Poll::Ready(LinkPause::Unused)
                }
                pause => pause,
            }
        });
        match pause.await {
            LinkPause::Yield => {
                link.forget_sender();
                Runtime::yield_now().await;
            }
            LinkPause::Unused => break,
            LinkPause::Broken => return,
        }
    }

    if let Some(closing) = closing {
        closing.linger(carrier.wire).await;
    }
}

/// Why a link's task stops moving frames.
enum LinkPause {
    Yield,
    Unused,
    Broken,
}

/// The socket side of a link.
struct Carrier<'l> {
    link: &'l Arc<Multiplexer>,
    wire: Wire,
    input: Vec<u8>,
    /// The batch that is being sent, and the number of its bytes sent so far.
    output: Vec<u8>,
    sent: usize,
    /// The accepting node speaks first, because one that was downgraded meanwhile would take frames for commands.
    may_send: bool,
    owes_keepalive: bool,
    silent_ticks: u32,
    /// Whether several streams are active, so that waiting for their frames saves system calls.
    is_busy: bool,
}

impl Carrier<'_> {
    fn new(link: &Arc<Multiplexer>, wire: Wire, may_send: bool) -> Carrier<'_> {
        let input = Vec::with_capacity(INPUT_BYTES);
        let output = Vec::new();
        Carrier { link, wire, input, output, sent: 0, may_send, owes_keepalive: true, silent_ticks: 0, is_busy: false }
    }

    fn poll(&mut self, cx: &mut Context<'_>, accept: &mut dyn FnMut(&[u8], LinkStream)) -> Poll<LinkPause> {
        let mut frames = 0;
        loop {
            let Some(count) = self.link.receive(&mut self.input, FRAMES_PER_YIELD - frames, accept) else {
                return Poll::Ready(LinkPause::Broken);
            };
            frames += count;
            self.may_send |= count > 0;
            if frames == FRAMES_PER_YIELD {
                self.silent_ticks = 0;
                break;
            }
            match pin!(self.wire.read_buf(&mut self.input)).poll(cx) {
                Poll::Ready(Ok(1..)) => self.silent_ticks = 0,
                Poll::Ready(_) => return Poll::Ready(LinkPause::Broken),
                Poll::Pending => break,
            }
        }
        if self.silent_ticks >= SILENT_TICKS_MAX {
            return Poll::Ready(LinkPause::Broken);
        }

        // Ignore a failed write: the peer's last frames may still be readable, and then the read fails too.
        let is_gathering = self.may_send && matches!(self.poll_send(cx), Poll::Ready(Ok(())));
        self.is_busy |= frames > 1 && !is_gathering;
        if is_gathering || frames >= FRAMES_PER_YIELD { Poll::Ready(LinkPause::Yield) } else { Poll::Pending }
    }

    /// Sends frames. Completes if other tasks should run first, to add theirs to the next batch.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        loop {
            while self.sent < self.output.len() {
                match ready!(Pin::new(&mut self.wire).poll_write(cx, &self.output[self.sent..]))? {
                    0 => return Poll::Ready(Err(std::io::ErrorKind::WriteZero.into())),
                    written => self.sent += written,
                }
            }
            if self.sent > 0 {
                ready!(Pin::new(&mut self.wire).poll_flush(cx))?;
                self.output.clear();
                self.sent = 0;
            }

            if std::mem::take(&mut self.owes_keepalive) {
                StreamHead { kind: StreamKind::KeepAlive, stream: 0, bytes: 0 }.put(&mut self.output);
            } else {
                ready!(self.link.poll_frames(cx));
                if std::mem::take(&mut self.is_busy) {
                    return Poll::Ready(Ok(()));
                }
            }
            self.is_busy = self.link.take_frames(&mut self.output) > 1;
        }
    }
}
