//! The entry node's end of a [resumable](crate::resume) connection. The *entry node* is the one that the client
//! is connected to, and an *attachment* is its link to one session on the leader.
//!
//! One task per client relays bytes to and from the current leader, and attaches the connection again whenever that
//! link ends. It relays the client's input and the replies without parsing them.
//!
//! **Limits:** unanswered input is kept up to [`KEPT_INPUT_BYTES_MAX`], and a frame is held back until it is complete
//! up to [`WHOLE_FRAME_BYTES_MAX`], both only while the memory pool has room. Beyond that, bytes are still relayed, but
//! a failover at that moment closes the connection.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};

use super::attach::{self, Arrival};
use super::forward::{Leader, NO_LEADER, PAUSE, find_leader, goes_silent, leader_deadline};
use super::logins::requests_login;
use super::pipe::{ByteQueue, Pipe, WINDOW_BYTES};
use crate::Server;
use crate::auth::users::UsersSnapshot;
use crate::clients::{Client, Registration, call};
use crate::clustering::Cluster;
use crate::resume::KEPT_INPUT_BYTES_MAX;
use crate::resume::format::{ConnectionId, InputHead, InputKind, OutputHead, ResumePoint, SavedState, flag};
use crate::resume::subscribers::{KnownLeader, LeaderGuard};
use crate::session::LastPipeline;
use aidb_consensus::cluster::frames::format::PassedClient;
use aidb_consensus::membership::bus::frame::HELLO_TIME;
use aidb_consensus::membership::bus::transport::Wire;
use aidb_consensus::runtime::Runtime;
use aidb_consensus::runtime::tasks::{Instant, sleep, sleep_until, timeout, timeout_at};
use aidb_engine::base::memory_pool::Reservation;
use aidb_env::planted;
use aidb_env::{Env, NodeId, hooks};
use aidb_redis::command::db::AttachmentEvent;

/// Larger frames are passed to the client as they arrive.
const WHOLE_FRAME_BYTES_MAX: u64 = 2 << 20;
/// The size of a read, and the step in which memory is reserved.
const STEP_BYTES: usize = 16 << 10;

/// How an attachment has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LinkEnd {
    /// The session has closed the connection, or the client is gone.
    Closed,
    /// The session has answered everything that it executed.
    Detached,
    Broken,
}

/// A byte stream with a send buffer.
struct Buffered<IO> {
    io: IO,
    unsent: ByteQueue,
    is_unflushed: bool,
}

impl<IO: AsyncRead + AsyncWrite + Unpin> Buffered<IO> {
    fn new(io: IO) -> Buffered<IO> {
        Buffered { io, unsent: ByteQueue::default(), is_unflushed: false }
    }

    /// Completes when the send buffer is empty.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let written = ready!(Pin::new(&mut self.io).poll_write(cx, self.unsent.bytes()))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            planted!("cluster_short_write_dropped" => let written = self.unsent.len());
            self.unsent.advance(written);
            self.is_unflushed = true;
        }
        if self.is_unflushed {
            ready!(Pin::new(&mut self.io).poll_flush(cx))?;
            self.is_unflushed = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Appends received bytes to `queue`. Returns false if the stream has ended or failed.
    fn poll_receive(&mut self, cx: &mut Context<'_>, queue: &mut ByteQueue) -> Poll<bool> {
        let mut space = [const { MaybeUninit::uninit() }; STEP_BYTES];
        let mut buffer = ReadBuf::uninit(&mut space);
        let read = ready!(Pin::new(&mut self.io).poll_read(cx, &mut buffer));
        queue.tail().extend_from_slice(buffer.filled());
        Poll::Ready(read.is_ok() && !buffer.filled().is_empty())
    }
}

/// The link to one session.
struct LeaderLink {
    wire: Buffered<Wire>,
    received: ByteQueue,
    /// The frame whose replies are being passed on, with the number of bytes still to come.
    frame: Option<OutputHead>,
    /// Whether the session has said where its input starts.
    takes_input: bool,
    has_answered: bool,
    owes_ack: bool,
    has_sent_end: bool,
    is_write_closed: bool,
}

/// The state of a connection while this node shuts down.
struct Shutdown {
    pipeline: LastPipeline,
    /// Completes when the client has paused. `None` once no more input is read.
    quiet: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl Shutdown {
    fn waiting_for(pipeline: LastPipeline) -> Shutdown {
        Shutdown { pipeline, quiet: pipeline.quiet_at().map(|at| Box::pin(sleep_until(at)) as _) }
    }
}

/// A client connection and everything that is needed to resume it.
struct Relay<IO> {
    client: Arc<Client>,
    socket: Buffered<IO>,
    /// The client's input from the offset `kept_from`.
    input: ByteQueue,
    kept_from: u64,
    /// The input offset up to which the current session may have received it.
    sent: u64,
    has_input_ended: bool,
    shutdown: Option<Shutdown>,
    point: ResumePoint,
    /// False while the client's output is ahead of `point`, or the state is incomplete.
    is_resumable: bool,
    is_replica: bool,
    is_subscriber: bool,
    /// Makes the next leader wait for this subscriber.
    awaited: Option<LeaderGuard>,
    /// Keeps the next leader from starting early without this connection.
    expected: Option<LeaderGuard>,
    /// The number of reply bytes accepted for the client.
    delivered_bytes: u64,
    memory: Reservation,
    lacks_memory: bool,
}

/// A client of this node that is ready for its first attachment.
pub(super) struct NewConnection {
    pub(super) id: ConnectionId,
    pub(super) passed: PassedClient,
    pub(super) first_bytes: Vec<u8>,
    pub(super) leader: Leader,
}

/// Serves a client of this node through one leader after another.
pub(super) async fn serve<IO>(
    server: Arc<Server>,
    cluster: Arc<Cluster>,
    registration: Registration,
    io: IO,
    mut connection: NewConnection,
) where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    let client = registration.client.clone();
    let mut relay = Relay {
        client: client.clone(),
        socket: Buffered::new(io),
        input: ByteQueue::default(),
        kept_from: 0,
        sent: 0,
        has_input_ended: false,
        shutdown: None,
        point: ResumePoint::default(),
        is_resumable: true,
        is_replica: false,
        is_subscriber: false,
        awaited: None,
        expected: None,
        delivered_bytes: 0,
        memory: server.backend.databases().memory_pool().reservation(),
        lacks_memory: false,
    };
    *relay.input.tail() = std::mem::take(&mut connection.first_bytes);

    // Any call wakes this task, which is how the relay notices a drain.
    tokio::select! {
        biased;
        () = client.calls(call::KILL) => {}
        () = relay.run(&server, &cluster, &registration, connection) => {}
    }
    relay.awaited = None;
    relay.expected = None;

    if relay.has_input_ended || !client.needs_linger() && !relay.is_replica {
        // Ignore the result: the client may be gone.
        let _ = timeout(HELLO_TIME, relay.socket.io.shutdown()).await;
    } else {
        registration.into_closing().linger_as(relay.is_replica, relay.socket.io).await;
    }
}

impl<IO: AsyncRead + AsyncWrite + Unpin> Relay<IO> {
    async fn run(
        &mut self,
        server: &Arc<Server>,
        cluster: &Arc<Cluster>,
        registration: &Registration,
        NewConnection { id, passed, mut leader, .. }: NewConnection,
    ) {
        let mut deadline = None;
        for number in 0.. {
            let earlier_users = UsersSnapshot::take(&server.users);
            registration.set_relayed(matches!(leader, Leader::Here(_)));
            let (node, wire): (_, Wire) = match leader {
                Leader::There(node, wire) => (Some(node), wire),
                Leader::Here(lead) => {
                    let (near, far) = Pipe::pair();
                    let arrival = Arrival { id, number, lead, passed: passed.clone(), from: None };
                    Runtime::spawn("session", attach::serve(server.clone(), cluster.clone(), arrival, Box::new(far)));
                    (None, Box::new(near))
                }
            };

            let known = cluster.leader(0).map(|node| KnownLeader { node, term: cluster.cluster_term().term });
            let (end, has_answered) = self.attach(server, node, known, wire).await;
            if end == LinkEnd::Closed || !self.is_resumable {
                break;
            }
            if end == LinkEnd::Broken {
                self.point.in_doubt_until = self.point.in_doubt_until.max(self.sent);
            }
            hooks::observe(&AttachmentEvent::Ended {
                peer: passed.peer.clone(),
                number,
                delivered_bytes: self.delivered_bytes,
                is_in_doubt: end == LinkEnd::Broken,
            });

            registration.set_relayed(false);
            if has_answered {
                deadline = None;
            } else {
                sleep(PAUSE).await;
            }
            let until = *deadline.get_or_insert_with(|| leader_deadline(server, cluster));
            let peer = id.with_peer(&passed.peer, number + 1);
            let Some(next) = Box::pin(self.next_leader(server, cluster, &passed, &peer, until)).await else { break };
            leader = next;

            // The leader restores a login by name, so it cannot tell that the user was deleted and recreated.
            let users = UsersSnapshot::take(&server.users);
            if users.reused_names(&earlier_users).iter().any(|name| self.may_be_logged_in_as(server, name)) {
                break;
            }
        }

        self.awaited = None;
        self.expected = None;
        // Ignore the result: the client may be gone.
        let _ = poll_fn(|cx| {
            // A client may not read its replies until it has written all of its requests.
            while !self.socket.unsent.is_empty()
                && self.socket.poll_receive(cx, &mut ByteQueue::default()) == Poll::Ready(true)
            {}
            self.socket.poll_send(cx)
        })
        .await;
    }

    fn may_be_logged_in_as(&self, server: &Server, name: &[u8]) -> bool {
        let saved = SavedState::decode(&self.point.state).unwrap_or_default();
        if saved.properties.is_some_and(|saved| saved.user == name) {
            return true;
        }

        // A receipt can hold a later login than the saved state.
        let is_implicit = name == b"default" || self.client.certified_user().map(str::as_bytes) == Some(name);
        let lacks_input = self.kept_from > self.point.answered;
        self.point.in_doubt_until > self.point.answered
            && (is_implicit || lacks_input || requests_login(&server.names, &saved.queued, self.input.bytes(), name))
    }

    /// Waits for a leader that can resume the connection. Returns `None` if the connection has to be closed instead.
    async fn next_leader(
        &mut self,
        server: &Arc<Server>,
        cluster: &Cluster,
        passed: &PassedClient,
        peer: &str,
        until: Instant,
    ) -> Option<Leader> {
        let gives_up = poll_fn(|cx| {
            self.read_client(cx);
            // A client that has closed its side has probably timed out, and may be retrying on another connection.
            let is_gone = self.has_input_ended || matches!(self.poll_replies(cx), Poll::Ready(Err(_)));
            // A stopping node takes the rest of a pipeline to the next leader, if there will be one.
            let is_drained = self.shutdown.as_ref().is_some_and(|shutdown| {
                let is_hopeless =
                    !cluster.has_majority() || cluster.lead(0).is_some() || cluster.links.dismissal().is_some();
                let is_over = is_hopeless || Instant::now() >= shutdown.pipeline.deadline;
                self.point.in_doubt_until <= self.point.answered
                    && (is_over || self.has_stopped_reading() && !self.has_unanswered())
            });
            if is_gone || is_drained { Poll::Ready(()) } else { Poll::Pending }
        });
        let found = tokio::select! {
            biased;
            () = gives_up => return None,
            found = timeout_at(until, find_leader(server, cluster, passed, peer)) => found,
        };

        match found {
            Ok(leader) if Instant::now() <= until => return Some(leader),
            _ if self.point.is_start() => self.socket.unsent.tail().extend_from_slice(NO_LEADER),
            _ => {
                tracing::debug!(client = %self.client.id, "client closed: no leader can resume its connection");
                // Each text is logged only once, however many clients are affected.
                cluster.links.warn(format_args!(
                    "closing clients that no leader has resumed in time (term {}); if the nodes are only slow, raise \
                     cluster-wait",
                    cluster.cluster_term().term
                ));
            }
        }
        None
    }

    /// Relays the connection over `wire` until that ends. Also returns whether the session sent any output frame.
    async fn attach(
        &mut self,
        server: &Server,
        node: Option<NodeId>,
        leader: Option<KnownLeader>,
        mut wire: Wire,
    ) -> (LinkEnd, bool) {
        // The leader must know of the attachment before it gets any input. Otherwise delayed input could arrive after
        // the connection has closed and its stored replies are gone.
        let mut greeting = [0; OutputHead::BYTES];
        let greeted = timeout(HELLO_TIME, wire.read_exact(&mut greeting)).await;
        if !matches!(greeted, Ok(Ok(_))) || OutputHead::decode(&greeting) != Some(OutputHead::default()) {
            return (LinkEnd::Detached, false);
        }

        let mut link = LeaderLink {
            wire: Buffered::new(wire),
            received: ByteQueue::default(),
            frame: None,
            takes_input: self.point.is_start() && self.kept_from == 0,
            has_answered: false,
            owes_ack: false,
            has_sent_end: false,
            is_write_closed: false,
        };
        if self.point.is_start() && !link.takes_input {
            return (LinkEnd::Closed, false);
        }
        self.point.put(link.wire.unsent.tail());
        self.sent = self.kept_from;

        let mut silence = pin!(node.map(|node| goes_silent(server, node)));
        let mut is_silent = false;
        let mut awaited_reply = None;
        // No report matches a leader that is unknown, so the connection is waited for in full.
        let attached = leader.unwrap_or(KnownLeader { node: NodeId(0), term: 0 });
        let end = poll_fn(|cx| {
            let end = self.poll_relay(cx, &mut link);
            // A subscriber that does not read cannot move, and must not hold up publishers.
            if !self.is_subscriber || self.socket.unsent.len() >= WINDOW_BYTES {
                self.awaited = None;
            } else if link.has_answered && self.awaited.as_deref() != leader.as_ref() {
                self.awaited = leader.map(|leader| server.subscribers.register(leader));
            }
            if link.has_answered && self.expected.as_deref() != Some(&attached) {
                self.expected = Some(server.arrivals.register(attached));
            }
            if end.is_ready() {
                return end;
            }

            if self.shutdown.is_some() && node.is_some() && self.has_unanswered() && self.socket.unsent.is_empty() {
                awaited_reply.get_or_insert_with(|| server.forwarding.awaited_replies.clone());
            } else {
                awaited_reply = None;
            }

            // Poll even while the client is not reading, because the leader may be back by the time it does.
            is_silent = is_silent || silence.as_mut().as_pin_mut().is_some_and(|silence| silence.poll(cx).is_ready());
            match self.socket.unsent.len() {
                // A slow client still gets the replies that arrived before the leader stopped.
                ..WINDOW_BYTES if is_silent => Poll::Ready(LinkEnd::Broken),
                _ => Poll::Pending,
            }
        });
        (end.await, link.has_answered)
    }

    /// Moves bytes in both directions until neither can make progress.
    fn poll_relay(&mut self, cx: &mut Context<'_>, link: &mut LeaderLink) -> Poll<LinkEnd> {
        loop {
            while self.socket.unsent.len() < WINDOW_BYTES {
                match link.wire.poll_receive(cx, &mut link.received) {
                    Poll::Pending => break,
                    Poll::Ready(false) => return Poll::Ready(LinkEnd::Broken),
                    Poll::Ready(true) => {}
                }
                if let Some(end) = self.take_frames(link) {
                    return Poll::Ready(end);
                }
                self.charge_memory(link);
            }
            self.read_client(cx);
            let was_output_full = self.socket.unsent.len() >= WINDOW_BYTES;
            if let Poll::Ready(Err(_)) = self.poll_replies(cx) {
                return Poll::Ready(LinkEnd::Closed);
            }

            let was_input_full = self.unsent_input().len() >= WINDOW_BYTES;
            self.send_input(cx, link);
            self.charge_memory(link);

            let has_room_again = was_output_full && self.socket.unsent.len() < WINDOW_BYTES
                || was_input_full && self.unsent_input().len() < WINDOW_BYTES;
            if !has_room_again {
                return Poll::Pending;
            }
        }
    }

    fn has_stopped_reading(&self) -> bool {
        self.has_input_ended || self.shutdown.as_ref().is_some_and(|shutdown| shutdown.quiet.is_none())
    }

    fn has_unanswered(&self) -> bool {
        self.point.answered < self.kept_from + self.input.len() as u64
    }

    /// Sends replies to the client, unless they may complete its [`LastPipeline`] while more input would still be read.
    fn poll_replies(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.shutdown.is_some() && !self.has_stopped_reading() && !self.has_unanswered() {
            return Poll::Pending;
        }
        self.socket.poll_send(cx)
    }

    fn unsent_input(&self) -> &[u8] {
        &self.input.bytes()[(self.sent - self.kept_from) as usize..]
    }

    fn read_client(&mut self, cx: &mut Context<'_>) {
        if self.shutdown.is_none() && self.client.called(call::DRAIN) != 0 {
            self.shutdown = Some(Shutdown::waiting_for(LastPipeline::begin(&self.client, self.has_unanswered())));
        }

        while !self.has_stopped_reading() && self.unsent_input().len() < WINDOW_BYTES {
            let Poll::Ready(is_open) = self.socket.poll_receive(cx, &mut self.input) else {
                if let Some(shutdown) = &mut self.shutdown {
                    shutdown.quiet.take_if(|quiet| quiet.as_mut().poll(cx).is_ready());
                }
                return;
            };
            self.has_input_ended = !is_open;
            if let Some(shutdown) = &mut self.shutdown {
                *shutdown = Shutdown::waiting_for(shutdown.pipeline);
            }
        }
    }

    /// Sends input and acknowledgements until none are left or the link is full.
    fn send_input(&mut self, cx: &mut Context<'_>, link: &mut LeaderLink) {
        while !link.is_write_closed {
            match link.wire.poll_send(cx) {
                Poll::Ready(Ok(())) if link.takes_input => {}
                // The session's last frames may still be readable.
                Poll::Ready(Err(_)) => return link.is_write_closed = true,
                _ => return,
            }

            let unsent = self.unsent_input();
            let body = &unsent[..unsent.len().min(WINDOW_BYTES)];
            let kind = if std::mem::take(&mut link.owes_ack) || !body.is_empty() {
                InputKind::Data
            } else if self.has_stopped_reading() && !link.has_sent_end {
                link.has_sent_end = true;
                InputKind::End
            } else {
                return;
            };

            let frame = link.wire.unsent.tail();
            InputHead { kind, acknowledged: self.point.answered, body_bytes: body.len() as u32 }.put(frame);
            frame.extend_from_slice(body);
            self.sent += body.len() as u64;
        }
    }

    /// Passes the received frames on to the client. Returns how the attachment ends, if one of them is the last.
    fn take_frames(&mut self, link: &mut LeaderLink) -> Option<LinkEnd> {
        loop {
            if link.frame.is_none() {
                let (head, body) = link.received.bytes().split_at_checked(OutputHead::BYTES)?;
                let Some(head) = OutputHead::decode(head) else { return Some(LinkEnd::Closed) };
                if head == (OutputHead { flags: OutputHead::DETACHES, ..OutputHead::default() }) {
                    // The node could not start a session.
                    return Some(LinkEnd::Detached);
                }
                let (state, replies) = body.split_at_checked(head.state_bytes as usize)?;
                let can_wait = head.reply_bytes <= WHOLE_FRAME_BYTES_MAX && !self.lacks_memory;
                if can_wait && (replies.len() as u64) < head.reply_bytes {
                    return None;
                }

                if head.has(OutputHead::REPLACES_STATE) {
                    self.point.state = Vec::new();
                }
                self.point.state.extend_from_slice(state);
                if !state.is_empty()
                    && let Some(properties) = SavedState::decode(state).and_then(|changes| changes.properties)
                {
                    self.is_subscriber = properties.has(flag::NEEDS_ALL_MESSAGES);
                }
                self.is_resumable = false;
                self.is_replica = head.reply_bytes == OutputHead::ENDLESS;
                link.received.advance(OutputHead::BYTES + head.state_bytes as usize);
                link.frame = Some(head);
            }

            let head = link.frame.as_mut()?;
            let count = head.reply_bytes.min(link.received.len() as u64);
            if count > 0 {
                self.socket.unsent.tail().extend_from_slice(&link.received.bytes()[..count as usize]);
                link.received.advance(count as usize);
                head.reply_bytes -= count;
                self.delivered_bytes += count;
                self.client.notes(|notes| notes.active = Env::current().now());
            }

            let head = link.frame.take_if(|head| head.reply_bytes == 0)?;
            let is_in_range = (self.point.answered..=self.kept_from + self.input.len() as u64).contains(&head.answered);
            let lacks_input = !link.takes_input && head.answered < self.kept_from;
            if head.has(OutputHead::CLOSES) || !is_in_range || lacks_input {
                return Some(LinkEnd::Closed);
            }

            self.point.answered = head.answered;
            self.is_resumable = !head.has(OutputHead::UNRESUMABLE);
            self.sent = self.sent.max(head.answered);
            self.drop_input_before(head.answered);
            link.takes_input = true;
            link.has_answered = true;
            link.owes_ack |= head.has(OutputHead::WANTS_ACK);
            if head.has(OutputHead::DETACHES) {
                return Some(LinkEnd::Detached);
            }
        }
    }

    fn drop_input_before(&mut self, offset: u64) {
        if offset > self.kept_from {
            self.input.advance((offset - self.kept_from) as usize);
            self.kept_from = offset;
        }
    }

    /// Charges the buffers to the memory pool, and gives up the input that was sent if it cannot be kept.
    fn charge_memory(&mut self, link: &LeaderLink) {
        let other_bytes = self.socket.unsent.capacity()
            + self.point.state.capacity()
            + link.received.capacity()
            + link.wire.unsent.capacity();
        let charge = |input: &ByteQueue| (input.capacity() + other_bytes) / STEP_BYTES * STEP_BYTES;

        let bytes = charge(&self.input);
        if bytes != self.memory.bytes() {
            // Small requests and replies stay resumable under memory pressure.
            self.lacks_memory = !self.memory.try_resize(bytes) && bytes > WINDOW_BYTES;
            if self.lacks_memory || self.input.len() > KEPT_INPUT_BYTES_MAX {
                self.drop_input_before(self.sent);
            }
            self.memory.resize(charge(&self.input));
        }
    }
}
