//! Carries out a [`Wait`], after the batch that returned it has released its locks.
//!
//! Waits that have a timeout, such as for an election, are awaited on the spot. Others can take any time, so the session
//! is [`Parked`], which is the only state that keeps it from executing its next request.
//!
//! | Parked for | Meanwhile | Ends in |
//! |---|---|---|
//! | key locks | it only tries to send earlier replies, because it must be ready for its turn | `wait_for_locks` |
//! | memory | `Session::exchange` sends replies and notices a disconnect | `end_memory_wait` |
//! | anything else | the same | `release` |
//!
//! A request that has not been executed then starts over, and finds the result in `SessionState::waited`.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::io::{AsyncWrite, WriteHalf};

use super::Session;
use super::blocked::KeyTimer;
use crate::Server;
use crate::clients::call;
use crate::commands::task::Task;
use crate::commands::wait::Copies;
use crate::commands::{Wait, observe, task, transaction};
use crate::error::ReplyError;
use crate::resume::attachments::Attachment;
use crate::storage::lock_wait::Turn;
use crate::storage::pressure::{Demand, Grant};
use crate::storage::run::BlockedRequest;
use aidb_consensus::runtime::tasks::{Instant, sleep, sleep_until, unblock};
use aidb_env::hooks;
use aidb_env::planted;

/// Minimum wait for locks before replying BUSY, so that briefly held locks do not cause that error.
const LOCK_WAIT_MIN: Duration = Duration::from_millis(20);
/// Maximum interval between checks, so that waiters notice a lowered `busy-reply-threshold`.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(5);

/// A wait in progress.
pub(super) enum Parked {
    No,
    /// The next request has a [`Turn`] in the lock queue.
    Locks,
    /// The next request has a [`MemoryTicket`].
    Memory,
    /// `DEBUG SLEEP`, until the deadline.
    Sleep(Instant),
    /// `CLIENT PAUSE`, for all clients or for those that write.
    Paused,
    /// Subscribers are still on their way from the previous leader.
    Subscribers,
    /// The client is [blocked](super::blocked) on a key.
    Key(BlockedRequest, KeyTimer),
    /// Other nodes or replicas do not have the last writes yet (`WAIT`).
    Copies(Copies),
    /// The client's node has not acknowledged the replies up to this input offset.
    Ack(Arc<Attachment>, u64),
}

impl Parked {
    /// Returns whether the last executed request has no reply yet.
    #[inline]
    pub(super) fn owes_reply(&self) -> bool {
        matches!(self, Parked::Key(..) | Parked::Copies(_))
    }

    /// Completes when the session may continue, with the reply if a key delivered one. Never completes if the session
    /// is not parked, or is waiting on a ticket.
    pub(super) async fn over(&mut self, server: &Server) -> Option<Result<Vec<u8>, String>> {
        match self {
            Parked::No | Parked::Locks | Parked::Memory => std::future::pending().await,
            Parked::Sleep(until) => sleep_until(*until).await,
            Parked::Paused => server.pause.over(&server.env).await,
            Parked::Subscribers => Box::pin(server.subscribers.arrived()).await,
            Parked::Copies(copies) => copies.over(server).await,
            // This needs no waker, because the session polls it after the read that receives the acknowledgement.
            Parked::Ack(attachment, offset) => {
                poll_fn(|_| if attachment.acknowledged() >= *offset { Poll::Ready(()) } else { Poll::Pending }).await;
            }
            Parked::Key(waiting, timer) => {
                let Some(until) = timer.due() else { return (&mut waiting.reply).await.ok() };
                tokio::select! {
                    biased;
                    reply = &mut waiting.reply => return reply.ok(),
                    () = sleep_until(until) => {}
                }
            }
        }
        None
    }
}

/// A place in the queue for memory. It is for the next request if the session is parked for memory, and otherwise for a
/// larger input buffer, which only holds up reading.
pub(super) struct MemoryTicket {
    needed_bytes: usize,
    reserved: Pin<Box<dyn Future<Output = Option<Grant>> + Send>>,
}

impl MemoryTicket {
    /// Completes once the memory is reserved, or with `None` if it is refused. Never completes without a ticket.
    pub(super) async fn reserved(ticket: &mut Option<MemoryTicket>) -> Option<Grant> {
        match ticket {
            Some(ticket) => ticket.reserved.as_mut().await,
            None => std::future::pending().await,
        }
    }
}

impl Session {
    /// Waits, or arranges for the session's loop to do so.
    pub(super) async fn wait(&mut self, wait: Wait) {
        let cluster = self.server.cluster.as_ref();
        match wait {
            Wait::Locks => self.parked = Parked::Locks,
            Wait::Memory(demand) => {
                self.queue_for_memory(demand);
                self.parked = Parked::Memory;
            }
            Wait::Unpause => self.parked = Parked::Paused,
            Wait::Subscribers => self.parked = Parked::Subscribers,
            Wait::Ack => self.await_ack(),
            Wait::Sleep(time) => self.parked = Parked::Sleep(Instant::now() + time),
            Wait::Replicas(wanted) => self.parked = Parked::Copies(wanted.begin(&self.server)),

            Wait::Task(task) => self.carry_out(task).await,
            Wait::Lease => cluster.expect("only cluster nodes have leases").wait_for_lease().await,
            Wait::Disk => {
                match cluster {
                    Some(cluster) => cluster.admit_writes().await,
                    None => self.server.disk.wait_for_space().await,
                }
                self.state.waited.has_awaited_disks = true;
            }
            Wait::Election(group) => {
                let cluster = cluster.expect("only cluster nodes wait for a leader");
                if !cluster.wait_for_leaders(&[group]).await {
                    self.state.leaderless = cluster.leaderless();
                }
            }
        }
    }

    /// Gives up the session's locks and working set, and takes a ticket for `demand`.
    pub(super) fn queue_for_memory(&mut self, demand: Demand) {
        if demand.is_retry {
            self.release_attempt();
        }
        self.state.waited.turn = Turn::None;
        self.set_charge(0);

        let memory = self.state.client.memory().clone();
        let grant = self.memory.grant.take();
        let reserved = Box::pin(self.server.pressure.clone().reserve(memory, grant, demand, self.request_bytes()));
        self.memory_ticket = Some(MemoryTicket { needed_bytes: demand.needed, reserved });
    }

    /// Continues with the result of [`MemoryTicket::reserved`].
    #[cold]
    pub(super) fn end_memory_wait(&mut self, grant: Option<Grant>) {
        let Some(MemoryTicket { needed_bytes, .. }) = self.memory_ticket.take() else { return };
        let is_for_request = matches!(self.parked, Parked::Memory);
        if is_for_request {
            self.parked = Parked::No;
        }
        self.memory.grant = grant;
        self.memory.has_progress = true;
        self.upkeep.schedule();
        // If the session is ending, the next leader may still execute the request, so it must not get an error here.
        if self.memory.grant.is_some() || self.ending {
            return;
        }

        self.server.stats.memory_rejections.add(1);
        let client = &self.state.client;
        let pool = &self.server.pressure.pool;
        tracing::warn!(
            client = %client.id,
            address = %client.peer,
            %needed_bytes,
            pool_used_bytes = %pool.used(),
            pool_limit_bytes = %pool.hard_limit(),
            "request rejected: the server does not have enough memory for it"
        );

        if is_for_request {
            self.state.waited.lacks_memory = true;
        } else if self.more || !matches!(self.parked, Parked::No) {
            // An error would be mistaken for the reply to an earlier request.
            client.evict();
        } else {
            self.state.out.error(transaction::LACKS_MEMORY);
            self.ending = true;
        }
    }

    /// Waits for the next request's locks. During a long wait, it sends the replies to earlier requests.
    pub(super) async fn wait_for_locks<IO: AsyncWrite>(&mut self, writer: &mut WriteHalf<IO>) {
        hooks::reached("server.queued_for_locks");
        let client = self.state.client.clone();
        client.begin_key_wait(self.server.env.now());

        let has_replies = !self.state.out.bytes().is_empty();
        if !self.await_turn(has_replies).await {
            if self.transport.is_empty() {
                self.take_output();
            }
            // Ignore the result: a broken connection fails the next write too.
            let _ = self.send_at_once(writer).await;
            self.await_turn(false).await;
        }

        self.parked = Parked::No;
        let waited = client.end_key_wait(self.server.env.now());
        self.state.waited.lock_time += waited;
        self.server.stats.key_waits.add(1);
        self.server.stats.key_wait_nanos.add(waited.as_nanos() as u64);
    }

    /// Waits until the locks are reserved, the client is killed, or a script has run for `busy-reply-threshold`. If
    /// `is_brief` is set, returns false after [`LOCK_WAIT_MIN`] without leaving the queue.
    async fn await_turn(&mut self, is_brief: bool) -> bool {
        let Turn::Ticket(ticket) = &mut self.state.waited.turn else { return true };
        let scripts = &self.server.scripts;
        let kill = call::KILL;
        planted!("server_killed_client_goes_on" => let kill = 0);
        loop {
            let time = if is_brief { Duration::ZERO } else { scripts.time_until_busy() };
            tokio::select! {
                biased;
                () = &mut *ticket => return true,
                () = self.state.client.calls(kill) => return true,
                () = sleep(time.clamp(LOCK_WAIT_MIN, LOCK_WAIT_MAX)) => {}
            }

            if let Some(text) = scripts.busy() {
                hooks::reached("server.busy");
                self.state.waited.turn = Turn::Busy(text);
                return true;
            }
            if is_brief {
                return false;
            }
        }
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

    /// Continues after a blocked request. `reply` is the reply that a key delivered, if there is one.
    pub(super) async fn release(&mut self, reply: Option<Result<Vec<u8>, String>>) {
        self.state.client.set_held(false);
        let waiting = match std::mem::replace(&mut self.parked, Parked::No) {
            Parked::Key(waiting, _) => waiting,
            Parked::Copies(_) if self.executor.reply_off => return,
            Parked::Copies(copies) => return copies.reply(&self.server, &mut self.state.out),
            _ => return,
        };

        self.state.begin_reply();
        self.answer(waiting, reply).await;
        if self.executor.reply_off {
            self.state.out.truncate(self.state.reply_at);
        }
        self.state.client.reply_written();
        observe::released(&self.server, &mut self.state);
    }
}
