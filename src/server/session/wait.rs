//! Carries out a [`Wait`], after the batch that returned it has released its locks.
//!
//! Waits for the server itself, such as an election, are awaited on the spot. Others can take any time, so the session
//! is [`Parked`]: it executes nothing, but `Session::exchange` keeps sending its replies and notices a disconnect.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use tokio::io::{AsyncWrite, WriteHalf};

use super::Session;
use super::blocked::KeyTimer;
use crate::env::Env;
use crate::server::Server;
use crate::server::commands::task::{self, Task};
use crate::server::commands::wait::Copies;
use crate::server::commands::{Wait, observe};
use crate::server::error::ReplyError;
use crate::server::host::{HostEnv, Instant, sleep_until, unblock};
use crate::server::resume::attachments::Attachment;
use crate::server::storage::run::BlockedRequest;

/// A wait in progress.
pub(super) enum Parked {
    No,
    /// `DEBUG SLEEP`, until the deadline.
    Sleep(Instant),
    /// `CLIENT PAUSE`, for all clients or for those that write.
    Paused,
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
    /// is not parked.
    pub(super) async fn over(&mut self, server: &Server) -> Option<Result<Vec<u8>, String>> {
        match self {
            Parked::No => std::future::pending().await,
            Parked::Sleep(until) => sleep_until(*until).await,
            Parked::Paused => server.pause.over(&server.env).await,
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

impl Session {
    /// Waits, or arranges for the session's loop to do so.
    pub(super) async fn wait(&mut self, wait: Wait) {
        let cluster = self.server.cluster.as_ref();
        match wait {
            // The request has its ticket already, so the loop calls `wait_for_locks` next.
            Wait::Locks => {}
            Wait::Memory(demand) => self.wait_for_working_set(demand),
            Wait::Unpause => self.parked = Parked::Paused,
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
                self.state.has_awaited_disks = true;
            }
            Wait::Election(group) => {
                let cluster = cluster.expect("only cluster nodes wait for a leader");
                if !cluster.wait_for_leaders(&[group]).await {
                    self.state.leaderless = cluster.leaderless();
                }
            }
        }
    }

    /// Waits for the next request's locks. During a long wait, it sends the replies to earlier requests.
    pub(super) async fn wait_for_locks<IO: AsyncWrite>(&mut self, writer: &mut WriteHalf<IO>) {
        HostEnv.reached("server.queued_for_locks");
        let client = self.state.client.clone();
        client.begin_key_wait(self.server.env.now());

        let has_replies = !self.state.out.bytes().is_empty();
        if !self.state.turn.wait(&self.server.scripts, &client, has_replies).await {
            if self.transport.is_empty() {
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
