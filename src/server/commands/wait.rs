//! `WAIT` and `WAITAOF`: wait until a session's writes are replicated or on disk.
//!
//! A master asks its replicas for an acknowledgement, and counts those that have the last write of the session. A
//! server that has had no replica replies at once, whatever the timeout. `WAITAOF` syncs everything written so far
//! before its reply, under any `appendfsync`, and counts replicas that have the write on disk.
//!
//! In a cluster, both count the followers that have the write on disk. A majority already has it when the write is
//! acknowledged, and `WAIT` and `WAITAOF` wait for additional nodes until the timeout.

use std::time::Duration;

use super::{Command, Flow, SessionState, Wait, integer};
use crate::Server;
use crate::clustering::Copied;
use aidb_consensus::runtime::tasks::{Instant, timeout_at};
use aidb_redis::command::registry::{BLOCKING, GENERIC, Keys, acl};
use aidb_redis::resp::Encoder;

const TIPS: &[&str] = &["request_policy:all_shards", "response_policy:agg_min"];
const NOT_INTEGER: &str = "ERR value is not an integer or out of range";

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("wait", wait, "numreplicas:integer timeout:integer", Keys::NONE, BLOCKING)
        .docs(GENERIC, "3.0.0", "O(1)", "Waits for replicas to acknowledge this connection's writes.")
        .categories(acl::CONNECTION).tips(TIPS),
    Command::new("waitaof", waitaof, "numlocal:integer numreplicas:integer timeout:integer", Keys::NONE, BLOCKING)
        .docs(GENERIC, "7.2.0", "O(1)", "Waits until this connection's writes are synced to disk.")
        .categories(acl::CONNECTION).tips(TIPS),
];

/// The replica count and timeout that a client requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Wanted {
    copies: usize,
    /// The timeout; zero waits forever.
    timeout: Duration,
    /// For `WAITAOF`, whether the write is on the local disk. `None` for `WAIT`.
    local_synced: Option<bool>,
    /// The replication offset just past the session's last write.
    offset: u64,
}

/// A client waiting for its writes to replicate.
pub(crate) struct Copies {
    wanted: Wanted,
    /// In a cluster, the writes committed so far.
    written: Option<Copied>,
    deadline: Option<Instant>,
}

impl Wanted {
    /// Starts waiting for the writes committed so far to replicate.
    pub(crate) fn begin(self, server: &Server) -> Copies {
        let deadline = (!self.timeout.is_zero()).then(|| Instant::now() + self.timeout);
        Copies { wanted: self, written: server.cluster.as_ref().map(|cluster| cluster.written()), deadline }
    }

    fn reply(self, copies: usize, out: &mut Encoder) {
        if let Some(local_synced) = self.local_synced {
            out.array(2);
            out.integer(i64::from(local_synced));
        }
        out.integer(copies as i64);
    }

    /// Returns the number of replicas that have the last write.
    fn replicas(self, server: &Server) -> usize {
        server.replication.replicas.count(self.offset, self.local_synced.is_some())
    }
}

impl Copies {
    /// Completes when enough replicas have the writes, or on timeout.
    pub(crate) async fn over(&self, server: &Server) {
        let Wanted { copies, offset, local_synced, .. } = self.wanted;
        let copied = async {
            match server.cluster.as_ref().zip(self.written.as_ref()) {
                Some((cluster, written)) => cluster.copied(written, copies).await,
                None => server.replication.replicas.reached(offset, local_synced.is_some(), copies).await,
            }
        };
        match self.deadline {
            Some(deadline) => {
                // Ignore the result: the reply reports the replica count even after a timeout.
                let _ = timeout_at(deadline, copied).await;
            }
            None => copied.await,
        }
    }

    /// Replies with the replica count.
    pub(crate) fn reply(&self, server: &Server, out: &mut Encoder) {
        let copies = match server.cluster.as_ref().zip(self.written.as_ref()) {
            Some((cluster, written)) => cluster.copies(written),
            None => self.wanted.replicas(server),
        };
        self.wanted.reply(copies, out);
    }
}

/// Returns the offset that a replica must reach to have the session's last write. If the write belongs to an earlier
/// stream with higher offsets, every replica received it in its full resync.
fn last_write_offset(server: &Server, state: &SessionState) -> u64 {
    let stream = server.backend.databases().stream();
    if stream.is_on() { state.written_offset.min(stream.written()) } else { 0 }
}

/// Replies with the replica count once it is high enough. In transactions and scripts it replies immediately.
fn wait_for_replicas(server: &Server, state: &mut SessionState, wanted: Wanted) -> Flow {
    let databases = server.backend.databases();
    let may_wait = state.messages.is_none();
    let copies = match &server.cluster {
        Some(_) if may_wait => return Flow::Wait(Wait::Replicas(wanted)),
        #[cfg_attr(not(target_os = "linux"), expect(unreachable_code, reason = "this build has no cluster support"))]
        Some(cluster) => cluster.copies(&cluster.written()),
        None => wanted.replicas(server),
    };

    // The first replica may have just connected, in which case the stream has not started yet.
    let has_replicas = databases.stream().is_on() || !server.replication.replicas.is_empty();
    if copies < wanted.copies && may_wait && has_replicas {
        if let Err(error) = databases.propagate(&["REPLCONF", "GETACK", "*"]) {
            server.backend.write_failed(&error);
        }
        return Flow::Wait(Wait::Replicas(wanted));
    }
    wanted.reply(copies, &mut state.out);
    Flow::Continue
}

/// Parses a timeout in milliseconds.
fn timeout(text: &[u8]) -> Result<Duration, &'static str> {
    match integer(text) {
        None => Err("ERR timeout is not an integer or out of range"),
        Some(timeout) => u64::try_from(timeout).map(Duration::from_millis).map_err(|_| "ERR timeout is negative"),
    }
}

fn wait(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    if server.backend.databases().follows() {
        return state.refuse(
            "ERR WAIT cannot be used with replica instances. Please also note that since Redis 4.0 if a replica is configured \
             to be writable (which is not the default) writes to replicas are just local and are not propagated.",
        );
    }

    let Some(copies) = integer(args[1]) else { return state.refuse(NOT_INTEGER) };
    match timeout(args[2]) {
        Err(text) => state.refuse(text),
        Ok(timeout) => {
            let copies = usize::try_from(copies).unwrap_or_default();
            wait_for_replicas(
                server,
                state,
                Wanted { copies, timeout, local_synced: None, offset: last_write_offset(server, state) },
            )
        }
    }
}

fn waitaof(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let Some(local) = integer(args[1]) else { return state.refuse(NOT_INTEGER) };
    if !(0..=1).contains(&local) {
        return state.refuse("ERR value is out of range, value must between 0 and 1");
    }
    let Some(copies) = integer(args[2]) else { return state.refuse(NOT_INTEGER) };
    let Ok(copies) = usize::try_from(copies) else {
        return state.refuse("ERR value is out of range, must be positive");
    };
    let timeout = match timeout(args[3]) {
        Ok(timeout) => timeout,
        Err(text) => return state.refuse(text),
    };
    if server.backend.databases().follows() {
        return state.refuse(
            "ERR WAITAOF cannot be used with replica instances. Please also note that writes to replicas are just local and are \
             not propagated.",
        );
    }

    if server.cluster.is_some() {
        return wait_for_replicas(server, state, Wanted { copies, timeout, local_synced: Some(true), offset: 0 });
    }
    let is_persistent = server.config().logs_writes();
    if local > 0 && !is_persistent {
        return state.refuse("ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.");
    }
    state.syncs = is_persistent;
    wait_for_replicas(
        server,
        state,
        Wanted { copies, timeout, local_synced: Some(is_persistent), offset: last_write_offset(server, state) },
    )
}
