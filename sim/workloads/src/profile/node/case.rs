//! The server workload as plain, shrinkable data.

use crate::check::linear::Call;
use crate::profile::engine::workload::End;
use crate::profile::steps::{self, Work};
use aidb_sim::Fault;
use aidb_sim::runtime::disk::Harm;
use serde::{Deserialize, Serialize};

/// A placeholder node number for the master, or for a node that was leader when the operator last checked.
pub const MASTER: u8 = 0;
/// A placeholder for a running node that held a replica but led no group when the operator last checked.
pub const FOLLOWER: u8 = u8::MAX;
/// A range that covers every node number.
pub(super) const ALL_NODES: std::ops::RangeInclusive<u8> = 1..=aidb_sim::runtime::scheduler::NODES_MAX as u8;

/// The servers of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Topology {
    /// One server.
    Single,
    /// The given number of servers. The first starts as master, and the others replicate from it directly or in a
    /// chain.
    Replicas(u8),
    /// A cluster. More nodes may join.
    Cluster {
        /// The initial node count.
        nodes: u8,
        /// The number of slot groups.
        groups: u8,
    },
}

impl Topology {
    /// Returns the number of nodes at the start.
    pub fn nodes(self) -> u8 {
        match self {
            Topology::Single => 1,
            Topology::Replicas(nodes) | Topology::Cluster { nodes, .. } => nodes,
        }
    }

    /// Returns the next initial node, wrapping around.
    pub(super) fn node_after(self, node: u8) -> u8 {
        node % self.nodes() + 1
    }

    pub(super) fn is_cluster(self) -> bool {
        matches!(self, Topology::Cluster { .. })
    }

    pub(super) fn has_replicas(self) -> bool {
        matches!(self, Topology::Replicas(_))
    }

    pub(super) fn has_one_group(self) -> bool {
        matches!(self, Topology::Cluster { groups: 1, .. })
    }
}

/// One operation of a client or an operator: it pauses, and then acts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Op {
    /// The length of the pause. A client's pause ends early when an operator acts, but never before the preceding
    /// operator step has begun.
    pub pause_ms: u32,
    /// The target node, modulo the number of nodes so far, or [`MASTER`] or [`FOLLOWER`].
    pub node: u8,
    /// The action.
    pub action: Action,
}

/// How commands are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Form {
    /// Together, as separate requests.
    Pipeline,
    /// Between `MULTI` and `EXEC`.
    Transaction,
    /// As the calls of a Lua script.
    Script,
}

/// Cluster-wide state other than keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Metadata {
    /// A function library.
    Library,
    /// The password of a user.
    User,
    /// A setting.
    Setting,
}

/// How a process is ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stop {
    /// SIGTERM.
    Terminate,
    /// The command `SHUTDOWN`.
    Shutdown,
    /// SIGKILL.
    Kill,
    /// The machine loses power.
    PowerLoss,
}

/// A client or operator action. Client actions are listed first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Sends commands on the key with the given number.
    Calls(u8, Vec<Call>, Form),
    /// Increments these counters, one after the other. They lie in different groups.
    Count(Vec<u8>),
    /// Appends to a string and increments a counter in one transaction. If the flag is set, waits for the replicas.
    Extend(bool),
    /// Reads the string and counter written by `Extend`.
    Trace,
    /// Pushes the given number of jobs to the queue at once.
    Push(u8),
    /// Pops a job, with a timeout in milliseconds. If the flag is set, moves the job to a second list.
    Pop(u32, bool),
    /// Sets a key with a one-hour TTL, or a very short one if the flag is set.
    Lease(bool),
    /// Listens for keyspace events for the given number of milliseconds.
    Listen(u32),
    /// Writes the given number of bytes to force memtable flushes and log truncation.
    Ballast(u32),
    /// Sends requests with space-separated arguments on a dedicated connection. Replies are not checked.
    Send(Vec<String>),
    /// Sends requests on several connections.
    Talk(Talk),
    /// Compares the data of the node with the model.
    Inspect,
    /// Gives metadata a new value.
    Change(Metadata),
    /// Uses metadata.
    Probe(Metadata),
    /// Changes a node setting the given number of times and reads it back. Each client uses a different setting.
    Tune(u8),
    /// Asks `/readyz`.
    AskReadiness,
    /// Begins to make a small write every 50 ms, until the end of the run.
    Pulse,
    /// Uses this `CLIENT KILL` filter to kill a client with a write in flight.
    Fence(Obstacle, String),

    /// Waits until all nodes are healthy, as required between the steps of a rolling upgrade.
    AwaitHealth,
    /// Stops the node. It restarts after the given number of milliseconds, or when faults stop.
    Stop(Stop, Option<u32>),
    /// Downgrades the node. If the older release rejects the data or is rejected by its peers, the node is upgraded
    /// again.
    GoBack(Stop),
    /// Blocks traffic to the listed nodes for the given number of milliseconds, in both directions if the flag is set.
    Cut(Vec<u8>, u32, bool),
    /// Isolates the node for long enough that it must notice.
    Mute,
    /// Connects to the node as impostors posing as its peers.
    Intrude,
    /// Starts a new node. It joins with `CLUSTER MEET` if the flag is set, and through its command line otherwise.
    Join(bool),
    /// Tells the node to forget a peer. If the flag is set, prefers a peer that is down.
    Forget(u8, bool),
    /// Empties the node's directory. If the flag is set, all nodes lose power at the same time.
    Wipe(bool),
    /// Replaces the node's directory by the copy from before its last start.
    Restore,
    /// Copies the directory of the running node, and puts the copy back while only a node that has missed writes is up.
    RollBack,
    /// Restarts the node at a new address. Its hostname is updated after the given number of milliseconds.
    Move(u32),
    /// Steps the node's wall clock forward by the given number of seconds.
    StepClock(i32),
    /// `SAVE`, or `BGSAVE` if true.
    Save(bool),
    /// Runs `BACKUP`, optionally limiting the target's free space to the given number of bytes.
    Backup(Option<u32>),
    /// Runs `BACKUP` before and after a fault on its target.
    HarmTarget(TargetFault),
    /// Waits until all nodes are healthy, then injects a disk fault on this node.
    Ail(DiskFault),
    /// Waits until all nodes are healthy, then starts a fault scenario that must not lose data.
    Trouble(Trouble),
    /// Runs `DEBUG RELOAD`. If the flag is set, adds `NOSAVE` to revert to the saved file.
    Reload(bool),
    /// Asks the master for a `FAILOVER`.
    Failover,
    /// Sends an admin request with space-separated arguments. `@replica0` expands to the first replica's address.
    Order(String),
    /// Makes the first listed node the master. The others replicate from it directly, or in a chain if the flag is set.
    Arrange(Vec<u8>, bool),
    /// Starts the first action and, after a delay in milliseconds, the second on the same node.
    Beside(Box<Action>, u32, Box<Action>),
    /// Follows a procedure once the faults have stopped, and checks that nothing is lost. A recovery or restore may be
    /// interrupted by a power loss after the given number of disk writes.
    Follow(Procedure, Option<u32>),
}

/// An operator procedure from the manual.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Procedure {
    /// Restarts all nodes gracefully.
    Restart,
    /// Gives a replica or cluster node an empty directory.
    ReplaceNode,
    /// Runs `FAILOVER`.
    Failover,
    /// Runs `DEBUG RELOAD`.
    Reload,
    /// Takes a backup, empties all directories, and starts with `backup-restore-if-empty`.
    RestoreIfEmpty,
    /// Takes a backup, empties all directories, and starts one node with `cluster-load`.
    LoadBackup,
    /// Empties the other nodes' directories, and starts this one with `cluster-recover`.
    Recover,
}

impl Action {
    pub(super) fn is_operator_action(&self) -> bool {
        let is_client_action = matches!(
            self,
            Action::Calls(..)
                | Action::Count(_)
                | Action::Extend(_)
                | Action::Trace
                | Action::Push(_)
                | Action::Pop(..)
                | Action::Lease(_)
                | Action::Listen(_)
                | Action::Ballast(_)
                | Action::Send(_)
                | Action::Talk(_)
                | Action::Inspect
                | Action::Change(_)
                | Action::Probe(_)
                | Action::Tune(_)
                | Action::AskReadiness
                | Action::Pulse
                | Action::Fence(..)
        );
        !is_client_action
    }
}

/// What is delaying a client's write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Obstacle {
    /// A slow transaction holds its keys.
    Locks,
    /// `CLIENT PAUSE`.
    Pause,
    /// It blocks on an empty list.
    EmptyList,
    /// It is at the end of a long pipeline.
    Pipeline,
}

/// Requests on several connections to one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Talk {
    /// If set, the requests go to the node that accepts writes for this key.
    pub key: Option<String>,
    /// The requests.
    pub rounds: Vec<Round>,
}

/// Requests that are pipelined once their connection has received all earlier replies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    /// The number of the connection.
    pub connection: u8,
    /// Blanks separate words. `v*300` stands for about 300 bytes, also between quotes. `PAYLOAD` stands for a result of
    /// `DUMP`, and `LUA key;get a;get b` for a script; `LUA_RO` may not write.
    pub requests: Vec<String>,
    /// Whether the next round waits for the replies.
    pub waits: bool,
    /// The pause before the requests.
    pub pause_ms: u32,
}

/// A fault injected at a coverage point. Unlike a fault at an operation index, it stays in place when other code
/// changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Strike {
    /// The name of the coverage point.
    pub mark: String,
    /// Which hit triggers the fault, counted from 1 across all nodes.
    pub visit: u32,
    /// The target node, as in [`Op::node`], or `None` for the node that reached the coverage point.
    pub node: Option<u8>,
    /// The fault.
    pub blow: Blow,
}

/// The fault that a [`Strike`] injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Blow {
    /// SIGKILL.
    Kill,
    /// The node loses power.
    PowerLoss,
    /// All nodes lose power.
    Outage,
    /// Isolates the node for the given number of milliseconds.
    Isolate(u32),
    /// The thread at the coverage point sleeps for the given number of milliseconds.
    Delay(u32),
    /// Injects this fault into the next disk operation to which it applies.
    Disk(Fault),
    /// Like `Delay`, but grants no exemption. Saved cases use it to widen a race when no server timeout depends on the
    /// thread.
    Hold(u32),
}

/// A fault of a node's disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskFault {
    /// Corrupts a table at an offset in thousandths of its length. If the flag is set, does the same on the next node.
    Table(Harm, u16, bool),
    /// Corrupts the start of the named file and kills the node.
    File(String, Harm),
    /// Syncs are very slow.
    Slow,
    /// Syncs hang.
    Hang,
    /// Replaces the disk with a slow, empty one. The next node is stopped as soon as this one is ready.
    Replaced,
}

/// A fault scenario that is transient or affects several nodes at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Trouble {
    /// Table reads fail on all nodes for a few seconds. If the flag is set, the nodes restart meanwhile.
    ReadErrors(bool),
    /// One read on each node returns a flipped bit. If the flag is set, this happens during a restart.
    GarbledReads(bool),
    /// The node's reads of tables hang.
    HangingReads,
    /// Three nodes each have a table corrupted in different keys. If the flag is set, this node gets an empty directory
    /// instead.
    Rot(bool),
    /// An import writes faster than all nodes can flush.
    Import,
    /// The nodes without replicas leave, followed by one with a replica.
    ScaleDown,
    /// The master is restored from a backup without its replicas being told.
    RestoredMaster,
    /// The master loses its directory, and restores its last backup by itself.
    LostVolume,
    /// All nodes restart during a few seconds in which every file read fails.
    Unreadable,
    /// Another program fills the disks of all nodes for some seconds.
    FullDisks,
    /// The syncs of all nodes hang for some seconds.
    HangingSyncs,
    /// This node misses writes, and the other two have a corrupted table, or a corrupted MANIFEST if the flag is set.
    TwoDamaged(bool),
    /// Corrupts the file selected by the number, at an offset in thousandths of its length, and kills the node.
    DamagedFile(u32, Harm, u16),
    /// Writes, reads and removes data, given the number of pages and of keys per page.
    Turnover(u8, u8, Removal),
    /// Downgrades the node after writes in the current formats. If the flag is set, a new node on the older release
    /// joins instead.
    FormerRelease(bool),
    /// Interrupts the clients of a single-group cluster twice, while their requests are in flight.
    Failovers(Interruption, Interruption),
    /// Attaches a replica to a single-group cluster, then transfers leadership and interrupts the next leader.
    Standby,
}

/// What separates a node's clients from their sessions on the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Interruption {
    /// The leader shuts down gracefully.
    Transfer,
    /// The leader is killed, and its last replies are lost.
    Crash,
    /// The leader is isolated.
    Partition,
    /// The leader is isolated while the clients are connected directly to it.
    OwnPartition,
    /// The links break with replies in flight, and the clients' node notices late.
    LostReplies,
    /// The links break, and their requests reach the leader after the connections have resumed.
    LateRequests,
}

/// How values become garbage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Removal {
    /// `DEL`.
    Delete,
    /// The values are overwritten with short ones.
    Overwrite,
    /// They expire.
    Expire,
}

/// A fault of a `backup-target`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TargetFault {
    /// Flips a bit in the chunk selected by the number.
    Rot(u32),
    /// The target is temporarily unmounted.
    Vanish,
    /// The target temporarily rejects deletes. If the flag is set, only manifests are affected.
    RefuseDeletes(bool),
}

/// A setting on the command line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flag {
    /// The node to configure, or `None` for all nodes.
    pub node: Option<u8>,
    /// The name and value, separated by a space.
    pub text: String,
}

impl Flag {
    pub(super) fn for_all(text: &str) -> Flag {
        Flag { node: None, text: text.to_owned() }
    }

    pub(super) fn name(&self) -> &str {
        self.text.split_once(' ').map_or(&self.text, |(name, _)| name)
    }
}

/// One line of a case. At a barrier all nodes restart.
pub type Step = steps::Step<Op, End>;

/// The complete workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// The servers.
    pub topology: Topology,
    /// Whether nodes run on separate machines and address each other by hostname. If so, a cluster uses a shared
    /// secret.
    pub has_names: bool,
    /// The initial nodes of a cluster that use the protocol of an earlier release until an operator stops them, as
    /// during an upgrade.
    pub old_nodes: Vec<u8>,
    /// Settings in addition to those implied by the topology.
    pub flags: Vec<Flag>,
    /// Maximum bytes accepted per socket write, if smaller than the window.
    #[serde(default)]
    pub segment_bytes_max: Option<u32>,
    /// Whether the clients begin before the nodes are ready.
    pub is_hasty: bool,
    /// How long clients wait for a reply.
    pub patience_ms: u32,
    /// Maximum delay before a crashed node restarts.
    pub away_ms_max: u32,
    /// The node that loses power after recovery, which a cluster must tolerate. Outside a cluster, all nodes are
    /// killed.
    pub last_blow: Option<u8>,
    /// Faults injected at coverage points.
    #[serde(default)]
    pub strikes: Vec<Strike>,
    /// The steps.
    pub steps: Vec<Step>,
}

impl Workload {
    pub(super) fn has_flag(&self, text: &str) -> bool {
        self.flags.iter().any(|flag| flag.text == text)
    }
}

impl Work for Workload {
    type Step = Step;

    fn steps_mut(&mut self) -> &mut Vec<Step> {
        &mut self.steps
    }

    fn smaller(&self, at: usize) -> Vec<Workload> {
        let shorten = |op: &mut Op| match &mut op.action {
            Action::Calls(_, calls, _) => calls.truncate(1),
            Action::Send(requests) => requests.truncate(requests.len().div_ceil(2)),
            Action::Talk(talk) => talk.rounds.truncate(talk.rounds.len().div_ceil(2)),
            Action::Push(count) | Action::Tune(count) => *count = count.div_ceil(2),
            Action::Beside(first, ..) => op.action = (**first).clone(),
            _ => {}
        };
        let mut all = vec![
            self.with_op(at, shorten),
            self.with_op(at, |op| op.pause_ms = 0),
            self.with_op(at, |op| op.pause_ms /= 2),
        ];

        if let Step::Client { op: Op { action: Action::Talk(talk), .. }, .. } = &self.steps[at] {
            for round in 0..talk.rounds.len() {
                let mut shorter = talk.clone();
                shorter.rounds.remove(round);
                all.push(self.with_op(at, |op| op.action = Action::Talk(shorter)));
            }
        }
        all
    }

    fn plainer(&self) -> Vec<Workload> {
        let mut all = vec![
            self.with(|workload| workload.has_names = false),
            self.with(|workload| workload.old_nodes.clear()),
            self.with(|workload| workload.segment_bytes_max = None),
            self.with(|workload| workload.is_hasty = false),
            self.with(|workload| workload.away_ms_max = 0),
            self.with(|workload| workload.last_blow = None),
        ];

        let evicts = self.flags.iter().any(|flag| flag.name() == "maxmemory-policy");
        for (at, flag) in self.flags.iter().enumerate() {
            // Without these, the server would reject the policy, which is a different failure.
            if evicts && ["engine", "maxdisk"].contains(&flag.name()) {
                continue;
            }
            let mut plainer = self.clone();
            plainer.flags.remove(at);
            all.push(plainer);
        }
        for at in 0..self.strikes.len() {
            let mut plainer = self.clone();
            plainer.strikes.remove(at);
            all.push(plainer);
        }
        all
    }

    fn subject(&self) -> String {
        match self.topology {
            Topology::Single => "one server".to_owned(),
            Topology::Replicas(nodes) => format!("a master and {} replicas", nodes - 1),
            Topology::Cluster { nodes, groups } => format!("a cluster of {nodes} nodes, {groups} groups"),
        }
    }
}
