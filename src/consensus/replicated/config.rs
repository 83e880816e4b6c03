//! [`Cluster`]: the configuration for one node of a replicated map.

use aidb_engine::Release;
use aidb_engine::base::sorted_map::SortedMap;
use std::any::Any;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::{Data, View};
use crate::failure;
use crate::membership::address::ListedNode;
use crate::membership::addresses::NodeAddresses;
use crate::membership::node_list::NodeList;
use crate::membership::{Failure, NodeSettings, Program};
use aidb_engine::base::Result;
use aidb_env::NodeId;

pub(crate) type Command = dyn Fn(&mut Data<'_>, &[u8]) -> Result<Vec<u8>> + Send + Sync;
type Query = dyn Fn(&View, &[u8]) -> Result<Vec<u8>> + Send + Sync;

/// Defaults for the corresponding [`Cluster`] settings.
const TIMEOUT: Duration = Duration::from_secs(10);
const WAITING_BYTES_MAX: u64 = 256 << 20;
const LOG_BYTES: u64 = 1 << 30;
const HISTORY_BYTES: u64 = 16 << 20;
/// Minimum value of [`Cluster::log_bytes`].
const LOG_BYTES_MIN: u64 = 1 << 20;
/// The default of [`Cluster::remember`].
const DEFAULT_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// The default of [`Cluster::command_timeout`].
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// An explicit limit on waiting calls applies after this long without progress.
const STALL_TIMEOUT: Duration = Duration::from_millis(250);

/// A node's configuration: its own address, the cluster's nodes, and the commands that it can run.
///
/// An address is `HOST:PORT`, where the host is a name or an IP address. The node listens on the port in its own
/// address, and resolves names on each connection. [`Replicated::open`](super::Replicated::open) validates all
/// settings.
///
/// The node list only matters until the cluster has formed. After that, membership is stored in the data directory, and
/// changing the node's own address moves it.
///
/// A cluster can grow to 16 nodes, each of which votes and stores all the data. With two nodes it is unavailable if
/// either fails, and it cannot shrink to one. Every node needs a direct connection to the leader, because the others do
/// not relay calls. `aikv` nodes cannot join the cluster.
///
/// ```
/// # mod aidb { pub use {aidb_consensus::*, aidb_engine::*}; }
/// use aidb::replicated::Cluster;
/// use std::time::Duration;
///
/// let cluster = Cluster::new("db2:7000", ["db1:7000", "db2:7000", "db3:7000"])
///     .secret_file("/etc/shop/secret")
///     .timeout(Duration::from_secs(30));
/// ```
#[derive(Clone)]
#[must_use = "settings do nothing until they are given to `Replicated::open`"]
pub struct Cluster {
    own: String,
    first_nodes: Vec<String>,
    seed: Option<String>,
    pub(crate) secret_file: Option<PathBuf>,
    pub(crate) backup: Option<PathBuf>,
    /// If recovery was requested, the directories of the other surviving nodes.
    pub(crate) recovery: Option<Vec<PathBuf>>,
    pub(crate) commands: SortedMap<String, Arc<Command>>,
    pub(crate) queries: SortedMap<String, Arc<Query>>,
    /// Each is the boxed function of a [`QueryDef`](super::QueryDef).
    pub(crate) typed_queries: SortedMap<String, Arc<dyn Any + Send + Sync>>,
    pub(crate) timeout: Duration,
    command_timeout: Option<Duration>,
    pub(crate) waiting_bytes_max: u64,
    /// The application set the limit explicitly.
    has_waiting_limit: bool,
    pub(crate) memory: Duration,
    pub(crate) log_bytes: u64,
    pub(crate) history_bytes: u64,
    /// Copied from the engine options, for use in the join handshake.
    pub(crate) compatible_with: Option<Release>,
}

/// A network that knows its nodes' addresses, such as the simulator's.
pub trait KnownNodes {
    /// Returns the address of this node.
    fn own_address(&self) -> String;

    /// Returns all node addresses. The order must be the same on every node.
    fn addresses(&self) -> Vec<String>;
}

impl Cluster {
    /// Configures the node at `own` as one of the initial `nodes`, of which there must be 1, or 3 to 7. Give every node
    /// the same list in the same order.
    ///
    /// A new cluster starts serving once all of them have started. If they already form a cluster, a node with an empty
    /// directory joins it.
    ///
    /// A single-node list bootstraps a new cluster whenever its directory is empty, so such a node admits no others. To
    /// grow its cluster, open it with a longer list or with [`join`](Self::join).
    pub fn new(own: impl AsRef<str>, nodes: impl IntoIterator<Item: AsRef<str>>) -> Cluster {
        Cluster {
            own: own.as_ref().to_owned(),
            first_nodes: nodes.into_iter().map(|node| node.as_ref().to_owned()).collect(),
            seed: None,
            secret_file: None,
            backup: None,
            recovery: None,
            commands: SortedMap::new(),
            queries: SortedMap::new(),
            typed_queries: SortedMap::new(),
            timeout: TIMEOUT,
            command_timeout: None,
            waiting_bytes_max: WAITING_BYTES_MAX,
            has_waiting_limit: false,
            memory: DEFAULT_RETENTION,
            log_bytes: LOG_BYTES,
            history_bytes: HISTORY_BYTES,
            compatible_with: None,
        }
    }

    /// Configures a node at `own` that joins the running cluster containing `any_node`. It becomes a voter after
    /// receiving all data.
    pub fn join(own: impl AsRef<str>, any_node: impl AsRef<str>) -> Cluster {
        Cluster { seed: Some(any_node.as_ref().to_owned()), ..Cluster::new(own, [""; 0]) }
    }

    /// Like [`new`](Self::new), but takes the addresses from `network`. Simulation tests pass `node.net()`.
    pub fn over(network: impl KnownNodes) -> Cluster {
        Cluster::new(network.own_address(), network.addresses())
    }

    /// Sets the file that holds the cluster's shared secret, a line of at least 32 random characters. Nodes use it to
    /// authenticate each other and encrypt their connections.
    ///
    /// A secret is required unless all addresses are loopback. Without one, any process on the machine can become a
    /// node.
    pub fn secret_file(self, path: impl Into<PathBuf>) -> Cluster {
        Cluster { secret_file: Some(path.into()), ..self }
    }

    /// Seeds a new cluster from a [backup](super::Replicated::backup), or from any closed database. Its typed maps
    /// become [replicated maps](super::Replicated::map), and its default keyspace becomes the untyped keys. A map with
    /// indexes or any other keyspace is an error.
    ///
    /// The first node in the list reads the backup without modifying it. The others ignore this setting and replicate
    /// from that node. It has no effect once that node has data, so omit it if you replace its disk. Keys with a TTL
    /// keep their deadlines.
    pub fn bootstrap_from(self, backup: impl Into<PathBuf>) -> Cluster {
        Cluster { backup: Some(backup.into()), ..self }
    }

    /// Recovers from permanent quorum loss by re-creating the cluster from this node's data. Start all other listed
    /// nodes with empty directories and without this setting. The node list may differ from the old one.
    ///
    /// Writes that only the lost nodes had are missing, and calls with an unknown outcome may be included. The old data
    /// is kept in the directory as `node.former`, so the disk needs space for both. The new cluster rejects nodes from
    /// the old one.
    ///
    /// As after a [restore](Self::bootstrap_from), every key reports a new revision, and revisions and fencing tokens
    /// exceed all those in the surviving data. They exceed those of lost writes only if the clock has not gone
    /// backward, so correct the clocks first.
    ///
    /// [`Replicated::open`](super::Replicated::open) fails if a majority is still responding or this node has no copy
    /// of the data. After a recovery, the setting has no effect until the node has been opened once without it.
    pub fn recover(self) -> Cluster {
        Cluster { recovery: Some(self.recovery.unwrap_or_default()), ..self }
    }

    /// Like [`recover`](Self::recover), but also reads another stopped node's directory. The most recent data wins, and
    /// each replica fills in the parts that are corrupt in the others. Call it once per node.
    pub fn recover_with(mut self, other: impl Into<PathBuf>) -> Cluster {
        self.recovery.get_or_insert_default().push(other.into());
        self
    }

    /// Adds a command for [`call`](super::Replicated::call). Give all nodes the same commands, since any of them may
    /// lead.
    ///
    /// The leader runs one command at a time, so a slow command delays all writes. Only its writes are replicated, so a
    /// command may use clocks and random numbers. An error or a panic discards its writes.
    ///
    /// A command may run again if the leader fails before its writes commit, so it should have no side effects outside
    /// its [`Data`]. It must not wait for a write to the same cluster.
    ///
    /// With `panic = "abort"`, a panicking command kills the leader's process, and is retried on the next leader.
    pub fn command(
        mut self,
        name: impl Into<String>,
        run: impl Fn(&mut Data<'_>, &[u8]) -> Result<Vec<u8>> + Send + Sync + 'static,
    ) -> Cluster {
        self.commands.insert(name.into(), Arc::new(run));
        self
    }

    /// Adds a query for [`query`](super::Replicated::query): a function that reads a current view, and writes nothing.
    ///
    /// A query runs on the calling node, concurrently with commands and other queries. A panic fails only that call.
    /// Each query has 16 slots for concurrent calls, and a node runs at most 256 calls in total. A call that has [timed
    /// out](Self::command_timeout) occupies its slot until it returns, and if all 16 are held this way, new calls to
    /// that query fail immediately.
    pub fn query(
        mut self,
        name: impl Into<String>,
        run: impl Fn(&View, &[u8]) -> Result<Vec<u8>> + Send + Sync + 'static,
    ) -> Cluster {
        self.queries.insert(name.into(), Arc::new(run));
        self
    }

    /// Sets how long a command or a query may run. The default is 20 seconds, or the [`timeout`](Self::timeout) if that
    /// is longer.
    ///
    /// On timeout, the call fails and has no effect. If it was a command, the leader also transfers leadership and
    /// other writes continue. The function keeps its thread until it returns, and a node rejects a command that already
    /// has three stuck calls.
    ///
    /// The caller of a timed-out command gets [`Unknown`](aidb_engine::ErrorKind::Unknown), unless its own timeout is longer.
    pub fn command_timeout(self, time: Duration) -> Cluster {
        Cluster { command_timeout: Some(time), ..self }
    }

    pub(crate) fn command_time(&self) -> Duration {
        self.command_timeout.unwrap_or(self.timeout.max(COMMAND_TIMEOUT))
    }

    /// Limits the memory of the writes that wait at this node, and separately that of the reads. The default is 256
    /// MiB.
    ///
    /// Calls that the application still holds may exceed the limit while the cluster makes progress, so that bulk loads
    /// succeed. New [`async` calls](super::AsyncReplicated) fail with [`WouldBlock`](aidb_engine::ErrorKind::WouldBlock):
    ///
    /// - above the limit, if there has been no leader for three seconds, or no call has ended for a quarter of a second
    ///   (for half the [`timeout`](Self::timeout) if this method was not called);
    /// - above 1.25 times the limit, if the node cannot reach a quorum, or if calls whose [`Call`](super::Call) was
    ///   dropped fill the limit by themselves.
    ///
    /// Each call is charged 400 bytes plus its keys and values. A single call is always admitted, as are blocking
    /// calls, which are bounded by their threads.
    pub fn waiting_bytes_max(self, bytes: u64) -> Cluster {
        Cluster { waiting_bytes_max: bytes, has_waiting_limit: true, ..self }
    }

    /// Returns how long calls may make no progress before `waiting_bytes_max` is enforced.
    pub(crate) fn stall_time(&self) -> Duration {
        if self.has_waiting_limit { STALL_TIMEOUT } else { self.timeout / 2 }
    }

    /// Sets how long a call may spend finding a leader and waiting for its reply. The default is 10 seconds. The timer
    /// restarts whenever the leader completes an earlier call from any node. Use
    /// [`with_timeout`](super::AsyncReplicated::with_timeout) for a fixed deadline.
    pub fn timeout(self, timeout: Duration) -> Cluster {
        Cluster { timeout, ..self }
    }

    /// Sets how long the cluster remembers [`call_once`](super::Replicated::call_once) idempotency keys. The default is
    /// one day, and the leader's value applies.
    pub fn remember(self, time: Duration) -> Cluster {
        Cluster { memory: time, ..self }
    }

    /// Sets how many bytes of log are retained for nodes that are down. A node that falls further behind needs a full
    /// resync. The default is 1 GiB and the minimum is 1 MiB.
    pub fn log_bytes(self, bytes: u64) -> Cluster {
        Cluster { log_bytes: bytes.max(LOG_BYTES_MIN), ..self }
    }

    /// Sets the minimum bytes of log that this node retains for lagging [watches](super::Replicated::watch). The
    /// default is 16 MiB and the maximum is half of [`log_bytes`](Self::log_bytes). A node has no history while its
    /// disk is full or just after a full resync.
    pub fn history_bytes(self, bytes: u64) -> Cluster {
        Cluster { history_bytes: bytes, ..self }
    }

    /// Returns these settings with this node as the only initial member.
    pub(crate) fn alone(self) -> Cluster {
        Cluster { first_nodes: vec![self.own.clone()], seed: None, ..self }
    }

    /// Requires a secret unless all configured addresses are loopback.
    pub(crate) fn check_secret(&self) -> Result<(), Failure> {
        let addresses = [self.own()?].into_iter().chain(self.contacts()?).collect();
        self.check_reach(&NodeList::founding(Program::Library, addresses, NodeId(1)))
    }

    /// Returns the address of this node.
    pub(crate) fn own(&self) -> Result<ListedNode, Failure> {
        let own = address(&self.own)?;
        if own.ip().is_some_and(|ip| ip.is_unspecified()) {
            return Err(failure!(
                "no node can connect to {}: specify an address at which peers can reach this node",
                self.own
            ));
        }
        Ok(own)
    }
}

/// Parses a node address.
pub(crate) fn address(text: &str) -> Result<ListedNode, Failure> {
    Program::Library.address(text)
}

impl NodeSettings for Cluster {
    fn program(&self) -> Program {
        Program::Library
    }

    fn compatible_with(&self) -> Option<Release> {
        self.compatible_with
    }

    fn first_nodes(&self) -> Result<Vec<ListedNode>, Failure> {
        for node in &self.first_nodes {
            address(node)?;
        }
        Program::Library.list(&self.first_nodes.join(",")).map_err(|why| why.about("the list of nodes"))
    }

    fn seed(&self) -> Result<Option<ListedNode>, Failure> {
        self.seed.as_deref().map(address).transpose()
    }

    fn find_own(&self) -> Result<Option<NodeList>, Failure> {
        if self.seed.is_some() {
            return Ok(None);
        }

        let own = self.own()?;
        let nodes = self.first_nodes()?;
        let Some(at) = nodes.iter().position(|node| *node == own) else {
            return Err(failure!(
                "{own} is not on the list of nodes, and no cluster is running at the listed addresses"
            ));
        };
        Ok(Some(NodeList::founding(Program::Library, nodes, NodeId(at as u64 + 1))))
    }

    fn has_port(&self) -> bool {
        true
    }

    fn own_address(&self, _: IpAddr) -> Result<ListedNode, Failure> {
        self.own()
    }

    fn check_reach(&self, nodes: &NodeList) -> Result<(), Failure> {
        if let Some(open) = nodes.open_address()
            && self.secret_file.is_none()
        {
            return Err(failure!("{open} is not a loopback address: give all nodes the same Cluster::secret_file"));
        }
        Ok(())
    }

    fn is_here(&self, address: &ListedNode) -> bool {
        self.own().is_ok_and(|own| own == *address)
    }

    fn new_address(&self, _: &NodeAddresses, _: &ListedNode) -> Result<Option<ListedNode>, Failure> {
        self.own().map(Some)
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Cluster");
        fields.field("own", &self.own).field("nodes", &self.first_nodes).field("join", &self.seed);
        fields.field("commands", &Vec::from_iter(self.commands.keys())).finish_non_exhaustive()
    }
}
