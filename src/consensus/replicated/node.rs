//! [`MapNode`]: an open instance of the node, plus validation of its directory and options.

use crate::cluster::FeatureKeys;
use crate::replicated::knobs;
use aidb_engine::base::panics::report_panic;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::backup::found;
use super::client::retransmissions::Retransmissions;
use super::format::{Answer, Attempt, DEADLINE_KEYS, EXPIRY, LEASES, Lookup, RECORDING, SILENCE_KEYS, TIME, Verdict};
use super::leader::command_runner::CommandRunner;
use super::leader::executor::Executor;
use super::leader::term::TermState;
use super::leases::renewals::Renewals;
use super::storage::continuity::continue_after_recovery;
use super::storage::expiry::stored_number;
use super::supervisor::Shared;
use super::typed::open::{LocalReplica, OpenMaps};
use super::watch::feed::{Feed, Promptness};
use super::{Cluster, Revision, View};
use crate::cluster::format::{APPLIED, Applied};
use crate::cluster::frames::format::{FrameKind, Status};
use crate::cluster::metadata::{COPIES, ClusterMetadata, NODES_MAX};
use crate::failure;
use crate::membership::address::ListedNode;
use crate::membership::bus::passwords::Passwords;
use crate::membership::bus::transport::{Guard, Sockets};
use crate::membership::join::Applicant;
use crate::membership::node_dir::{NodeDir, NodeFile};
use crate::membership::recovery::{self, Recovery};
use crate::membership::{Failure, Membership, NodeSettings, Place, Program, Service};
use crate::raft::{BASE, GroupId, LeadPin, LeaderTerm};
use crate::runtime::Runtime;
use crate::runtime::tasks::{Instant, Latch, sleep};
use aidb_engine::base::coding::get_u64;
use aidb_engine::base::file_check::exists;
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_engine::lsm::{Durability, Options};
use aidb_engine::store::Store;
use aidb_env::{Env, JoinHandle, Mutex, Net, NodeId};

/// Index of the group that holds the map. The meta group follows it.
pub(crate) const GROUP: usize = 0;
/// The keys that earlier releases would misread.
const FEATURES: &[FeatureKeys] = &[
    FeatureKeys { range: DEADLINE_KEYS, need: EXPIRY },
    FeatureKeys { range: (RECORDING, SILENCE_KEYS.1), need: LEASES },
];
/// Delay between leadership transfer attempts.
const TRANSFER_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Opening waits for log replay until it has made no progress for this long, polling at the given interval.
const REPLAY_STALL_TIMEOUT: Duration = Duration::from_secs(2);
const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the node's subdirectory within the user's directory, which keeps it from being opened as a plain database.
pub(crate) fn node_dir(dir: &Path) -> NodeDir {
    NodeDir::new(dir.join("node"))
}

/// An open instance of the node. Reopening creates a new one.
pub(crate) struct MapNode {
    pub(crate) membership: Arc<Membership>,
    pub(crate) cluster: Arc<Cluster>,
    shared: Weak<Shared>,
    runtime: Runtime,
    writes: Executor,
    reads: Executor,
    pub(crate) renewals: Renewals,
    retransmissions: Mutex<Retransmissions>,
    threads: Mutex<Vec<JoinHandle>>,
    /// The log's commit index when the node was opened, and whether the log had entries.
    committed: u64,
    had_entries: bool,
    /// Whether the directory has been opened before.
    pub(crate) is_restart: bool,
    pub(crate) term_state: Mutex<TermState>,
    pub(crate) commands: CommandRunner,
    pub(crate) feed: Arc<Feed>,
    pub(crate) maps: Arc<OpenMaps>,
    pub(crate) promptness: Mutex<Promptness>,
    /// When the local replica was last known to be up to date, or 0 if never.
    pub(crate) current_ms: AtomicU64,
}

fn invalid(why: Failure) -> Error {
    Error::invalid_argument(why)
}

fn io_error(why: Failure) -> Error {
    Error::new(ErrorKind::Io, why.into())
}

/// Binds the cluster bus port on the node's address if it is local, and otherwise on all interfaces.
fn listen(own: &ListedNode) -> Result<Sockets, Failure> {
    let addresses = match own.ip().filter(|ip| ip.is_loopback() || Runtime::has_address(*ip)) {
        Some(ip) => vec![ip.to_string()],
        None if own.is_loopback() => vec!["localhost".to_owned(), "-::1".to_owned()],
        None => vec!["*".to_owned(), "-::*".to_owned()],
    };
    Sockets::bind(&addresses, own.link_port)
}

impl MapNode {
    /// Opens the directory, first joining a cluster or loading a backup if configured to. This call blocks.
    pub(crate) fn open(shared: &Arc<Shared>, stopping: Arc<Latch>) -> Result<Arc<MapNode>> {
        let cluster = &shared.cluster;
        let env = shared.env();
        env.disk().check_dirs().map_err(|error| Error::io("reopen", &shared.dir, error))?;
        let dir = NodeDir::in_env(env, node_dir(&shared.dir).0);
        let own = cluster.check_secret().and_then(|()| cluster.own()).map_err(invalid)?;
        if !dir.has_cluster() {
            check_dir(&shared.dir)?;
        }
        let guard = match &cluster.secret_file {
            Some(file) => Guard::open(Program::Library, file).map_err(invalid)?,
            None => Guard::default(),
        };

        recovery::tidy_up(&dir, cluster.recovery.is_some()).map_err(io_error)?;
        if let Some(others) = &cluster.recovery {
            let Some(members) = cluster.find_own().map_err(invalid)? else {
                return Err(Error::invalid_argument("Cluster::recover requires the node list from Cluster::new"));
            };
            let recovery = Recovery {
                dir: &dir,
                others: others.iter().map(|other| node_dir(other).0).collect(),
                options: shared.options.clone(),
                members,
                log_bytes: cluster.log_bytes,
                applicant: &Applicant::new(cluster.clone(), &guard, Passwords::default()),
            };
            recovery.run(&|store, last, _| continue_after_recovery(store, last).map(Some)).map_err(io_error)?;
        }

        let founders =
            || cluster.find_own()?.ok_or_else(|| failure!("{dir} belongs to an initial node: use Cluster::new"));
        let place = Place::find(
            cluster.clone(),
            (&dir, &shared.options, &guard),
            || Ok(Passwords::default()),
            founders,
            &stopping,
        );
        let place = place.map_err(|why| if cluster.find_own().is_err() { invalid(why) } else { io_error(why) })?;
        if guard.is_open() && !place.members.are_on_one_machine() {
            return Err(Error::invalid_argument("the first line of the secret file is `none`: nodes need a secret"));
        }

        let listener = listen(&own).map_err(io_error)?;
        let is_founder = !place.has_joined && place.members.own == NodeId(1) && !dir.has(NodeFile::Engine);
        if is_founder && let Some(backup) = &cluster.backup {
            found(shared, backup, place.members.len())?;
        }

        dir.create().map_err(io_error)?;
        let dir = shared.hold(&dir)?;
        let data = (dir.clone(), shared.options.clone(), cluster.log_bytes);
        let is_new = !dir.has(NodeFile::Engine);
        let membership = match Membership::open(
            place,
            data,
            crate::cluster::reject_feature_keys,
            (listener, guard),
            stopping.clone(),
        ) {
            Err(_) if !is_new && dir.has(NodeFile::Lost) => return MapNode::open(shared, stopping),
            opened => opened?,
        };

        membership.node.store(GROUP).watch_features(FEATURES)?;
        membership.node.store(GROUP).allow_positioned_writes();
        let committed = membership.node.raft().serve_readers(GroupId::at(GROUP), cluster.history_bytes);
        let (_, last_index) = membership.node.progress(GROUP);
        let had_entries = last_index > BASE.index;

        Ok(Arc::new(MapNode {
            committed,
            had_entries,
            // An empty log does not rule out a restart, because a node can make calls before it receives any entry.
            is_restart: had_entries || !is_new,
            membership,
            cluster: cluster.clone(),
            shared: Arc::downgrade(shared),
            runtime: Runtime::current(),
            writes: Executor::default(),
            reads: Executor::default(),
            renewals: Renewals::default(),
            retransmissions: Default::default(),
            threads: Default::default(),
            term_state: Default::default(),
            commands: CommandRunner::default(),
            feed: shared.feed.clone(),
            maps: shared.maps.clone(),
            promptness: Default::default(),
            current_ms: AtomicU64::new(0),
        }))
    }

    pub(crate) fn start(self: &Arc<Self>) -> Result<()> {
        self.maps.set_local(Arc::downgrade(self) as _);
        let feed = self.feed.clone();
        feed.publish(self.applied(), &[]);
        let store = self.membership.node.store(GROUP);
        store.on_applied.get_or_init(|| Box::new(move |index, entries| feed.publish(index, entries)));

        self.start_thread("aidb-writes", |node| node.writes.run(node, true))?;
        self.start_thread("aidb-reads", |node| node.reads.run(node, false))?;
        self.start_thread("aidb-leases", |node| node.renewals.run(node))?;
        self.membership.start(&(self.clone() as _), Vec::new()).map_err(io_error)
    }

    /// Spawns a thread. If it panics, the node stops.
    fn start_thread(self: &Arc<Self>, name: &'static str, work: fn(&Arc<Self>)) -> Result<()> {
        let node = self.clone();
        let run = move || {
            let on_panic = |message: &str| node.with_shared(|shared| shared.fail(Error::panicked(name, message)));
            report_panic(|| work(&node), on_panic);
        };
        let thread = Env::current().spawn(name, run);
        self.threads.lock().push(thread.map_err(|error| io_error(failure!("cannot start a thread: {error}")))?);
        Ok(())
    }

    /// Waits until the node has applied the entries that its log knows to be committed. A full disk may prevent that.
    pub(crate) async fn replay(&self) {
        let mut applied = self.applied();
        let mut since = Instant::now();
        while applied < self.committed && since.elapsed() < REPLAY_STALL_TIMEOUT && !self.membership.node.has_ended() {
            sleep(REPLAY_POLL_INTERVAL).await;
            if self.applied() > applied {
                applied = self.applied();
                since = Instant::now();
            }
        }

        // The data was current at the time of its last write.
        let written_ms = self.view().and_then(|view| stored_number(&*view.store?, TIME));
        if let Ok(Some(written_ms)) = written_ms {
            self.current_ms.fetch_max(written_ms, Ordering::Relaxed);
        }
    }

    /// Transfers leadership if this node is the leader, retrying for up to `time`.
    pub(crate) async fn hand_over(&self, time: Duration) -> Result<()> {
        let raft = self.membership.node.raft();
        let group = GroupId::at(GROUP);
        let since = Instant::now();

        while let Some(lead) = raft.lead(group) {
            if self.membership.links.members().len() == 1 {
                return Err(Error::invalid_argument("this cluster has no other node that could lead"));
            }
            if since.elapsed() >= time {
                return Err(Error::timed_out(format_args!("no other node took over leadership within {time:?}")));
            }

            raft.hand_over(group, lead);
            sleep(TRANSFER_RETRY_DELAY).await;
        }
        Ok(())
    }

    /// Transfers leadership, then closes the storage and connections.
    pub(crate) async fn stop(&self) -> Result<()> {
        self.membership.leave().await;

        self.writes.close();
        self.reads.close();
        self.renewals.close();
        self.commands.close();
        let threads = std::mem::take(&mut *self.threads.lock());
        for thread in threads {
            thread.join();
        }

        let closed = self.membership.close();
        self.membership.disconnect().await;
        closed
    }

    pub(crate) fn has_left(&self) -> bool {
        self.membership.links.dismissal().is_some_and(|dismissal| dismissal.is_orderly)
            && !self.membership.is_replaced()
    }

    /// Returns the fatal error, if the node cannot continue even by rejoining.
    pub(crate) fn failure(&self) -> Option<Error> {
        let membership = &self.membership;
        if membership.is_replaced() {
            return None;
        }

        let failure = membership.failure().map(String::from);
        let dismissal = membership.links.dismissal().map(|dismissal| dismissal.why.clone());
        let why = failure.or(dismissal)?;
        let kind = membership.node.failure().map_or(ErrorKind::Closed, |error| error.kind().clone());
        Some(Error::new(kind, why))
    }

    fn with_shared(&self, work: impl FnOnce(&Shared)) {
        if let Some(shared) = self.shared.upgrade() {
            work(&shared);
        }
    }

    fn executor(&self, writes: bool) -> &Executor {
        if writes { &self.writes } else { &self.reads }
    }

    /// Wakes the write thread to look for keys to remove.
    pub(crate) fn wake_writes(&self) {
        self.writes.wake();
    }

    pub(crate) fn is_alone(&self) -> bool {
        self.membership.links.members().len() == 1
    }

    /// Spawns a task that ends when this instance closes.
    pub(crate) fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.enter(|| self.membership.links.spawn(name, task));
    }

    /// Pins the term in which this node executes calls. It executes none until all initial nodes have formed the
    /// cluster.
    pub(crate) fn pin_lead(&self) -> Option<(LeaderTerm, LeadPin)> {
        let pinned = self.membership.pin_lead(GROUP)?;
        let has_formed = self.membership.links.cluster() != 0;
        has_formed.then_some(pinned)
    }

    /// Returns whether `error` is corruption that the next leader will not have, so that the call can be retried there.
    pub(crate) fn can_retry_elsewhere(&self, error: &Error) -> bool {
        error.is_repairable() && self.membership.has_healthy_peer()
    }

    /// Returns the index of the last entry that this node has applied.
    pub(crate) fn applied(&self) -> u64 {
        let (applied, _) = self.membership.node.progress(GROUP);
        applied
    }

    /// Returns a view of the locally applied data. Fails until the node has received the map and caught up to where it
    /// was before restarting.
    pub(crate) fn view(&self) -> Result<View> {
        let node = &self.membership.node;
        let is_new = node.is_recovering(GROUP) && !self.is_alone();
        let needs_entry = is_new || self.had_entries;
        let first_index = BASE.index + u64::from(needs_entry);
        let index_min = self.applied().max(self.committed).max(first_index);

        let data = node.store(GROUP).applied_data();
        let applied = data.get(APPLIED)?.and_then(|applied| Applied::decode(&applied));
        let index = applied.map_or(BASE.index, |applied| applied.last.index);
        if index < index_min {
            return Err(Error::timed_out(
                "this node does not have the data of its cluster yet: Replicated::snapshot waits for it",
            ));
        }
        let revision = Revision::after(self.membership.links.cluster(), index);
        Ok(View { store: Ok(data), revision, maps: self.maps.clone() })
    }

    /// Returns a value that changes when the connection to a node does.
    pub(crate) fn connection(&self, to: NodeId) -> Option<u64> {
        let links = &self.membership.links;
        if links.is_up(to) { Some(links.since_ms(to)) } else { None }
    }

    /// Sends an attempt to the leader. Delivery is not guaranteed.
    pub(crate) fn send(&self, leader: NodeId, writes: bool, attempt: Vec<u8>) {
        if leader == self.membership.number {
            self.executor(writes).push(leader, attempt);
        } else {
            self.transmit(leader, FrameKind::Ask, attempt);
        }
    }

    /// Sends an attempt or an answer to another node, unless a copy of it is probably still in transit.
    fn transmit(&self, to: NodeId, kind: FrameKind, body: Vec<u8>) {
        let links = &self.membership.links;
        if knobs::LARGE_FRAME_BYTES.is_reached(body.len())
            && let Some((connection, attempt)) = self.connection(to).zip(get_u64(&body, 0))
        {
            let is_backlogged = links.is_backlogged(to);
            if !self.retransmissions.lock().admit((to, connection, attempt), Env::current().now(), is_backlogged) {
                return;
            }
        }
        links.ask(to, kind, body);
    }

    /// Sends a lease renewal to the leader. Delivery is not guaranteed.
    pub(crate) fn send_renewal(&self, leader: NodeId, attempt: Vec<u8>) {
        if leader == self.membership.number {
            self.renewals.push(leader, attempt);
        } else {
            self.membership.links.ask(leader, FrameKind::Ask, attempt);
        }
    }

    /// Sends an answer to the node that made the attempt. Delivery is not guaranteed.
    pub(crate) fn send_answer(&self, to: NodeId, answer: Answer) {
        if to != self.membership.number {
            if answer.verdict == Verdict::Queued {
                // A progress notice has the same attempt number as the final answer, which would pass for its repeat.
                self.membership.links.ask(to, FrameKind::Told, answer.encode());
            } else {
                self.transmit(to, FrameKind::Told, answer.encode());
            }
            return;
        }

        // Offer the answer to each queue in turn. A queue that is not waiting for it hands it back.
        self.with_shared(|shared| {
            let Some(answer) = shared.writes.receive(answer) else { return };
            let Some(answer) = shared.reads.receive(answer) else { return };
            shared.keeper.receive(&answer);
        });
    }
}

/// Returns the engine options used each time the node opens, rejecting those that a node cannot honor.
pub(crate) fn node_options(options: Options) -> Result<Options> {
    if options.compaction_filter.is_some() {
        return Err(Error::invalid_argument(
            "Options::compaction_filter would make the replicas diverge: remove it and delete keys explicitly",
        ));
    }

    let durability = Durability::Buffered;
    let options = Options { wal: false, durability, create_if_missing: true, error_if_exists: false, ..options };
    options.validate()?;
    Ok(options)
}

/// Enforces `error_if_exists` and `create_if_missing` before the node joins a cluster.
pub(crate) fn check_presence(dir: &Path, options: &Options) -> Result<()> {
    let problem = match node_dir(dir).has_cluster() {
        true if options.error_if_exists => "already contains a node, and Options::error_if_exists is set",
        false if !options.create_if_missing => "contains no node, and Options::create_if_missing is off",
        _ => return Ok(()),
    };
    Err(Error::invalid_argument(format_args!("{} {problem}", dir.display())))
}

/// Rejects a directory without a node that holds other data, because the node would ignore it and start empty.
fn check_dir(dir: &Path) -> Result<()> {
    let has = |file: &str| exists(&Env::current(), &dir.join(file));
    let problem = if has("NODES")? || has("STARTS")? {
        "a node's internal files: specify the directory above it"
    } else if has("CURRENT")? {
        "a database: specify an empty directory, and pass this one to Cluster::bootstrap_from"
    } else if NodeDir::within(dir).has_cluster() {
        "an aikv node: specify another directory"
    } else {
        return Ok(());
    };
    Err(Error::invalid_argument(format_args!("{} contains {problem}", dir.display())))
}

impl LocalReplica for MapNode {
    fn applied_data(&self) -> Arc<dyn Store> {
        self.membership.node.store(GROUP).applied_data()
    }
}

impl Service for MapNode {
    fn settings(&self) -> Arc<dyn NodeSettings> {
        self.cluster.clone()
    }

    fn first_settings(&self, metadata: &mut ClusterMetadata, _: &dyn Store) -> Result<(), Failure> {
        // Every node holds a full replica.
        metadata.set(COPIES, Some(&NODES_MAX.to_string()));
        Ok(())
    }

    fn status(&self) -> Status {
        Status { settings: [(Program::Library.newest_offer().to_owned(), 1)].into(), ..Status::default() }
    }

    fn receive_question(self: Arc<Self>, from: NodeId, kind: FrameKind, body: &[u8]) -> bool {
        // An empty frame signals that readers are waiting on the sender.
        if body.is_empty() {
            self.be_prompt();
            return kind == FrameKind::Ask;
        }

        if kind == FrameKind::Told {
            let Some(answer) = Answer::decode(body) else { return false };
            self.send_answer(self.membership.number, answer);
            return true;
        }

        let Some(attempt) = Attempt::decode(body) else { return false };
        let first = attempt.requests[0];
        if Lookup::is_renewal(first) {
            self.renewals.push(from, body.to_vec());
        } else {
            self.executor(!first.is_read()).push(from, body.to_vec());
        }
        true
    }

    fn changed(&self) {
        self.review_promptness();
        self.writes.wake();
        self.renewals.wake_if_idle();
        self.with_shared(Shared::notify);
    }

    fn adopted(&self) {
        self.changed();
    }

    fn tick(&self) {
        self.membership.check_end();
        self.local_age();
        self.changed();
    }
}
