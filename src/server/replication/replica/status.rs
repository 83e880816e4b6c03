//! [`LinkStatus`]: the slot groups that a replication link feeds, and its progress.
//!
//! Each such group is a *member* of the link. A standalone server has one link with one member. A cluster node has
//! links for the groups that it leads.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::sync::Notify;

use crate::replication::Replication;
use aidb_env::Mutex;
use aidb_env::{Env, Mono};
use aidb_redis::command::replica::Target;

/// The states of a replication link, in order of progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LinkState {
    /// There is no connection.
    #[default]
    Down,
    Connecting,
    Handshake,
    /// A full resync is in progress.
    Copying,
    /// The link is receiving the command stream.
    Up,
}

impl LinkState {
    /// Returns the state name that `ROLE` reports.
    pub(crate) fn word(self) -> &'static str {
        match self {
            LinkState::Down => "connect",
            LinkState::Connecting => "connecting",
            LinkState::Handshake => "handshake",
            LinkState::Copying => "sync",
            LinkState::Up => "connected",
        }
    }
}

/// A slot group that a link writes to, and the database term in which it may do so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LinkMember {
    pub(super) group: usize,
    pub(super) term: u64,
}

impl LinkMember {
    pub(super) fn target(self, replication: &Replication) -> Target<'_> {
        Target { group: self.group, databases: &replication.backend.groups()[self.group], term: self.term }
    }

    pub(super) fn of(target: &Target<'_>) -> LinkMember {
        LinkMember { group: target.group, term: target.term }
    }
}

/// The state of a link, with the details that `INFO` shows.
#[derive(Clone, Debug, Default)]
pub(super) struct LinkPhase {
    pub(super) state: LinkState,
    /// When the link last went down, or when it was created.
    pub(super) down_since: Mono,
    /// Whether the link has ever been up.
    pub(super) was_up: bool,
    /// The size of the incoming snapshot, if known.
    pub(super) copy_bytes: Option<u64>,
    /// Why the last connection ended. Cleared when the stream resumes.
    pub(super) error: String,
}

/// The status of one link to a master.
#[derive(Debug, Default)]
pub(super) struct LinkStatus {
    pub(super) members: Mutex<Vec<LinkMember>>,
    pub(super) phase: Mutex<LinkPhase>,
    /// When the master last sent something.
    pub(super) heard: AtomicU64,
    /// Snapshot bytes received so far.
    pub(super) copied_bytes: AtomicU64,
    /// The received, applied and durable stream offsets.
    pub(super) received: AtomicU64,
    pub(super) applied: AtomicU64,
    pub(super) durable: AtomicU64,
    /// Signalled when the master asks for an acknowledgement, or when there is progress to acknowledge.
    pub(super) acknowledge: Notify,
    /// Whether the next handshake requests a full resync.
    pub(super) wants_copy: AtomicBool,
    /// The end of the last batch that was too large for memory.
    pub(super) unbatched_until: AtomicU64,
    /// Whether the last snapshot had data that cannot be loaded.
    pub(super) has_refused_copy: AtomicBool,
    /// Whether the next command of the stream could not be applied.
    pub(super) has_stopped: AtomicBool,
    /// Whether the last full resync ran out of space.
    pub(super) lacks_space: AtomicBool,
}

impl LinkStatus {
    /// Creates the status for a new link.
    pub(super) fn new(members: Vec<LinkMember>) -> LinkStatus {
        let phase = Mutex::new(LinkPhase { down_since: Env::current().now(), ..LinkPhase::default() });
        LinkStatus { members: Mutex::new(members), phase, ..LinkStatus::default() }
    }

    pub(super) fn state(&self) -> LinkState {
        self.phase.lock().state
    }

    pub(super) fn set_state(&self, state: LinkState) {
        let mut phase = self.phase.lock();
        if phase.state == LinkState::Up && state != LinkState::Up {
            phase.down_since = Env::current().now();
        }
        phase.was_up |= state == LinkState::Up;
        phase.state = state;
    }

    /// Resets the received and applied offsets, which may be reported to the master immediately.
    pub(super) fn set_offsets(&self, received: u64, applied: u64) {
        self.received.store(received, Ordering::Relaxed);
        self.applied.store(applied, Ordering::Relaxed);
        self.durable.store(0, Ordering::Relaxed);
    }

    /// Records the start of a full resync, with the snapshot size if known.
    pub(super) fn begin_copy(&self, bytes: Option<u64>) {
        self.copied_bytes.store(0, Ordering::Relaxed);
        self.set_state(LinkState::Copying);
        self.phase.lock().copy_bytes = bytes;
    }

    /// Lists the databases of the members.
    pub(super) fn targets<'s>(&self, replication: &'s Replication) -> Vec<Target<'s>> {
        self.members.lock().iter().map(|member| member.target(replication)).collect()
    }

    /// Removes members that are not in `targets`. Another link must take them over.
    pub(super) fn keep(&self, targets: &[Target<'_>]) {
        self.members.lock().retain(|member| targets.iter().any(|target| LinkMember::of(target) == *member));
    }
}
