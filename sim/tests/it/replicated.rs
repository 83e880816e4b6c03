//! Tests `Replicated` on simulated nodes through the simulator's public API.
//!
//! Clients on every node read and write a few keys. Either one of three nodes may lose its directory, or a fourth node
//! joins and one is then removed. The checkers see only call outcomes:
//!
//! - **Linearizability:** the calls on each key have an order that explains their replies.
//! - **Exactly once:** each append has a unique number, which ends up in its key once if the call succeeded, never if
//!   it was rejected, and at most once otherwise. Calls pipelined by one thread appear in order.
//!
//! `REPLICATED_SEEDS=FROM..TO` runs other seeds.

mod deadlines;
mod disks;
mod examples;
mod leases;
mod planted;
mod profile;
mod scenarios;

use super::programs::said;
use aidb::env::{Env, EnvJoin};
use aidb::replicated::{Cluster, Data, KnownNodes, Replicated, View};
use aidb::{ErrorKind, Options, Result, Value};
use aidb_sim::check::linear::{self, Call, Operation};
use aidb_sim::test_scale::scaled;
use aidb_sim::{SimEnv, SimNode};
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The initial node count. One more node may join.
const NODES: u8 = 3;
const CLIENTS: usize = 2;
/// The number of steps that each node runs, across all restarts.
const STEPS: u32 = 14;
/// Enough attempts to last half a minute with the shortest timeout.
const VIEW_ATTEMPTS: usize = 40;
const STALL: Duration = Duration::from_secs(9);
const FORGET_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The append-only keys, followed by the key that is overwritten.
const APPEND_KEYS: [&str; 2] = ["left", "right"];
const REGISTER: &str = "register";

type Map = Replicated<SimEnv>;

/// Settings shared by all nodes in a run.
struct Plan {
    timeout: Duration,
    /// Whether sessions expire during the run, which voids the `call_once` guarantee.
    expires_sessions: bool,
    pause_ms_max: u64,
    /// Whether leadership is transferred repeatedly while one command stalls for several terms.
    churns_leaders: bool,
    has_stalled: Arc<AtomicBool>,
    /// The node that loses its directory.
    wiped: Option<u8>,
    /// The node that requests a removal, and the node to remove.
    removal: Option<(u8, u8)>,
}

#[derive(Default)]
struct NodeState {
    cluster: Option<Cluster>,
    steps: u32,
    is_wiped: bool,
}

/// The run's recorded history, which survives crashes.
#[derive(Default)]
struct Evidence {
    plan: OnceCell<Plan>,
    nodes: RefCell<[NodeState; NODES as usize + 1]>,
    /// A logical clock that ticks on every call and reply. A call is identified by its start time.
    clock: Cell<u32>,
    /// The calls that may have had an effect, by key and number.
    calls: RefCell<BTreeMap<(&'static str, u32), Operation>>,
    /// The call numbers in each group of pipelined appends.
    bursts: RefCell<Vec<Range<u32>>>,
    /// The pending `call_once`, which any client may retry until it succeeds.
    pending_once: Cell<Option<u32>>,
    /// The node whose removal has been requested.
    leaving: Cell<Option<u8>>,
}

fn append(data: &mut Data, argument: &[u8]) -> Result<Vec<u8>> {
    let (key, number) = argument.split_at(argument.iter().position(|byte| *byte == b',').unwrap());
    let text = [data.get(key)?.as_deref().unwrap_or_default(), number].concat();
    data.put(key, &text)?;
    Ok(format!(":{}\r\n", text.len()).into())
}

fn stall_once(has_stalled: Option<&AtomicBool>) {
    if has_stalled.is_some_and(|has_stalled| !has_stalled.swap(true, Ordering::Relaxed)) {
        SimEnv::default().sleep(STALL);
    }
}

/// Transfers leadership whenever this node has it, until the stalled command is about to finish.
fn keep_transferring_leadership(env: &SimEnv, db: &Map) {
    let until = env.now().after(STALL);
    while env.now() < until {
        env.sleep(STALL / 10);
        _ = db.transfer_leadership();
    }
}

/// Encodes a value as the RESP bulk string that the linearizability checker expects.
fn bulk(value: Option<&[u8]>) -> String {
    value.map_or("$-1\r\n".to_owned(), |value| format!("${}\r\n{}\r\n", value.len(), String::from_utf8_lossy(value)))
}

fn text(reply: Vec<u8>) -> String {
    String::from_utf8(reply).unwrap()
}

/// The kinds of client steps.
#[derive(Clone, Copy)]
enum StepKind {
    Get,
    SnapshotGet,
    Set,
    Swap,
    CallOnce,
    Append,
}

/// Each kind is repeated according to its weight.
const STEP_KINDS: [StepKind; 9] = {
    use StepKind::{Append, CallOnce, Get, Set, SnapshotGet, Swap};
    [Get, Get, SnapshotGet, Set, Swap, CallOnce, Append, Append, Append]
};

impl Evidence {
    fn tick(&self) -> u32 {
        self.clock.replace(self.clock.get() + 1)
    }

    /// Records that a call has started and returns its number.
    fn begin(&self, key: &'static str, call: impl FnOnce(u32) -> Call) -> u32 {
        let step = self.tick();
        let operation = Operation { step, calls: vec![call(step)], called: step.into(), answer: None };
        self.calls.borrow_mut().insert((key, step), operation);
        step
    }

    /// Records a call's outcome, and propagates any error that is fatal to the node.
    fn end(&self, call: (&'static str, u32), outcome: Result<String>) -> Result<()> {
        let mut calls = self.calls.borrow_mut();
        match outcome {
            Ok(reply) => {
                calls.get_mut(&call).unwrap().answer.get_or_insert((self.tick().into(), reply));
            }
            Err(error) if *error.kind() == ErrorKind::Unknown => {}
            Err(error) => {
                calls.remove(&call);
                return if error.is_retryable() { Ok(()) } else { Err(error) };
            }
        }
        Ok(())
    }

    fn read(&self, key: &'static str, read: impl FnOnce() -> Result<Option<Value>>) -> Result<Option<Value>> {
        let number = self.begin(key, |_| Call::Get);
        let value = read();
        self.end((key, number), value.clone().map(|value| bulk(value.as_deref())))?;
        Ok(value.unwrap_or_default())
    }

    /// Pipelines `count` appends and waits for them.
    fn append(&self, db: &Map, key: &'static str, count: u64) -> Result<()> {
        let numbers: Vec<u32> = (0..count).map(|_| self.begin(key, Call::Append)).collect();
        self.bursts.borrow_mut().push(numbers[0]..self.clock.get());
        // Some calls have a short deadline, and some are cancelled.
        let calls = |number: u32| match number % 7 {
            0 => db.to_async().with_timeout(Duration::from_millis((number % 30).into())),
            _ => db.to_async(),
        };
        let in_flight: Vec<_> =
            numbers.iter().map(|number| calls(*number).call("append", format!("{key},{number}"))).collect();
        for (_, call) in numbers.iter().zip(&in_flight).filter(|(number, _)| *number % 7 == 1) {
            call.cancel();
        }

        for (number, call) in numbers.into_iter().zip(in_flight) {
            self.end((key, number), call.wait().map(text))?;
        }
        Ok(())
    }

    /// Appends using compare-and-set.
    fn swap(&self, db: &Map, key: &'static str) -> Result<()> {
        let old = self.read(key, || db.get(key))?;
        let number = self.begin(key, Call::Append);
        let new = [old.as_deref().unwrap_or_default(), format!(",{number}").as_bytes()].concat();
        match db.compare_and_set(key, old.as_deref(), Some(&new)) {
            Ok(false) => self.end((key, number), Err(aidb::Error::conflict("it has another value"))),
            swapped => self.end((key, number), swapped.map(|_| format!(":{}\r\n", new.len()))),
        }
    }

    /// Retries the pending `call_once`, or starts a new one. Errors are ignored because another attempt may have
    /// succeeded.
    fn append_once(&self, db: &Map) {
        let key = APPEND_KEYS[0];
        let number = self.pending_once.get().unwrap_or_else(|| self.begin(APPEND_KEYS[0], Call::Append));
        self.pending_once.set(Some(number));
        if let Ok(reply) = db.call_once(number.to_string(), "append", format!("{key},{number}")).map(text) {
            self.end((key, number), Ok(reply.clone())).unwrap();
            assert_eq!(
                self.calls.borrow()[&(key, number)].answer.as_ref().unwrap().1,
                reply,
                "retries of one call got different replies"
            );
            self.pending_once.set(self.pending_once.get().filter(|open| *open != number));
        }
    }

    fn step(&self, env: &SimEnv, db: &Map) -> Result<()> {
        let plan = self.plan.get().unwrap();
        let random = |below: u64| env.rand_u64() % below;
        env.sleep(Duration::from_millis(random(plan.pause_ms_max)));
        let text = APPEND_KEYS[random(2) as usize];
        let any_key = [APPEND_KEYS[0], APPEND_KEYS[1], REGISTER][random(3) as usize];
        match STEP_KINDS[random(STEP_KINDS.len() as u64) as usize] {
            StepKind::Get => self.read(any_key, || db.get(any_key)).map(drop),
            StepKind::SnapshotGet => self.read(any_key, || db.snapshot()?.get(any_key)).map(drop),
            StepKind::Set => {
                let number = self.begin(REGISTER, Call::Set);
                self.end((REGISTER, number), db.put(REGISTER, number.to_string()).map(|()| "+OK\r\n".to_owned()))
            }
            StepKind::Swap => self.swap(db, text),
            StepKind::CallOnce if !plan.expires_sessions => {
                self.append_once(db);
                Ok(())
            }
            StepKind::CallOnce | StepKind::Append => self.append(db, text, 1 + random(3)),
        }
    }

    fn open(&self, env: SimEnv, node: u8) -> Result<Map> {
        let (cluster, dir) = {
            let state = &self.nodes.borrow()[usize::from(node) - 1];
            (state.cluster.clone().unwrap(), if state.is_wiped { "/second" } else { "/first" })
        };
        Replicated::open_in(env, dir, cluster, Options { memtable_bytes: 64 << 10, ..Options::default() })
    }
}

fn open_map(node: &SimNode, cluster: Cluster) -> Result<Map> {
    let options = Options { memtable_bytes: 64 << 10, ..Options::default() };
    Replicated::open_in(node.env(), "/db", cluster.log_bytes(1 << 20), options)
}

/// Takes a snapshot, retrying until the node is available.
fn current_view(db: &Map) -> Result<View> {
    let is_final = |view: &Result<View>| !view.as_ref().is_err_and(aidb::Error::is_retryable);
    (0..VIEW_ATTEMPTS).map(|_| db.snapshot()).find(is_final).unwrap_or_else(|| db.snapshot())
}

/// Removes a node, retrying until three others would remain.
fn forget(env: &SimEnv, db: &Map, address: &str) -> Result<()> {
    loop {
        let Err(error) = db.forget(address) else { return Ok(()) };
        match error.kind() {
            ErrorKind::NotFound => return Ok(()),
            ErrorKind::Unknown | ErrorKind::TimedOut | ErrorKind::InvalidArgument => env.sleep(FORGET_RETRY_DELAY),
            _ => return Err(error),
        }
    }
}

fn program(node: &SimNode, evidence: &Rc<Evidence>) -> Result<()> {
    match work(node, evidence) {
        Err(error) if *error.kind() == ErrorKind::Closed && evidence.leaving.get() == Some(node.number()) => Ok(()),
        result => result,
    }
}

fn work(node: &SimNode, evidence: &Rc<Evidence>) -> Result<()> {
    let env = node.env();
    let at = usize::from(node.number()) - 1;
    let addresses = node.net().addresses();
    let one_of = |values: &[u64]| values[env.rand_u64() as usize % values.len()];
    let grows = node.count() > NODES;
    let any_node = || one_of(&[1, 2, 3, 4]) as u8;
    let random_plan = Plan {
        timeout: Duration::from_millis(one_of(&[700, 10_000, 10_000])),
        expires_sessions: one_of(&[0, 0, 1]) == 1,
        pause_ms_max: one_of(&[5, 300, 1000]),
        churns_leaders: one_of(&[0, 0, 1]) == 1,
        has_stalled: Arc::default(),
        wiped: Some(one_of(&[0, 0, 0, 0, 0, 1, 2, 3]) as u8).filter(|node| *node != 0 && !grows),
        removal: grows.then(|| (any_node(), any_node())),
    };
    let plan = evidence.plan.get_or_init(|| random_plan);
    let cluster = match node.number() {
        _ if !grows => Cluster::over(node.net()),
        ..=NODES => Cluster::new(&addresses[at], &addresses[..NODES.into()]),
        // Join through a node that will not be removed.
        _ => Cluster::join(&addresses[at], &addresses[usize::from(plan.removal.unwrap().1 % NODES)]),
    };

    let has_stalled = if plan.churns_leaders { Some(plan.has_stalled.clone()) } else { None };
    let append =
        move |data: &mut Data, argument: &[u8]| append(data, argument).inspect(|_| stall_once(has_stalled.as_deref()));
    let cluster =
        cluster.command("append", append).command_timeout(10 * STALL).timeout(plan.timeout).log_bytes(1 << 20);
    let cluster = if plan.expires_sessions { cluster.remember(Duration::from_millis(200)) } else { cluster };
    evidence.nodes.borrow_mut()[at].cluster = Some(cluster);

    let db = Rc::new(evidence.open(env.clone(), node.number())?);
    let failure = Rc::new(RefCell::new(Ok(())));
    let client = |_| {
        let client_env = env.clone();
        let db = db.clone();
        let evidence = evidence.clone();
        let failure = failure.clone();
        env.spawn_local("client", move || {
            while evidence.nodes.borrow()[at].steps < STEPS && failure.borrow().is_ok() {
                evidence.nodes.borrow_mut()[at].steps += 1;
                evidence.step(&client_env, &db).unwrap_or_else(|error| *failure.borrow_mut() = Err(error));
            }
        })
    };
    let clients: Vec<_> = (0..CLIENTS).map(client).collect();
    if plan.churns_leaders {
        keep_transferring_leadership(&env, &db);
    }

    if let Some((_, leaving)) = plan.removal.filter(|(by, _)| *by == node.number()) {
        evidence.leaving.set(Some(leaving));
        forget(&env, &db, &addresses[usize::from(leaving) - 1])
            .unwrap_or_else(|error| *failure.borrow_mut() = Err(error));
    }

    for client in clients {
        client.join();
    }
    failure.replace(Ok(()))?;

    // The node is not done until it can serve reads.
    current_view(&db)?;
    if plan.wiped == Some(node.number()) && !std::mem::replace(&mut evidence.nodes.borrow_mut()[at].is_wiped, true) {
        evidence.nodes.borrow_mut()[at].steps = STEPS / 2;
        return Err(aidb::Error::not_found("the directory is lost"));
    }
    node.done();
    Ok(())
}

/// Restarts the remaining nodes, reads every key on each, and checks the call history.
fn check(disks: &[SimEnv], evidence: &Rc<Evidence>) -> Result<()> {
    let open = |(node, env): (u8, &SimEnv)| evidence.open(env.clone(), node);
    let remaining = (1..).zip(disks).filter(|(node, _)| evidence.leaving.get() != Some(*node));
    let nodes: Vec<Map> = remaining.map(open).collect::<Result<_>>()?;
    for key in APPEND_KEYS.into_iter().chain([REGISTER]) {
        let mut last = None;
        for db in &nodes {
            let view = current_view(db)?;
            last = evidence.read(key, || view.get(key))?;
        }
        let calls = evidence.calls.borrow();
        let history: Vec<Operation> = calls.range((key, 0)..=(key, u32::MAX)).map(|(_, call)| call.clone()).collect();
        if key != REGISTER {
            check_once(&history, &evidence.bursts.borrow(), &text(last.map(Vec::from).unwrap_or_default()));
        }
        linear::check(&history)
            .map_err(|why| aidb::Error::conflict(format!("key {key} is not linearizable: {why}")))?;
    }

    for node in nodes {
        node.close()?;
    }
    Ok(())
}

fn check_once(history: &[Operation], bursts: &[Range<u32>], text: &str) {
    let numbers: Vec<u32> = text.split(',').skip(1).map(|number| number.parse().unwrap()).collect();
    for number in &numbers {
        assert!(numbers.iter().filter(|other| *other == number).count() == 1, "call {number} took effect twice");
        assert!(history.iter().any(|call| call.step == *number), "call {number} was rejected but took effect");
    }

    for call in history.iter().filter(|call| call.answer.is_some() && call.calls != [Call::Get]) {
        assert!(numbers.contains(&call.step), "call {} was acknowledged but lost", call.step);
    }
    for burst in bursts {
        assert!(
            numbers.iter().filter(|number| burst.contains(number)).is_sorted(),
            "the calls {burst:?} were reordered"
        );
    }
}

fn seeds(default_seeds: Range<u64>) -> Range<u64> {
    let requested = std::env::var("REPLICATED_SEEDS").ok().map(|seeds| {
        let (from, to) = seeds.split_once("..").expect("REPLICATED_SEEDS=FROM..TO");
        from.parse().unwrap()..to.parse().unwrap()
    });
    requested.unwrap_or(default_seeds)
}

#[test]
fn calls_are_linearizable_and_take_effect_once() {
    aidb_sim::test(seeds(0..scaled(2, 600))).nodes(NODES).run(program, check);
}

#[test]
#[ignore = "long: run with --ignored"]
fn calls_stay_linearizable_during_membership_changes() {
    aidb_sim::test(seeds(0..scaled(2, 200))).nodes(NODES + 1).run(program, check);
}
