//! The workload of whole nodes. It is plain data, so all of it can shrink.

use crate::check::linear::Call;
use crate::profile::engine::case::End;
use crate::profile::steps::{self, Work};
use crate::{Fault, Harm};
use serde::{Deserialize, Serialize};

/// Where a step names a node, stands for the master, or for a node that led when the operator last looked.
pub const MASTER: u8 = 0;
/// Stands for a running node that had a copy then, and led nothing.
pub const FOLLOWER: u8 = u8::MAX;
/// Numbers that name every node.
pub(super) const ALL_NODES: std::ops::RangeInclusive<u8> = 1..=crate::scheduler::NODES_MAX as u8;

/// The servers of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Topology {
    /// One server.
    Single,
    /// So many servers. The first one begins as the master; the others follow it, or form a chain.
    Replicas(u8),
    /// A cluster. More nodes may join.
    Cluster {
        /// The number of its initial nodes.
        nodes: u8,
        /// The number of its groups of slots.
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

    /// Returns the next one of the initial nodes, counted round.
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
    /// The length of the pause. A client's pause ends when an operator acts, and lasts until those before it in the list have.
    pub pause_ms: u32,
    /// The node that it concerns, counted round over the nodes so far; or [`MASTER`], or [`FOLLOWER`].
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

/// State that all nodes of a cluster share beside the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Metadata {
    /// A library of functions.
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
    /// Its machine loses power.
    PowerLoss,
}

/// The actions of clients, and then those of operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Action {
    /// Sends commands on one key, and the number of that key.
    Calls(u8, Vec<Call>, Form),
    /// Increments these counters, one after the other. They lie in different groups.
    Count(Vec<u8>),
    /// Appends to a text, and counts that, in one transaction; if true, waits for the replicas.
    Extend(bool),
    /// Reads that text.
    Trace,
    /// Pushes so many jobs to the queue at once.
    Push(u8),
    /// Takes a job, and waits for one so many milliseconds; if true, moves it to a second list.
    Pop(u32, bool),
    /// Sets a key that lives for an hour, or for a moment if true.
    Lease(bool),
    /// Listens to keyspace events for so many milliseconds.
    Listen(u32),
    /// Writes so many bytes, so that memtables are flushed and logs truncated.
    Ballast(u32),
    /// Sends requests on a connection of their own. Blanks separate their words, and replies are not judged.
    Send(Vec<String>),
    /// Sends requests on several connections.
    Talk(Talk),
    /// Compares the data of the node with the model.
    Inspect,
    /// Gives metadata a new value.
    Change(Metadata),
    /// Uses metadata.
    Probe(Metadata),
    /// Changes a setting of the node so many times, and reads it back. Each client has a setting of its own.
    Tune(u8),
    /// Asks `/readyz`.
    AskReadiness,
    /// Begins to make a small write every 50 ms, until the end of the run.
    Pulse,
    /// Kills a client whose write is under way, by this filter of `CLIENT KILL`.
    Fence(Obstacle, String),

    /// Waits until all nodes are well, as the manual asks between two steps of an upgrade.
    AwaitHealth,
    /// Ends the node's process. It starts again after so many milliseconds, or when the faults end.
    Stop(Stop, Option<u32>),
    /// Restarts the node with an earlier release. If that refuses the data, or is refused, the current one starts again.
    GoBack(Stop),
    /// Holds the bytes from the node to these others, for so many milliseconds; if true, also those in the other direction.
    Cut(Vec<u8>, u32, bool),
    /// Cuts the node off from all others, until it must have noticed that.
    Mute,
    /// Connects to the node as strangers that pose as other nodes.
    Intrude,
    /// Starts a new node, which joins by its flag, or by `CLUSTER MEET` if true.
    Join(bool),
    /// Asks the node to forget another one; if true, one that is down, if there is any.
    Forget(u8, bool),
    /// Replaces the node's directory by an empty one; if true, all nodes lose power at that moment.
    Wipe(bool),
    /// Replaces the node's directory by the copy from before its last start.
    Restore,
    /// Copies the directory of the running node, and puts the copy back while only a node that has missed writes is up.
    RollBack,
    /// Restarts the node under another address. Its name follows after so many milliseconds.
    Move(u32),
    /// Sets the node's wall clock ahead by so many seconds.
    StepClock(i32),
    /// `SAVE`, or `BGSAVE` if true.
    Save(bool),
    /// `BACKUP`, perhaps while its target has only so many bytes left.
    Backup(Option<u32>),
    /// `BACKUP`, and again after a fault of its target.
    HarmTarget(TargetFault),
    /// Waits until all is well, and gives the node's disk a fault.
    Ail(DiskFault),
    /// Waits until all is well, and begins a trouble that must cost no data.
    Trouble(Trouble),
    /// `DEBUG RELOAD`; if true with `NOSAVE`, which goes back to the saved file.
    Reload(bool),
    /// Asks the master for a `FAILOVER`.
    Failover,
    /// Sends a request for administration. Blanks separate its words, and `@replica0` stands for the address of the first replica.
    Order(String),
    /// Makes the first of these nodes the master. The others follow it, or each other in a chain if true.
    Arrange(Vec<u8>, bool),
    /// Begins the first action, and so many milliseconds later the second one, at the same node.
    Beside(Box<Action>, u32, Box<Action>),
}

impl Action {
    pub(super) fn is_of_operator(&self) -> bool {
        let is_of_client = matches!(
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
        !is_of_client
    }
}

/// The reason why the write of a client has not run yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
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
    /// If there is a key, the talk goes to the node that takes writes for it.
    pub key: Option<String>,
    /// The requests.
    pub rounds: Vec<Round>,
}

/// Requests that are sent together, once their connection has all earlier replies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    /// The number of the connection.
    pub connection: u8,
    /// Blanks separate words. `v*300` stands for about 300 bytes, also between quotes. `PAYLOAD` stands for a result of `DUMP`, and
    /// `LUA key;get a;get b` for a script; `LUA_RO` may not write.
    pub requests: Vec<String>,
    /// Whether the next round waits for the replies.
    pub waits: bool,
    /// The pause before the requests.
    pub pause_ms: u32,
}

/// A fault at a mark of the code. Unlike a fault at a counted operation, it keeps its place when other code changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Strike {
    /// The name of the mark.
    pub mark: String,
    /// The visit of the mark, counted from 1 over all nodes.
    pub visit: u32,
    /// The node that it hits, as in [`Op::node`]; `None` for the one at the mark.
    pub node: Option<u8>,
    /// The fault.
    pub blow: Blow,
}

/// The fault of a [`Strike`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Blow {
    /// SIGKILL.
    Kill,
    /// The node loses power.
    PowerLoss,
    /// All nodes lose power.
    Outage,
    /// The node is cut off from the others for so many milliseconds.
    Isolate(u32),
    /// The thread at the mark sleeps for so many milliseconds.
    Delay(u32),
    /// The next operation of a disk that can have this fault has it.
    Disk(Fault),
    /// As `Delay`, and it excuses nothing. A kept case widens a race with it, where no timeout of the server depends on the thread.
    Hold(u32),
}

/// A fault of a node's disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskFault {
    /// A table is damaged, at so many thousandths of its length; if true, also at the next node.
    Table(Harm, u16, bool),
    /// The start of the file with this name is damaged, and the node is killed.
    File(String, Harm),
    /// Syncs crawl.
    Slow,
    /// Syncs hang.
    Hang,
    /// An empty and slow disk takes its place. The next node is stopped as soon as this one is ready.
    Replaced,
}

/// A trouble that strikes several nodes at once, or that passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Trouble {
    /// All nodes fail the reads of their tables for some seconds; if true, they restart meanwhile.
    ReadErrors(bool),
    /// One read of each node returns a wrong bit; if true, while they restart.
    GarbledReads(bool),
    /// The node's reads of tables hang.
    HangingReads,
    /// Each of three nodes has a damaged table, in different keys. If true, this node has an empty directory instead.
    Rot(bool),
    /// An import writes faster than all nodes can flush.
    Import,
    /// The nodes without copies go away, and then one with a copy.
    ScaleDown,
    /// The master goes back to a backup, and nobody tells its replicas.
    RestoredMaster,
    /// The master loses its directory, and restores its last backup by itself.
    LostVolume,
    /// All nodes restart while they fail the reads of any file for some seconds.
    Unreadable,
    /// Another program fills the disks of all nodes for some seconds.
    FullDisks,
    /// The syncs of all nodes hang for some seconds.
    HangingSyncs,
    /// The node misses writes, and the two others are damaged: in a table, or if true in the MANIFEST.
    TwoDamaged(bool),
    /// The file of the node that this number chooses is damaged, at so many thousandths of its length. Then the node is killed.
    DamagedFile(u32, Harm, u16),
    /// So many pages are written, read and removed. Each consists of so many keys.
    Turnover(u8, u8, Removal),
    /// After writes in the forms of this release, the node goes back to an earlier one. If true, a new node of that release joins.
    FormerRelease(bool),
}

/// How values become garbage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Removal {
    /// `DEL`.
    Delete,
    /// Short values take their place.
    Overwrite,
    /// They expire.
    Expire,
}

/// A fault of a `backup-target`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TargetFault {
    /// A bit flips in the piece that this number chooses.
    Rot(u32),
    /// Its share is not mounted for a while.
    Vanish,
    /// It refuses deletes for a while; if true, only those of manifests.
    RefuseDeletes(bool),
}

/// A setting on the command line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flag {
    /// The node that gets it; `None` for all.
    pub node: Option<u8>,
    /// Its name, a blank, and its value.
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
    /// Whether nodes are on machines of their own, and know each other by name. A cluster has a secret then.
    pub has_names: bool,
    /// The initial nodes of a cluster that use the protocol of an earlier release until an operator stops them, as during an upgrade.
    pub old_nodes: Vec<u8>,
    /// Settings beside those of the topology.
    pub flags: Vec<Flag>,
    /// The most bytes that one write to a connection takes, if that is less than its window.
    #[serde(default)]
    pub segment_bytes_max: Option<u32>,
    /// Whether the clients begin before the nodes are ready.
    pub is_hasty: bool,
    /// How long clients wait for a reply.
    pub patience_ms: u32,
    /// The longest time until a crashed node starts again.
    pub away_ms_max: u32,
    /// The node that loses power when all is healed; a cluster must do without it. Outside a cluster all nodes are killed.
    pub last_blow: Option<u8>,
    /// The faults at marks.
    #[serde(default)]
    pub strikes: Vec<Strike>,
    /// The steps.
    pub steps: Vec<Step>,
}

impl Workload {
    /// Returns a workload without flags, faults and steps.
    pub(in crate::profile) fn plain(topology: Topology) -> Workload {
        Workload {
            topology,
            has_names: false,
            old_nodes: Vec::new(),
            flags: Vec::new(),
            segment_bytes_max: None,
            is_hasty: false,
            patience_ms: 0,
            away_ms_max: 0,
            last_blow: None,
            strikes: Vec::new(),
            steps: Vec::new(),
        }
    }

    pub(super) fn has_flag(&self, text: &str) -> bool {
        self.flags.iter().any(|flag| flag.text == text)
    }
}

impl Work for Workload {
    steps::accessors!(Op, End);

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
            self.with(|of| of.has_names = false),
            self.with(|of| of.old_nodes.clear()),
            self.with(|of| of.segment_bytes_max = None),
            self.with(|of| of.is_hasty = false),
            self.with(|of| of.away_ms_max = 0),
            self.with(|of| of.last_blow = None),
        ];

        for at in 0..self.flags.len() {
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
