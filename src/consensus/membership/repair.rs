//! Automatic repair: a node replaces its corrupt data with snapshots from other nodes.
//!
//! | Corruption | Remedy |
//! |---|---|
//! | a table or blob file in an open engine | the affected groups are resynced (see `cluster::repair`) |
//! | the engine does not open | it is [quarantined](SetAside), and a new one is filled from the log or snapshots |
//! | a quarantined engine becomes readable again | it is restored (see `cluster::unquarantine`) |
//! | `aidb repair` dropped entries from the engine | it is quarantined, and only a cluster recovery restores it |
//! | the log or a node state file | see `rejoin` |
//!
//! **Invariant:** a node discards data only after it has seen the corruption twice, with a delay in between, and has
//! proof that a peer holds better data. The proof is a complete copy in this directory or, if there is no space for
//! both, a healthy majority of each group on other nodes. **Tripped by** `repair_trusts_first_error`,
//! `repair_copies_at_once` and `repair_discards_last_copy`.
//!
//! Quarantining an engine loses nothing, because it is restored automatically. It therefore needs no peer, and a node
//! can open while the others are down.
//!
//! The `REPAIRS` file stores the two [`RepairHistory`] values, so that a failing disk is remembered across restarts.

use std::sync::Arc;
use std::time::Duration;

use super::node_dir::{NodeDir, NodeFile};
use super::{Membership, rejoin};
use crate::cluster::repair::DamageSurvey;
use crate::cluster::unquarantine::{Losses, restore_quarantined};
use crate::cluster::{Node, lossy_marker};
use crate::raft::{Generation, GroupId, RepairOrder};
use crate::runtime::tasks::{Latch, run_blocking, sleep};
use aidb_engine::base::health::{HealthState, RepairHistory, RepairStatus};
use aidb_engine::base::{Error, ErrorKind, Result, logging};
use aidb_engine::lsm::Options;
use aidb_engine::lsm::second_look::open_patiently;
use aidb_engine::lsm::set_aside::SetAside;
use aidb_env::planted;
use aidb_env::{Env, Mono, Mutex, NodeId, hooks};

/// Delay between steps of a repair.
const STEP_INTERVAL: Duration = Duration::from_millis(200);
/// Minimum delay between finding corruption and discarding data, so that nodes corrupted together learn of each other.
const DISCARD_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// Retry delay after a resync runs out of space.
const NO_SPACE_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Delay between discarding data and resyncing it, during which compactions free the space.
const SPACE_RECLAIM_DELAY: Duration = STEP_INTERVAL.saturating_mul(5);
/// Exponential backoff between attempts to open the quarantined files.
const REOPEN_BACKOFF_MIN: Duration = Duration::from_secs(2);
const REOPEN_BACKOFF_MAX: Duration = Duration::from_secs(60);
/// A resync counts as in progress for this long after its last chunk.
const CHUNK_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// A node's repair state.
pub(super) struct Repairs {
    set_aside: SetAside,
    /// Whether the quarantine holds this node's engine, as opposed to a previous node's whole directory.
    has_quarantined_engine: bool,
    /// The engine options, or `None` if the quarantined files cannot be restored even though they open.
    options: Option<Options>,
    pub(super) state: Mutex<RepairState>,
}

#[derive(Clone, Default)]
pub(super) struct RepairState {
    /// The size of the quarantined files, if there are any.
    quarantined_bytes: Option<u64>,
    pub(super) history: RepairHistory,
    /// Number of repairs completed since startup.
    count: u64,
    in_progress: bool,
    lacks_space: bool,
    /// Whether the next resync is being delayed because the disk is failing.
    is_backing_off: bool,
    /// Number of groups that still need a resync, once the current repair has counted them.
    groups_left: Option<usize>,
    /// Snapshot bytes received before this repair and in total, and the time of the last chunk.
    received_before: u64,
    received: u64,
    received_at: Option<Mono>,
}

/// One repair, from the first detected corruption until all replicas are healthy.
struct RepairRun {
    started_at: Mono,
    /// No resync starts before this time.
    resumes_at: Mono,
    /// The highest generation when the repair began. Corruption in a later one means that resynced data is affected.
    highest_generation: Generation,
    /// Whether the disk lacks space for a new copy alongside the corrupt data.
    is_low_on_space: bool,
    /// When to retry a resync that ran out of space.
    retries_at: Mono,
    /// Whether the corrupt files have been reread as a final check before discarding them.
    is_confirmed: bool,
    /// Whether a resync has replaced any data.
    has_replaced: bool,
    /// When to next try opening the quarantined files.
    reopen_at: Mono,
    reopen_backoff: Duration,
}

impl Repairs {
    /// Opens a node and returns it with its repair state. If it `has_replicas` elsewhere, a corrupt engine is replaced
    /// with an empty one, and log corruption is recorded for the next startup.
    pub(super) fn open_node(
        dir: &NodeDir,
        options: &Options,
        has_replicas: bool,
        stopping: &Latch,
        open: impl Fn() -> Result<Node>,
    ) -> Result<(Node, Repairs)> {
        let env = dir.env();
        let set_aside = SetAside::of(env.clone(), &dir.0, options);
        let may_restore = try_restore_quarantined(dir, &set_aside, options, Losses::Refused)?;

        if lossy_marker::is_lossy(env, &dir.0)? {
            if has_replicas {
                move_engine(&set_aside, "`aidb repair` has dropped entries")?;
            } else {
                lossy_marker::unmark(env, &dir.0)?;
            }
        }

        // Replace a corrupt engine with an empty one.
        let open_with_retries = || open_patiently(env, || stopping.is_set(), &open);
        let mut opened = open_with_retries();
        if let Err(error) = &opened
            && has_replicas
            && error.damaged_file().is_some()
            && !rejoin::is_log_corruption(dir, error)
        {
            move_engine(&set_aside, error)?;
            hooks::reached("server.engine_set_aside");
            opened = open_with_retries();
        }

        // Record log corruption for the next startup.
        if let Err(error) = &opened
            && has_replicas
            && rejoin::is_log_corruption(dir, error)
        {
            let recorded = dir.write(NodeFile::Lost, error.to_string());
            recorded.map_err(|why| Error::new(ErrorKind::Io, format!("{error}; {why}")))?;
        }
        let node = opened?;

        // A history that is missing or unreadable counts as empty.
        let history = dir.read(NodeFile::Repairs, parse_history).ok().flatten().unwrap_or_default();
        let state = RepairState { quarantined_bytes: set_aside.bytes(), history, ..RepairState::default() };
        let options = may_restore.then(|| options.clone());
        let has_quarantined_engine =
            state.quarantined_bytes.is_some() && set_aside.engines().is_ok_and(|engines| !engines.is_empty());
        Ok((node, Repairs { set_aside, has_quarantined_engine, options, state: Mutex::new(state) }))
    }
}

/// Quarantines the engine's files and logs this along with the `cause`.
fn move_engine(set_aside: &SetAside, cause: impl std::fmt::Display) -> Result<()> {
    let quarantine_dir = set_aside.path();
    logging::error!(
        %cause,
        path = %quarantine_dir.display(),
        "quarantining the tables; the repair will resync from other nodes"
    );
    set_aside.move_engine()?;
    Ok(())
}

/// Parses the `REPAIRS` file.
fn parse_history(text: &str) -> Option<RepairHistory> {
    let (relapses, ended_ms) = text.trim().split_once(' ')?;
    Some(RepairHistory { relapses: relapses.parse().ok()?, ended_ms: ended_ms.parse().ok()? })
}

/// Restores the quarantined files if they open and hold data that the node lacks. Returns false if retrying is
/// pointless.
pub(super) fn try_restore_quarantined(
    dir: &NodeDir,
    set_aside: &SetAside,
    options: &Options,
    losses: Losses,
) -> Result<bool> {
    set_aside.finish_return()?;

    let quarantine_dir = set_aside.path();
    match restore_quarantined(dir.env(), &dir.0, set_aside, options, losses) {
        Ok(true) => {
            logging::warn!(path = %quarantine_dir.display(), "restored the quarantined tables, which are readable again")
        }
        Ok(false) => {}
        Err(error) => {
            logging::warn!(path = %quarantine_dir.display(), %error, "failed to restore the quarantined tables");
            // A partially restored engine must not be mistaken for a complete one.
            set_aside.finish_return()?;
            return Ok(error.damaged_file().is_some());
        }
    }
    Ok(true)
}

impl Membership {
    /// Returns the number of repairs completed since startup.
    pub fn repairs(&self) -> u64 {
        self.repairs.state.lock().count
    }

    /// Returns whether each of this node's groups has a healthy, current replica on a connected peer.
    pub fn has_healthy_peer(&self) -> bool {
        let members = self.links.members();
        planted!("repair_counts_empty_peer" => {
            return members.others().any(|node| self.state_of(node).is_some_and(|state| state < HealthState::Damaged));
        });

        let healthy: Vec<NodeId> = members.others().filter(|node| self.has_current_data(*node)).collect();
        let Some(metadata) = self.known_metadata() else { return !healthy.is_empty() };

        let mut own_groups = metadata.groups.iter().filter(|placement| placement.is_on(self.number));
        !healthy.is_empty() && own_groups.all(|placement| healthy.iter().any(|node| placement.is_on(*node)))
    }

    fn has_current_data(&self, node: NodeId) -> bool {
        match self.state_of(node) {
            // The disk-full state masks the catching-up state, so check the lag too.
            Some(HealthState::Full) => self.links.vitals(node).is_some_and(|vitals| vitals.behind == 0),
            state => state.is_some_and(HealthState::is_ready),
        }
    }

    /// Describes this node's corruption and the remedy.
    pub(super) fn damage(&self) -> Option<String> {
        if let Some((_, error)) = self.node.raft().shared_log().damage() {
            return Some(error.to_string());
        }

        let state = self.repairs.state.lock().clone();
        let problem = match self.node.engine().corruption_errors().first() {
            Some(error) => error.to_string(),
            None if state.quarantined_bytes.is_some() => {
                format!("damaged files are quarantined in {}", self.repairs.set_aside.path().display())
            }
            None if state.in_progress => "damaged data is being replaced".to_owned(),
            None => return None,
        };
        Some(format!("{problem}; {}", self.describe_repair(&state)))
    }

    /// Returns the repair status, or `None` if no repair is in progress.
    pub fn repair_status(&self) -> Option<RepairStatus> {
        let state = self.repairs.state.lock().clone();
        if !state.in_progress {
            return None;
        }

        Some(RepairStatus {
            words: self.describe_repair(&state),
            groups_left: state.groups_left.unwrap_or(0),
            copied_bytes: state.received - state.received_before,
        })
    }

    fn describe_repair(&self, state: &RepairState) -> &'static str {
        let is_receiving = state.received_at.is_some_and(|at| Env::current().now().since(at) < CHUNK_IDLE_TIMEOUT);
        let lacks_source = || !is_receiving && !self.has_healthy_peer();
        let has_quarantined = state.quarantined_bytes.is_some();

        if state.groups_left == Some(0) && !has_quarantined {
            "the resync is complete, and the damaged files will be deleted once no backup or view is reading them"
        } else if self.node.raft().is_splicing() {
            "the repair is combining the readable parts of several damaged replicas"
        } else if lacks_source() && has_quarantined && self.repairs.has_quarantined_engine {
            "no healthy node with current data is connected for a repair: start one. If none is left, restore a backup, or run \
             `aidb repair` on the newest directory in damaged/ of each node. If that loses entries, recover the cluster"
        } else if lacks_source() {
            "the repair is waiting for a healthy node with current data. If none connects, start one, upgrade all nodes, \
             or restore a backup"
        } else if state.lacks_space {
            "the repair lacks space for a resync: free some disk space"
        } else if state.is_backing_off {
            "the repair is paused because this disk has corrupted data again: replace it"
        } else {
            "the repair is copying data from other nodes"
        }
    }

    /// Runs the repair loop until the node stops.
    pub(super) async fn repair(self: Arc<Self>) {
        let mut survey = DamageSurvey::default();
        let mut repair_run = None;
        loop {
            self.changes.until(|| self.needs_repair() || repair_run.is_some()).await;
            if let Err(error) = run_blocking(|| self.repair_step(&mut survey, &mut repair_run))
                && *error.kind() != ErrorKind::Closed
            {
                self.links.warn(format!("retrying the repair: {error}"));
            }
            sleep(STEP_INTERVAL).await;
        }
    }

    pub(super) fn needs_repair(&self) -> bool {
        !self.node.engine().damaged_tables().is_empty() || self.repairs.state.lock().quarantined_bytes.is_some()
    }

    /// Surveys the corruption and tells the replicas what to do next. Blocks on disk I/O.
    fn repair_step(&self, survey: &mut DamageSurvey, repair_run: &mut Option<RepairRun>) -> Result<()> {
        survey.update(&self.node);
        let has_quarantined = self.repairs.state.lock().quarantined_bytes.is_some();
        let groups = (0..self.node.groups()).map(GroupId::at);
        let empty_groups = groups.filter(|group| self.node.raft().lacks_data_of(*group)).count();
        let lacks_data = empty_groups > 0;

        // Keep the quarantined files until the node has all its replicas.
        let is_repaired = survey.is_empty() && !lacks_data && (!has_quarantined || self.has_all_copies());
        if is_repaired {
            return self.complete_repair(survey, repair_run, has_quarantined);
        }

        // Corruption in resynced data ends this repair and starts another.
        let latest_damaged = survey.generations.last();
        if repair_run.as_ref().is_some_and(|repair_run| latest_damaged > Some(&repair_run.highest_generation)) {
            *repair_run = None;
            self.end_repair(false);
        }
        let repair_run = repair_run.get_or_insert_with(|| self.begin_repair(survey));

        self.record_progress(empty_groups + survey.damaged_groups(&self.node));
        repair_run.has_replaced |= has_quarantined || lacks_data || survey.has_replaced();
        if has_quarantined && lacks_data {
            self.retry_quarantined(repair_run);
        }

        let has_damaged_files = has_quarantined || !survey.is_empty();
        let order = self.next_order(repair_run, has_damaged_files);
        let order = self.confirm_before_discard(repair_run, order);
        survey.set_repair_order(&self.node, order);
        if order == RepairOrder::Discard {
            self.links.warn(
                "deleting the damaged data before the resync, because the disk has no space for both copies".to_owned(),
            );
            self.remove_quarantined()?;
        }

        survey.drop_replaced(&self.node)
    }

    /// Completes the repair once no corruption remains, and deletes the quarantined files.
    fn complete_repair(
        &self,
        survey: &DamageSurvey,
        repair_run: &mut Option<RepairRun>,
        has_quarantined: bool,
    ) -> Result<()> {
        survey.set_repair_order(&self.node, RepairOrder::Copy);
        self.remove_quarantined()?;

        let ended = repair_run.take();
        let was_transient = !has_quarantined && ended.is_some_and(|repair_run| !repair_run.has_replaced);
        if !was_transient {
            logging::info!("the repair is complete");
        }
        self.end_repair(was_transient);
        Ok(())
    }

    /// Returns `order`, but delays a discard by one step in order to reread the corrupt files.
    fn confirm_before_discard(&self, repair_run: &mut RepairRun, order: RepairOrder) -> RepairOrder {
        if order != RepairOrder::Discard {
            repair_run.is_confirmed = false;
            return order;
        }
        if repair_run.is_confirmed {
            return RepairOrder::Discard;
        }

        // The next step sees only the corruption that this recheck confirms.
        self.node.engine().check_damage_again();
        repair_run.is_confirmed = true;
        RepairOrder::Wait
    }

    fn record_progress(&self, groups_left: usize) {
        let received = self.node.raft().received_bytes();
        let now = Env::current().now();

        let mut state = self.repairs.state.lock();
        if received > state.received {
            state.received_at = Some(now);
        }
        state.received = received;
        state.groups_left = Some(groups_left);
    }

    /// Restarts the node to restore the quarantined files, if they now open and no peer has better data.
    fn retry_quarantined(&self, repair_run: &mut RepairRun) {
        let now = Env::current().now();
        let Some(options) = &self.repairs.options else { return };
        if now < repair_run.reopen_at || self.has_healthy_peer() {
            return;
        }

        repair_run.reopen_at = now.after(repair_run.reopen_backoff);
        repair_run.reopen_backoff = (repair_run.reopen_backoff * 2).min(REOPEN_BACKOFF_MAX);

        if self.node.can_restore_quarantined(&self.repairs.set_aside, options) {
            logging::warn!(
                path = %self.repairs.set_aside.path().display(),
                "the quarantined tables are readable again"
            );
            *self.is_replaced.lock() = true;
            self.stopping.set();
        }
    }

    fn begin_repair(&self, survey: &DamageSurvey) -> RepairRun {
        let env = self.dir.env();
        let copy_bytes = survey.copy_bytes(&self.node);
        let started_at = env.now();
        let free_bytes = env.disk().free_space(&self.dir.0).unwrap_or(u64::MAX);
        // Clear any out-of-space flag left over from before this repair.
        self.node.raft().take_lack_of_space();

        let mut state = self.repairs.state.lock();
        state.in_progress = true;
        state.received = self.node.raft().received_bytes();
        state.received_before = state.received;

        // Back off further each time the disk corrupts data again.
        let backoff = state.history.begin(env.wall().millis());
        let is_low_on_space = free_bytes < copy_bytes + state.quarantined_bytes.unwrap_or(0);

        RepairRun {
            started_at,
            resumes_at: started_at.after(backoff),
            highest_generation: self.node.highest_generation(),
            is_low_on_space,
            retries_at: started_at,
            is_confirmed: false,
            has_replaced: false,
            reopen_at: started_at.after(REOPEN_BACKOFF_MIN),
            reopen_backoff: REOPEN_BACKOFF_MIN,
        }
    }

    /// Records the end of a repair. `was_transient` means that the errors stopped without any data being replaced.
    fn end_repair(&self, was_transient: bool) {
        let mut state = self.repairs.state.lock();
        state.in_progress = false;
        state.groups_left = None;
        if was_transient {
            // The files passed their checks this time, so the disk did not corrupt anything.
            state.history.relapses = state.history.relapses.saturating_sub(1);
            return;
        }

        state.history.ended_ms = Env::current().wall().millis();
        state.count += 1;
        let text = format!("{} {}\n", state.history.relapses, state.history.ended_ms);
        drop(state);

        if let Err(why) = self.dir.write(NodeFile::Repairs, text) {
            self.links.warn(why);
        }
    }

    /// Decides whether the corrupt replicas resync, discard their data to make space for a resync, or wait.
    fn next_order(&self, repair_run: &mut RepairRun, has_damaged_files: bool) -> RepairOrder {
        let now = Env::current().now();
        if self.node.raft().take_lack_of_space() {
            repair_run.is_low_on_space = true;
            repair_run.retries_at = now.after(NO_SPACE_RETRY_DELAY);
        }

        let mut state = self.repairs.state.lock();
        state.lacks_space = now < repair_run.retries_at;
        state.is_backing_off = now < repair_run.resumes_at;
        drop(state);

        let wants_space = has_damaged_files && (repair_run.is_low_on_space || self.node.raft().is_full());
        planted!("repair_discards_last_copy" => if has_damaged_files { return RepairOrder::Discard });

        if now < repair_run.resumes_at {
            return RepairOrder::Wait;
        }

        if wants_space {
            if now.since(repair_run.started_at) < DISCARD_GRACE_PERIOD {
                return RepairOrder::Wait;
            }

            // With no space for a second copy, discard the data only if a healthy majority exists elsewhere.
            let is_safe_elsewhere = |group| self.has_majority_elsewhere(group, HealthState::is_ready);
            if (0..self.node.groups()).all(is_safe_elsewhere) {
                repair_run.retries_at = now.after(SPACE_RECLAIM_DELAY);
                return RepairOrder::Discard;
            }
        }

        if now < repair_run.retries_at { RepairOrder::Wait } else { RepairOrder::Copy }
    }

    fn remove_quarantined(&self) -> Result<()> {
        if self.repairs.state.lock().quarantined_bytes.is_some() {
            self.repairs.set_aside.remove()?;
            self.repairs.state.lock().quarantined_bytes = None;
        }
        Ok(())
    }
}
