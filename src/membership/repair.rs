//! Repair: a node replaces its damaged data by snapshots of the other nodes.
//!
//! | damaged | remedy |
//! |---|---|
//! | a table or value file of an open engine | the groups in it get new generations, see `cluster::repair` |
//! | an engine that does not open | its files go [aside](SetAside). A new engine gets all groups, from the log or by snapshots |
//! | the same, and the files open after all | they come back, see `cluster::take_back` |
//! | an engine from which `aidb repair` has dropped entries | its files go aside too, and only a recovery takes them back |
//! | the log or a small file | see `lost_dir` |
//!
//! **Invariant:** a node gives up data only after it has read the damage twice, with a pause, and a peer has confirmed that it holds better
//! data. The confirmation is a complete copy in this directory. Without space for both, it is a healthy majority of each group elsewhere.
//! **Tripped by** `repair_trusts_first_error`, `repair_copies_at_once` and `repair_discards_last_copy`.
//!
//! Setting an engine aside gives nothing up, since it comes back by itself. So it needs no peer, and a node opens while the others are down.
//!
//! The file `REPAIRS` has the two numbers of the [`RepairHistory`], so that a failing disk stays known after a restart.

use std::sync::Arc;
use std::time::Duration;

use super::node_dir::{NodeDir, NodeFile};
use super::{Membership, lost_dir};
use crate::base::health::{HealthState, RepairHistory, RepairStatus};
use crate::base::{Error, ErrorKind, Result};
use crate::cluster::repair::DamageSurvey;
use crate::cluster::take_back::{Losses, take_back};
use crate::cluster::{Node, lossy};
use crate::env::{Disk, Mono, Mutex, NodeId};
use crate::lsm::Options;
use crate::lsm::second_look::open_patiently;
use crate::lsm::set_aside::SetAside;
use crate::planted;
use crate::raft::{Generation, GroupId, RepairOrder};
use crate::runtime::Platform;
use crate::runtime::tasks::{Latch, run_blocking, sleep};

const STEP: Duration = Duration::from_millis(200);
/// Nothing is discarded so soon after the damage was found. By then, nodes that were damaged together know of each other.
const GOSSIP_TIME: Duration = Duration::from_secs(3);
/// The pause after a copy that has found no space.
const SPACE_PAUSE: Duration = Duration::from_secs(30);
/// The pause between two attempts to open the files that are set aside. It doubles.
const ASIDE_PAUSE_MIN: Duration = Duration::from_secs(2);
const ASIDE_PAUSE_MAX: Duration = Duration::from_secs(60);
/// A copy counts as under way for so long after its last part.
const PART_TIME: Duration = Duration::from_secs(5);

/// The state of a node's repairs.
pub(super) struct Repairs<P: Platform> {
    aside: SetAside<P>,
    /// The files there are an engine of this node, and not the whole directory of a former one.
    has_engine_aside: bool,
    /// The options of the engine; none if the files that are set aside cannot come back, although they open.
    options: Option<Options>,
    pub(super) state: Mutex<P, RepairState>,
}

#[derive(Clone, Default)]
pub(super) struct RepairState {
    /// The bytes of the files that are set aside, if there are any.
    aside_bytes: Option<u64>,
    pub(super) history: RepairHistory,
    /// The repairs that have ended since the start.
    count: u64,
    is_under_way: bool,
    lacks_space: bool,
    /// The disk is failing, so the next copy has to wait.
    is_pausing: bool,
    /// The groups that need a copy, if the present repair has counted them.
    groups_left: Option<usize>,
    /// The bytes of snapshots that this node had received before this repair, and by now; and the time of the last part.
    received_before: u64,
    received: u64,
    received_at: Option<Mono>,
}

/// One repair, from the first damage until all copies are healthy.
struct Episode {
    began: Mono,
    /// No copy begins before this moment.
    resumes: Mono,
    /// Damage in a later generation is that of the new copy.
    highest: Generation,
    /// The disk has no space for a copy beside the damaged data.
    is_tight: bool,
    /// After a copy that has found no space, the next one waits until this moment.
    retries: Mono,
    /// The damaged files were read again, as the last step before they are discarded.
    is_confirmed: bool,
    /// Some data has given way to a copy.
    has_replaced: bool,
    /// The next attempt to open the files that are set aside, and the pause after it.
    aside_due: Mono,
    aside_pause: Duration,
}

impl<P: Platform> Repairs<P> {
    /// Opens a node, and returns it with its repairs. If it `has_copies` elsewhere, a damaged engine gives way to an empty one, and damage
    /// of the log is left for the next start.
    pub(super) fn open_node(
        dir: &NodeDir<P>,
        options: &Options,
        has_copies: bool,
        stopping: &Latch,
        open: impl Fn() -> Result<Node<P>>,
    ) -> Result<(Node<P>, Repairs<P>)> {
        let env = P::current();
        let aside = SetAside::of(env.clone(), &dir.0, options);
        let may_come_back = bring_back(dir, &aside, options, Losses::Refused)?;
        if lossy::is_lossy(&env, &dir.0) {
            if has_copies {
                let place = aside.path();
                tracing::error!(
                    "`aidb repair` has dropped entries: this node moves its tables to {} and gets the data anew",
                    place.display()
                );
                aside.move_engine()?;
            } else {
                lossy::unmark(&env, &dir.0)?;
            }
        }

        let open = || open_patiently(&env, || stopping.is_set(), &open);
        let mut opened = open();
        if let Err(error) = &opened
            && has_copies
            && error.damaged_file().is_some()
            && !lost_dir::is_of_log(dir, error)
        {
            let place = aside.path();
            tracing::error!(
                "{error}; to repair that, this node moves its tables to {} and gets the data anew",
                place.display()
            );
            aside.move_engine()?;
            env.reached("server.engine_set_aside");
            opened = open();
        }

        if let Err(error) = &opened
            && has_copies
            && lost_dir::is_of_log(dir, error)
        {
            dir.write(NodeFile::Lost, error.to_string())
                .map_err(|why| Error::new(ErrorKind::Io, format!("{error}; {why}")))?;
        }

        let node = opened?;

        let parse = |text: &str| {
            let (relapses, ended_ms) = text.trim().split_once(' ')?;
            Some(RepairHistory { relapses: relapses.parse().ok()?, ended_ms: ended_ms.parse().ok()? })
        };
        let history = dir.read(NodeFile::Repairs, parse).ok().flatten().unwrap_or_default();
        let state = RepairState { aside_bytes: aside.bytes(), history, ..RepairState::default() };
        let options = may_come_back.then(|| options.clone());
        let has_engine_aside = state.aside_bytes.is_some() && aside.engines().is_ok_and(|engines| !engines.is_empty());
        Ok((node, Repairs { aside, has_engine_aside, options, state: Mutex::<P, _>::new(state) }))
    }
}

/// Takes back the files that are set aside, if they open and have data that the node lacks. Returns false if a later attempt has no use.
pub(super) fn bring_back<P: Platform>(
    dir: &NodeDir<P>,
    aside: &SetAside<P>,
    options: &Options,
    losses: Losses,
) -> Result<bool> {
    aside.finish_return()?;
    let place = aside.path();
    match take_back(&P::current(), &dir.0, aside, options, losses) {
        Ok(true) => tracing::warn!("the tables in {} can be read: this node has taken them back", place.display()),
        Ok(false) => {}
        Err(error) => {
            tracing::warn!("the tables in {} stay there: {error}", place.display());
            // Half a return must not pass for an engine.
            aside.finish_return()?;
            return Ok(error.damaged_file().is_some());
        }
    }
    Ok(true)
}

impl<P: Platform> Membership<P> {
    /// Returns the number of repairs that have ended since the start.
    pub fn repairs(&self) -> u64 {
        self.repairs.state.lock().count
    }

    /// Returns whether each group of this node has a sound and current copy at a connected one.
    pub fn has_healthy_peer(&self) -> bool {
        let members = self.links.members();
        planted!(P::current(), "repair_counts_empty_peer" => {
            return members.others().any(|node| self.state_of(node).is_some_and(|state| state < HealthState::Damaged));
        });
        let healthy: Vec<NodeId> = members.others().filter(|node| self.has_current_data(*node)).collect();
        let Some(metadata) = self.known_metadata() else { return !healthy.is_empty() };

        let mut own_groups = metadata.groups.iter().filter(|placement| placement.is_on(self.number));
        !healthy.is_empty() && own_groups.all(|placement| healthy.iter().any(|node| placement.is_on(*node)))
    }

    fn has_current_data(&self, node: NodeId) -> bool {
        match self.state_of(node) {
            // This state hides that of a node that catches up.
            Some(HealthState::Full) => self.links.vitals(node).is_some_and(|vitals| vitals.behind == 0),
            state => state.is_some_and(HealthState::is_ready),
        }
    }

    /// Describes the damage of this node, and its way out.
    pub(super) fn damage(&self) -> Option<String> {
        if let Some((_, error)) = self.node.raft().shared_log().damage() {
            return Some(error.to_string());
        }
        let state = self.repairs.state.lock().clone();
        let what = match self.node.engine().damage().first() {
            Some(error) => error.to_string(),
            None if state.aside_bytes.is_some() => {
                format!("damaged files wait in {}", self.repairs.aside.path().display())
            }
            None if state.is_under_way => "damaged data is being replaced".to_owned(),
            None => return None,
        };
        Some(format!("{what}; {}", self.repair_in_words(&state)))
    }

    /// Returns the state of the repair, if this node needs one.
    pub fn repair_status(&self) -> Option<RepairStatus> {
        let state = self.repairs.state.lock().clone();
        state.is_under_way.then(|| RepairStatus {
            words: self.repair_in_words(&state),
            groups_left: state.groups_left.unwrap_or(0),
            copied_bytes: state.received - state.received_before,
        })
    }

    fn repair_in_words(&self, state: &RepairState) -> &'static str {
        let is_receiving = state.received_at.is_some_and(|at| P::current().now().since(at) < PART_TIME);
        if state.groups_left == Some(0) && state.aside_bytes.is_none() {
            "the copy is complete, and the damaged files go once no backup or view reads them"
        } else if self.node.raft().is_splicing() {
            "the repair joins the readable parts of several damaged copies"
        } else if !is_receiving
            && !self.has_healthy_peer()
            && state.aside_bytes.is_some()
            && self.repairs.has_engine_aside
        {
            "no healthy node with current data is connected for a repair: start one. If none is left, restore a backup, or run \
             `aidb repair` on the newest directory in damaged/ of each node. If that loses entries, recover the cluster"
        } else if !is_receiving && !self.has_healthy_peer() {
            "no healthy node with current data is connected for a repair: start one, upgrade all nodes, or restore a backup"
        } else if state.lacks_space {
            "the repair lacks space for a copy: free some"
        } else if state.is_pausing {
            "the repair pauses, since this disk has damaged data again: replace it"
        } else {
            "the repair copies the data of other nodes"
        }
    }

    /// Repairs damage until the node ends.
    pub(super) async fn repair(self: Arc<Self>) {
        let mut survey = DamageSurvey::default();
        let mut episode = None;
        loop {
            self.changes.until(|| self.needs_repair() || episode.is_some()).await;
            if let Err(error) = run_blocking::<P, _>(|| self.repair_step(&mut survey, &mut episode))
                && *error.kind() != ErrorKind::Closed
            {
                self.links.warn(format!("the repair tries again: {error}"));
            }
            sleep::<P>(STEP).await;
        }
    }

    pub(super) fn needs_repair(&self) -> bool {
        !self.node.engine().damaged_tables().is_empty() || self.repairs.state.lock().aside_bytes.is_some()
    }

    fn repair_step(&self, survey: &mut DamageSurvey, episode: &mut Option<Episode>) -> Result<()> {
        survey.update(&self.node);
        let has_aside = self.repairs.state.lock().aside_bytes.is_some();
        let lacking =
            (0..self.node.groups()).filter(|group| self.node.raft().lacks_data_of(GroupId::at(*group))).count();
        let lacks_data = lacking > 0;
        if survey.is_empty() && !lacks_data && (!has_aside || self.has_all_copies()) {
            survey.give_order(&self.node, RepairOrder::Copy);
            self.remove_aside()?;
            let has_passed = !has_aside && episode.take().is_some_and(|episode| !episode.has_replaced);
            *episode = None;
            if !has_passed {
                tracing::info!("the repair is complete");
            }
            self.end_episode(has_passed);
            return Ok(());
        }

        if episode.take_if(|episode| survey.generations.last() > Some(&episode.highest)).is_some() {
            self.end_episode(false);
        }
        let episode = episode.get_or_insert_with(|| self.begin_episode(survey));
        self.note_progress(lacking + survey.damaged_groups(&self.node));
        episode.has_replaced |= has_aside || lacks_data || survey.has_replaced();
        if has_aside && lacks_data {
            self.look_aside(episode);
        }

        let mut order = self.next_order(episode, has_aside || !survey.is_empty());
        if order != RepairOrder::Discard {
            episode.is_confirmed = false;
        } else if !episode.is_confirmed {
            // The next step surveys the marks that remain.
            self.node.engine().check_damage_again();
            episode.is_confirmed = true;
            order = RepairOrder::Wait;
        }

        survey.give_order(&self.node, order);
        if order == RepairOrder::Discard {
            self.links
                .warn("the disk has no space for both, so the damaged data is deleted before its copy".to_owned());
            self.remove_aside()?;
        }
        survey.drop_replaced(&self.node)
    }

    fn note_progress(&self, groups_left: usize) {
        let received = self.node.raft().received_bytes();
        let now = P::current().now();
        let mut state = self.repairs.state.lock();
        if received > state.received {
            state.received_at = Some(now);
        }
        state.received = received;
        state.groups_left = Some(groups_left);
    }

    /// Starts the node again if the files that are set aside open by now, and no peer has better data. That start takes them back.
    fn look_aside(&self, episode: &mut Episode) {
        let now = P::current().now();
        let Some(options) = &self.repairs.options else { return };
        if now < episode.aside_due || self.has_healthy_peer() {
            return;
        }

        episode.aside_due = now.after(episode.aside_pause);
        episode.aside_pause = (episode.aside_pause * 2).min(ASIDE_PAUSE_MAX);

        if self.node.could_take_back(&self.repairs.aside, options) {
            tracing::warn!("the tables in {} can be read again", self.repairs.aside.path().display());
            *self.is_replaced.lock() = true;
            self.stopping.set();
        }
    }

    fn begin_episode(&self, survey: &DamageSurvey) -> Episode {
        let env = P::current();
        let copy_bytes = survey.copy_bytes(&self.node);
        let began = env.now();
        let free_bytes = env.disk().free_space(&self.dir.0).unwrap_or(u64::MAX);
        self.node.raft().take_lack_of_space();
        let mut state = self.repairs.state.lock();
        state.is_under_way = true;
        state.received = self.node.raft().received_bytes();
        state.received_before = state.received;
        let resumes = began.after(state.history.begin(env.wall().0 / 1000));
        let is_tight = free_bytes < copy_bytes + state.aside_bytes.unwrap_or(0);
        Episode {
            began,
            resumes,
            highest: self.node.highest_generation(),
            is_tight,
            retries: began,
            is_confirmed: false,
            has_replaced: false,
            aside_due: began.after(ASIDE_PAUSE_MIN),
            aside_pause: ASIDE_PAUSE_MIN,
        }
    }

    /// `has_passed` says that the errors have ended without any change of the data.
    fn end_episode(&self, has_passed: bool) {
        let mut state = self.repairs.state.lock();
        state.is_under_way = false;
        state.groups_left = None;
        if has_passed {
            // The files have passed their checks again, so the disk has damaged nothing.
            state.history.relapses = state.history.relapses.saturating_sub(1);
            return;
        }

        state.history.ended_ms = P::current().wall().0 / 1000;
        state.count += 1;
        let text = format!("{} {}\n", state.history.relapses, state.history.ended_ms);
        drop(state);
        self.dir.write(NodeFile::Repairs, text).unwrap_or_else(|why| self.links.warn(why));
    }

    fn next_order(&self, episode: &mut Episode, has_damaged_files: bool) -> RepairOrder {
        let now = P::current().now();
        if self.node.raft().take_lack_of_space() {
            episode.is_tight = true;
            episode.retries = now.after(SPACE_PAUSE);
        }

        let mut state = self.repairs.state.lock();
        state.lacks_space = now < episode.retries;
        state.is_pausing = now < episode.resumes;
        drop(state);

        let wants_space = has_damaged_files && (episode.is_tight || self.node.raft().is_full());
        planted!(P::current(), "repair_discards_last_copy" => if has_damaged_files { return RepairOrder::Discard });
        match () {
            () if now < episode.resumes || wants_space && now.since(episode.began) < GOSSIP_TIME => RepairOrder::Wait,
            () if wants_space
                && (0..self.node.groups()).all(|group| self.has_majority_elsewhere(group, HealthState::is_ready)) =>
            {
                // Compactions free the space meanwhile.
                episode.retries = now.after(STEP * 5);
                RepairOrder::Discard
            }
            () if now < episode.retries => RepairOrder::Wait,
            () => RepairOrder::Copy,
        }
    }

    fn remove_aside(&self) -> Result<()> {
        if self.repairs.state.lock().aside_bytes.is_some() {
            self.repairs.aside.remove()?;
            self.repairs.state.lock().aside_bytes = None;
        }
        Ok(())
    }
}
