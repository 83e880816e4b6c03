//! The life of a node: [`supervise`] opens it, and again after a failure of its disk or to join anew. [`MapNode`] is one opening, and
//! [`Shared`] outlives them.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::oneshot;

use super::backup::found;
use super::executor::Executor;
use super::format::{Answer, Attempt};
use super::lane::{Driver, Lane};
use super::promise::Promise;
use super::{Cluster, View};
use crate::base::{Error, ErrorKind, Result, report_panic};
use crate::cluster::bus::format::FrameKind;
use crate::cluster::format::{APPLIED, Applied};
use crate::cluster::metadata::{COPIES, ClusterMetadata, NODES_MAX};
use crate::command::store::Store;
use crate::env::{Disk, EnvJoin, Mutex, NodeId, OpenMode};
use crate::failure;
use crate::lsm::{Durability, Options};
use crate::membership::address::ListedNode;
use crate::membership::bus::passwords::Passwords;
use crate::membership::bus::transport::{Guard, Sockets};
use crate::membership::node_dir::{NodeDir, NodeFile};
use crate::membership::{Failure, Membership, NodeSettings, Place, Program, Service};
use crate::raft::{BASE, GroupId, LeadPin, LeaderTerm};
use crate::runtime::tasks::{Changes, Instant, Latch, sleep, timeout};
use crate::runtime::{Platform, Runtime};

/// The index of the group with the map. The meta group is behind it.
pub(super) const GROUP: usize = 0;
/// The pause before a node that has failed opens again.
const REOPEN_PAUSE: Duration = Duration::from_secs(1);
/// An opening waits for the replay of the log, until that makes no progress for so long. It looks after each pause.
const REPLAY_PATIENCE: Duration = Duration::from_secs(2);
const REPLAY_PAUSE: Duration = Duration::from_millis(10);

/// Returns the directory of the node's files, in the one that the user names. So no database opens them by mistake.
pub(super) fn node_dir<P: Platform>(dir: &Path) -> NodeDir<P> {
    NodeDir::new(dir.join("node"))
}

/// The state of a handle.
pub(super) struct Shared<P: Platform> {
    pub(super) cluster: Arc<Cluster>,
    pub(super) dir: PathBuf,
    pub(super) options: Options,
    writes: Lane<P>,
    reads: Lane<P>,
    state: Mutex<P, State<P>>,
    /// Announces changes of the state, of leaders and of connections.
    pub(super) changes: Changes,
}

#[derive(Default)]
struct State<P: Platform> {
    node: Option<Arc<MapNode<P>>>,
    /// Ends the present opening.
    stopping: Arc<Latch>,
    /// The lanes are closed and empty.
    is_drained: bool,
    /// The reason why the last opening has ended.
    setback: Option<Error>,
    /// The reason why the node has ended for good.
    failure: Option<Error>,
}

impl<P: Platform> Shared<P> {
    pub(super) fn new(dir: &Path, cluster: Cluster, options: Options) -> Shared<P> {
        Shared {
            cluster: Arc::new(cluster),
            dir: P::current().disk().absolute(dir),
            options,
            writes: Lane::default(),
            reads: Lane::default(),
            state: Default::default(),
            changes: Changes::default(),
        }
    }

    pub(super) fn lane(&self, writes: bool) -> &Lane<P> {
        if writes { &self.writes } else { &self.reads }
    }

    /// Returns the open node.
    pub(super) fn node(&self) -> Result<Arc<MapNode<P>>> {
        let state = self.state.lock();
        let why =
            || state.setback.as_ref().map_or("to join its cluster anew".to_owned(), |error| format!("after: {error}"));
        let opens = || Error::timed_out(format_args!("this node opens its directory again, {}", why()));
        state.failure.clone().map_or_else(|| state.node.clone().ok_or_else(opens), Err)
    }

    pub(super) fn failure(&self) -> Option<Error> {
        self.state.lock().failure.clone()
    }

    /// Returns the open node, with the leader if it reaches one.
    pub(super) fn leader(&self) -> Option<(Arc<MapNode<P>>, NodeId)> {
        let node = self.node().ok()?;
        let leader = node.membership.reached_leader(GROUP)?;
        Some((node, leader))
    }

    /// Returns the error of a call whose time is over.
    pub(super) fn timed_out(&self) -> Error {
        let time = self.cluster.timeout;
        let of_node = |node: Arc<MapNode<P>>| {
            Error::timed_out(format!("no leader has answered in {time:?}: {}", node.obstacle()))
        };
        self.node().map_or_else(|error| error, of_node)
    }

    /// Refuses further calls. The node stops when the earlier ones have ended.
    pub(super) fn close(&self) {
        [&self.writes, &self.reads].into_iter().for_each(|lane| lane.close(Error::closed()));
    }

    /// Ends the node for good, and all calls with `error`, unless it has ended before.
    fn fail(&self, error: Error) {
        let mut state = self.state.lock();
        let (error, stopping) = (state.failure.get_or_insert(error).clone(), state.stopping.clone());
        drop(state);
        [&self.writes, &self.reads].into_iter().for_each(|lane| lane.close(error.clone()));
        stopping.set();
        self.changes.notify();
    }

    /// Begins an opening. Returns the latch that ends it; none if the handle is closed.
    fn begin(&self) -> Option<Arc<Latch>> {
        let mut state = self.state.lock();
        state.stopping = Arc::default();
        (!state.is_drained && state.failure.is_none()).then(|| state.stopping.clone())
    }

    /// Shows the calls an open node, or why there is none.
    fn show(&self, node: Option<Arc<MapNode<P>>>, setback: Option<Error>) {
        let mut state = self.state.lock();
        (state.node, state.setback) = (node, setback);
        drop(state);
        self.changes.notify();
    }
}

/// Runs the node until the handle is closed or the node fails. `opened` gets the outcome of the first opening. Returns the failure.
pub(super) async fn supervise<P: Platform>(shared: Arc<Shared<P>>, opened: Promise<(), P>) -> Result<()> {
    let (own, (sender, drained)) = (shared.clone(), oneshot::channel());
    P::Runtime::spawn("calls", async move {
        tokio::join!(biased; Driver::new(own.clone(), true).run(), Driver::new(own.clone(), false).run());
        let mut state = own.state.lock();
        state.is_drained = true;
        state.stopping.set();
        // Ignore the result: the supervisor may have panicked.
        let _ = sender.send(());
    });
    let mut opened = Some(opened);
    let ended = serve(&shared, &mut opened).await;
    shared.fail(ended.clone().err().unwrap_or_else(Error::closed));
    let _ = drained.await;
    opened.into_iter().for_each(|opened| opened.keep(ended.clone()));
    ended
}

/// Opens the node again and again, as a supervisor would start a server. A failure of the first opening is final.
async fn serve<P: Platform>(shared: &Arc<Shared<P>>, opened: &mut Option<Promise<(), P>>) -> Result<()> {
    let mut ended = Ok(());
    while let Some(stopping) = shared.begin() {
        if ended.is_err() && timeout::<P, _>(REOPEN_PAUSE, stopping.wait()).await.is_ok() {
            break;
        }
        ended = serve_once(shared, stopping, opened).await;
        match &ended {
            Err(error) if opened.is_none() && may_pass(error) => shared.show(None, Some(error.clone())),
            Err(_) => break,
            Ok(()) => {}
        }
    }
    ended
}

/// Returns whether a failure may be over at the next opening. An earlier opening may still hold the lock.
fn may_pass(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Io | ErrorKind::NoSpace | ErrorKind::Poisoned | ErrorKind::Locked)
}

/// Opens the node, and runs it until it has to stop. That is no failure if its directory stands in for one that the cluster knows.
async fn serve_once<P: Platform>(
    shared: &Arc<Shared<P>>,
    stopping: Arc<Latch>,
    opened: &mut Option<Promise<(), P>>,
) -> Result<()> {
    let node = match MapNode::open(shared, stopping.clone()) {
        // The handle was closed while the node waited for its admission.
        Err(_) if stopping.is_set() => return Ok(()),
        node => node?,
    };
    let started = node.start();
    if started.is_ok() {
        node.replay().await;
        shared.show(Some(node.clone()), None);
        opened.take().into_iter().for_each(|opened| opened.keep(Ok(())));
        stopping.wait().await;
    }
    let failure = started.err().or_else(|| node.failure());
    failure.iter().filter(|failure| !may_pass(failure)).for_each(|failure| shared.fail(failure.clone()));
    shared.show(None, failure.clone());
    let closed = node.stop().await;
    // A node that the cluster has let go while it ran has not failed.
    shared.failure().or(failure).filter(|_| !node.has_left()).map_or(closed, Err)
}

/// One opening of a node.
pub(super) struct MapNode<P: Platform> {
    pub(super) membership: Arc<Membership<P>>,
    pub(super) cluster: Arc<Cluster>,
    shared: Weak<Shared<P>>,
    runtime: P::Runtime,
    writes: Executor<P>,
    reads: Executor<P>,
    threads: Mutex<P, Vec<P::Join>>,
    /// The commit index in the log at the opening, and whether that log had entries.
    committed: u64,
    had_entries: bool,
}

fn invalid(why: Failure) -> Error {
    Error::invalid_argument(why)
}

fn refused(why: Failure) -> Error {
    Error::new(ErrorKind::Io, why.into())
}

/// Binds the port for other nodes: at the node's address if that is one of this machine, and otherwise at all of them.
fn listen<P: Platform>(own: &ListedNode) -> Result<Sockets<P>, Failure> {
    let addresses = match own.ip().filter(|ip| ip.is_loopback() || P::Runtime::has_address(*ip)) {
        Some(ip) => vec![ip.to_string()],
        None if own.is_loopback() => vec!["localhost".to_owned(), "-::1".to_owned()],
        None => vec!["*".to_owned(), "-::*".to_owned()],
    };
    Sockets::bind(&addresses, own.link_port)
}

impl<P: Platform> MapNode<P> {
    /// Opens the directory, after joining a cluster or loading a backup if the settings ask for that. Blocks.
    fn open(shared: &Arc<Shared<P>>, stopping: Arc<Latch>) -> Result<Arc<MapNode<P>>> {
        let (cluster, dir) = (&shared.cluster, node_dir::<P>(&shared.dir));
        let own = cluster.check_secret().and_then(|()| cluster.own()).map_err(invalid)?;
        check_dir::<P>(&shared.dir)?;
        let guard = cluster.secret_file.as_ref().map(|file| Guard::open(Program::Library, file));
        let guard = guard.transpose().map_err(invalid)?.unwrap_or_default();
        let founders = || cluster.find_own()?.ok_or_else(|| failure!("{dir} is of a first node: use Cluster::new"));
        let place = Place::find(cluster.clone(), (&dir, &guard), || Ok(Passwords::default()), founders, &stopping);
        let place = place.map_err(|why| if cluster.find_own().is_err() { invalid(why) } else { refused(why) })?;
        if guard.is_open() && !place.members.are_on_one_machine() {
            return Err(Error::invalid_argument("the first line of the secret file is `none`: nodes need a secret"));
        }
        let listener = listen(&own).map_err(refused)?;
        let is_founder = !place.has_joined && place.members.own == NodeId(1) && !dir.has(NodeFile::Engine);
        if let Some(backup) = cluster.backup.as_ref().filter(|_| is_founder) {
            found(shared, backup, place.members.len())?;
        }
        dir.create().map_err(refused)?;
        let data = (dir, shared.options.clone(), cluster.log_bytes);
        let membership = Membership::open(place, data, (listener, guard), stopping)?;
        Ok(Arc::new(MapNode {
            committed: membership.node.raft().serve_readers(GroupId::at(GROUP)),
            had_entries: membership.node.progress(GROUP).1 > BASE.index,
            membership,
            cluster: cluster.clone(),
            shared: Arc::downgrade(shared),
            runtime: P::Runtime::current(),
            writes: Executor::default(),
            reads: Executor::default(),
            threads: Default::default(),
        }))
    }

    fn start(self: &Arc<Self>) -> Result<()> {
        for (name, writes) in [("aidb-commands", true), ("aidb-reads", false)] {
            let node = self.clone();
            let run = move || {
                let died = |message: &str| node.with_shared(|shared| shared.fail(Error::panicked(name, message)));
                report_panic(|| node.executor(writes).run(&node, writes), died);
            };
            let thread = P::current().spawn(name, run);
            self.threads.lock().push(thread.map_err(|error| refused(failure!("cannot start a thread: {error}")))?);
        }
        self.membership.start(self, Vec::new()).map_err(refused)
    }

    /// Waits until the node has applied the entries that its log knows to be committed. A full disk may prevent that.
    async fn replay(&self) {
        let (mut applied, mut since) = (self.applied(), Instant::<P>::now());
        while applied < self.committed && since.elapsed() < REPLAY_PATIENCE && !self.membership.node.has_ended() {
            sleep::<P>(REPLAY_PAUSE).await;
            if self.applied() > applied {
                (applied, since) = (self.applied(), Instant::<P>::now());
            }
        }
    }

    /// Hands the leadership over, and closes data and connections.
    async fn stop(&self) -> Result<()> {
        self.membership.leave().await;
        [&self.writes, &self.reads].into_iter().for_each(Executor::close);
        let threads = std::mem::take(&mut *self.threads.lock());
        threads.into_iter().for_each(|thread| _ = thread.join());
        let closed = self.membership.close();
        self.membership.disconnect().await;
        closed
    }

    fn has_left(&self) -> bool {
        self.membership.links.dismissal().is_some_and(|dismissal| dismissal.is_orderly)
            && !self.membership.is_replaced()
    }

    /// Returns why the node cannot go on, not even by joining anew.
    fn failure(&self) -> Option<Error> {
        let membership = Some(&self.membership).filter(|membership| !membership.is_replaced())?;
        let why =
            membership.failure().map(String::from).or(membership.links.dismissal().map(|word| word.why.clone()))?;
        let kind = membership.node.failure().map_or(ErrorKind::Closed, |error| error.kind().clone());
        Some(Error::new(kind, why))
    }

    fn with_shared(&self, work: impl FnOnce(&Shared<P>)) {
        if let Some(shared) = self.shared.upgrade() {
            work(&shared);
        }
    }

    fn executor(&self, writes: bool) -> &Executor<P> {
        if writes { &self.writes } else { &self.reads }
    }

    /// Starts a task that ends with this opening.
    pub(super) fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.enter(|| self.membership.links.spawn(name, task));
    }

    /// Returns the leadership under which this node executes calls. It executes none before all first nodes have taken part.
    pub(super) fn pin_lead(&self) -> Option<(LeaderTerm, LeadPin)> {
        self.membership.pin_lead(GROUP).filter(|_| self.membership.links.cluster() != 0)
    }

    /// Returns the index of the last entry that this node has applied.
    pub(super) fn applied(&self) -> u64 {
        self.membership.node.progress(GROUP).0
    }

    /// Returns the data that this node has applied. Fails while the node has no copy of the map, or less than before its restart.
    pub(super) fn view(&self) -> Result<View> {
        let (node, is_alone) = (&self.membership.node, self.membership.links.members().len() == 1);
        let is_new = node.is_recovering(GROUP) && !is_alone;
        let index_min = self.applied().max(self.committed).max(BASE.index + u64::from(is_new || self.had_entries));
        let data = node.store(GROUP).applied_data();
        let applied = data.get(APPLIED)?.and_then(|applied| Applied::decode(&applied));
        let index = applied.map_or(BASE.index, |applied| applied.last.index);
        if index < index_min {
            return Err(Error::timed_out(
                "this node does not have the data of its cluster yet: Replicated::snapshot waits for it",
            ));
        }
        Ok(View(Ok(data)))
    }

    /// Returns a value that changes when the connection to a node does.
    pub(super) fn connection(&self, to: NodeId) -> Option<u64> {
        self.membership.links.is_up(to).then(|| self.membership.links.since_ms(to))
    }

    /// Sends an attempt to the leader. It may get lost.
    pub(super) fn send(&self, leader: NodeId, writes: bool, attempt: Vec<u8>) {
        match leader == self.membership.number {
            true => self.executor(writes).push(leader, attempt),
            false => self.membership.links.ask(leader, FrameKind::Ask, attempt),
        }
    }

    /// Sends an answer to the node of its attempt. It may get lost.
    pub(super) fn tell(&self, to: NodeId, answer: Answer) {
        if to != self.membership.number {
            return self.membership.links.ask(to, FrameKind::Told, answer.encode());
        }
        self.with_shared(|shared| _ = shared.writes.receive(answer).and_then(|other| shared.reads.receive(other)));
    }
}

/// Returns the options of a node's engine, for all its openings. Refuses those that a node cannot honour.
pub(super) fn node_options(options: Options) -> Result<Options> {
    if options.compaction_filter.is_some() {
        return Err(Error::invalid_argument(
            "Options::compaction_filter would change the data of each node at another time: leave it out, and delete keys by calls",
        ));
    }
    let durability = Durability::Buffered;
    let options = Options { wal: false, durability, create_if_missing: true, error_if_exists: false, ..options };
    options.validate().map(|()| options)
}

/// Applies the options about an existing or missing node, before a cluster admits it.
pub(super) fn check_presence<P: Platform>(dir: &Path, options: &Options) -> Result<()> {
    let what = match node_dir::<P>(dir).has_cluster() {
        true if options.error_if_exists => "has a node, and Options::error_if_exists is set",
        false if !options.create_if_missing => "has no node, and Options::create_if_missing is off",
        _ => return Ok(()),
    };
    Err(Error::invalid_argument(format_args!("{} {what}", dir.display())))
}

/// Refuses a directory with other data, beside which a node would begin empty.
fn check_dir<P: Platform>(dir: &Path) -> Result<()> {
    let has = |file: &str| P::current().disk().open(&dir.join(file), OpenMode::Read).is_ok();
    let what = match () {
        () if node_dir::<P>(dir).has_cluster() => return Ok(()),
        () if has("NODES") || has("STARTS") => "the files of a node: name the directory above it",
        () if has("CURRENT") => "a database: name an empty directory, and this one in Cluster::founded_on",
        () if NodeDir::<P>::within(dir).has_cluster() => "a node of aikv: name another directory",
        () => return Ok(()),
    };
    Err(Error::invalid_argument(format_args!("{} has {what}", dir.display())))
}

impl<P: Platform> Service<P> for MapNode<P> {
    fn settings(&self) -> Arc<dyn NodeSettings> {
        self.cluster.clone()
    }

    fn first_settings(&self, metadata: &mut ClusterMetadata, _: &dyn Store) -> Result<(), Failure> {
        // Every node has all data.
        metadata.set(COPIES, Some(&NODES_MAX.to_string()));
        Ok(())
    }

    fn receive_question(self: Arc<Self>, from: NodeId, kind: FrameKind, body: &[u8]) -> bool {
        match kind {
            FrameKind::Told => Answer::decode(body).map(|answer| self.tell(self.membership.number, answer)),
            _ => Attempt::decode(body)
                .map(|attempt| self.executor(!attempt.requests[0].is_read()).push(from, body.to_vec())),
        }
        .is_some()
    }

    fn changed(&self) {
        self.with_shared(|shared| shared.changes.notify());
    }

    fn tick(&self) {
        self.membership.check_end();
    }
}
