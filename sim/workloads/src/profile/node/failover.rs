//! Interrupts the clients of a healthy node in a single-group cluster while their requests are in flight.
//!
//! **Invariant:** whatever else fails, a connection that stays open has each command executed exactly once and in
//! order. **Tripped by** `resume_reads_unreceipted`, `resume_waiter_unreceipted`, `resume_unfenced` and
//! `resume_receipts_expire`.
//!
//! **Invariant:** unless another fault interferes or a node uses an older protocol, the connections do stay open, so no
//! outcome is unknown.
//!
//! **Invariant:** a subscriber gets every message or is disconnected, and a planned stop does not disconnect it.
//! **Tripped by** `resume_subscriber_unaware`.
//!
//! **Invariant:** `PUBLISH` counts every subscriber that gets its message and stays connected, even one that a slow
//! link keeps between two leaders. **Tripped by** `resume_subscriber_uncounted`.

use super::case::{ALL_NODES, Action, Interruption, MASTER, Op, Step, Stop, Trouble, Workload};
use super::client::{Client, Connection, command, deadline};
use super::production;
use super::shared::{now_ns, ns_after, world};
use super::supervisor::{PORT, setting};
use crate::check::redis::reply::Reply;
use crate::profile::Profile;
use crate::profile::steps::StepId;
use aidb_sim::base::chooser::Salted;
use aidb_sim::host::SocketFilter;
use aidb_sim::runtime::exemptions::{Cause, Lasts, Nodes, add_exemption, count};
use aidb_sim::{Simulated, roll};
use std::time::Duration;

/// The modulus and remainder that select this scenario's seeds.
const SEEDS_PER_TURN: u64 = 48;
const REMAINDER: u64 = 7;
const INTERRUPTIONS: [Interruption; 6] = [
    Interruption::Transfer,
    Interruption::Crash,
    Interruption::Partition,
    Interruption::OwnPartition,
    Interruption::LostReplies,
    Interruption::LateRequests,
];
/// The time limit for a reply, which covers failure detection and `cluster-wait`.
const TIMEOUT_MS: u32 = 12_000;
/// The duration of an outage, which exceeds an election timeout and the interval at which receipts (replies stored for
/// replay after a failover) are deleted.
const OUTAGE_MS: u32 = 2_500;
/// Stands for the number of receivers, which depends on when the subscriber has resumed.
const ANY_REPLY: &str = "*";
const LATE_MS: u32 = 600;
/// The number of messages that are published while a subscriber is late.
const LATE_MESSAGES: u32 = 12;

/// Returns a seed's index among the failover seeds, if it is one.
pub(super) fn turn_of(profile: Profile, seed: u64) -> Option<u64> {
    let is_chosen = cfg!(target_os = "linux") && profile == Profile::Node && seed % SEEDS_PER_TURN == REMAINDER;
    is_chosen.then_some(seed / SEEDS_PER_TURN)
}

/// Replaces the operator steps with a few interruptions.
pub(super) fn stage(workload: &mut Workload, turn: u64, random: &mut Salted) {
    workload.steps.retain(|step| matches!(step, Step::Client { op, .. } if !op.action.is_operator_action()));
    let first = INTERRUPTIONS[(turn / 2) as usize % INTERRUPTIONS.len()];
    let action = Action::Trouble(Trouble::Failovers(first, random.pick(&INTERRUPTIONS)));
    production::insert(workload, 0, Op { pause_ms: 0, node: MASTER, action });

    // The same operator continues, so that the two scenarios do not overlap.
    if let Step::Client { id, client, .. } = workload.steps[0] {
        let op = Op { pause_ms: 0, node: MASTER, action: Action::Trouble(Trouble::Standby) };
        workload.steps.push(Step::Client { id: id + 1, client, op });
    }
}

/// Why the test of one interruption has ended early.
enum Mishap {
    /// A request was refused, or the interruption has not happened yet.
    Inconclusive,
    Unanswered(String),
    Wrong(String),
}

/// A connection whose requests each have one correct reply.
struct Application {
    connection: Connection,
    expected: Vec<(String, String)>,
}

impl Application {
    fn open(node: u8) -> Result<Application, Mishap> {
        let connection = Connection::open((node, PORT), deadline(TIMEOUT_MS)).map_err(|_| Mishap::Inconclusive)?;
        let mut application = Application { connection, expected: Vec::new() };
        application.send("select 1", "OK");
        application.check().map_err(|_| Mishap::Inconclusive)?;
        Ok(application)
    }

    fn send(&mut self, request: &str, reply: &str) {
        // Ignore the result: the read fails too.
        let _ = self.connection.write(&[command(request)], deadline(TIMEOUT_MS));
        self.expected.push((request.to_owned(), reply.to_owned()));
    }

    fn check(&mut self) -> Result<(), Mishap> {
        for (request, expected) in self.expected.drain(..) {
            let reply = self.connection.read(deadline(TIMEOUT_MS));
            let reply = reply.map_err(|error| Mishap::Unanswered(format!("{request}: {error}")))?;
            if last_value(&reply).ok_or(Mishap::Inconclusive)? != expected && expected != ANY_REPLY {
                return Err(Mishap::Wrong(format!("{request} got {reply}, expected {expected}")));
            }
        }
        Ok(())
    }
}

/// Returns a reply or its last element as text, unless it is an error.
fn last_value(reply: &Reply) -> Option<String> {
    match reply.elements().last().unwrap_or(reply) {
        Reply::Error(_) => None,
        Reply::Simple(text) => Some(text.to_string()),
        Reply::Integer(number) => Some(number.to_string()),
        other => Some(String::from_utf8_lossy(other.bytes().unwrap_or(b"nil")).into_owned()),
    }
}

impl Client {
    /// Runs a counter, a job queue, a transaction and a subscriber through each of the interruptions.
    pub(super) fn interrupt_clients(&mut self, step: StepId, interruptions: [Interruption; 2]) {
        for (round, interruption) in interruptions.into_iter().enumerate() {
            if !self.await_health() {
                return;
            }
            let result = self.run_interrupted(&format!("once{step}.{round}"), interruption);

            let is_default = |node: &u8| setting(&self.shared, *node, "cluster-wait").is_empty();
            let is_promised =
                self.shared.workload().old_nodes.is_empty() && self.shared.members().iter().all(is_default);
            let must_answer = is_promised && self.is_calm("a surviving node leaves no outcome unknown");
            count("a resumed connection runs each command once", matches!(result, Ok(()) | Err(Mishap::Wrong(_))));
            match result {
                Err(Mishap::Wrong(why)) => {
                    self.env.violation(
                        "wrong-reply",
                        format!("a command did not run exactly once; {interruption:?}, {why}"),
                    );
                }
                Err(Mishap::Unanswered(why)) if must_answer => {
                    self.env.violation(
                        "lost-reply",
                        format!("a surviving node left an outcome unknown; {interruption:?}, {why}"),
                    );
                }
                _ => {}
            }
        }

        let has_handover = self.shared.workload().old_nodes.is_empty();
        if has_handover && interruptions.contains(&Interruption::Transfer) && self.await_health() {
            let uncounted = self.publish_to_late_subscriber(&format!("late{step}"));
            count("PUBLISH counts every receiver", uncounted.is_some());
            if let Some([text, ..]) = uncounted.as_deref() {
                self.env.violation("wrong-reply", format!("PUBLISH did not count a receiver; {text}"));
            }
        }
    }

    /// Publishes after a planned transfer, while a slow link delays the subscriber's move. Returns the messages that it
    /// got although `PUBLISH` returned 0, or `None` if a connection failed.
    fn publish_to_late_subscriber(&mut self, channel: &str) -> Option<Vec<String>> {
        let leader = self.shared.pick(MASTER);
        let entry = self.shared.topology().node_after(leader);
        let first_socket = world().tcp.borrow().next_socket();
        let mut subscriber = Application::open(entry).ok()?;
        let successor = self.shared.topology().node_after(entry);
        let mut publisher = Application::open(successor).ok()?;
        subscriber.send(&format!("subscribe {channel}"), "1");
        subscriber.check().ok()?;

        let numbers = first_socket..world().tcp.borrow().next_socket();
        let at_entry = SocketFilter { numbers, node: entry, peer: leader };
        add_exemption(Cause::Reset, Nodes::All, Lasts::For(u64::from(LATE_MS) * 1_000_000));
        world().tcp.borrow_mut().delay_input(&at_entry, ns_after(LATE_MS));
        self.ask_node(successor, "CLUSTER FAILOVER");

        let mut uncounted = Vec::new();
        for number in 0..LATE_MESSAGES {
            self.pause_briefly();
            let text = format!("{channel}.{number}");
            publisher.send(&format!("publish {channel} {text}"), ANY_REPLY);
            if matches!(publisher.connection.read(deadline(TIMEOUT_MS)).ok()?, Reply::Integer(0)) {
                uncounted.push(text);
            }
        }

        subscriber.send("ping last", "last");
        let mut received = Vec::new();
        while received.last().is_none_or(|text| text != "last") {
            received.push(last_value(&subscriber.connection.read(deadline(TIMEOUT_MS)).ok()?)?);
        }
        uncounted.retain(|text| received.contains(text));
        Some(uncounted)
    }

    fn run_interrupted(&mut self, key: &str, interruption: Interruption) -> Result<(), Mishap> {
        let leader = self.shared.pick(MASTER);
        let is_own = interruption == Interruption::OwnPartition;
        let entry = if is_own { leader } else { self.shared.topology().node_after(leader) };
        let first_socket = world().tcp.borrow().next_socket();
        let mut counter = Application::open(entry)?;
        let mut producer = Application::open(entry)?;
        let mut worker = Application::open(entry)?;
        let mut subscriber = Application::open(entry)?;
        // Its requests are not delayed.
        let mut publisher = Application::open(self.shared.topology().node_after(entry))?;
        subscriber.send(&format!("subscribe {key}news"), "1");
        subscriber.check().map_err(|_| Mishap::Inconclusive)?;
        producer.send("multi", "OK");
        producer.send(&format!("rpush {key}jobs first second"), "QUEUED");
        producer.check().map_err(|_| Mishap::Inconclusive)?;

        let numbers = first_socket..world().tcp.borrow().next_socket();
        let at_entry = SocketFilter { numbers: numbers.clone(), node: entry, peer: leader };
        let at_leader = SocketFilter { numbers, node: leader, peer: entry };
        if interruption != Interruption::Transfer {
            add_exemption(Cause::Reset, Nodes::All, Lasts::For(u64::from(OUTAGE_MS) * 1_000_000));
            let (held, ms) =
                if interruption == Interruption::LateRequests { (&at_leader, LATE_MS) } else { (&at_entry, OUTAGE_MS) };
            world().tcp.borrow_mut().delay_input(held, ns_after(ms));
        }

        worker.send(&format!("blpop {key}jobs 0"), "first");
        counter.send(&format!("get {key}"), "nil");
        self.pause_briefly();
        counter.send(&format!("incr {key}"), "1");
        producer.send("exec", "2");
        self.pause_briefly();
        counter.send(&format!("get {key}"), "1");
        counter.send(&format!("incr {key}"), "2");
        self.pause_briefly();
        publisher.send(&format!("publish {key}news {key}before"), ANY_REPLY);
        self.interrupt(interruption, &at_entry);
        publisher.send(&format!("publish {key}news {key}after"), ANY_REPLY);
        counter.send(&format!("incr {key}"), "3");

        for application in [&mut counter, &mut producer, &mut worker, &mut publisher] {
            application.check()?;
        }
        self.env.sleep(Duration::from_millis((2 * LATE_MS).into()));
        counter.send(&format!("get {key}"), "3");
        counter.send(&format!("llen {key}jobs"), "1");
        counter.check()?;

        // The model checks that the messages precede this reply.
        subscriber.send("ping last", "last");
        let mut replies = std::iter::from_fn(|| subscriber.connection.read(deadline(TIMEOUT_MS)).ok());
        let is_open = replies.any(|reply| last_value(&reply).is_none_or(|value| value == "last"));
        if !is_open && interruption == Interruption::Transfer {
            return Err(Mishap::Unanswered("a subscriber was disconnected".to_owned()));
        }
        Ok(())
    }

    /// Sleeps for a random time on the scale of a commit.
    fn pause_briefly(&self) {
        let scale_ns = 4 * world().core.borrow().faults.config.frame_latency_ns_max + 4_000_000;
        self.env.sleep(Duration::from_nanos(roll(world().seed(), "interruption", now_ns()) % scale_ns));
    }

    fn interrupt(&mut self, interruption: Interruption, at_entry: &SocketFilter) {
        let leader = at_entry.peer;
        self.tell(at_entry.node, || format!("interrupts the clients: {interruption:?}"));
        let sever = |ms, leader_ms| world().tcp.borrow_mut().sever(at_entry, ns_after(ms), ns_after(leader_ms));
        match interruption {
            Interruption::Transfer => self.stop(leader, Stop::Terminate, 0),
            Interruption::Crash => {
                sever(0, 0);
                self.stop(leader, Stop::Kill, ns_after(LATE_MS));
            }
            Interruption::Partition | Interruption::OwnPartition => {
                self.cut(leader, &Vec::from_iter(ALL_NODES), OUTAGE_MS, true)
            }
            Interruption::LostReplies => sever(OUTAGE_MS, 0),
            Interruption::LateRequests => sever(0, OUTAGE_MS),
        }
    }
}
