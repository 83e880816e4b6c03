//! The additions to a session whose connection can be [resumed](crate::resume) on another leader.
//!
//! Such a session has a framed [`Transport`], and ends in one of three ways:
//! - It *closes* the connection, for the same reasons as any session.
//! - It *detaches* when it is drained or its term ends. It answers what it has executed, and leaves the rest of the
//!   input, including a blocked request, to the next session.
//! - It is *abandoned* when a confirmation fails. It sends nothing more, and the *receipts* (replies stored with each
//!   write) decide what has happened.
//!
//! Input that reached a session which did not detach is *in doubt*. Without a receipt it has written nothing, but it
//! may have had other effects, so its messages are withheld and an administrative command closes the connection.
#![cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "this build has no cluster support"))]

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::{CLOSE_TIME, Parked, Session, Transport};
use crate::Server;
use crate::clients::{Client, call};
use crate::commands::{Flow, SessionState, Wait};
use crate::resume::KEPT_INPUT_BYTES_MAX;
use crate::resume::format::{Blocked, OutputHead, SavedState};
use crate::resume::journal::{Journal, unsent_bytes};
use crate::storage::leadership::{LeaderTerm, term_number};
use crate::storage::run::BlockedRequest;
use crate::table::request::{Request, Requests};
use crate::table::{Dispatch, Registered};
use aidb_consensus::runtime::tasks::{Instant, timeout, timeout_at};
use aidb_env::planted;
use aidb_env::{Env, NodeId, hooks};
use aidb_redis::command::db::AttachmentEvent;
use aidb_redis::command::registry::tags::{PUBLISHES, REPEATABLE, RUNS_QUEUE, SUBSCRIPTION, TO_SHARD, UNREPEATABLE};
use aidb_redis::command::registry::{ADMIN, PUBSUB, REACHES, WRITE};

/// How long a subscriber waits for a leadership transfer to end.
const HANDOVER_TIME: Duration = Duration::from_secs(2);

/// Everything that a session needs to take over a connection.
pub(crate) struct Takeover {
    pub(crate) journal: Journal,
    pub(crate) lead: LeaderTerm,
    pub(crate) saved: SavedState,
    /// The input offset at which the session starts.
    pub(crate) offset: u64,
    /// The replies from receipts, or `None` for a new connection.
    pub(crate) replay: Option<Vec<u8>>,
    /// Requests wait until this time, so that other connections can restore their subscriptions first.
    pub(crate) starts_at: Instant,
    /// The nodes whose reports end that wait early.
    pub(crate) entry_nodes: Vec<NodeId>,
}

/// Serves a resumable connection until it closes or moves on. `io` yields the client's input and takes frames, and must
/// drain the client when it fails.
pub(crate) async fn serve_resumable<IO>(server: Arc<Server>, client: Arc<Client>, io: IO, takeover: Takeover)
where
    IO: AsyncRead + AsyncWrite + Send + Unpin,
{
    let Takeover { journal, lead, saved, offset, replay, starts_at, entry_nodes } = takeover;
    let attachment = journal.attachment.clone();
    let is_resumed = replay.is_some();
    let mut session = Session::new(server, client.clone());
    session.transport = Transport::framed(offset, is_resumed);
    session.ending = !session.state.resume(&session.server, journal, lead, saved);
    session.state.out.allow_deferring();
    session.note_batch();
    session.ending |=
        is_resumed && session.server.recent_kills.match_resumed(&client, term_number(lead), Env::current().now());

    let (mut reader, mut writer) = tokio::io::split(io);
    if let Some(replay) = replay {
        hooks::observe(&AttachmentEvent::Resumed { replayed_bytes: replay.len() });
        *session.state.out.buffer() = replay;
        session.take_output();
        // Ignore the result: a broken link fails the next write too.
        let _ = session.send_at_once(&mut writer).await;
    }
    if Instant::now() < starts_at {
        let arrived = session.server.arrivals.complete(&entry_nodes, term_number(lead));
        // Ignore the result: connections that take longer catch up or are closed.
        let _ = Box::pin(timeout_at(starts_at, arrived)).await;
    }
    drop(entry_nodes);
    if is_resumed {
        session.server.tracking.resumed(client.id);
    }
    session.run(&mut reader, &mut writer).await;
    if let Some((request, head)) = session.sync_request.take().zip(session.transport.replication_head())
        && writer.write_all(&head.encode()).await.is_ok()
    {
        Box::pin(session.serve_replica(request, &mut reader, &mut writer)).await;
    }
    let is_mid_frame = !session.transport.is_empty();
    session.leave();
    session.release_memory();

    // A session that was killed or has exceeded a limit must not come back as if its link had broken.
    let is_done = session.transport.has_ended();
    if client.called(call::KILL) != 0 || !is_done && client.called(call::DRAIN) == 0 {
        attachment.kill();
        if !is_done && !is_mid_frame {
            let last = OutputHead { flags: OutputHead::CLOSES, ..OutputHead::default() };
            let _ = timeout(CLOSE_TIME, writer.write_all(&last.encode())).await;
        }
    }
}

/// Returns the requests that a resumable session may execute next, or else its next action. `current` is the number of
/// requests that it has executed since [`Session::note_boundaries`].
pub(super) fn admit<'r>(
    server: &Server,
    state: &mut SessionState,
    parsed: Requests<'r>,
    current: usize,
) -> Result<Requests<'r>, Flow> {
    let (Some(resumable), Some(cluster)) = (&mut state.resumable, &server.cluster) else { return Ok(parsed) };
    let first = &parsed.list[0];
    // Subscribers may already have moved to the next leader.
    let would_miss_subscribers =
        first.has_tag(PUBLISHES) && !first.has_tag(TO_SHARD) && cluster.lead(0) != Some(resumable.lead);
    if state.client.called(call::DRAIN) != 0 || would_miss_subscribers {
        return Err(Flow::Detach);
    }

    let journal = &mut resumable.journal;
    journal.current = current;
    let mut list = parsed.list;
    let is_run = first.is_data() && state.queue.is_none();
    let run_until = |list: &'r [Request], ends: fn(&Request) -> bool| {
        let count = list.iter().take_while(|request| is_run && request.is_data() && !ends(request)).count();
        &list[..count.max(1)]
    };

    if journal.is_in_doubt() {
        let is_safe = match &state.queue {
            Some(queue) => !first.has_tag(RUNS_QUEUE) || queue.requests().all(|(command, _)| is_repeatable(command)),
            None => first.command.is_none_or(is_repeatable),
        };
        if !is_safe {
            let name = first.command.map_or("", |command| command.name);
            tracing::warn!(client = %state.client.id, command = name, "client closed: outcome unknown after a failover");
            return Err(Flow::Close);
        }
        // A script runs alone, so that no other request decides whether its messages are dropped.
        list = run_until(list, |request| request.command.is_some_and(|command| command.has(REACHES)));
    }

    if server.subscribers.expected_until().is_some() {
        let may_count = match &state.queue {
            Some(queue) => {
                first.has_tag(RUNS_QUEUE) && queue.requests().any(|(command, _)| may_count_subscribers(command))
            }
            None => first.command.is_some_and(may_count_subscribers),
        };
        if may_count {
            return Err(Flow::Wait(Wait::Subscribers));
        }
        list = run_until(list, |request| request.command.is_some_and(may_count_subscribers));
    }

    if journal.blocks_writes(unsent_bytes(&state.out)) {
        if first.has_tag(RUNS_QUEUE) || is_run && first.may_write() {
            return Err(Flow::Wait(Wait::Ack));
        }
        list = run_until(list, Request::may_write);
    }
    state.begin_resumable_step(first.is_data());
    Ok(Requests { list, ..parsed })
}

fn may_count_subscribers(command: &Registered) -> bool {
    planted!("resume_subscriber_uncounted" => return false);
    command.has(REACHES) || command.has(PUBSUB) && !command.has_tag(SUBSCRIPTION)
}

fn is_repeatable(command: &Registered) -> bool {
    let has_effects = command.has(ADMIN) || command.has(WRITE) || command.has_tag(UNREPEATABLE);
    matches!(command.run, Dispatch::Data(_)) || !has_effects || command.has_tag(REPEATABLE)
}

/// Returns the arguments that the next request had resolved when it blocked on an earlier leader.
pub(super) fn resolved_args(state: &SessionState) -> Option<Vec<(u64, Vec<u8>)>> {
    let resumable = state.resumable.as_ref()?;
    let blocked = resumable.blocked.as_ref()?;
    (blocked.request_end == resumable.journal.offset_after(1)).then(|| blocked.args.clone())
}

impl Session {
    /// Returns the input offset before the parsed request with this index.
    fn offset_of(&self, index: usize) -> u64 {
        self.transport.input_offset() + self.parser.bytes_before(index) as u64
    }

    /// Tells the journal where the requests that are about to be executed end.
    #[inline]
    pub(super) fn note_boundaries(&mut self, end: usize) {
        let Some(resumable) = &mut self.state.resumable else { return };
        let journal = &mut resumable.journal;
        journal.current = 0;
        journal.boundaries.clear();
        for index in self.next..end + 1 {
            journal.boundaries.push(self.transport.input_offset() + self.parser.bytes_before(index) as u64);
        }
    }

    /// Holds the next request until the entry node has all earlier replies.
    pub(super) fn await_ack(&mut self) {
        let offset = self.offset_of(self.next);
        let Some(resumable) = &self.state.resumable else { return };
        self.transport.request_ack();
        self.parked = Parked::Ack(resumable.journal.attachment.clone(), offset);
    }

    /// Stops waiting for an acknowledgement that is stuck behind more input than the session should read.
    pub(super) fn gives_up_on_ack(&mut self, can_read: bool) -> bool {
        let (Parked::Ack(attachment, offset), Some(resumable)) = (&self.parked, &mut self.state.resumable) else {
            return false;
        };
        if can_read && self.input.len() <= KEPT_INPUT_BYTES_MAX && attachment.acknowledged() < *offset {
            return false;
        }
        resumable.journal.waive(*offset);
        self.parked = Parked::No;
        true
    }

    /// Saves what the last request has resolved when it blocked. Returns the part of its `timeout` that remains.
    pub(super) fn note_blocked(&mut self, waiting: &BlockedRequest, timeout: Duration) -> Duration {
        let request_end = self.offset_of(self.next);
        let Some(resumable) = &mut self.state.resumable else { return timeout };
        let now_ms = self.server.now_ms();
        if let Some(earlier) = resumable.blocked.as_ref().filter(|blocked| blocked.request_end == request_end) {
            // A timeout of zero would never expire.
            return timeout.min(Duration::from_millis(earlier.deadline_ms.saturating_sub(now_ms).max(1)));
        }

        let sent = self.parser.request(self.next - 1, &self.input);
        let replaced = (0..).zip(waiting.args()).skip(1).filter(|(at, arg)| sent.get(*at as usize) != Some(arg));
        let args: Vec<_> = replaced.map(|(at, arg)| (at, arg.clone())).collect();
        let deadline_ms = if timeout.is_zero() { 0 } else { now_ms.saturating_add(waiting.empty.timeout_ms) };
        if deadline_ms != 0 || !args.is_empty() {
            resumable.note_blocked(Blocked { request_end, deadline_ms, args });
        }
        timeout
    }

    /// Records that the reply just written came from the batch that served the blocked request.
    pub(super) fn note_served(&mut self) {
        let answered = self.offset_of(self.next);
        let unsent_bytes = if self.executor.reply_off { self.state.reply_at } else { self.state.out.len() };
        if let Some(resumable) = &mut self.state.resumable {
            resumable.journal.note_served(answered, unsent_bytes);
        }
    }

    /// Ends the session and leaves its unanswered requests to the next one.
    pub(super) async fn detach(&mut self) {
        let is_withdrawn = self.leave_key().await || matches!(self.parked, Parked::Copies(_));
        self.parked = Parked::No;
        if is_withdrawn {
            self.transport.withdraw_request();
        }
        if !self.ending && self.await_last_messages().await {
            self.transport.detach();
            self.state.begin_reply();
            self.ending = true;
        }
    }

    /// Keeps a subscriber here until the term has published its last message. Returns false if the session can continue,
    /// because a leadership transfer was called off.
    async fn await_last_messages(&mut self) -> bool {
        let server = &self.server;
        let subscriber = if self.state.needs_all_messages() { self.state.resumable.as_ref() } else { None };
        let Some((resumable, cluster)) = subscriber.zip(server.cluster.as_ref()) else { return true };
        let lead = resumable.lead;
        let opening = resumable.journal.attachment.opening;

        let has_ended = || server.backend.databases().openings() != opening;
        let still_leads = || cluster.lead(0) == Some(lead);
        // Ignore the result: the next leader closes a subscriber that lacks the note.
        let _ = timeout(HANDOVER_TIME, cluster.wait_until(&|| has_ended() || still_leads())).await;
        if server.publisher.has_completed(opening)
            && let Some(resumable) = &mut self.state.resumable
        {
            resumable.note_all_messages();
        }
        has_ended() || !still_leads() || self.state.client.called(call::DRAIN) != 0
    }

    /// Ends the session because the outcome of its last requests is unknown.
    pub(super) fn abandon(&mut self) {
        self.ending = true;
        self.transport.abandon();
    }
}
