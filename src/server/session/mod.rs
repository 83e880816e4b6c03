//! One connection: reads the available input, executes all of it together, and sends all replies at once.
//!
//! [`serve`] runs as one task for each connection, on the runtime's threads. It accepts any byte stream, so that tests
//! and simulated networks can use it.
//!
//! ```text
//! read -> parse every complete request -> execute in order -> (appendfsync always: wait for the sync) -> write -> read
//! ```
//!
//! `Executor::step` takes a request through its stages: parse, authorize, route, execute, reply.
//!
//! **A peer that is not reading** its replies is still read from, because client libraries write an entire pipeline
//! before reading the first reply. Its requests stay unexecuted in the input buffer, bounded by
//! `client-query-buffer-limit`, since their replies would need more memory and disconnecting would not help the client.
//! The output buffer therefore holds only one or two batches.
//!
//! **A blocked client**, whether on a key ([`BlockedRequest`]) or a pause, is also still read from while its later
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
mod cluster_routing;
mod execute;
mod memory;
mod resumable;
mod streaming;
mod upkeep;

use crate::command::db::Observed;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};

use crate::env::Env;
use crate::planted;
use crate::resp::{Limits, Parser, ProtocolError, ReplyStream};
use crate::server::Server;
use crate::server::auth::Principal;
use crate::server::clients::{Client, Registration, call};
use crate::server::commands::task::{self, Task};
use crate::server::commands::wait::Copies;
use crate::server::commands::{Flow, SessionState, observe, subscribe, transaction};
use crate::server::error::ReplyError;
use crate::server::host::{Host, HostEnv, Instant, Runtime, sleep_until, timeout, unblock};
use crate::server::replication::master::sender::{self, SyncRequest};
use crate::server::resume::attachments::Attachment;
use crate::server::storage::run::BlockedRequest;
use backlog::MessageBacklog;
use execute::Executor;
use memory::SessionMemory;
use resumable::Framing;
#[cfg(target_os = "linux")]
pub(crate) use resumable::{Takeover, serve_resumable};
use upkeep::Upkeep;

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
        session.consume();
        let input = std::mem::take(&mut session.input);
        session.release_memory();
        let server = &session.server;
        let state = &session.state;
        Box::pin(sender::serve(
            &server.replication,
            &state.client,
            &state.principal,
            &state.replica,
            request,
            input,
            (&mut reader, &mut writer),
        ))
        .await;
    }

    session.leave();
    session.release_memory();
    // After a shutdown or a leader change, the peer does not expect the close and may still be sending.
    let is_unexpected = registration.client.called(call::DRAIN) != 0 || session.server.cluster.is_some();
    if is_unexpected && !session.peer_closed && registration.client.needs_linger() {
        return Box::pin(registration.into_closing().linger(tokio::io::join(reader, writer))).await;
    }
    // Ignore the result: the peer may have disconnected, or may not read the end of a TLS connection.
    let _ = timeout(CLOSE_TIME, writer.shutdown()).await;
}

/// The reason why a session cannot execute its next request.
enum BlockedOn {
    No,
    /// `DEBUG SLEEP`, until the deadline.
    Pause(Instant),
    /// `CLIENT PAUSE`, for all clients or for those that write.
    Paused,
    /// The client is blocked on a key, with an optional deadline.
    Key(BlockedRequest, Option<Instant>),
    /// Other nodes or replicas do not have the last writes yet (`WAIT`).
    Copies(Copies),
    /// The client's node has not acknowledged the replies up to this input offset.
    Ack(Arc<Attachment>, u64),
}

/// The timeout for a blocked request that is retried, such as one waiting to claim idle stream entries.
struct Retry {
    deadline: Option<Instant>,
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
    /// Replies being sent, and the number of bytes sent so far.
    output: Vec<u8>,
    sent: usize,
    /// The source of further output, while a large reply is being sent.
    stream: Option<Box<ReplyStream>>,
    /// Whether the stream still buffers written bytes, as TLS does when the peer is not reading.
    unflushed: bool,
    hold: BlockedOn,
    /// Set if the blocked request is to be repeated before its timeout.
    retry: Option<Retry>,
    /// The peer has closed its side. The session ends once it has executed the remaining requests and sent their
    /// replies.
    peer_closed: bool,
    /// Whether the session has stopped reading and executing requests, and will close once its output is sent.
    ending: bool,
    /// Set when the client is a replica that has requested the replication stream.
    sync_request: Option<SyncRequest>,
    upkeep: Upkeep,
    memory: SessionMemory,
    backlog: MessageBacklog,
    /// Set if the peer is the entry node of a resumable connection.
    framing: Option<Box<Framing>>,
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
            output: Vec::new(),
            sent: 0,
            stream: None,
            unflushed: false,
            hold: BlockedOn::No,
            retry: None,
            peer_closed: false,
            ending: false,
            sync_request: None,
            upkeep: Upkeep::default(),
            memory: SessionMemory::default(),
            backlog: MessageBacklog::default(),
            framing: None,
        }
    }

    async fn run<IO: AsyncRead + AsyncWrite>(&mut self, reader: &mut ReadHalf<IO>, writer: &mut WriteHalf<IO>) {
        loop {
            while self.more && !self.ending && matches!(self.hold, BlockedOn::No) && self.has_room_for_replies() {
                let has_waited = self.state.turn.is_queued();
                if has_waited {
                    Box::pin(self.wait_for_keys(writer)).await;
                }
                self.step().await;
                if has_waited {
                    // The locks may now be reserved for the next session. Let it run before sending replies, so that
                    // the queue drains.
                    Host::yield_now().await;
                }
            }

            if !self.exchange(reader, writer).await {
                return;
            }
            if self.stream.is_some() {
                // A fast peer never makes the session wait, so let others run between chunks.
                Host::yield_now().await;
            }
        }
    }

    /// Returns whether more requests may run before the pending output is sent.
    #[inline]
    fn has_room_for_replies(&mut self) -> bool {
        // A session in a lock queue has to take its turn, or it would block those behind it.
        self.state.turn.is_queued()
            || self.state.out.len() < self.memory.batch_bytes_max()
                && !self.memory.blocks_requests()
                && self.backlog.is_empty()
                && (!self.state.client.has_large_outbox() || self.fill_backlog())
    }

    /// Waits for the next request's locks. During a long wait, it sends the replies to earlier requests.
    async fn wait_for_keys<IO: AsyncWrite>(&mut self, writer: &mut WriteHalf<IO>) {
        HostEnv.reached("server.queued_for_locks");
        let client = self.state.client.clone();
        client.begin_key_wait(self.server.env.now());

        let has_replies = !self.state.out.bytes().is_empty();
        if !self.state.turn.wait(&self.server.scripts, &client, has_replies).await {
            if self.output.is_empty() {
                self.take_output();
            }
            // Ignore the result: a broken connection fails the next write too.
            let _ = self.send_at_once(writer).await;
            self.state.turn.wait(&self.server.scripts, &client, false).await;
        }

        let waited = client.end_key_wait(self.server.env.now());
        self.state.key_wait += waited;
        self.server.stats.key_waits.add(1);
        self.server.stats.key_wait_nanos.add(waited.as_nanos() as u64);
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
            if self.more && self.server.backend.prefetcher.is_on() && !self.state.needs_auth() {
                let keys = execute::keys_to_prefetch(&self.server, &self.state, &self.parser, &self.input);
                Box::pin(self.server.backend.prefetch(self.state.db, keys)).await;
            }
        }

        if self.next < self.parser.len() {
            let admitted = self.next..self.next + self.reserve_requests();
            if admitted.is_empty() {
                return;
            }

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
            HostEnv.reached("server.writes_denied");
            self.executor.deny_writes(&self.server, &mut self.state, &error);
            if self.framing.is_some() {
                // The receipts still have the original replies.
                self.abandon();
            }
            if matches!(flow, Flow::Copy(_)) {
                flow = Flow::Continue;
            }
        }

        self.executor.count_errors(&self.server, &mut self.state, false);
        match flow {
            Flow::Continue | Flow::Queue | Flow::Memory => {}
            Flow::Close => self.ending = true,
            Flow::Detach => Box::pin(self.detach()).await,
            Flow::AwaitAck => self.await_ack(),
            Flow::Paused => self.hold = BlockedOn::Paused,
            Flow::Sleep(pause) => self.hold = BlockedOn::Pause(Instant::now() + pause),
            Flow::Run(task) => self.carry_out(task).await,
            Flow::ReplicaLink(request) => {
                self.sync_request = Some(request);
                self.ending = true;
            }
            Flow::Copy(wanted) => self.hold = BlockedOn::Copies(wanted.begin(&self.server)),
            Flow::Lease => self.server.cluster.as_ref().expect("only cluster nodes have leases").wait_for_lease().await,
            Flow::Stalled => {
                match &self.server.cluster {
                    Some(cluster) => cluster.admit_writes().await,
                    None => self.server.disk.wait_for_space().await,
                }
                self.state.has_awaited_disks = true;
            }
            Flow::Elect(group) => {
                let cluster = self.server.cluster.as_ref().expect("only cluster nodes wait for a leader");
                if !cluster.wait_for_leaders(&[group]).await {
                    self.state.leaderless = cluster.leaderless();
                }
            }
        }

        let is_put_off =
            matches!(flow, Flow::Paused) || executed == 0 && matches!(flow, Flow::Queue | Flow::Stalled | Flow::Memory);
        let retry = if is_put_off { None } else { self.retry.take() };
        let repeated = if executed == 1 { retry } else { None };
        if let Some(waiting) = blocked {
            let timeout = self.note_blocked(&waiting, Duration::from_millis(waiting.empty.timeout_ms));
            let deadline =
                repeated.map_or((!timeout.is_zero()).then(|| Instant::now() + timeout), |retry| retry.deadline);
            let again = waiting.retry_after().map(|pause| Instant::now() + pause);
            let again = again.filter(|again| deadline.is_none_or(|deadline| *again < deadline));
            self.retry = again.map(|_| Retry { deadline });
            self.state.client.withdraw(call::UNBLOCK | call::UNBLOCK_ERROR);
            if waiting.binding.is_some() {
                // The leadership may have ended already.
                self.state.client.call(call::LEAD);
            }
            self.hold = BlockedOn::Key(waiting, again.or(deadline));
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
        self.state.client.set_held(matches!(self.hold, BlockedOn::Paused | BlockedOn::Copies(_)));
        let now = self.server.env.now();
        let input_bytes = self.input.len();
        let state = &self.state;
        let command = self.executor.last_command;
        let blocked = matches!(self.hold, BlockedOn::Key(..));
        let buffer_bytes = self.input.capacity() - input_bytes + state.out.capacity() + self.output.capacity();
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
    }

    /// Runs a blocking I/O task on another thread, then replies.
    async fn carry_out(&mut self, task: Task) {
        let server = self.server.clone();
        let done = unblock("command", move || task::carry_out(&server, task)).await;
        match done {
            _ if let Task::Killed { ends_itself } = task => self.ending |= ends_itself,
            Ok(Ok(())) if matches!(task, Task::Shutdown { .. }) => self.ending = true,
            _ if task == Task::Emptied => {}
            _ if self.executor.reply_off => {}
            done => {
                self.state.begin_reply();
                self.state.reply(done.unwrap_or_else(|error| Err(ReplyError::because(error))));
                self.ending |= self.state.withdraw_unknown();
            }
        }
        self.executor.count_errors(&self.server, &mut self.state, true);
    }

    /// Transfers bytes in both directions, or waits for another event. Returns false when the session has ended.
    async fn exchange<IO>(&mut self, reader: &mut ReadHalf<IO>, writer: &mut WriteHalf<IO>) -> bool
    where
        IO: AsyncRead + AsyncWrite,
    {
        let drains = self.state.client.called(call::DRAIN) != 0;
        if self.framing.is_some() {
            if drains {
                Box::pin(self.detach()).await;
            }
            self.ending |= self.peer_closed && !self.more;
        }
        if matches!(self.hold, BlockedOn::Key(..)) && (self.peer_closed || drains) {
            self.leave_key().await;
            self.ending = true;
        }
        if self.output.is_empty() {
            self.take_output();
        }

        let mut idle = self.output.is_empty() && !self.unflushed;
        // Drop paused requests on shutdown, because a new master may already have taken over.
        let is_abandoned = drains && matches!(self.hold, BlockedOn::Paused);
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
            idle = self.output.is_empty() && !self.unflushed;
            let has_work = self.more || !self.backlog.is_empty() || !self.state.out.is_empty();
            if idle && (has_work || self.ending || drains || self.peer_closed) {
                return true;
            }
        }

        let waits = matches!(self.hold, BlockedOn::Key(..));
        let awaits_ack = matches!(self.hold, BlockedOn::Ack(..));
        let reads = !self.ending && (!self.peer_closed || awaits_ack);
        let takes_mail = idle;
        planted!(HostEnv, "srv_waits_deaf" => let reads = reads && !waits);
        planted!(HostEnv, "srv_waits_without_mail" => let takes_mail = takes_mail && !waits);
        planted!(HostEnv, "srv_waits_without_mail" => if waits {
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
        let lacks_memory = self.memory.is_waiting();
        let room = self.input.capacity() - self.input.len();
        let client = self.state.client.clone();
        let mut read = None;
        let mut held = None;
        tokio::select! {
            biased;
            () = self.memory.reserved(), if lacks_memory => self.end_memory_wait(),
            written = send(writer, &self.output[self.sent..], &mut self.unflushed), if !idle => match written {
                Ok(written) => self.note_sent(written),
                Err(_) => return false,
            },
            received = reader.read_buf(&mut self.input), if reads => read = Some(received.unwrap_or(0)),
            () = client.calls(calls) => {}
            reply = self.hold.over(&self.server) => held = Some(reply),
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
        planted!(HostEnv, "server_message_after_withdrawal" => let reviews_shards = true);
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
            self.take_backlog_chunk();
            return self.frame_chunk(self.backlog.is_empty());
        }

        if self.state.out.has_deferred() {
            return self.begin_stream();
        }
        let head = if self.framing.is_some() { self.frame_head() } else { None };
        std::mem::swap(&mut self.output, self.state.out.buffer());
        if !self.output.is_empty() {
            self.server.backend.databases().observe(|| Observed::Sent(&self.output));
            HostEnv.reached("server.replying");
        }
        if let Some((head, records)) = head {
            self.frame_output(head, &records);
        }
    }

    /// Sends as much output as the stream accepts without blocking.
    async fn send_at_once<IO: AsyncWrite>(&mut self, writer: &mut WriteHalf<IO>) -> io::Result<()> {
        let send =
            |cx: &mut Context<'_>| Poll::Ready(poll_send(cx, writer, &self.output[self.sent..], &mut self.unflushed));
        if let Poll::Ready(written) = poll_fn(send).await {
            self.note_sent(written?);
        }
        Ok(())
    }

    /// Records that `written` bytes of output were sent.
    fn note_sent(&mut self, written: usize) {
        self.sent += written;
        self.memory.has_progress = true;
        self.memory.is_write_only = false;
        self.server.stats.writes.add(1);
        if self.sent == self.output.len() {
            let overhead_bytes = self.framing.as_ref().map_or(0, |framing| framing.overhead_bytes);
            self.server.stats.output_bytes.add(self.sent.saturating_sub(overhead_bytes) as u64);
            self.output.clear();
            self.output.shrink_to(KEPT_BYTES_MAX);
            self.sent = 0;
            if self.stream.is_some() {
                self.continue_stream();
            }
        }
    }

    /// Records received bytes. Returns false if the session must end.
    fn received(&mut self, received: usize, room: usize) -> bool {
        if received == 0 {
            self.peer_closed = true;
            return !matches!(self.hold, BlockedOn::Copies(_));
        }

        self.more = true;
        self.memory.has_progress = true;
        self.upkeep.schedule();
        let input_bytes = self.input.len();
        if input_bytes > LONG_INPUT_BYTES {
            // Count the memory of a long request before it is complete.
            self.state.client.notes(|notes| notes.input_bytes = input_bytes);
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

    /// Unblocks the client to retry its request, if a retry is due. Returns false if the request already has a reply.
    fn repeat(&mut self) -> bool {
        let BlockedOn::Key(waiting, _) = &self.hold else { return false };
        let is_unblocked = self.state.client.called(call::UNBLOCK | call::UNBLOCK_ERROR) != 0;
        if self.retry.is_none() || is_unblocked || !self.server.backend.leave(waiting) {
            return false;
        }
        // The request is still in the input buffer.
        self.hold = BlockedOn::No;
        self.next -= 1;
        self.more = true;
        true
    }

    /// Continues after a blocked request. `reply` is the reply that a key delivered, if there is one.
    async fn release(&mut self, reply: Option<Result<Vec<u8>, String>>) {
        self.state.client.set_held(false);
        let waiting = match std::mem::replace(&mut self.hold, BlockedOn::No) {
            BlockedOn::Key(waiting, _) => waiting,
            BlockedOn::Copies(_) if self.executor.reply_off => return,
            BlockedOn::Copies(copies) => return copies.reply(&self.server, &mut self.state.out),
            _ => return,
        };

        self.retry = None;
        self.state.begin_reply();
        self.answer(waiting, reply).await;
        if self.executor.reply_off {
            self.state.out.truncate(self.state.reply_at);
        }
        self.state.client.reply_written();
        observe::released(&self.server, &mut self.state);
    }

    /// Writes the reply to a request that was blocked on a key.
    async fn answer(&mut self, mut waiting: BlockedRequest, reply: Option<Result<Vec<u8>, String>>) {
        let now = self.server.env.now();
        self.state.client.notes(|notes| {
            notes.blocked = false;
            notes.active = now;
        });
        let served = reply.is_some() || !self.server.backend.leave(&waiting);
        planted!(HostEnv, "srv_served_taken_for_late" => let served = reply.is_some());
        let reply = match reply {
            Some(reply) => Some(reply),
            None if served => {
                HostEnv.reached("server.served_at_timeout");
                let reply = (&mut waiting.reply).await.ok();
                self.state.gather();
                reply
            }
            None => None,
        };

        if served {
            self.server.backend.leave(&waiting);
        }

        // A resumable connection retries a request that has failed only because the leadership ended.
        if reply.as_ref().is_some_and(|reply| reply.is_ok() || self.framing.is_some()) {
            HostEnv.reached("server.element_served");
            if let Some((cluster, binding)) = self.server.cluster.as_ref().zip(waiting.binding)
                && !binding.holds(cluster).await
            {
                // The element served to the client may be lost.
                HostEnv.reached("server.element_in_doubt");
                return self.abandon();
            }
        }

        match reply {
            None => waiting.empty.reply(&mut self.state.out),
            Some(Err(text)) => self.state.out.error(text),
            Some(Ok(reply)) => {
                if self.server.awaits_syncs()
                    && let Err(error) = self.server.syncer.synced().await
                {
                    self.server.backend.write_failed(&error);
                    if self.framing.is_some() {
                        return self.abandon();
                    }
                    return self.state.out.error(format!("MISCONF Errors writing to storage: {error}"));
                }

                self.state.note_write(&self.server);
                match reply.strip_prefix(b"-") {
                    Some(text) => self.state.out.error(text.trim_ascii_end()),
                    None => waiting.waiter.write_reply(&reply, &mut self.state.out),
                }
                waiting.invalidate_outdated(&self.server.tracking, self.state.client.id);
                self.note_served();
            }
        }
    }

    /// Cancels a blocking command. If it was already served, writes its reply and returns false.
    async fn leave_key(&mut self) -> bool {
        let BlockedOn::Key(waiting, _) = &self.hold else { return false };
        if !self.server.backend.leave(waiting) {
            self.release(None).await;
            return false;
        }
        self.hold = BlockedOn::No;
        self.retry = None;
        self.state.client.notes(|notes| notes.blocked = false);
        true
    }

    /// Unblocks the client after `CLIENT UNBLOCK`, or because another node leads the key's slot.
    async fn unblock(&mut self) {
        let client = self.state.client.clone();
        let server = self.server.clone();
        let asked = client.called(call::UNBLOCK | call::UNBLOCK_ERROR) != 0;
        let with_error = client.called(call::UNBLOCK_ERROR) != 0;
        client.withdraw(call::UNBLOCK | call::UNBLOCK_ERROR | call::LEAD);
        let BlockedOn::Key(waiting, _) = &self.hold else { return };
        let moved = server.cluster.as_ref().zip(waiting.binding).filter(|(cluster, binding)| binding.is_over(cluster));
        if moved.is_some() && self.framing.is_some() {
            client.drain();
            if !asked {
                return;
            }
        }
        let moved = if self.framing.is_none() { moved } else { None };
        if moved.is_none() && !with_error {
            if asked {
                self.release(None).await;
            }
            return;
        }

        if !self.leave_key().await {
            return;
        }
        let text = match moved {
            Some((cluster, binding)) => binding.redirection(cluster, client.has_tls()).await,
            None if server.replication.follows() => Some(
                "UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)"
                    .to_owned(),
            ),
            None => Some("UNBLOCKED client unblocked via CLIENT UNBLOCK".to_owned()),
        };

        match text {
            Some(text) if !self.executor.reply_off => self.state.out.error(text),
            Some(_) => {}
            None => self.ending = true,
        }
    }

    /// Rechecks subscriptions, monitoring and any blocked command after an ACL change. Returns false to close the
    /// session.
    fn observe_permissions(&mut self) -> bool {
        self.state.client.withdraw(call::ACCESS);
        if !self.state.refresh_permissions() || !subscribe::are_permitted(&self.state) {
            return false;
        }
        if self.state.client.notes(|notes| notes.monitors) && !self.state.principal.may_still(&[b"monitor"]) {
            return false;
        }
        let BlockedOn::Key(waiting, _) = &self.hold else { return true };

        // The blocked request is still in the input buffer.
        let mut args: Vec<&[u8]> = self.parser.request(self.next - 1, &self.input).iter().collect();
        let command = self.server.names.find(&mut args).and_then(|command| command.called(&args).ok());
        let principal = &self.state.principal;
        let denied = command.and_then(|command| Some((command, principal.check(command, &args).err()?)));
        if let Some((command, denial)) = denied
            && self.server.backend.leave(waiting)
        {
            HostEnv.reached("server.waiter_lost_rights");
            principal.note(denial, "toplevel", command, &args);
            let text = denial.reply(&principal.user, command);
            self.hold = BlockedOn::No;
            self.retry = None;
            self.state.client.notes(|notes| notes.blocked = false);
            if !self.executor.reply_off {
                self.state.out.error(text);
            }
        }
        true
    }

    /// Removes the session from all registries that send it messages.
    fn leave(&mut self) {
        if let BlockedOn::Key(waiting, _) = &self.hold {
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
        if let Some(framing) = &mut self.framing {
            framing.consumed += consumed as u64;
        }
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

/// Writes part of `bytes`, and flushes the stream after the last byte. `unflushed` is set while the stream still
/// buffers data, in which case the next call continues, even without new bytes.
async fn send<IO: AsyncWrite>(writer: &mut WriteHalf<IO>, bytes: &[u8], unflushed: &mut bool) -> io::Result<usize> {
    poll_fn(|cx| poll_send(cx, writer, bytes, unflushed)).await
}

fn poll_send<IO: AsyncWrite>(
    cx: &mut Context<'_>,
    writer: &mut WriteHalf<IO>,
    bytes: &[u8],
    unflushed: &mut bool,
) -> Poll<io::Result<usize>> {
    let written = match bytes {
        [] => 0,
        _ => ready!(Pin::new(&mut *writer).poll_write(cx, bytes))?,
    };
    if written == 0 && !bytes.is_empty() {
        return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
    }
    let flushes = written == bytes.len();
    planted!(HostEnv, "tls_unflushed" => let flushes = false);
    *unflushed = flushes && Pin::new(&mut *writer).poll_flush(cx)?.is_pending();
    if *unflushed && bytes.is_empty() { Poll::Pending } else { Poll::Ready(Ok(written)) }
}

impl BlockedOn {
    /// Completes when the session may continue, with the reply if a key delivered one. Never completes if nothing
    /// blocks the session.
    async fn over(&mut self, server: &Server) -> Option<Result<Vec<u8>, String>> {
        match self {
            BlockedOn::No => std::future::pending().await,
            BlockedOn::Pause(until) => sleep_until(*until).await,
            BlockedOn::Paused => server.pause.over(&server.env).await,
            BlockedOn::Copies(copies) => copies.over(server).await,
            // This needs no waker, because the session polls it after the read that receives the acknowledgement.
            BlockedOn::Ack(attachment, offset) => {
                poll_fn(|_| if attachment.acknowledged() >= *offset { Poll::Ready(()) } else { Poll::Pending }).await;
            }
            BlockedOn::Key(waiting, None) => return (&mut waiting.reply).await.ok(),
            BlockedOn::Key(waiting, Some(until)) => tokio::select! {
                biased;
                reply = &mut waiting.reply => return reply.ok(),
                () = sleep_until(*until) => {}
            },
        }
        None
    }
}

#[cfg(test)]
mod memory_tests;
#[cfg(test)]
pub(super) mod tests;
#[cfg(test)]
mod waiting_tests;
