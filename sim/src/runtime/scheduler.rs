//! The scheduler: tracks runnable and blocked threads and simulated time, and picks the next thread to run.
//!
//! It is plain data without control flow. [`crate::runtime::world`] owns it in a `RefCell` and never holds the borrow
//! while fibers switch.
//!
//! **Invariants:** a fiber's state is `Runnable` if and only if it is in `runnable`, or in `paused` while its node is
//! paused. At most one fiber is `Running`. Every timer records which `wait` it belongs to, and is ignored once that
//! wait is over. Time never decreases.

use crate::base::chooser::{Chooser, Stream, roll, roll_at};
use crate::base::trace::{Event, Trace};
use crate::fault::Faults;
use crate::runtime::call_sites::CallSites;
use crate::runtime::config::{Schedule, Switch, WorldConfig};
use crate::runtime::exemptions::Exemptions;
use crate::runtime::fiber::Fiber;
use crate::runtime::probes::Probes;
use aidb_engine::base::hash::Map;
use aidb_env::ThreadMarks;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

/// The number of nodes that every world has room for. Only a service test can have more.
pub const NODES_MAX: usize = 7;

/// Why a fiber is blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    Lock {
        lock: u32,
        owner: u32,
    },
    Read {
        lock: u32,
    },
    Write {
        lock: u32,
    },
    Condvar {
        condvar: u32,
    },
    Join {
        fiber: u32,
    },
    Sleep,
    Disk,
    Archive,
    InjectedDelay,
    /// The fiber's node is paused.
    Pause,
    /// Waiting for a network frame.
    Frame,
    /// Waiting for its future to be woken.
    Task,
    /// Waiting for the process on `node` to exit.
    Node {
        node: u8,
    },
}

impl Reason {
    fn is_lock(self) -> bool {
        matches!(self, Reason::Lock { .. } | Reason::Read { .. } | Reason::Write { .. })
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum State {
    #[default]
    Runnable,
    Running,
    Blocked(Reason),
    Ended,
}

/// Identifies a process by its node and incarnation number. Each process start is a new incarnation, counted from 1
/// across all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// 0 if there is only one node, and for fibers outside the nodes.
    pub node: u8,
    pub incarnation: u64,
}

/// One simulated thread.
#[derive(Default)]
pub(crate) struct Thread {
    pub(crate) name: String,
    pub(crate) node: u8,
    pub(crate) fiber: Option<Fiber>,
    pub(crate) state: State,
    pub(crate) panicked: bool,
    /// A generation counter for the fiber's waits. A timer from an earlier generation is stale.
    pub(crate) wait: u64,
    /// The condition variable that the fiber is waiting on, and its ticket in the queue. Set before the mutex is
    /// released.
    pub(crate) queued: Option<(u32, u64)>,
    pub(crate) timed_out: bool,
    /// The earliest timer deadline registered while polling the fiber's future.
    pub(crate) poll_deadline_ns: Option<u64>,
    pub(crate) marks: ThreadMarks,
    /// What `Env::code_id` returns on this thread.
    pub(crate) code_id: Option<u64>,
    priority: u64,
}

#[derive(Default)]
enum Policy {
    #[default]
    Calm,
    Random {
        one_in: u64,
    },
    Priority {
        changes: Vec<u64>,
        lowest: u64,
    },
    Explicit {
        switches: Vec<Switch>,
        next: usize,
    },
}

/// Why the world stops running fibers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    Crash,
    Violation,
}

/// A timer, as (deadline, tie-breaker, fiber, wait generation).
type Timer = Reverse<(u64, u64, u32, u64)>;

#[derive(Default)]
pub struct Core {
    seed: u64,
    pub(crate) trace: Trace,
    pub(crate) chooser: Chooser,
    pub faults: Faults,
    pub exemptions: Exemptions,
    pub(crate) threads: Vec<Thread>,
    /// The marks of code that runs outside any fiber.
    pub(crate) body_marks: ThreadMarks,
    /// The threads that have not exited, in spawn order. This avoids scanning `threads`, because a server spawns
    /// thousands of short-lived ones.
    pub(crate) live: Vec<u32>,
    runnable: Vec<u32>,
    /// For each paused node, the fibers that can run when it resumes.
    paused: Vec<Option<Vec<u32>>>,
    pub(crate) current: Option<u32>,
    pub(crate) chosen: Option<u32>,
    timers: BinaryHeap<Timer>,
    timer_count: u64,
    pub now_ns: u64,
    tick_ns: u64,
    pub(crate) points: u64,
    steps_max: u64,
    pub(crate) stop: Option<Stop>,
    policy: Policy,
    record_switches: bool,
    pub(crate) switches: Vec<Switch>,
    pub(crate) lock_ids_assigned: u32,
    queue_count: u64,
    /// The number of fibers blocked on a lock.
    pub(crate) waiting_on_locks: u32,
    /// Whether a waiting writer blocks new readers.
    pub(crate) writers_first: bool,
    pub(crate) wall_start_us: u64,
    pub wall_peak_us: u64,
    /// The sum of all forward wall-clock jumps.
    pub(crate) wall_jumps_us: u64,
    /// Lower bound on the database's expiry clock.
    pub(crate) expiry_seen_us: u64,
    /// The latest expiry clock reading since the database was opened, and the uptime at which it was taken.
    pub(crate) expiry_read: Option<(u64, u64)>,
    pub(crate) coverage_points: BTreeSet<&'static str>,
    pub(crate) probes: Probes,
    pub(crate) call_sites: CallSites,
    /// The number of processes started.
    pub(crate) incarnations: u64,
    /// Each node's latest incarnation number, or 0 if it was never started.
    pub started: Vec<u64>,
    /// Set for each crashed node until its supervisor notices. The value is true for a power loss.
    pub(crate) crashed: Vec<Option<bool>>,
    /// Node names, starting with node 1. Empty if the nodes are unnamed.
    pub(crate) names: Vec<String>,
    buggify_calls: Map<&'static str, u64>,
    faults_traced: usize,
}

/// Returns the date at which a run starts, in microseconds since 1970.
pub(crate) fn wall_start_us(seed: u64) -> u64 {
    1_700_000_000_000_000 + roll(seed, "wall", 0) % 100_000_000_000_000
}

impl Core {
    pub(crate) fn new(config: &WorldConfig, nodes: usize) -> Core {
        let seed = config.seed;
        let policy = match &config.schedule {
            Schedule::BySeed => policy_by_seed(seed),
            Schedule::Calm => Policy::Calm,
            Schedule::Random { one_in } => Policy::Random { one_in: u64::from((*one_in).max(1)) },
            Schedule::Priority { changes, horizon } => priority_policy(seed, *changes, *horizon),
            Schedule::Explicit(list) => {
                let mut switches = list.clone();
                switches.sort_unstable();
                Policy::Explicit { switches, next: 0 }
            }
        };

        let mut faults = Faults::new(seed, &config.faults, &config.plan, &config.also, nodes);
        faults.is_application_test = config.is_application_test;
        Core {
            seed,
            trace: Trace::new(config.record_trace),
            chooser: Chooser::new(seed, &config.chooser),
            faults,
            paused: vec![None; nodes + 1],
            started: vec![0; nodes + 1],
            crashed: vec![None; nodes + 1],
            tick_ns: [40, 100, 250, 1000, 10_000][roll(seed, "tick", 0) as usize % 5],
            steps_max: config.steps_max,
            policy,
            record_switches: config.record_switches,
            writers_first: roll(seed, "writers first", 0) & 1 == 0,
            wall_start_us: wall_start_us(seed),
            ..Core::default()
        }
    }

    /// Records an event for the current fiber.
    #[inline]
    pub(crate) fn event(&mut self, event: Event, a: u64, b: u64) {
        self.trace.add(self.now_ns, self.current, event, (a, b), String::new);
    }

    /// Records an event with a human-readable note.
    #[inline]
    pub(crate) fn event_named(&mut self, event: Event, a: u64, b: u64, note: impl FnOnce() -> String) {
        self.trace.add(self.now_ns, self.current, event, (a, b), note);
    }

    /// Records an annotation, which appears in the trace but does not affect the hash.
    pub(crate) fn annotate(&mut self, event: Event, note: impl FnOnce() -> String) {
        self.trace.annotate(self.now_ns, self.current, event, note);
    }

    /// Records an event for each fault that has fired since the previous call.
    #[inline]
    pub(crate) fn trace_faults(&mut self) {
        while let Some(fired) = self.faults.fired.get(self.faults_traced).copied() {
            self.faults_traced += 1;
            let node = self.current.map_or(0, |fiber| self.threads[fiber as usize].node);
            let text = self.trace.recording.then(|| fired.describe(node, &self.names) + &self.locate(&fired, node));
            self.event_named(Event::Fault, self.faults_traced as u64, fired.hash(), || text.unwrap_or_default());

            // Only multi-node runs use exemptions.
            let started: Vec<u8> = self.nodes().collect();
            if !started.is_empty() {
                self.exemptions.add_fault(fired.fault, node, &started, self.now_ns);
            }
        }
    }

    pub(crate) fn add_thread(&mut self, node: u8, name: String, fiber: Fiber) -> u32 {
        let id = u32::try_from(self.threads.len()).expect("fewer than 2^32 threads");
        let priority = roll(self.seed, "priority", u64::from(id)) | 1 << 63;
        self.threads.push(Thread { name, node, fiber: Some(fiber), priority, ..Thread::default() });
        self.live.push(id);
        self.runnable.push(id);
        id
    }

    /// Records that a thread has ended.
    pub(crate) fn end(&mut self, fiber: u32) {
        self.threads[fiber as usize].state = State::Ended;
        self.live.retain(|other| *other != fiber);
    }

    pub(crate) fn live_threads(&self) -> impl Iterator<Item = (u32, &Thread)> {
        self.live.iter().map(|fiber| (*fiber, &self.threads[*fiber as usize]))
    }

    /// Advances time when the running fiber `me` reaches a switch point, where it can be preempted. Returns the fiber
    /// to switch to, if any.
    ///
    /// A fiber that `yields` is spinning, so by default the fiber that has waited longest runs first.
    #[inline]
    pub(crate) fn step(&mut self, me: u32, yields: bool) -> Option<u32> {
        self.points += 1;
        self.now_ns += self.tick_ns;
        if self.timers.peek().is_some_and(|Reverse(timer)| timer.0 <= self.now_ns) {
            self.fire_timers();
        }
        if self.runnable.is_empty() {
            return None;
        }

        let default_choice = if yields { Some(0) } else { None };
        let Some(position) = self.decide(me, default_choice) else {
            if yields {
                self.record_switch(me);
            }
            return None;
        };

        let to = self.take_runnable(position);
        if Some(position) != default_choice {
            self.record_switch(to);
        }

        self.threads[me as usize].state = State::Runnable;
        self.runnable.push(me);
        self.chosen = Some(to);
        Some(to)
    }

    /// Returns the delay, if any, to inject at this switch point, either for fiber `me` alone or for its whole node. A
    /// fiber that is about to wait on a condition variable is never delayed, because its timer is already running.
    #[inline]
    pub(crate) fn injected_delay(&mut self, me: u32) -> Option<(u64, Reason)> {
        let Thread { node, queued: None, .. } = self.threads[me as usize] else { return None };
        if let Some(ns) = self.begin_due_pause(node) {
            return Some((ns, Reason::Pause));
        }
        let ns = self.faults.injected_delay(self.points)?;
        self.trace_faults();
        Some((ns, Reason::InjectedDelay))
    }

    /// Counts a step of `node`. If a pause is due, begins it and returns its length.
    #[inline]
    pub(crate) fn begin_due_pause(&mut self, node: u8) -> Option<u64> {
        let ns = self.faults.pause_at_step(node)?;
        self.trace_faults();
        self.pause_node(node);
        Some(ns)
    }

    /// Keeps the fibers on `node` from running until it is resumed, or one blocked on [`Reason::Pause`] wakes up.
    pub(crate) fn pause_node(&mut self, node: u8) {
        let threads = &self.threads;
        let paused = self.runnable.extract_if(.., |fiber| threads[*fiber as usize].node == node);
        self.paused[usize::from(node)].get_or_insert_default().extend(paused);
    }

    pub(crate) fn resume_node(&mut self, node: u8) {
        self.runnable.append(&mut self.paused[usize::from(node)].take().unwrap_or_default());
    }

    pub(crate) fn is_paused(&self, node: u8) -> bool {
        self.paused[usize::from(node)].is_some()
    }

    /// Decides whether to preempt `me`, and returns the chosen fiber's index in `runnable`. `default_choice` is what a
    /// non-preemptive schedule would return.
    #[inline]
    fn decide(&mut self, me: u32, default_choice: Option<usize>) -> Option<usize> {
        match &mut self.policy {
            Policy::Calm => default_choice,
            Policy::Random { one_in } => {
                if *one_in > 1 && default_choice.is_none() && !self.chooser.one_in(Stream::Scheduler, *one_in) {
                    return None;
                }
                let others = self.runnable.len() as u64;
                (self.chooser.below(Stream::Scheduler, others + 1) as usize).checked_sub(1)
            }
            Policy::Priority { changes, lowest } => {
                let drops_priority = changes.last().is_some_and(|at| *at <= self.points);
                if drops_priority {
                    changes.pop();
                }
                if drops_priority || default_choice.is_some() {
                    *lowest -= 1;
                    self.threads[me as usize].priority = *lowest;
                }
                let position = self.highest_priority();
                let candidate = &self.threads[self.runnable[position] as usize];
                (candidate.priority > self.threads[me as usize].priority).then_some(position)
            }
            Policy::Explicit { switches, next } => match explicit_choice(switches, next, self.points) {
                None => default_choice,
                Some(to) if to == me => None,
                Some(to) => self.runnable.iter().position(|fiber| *fiber == to).or(default_choice),
            },
        }
    }

    /// Picks the next fiber after the previous one has blocked or exited, advancing time if necessary. Returns `None`
    /// if no fiber can ever run again.
    pub(crate) fn next(&mut self) -> Option<u32> {
        loop {
            let picked = self.pick();
            // Keep looping, because a timer may wake a fiber whose node is paused.
            if picked.is_some() || !self.advance() {
                return picked;
            }
        }
    }

    fn pick(&mut self) -> Option<u32> {
        if let Some(chosen) = self.chosen.take() {
            return Some(chosen);
        }
        if self.runnable.is_empty() {
            return None;
        }

        self.points += 1;
        let position = match &mut self.policy {
            Policy::Calm => 0,
            Policy::Random { .. } => self.chooser.below(Stream::Scheduler, self.runnable.len() as u64) as usize,
            Policy::Priority { .. } => self.highest_priority(),
            Policy::Explicit { switches, next } => explicit_choice(switches, next, self.points)
                .and_then(|to| self.runnable.iter().position(|fiber| *fiber == to))
                .unwrap_or(0),
        };
        let to = self.take_runnable(position);
        if position != 0 {
            self.record_switch(to);
        }
        Some(to)
    }

    fn highest_priority(&self) -> usize {
        let priority = |position: usize| self.threads[self.runnable[position] as usize].priority;
        (0..self.runnable.len()).max_by_key(|position| priority(*position)).expect("at least one fiber is runnable")
    }

    fn take_runnable(&mut self, position: usize) -> u32 {
        let fiber = self.runnable.remove(position);
        assert_eq!(self.threads[fiber as usize].state, State::Runnable, "the list of runnable fibers is wrong");
        fiber
    }

    fn record_switch(&mut self, to: u32) {
        if self.record_switches {
            self.switches.push(Switch { at: self.points, to });
        }
    }

    /// Starts a new wait for `fiber`, which invalidates its earlier timers.
    pub(crate) fn begin_wait(&mut self, fiber: u32) {
        let thread = &mut self.threads[fiber as usize];
        thread.wait += 1;
        thread.timed_out = false;
    }

    /// Sets a timer for the current wait of `fiber`.
    pub(crate) fn set_timer(&mut self, fiber: u32, after_ns: u64) {
        self.timer_count += 1;
        let at = self.now_ns.saturating_add(after_ns);
        self.timers.push(Reverse((at, self.timer_count, fiber, self.threads[fiber as usize].wait)));
    }

    /// Returns the earliest time at which another fiber may run.
    #[cfg(feature = "turmoil")]
    pub(crate) fn next_run_ns(&self) -> u64 {
        if self.runnable.is_empty() {
            self.timers.peek().map_or(u64::MAX, |Reverse((at, ..))| *at)
        } else {
            self.now_ns
        }
    }

    fn fire_timers(&mut self) {
        while let Some(Reverse((at, _, fiber, wait))) = self.timers.peek().copied() {
            if at > self.now_ns {
                break;
            }
            self.timers.pop();
            let thread = &mut self.threads[fiber as usize];
            if thread.wait == wait && thread.state != State::Ended {
                thread.wait += 1;
                thread.timed_out = true;
                thread.queued = None;
                self.wake(fiber);
            }
        }
    }

    /// Advances time to the next timer that is not stale; returns false if there is none.
    fn advance(&mut self) -> bool {
        while let Some(Reverse((at, _, fiber, wait))) = self.timers.peek().copied() {
            if self.threads[fiber as usize].wait == wait && self.threads[fiber as usize].state != State::Ended {
                self.now_ns = self.now_ns.max(at);
                self.fire_timers();
                return true;
            }
            self.timers.pop();
        }
        false
    }

    /// Makes a blocked fiber runnable.
    pub(crate) fn wake(&mut self, fiber: u32) {
        let thread = &mut self.threads[fiber as usize];
        if let State::Blocked(reason) = thread.state {
            self.waiting_on_locks -= u32::from(reason.is_lock());
            thread.state = State::Runnable;
            let node = thread.node;
            if reason == Reason::Pause {
                self.resume_node(node);
            }
            self.paused[usize::from(node)].as_mut().unwrap_or(&mut self.runnable).push(fiber);
        }
    }

    /// Wakes every blocked fiber whose reason satisfies `is_match`.
    pub(crate) fn wake_all(&mut self, is_match: impl Fn(Reason) -> bool) {
        for at in 0..self.live.len() {
            let fiber = self.live[at];
            if let State::Blocked(reason) = self.threads[fiber as usize].state
                && is_match(reason)
            {
                self.wake(fiber);
            }
        }
    }

    /// Adds `fiber` to the wait queue for `condvar`.
    pub(crate) fn enqueue(&mut self, fiber: u32, condvar: u32) {
        self.queue_count += 1;
        self.begin_wait(fiber);
        self.threads[fiber as usize].queued = Some((condvar, self.queue_count));
    }

    /// Wakes one or all of the fibers waiting on `condvar`, and returns the last one woken.
    pub(crate) fn notify(&mut self, condvar: u32, all: bool) -> Option<u32> {
        let ticket = |thread: &Thread| thread.queued.filter(|(queue, _)| *queue == condvar).map(|(_, ticket)| ticket);
        let mut waiting: Vec<_> = self.live_threads().filter_map(|(id, thread)| Some((ticket(thread)?, id))).collect();
        if waiting.is_empty() {
            return None;
        }

        waiting.sort_unstable();
        if !all {
            let which = self.faults.notified(waiting.len());
            waiting = vec![waiting[which]];
        }

        for (_, fiber) in &waiting {
            let thread = &mut self.threads[*fiber as usize];
            thread.queued = None;
            thread.wait += 1;
            self.wake(*fiber);
        }
        waiting.last().map(|(_, fiber)| *fiber)
    }

    /// Limits the run to a million steps plus ten times the steps so far.
    pub(crate) fn bound_steps(&mut self) {
        self.steps_max = self.steps_max.min(self.points.saturating_mul(10).saturating_add(1_000_000));
    }

    pub(crate) fn out_of_steps(&self) -> bool {
        self.points > self.steps_max
    }

    /// Returns the wall-clock time on `node`, in microseconds.
    pub fn wall_us(&self, node: u8) -> u64 {
        let clock = &self.faults.clocks[usize::from(node)];
        let elapsed = i128::from(clock.shows(self.now_ns) / 1000);
        let drift = elapsed * i128::from(self.faults.config.wall_drift_ppm) / 1_000_000;
        let wall = i128::from(self.wall_start_us) + elapsed + drift + i128::from(clock.ahead_us);
        u64::try_from(wall.max(0)).expect("dates fit 64 bits of microseconds")
    }

    /// Makes the wall clock on `node` jump, because of a fault that has just fired.
    pub(crate) fn jump_wall_clock(&mut self, node: u8, micros: i64) {
        let clock = &mut self.faults.clocks[usize::from(node)];
        clock.ahead_us = clock.ahead_us.saturating_add(micros);
        self.wall_jumps_us += u64::try_from(micros).unwrap_or(0);
        self.trace_faults();
    }

    /// Returns the time since the run started, as measured by node 0's clock.
    pub(crate) fn uptime_us(&self) -> u64 {
        self.faults.clocks[0].shows(self.now_ns) / 1000
    }

    /// Returns an upper bound for a clock that is initialized from the wall clock and then advances monotonically.
    pub(crate) fn wall_max_us(&self) -> u64 {
        let drift = self.uptime_us() * u64::try_from(self.faults.config.wall_drift_ppm).unwrap_or(0) / 1_000_000;
        // The extra 2 us allow for rounding.
        self.wall_start_us + self.uptime_us() + drift + self.wall_jumps_us + 2
    }

    /// Counts a call to a `buggify` site, and returns the number of calls so far.
    pub(crate) fn buggify_call(&mut self, site: &'static str) -> u64 {
        let calls = self.buggify_calls.entry(site).or_default();
        *calls += 1;
        *calls
    }

    /// Returns whether any fiber is waiting to acquire `lock` for writing.
    pub(crate) fn writer_waits(&self, lock: u32) -> bool {
        self.waiting_on_locks > 0
            && self.live_threads().any(|(_, thread)| thread.state == State::Blocked(Reason::Write { lock }))
    }

    /// Describes each live fiber and what it is blocked on.
    pub(crate) fn describe_alive(&self) -> String {
        let mut text = Vec::new();
        for (id, thread) in self.threads.iter().enumerate() {
            let name =
                |fiber: u32| self.threads.get(fiber as usize).map_or("the harness", |thread| &thread.name).to_owned();
            let status = match thread.state {
                State::Ended => continue,
                State::Runnable | State::Running => "can run".to_owned(),
                State::Blocked(Reason::Lock { lock, owner }) => {
                    format!("waits for mutex {lock} held by {owner} '{}'", name(owner))
                }
                State::Blocked(Reason::Read { lock }) => format!("waits to read under lock {lock}"),
                State::Blocked(Reason::Write { lock }) => format!("waits to write under lock {lock}"),
                State::Blocked(Reason::Condvar { condvar }) => format!("waits for condition variable {condvar}"),
                State::Blocked(Reason::Join { fiber }) => format!("joins {fiber} '{}'", name(fiber)),
                State::Blocked(Reason::Sleep) => "sleeps".to_owned(),
                State::Blocked(Reason::Disk) => "waits for the disk".to_owned(),
                State::Blocked(Reason::InjectedDelay) => "is delayed".to_owned(),
                State::Blocked(Reason::Pause) => "is paused with its node".to_owned(),
                State::Blocked(Reason::Archive) => "waits for the archive".to_owned(),
                State::Blocked(Reason::Frame) => "waits for a frame".to_owned(),
                State::Blocked(Reason::Task) => "waits for its future".to_owned(),
                State::Blocked(Reason::Node { node }) => format!("waits for node {node} to exit"),
            };
            text.push(format!("{id} '{}' {status}", thread.name));
        }
        text.join("; ")
    }

    /// Returns whether `node` has any live fibers.
    pub fn is_alive(&self, node: u8) -> bool {
        self.live_threads().any(|(_, thread)| thread.node == node)
    }

    /// Lists the nodes that were ever started.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = u8> + '_ {
        (1..self.started.len() as u8).filter(|node| self.started[usize::from(*node)] > 0)
    }

    /// Records that the program starts on `node`.
    pub(crate) fn start(&mut self, node: u8) -> Process {
        self.incarnations += 1;
        self.started[usize::from(node)] = self.incarnations;
        Process { node, incarnation: self.incarnations }
    }

    /// Returns whether `process` is the latest on its node.
    pub(crate) fn runs(&self, process: Process) -> bool {
        self.started[usize::from(process.node)] == process.incarnation
    }

    /// Removes killed fibers from the scheduler, on every node for which `is_dead` returns true.
    pub(crate) fn forget(&mut self, is_dead: impl Fn(u8) -> bool) {
        let threads = &mut self.threads;
        self.runnable.retain(|fiber| !is_dead(threads[*fiber as usize].node));
        self.live.retain(|fiber| !is_dead(threads[*fiber as usize].node));
        for thread in threads.iter_mut().filter(|thread| is_dead(thread.node)) {
            self.waiting_on_locks -= u32::from(matches!(thread.state, State::Blocked(reason) if reason.is_lock()));
            thread.state = State::Ended;
            thread.queued = None;
        }

        for node in (0..self.paused.len() as u8).filter(|node| is_dead(*node)) {
            self.paused[usize::from(node)] = None;
        }
        self.current = None;
        self.chosen = None;
        self.stop = None;
        if self.runnable.is_empty() && self.live.is_empty() {
            self.timers.clear();
        }
    }
}

fn explicit_choice(switches: &[Switch], next: &mut usize, point: u64) -> Option<u32> {
    while switches.get(*next).is_some_and(|switch| switch.at < point) {
        *next += 1;
    }
    switches.get(*next).filter(|switch| switch.at == point).map(|switch| switch.to)
}

fn policy_by_seed(seed: u64) -> Policy {
    let bits = roll(seed, "policy", 0);
    match bits % 8 {
        0 => Policy::Calm,
        1..=5 => Policy::Random { one_in: [1, 2, 5, 20, 100][(bits >> 8) as usize % 5] },
        _ => priority_policy(seed, 1 + (bits >> 8) as u32 % 6, [500, 5_000, 50_000][(bits >> 16) as usize % 3]),
    }
}

fn priority_policy(seed: u64, changes: u32, horizon: u64) -> Policy {
    let site = roll(seed, "priority changes", 0);
    let mut at: Vec<u64> = (0..u64::from(changes)).map(|index| roll_at(site, index) % horizon.max(1)).collect();
    at.sort_unstable_by_key(|at| Reverse(*at));
    Policy::Priority { changes: at, lowest: 1 << 62 }
}
