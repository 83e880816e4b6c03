//! The leader's end of a [resumable](crate::resume) connection.
//!
//! An *attachment* links the client's node (the *entry node*) to a session here. *Fencing* the previous one stops it
//! and waits until it has ended. *Receipts* are the replies that were stored with the connection's writes.
//!
//! ```text
//! greet -> read RESUME -> fence the previous attachment -> read the receipts -> confirm leadership -> run a session
//! ```
//!
//! **Invariant:** a resumed session sends nothing before its leadership is confirmed. A receipt may belong to a write
//! that is not committed yet, and a deposed leader may lack one. **Tripped by** `resume_replay_unconfirmed`.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf, Take};

use super::forward::{has_departed, is_cut_off, must_drain, register};
use crate::Server;
use crate::clients::{Client, call};
use crate::clustering::Cluster;
use crate::clustering::view::LeaseState;
use crate::net::listener::TOO_MANY;
use crate::resume::attachments::Attachment;
use crate::resume::format::{ConnectionId, InputHead, InputKind, OutputHead, ResumePoint, SavedState, flag};
use crate::resume::journal::Journal;
use crate::session::{Takeover, serve_resumable};
use aidb_consensus::cluster::frames::format::PassedClient;
use aidb_consensus::membership::bus::transport::Wire;
use aidb_consensus::raft::LeaderTerm;
use aidb_env::planted;
use aidb_env::{NodeId, hooks};
use aidb_redis::command::db::AttachmentEvent;

/// How long a new leader holds requests back at most, while [connections resume](crate::resume::arrivals).
pub(super) const RESUME_TIME: Duration = Duration::from_millis(250);

/// A connection that asks to be attached.
pub(super) struct Arrival {
    pub(super) id: ConnectionId,
    /// The attachment number, which the entry node increases each time.
    pub(super) number: u64,
    pub(super) lead: LeaderTerm,
    pub(super) passed: PassedClient,
    /// The node at the other end of the link, or `None` for a client of this node.
    pub(super) from: Option<NodeId>,
}

/// Why a connection gets no session.
enum Rejection {
    /// The entry node may try again.
    Retry,
    Close,
}

/// Attaches a connection and runs its session.
pub(super) async fn serve(server: Arc<Server>, cluster: Arc<Cluster>, arrival: Arrival, mut wire: Wire) {
    let Arrival { lead, from, .. } = arrival;
    let prepared = tokio::select! {
        biased;
        prepared = Box::pin(prepare(&server, &cluster, &arrival, &mut wire)) => prepared,
        () = is_cut_off(&server, from) => Err(Rejection::Retry),
        () = server.stopping.wait() => Err(Rejection::Retry),
    };
    let takeover = match prepared {
        Ok(takeover) => takeover,
        Err(Rejection::Retry) => return reject(&server, wire, OutputHead::DETACHES, &[]).await,
        Err(Rejection::Close) => return reject(&server, wire, OutputHead::CLOSES, &[]).await,
    };

    let saved_id = takeover.saved.properties.as_ref().map(|properties| properties.client_id);
    let client_id = saved_id.unwrap_or_else(|| server.clients.new_id_in(lead.0));
    let Some(registration) = register(&server, &arrival.passed, from.is_some(), Some(client_id)) else {
        // On a resumed connection the error would be taken for the reply to a request that may have been executed.
        let reply = if takeover.replay.is_none() { TOO_MANY } else { &[] };
        return reject(&server, wire, OutputHead::CLOSES, reply).await;
    };
    let client = registration.client.clone();
    let attachment = takeover.journal.attachment.clone();
    attachment.set_client_id(client.id);
    if attachment.is_killed() {
        client.kill();
    }

    let is_cut = AtomicBool::new(false);
    {
        let link = EntryLink::new(&mut wire, &attachment, &client, &is_cut);
        let mut session = pin!(serve_resumable(server.clone(), client.clone(), link, takeover));
        let supervise = async {
            must_drain(&server, lead, from).await;
            client.drain();
            has_departed(&server, from).await;
        };
        let has_ended = tokio::select! {
            biased;
            () = &mut session => true,
            () = attachment.superseded() => false,
            () = supervise => false,
        };
        if !has_ended {
            is_cut.store(true, Ordering::Relaxed);
            client.drain();
            session.await;
        }
    }

    if from.is_none()
        && client.called(call::KILL) != 0
        && let Some(relay) = server.clients.get(arrival.id.number)
    {
        // The relay would not see the last frame while its client is not reading.
        relay.kill();
    }

    // The next attachment needs the client ID, so release that first.
    let closing = registration.into_closing();
    drop(attachment);
    closing.linger_as(client.needs_replica_linger(), wire).await;
}

/// Determines where the connection's session has to start.
async fn prepare(
    server: &Server,
    cluster: &Cluster,
    arrival: &Arrival,
    wire: &mut Wire,
) -> Result<Takeover, Rejection> {
    let Arrival { id, number, lead, .. } = *arrival;
    let pending = server.attachments.announce(id, number);
    let mut point = greet(wire).await.ok_or(Rejection::Retry)?;
    let is_resumed = !point.is_start();
    let databases = server.backend.databases();
    let attachment = pending.fence(databases.openings()).await.ok_or(Rejection::Retry)?;
    hooks::observe(&AttachmentEvent::Began { peer: arrival.passed.peer.clone(), number });

    let acknowledged = point.answered;
    let known_bytes = point.state.len();
    let opened = Journal::open(attachment, databases.store(), &mut point).map_err(|_| Rejection::Retry)?;
    if is_resumed {
        let _place = server.forwarding.pacing.confirming.acquire().await;
        let needs_confirmation = true;
        planted!("resume_replay_unconfirmed" => let needs_confirmation = false);
        let is_confirmed = !needs_confirmation || cluster.confirm_writes(&[(0, lead)]).await.is_empty();
        // The user is authorized again, which requires the current users.
        cluster.wait_for_lease().await;
        if !is_confirmed || cluster.lease_state() != LeaseState::Held {
            return Err(Rejection::Retry);
        }
        if cluster.links.members().has_left(id.node) {
            // Its receipts may have been deleted.
            return Err(Rejection::Close);
        }
        hooks::reached(if point.answered > acknowledged { "server.receipt_replayed" } else { "server.resumed" });
    }
    if !cluster.holds(0, lead) || server.stopping.is_set() {
        return Err(Rejection::Retry);
    }

    let (journal, replay) = opened.filter(|(journal, _)| !journal.attachment.is_killed()).ok_or(Rejection::Close)?;
    // A replayed `UNSUBSCRIBE` must not hide that the messages before it are lost.
    if point.state.len() > known_bytes
        && let Some(known) = SavedState::decode(&point.state[..known_bytes]).and_then(|state| state.properties)
        && known.has(flag::NEEDS_ALL_MESSAGES)
    {
        return Err(Rejection::Close);
    }
    Ok(Takeover {
        journal,
        lead,
        saved: SavedState::decode(&point.state).ok_or(Rejection::Close)?,
        offset: point.answered,
        replay: is_resumed.then_some(replay),
        starts_at: cluster.leads_since(lead) + RESUME_TIME,
        entry_nodes: cluster.links.members().all().collect(),
    })
}

/// Tells the entry node that the attachment is known, and reads its RESUME frame.
async fn greet(wire: &mut Wire) -> Option<ResumePoint> {
    wire.write_all(&OutputHead::default().encode()).await.ok()?;
    wire.flush().await.ok()?;

    let mut head = [0; InputHead::BYTES];
    wire.read_exact(&mut head).await.ok()?;
    let head = InputHead::decode(&head)?;
    let mut body = vec![0; head.body_bytes as usize];
    wire.read_exact(&mut body).await.ok()?;
    ResumePoint::decode(head, &body)
}

/// Ends an attachment that has no session, with a last frame at offset 0.
async fn reject(server: &Server, mut wire: Wire, flags: u8, reply: &[u8]) {
    let head = OutputHead { flags, reply_bytes: reply.len() as u64, ..OutputHead::default() };
    if wire.write_all(&[&head.encode(), reply].concat()).await.is_ok() {
        server.clients.begin_closing().linger(wire).await;
    }
}

/// The link to the entry node as a session sees it. Reads yield the client's input and record acknowledgements, which
/// may also follow the end of that input. A failure drains the client.
struct EntryLink<'a> {
    /// Limited to the rest of the current frame's body.
    wire: Take<&'a mut Wire>,
    attachment: &'a Attachment,
    client: &'a Client,
    /// Makes writes fail, because nobody will read them.
    is_cut: &'a AtomicBool,
    head: [u8; InputHead::BYTES],
    head_bytes: usize,
    /// Whether the next read has to report the end of the input.
    owes_end: bool,
}

impl<'a> EntryLink<'a> {
    fn new(wire: &'a mut Wire, attachment: &'a Attachment, client: &'a Client, is_cut: &'a AtomicBool) -> Self {
        let head = [0; InputHead::BYTES];
        EntryLink { wire: wire.take(0), attachment, client, is_cut, head, head_bytes: 0, owes_end: false }
    }

    /// Reads part of a header, or part of a body into `buf`. Returns false if the link has ended or failed.
    fn poll_step(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<bool> {
        let missing = self.wire.limit();
        if missing > 0 {
            let read = ready!(Pin::new(&mut self.wire).poll_read(cx, buf));
            return Poll::Ready(read.is_ok() && self.wire.limit() < missing);
        }

        let mut rest = ReadBuf::new(&mut self.head[self.head_bytes..]);
        if ready!(Pin::new(self.wire.get_mut()).poll_read(cx, &mut rest)).is_err() || rest.filled().is_empty() {
            return Poll::Ready(false);
        }
        self.head_bytes += rest.filled().len();
        if self.head_bytes == InputHead::BYTES {
            let Some(head) = InputHead::decode(&self.head).filter(|head| head.kind != InputKind::Resume) else {
                return Poll::Ready(false);
            };
            self.head_bytes = 0;
            self.attachment.acknowledge(head.acknowledged);
            self.wire.set_limit(head.body_bytes.into());
            self.owes_end = head.kind == InputKind::End;
        }
        Poll::Ready(true)
    }

    fn poll_output<T>(&mut self, poll: impl FnOnce(Pin<&mut Wire>) -> Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if self.is_cut.load(Ordering::Relaxed) {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let result = ready!(poll(Pin::new(&mut **self.wire.get_mut())));
        Poll::Ready(result.inspect_err(|_| self.client.drain()))
    }
}

impl AsyncRead for EntryLink<'_> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let room = buf.remaining();
        while !self.owes_end && buf.remaining() > 0 {
            match self.poll_step(cx, buf) {
                Poll::Ready(true) => {}
                Poll::Ready(false) => {
                    self.client.drain();
                    self.owes_end = true;
                }
                Poll::Pending if buf.remaining() == room => return Poll::Pending,
                Poll::Pending => break,
            }
        }
        self.owes_end &= buf.remaining() < room;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for EntryLink<'_> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_output(|wire| wire.poll_write(cx, buf))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output(|wire| wire.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output(|wire| wire.poll_shutdown(cx))
    }
}
