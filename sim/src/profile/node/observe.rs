//! Passes the events of the nodes to the checkers, strikes at marks, and lets nodes show their content.
//!
//! All of it runs on the fibers of the nodes.

use super::case::{ALL_NODES, Blow, MASTER, Strike};
use super::client::Client;
use super::releases;
use super::shared::{Shared, has_disk_failed, now_ns, world};
use super::supervisor::is_punctual;
use super::talk;
use super::troubles::judge_giving_up;
use crate::check::server::{Content, Judged, Place, read_content};
use crate::scheduler::Process;
use crate::world::{Caller, caller};
use crate::{Loss, SimEnv, host, roll};
use aidb::ErrorKind;
use aidb::command::db::{DatabaseSnapshot, Observed, Occasion};
use aidb::command::slot::part_of;
use aidb::command::{Databases, Failure};
use aidb::env::{Env, EnvJoin};
use aidb::lsm::GateEvent;
use std::any::Any;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// The most power losses of a run that test a promise. A log may also have unsynced bytes that no write depends on.
const PROBES_MAX: u32 = 3;
/// How often a content is read before a failing disk counts as damaged.
const READS_MAX: usize = 200;
/// How seldom a thread hesitates, or a snapshot is taken, in a seed that has them.
const DRAWN_ONE_IN: u64 = 8;
/// Parts of the names of marks in copies, rewrites and changes of roles. So many of their first visits meet a burst of writes.
const BULK_WORK: [&str; 8] = [
    "server.copy",
    "server.saving",
    "cmdlog.",
    "cmd.log",
    "data_replaced",
    "stream_resumed",
    "failed_over",
    "raft.snapshot",
];
const BURSTS_MAX: u32 = 3;

/// Asks the observer of the world for the state of its run.
struct Lookup(Cell<Option<Shared>>);

/// Returns the state of the run that the calling fiber belongs to, unless that is being killed.
pub(super) fn current() -> Option<Shared> {
    let lookup = Lookup(Cell::new(None));
    SimEnv::RUNNING.observe(&lookup);
    lookup.0.take()
}

/// Records a violation. The fiber goes on to its next operation, since it may be in a destructor.
pub(super) fn report(judged: Judged) {
    judged.unwrap_or_else(|(kind, message)| world().violate(kind, message));
}

pub(super) fn install(shared: Shared, outside: SimEnv) {
    let observer = move |event: &dyn Any| {
        let node = host::process(&world()).node;
        if let Some(Lookup(found)) = event.downcast_ref() {
            found.set(Some(shared.clone()));
        } else if let Some(mark) = event.downcast_ref::<&'static str>().filter(|_| node > 0) {
            reach(&shared, &outside, node, mark);
        } else if let Some(event) = event.downcast_ref::<GateEvent>() {
            releases::on_gate_event(&shared, node, *event);
        } else if let Some(databases) = event.downcast_ref::<Arc<Databases<SimEnv>>>() {
            databases.set_observer(on_event);
            shared.node(node, |of| of.databases.push(Arc::downgrade(databases)));
        }
        #[cfg(target_os = "linux")]
        on_cluster_event(&shared, node, event);
    };
    assert!(world().observer.set(Box::new(observer)).is_ok(), "a run has one observer");
}

/// Records messages and stores, and checks that a replica has data from the moment it votes until it is removed.
#[cfg(target_os = "linux")]
fn on_cluster_event(shared: &Shared, node: u8, event: &dyn Any) {
    use aidb::cluster::ReplicaStore;
    use aidb::raft::{GroupId, members::MemberEvent};

    if let Some(GroupId(group)) = event.downcast_ref() {
        shared.with(|state| state.model.note_answer(node, *group as usize - 1));
    } else if let Some(stores) = event.downcast_ref::<Vec<Arc<ReplicaStore<SimEnv>>>>() {
        for store in stores.iter().take(shared.with(|state| state.model.groups)).map(Arc::downgrade) {
            shared.node(node, |of| of.applied.push(Rc::new(move || Some(store.upgrade()?.applied_data()))));
        }
    } else if let Some((group, event)) = event.downcast_ref::<(GroupId, MemberEvent)>() {
        shared.with(|state| {
            let replicas = state.replicas.entry(group.0).or_default();
            match event {
                MemberEvent::Restored(replica) => replicas.has_data(*replica),
                MemberEvent::Applied(members) => report(replicas.applied(members).map_err(|why| ("empty-voter", why))),
                MemberEvent::Renewed(replica) => report(replicas.runs(*replica).map_err(|why| ("copy-dropped", why))),
            }
        });
    }
}

fn on_event(databases: &Databases<SimEnv>, event: Observed<'_>) {
    let (Caller::Fiber(world, fiber), Some(shared)) = (caller(), current()) else { return };
    let is_rough = shared.is_rough();
    let env = SimEnv::RUNNING;
    let group = shared.with(|state| {
        state.model.may_discard |= is_rough;
        state.model.may_refuse |= has_disk_failed();
        state.model.may_be_late |= matches!(event, Observed::Left { .. }) && !is_punctual();
        part_of(databases.slots().start, state.model.groups)
    });
    let place = Place { node: host::process(&world).node, group, fiber };
    if let Observed::Committing(commit) = &event {
        hesitate(&shared);
        if commit.has_changes && !shared.topology().is_cluster() && draw(&shared, "snapshot").is_some() {
            take_snapshot_beside(&shared, place.node);
        }
    }

    match event {
        Observed::Reached(mark) => env.reached(mark),
        Observed::Shown(occasion, snapshot) => {
            let content = read(snapshot);
            report(shared.with(|state| state.model.judge_content(place, occasion, content)));
        }
        event => report(shared.with(|state| state.model.judge(place, event))),
    }

    let suspect = shared.with(|state| {
        std::mem::take(&mut state.model.suspects).pop().filter(|_| !state.is_healing && state.probes < PROBES_MAX)
    });
    if suspect.is_some() {
        shared.with(|state| {
            state.is_rough = true;
            state.probes += 1;
        });
        env.tell(|| "promises more than a disk seems to have".to_owned());
        env.crash_nodes(suspect, Some(Loss::ALL));
    }
}

/// Returns random bits at times: in a third of the seeds, until the faults end.
fn draw(shared: &Shared, site: &'static str) -> Option<u64> {
    let seed = world().seed();
    let moment = shared.with(|state| (!state.is_healing).then(|| state.tick()))?;
    let bits = roll(seed, site, moment);
    (roll(seed, site, 0).is_multiple_of(3) && bits.is_multiple_of(DRAWN_ONE_IN)).then_some(bits / DRAWN_ONE_IN)
}

/// Delays a thread at times, for as long as a request needs to arrive. So other clients get into the gaps around commits and marks.
fn hesitate(shared: &Shared) {
    if let Some(bits) = draw(shared, "hesitation") {
        sleep_trips(1, bits);
    }
}

/// Sleeps for up to so many round trips.
fn sleep_trips(trips: u64, bits: u64) {
    let trip_ns = 2 * world().core.borrow().faults.config.frame_latency_ns_max + 200_000;
    SimEnv::RUNNING.sleep(Duration::from_nanos(bits % (trips * trip_ns)));
}

/// In half of the seeds, lets a client of the `outside` write while an operator acts, or a thread passes a mark. Steps rarely meet a copy
/// or a rewrite by chance.
pub(super) fn write_beside(shared: &Shared, outside: &SimEnv) {
    let bits = roll(world().seed(), "burst", 0);
    if bits.is_multiple_of(2) || shared.with(|state| std::mem::replace(&mut state.has_burst, true)) {
        return;
    }
    let db = if shared.with(|state| state.model.groups) == 1 { bits / 2 % 2 } else { 0 };
    let mut client = Client::new(outside, shared, u8::MAX - 1);
    outside.spawn_local("client at a mark", move || {
        client.talk(client.shared.pick(MASTER), &talk::burst(db));
        client.shared.with(|state| state.has_burst = false);
    });
    sleep_trips(6, roll(bits, "lead", now_ns()));
}

/// Takes a snapshot on another thread, as a save or a backup does, and judges it.
fn take_snapshot_beside(shared: &Shared, node: u8) {
    let shared = shared.clone();
    SimEnv::new(host::process(&world())).spawn_local("inspector", move || {
        let databases = shared.node(node, |of| of.databases.first()?.upgrade());
        let loads = || shared.with(|state| state.model.serves(node, 0).then_some(state.model.loads));
        let (Some(databases), Some(before)) = (databases, loads()) else { return };
        if let Ok(Some(content)) = read(&|| databases.freeze(0))
            && loads() == Some(before)
        {
            report(shared.with(|state| state.model.judge_backup(content, 0)).map_err(|why| ("backup-gap", why)));
        }
    });
}

/// Reads a content; `None` if the node does not lead, or has closed its data.
///
/// # Errors
/// Its disk is damaged.
fn read(snapshot: &dyn Fn() -> aidb::Result<DatabaseSnapshot>) -> Result<Option<Content>, String> {
    let mut why = String::new();
    for _ in 0..READS_MAX {
        match snapshot().map_err(Failure::from).and_then(|snapshot| read_content(&snapshot)) {
            Ok(content) => return Ok(Some(content)),
            Err(Failure::Store(error)) if matches!(error.kind(), ErrorKind::NotLeader | ErrorKind::Closed) => {
                return Ok(None);
            }
            Err(failure) => why = failure.text().into_owned(),
        }
    }
    Err(why)
}

/// Counts the visit of a mark, and deals the blows that wait for it.
fn reach(shared: &Shared, outside: &SimEnv, node: u8, mark: &'static str) {
    report(judge_giving_up(shared, node, mark));
    let visit = shared.with(|state| {
        match mark {
            "server.queued_for_locks" => report(state.model.judge_queueing(world().running().unwrap_or(0))),
            "server.busy" => state.model.end_queueing(world().running().unwrap_or(0)),
            "server.failed_over" | "server.replicas_caught_up" => report(state.model.judge_handover(node)),
            _ => {}
        }
        let visit = *state.visits.entry(mark).and_modify(|visits| *visits += 1).or_insert(1);
        Some(visit).filter(|_| !state.is_healing)
    });

    if mark.starts_with("server.") || mark.starts_with("cmd") {
        hesitate(shared);
    }
    if visit.is_some_and(|visit| visit <= BURSTS_MAX) && BULK_WORK.iter().any(|word| mark.contains(word)) {
        write_beside(shared, outside);
    }

    for Strike { blow, node: target, .. } in
        shared.workload().strikes.iter().filter(|strike| strike.mark == mark && Some(strike.visit) == visit)
    {
        let operator = Client::new(&SimEnv::RUNNING, shared, u8::MAX);
        let target = target.map_or(node, |target| shared.pick(target));
        operator.env.tell(|| format!("reaches {mark}, and node {target} gets a blow: {blow:?}"));
        match *blow {
            Blow::Kill | Blow::PowerLoss => operator.kill(Some(target), *blow == Blow::PowerLoss),
            Blow::Outage => operator.kill(None, true),
            Blow::Isolate(ms) => operator.cut(target, &Vec::from_iter(ALL_NODES), ms, true),
            Blow::Disk(fault) => world().core.borrow_mut().faults.ordered = Some(fault),
            Blow::Delay(ms) => operator.env.sleep(Duration::from_millis(ms.into())),
        }
    }
}

impl Client {
    /// Lets a node show the data of all its groups to the model. Returns the first finding of its own check, which holds only at rest.
    pub(super) fn inspect(&self, node: u8) -> Judged {
        let process = Process { node, incarnation: world().core.borrow().started[usize::from(node)] };
        if !world().core.borrow().is_alive(node) {
            return Ok(());
        }

        let shared = self.shared.clone();
        let findings = Rc::new(RefCell::new(Vec::new()));
        let found = findings.clone();
        let inspector = SimEnv::new(process).spawn_local("inspector", move || {
            let (groups, applied) = shared.node(node, |of| (of.databases.clone(), of.applied.clone()));
            for databases in groups.iter().filter_map(std::sync::Weak::upgrade) {
                if shared.with(|state| state.model.serves(node, part_of(databases.slots().start, state.model.groups))) {
                    databases.show(Occasion::Inspection);
                    let wrong = databases.check().unwrap_or_default();
                    found.borrow_mut().extend(wrong);
                }
            }

            for store in applied.iter().filter_map(|data| data()) {
                let content = read(&|| DatabaseSnapshot::of(store.clone(), 0));
                let judged = content
                    .and_then(|content| shared.with(|state| state.model.judge_backup(content.unwrap_or_default(), 0)));
                found.borrow_mut().extend(judged.err());
            }
        });
        inspector.join();
        findings.take().first().map_or(Ok(()), |why| Err(("databases-apart", format!("{why}; node {node}"))))
    }
}
