//! State that survives the simulated process: the history, each client's progress and any violation.
//!
//! The fibers and the test body share this state on one OS thread. It is never borrowed across an environment call.
//!
//! A [`Subject`] is the component that a profile tests, and defines its own history and process. This module holds what
//! all subjects share: the plan, progress and recorded errors.

use super::Counts;
use super::steps::{Ending, Segment, Step, StepId, split};
use crate::check::errors::Complaint;
use crate::check::evidence::{Stop, Time};
use aidb::env::Env;
use aidb::{Error, ErrorKind, Result};
use aidb_sim::runtime::env::tell;
use aidb_sim::{Harness, Simulated, Violation};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// How many more steps a client attempts after a write has failed.
const STEPS_AFTER_WRITE_FAILURE: u32 = 2;
/// How many times to try an operation that fails with transient errors.
pub(super) const ATTEMPTS: u32 = 6;

/// The system under test, with its profile-specific run state.
pub(super) trait Subject: Sized + 'static {
    /// The workload type.
    type Workload: Clone;
    /// A client operation.
    type Op: Clone + std::fmt::Debug;
    /// How a process ends.
    type End: Ending;
    /// The record of client calls and their results.
    type History;
    /// Profile-specific constant data.
    type Fixed;
    /// Profile-specific mutable state.
    type Own;

    /// The name used for the subject in messages.
    const NAME: &'static str;
    /// Maximum number of times that one process opens the subject.
    const OPENINGS_MAX: u32;

    /// Returns the steps of `workload`.
    fn steps(workload: &Self::Workload) -> &[Step<Self::Op, Self::End>];

    /// Returns the initial state for running `workload`.
    fn begin(workload: &Self::Workload) -> (Self::Fixed, Self::History, Self::Own);

    /// Advances the logical clock and returns the new timestamp.
    fn tick(history: &mut Self::History) -> Time;

    /// Records an error that a call returned.
    fn on_error(_state: &mut State<Self>, _error: &Error) {}

    /// Opens the subject, checks recovery, serves the clients, and closes or drops it. Returns whether the process is
    /// done.
    fn serve_once(env: &Env, shared: &Shared<Self>) -> bool;

    /// Returns whether the same process reopens the subject after a failure, instead of exiting.
    fn same_process(state: &State<Self>) -> bool;

    /// Runs the process one last time, without faults: all data is read and checked, and `finished` is set.
    fn finish(env: &Env, shared: &Shared<Self>);

    /// Called between two processes if the first one finished its segment.
    fn between(_harness: &mut Harness, _shared: &Shared<Self>, _end: Self::End) {}

    /// Runs before the last incarnation, when the faults have stopped.
    fn before_last() {}

    /// Records how an incarnation ended. Returns the violation unless corruption explains it.
    fn survived(_: &mut State<Self>, _: &Harness) -> Option<Violation> {
        None
    }

    /// Returns whether the workload deliberately corrupted files.
    fn tampered(_state: &State<Self>) -> bool {
        false
    }

    /// Returns whether something other than disk corruption explains a failure to open.
    fn is_exempt(_state: &State<Self>) -> bool {
        false
    }

    /// Checks the files on disk. Called only if the last incarnation was able to read all data.
    fn check_files(_harness: &mut Harness, _shared: &Shared<Self>) {}

    /// Returns a hash of the content.
    fn state_hash(state: &State<Self>) -> u64;
}

/// Data that stays constant during a run.
pub(super) struct Plan<S: Subject> {
    pub(super) workload: S::Workload,
    pub(super) segments: Vec<Segment<S::Op, S::End>>,
    pub(super) fixed: S::Fixed,
}

/// Mutable run state.
pub(super) struct State<S: Subject> {
    pub(super) history: S::History,
    /// The most severe stop since the last verified recovery.
    pub(super) stop: Option<Stop>,
    pub(super) segment: usize,
    /// How many steps each client has started in the current segment.
    steps_started: Vec<usize>,
    pub(super) violation: Option<Violation>,
    /// When a write first failed since the last open.
    pub(super) write_failed_at: Option<Time>,
    pub(super) complaints: Vec<Complaint>,
    /// Whether corruption prevents the subject from being opened or read.
    pub(super) unavailable: bool,
    /// Whether the final open could read all data.
    pub(super) finished: bool,
    /// How many of the faults injected so far can make a sync fail.
    pub(super) sync_failures: usize,
    pub(super) counts: Counts,
    pub(super) own: S::Own,
}

/// The plan and mutable state that a run's fibers share.
pub(super) struct Shared<S: Subject> {
    plan: Rc<Plan<S>>,
    state: Rc<RefCell<State<S>>>,
}

impl<S: Subject> Clone for Shared<S> {
    fn clone(&self) -> Shared<S> {
        Shared { plan: Rc::clone(&self.plan), state: Rc::clone(&self.state) }
    }
}

impl<S: Subject> Shared<S> {
    pub(super) fn new(workload: &S::Workload) -> Shared<S> {
        let (fixed, history, own) = S::begin(workload);
        let plan = Plan { workload: workload.clone(), segments: split(S::steps(workload)), fixed };
        let state = State {
            history,
            stop: None,
            segment: 0,
            steps_started: vec![0; plan.segments[0].clients.len()],
            violation: None,
            write_failed_at: None,
            complaints: Vec::new(),
            unavailable: false,
            finished: false,
            sync_failures: 0,
            counts: Counts::default(),
            own,
        };
        Shared { plan: Rc::new(plan), state: Rc::new(RefCell::new(state)) }
    }

    pub(super) fn plan(&self) -> &Plan<S> {
        &self.plan
    }

    /// Runs `body` on the state.
    pub(super) fn with<R>(&self, body: impl FnOnce(&mut State<S>) -> R) -> R {
        body(&mut self.state.borrow_mut())
    }

    pub(super) fn tick(&self) -> Time {
        self.with(|state| S::tick(&mut state.history))
    }

    /// Records a violation, unless there already is one.
    pub(super) fn fail(&self, kind: &str, message: String) {
        self.with(|state| {
            state.violation.get_or_insert_with(|| Violation { kind: kind.into(), message });
        });
    }

    /// Records a violation unless `call` returned what the model expects.
    pub(super) fn expect<T: PartialEq + std::fmt::Debug>(&self, call: &str, found: T, expected: T) {
        if found != expected {
            let (found, expected) = (format!("{found:?}"), format!("{expected:?}"));
            self.fail("wrong-report", format!("{call}: expected {expected:.300}, but found {found:.300}"));
        }
    }

    pub(super) fn failed(&self) -> bool {
        self.with(|state| state.violation.is_some())
    }

    /// Records an error, to be matched against the injected faults when the run ends.
    pub(super) fn record_error(&self, what: impl FnOnce() -> String, error: &Error) {
        let what = what();
        tell(|| format!("{what}: {error}"));
        self.with(|state| {
            state.complaints.push(Complaint::new(what, error));
            S::on_error(state, error);
        });
    }

    /// Records a write failure, after which each client attempts only a few more steps.
    pub(super) fn note_write_failure(&self) {
        self.with(|state| {
            let at = S::tick(&mut state.history);
            state.write_failed_at.get_or_insert(at);
        });
    }

    /// Runs one incarnation, which executes the current segment's remaining steps.
    ///
    /// After a failed write the subject is closed and opened again, by another process or by the same one. The
    /// difference matters: data that failed to sync remains visible to the same process, but is lost for
    /// the next one.
    pub(super) fn serve(&self, env: &Env) {
        for opening in 1.. {
            let done = S::serve_once(env, self);
            let should_reopen =
                opening < S::OPENINGS_MAX && self.with(|state| S::same_process(state) && !state.unavailable);
            if done || self.failed() || !should_reopen {
                return;
            }
        }
    }

    /// Runs each client on a separate fiber, using `client` to create it and `step` to execute its steps.
    pub(super) fn run_clients<C: 'static>(
        &self,
        env: &Env,
        client: impl Fn(u8) -> C,
        step: fn(&mut C, StepId, &S::Op),
    ) {
        let spawn = |number| {
            let shared = self.clone();
            let mut client = client(number as u8);
            let run = move || shared.each_step(number, |id, op| step(&mut client, id, op));
            env.spawn_local(format!("client {number}"), run)
        };
        let joins: Vec<_> = (0..self.plan().segments[0].clients.len()).map(spawn).collect();
        for join in joins {
            join.join();
        }
    }

    /// Runs `client`'s remaining steps in the current segment.
    fn each_step(&self, client: usize, mut step: impl FnMut(StepId, &S::Op)) {
        let mut steps_since_failure = 0;
        loop {
            let next = self.with(|state| {
                if state.violation.is_some() || steps_since_failure > STEPS_AFTER_WRITE_FAILURE {
                    return None;
                }
                steps_since_failure += u32::from(state.write_failed_at.is_some());
                let step = self.plan().segments[state.segment].clients[client].get(state.steps_started[client])?;
                state.steps_started[client] += 1;
                state.counts.operations += 1;
                Some(step)
            });
            let Some((id, op)) = next else { return };
            tell(|| format!("step {id} begins: {op:?}"));
            let complaints = self.with(|state| state.complaints.len());
            step(*id, op);
            let failed = self.with(|state| state.complaints.len()) > complaints;
            tell(|| format!("step {id} {}", if failed { "has failed" } else { "is done" }));
        }
    }

    /// Calls `leave` with true to close the subject, or false to drop it. Returns whether all steps of the segment were
    /// started; the run then continues with the next segment.
    pub(super) fn end_opening(&self, leave: impl FnOnce(bool)) -> bool {
        let segment = &self.plan().segments[self.with(|state| state.segment)];
        let all_started = |(steps, started): (&Vec<_>, &usize)| *started >= steps.len();
        let done = self.with(|state| segment.clients.iter().zip(&state.steps_started).all(all_started));
        leave(segment.end.close() || !done);
        if done {
            self.with(|state| {
                state.segment += 1;
                state.steps_started.fill(0);
            });
        }
        done
    }

    /// Calls `call` up to [`ATTEMPTS`] times, recording each error. Gives up early on errors that satisfy `is_permanent`.
    pub(super) fn retry<T>(
        &self,
        env: &Env,
        what: &str,
        is_permanent: impl Fn(&Error) -> bool,
        mut call: impl FnMut() -> Result<T>,
    ) -> Option<T> {
        for _ in 0..ATTEMPTS {
            match call() {
                Ok(done) => return Some(done),
                Err(error) => {
                    self.record_error(|| what.into(), &error);
                    if is_permanent(&error) {
                        self.with(|state| state.unavailable = true);
                        return None;
                    }
                }
            }
            env.sleep(Duration::from_millis(10));
        }
        None
    }

    /// Records the result of closing the subject, or `None` if it was dropped. After a successful close, runs
    /// `on_close` and returns true.
    pub(super) fn record_shutdown(&self, closed: Option<Result<()>>, on_close: impl FnOnce(&mut State<S>)) -> bool {
        let closed =
            closed.is_some_and(|closed| closed.map_err(|error| self.record_error(|| "close".into(), &error)).is_ok());
        if closed {
            self.with(on_close);
        }
        self.with(|state| state.stop = state.stop.max(Some(if closed { Stop::Close } else { Stop::Process })));
        closed
    }
}

/// Returns whether an open error is permanent, meaning that no transient disk or archive fault explains it.
pub(super) fn is_permanent(error: &Error) -> bool {
    !matches!(error.kind(), ErrorKind::Io | ErrorKind::NoSpace | ErrorKind::Poisoned | ErrorKind::Remote)
}
