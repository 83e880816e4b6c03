//! One connection: reads the available input, executes all of it together, and sends all replies at once.
//!
//! [`serve`] runs as one task for each connection, on the runtime's threads. It accepts any byte stream, so that tests
//! and simulated networks can use it.
//!
//! ```text
//! read -> parse every complete request -> execute in order -> (appendfsync always: wait for the sync) -> write -> read
//! ```
//!
//! `Executor::step` takes a request through its stages: parse, authorize, route, execute, reply. A stage that
//! cannot continue returns what to [`wait`] for, and all output leaves through the [`transport`].
//!
//! **A peer that is not reading** its replies is still read from, because client libraries write an entire pipeline
//! before reading the first reply. Its requests stay unexecuted in the input buffer, bounded by
//! `client-query-buffer-limit`, since their replies would need more memory and disconnecting would not help the client.
//! The output buffer therefore holds only one or two batches.
//!
//! **A blocked client**, whether on a [key](blocked) or a pause, is also still read from while its later
//! requests wait. This lets the session notice a disconnect and avoid popping an element for it. An element popped
//! before the session ends is still sent.
//!
//! **Memory:** a task is as large as its largest state even when idle, so futures for rare operations are boxed.
//! Buffers and working sets are reserved in the memory pool; see [`memory`].
//!
//! **Invariants:**
//! - Replies leave in the order of their requests. A message goes after all replies that were written before it, and in
//!   front of all later ones ([`SessionState::gather`]).
//! - A batch of requests ends at `BATCH_BYTES_MAX` of input or output, so that one connection cannot occupy a thread
//!   for long.
//! - Before a session waits for a device, another thread takes over the other sessions; see `storage::blocking`.
//!
//! **Checked by** `a_pipeline_is_answered_in_order_across_kinds_of_commands`, `messages_behind_a_reply_wait_for_it`,
//! `a_batch_is_bounded_and_resumes_afterwards` and `blocking_or_long_work_does_not_stall_other_tasks`.

mod admission;
mod all_slots;
mod backlog;
mod blocked;
mod cluster_routing;
mod execute;
mod input;
mod last_pipeline;
mod memory;
mod resumable;
mod transport;
mod upkeep;
mod wait;

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};

use crate::Server;
use crate::auth::Principal;
use crate::clients::{Client, Registration, call};
use crate::commands::{Flow, SessionState, Wait, subscribe, transaction};
use crate::replication::master::sender;
use crate::replication::master::sender::SyncRequest;
use aidb_consensus::runtime::Runtime;
use aidb_consensus::runtime::tasks::timeout;
use aidb_engine::base::Error;
use aidb_env::hooks;
use aidb_env::planted;
use aidb_redis::command::db::Observed;
use aidb_redis::resp::{Limits, Parser, ProtocolError};
use backlog::MessageBacklog;
use blocked::Deadline;
use execute::Executor;
pub(crate) use last_pipeline::LastPipeline;
use memory::SessionMemory;
#[cfg(target_os = "linux")]
pub(crate) use resumable::{Takeover, serve_resumable};
use transport::{Progress, Transport};
use upkeep::Upkeep;
use wait::{MemoryTicket, Parked};

/// Maximum number of requests in one batch.
const BATCH_REQUESTS_MAX: usize = 4096;
/// The initial, second and maximum read sizes, in bytes. The size grows as long as reads fill the buffer.
const READ_BYTES_MIN: usize = 512;
const READ_BYTES_BUSY: usize = 16 << 10;
const READ_BYTES_MAX: usize = 256 << 10;
/// The timeout for shutting down the connection.
const CLOSE_TIME: Duration = Duration::from_secs(1);
/// Maximum capacity retained by each of the input and output buffers until cleanup. Reusing them matters because
/// allocation costs more than the copy.
const KEPT_BYTES_MAX: usize = 2 * READ_BYTES_MAX;
/// The size at which an incomplete request starts to count toward the client's memory.
const LONG_INPUT_BYTES: usize = 64 << 10;

/// Serves the connection `io` until either side closes it.
pub(crate) async fn serve<IO>(server: Arc<Server>, registration: Registration, io: IO)
where
    IO: AsyncRead + AsyncWrite + Send + Unpin,
{
    let mut session = Session::new(server, registration.client.clone());
    session.state.out.allow_deferring();
    let (mut reader, mut writer) = tokio::io::split(io);
    session.run(&mut reader, &mut writer).await;
    if let Some(request) = session.sync_request.take() {
        Box::pin(session.serve_replica(request, &mut reader, &mut writer)).await;
    }

    session.leave();
    session.release_memory();
    // After a shutdown or a leader change, the peer does not expect the close and may still be sending.
    let is_unexpected = registration.client.called(call::DRAIN) != 0 || session.server.cluster.is_some();
    let is_replica = session.server.cluster.is_some() && registration.client.needs_replica_linger();
    if is_replica || is_unexpected && !session.peer_closed && registration.client.needs_linger() {
        return Box::pin(registration.into_closing().linger_as(is_replica, tokio::io::join(reader, writer))).await;
    }
    // Ignore the result: the peer may have disconnected, or may not read the end of a TLS connection.
    let _ = timeout(CLOSE_TIME, writer.shutdown()).await;
}

struct Session {
    server: Arc<Server>,
    state: SessionState,
    executor: Executor,
    parser: Parser,
    /// The index of the first parsed request that was not executed.
    next: usize,
    input: Vec<u8>,
    /// Whether the input may hold another request.
    more: bool,
    /// The protocol error after the parsed requests, if there is one.
    broken: Option<ProtocolError>,
    read_bytes: usize,
    transport: Transport,
    parked: Parked,
    memory_ticket: Option<MemoryTicket>,
    /// The timeout of a blocked request that is being executed again.
    repeated: Option<Deadline>,
    /// The peer has closed its side. The session ends once it has executed the remaining requests and sent their
    /// replies.
    peer_closed: bool,
    /// Whether the session has stopped reading and executing requests, and will close once its output is sent.
    ending: bool,
    /// Set when the client is a replica that has requested the replication stream.
    sync_request: Option<SyncRequest>,
    last_pipeline: Option<Box<LastPipeline>>,
    upkeep: Upkeep,
    memory: SessionMemory,
    backlog: MessageBacklog,
}

impl Session {
    fn new(server: Arc<Server>, client: Arc<Client>) -> Session {
        server.backend.databases().observe(|| Observed::Connected { peer: &client.peer });
        let seed = server.env.rand_u64();
        let principal = Principal::new(&server.users, client.clone()).certified();
        let state = SessionState::new(client, principal, seed);
        Session {
            server,
            state,
            executor: Executor::default(),
            parser: Parser::new(Limits::default()),
            next: 0,
            input: Vec::new(),
            more: false,
            broken: None,
            read_bytes: READ_BYTES_MIN,
            transport: Transport::default(),
            parked: Parked::No,
            memory_ticket: None,
            repeated: None,
            peer_closed: false,
            ending: false,
            sync_request: None,
            last_pipeline: None,
            upkeep: Upkeep::default(),
            memory: SessionMemory::default(),
            backlog: MessageBacklog::default(),
        }
    }

    async fn run<IO: AsyncRead + AsyncWrite>(&mut self, reader: &mut ReadHalf<IO>, writer: &mut WriteHalf<IO>) {
        loop {
            while self.more && !self.ending && self.may_step() {
                let has_waited = matches!(self.parked, Parked::Locks);
                if has_waited {
                    Box::pin(self.wait_for_locks(writer)).await;
                }
                self.step().await;
                if has_waited {
                    // The locks may now be reserved for the next session. Let it run before sending replies, so that
                    // the queue drains.
                    Runtime::yield_now().await;
                }
            }

            if !self.exchange(reader, writer).await {
                return;
            }
            if self.transport.is_streaming() {
                // A fast peer never makes the session wait, so let others run between chunks.
                Runtime::yield_now().await;
            }
        }
    }

    /// Turns the connection into a replication link.
    async fn serve_replica(
        &mut self,
        request: SyncRequest,
        reader: &mut (dyn AsyncRead + Send + Unpin),
        writer: &mut (dyn AsyncWrite + Send + Unpin),
    ) {
        self.consume();
        let input = std::mem::take(&mut self.input);
        self.release_memory();
        let SessionState { client, principal, replica, .. } = &self.state;
        sender::serve(&self.server.replication, client, principal, replica, request, input, (reader, writer)).await;
    }

    /// Returns whether more requests may run before the pending output is sent.
    #[inline]
    fn may_step(&mut self) -> bool {
        match self.parked {
            Parked::No => {
                self.state.out.len() < self.memory.batch_bytes_max()
                    && self.backlog.is_empty()
                    && (!self.state.client.has_large_outbox() || self.fill_backlog())
            }
            // It has to take its turn, or it would block those behind it.
            Parked::Locks => true,
            _ => false,
        }
    }

    /// Parses and executes the next requests.
    async fn step(&mut self) {
        if self.next == self.parser.len() {
            self.consume();
            if let Some(error) = self.broken.take() {
                self.state.out.error(format!("ERR {error}"));
                self.executor.count_errors(&self.server, &mut self.state, false);
                tracing::debug!(client = %self.state.client.id, %error, "connection error");
                self.ending = true;
                return;
            }

            self.parser.limits = Limits {
                bulk_bytes_max: self.server.settings.bulk_bytes_max(),
                unauthenticated: self.state.needs_auth(),
                ..Limits::default()
            };

            // Stricter limits apply until a request authenticates the client, so parse one request at a time.
            let requests_max = if self.state.needs_auth() { 1 } else { BATCH_REQUESTS_MAX };
            let bytes_max = self.memory.batch_bytes_max().min(self.server.disk.batch_bytes_max());
            self.broken = self.parser.parse(&mut self.input, requests_max, bytes_max).err().map(|(_, error)| error);
            self.more = !self.parser.is_empty() || self.broken.is_some();
            if self.more && self.server.backend.reads_are_cold() && !self.state.needs_auth() {
                let keys = execute::keys_to_prefetch(&self.server, &self.state, &self.parser, &self.input);
                Box::pin(self.server.backend.prefetch(self.state.db, keys)).await;
            }
        }

        if self.next < self.parser.len() {
            let admitted = match self.reserve_requests() {
                Ok(count) => self.next..self.next + count,
                Err(wait) => return Box::pin(self.wait(wait)).await,
            };

            self.note_boundaries(admitted.end);
            self.server.pause.enter(&self.state.client);
            let flow = self.executor.execute(&self.server, &mut self.state, &self.parser, &self.input, admitted);
            self.server.pause.leave(&self.state.client);
            self.next += self.executor.executed;
            self.finish(flow).await;
            self.release_requests(flow);
            if self.next == self.parser.len() && !std::mem::replace(&mut self.upkeep.is_busy, true) {
                self.executor.free_memory();
            }
        }
    }

    /// Completes a batch: waits for its confirmations and syncs, and applies its result to the session.
    async fn finish(&mut self, mut flow: Flow) {
        let executed = self.executor.executed;
        let mut blocked = self.executor.blocked.take();
        if self.server.cluster.is_some() {
            let settled = self.executor.pending_replies.confirm(&self.server, &mut self.state, &mut blocked);
            if !settled.await {
                self.abandon();
            }
        }

        if self.executor.needs_sync
            && let Err(error) = self.server.syncer.synced().await
        {
            hooks::reached("server.writes_denied");
            self.executor.deny_writes(&self.server, &mut self.state, &error);
            if self.transport.is_resumable() {
                // The receipts still have the original replies.
                self.abandon();
            }
            if matches!(flow, Flow::Wait(Wait::Replicas(_))) {
                flow = Flow::Continue;
            }
        }

        self.executor.count_errors(&self.server, &mut self.state, false);
        match flow {
            Flow::Continue => {}
            Flow::Close => self.ending = true,
            Flow::Detach => Box::pin(self.detach()).await,
            Flow::ReplicaLink(request) => {
                self.sync_request = Some(request);
                self.transport.keep_open();
                self.ending = true;
            }
            Flow::Wait(wait) => self.wait(wait).await,
        }

        let repeated = if executed > 0 { self.repeated.take() } else { None };
        if let Some(request) = blocked {
            self.block(request, if executed == 1 { repeated } else { None });
        }

        let bytes_max = self.server.settings.reply_bytes_max();
        if bytes_max != 0 && self.state.out.len() as u64 > bytes_max && self.state.subscriptions.is_empty() {
            self.state.out.truncate(0);
            self.state.client.give_up();
            self.ending = true;
        }
        self.note_batch();
    }

    /// Updates the client info after a batch.
    fn note_batch(&self) {
        self.state.client.set_held(matches!(self.parked, Parked::Paused | Parked::Copies(_)));
        let now = self.server.env.now();
        let input_bytes = self.input.len();
        let state = &self.state;
        let command = self.executor.last_command;
        let blocked = matches!(self.parked, Parked::Key(..));
        let buffer_bytes = self.input.capacity() - input_bytes + state.out.capacity() + self.transport.capacity();
        state.client.notes(|notes| {
            notes.db = state.db;
            notes.protocol = state.out.protocol;
            notes.active = now;
            notes.input_bytes = input_bytes;
            notes.buffer_bytes = buffer_bytes;
            notes.command = command;
            notes.queued = state.queue.as_ref().map(transaction::Queue::len);
            notes.blocked = blocked;
        });
        state.client.note_active();
    }

    /// Transfers bytes in both directions, or waits for another event. Returns false when the session has ended.
    async fn exchange<IO>(&mut self, reader: &mut ReadHalf<IO>, writer: &mut WriteHalf<IO>) -> bool
    where
        IO: AsyncRead + AsyncWrite,
    {
        let drains = self.state.client.called(call::DRAIN) != 0;
        if self.transport.is_resumable() {
            if drains {
                Box::pin(self.detach()).await;
            }
            self.ending |= self.peer_closed && !self.more;
        } else if drains {
            Box::pin(self.read_last_pipeline(reader)).await;
        }
        if matches!(self.parked, Parked::Key(..)) && (self.peer_closed || drains) {
            self.leave_key().await;
            self.ending = true;
        }
        if self.transport.is_empty() {
            self.take_output();
            let has_messages = !self.state.subscriptions.is_empty() && !self.transport.is_empty();
            if has_messages && self.server.backend.databases().has_unsynced_events() {
                // A keyspace event reveals a write. If the sync fails, the writer is told, and messages still flow.
                let _ = Box::pin(self.server.syncer.synced()).await;
            }
        }

        let mut idle = self.transport.is_idle();
        // Drop paused requests on shutdown, because a new master may already have taken over.
        let is_abandoned = drains && matches!(self.parked, Parked::Paused);
        if idle && (self.ending || is_abandoned || (drains || self.peer_closed) && !self.more) {
            return false;
        }

        if !idle {
            self.upkeep.schedule();
            // The replies usually fit in one write. If so, go straight on to waiting for the next request, unless there
            // is other work.
            if self.send_at_once(writer).await.is_err() {
                return false;
            }
            idle = self.transport.is_idle();
            let has_work = self.more || !self.backlog.is_empty() || !self.state.out.is_empty();
            if idle && (has_work || self.ending || drains || self.peer_closed) {
                return true;
            }
        }

        let waits = matches!(self.parked, Parked::Key(..));
        let awaits_ack = matches!(self.parked, Parked::Ack(..));
        let reads = !self.ending && (!self.peer_closed || awaits_ack);
        let takes_mail = idle;
        planted!("srv_waits_deaf" => let reads = reads && !waits);
        planted!("srv_waits_without_mail" => let takes_mail = takes_mail && !waits);
        planted!("srv_waits_without_mail" => if waits {
            self.upkeep = Upkeep::default();
        });
        let calls = call::KILL
            | call::ACCESS
            | if drains { 0 } else { call::DRAIN }
            | if takes_mail { call::MAIL | call::SHARD } else { 0 }
            | if waits { call::UNBLOCK | call::UNBLOCK_ERROR | call::LEAD } else { 0 };
        let reads = reads && self.make_room();
        if awaits_ack && self.gives_up_on_ack(reads) {
            return true;
        }
        self.charge_buffers();
        let lacks_memory = self.memory_ticket.is_some();
        let room = self.input.capacity() - self.input.len();
        let client = self.state.client.clone();
        let mut read = None;
        let mut held = None;
        tokio::select! {
            biased;
            grant = MemoryTicket::reserved(&mut self.memory_ticket), if lacks_memory => self.end_memory_wait(grant),
            written = self.transport.send(writer), if !idle => match written {
                Ok(written) => self.note_sent(written),
                Err(_) => return false,
            },
            received = reader.read_buf(&mut self.input), if reads => read = Some(received.unwrap_or(0)),
            () = client.calls(calls) => {}
            reply = self.parked.over(&self.server) => held = Some(reply),
            () = self.upkeep.due() => {
                self.run_upkeep();
                self.check_progress();
            }
        }

        if let Some(reply) = held
            && (reply.is_some() || !self.repeat())
        {
            self.release(reply).await;
        }

        if client.called(call::UNBLOCK | call::UNBLOCK_ERROR | call::LEAD) != 0 {
            self.unblock().await;
        }
        if client.called(call::ACCESS) != 0 && !self.observe_permissions() {
            return false;
        }
        self.executor.count_errors(&self.server, &mut self.state, true);
        client.called(call::KILL) == 0 && read.is_none_or(|received| self.received(received, room))
    }

    /// Moves finished replies and pending messages to the send buffer.
    fn take_output(&mut self) {
        // A closing session sends no messages, because their subscription's confirmation may have been withdrawn.
        let reviews_shards = !self.ending;
        planted!("server_message_after_withdrawal" => let reviews_shards = true);
        if reviews_shards && self.state.client.called(call::SHARD) != 0 {
            self.state.client.withdraw(call::SHARD);
            self.state.begin_reply();
            subscribe::leave_moved(&self.server, &mut self.state);
        }

        if !self.ending && self.state.client.has_large_outbox() {
            self.fill_backlog();
        } else if !self.ending && self.backlog.is_empty() {
            self.state.begin_reply();
        }
        if !self.backlog.is_empty() {
            return self.take_backlog_chunk();
        }

        let progress = Progress {
            parser: &self.parser,
            executed: self.next,
            is_pending: self.parked.owes_reply(),
            is_last: self.ending,
        };
        if let Err(error) = self.transport.load_replies(&self.server, &mut self.state, progress) {
            self.break_off(&error);
        }
    }

    /// Sends as much output as the stream accepts without blocking.
    async fn send_at_once<IO: AsyncWrite>(&mut self, writer: &mut WriteHalf<IO>) -> io::Result<()> {
        if let Poll::Ready(written) = poll_fn(|cx| Poll::Ready(self.transport.poll_send(cx, writer))).await {
            self.note_sent(written?);
        }
        Ok(())
    }

    /// Records that `written` bytes of output were sent.
    fn note_sent(&mut self, written: usize) {
        self.memory.has_progress = true;
        self.memory.is_write_only = false;
        if let Err(error) = self.transport.advance(&self.server, &self.state.client, written) {
            self.break_off(&error);
        }
    }

    /// Closes the connection in the middle of a reply, where the client would misread an error or any later reply.
    #[cold]
    fn break_off(&mut self, error: &Error) {
        tracing::warn!(
            client = %self.state.client.id, %error, "client closed: cannot read the rest of its reply"
        );
        self.state.out.truncate(0);
        self.state.client.kill();
        self.ending = true;
    }

    /// Records received bytes. Returns false if the session must end.
    fn received(&mut self, received: usize, room: usize) -> bool {
        if received == 0 {
            self.peer_closed = true;
            return !matches!(self.parked, Parked::Copies(_));
        }

        self.more = true;
        self.memory.has_progress = true;
        self.upkeep.schedule();
        let input_bytes = self.input.len();
        if input_bytes > LONG_INPUT_BYTES {
            // Count the memory of a long request before it is complete.
            self.state.client.notes(|notes| notes.input_bytes = input_bytes);
            self.state.client.note_active();
        }
        if received == room {
            self.read_bytes = (self.read_bytes * 2).clamp(READ_BYTES_BUSY, READ_BYTES_MAX);
        }

        self.server.stats.reads.add(1);
        self.server.stats.input_bytes.add(received as u64);
        let held = self.input.len() + self.parser.memory();
        if held as u64 > self.server.settings.query_buffer_bytes_max() {
            let id = self.state.client.id;
            tracing::warn!(client = %id, "client closed: its pending input exceeds client-query-buffer-limit");
            self.server.stats.input_overflows.add(1);
            return false;
        }
        true
    }

    /// Removes the session from all registries that send it messages.
    fn leave(&mut self) {
        if let Parked::Key(waiting, _) = &self.parked {
            self.server.backend.leave(waiting);
        }
        subscribe::leave_all(&self.server, &mut self.state);
        self.server.monitors.leave(&self.state.client);
        self.server.tracking.end(self.state.client.id);
        transaction::forget(&self.server, &mut self.state);
    }

    /// Removes executed requests from the input.
    fn consume(&mut self) {
        let consumed = self.parser.consume();
        self.next = 0;
        self.transport.consume(consumed);
        if consumed == self.input.len() {
            self.input.clear();
            if self.input.capacity() > self.kept_input_bytes() {
                self.input.shrink_to(READ_BYTES_BUSY);
            }
        } else if consumed > 0 {
            self.input.drain(..consumed);
            if self.input.capacity() / 8 > self.input.len().max(self.kept_input_bytes()) {
                self.input.shrink_to(2 * self.input.len());
            }
        }
    }
}

#[cfg(test)]
mod memory_tests;
#[cfg(test)]
pub(super) mod tests;
#[cfg(test)]
mod waiting_tests;
