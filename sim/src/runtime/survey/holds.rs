//! [`HoldSurvey`]: the messages and thread positions that precede each state change of a protocol.
//!
//! Every switch point on a node is a possible delay point. It is identified by the thread's last two call sites, which
//! tells the callers of a shared helper apart, and by the number of switch points since, which separates a lock from
//! its unlock. Only the last visit before a state change is kept, because the shortest delay disturbs the run least.

use super::{REQUESTED, Surveys, hash_site};
use crate::base::trace::mix;
use crate::fault::At;
use crate::runtime::scheduler::Core;
use crate::runtime::world::World;
use aidb_engine::base::hash::{Map, hash64};
use std::any::Any;
use std::cell::RefCell;
use std::panic::Location;
use std::rc::Rc;

/// Switch points further than this from a call site count as one position, so that a loop does not create new ones.
const SWITCH_POINTS_MAX: u64 = 3;

/// What a survey needs to know about the protocol under test.
#[derive(Clone, Copy)]
pub struct Protocol {
    /// Names the state change that an event from `hooks::observe` announces, if any.
    pub state_change: fn(&dyn Any) -> Option<&'static str>,
    /// Returns a number that identifies the type of a frame between nodes.
    pub frame_type: fn(&bytes::Bytes) -> u64,
}

/// A message or a thread that can be held until after the next state change.
#[derive(Clone, Copy, Debug)]
pub struct Hold {
    /// A frame or a switch point.
    pub at: At,
    /// Equal for holds that are considered equivalent.
    pub(crate) class: u64,
    pub(crate) start_ns: u64,
    pub change_ns: u64,
}

#[derive(Clone, Copy, Default)]
struct ThreadPosition {
    sites: [u64; 2],
    switch_points: u64,
}

struct Visit {
    at: At,
    /// The thread position or the frame type.
    what: u64,
    fiber: u32,
    ns: u64,
}

/// Collects the [`Hold`]s of one run.
pub struct HoldSurvey {
    protocol: Protocol,
    /// Indexed by fiber.
    positions: Vec<ThreadPosition>,
    /// The latest visits since the last state change, by position and node or by frame type and link.
    visits: Map<u64, Visit>,
    holds: Vec<Hold>,
}

impl HoldSurvey {
    /// Surveys the world that `run` creates.
    pub fn record<R>(protocol: Protocol, run: impl FnOnce() -> R) -> (R, Vec<Hold>) {
        let survey = HoldSurvey { protocol, positions: Vec::new(), visits: Map::default(), holds: Vec::new() };
        let survey = Rc::new(RefCell::new(survey));
        REQUESTED.set(Surveys { disk: None, holds: Some(Rc::clone(&survey)) });
        (run(), std::mem::take(&mut survey.borrow_mut().holds))
    }

    fn position(&mut self, fiber: u32) -> &mut ThreadPosition {
        let index = fiber as usize;
        if index >= self.positions.len() {
            self.positions.resize(index + 1, ThreadPosition::default());
        }
        &mut self.positions[index]
    }
}

impl World {
    /// Records the source line from which fiber `me` called the environment.
    #[inline]
    #[track_caller]
    pub(crate) fn survey_call_site(&self, me: u32) {
        let Some(survey) = &self.surveys.holds else { return };
        let mut survey = survey.borrow_mut();
        let position = survey.position(me);
        *position = ThreadPosition { sites: [position.sites[1], hash_site(Location::caller())], switch_points: 0 };
    }

    /// Records that fiber `me` could have been delayed at the current switch point.
    #[inline]
    pub(crate) fn survey_switch_point(&self, core: &Core, me: u32) {
        let Some(survey) = &self.surveys.holds else { return };
        let thread = &core.threads[me as usize];
        if thread.node == 0 || thread.queued.is_some() {
            return;
        }

        let mut survey = survey.borrow_mut();
        let position = survey.position(me);
        position.switch_points = SWITCH_POINTS_MAX.min(position.switch_points + 1);
        let what = position.sites.into_iter().fold(position.switch_points, mix);
        let visit = Visit { at: At::Point(core.points), what, fiber: me, ns: core.now_ns };
        survey.visits.insert(mix(what, thread.node.into()), visit);
    }

    /// Records the frame that is about to be sent. A TCP segment has no `frame`, and is classified by its sender's last
    /// call site.
    pub(crate) fn survey_frame(&self, core: &Core, (from, to): (u8, u8), frame: Option<&bytes::Bytes>) {
        if let Some(survey) = &self.surveys.disk {
            survey.borrow_mut().found.frames += u64::from(core.faults.faults_on);
        }
        let (Some(survey), Some(fiber)) = (&self.surveys.holds, self.running()) else { return };
        if core.nodes().filter(|node| [from, to].contains(node)).count() < 2 {
            return;
        }

        let mut survey = survey.borrow_mut();
        let what = frame.map_or(survey.position(fiber).sites[1], survey.protocol.frame_type);
        let at = At::Frame { from, to, n: core.faults.frames_sent((from, to)) };
        survey.visits.insert(mix(mix(what, from.into()), to.into()), Visit { at, what, fiber, ns: core.now_ns });
    }

    /// If fiber `me` announces a state change with `event`, turns the visits since the previous one into holds.
    pub(crate) fn survey_event(&self, me: u32, event: &dyn Any) {
        let Some(survey) = &self.surveys.holds else { return };
        let survey = &mut *survey.borrow_mut();
        let Some(change) = (survey.protocol.state_change)(event) else { return };
        let core = self.core.borrow();
        if !core.faults.faults_on {
            return;
        }

        let node = core.threads[me as usize].node;
        for (_, visit) in survey.visits.drain() {
            let is_local = core.threads[visit.fiber as usize].node == node;
            let is_receiver = match visit.at {
                At::Frame { to, .. } => to == node,
                // Holding the thread that makes the change would only postpone the change.
                _ if visit.fiber == me => continue,
                _ => false,
            };
            let class = mix(hash64(change.as_bytes(), visit.what), u64::from(is_local) + 2 * u64::from(is_receiver));
            survey.holds.push(Hold { at: visit.at, class, start_ns: visit.ns, change_ns: core.now_ns });
        }
    }
}
