//! Coordinates a *cut*, a causally consistent snapshot of all slots, for a backup. See
//! [`cluster::cut`](aidb_consensus::cluster::cut).
//!
//! The coordinating node reads the groups that it replicates locally. For the other groups, the leaders hold a snapshot
//! that it fetches through `remote_keys`.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::{Notify, mpsc, oneshot};

use crate::clustering::node::Cluster;
use crate::error::{ServerError, failure};
use crate::storage::save::View;
use aidb_consensus::cluster::cut::{CutId, MARK_TIME};
use aidb_consensus::cluster::frames::request::format::{Outcome, RequestKind};
use aidb_consensus::raft::LeaderTerm;
use aidb_consensus::runtime::tasks::{sleep, timeout};
use aidb_engine::base::coding::{Decoder, put_u32, put_u64};
use aidb_env::Mutex;
use aidb_env::{Env, Mono, NodeId};
use aidb_redis::command::db::DatabaseSnapshot;
use aidb_redis::persistence::rdb::SaveOptions;

/// Opcodes for the cut protocol's steps.
const MARK: u8 = 5;
const RELEASE: u8 = 7;
const FORGET: u8 = 8;

const ATTEMPTS: usize = 10;
/// Delay between attempts, which gives any election in progress time to finish.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long to wait for local replicas to apply the cut. Groups that take longer are read from their leaders.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// How often to check whether local replicas have applied the cut.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// For each group, the node that wrote the cut marker and holds the snapshot.
type Markers = BTreeMap<usize, NodeId>;

/// The cut that this node is coordinating.
#[derive(Default)]
pub(crate) struct CutState {
    /// Serializes cuts, because a snapshot and a backup may be requested concurrently.
    exclusive: tokio::sync::Mutex<()>,
    /// The cut's ID, the deadline for markers, and the markers received so far.
    marked: Mutex<Option<(CutId, Mono, Markers)>>,
    was_marked: Notify,
    was_released: Notify,
}

impl CutState {
    fn note(&self, cut: CutId, node: NodeId, groups: Vec<usize>) {
        // Ignore markers that miss the deadline, because another group may already have released its replies.
        let is_current = |(id, until, _): &&mut (CutId, Mono, Markers)| *id == cut && Env::current().now() < *until;
        if let Some((.., marked)) = self.marked.lock().as_mut().filter(is_current) {
            marked.extend(groups.into_iter().map(|group| (group, node)));
            self.was_marked.notify_waiters();
        }
    }

    /// Returns the markers of the first `groups` groups, once all are marked.
    fn all(&self, groups: usize) -> Option<Markers> {
        let marked = self.marked.lock();
        (0..groups).map(|group| Some((group, *marked.as_ref()?.2.get(&group)?))).collect()
    }
}

/// Generates a random cut ID.
fn random_cut_id() -> CutId {
    let mut id = Vec::new();
    for _ in 0..2 {
        put_u64(&mut id, Env::current().rand_u64());
    }
    id.try_into().expect("16 bytes")
}

pub(super) fn encode_groups(groups: &[usize]) -> Vec<u8> {
    let mut out = Vec::new();
    for group in groups {
        put_u32(&mut out, *group as u32);
    }
    out
}

pub(super) fn decode_groups(data: &[u8]) -> Vec<usize> {
    let mut from = Decoder::new(data);
    std::iter::from_fn(|| from.u32()).map(|group| group as usize).collect()
}

impl Cluster {
    /// Handles one step requested by a cut's coordinator. Returns `None` if the request is not recognized.
    pub(crate) async fn answer_step(&self, request: &[u8]) -> Option<Outcome> {
        let (step, id) = request.split_first()?;
        let id = CutId::try_from(id).ok()?;
        let mut groups = Vec::new();
        match *step {
            MARK => {
                let (sender, marked) = oneshot::channel();
                self.node.want_cut(id);
                // Ignore the result: the wait below may have timed out.
                self.node.mark_cut(id, move |groups| _ = sender.send(groups));
                groups = timeout(MARK_TIME, marked).await.ok().and_then(Result::ok).unwrap_or_default();
            }
            RELEASE => self.release_replies(id),
            FORGET => self.node.forget_cut(id),
            _ => return None,
        }
        Some(Outcome::Done(encode_groups(&groups).into()))
    }

    fn release_replies(&self, id: CutId) {
        self.node.release_replies(id);
        self.cut_state.was_released.notify_waiters();
    }

    /// Waits until none of these groups is holding back replies for a cut.
    pub(crate) async fn replies_may_leave(&self, leads: &[(usize, LeaderTerm)]) {
        let held = || leads.iter().filter_map(|(group, _)| self.node.holds_replies(*group)).max();
        while held().is_some() {
            let released = self.cut_state.was_released.notified();
            tokio::pin!(released);
            released.as_mut().enable();
            if let Some(until) = held() {
                // Ignore the result: the loop rechecks the condition.
                let _ = timeout(until.since(Env::current().now()), released).await;
            }
        }
    }

    /// Captures a consistent view of all groups. Remote keys are encoded with `options`.
    ///
    /// # Errors
    /// Fails if the nodes cannot agree on a cut or a leader is unreachable.
    pub(crate) async fn cut(&self, options: SaveOptions) -> Result<View, ServerError> {
        let _guard = self.cut_state.exclusive.lock().await;
        let groups: Vec<usize> = (0..self.groups()).collect();
        for _ in 0..ATTEMPTS {
            if !self.wait_for_leaders(&groups).await {
                let count = self.leaderless().len();
                return Err(failure!("{count} of {} slot groups have no leader", groups.len()));
            }

            let id = random_cut_id();
            let broadcast = self.connect_for(id).await;
            let started = Env::current().now();
            self.node.want_cut(id);
            let markers = self.mark(id, &broadcast).await;
            broadcast(RELEASE);
            self.release_replies(id);
            let mut view = None;
            if let Some(markers) = markers {
                let held = Env::current().now().since(started).as_secs_f64() * 1000.0;
                tracing::info!(replies_held_ms = %format!("{held:.1}"), "took a consistent cut of all slot groups");
                view = Some(self.view(id, markers, options).await);
            }

            broadcast(FORGET);
            self.node.forget_cut(id);
            match view {
                Some(view) => return view,
                None => sleep(RETRY_DELAY).await,
            }
        }
        Err(failure!("the nodes did not agree on a cut within {} ms", MARK_TIME.as_millis()))
    }

    /// Connects to the other nodes before any replies are held. Returns a function that sends a step to all of them.
    async fn connect_for(&self, id: CutId) -> impl Fn(u8) + Sync {
        let mut queues = Vec::new();
        for node in self.links.members().others() {
            if self.links.is_up(node)
                && let Ok(mut requester) = self.links.requester(node).await
            {
                let (queue, mut steps) = mpsc::unbounded_channel();
                let cut_state = self.cut_state.clone();
                queues.push(queue);
                self.links.spawn("cut", async move {
                    while let Some(step) = steps.recv().await {
                        let reply = requester.ask(RequestKind::Cut, &[&[step][..], &id].concat()).await;
                        let Ok(Outcome::Done(marked)) = reply else { return };
                        cut_state.note(id, node, decode_groups(&marked));
                    }
                });
            }
        }

        move |step| {
            for queue in &queues {
                // Ignore the result: the receiving task may have ended.
                let _ = queue.send(step);
            }
        }
    }

    /// Asks every leader to write a cut marker. Returns the markers, or `None` on timeout.
    async fn mark(&self, id: CutId, broadcast: &(impl Fn(u8) + Sync)) -> Option<Markers> {
        let cut_state = self.cut_state.clone();
        let local_id = self.number;
        *cut_state.marked.lock() = Some((id, Env::current().now().after(MARK_TIME), Markers::new()));
        broadcast(MARK);
        self.node.mark_cut(id, move |groups| cut_state.note(id, local_id, groups));
        let all = async {
            loop {
                let marked = self.cut_state.was_marked.notified();
                if let Some(markers) = self.cut_state.all(self.groups()) {
                    return markers;
                }
                marked.await;
            }
        };
        timeout(MARK_TIME, all).await.ok()
    }

    /// Collects a cut's snapshots from local replicas, falling back to the nodes that wrote the markers.
    async fn view(&self, id: CutId, mut missing: Markers, options: SaveOptions) -> Result<View, ServerError> {
        // Include the meta group, which stores the function libraries.
        let mut stores = vec![self.node.store(self.meta_group()).applied_data()];
        let until = Env::current().now().after(CATCH_UP_TIMEOUT);
        loop {
            missing.retain(|group, _| self.node.take_cut(id, *group).map(|store| stores.push(store)).is_none());
            if Env::current().now() >= until || !missing.keys().any(|group| self.has_replica(*group)) {
                break;
            }
            sleep(CHECK_INTERVAL).await;
        }

        let now_ms = self.now_ms();
        let snapshots = stores.into_iter().map(|store| DatabaseSnapshot::of(store, now_ms));
        let snapshots = snapshots.collect::<Result<_, _>>()?;
        let mut view = View { snapshots, remote: Vec::new() };
        for node in self.links.members().all() {
            let groups: Vec<usize> = missing.extract_if(.., |_, marker| *marker == node).map(|(at, _)| at).collect();
            if !groups.is_empty() {
                view.remote.push(Box::new(self.ask_for_keys(node, id, &groups, options).await?));
            }
        }
        if missing.is_empty() { Ok(view) } else { Err("a node left the cluster during the save: save again".into()) }
    }
}
