//! Repair: a node replaces its damaged data by snapshots of the other nodes.
//!
//! | damaged | remedy |
//! |---|---|
//! | a table or value file of an open engine | the groups in it get new generations, see `cluster::repair` |
//! | an engine that does not open | its files go [aside](SetAside). A new engine gets all groups, from the log or by snapshots |
//! | the log or a small file | see `lost_dir` |
//!
//! **Invariant:** no damaged data is deleted before a healthy copy has replaced it. Without space for both, it is deleted only while each
//! group has a healthy majority elsewhere. **Tripped by** `repair_discards_last_copy`.
//!
//! The file `REPAIRS` has the two numbers of the [`RepairHistory`], so that a failing disk stays known after a restart.

use std::sync::Arc;
use std::time::Duration;

use super::node_dir::{NodeDir, NodeFile};
use super::{Membership, lost_dir};
use crate::base::health::{HealthState, RepairHistory};
use crate::base::{Error, ErrorKind, Result};
use crate::cluster::Node;
use crate::cluster::repair::DamageSurvey;
use crate::env::{Disk, Mono, Mutex, insist};
use crate::lsm::set_aside::SetAside;
use crate::planted;
use crate::raft::{Generation, GroupId, RepairOrder};
use crate::runtime::Platform;
use crate::runtime::tasks::{run_blocking, sleep};

const STEP: Duration = Duration::from_millis(200);
/// Nothing is discarded so soon after the damage was found. By then, nodes that were damaged together know of each other.
const GOSSIP_TIME: Duration = Duration::from_secs(3);
/// The pause after a copy that has found no space.
const SPACE_PAUSE: Duration = Duration::from_secs(30);

/// The state of a node's repairs.
pub(super) struct Repairs<P: Platform> {
    aside: SetAside<P>,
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
}

impl<P: Platform> Repairs<P> {
    pub(super) fn open(dir: &NodeDir<P>, aside: SetAside<P>) -> Repairs<P> {
        let parse = |text: &str| {
            let (relapses, ended_ms) = text.trim().split_once(' ')?;
            Some(RepairHistory { relapses: relapses.parse().ok()?, ended_ms: ended_ms.parse().ok()? })
        };
        let history = dir.read(NodeFile::Repairs, parse).ok().flatten().unwrap_or_default();
        Repairs {
            state: Mutex::<P, _>::new(RepairState { aside_bytes: aside.bytes(), history, ..RepairState::default() }),
            aside,
        }
    }
}

/// Opens a node that has copies elsewhere. A damaged engine gives way to an empty one. Damage of the log is left for the next start.
pub(super) fn open_despite_damage<P: Platform>(
    dir: &NodeDir<P>,
    aside: &SetAside<P>,
    open: impl Fn() -> Result<Node<P>>,
) -> Result<Node<P>> {
    let open = || {
        open().or_else(|error| {
            if error.damaged_file().is_some() && !error.is_corruption() { insist(&open) } else { Err(error) }
        })
    };
    let opened = match open() {
        Err(error) if error.damaged_file().is_some() && !lost_dir::is_of_log(dir, &error) => {
            tracing::error!(
                "{error}; to repair that, this node moves its tables to {} and gets the data anew",
                aside.path().display()
            );
            aside.move_engine()?;
            P::current().reached("server.engine_set_aside");
            open()
        }
        opened => opened,
    };
    if let Err(error) = &opened
        && lost_dir::is_of_log(dir, error)
    {
        dir.write(NodeFile::Lost, error.to_string())
            .map_err(|why| Error::new(ErrorKind::Io, format!("{error}; {why}")))?;
    }
    opened
}

impl<P: Platform> Membership<P> {
    /// Returns the number of repairs that have ended since the start.
    pub fn repairs(&self) -> u64 {
        self.repairs.state.lock().count
    }

    /// Returns whether a connected node knows of no damage in its data.
    pub fn has_healthy_peer(&self) -> bool {
        self.links.members().others().any(|node| self.state_of(node).is_some_and(|state| state < HealthState::Damaged))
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
        let way_out = match () {
            () if !self.has_healthy_peer() => {
                "no healthy node is connected for a repair: start one, or restore a backup"
            }
            () if state.lacks_space => "the repair lacks space for a copy: free some",
            () => "the repair copies the data of other nodes",
        };
        Some(format!("{what}; {way_out}"))
    }

    /// Repairs damage until the node ends.
    pub(super) async fn repair(self: Arc<Self>) {
        let (mut survey, mut episode) = (DamageSurvey::default(), None);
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
        let lacks_data = (0..self.node.groups()).any(|group| self.node.raft().lacks_data_of(GroupId::at(group)));
        if survey.is_empty() && !lacks_data && (!has_aside || self.has_all_copies()) {
            survey.give_order(&self.node, RepairOrder::Copy);
            self.remove_aside()?;
            *episode = None;
            tracing::info!("the repair is complete");
            self.end_episode();
            return Ok(());
        }
        if episode.take_if(|episode| survey.generations.last() > Some(&episode.highest)).is_some() {
            self.end_episode();
        }
        let episode = episode.get_or_insert_with(|| self.begin_episode(survey));
        let order = self.next_order(episode, has_aside || !survey.is_empty());
        survey.give_order(&self.node, order);
        if order == RepairOrder::Discard {
            self.links
                .warn("the disk has no space for both, so the damaged data is deleted before its copy".to_owned());
            self.remove_aside()?;
        }
        survey.drop_replaced(&self.node)
    }

    fn begin_episode(&self, survey: &DamageSurvey) -> Episode {
        let (env, copy_bytes) = (P::current(), survey.copy_bytes(&self.node));
        let (began, free_bytes) = (env.now(), env.disk().free_space(&self.dir.0).unwrap_or(u64::MAX));
        self.node.raft().take_lack_of_space();
        let mut state = self.repairs.state.lock();
        state.is_under_way = true;
        let resumes = began.after(state.history.begin(env.wall().0 / 1000));
        let is_tight = free_bytes < copy_bytes + state.aside_bytes.unwrap_or(0);
        Episode { began, resumes, highest: self.node.highest_generation(), is_tight, retries: began }
    }

    fn end_episode(&self) {
        let mut state = self.repairs.state.lock();
        (state.history.ended_ms, state.is_under_way, state.count) =
            (P::current().wall().0 / 1000, false, state.count + 1);
        let text = format!("{} {}\n", state.history.relapses, state.history.ended_ms);
        drop(state);
        self.dir.write(NodeFile::Repairs, text).unwrap_or_else(|why| self.links.warn(why));
    }

    fn next_order(&self, episode: &mut Episode, has_damaged_files: bool) -> RepairOrder {
        let now = P::current().now();
        if self.node.raft().take_lack_of_space() {
            (episode.is_tight, episode.retries) = (true, now.after(SPACE_PAUSE));
        }
        self.repairs.state.lock().lacks_space = now < episode.retries;
        let wants_space = has_damaged_files && (episode.is_tight || self.node.raft().is_full());
        planted!(P::current(), "repair_discards_last_copy" => if has_damaged_files { return RepairOrder::Discard });
        match () {
            () if now < episode.resumes || wants_space && now.since(episode.began) < GOSSIP_TIME => RepairOrder::Wait,
            () if wants_space && (0..self.node.groups()).all(|group| self.has_majority_elsewhere(group)) => {
                // Compactions free the space meanwhile.
                episode.retries = now.after(STEP * 5);
                RepairOrder::Discard
            }
            () if now < episode.retries => RepairOrder::Wait,
            () => RepairOrder::Copy,
        }
    }

    /// Returns whether other nodes with healthy copies are a majority of a group's voters.
    fn has_majority_elsewhere(&self, group: usize) -> bool {
        let voters = match self.reached_leader(group) {
            Some(leader) if leader == self.number => Some(self.own_voters(group)),
            leader => leader
                .and_then(|leader| self.links.view_of(leader, GroupId::at(group)))
                .map(|view| [view.voters, view.former_voters]),
        };
        let is_healthy = |node: &&_| **node != self.number && self.state_of(**node).is_some_and(HealthState::is_ready);
        let is_majority = |voters: &[_]| voters.iter().filter(is_healthy).count() > voters.len() / 2;
        voters.is_some_and(|[voters, former]| is_majority(&voters) && (former.is_empty() || is_majority(&former)))
    }

    fn remove_aside(&self) -> Result<()> {
        if self.repairs.state.lock().aside_bytes.is_some() {
            self.repairs.aside.remove()?;
            self.repairs.state.lock().aside_bytes = None;
        }
        Ok(())
    }
}
