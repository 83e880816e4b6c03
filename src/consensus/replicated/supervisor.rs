//! The node lifecycle. [`supervise`] opens the node and reopens it after a disk failure or to rejoin the cluster.
//! [`Shared`] holds the state that survives reopening.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::oneshot;

use super::client::call_queue::CallQueue;
use super::client::driver::Driver;
use super::client::queries::QueryPermits;
use super::leases::keeper::LeaseKeeper;
use super::leases::ownership::{CLAIM_RETRY_PAUSE, Ownership};
use super::leases::revocations::Revocations;
use super::leases::waiters::LockWaiters;
use super::node::{GROUP, MapNode};
use super::sync::promise::Promise;
use super::sync::wait::Alarms;
use super::sync::wakeup::Wakeup;
use super::typed::open::OpenMaps;
use super::watch::feed::Feed;
use super::{AsyncReplicated, Cluster};
use crate::membership::node_dir::NodeDir;
use crate::runtime::Runtime;
use crate::runtime::tasks::{Changes, Latch, timeout, unblock};
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_engine::lsm::Options;
use aidb_env::{Env, Mutex, NodeId};

/// Delay before reopening a failed node.
const REOPEN_DELAY: Duration = Duration::from_secs(1);
/// How long a node must be without a leader to count as leaderless. This is longer than an election.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(3);

/// State shared between a handle and its background tasks.
pub(crate) struct Shared {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) dir: PathBuf,
    /// Holds `dir` and the node's subdirectory from the first open on, so that reopening finds the same ones.
    held: OnceLock<Env>,
    pub(crate) options: Options,
    pub(crate) writes: Arc<CallQueue>,
    pub(crate) reads: Arc<CallQueue>,
    pub(crate) feed: Arc<Feed>,
    pub(crate) maps: Arc<OpenMaps>,
    pub(crate) keeper: LeaseKeeper,
    pub(crate) ownership: Ownership,
    pub(crate) revocations: Revocations,
    pub(crate) waiters: LockWaiters,
    pub(crate) alarms: Alarms,
    pub(crate) queries: QueryPermits,
    is_leaderless: AtomicBool,
    state: Mutex<State>,
    /// Notified when the node state, the leader or a connection changes.
    pub(crate) changes: Changes,
    /// Signals the same changes to the application.
    pub(crate) status_changed: Wakeup,
}

#[derive(Default)]
struct State {
    node: Option<Arc<MapNode>>,
    /// Stops the current node instance.
    stopping: Arc<Latch>,
    /// The call queues are closed and empty.
    is_drained: bool,
    /// Why the last node instance stopped.
    last_error: Option<Error>,
    /// Why the node stopped permanently.
    failure: Option<Error>,
}

impl Shared {
    pub(crate) fn new(dir: &Path, mut cluster: Cluster, options: Options) -> Shared {
        cluster.compatible_with = options.compatible_with;
        Shared {
            writes: CallQueue::new(true, cluster.timeout),
            reads: CallQueue::new(false, cluster.timeout),
            queries: QueryPermits::new(cluster.queries.keys().chain(cluster.typed_queries.keys()).cloned()),
            cluster: Arc::new(cluster),
            dir: Env::current().disk().absolute(dir),
            held: OnceLock::new(),
            options,
            feed: Arc::default(),
            maps: Arc::default(),
            keeper: LeaseKeeper::default(),
            ownership: Ownership::default(),
            revocations: Revocations::default(),
            waiters: LockWaiters::default(),
            alarms: Alarms::default(),
            is_leaderless: AtomicBool::new(false),
            status_changed: Wakeup::default(),
            state: Default::default(),
            changes: Changes::default(),
        }
    }

    /// Returns the environment through which the directory must be accessed.
    pub(crate) fn env(&self) -> Env {
        self.held.get().cloned().unwrap_or_default()
    }

    /// Holds the directory and its subdirectory `node`, which must exist.
    pub(crate) fn hold(&self, node: &NodeDir) -> Result<NodeDir> {
        let outer = NodeDir::in_env(self.env(), &self.dir).hold()?;
        let node = NodeDir::in_env(outer.env().clone(), &node.0).hold()?;
        self.held.get_or_init(|| node.env().clone());
        Ok(node)
    }

    /// Wakes everything that waits for a state, leader or connection change.
    pub(crate) fn notify(&self) {
        self.changes.notify();
        self.status_changed.notify();
        self.feed.wakeup.notify();
    }

    /// Returns the open node.
    pub(crate) fn node(&self) -> Result<Arc<MapNode>> {
        let state = self.state.lock();
        if let Some(failure) = &state.failure {
            return Err(failure.clone());
        }
        if let Some(node) = &state.node {
            return Ok(node.clone());
        }

        let why = match &state.last_error {
            Some(error) => format!("after an error: {error}"),
            None => "to repair it or to rejoin its cluster".to_owned(),
        };
        Err(Error::timed_out(format_args!("this node is reopening its directory {why}")))
    }

    pub(crate) fn failure(&self) -> Option<Error> {
        self.state.lock().failure.clone()
    }

    /// Returns the open node and the leader's ID, if a leader is reachable.
    pub(crate) fn leader(&self) -> Option<(Arc<MapNode>, NodeId)> {
        let node = self.node().ok()?;
        let leader = node.membership.reached_leader(GROUP)?;
        Some((node, leader))
    }

    /// Returns whether the node has had no leader for [`LEADERLESS_TIMEOUT`].
    pub(crate) fn is_leaderless(&self) -> bool {
        self.is_leaderless.load(Ordering::SeqCst)
    }

    /// Keeps [`is_leaderless`](Self::is_leaderless) up to date. Never completes.
    async fn watch_leader(&self) {
        let has_leader = || self.leader().is_some();
        loop {
            let found = timeout(LEADERLESS_TIMEOUT, self.changes.until(has_leader)).await;
            if found.is_err() {
                self.is_leaderless.store(true, Ordering::SeqCst);
                self.feed.wake_all();
                self.changes.until(has_leader).await;
                self.is_leaderless.store(false, Ordering::SeqCst);
            }
            self.changes.until(|| !has_leader()).await;
        }
    }

    /// Returns the error for a call that timed out.
    pub(crate) fn timed_out(&self, time: Duration) -> Error {
        match self.node() {
            Ok(node) => Error::timed_out(format!("no leader has answered in {time:?}: {}", node.timeout_reason())),
            Err(error) => error,
        }
    }

    /// Rejects new calls. The node stops once pending calls have completed.
    pub(crate) fn close(&self) {
        for queue in [&self.writes, &self.reads] {
            queue.close(Error::closed());
        }
    }

    /// Stops the node permanently and fails all calls with `error`, unless it has already failed.
    pub(crate) fn fail(&self, error: Error) {
        let mut state = self.state.lock();
        let error = state.failure.get_or_insert(error).clone();
        let stopping = state.stopping.clone();
        drop(state);

        self.writes.close(error.clone());
        self.reads.close(error);
        self.keeper.close();
        self.alarms.close();
        stopping.set();
        self.notify();
        self.feed.wake_all();
    }

    /// Prepares a new node instance. Returns the latch that stops it, or `None` if the handle is closed.
    fn begin(&self) -> Option<Arc<Latch>> {
        let mut state = self.state.lock();
        state.stopping = Arc::default();
        if state.is_drained || state.failure.is_some() {
            return None;
        }
        Some(state.stopping.clone())
    }

    /// Publishes the open node to callers, or the reason why there is none.
    fn publish(&self, node: Option<Arc<MapNode>>, last_error: Option<Error>) {
        let mut state = self.state.lock();
        state.node = node;
        state.last_error = last_error;
        drop(state);
        self.notify();
    }
}

/// Runs the node until the handle is closed or the node fails. `opened` receives the result of the first open.
pub(crate) async fn supervise(shared: Arc<Shared>, opened: Promise<()>) -> Result<()> {
    let task_shared = shared.clone();
    let (sender, drained) = oneshot::channel();
    Runtime::spawn("calls", async move {
        tokio::join!(biased; Driver::run(&task_shared, &task_shared.writes), Driver::run(&task_shared, &task_shared.reads));
        task_shared.reads.backlog.drained().await;

        let mut state = task_shared.state.lock();
        state.is_drained = true;
        state.stopping.set();
        // Ignore the result: the supervisor may have panicked.
        let _ = sender.send(());
    });

    let task_shared = shared.clone();
    Runtime::spawn("leases", async move {
        tokio::select! {
            biased;
            () = task_shared.changes.until(|| task_shared.failure().is_some()) => {}
            () = task_shared.alarms.run() => {}
            () = task_shared.keeper.run(&task_shared) => {}
            () = task_shared.watch_leader() => {}
        }
    });

    Runtime::spawn("locks", release_stuck_locks(shared.clone()));

    let mut opened = Some(opened);
    let result = serve(&shared, &mut opened).await;

    let reason = match &result {
        Ok(()) => Error::closed(),
        Err(error) => error.clone(),
    };
    shared.fail(reason);
    shared.ownership.release();
    // Ignore the result: the `calls` task has finished either way.
    let _ = drained.await;

    if let Some(opened) = opened {
        opened.keep(result.clone());
    }
    result
}

/// Releases the locks and queue positions that this node cannot use, until the node has stopped.
async fn release_stuck_locks(shared: Arc<Shared>) {
    let calls = AsyncReplicated { shared: shared.clone(), time: None, waiting_bytes_max: u64::MAX };
    let orphans = shared.ownership.revoke_orphans(&calls);
    let work = async { tokio::join!(biased; orphans, shared.waiters.run(&calls), shared.revocations.run(&calls)) };
    tokio::select! {
        biased;
        () = shared.changes.until(|| shared.failure().is_some()) => {}
        _ = work => {}
    }
}

/// Reopens the node in a loop, like a process supervisor. A failure on the first open is fatal.
async fn serve(shared: &Arc<Shared>, opened: &mut Option<Promise<()>>) -> Result<()> {
    let mut result = Ok(());
    while let Some(stopping) = shared.begin() {
        if result.is_err() {
            let is_stopped = timeout(REOPEN_DELAY, stopping.wait()).await.is_ok();
            if is_stopped {
                break;
            }
        }

        result = serve_once(shared, stopping, opened).await;
        let has_opened = opened.is_none();
        match &result {
            Err(error) if has_opened && is_retryable(error) => shared.publish(None, Some(error.clone())),
            Err(_) => break,
            Ok(()) => {}
        }
    }
    result
}

/// Returns whether reopening may fix the error. An earlier instance may still hold the directory lock.
fn is_retryable(error: &Error) -> bool {
    let may_pass = matches!(error.kind(), ErrorKind::Io | ErrorKind::NoSpace | ErrorKind::Poisoned | ErrorKind::Locked);
    may_pass && !error.is_deleted() || error.is_repairable()
}

/// Opens the node and runs it until it must stop. Stopping to rejoin with a replaced directory is not a failure.
async fn serve_once(shared: &Arc<Shared>, stopping: Arc<Latch>, opened: &mut Option<Promise<()>>) -> Result<()> {
    let node = match MapNode::open(shared, stopping.clone()) {
        // The handle was closed while the node was waiting to join.
        Err(_) if stopping.is_set() => return Ok(()),
        node => node?,
    };

    let is_claimed = shared.ownership.claim(&shared.dir, &node);
    let started = node.start();
    if started.is_ok() {
        node.replay().await;
        shared.publish(Some(node.clone()), None);
        if let Some(opened) = opened.take() {
            opened.keep(Ok(()));
        }
        if !is_claimed {
            retry_claim(shared, &node, &stopping).await;
        }
        stopping.wait().await;
    }

    let failure = started.err().or_else(|| node.failure());
    if let Some(failure) = &failure
        && !is_retryable(failure)
    {
        shared.fail(failure.clone());
    }

    shared.publish(None, failure.clone());
    let closed = node.stop().await;

    match shared.failure().or(failure) {
        // Being removed from the cluster while running is not a failure.
        Some(failure) if !node.has_left() => Err(failure),
        _ => closed,
    }
}

/// Tries to claim the directory until that succeeds or the node must stop.
async fn retry_claim(shared: &Arc<Shared>, node: &Arc<MapNode>, stopping: &Latch) {
    while timeout(CLAIM_RETRY_PAUSE, stopping.wait()).await.is_err() {
        let shared = shared.clone();
        let node = node.clone();

        // The attempt is awaited even if the node stops, so that it cannot outlive the release of the claim.
        let claiming = unblock("claim", move || shared.ownership.claim(&shared.dir, &node));
        if claiming.await.is_ok_and(|is_claimed| is_claimed) {
            return;
        }
    }
}
