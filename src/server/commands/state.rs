//! The state of one connection between requests, and the replies that all commands share.

use std::sync::Arc;
use std::time::Duration;

use super::pinned::Pinned;
use super::saved_state::Resumable;
use super::subscribe::Subscriptions;
use super::task::Task;
use super::tracking::ClientTracking;
use super::transaction::{Queue, Watching};
use super::wait::Wanted;
use crate::Server;
use crate::auth::{Access, Principal};
use crate::clients::pubsub::Message;
use crate::clients::state_charge::StateCharge;
use crate::clients::{Client, call};
use crate::error::ReplyError;
use crate::metrics::slowlog::SlowCommand;
use crate::replication::master::replicas::ReplicaOptions;
use crate::replication::master::sender::SyncRequest;
use crate::storage::lock_wait::{LockedOut, Turn};
use crate::storage::pressure::Demand;
use crate::storage::quick_scripts::QuickScripts;
use crate::storage::run::{Admission, Caller, CommandRun, Observers, RunReport};
use crate::table::request::Requests;
use aidb_redis::command::model::failure::Stopped;
use aidb_redis::command::request_memory::SMALL_BYTES_MAX;
use aidb_redis::command::{Context, Plan};
use aidb_redis::resp::{Encoder, Protocol};

/// The error reply to invalid options.
pub(crate) const SYNTAX: &str = "ERR syntax error";
/// How much a transaction's reply may grow beyond the pool before the process is measured again.
const BORROWED_STEP_BYTES: usize = 1 << 20;

/// Whether replies are sent (`CLIENT REPLY`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Replies {
    /// Send all replies.
    On,
    /// Suppress replies until they are turned back on.
    Off,
    /// Suppress only the next command's reply.
    SkipNext,
}

/// The state of a session.
#[derive(Debug)]
pub(crate) struct SessionState {
    /// The client, as other sessions see it.
    pub(crate) client: Arc<Client>,
    /// Covers the client's name and library information.
    pub(super) names: StateCharge,
    /// Selected database.
    pub(crate) db: usize,
    /// The client's user and permissions.
    pub(crate) principal: Arc<Principal>,
    /// Whether replies are sent.
    pub(crate) replies: Replies,
    /// Replies not sent yet.
    pub(crate) out: Encoder,
    /// Offset in `out` where the running command's reply starts. Push messages are inserted before it.
    pub(crate) reply_at: usize,
    /// Whether its commands leave the access time of keys unchanged (`CLIENT NO-TOUCH`).
    pub(crate) no_touch: bool,
    /// Requests queued by MULTI.
    pub(crate) queue: Option<Queue>,
    /// Keys that the next EXEC depends on.
    pub(crate) watching: Watching,
    /// The client's channel and pattern subscriptions.
    pub(crate) subscriptions: Subscriptions,
    /// The `CLIENT TRACKING` options.
    pub(crate) tracks: ClientTracking,
    /// Messages to publish once the running transaction is stored.
    pub(crate) messages: Option<Vec<Message>>,
    /// The server state that the running transaction has started with.
    pub(super) pinned: Option<Box<Pinned>>,
    /// The results of the next request's waits.
    pub(crate) waited: Waited,
    /// The scripts that may share a batch with other requests.
    pub(crate) quick_scripts: QuickScripts,
    /// The slow command that blocks the client: its arguments and its log entry.
    pub(crate) slow: Option<(Vec<Vec<u8>>, SlowCommand)>,
    /// Whether the running command has failed with an unknown outcome.
    has_unknown_outcome: bool,
    /// The seed of the next batch.
    seed: u64,
    /// Whether a session command has written data, so that its reply may have to wait for a sync.
    pub(crate) wrote: bool,
    /// Slot groups for which the session timed out waiting for an election.
    pub(crate) leaderless: Vec<usize>,
    /// The running session command's slot group.
    pub(crate) group: usize,
    /// Whether the reply to the running command must wait until everything written so far is on disk.
    pub(crate) syncs: bool,
    /// The replication offset just past the session's last write.
    pub(crate) written_offset: u64,
    /// The properties of the client, if it is a replica.
    pub(crate) replica: ReplicaOptions,
    /// Set if the connection can move to another leader.
    pub(crate) resumable: Option<Box<Resumable>>,
}

/// What a session should do next. Returned by every stage of request processing, from admission to execution.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flow {
    /// Execute the next command.
    Continue,
    /// Send the replies and close the connection.
    Close,
    /// End the session, leaving the request for the connection's next session.
    Detach,
    /// Turn the connection into a replication link.
    ReplicaLink(SyncRequest),
    /// End the batch, and wait without holding any locks.
    Wait(Wait),
}

/// What a request waits for. No stage waits by itself: it returns this value, which `session/wait.rs` acts on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    // The request has had no effect, and passes through all stages again afterwards.
    /// Its [`Turn`] in the lock queue.
    Locks,
    /// Room in the memory pool.
    Memory(Demand),
    /// The end of the cluster's write stall, or room under `maxdisk`.
    Disk,
    /// The end of `CLIENT PAUSE`.
    Unpause,
    /// This node's metadata lease, or a timeout.
    Lease,
    /// An election in this slot group, or a timeout.
    Election(usize),
    /// The acknowledgement of all earlier replies by the node that the client is connected to.
    Ack,
    /// The subscribers that are on their way from the previous leader.
    Subscribers,

    // The request has been executed, and later requests wait until it is complete.
    /// The time that `DEBUG SLEEP` asks for.
    Sleep(Duration),
    /// Blocking work on another thread.
    Task(Task),
    /// Other nodes or replicas that have the client's writes (`WAIT`).
    Replicas(Wanted),
}

/// What a request brings back from a [`Wait`] when it starts over. The stage that made it wait takes its field.
#[derive(Debug, Default)]
pub(crate) struct Waited {
    /// Its claim to its key locks.
    pub(crate) turn: Turn,
    /// How long it has waited for them.
    pub(crate) lock_time: Duration,
    /// Whether it must be rejected, because no memory could be found.
    pub(crate) lacks_memory: bool,
    /// Whether it has already waited out a write stall, and so need not wait again.
    pub(crate) has_awaited_disks: bool,
}

impl From<Stopped> for Wait {
    fn from(stopped: Stopped) -> Wait {
        match stopped {
            Stopped::Locks => Wait::Locks,
            Stopped::Leadership => Wait::Election(0),
            Stopped::Memory { needed } => Wait::Memory(Demand::retry(needed)),
        }
    }
}

impl SessionState {
    pub(crate) fn new(client: Arc<Client>, principal: Principal, seed: u64) -> SessionState {
        principal.publish_user_name();
        SessionState {
            client,
            names: StateCharge::default(),
            db: 0,
            principal: Arc::new(principal),
            replies: Replies::On,
            out: Encoder::new(Protocol::Resp2),
            reply_at: 0,
            no_touch: false,
            queue: None,
            watching: Watching::default(),
            subscriptions: Subscriptions::default(),
            tracks: ClientTracking::default(),
            messages: None,
            pinned: None,
            waited: Waited::default(),
            quick_scripts: QuickScripts::default(),
            slow: None,
            has_unknown_outcome: false,
            seed,
            wrote: false,
            leaderless: Vec::new(),
            group: 0,
            syncs: false,
            written_offset: 0,
            replica: ReplicaOptions::default(),
            resumable: None,
        }
    }

    /// Returns true if the client has to log in first.
    pub(crate) fn needs_auth(&self) -> bool {
        self.principal.access == Access::Unauthenticated
    }

    /// Switches the session to another user.
    pub(crate) fn become_principal(&mut self, principal: Principal) {
        principal.publish_user_name();
        self.principal = Arc::new(principal);
    }

    /// Reloads the client's permissions if users have changed. Returns false if its user was deleted.
    #[inline]
    pub(crate) fn refresh_permissions(&mut self) -> bool {
        if self.principal.is_current() {
            return true;
        }
        let renewed = self.principal.renewed();
        renewed.map(|principal| self.become_principal(principal)).is_some()
    }

    /// Starts a new reply, after writing any pending messages.
    pub(crate) fn begin_reply(&mut self) {
        self.reply_at = self.out.len();
        self.gather();
    }

    /// Puts pending messages in front of the reply to the running command. A command that ends subscriptions or
    /// tracking must first end them, then call this, and then reply.
    pub(crate) fn gather(&mut self) {
        if self.client.called(call::MAIL) != 0 {
            let mail = self.client.collect().concat();
            self.push_message(|out| out.raw(&mail));
        }
    }

    /// Inserts a message before the running command's reply, even if replies are turned off.
    pub(crate) fn push_message(&mut self, write: impl FnOnce(&mut Encoder)) {
        let at = self.reply_at;
        let len = self.out.len();
        self.out.before(at, write);
        self.reply_at += self.out.len() - len;
    }

    /// Returns the time and the seed for the next batch.
    pub(crate) fn context(&mut self, server: &Server) -> Context {
        self.seed = Context { now_ms: 0, seed: self.seed }.next().seed;
        Context { now_ms: server.now_ms(), seed: self.seed }
    }

    /// Executes data commands that are already authorized and never block, on behalf of another command.
    pub(crate) fn run_internal(
        &mut self,
        server: &Server,
        plan: &mut Plan,
        requests: Requests<'_>,
        group: usize,
        out: &mut Encoder,
    ) -> RunReport {
        let client = self.client.id;
        let run = CommandRun {
            requests: requests.list,
            args: requests.args,
            group,
            db: self.db,
            context: self.context(server),
            clock: &|| server.now_us(),
            caller: Caller { id: client, ..Caller::default() },
            admission: Admission { admits_all: true, ..Admission::default() },
            observers: Observers {
                tracking: &server.tracking,
                announce: &|plan| server.publisher.announce(group, plan, client),
                costs: &mut Vec::new(),
                writes: None,
            },
        };
        server.backend.execute(plan, run, out)
    }

    /// Records the replication offset after this session's latest write, for `WAIT`.
    #[inline]
    pub(crate) fn note_write(&mut self, server: &Server) {
        self.written_offset = server.backend.databases().stream().written();
    }

    /// Returns whether the session command that has just run wrote data, and records that write.
    pub(crate) fn take_wrote(&mut self, server: &Server) -> bool {
        if self.wrote {
            self.note_write(server);
        }
        std::mem::take(&mut self.wrote)
    }

    /// Replies `OK`.
    pub(crate) fn ok(&mut self) -> Flow {
        self.out.ok();
        Flow::Continue
    }

    /// Replies with an error.
    pub(crate) fn refuse(&mut self, text: impl AsRef<[u8]>) -> Flow {
        self.out.error(text);
        Flow::Continue
    }

    /// Reserves `bytes` in total for a session command whose reply lists state. If that fails, the command must return
    /// [`retry_reply`](Self::retry_reply).
    pub(super) fn reserve_reply(&self, bytes: usize) -> bool {
        let memory = self.client.memory();
        if bytes <= SMALL_BYTES_MAX {
            return true;
        }
        let bytes = self.with_outgrown_buffer(bytes);
        if memory.try_reserve(bytes) {
            return true;
        }

        // A transaction cannot wait, so it takes what the process has free, a step at a time.
        let step_bytes = bytes.saturating_sub(memory.work()) + BORROWED_STEP_BYTES;
        let is_borrowed = self.messages.is_some() && self.client.may_borrow(step_bytes);
        if is_borrowed {
            memory.set(memory.buffers(), bytes + BORROWED_STEP_BYTES);
        }
        is_borrowed
    }

    /// Adds the output so far if it has to move to make room for a reply of `bytes`.
    fn with_outgrown_buffer(&self, bytes: usize) -> usize {
        bytes + if bytes > self.out.capacity() { self.out.len() } else { 0 }
    }

    /// Discards the reply from `start` on, and waits for `needed` bytes if that is possible.
    pub(super) fn retry_reply(&mut self, start: usize, needed: usize) -> Flow {
        let needed = self.with_outgrown_buffer(needed);
        self.out.truncate(start);
        match self.messages {
            Some(_) => self.refuse(super::transaction::LACKS_MEMORY),
            None => Flow::Wait(Wait::Memory(Demand::retry(needed))),
        }
    }

    /// Queues or rejects a request that could not acquire its locks.
    pub(crate) fn locked_out(&mut self, why: LockedOut) -> Flow {
        match why {
            LockedOut::Queued => Flow::Wait(Wait::Locks),
            LockedOut::Busy(text) => self.refuse(text),
        }
    }

    /// Replies with an error. If the outcome is unknown, closes the session instead, as for data writes, because
    /// applications assume that an error means nothing changed.
    pub(crate) fn fail(&mut self, error: &ReplyError) -> Flow {
        self.has_unknown_outcome |= *error == ReplyError::UnknownOutcome;
        self.refuse(error)
    }

    /// Replies `OK`, or [fails](Self::fail).
    pub(crate) fn reply(&mut self, result: Result<(), ReplyError>) -> Flow {
        match result {
            Ok(()) => self.ok(),
            Err(error) => self.fail(&error),
        }
    }

    /// Withdraws the reply to a request whose outcome is unknown. Returns true if it did, in which case the session
    /// must close.
    pub(crate) fn withdraw_unknown(&mut self) -> bool {
        if self.has_unknown_outcome {
            tracing::warn!(
                client = %self.client.id,
                reason = %ReplyError::UnknownOutcome.reason(),
                "client closed without a reply"
            );
            self.out.truncate(self.reply_at);
        }
        self.has_unknown_outcome
    }

    /// Returns the error text for an unknown command.
    pub(crate) fn unknown_command(args: &[&[u8]]) -> Vec<u8> {
        let mut text = b"ERR unknown command '".to_vec();
        text.extend_from_slice(c_string(args[0], 128));
        text.extend_from_slice(b"', with args beginning with: ");
        let mut shown = Vec::new();
        for argument in &args[1..] {
            if shown.len() >= 128 {
                break;
            }
            let room = 128 - shown.len();
            shown.push(b'\'');
            shown.extend_from_slice(c_string(argument, room));
            shown.extend_from_slice(b"' ");
        }
        text.extend_from_slice(&shown);
        text
    }
}

/// Returns at most `bytes_max` bytes, up to the first NUL, as C's formatting does.
fn c_string(bytes: &[u8], bytes_max: usize) -> &[u8] {
    let bytes = &bytes[..bytes.len().min(bytes_max)];
    bytes.split(|&byte| byte == 0).next().unwrap_or_default()
}

/// Parses a decimal integer strictly, as Redis does: no plus sign, spaces or leading zeros.
pub(crate) fn integer(text: &[u8]) -> Option<i64> {
    let parsed: i64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    (parsed.to_string().as_bytes() == text).then_some(parsed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_command_is_quoted_within_bounds() {
        let text = SessionState::unknown_command(&[b"foo", b"a", b"b\r\nc"]);
        assert_eq!(text, b"ERR unknown command 'foo', with args beginning with: 'a' 'b\r\nc' ");
        let long = [b'x'; 500];
        assert!(SessionState::unknown_command(&[&long, &long, &long]).len() < 400);
        assert_eq!([integer(b"-12"), integer(b"+1"), integer(b"01"), integer(b"")], [Some(-12), None, None, None]);
    }
}
