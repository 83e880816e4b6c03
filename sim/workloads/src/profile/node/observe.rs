//! Forwards node events to the checkers, injects faults at coverage points, and captures node contents.
//!
//! All of this runs on the nodes' own fibers.

use super::case::{ALL_NODES, Blow, MASTER, Strike};
use super::client::Client;
use super::conversation;
use super::fault_scenarios::check_discard;
use super::shared::{Shared, now_ns, world};
use super::{admin_requests, bounds, fencing, releases, restores};
use crate::check::server::{CheckResult, Content, Place, read_content};
use aidb::ErrorKind;
use aidb::env::Env;
use aidb_engine::lsm::GateEvent;
use aidb_env::hooks;
use aidb_redis::command::db::{AttachmentEvent, DatabaseSnapshot, Observed, Occasion};
use aidb_redis::command::slot::part_of;
use aidb_redis::command::{Databases, Failure};
use aidb_sim::runtime::exemptions::{Cause, Lasts, Nodes, add_exemption};
use aidb_sim::runtime::nodes::crash_nodes;
use aidb_sim::runtime::scheduler::Process;
use aidb_sim::runtime::world::{Caller, caller};
use aidb_sim::{Loss, Simulated, host, roll};
use std::any::Any;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Maximum power losses per run used to probe durability. A log may also have unsynced bytes that no write depends on.
const PROBES_MAX: u32 = 3;
/// Read attempts before a failing disk is treated as corrupted.
const READS_MAX: usize = 200;
/// Inverse probability of a random delay or concurrent snapshot, in seeds that enable them.
const SAMPLE_ONE_IN: u64 = 8;
/// Substrings that identify coverage points in full syncs, rewrites and role changes.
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
/// Number of initial hits of such a coverage point that trigger a write burst.
const BURSTS_MAX: u32 = 3;

/// An event that retrieves the run's shared state from the observer.
struct Lookup(Cell<Option<Shared>>);

/// Returns the current run's shared state, or `None` if the calling fiber is being killed.
pub(super) fn current() -> Option<Shared> {
    let lookup = Lookup(Cell::new(None));
    hooks::observe(&lookup);
    lookup.0.take()
}

/// Records a violation. The fiber runs on until its next operation, because it may be in a destructor.
pub(super) fn report(verdict: CheckResult) {
    if let Err((kind, message)) = verdict {
        world().violate(kind, message);
    }
}

/// Installs this run as the world's observer. Clients started by a coverage point run in the `driver` process.
pub(super) fn install(shared: Shared, driver: Env) {
    let observer = move |event: &dyn Any| {
        let node = host::process(&world()).node;
        if let Some(Lookup(found)) = event.downcast_ref() {
            found.set(Some(shared.clone()));
        } else if let Some(point) = event.downcast_ref::<&'static str>() {
            if node > 0 {
                on_coverage_point(&shared, &driver, node, point);
            }
        } else if let Some(event) = event.downcast_ref::<GateEvent>() {
            releases::on_gate_event(&shared, node, *event);
        } else if let Some(event) = event.downcast_ref::<AttachmentEvent>() {
            let place = Place { node, group: 0, fiber: world().running().unwrap_or(0) };
            if !shared.with(|state| state.has_foreign_data) {
                report(shared.with(|state| state.model.check_attachment(place, event)));
            }
        } else if let Some((host, _)) = event.downcast_ref::<(String, u16)>() {
            report(admin_requests::check_successor(&shared, node, host));
        } else if let Some(databases) = event.downcast_ref::<Arc<Databases>>() {
            databases.set_observer(on_event);
            shared.node(node, |node_state| node_state.databases.push(Arc::downgrade(databases)));
        }
        #[cfg(target_os = "linux")]
        on_cluster_event(&shared, node, event);
        #[cfg(target_os = "linux")]
        on_metadata_event(&shared, node, event);
    };
    assert!(world().observer.set(Box::new(observer)).is_ok(), "a run has one observer");
}

/// Records messages, stores and pending leadership transfers, and checks that a replica has data from the moment it
/// votes until it is removed.
#[cfg(target_os = "linux")]
fn on_cluster_event(shared: &Shared, node: u8, event: &dyn Any) {
    use aidb_consensus::cluster::ReplicaStore;
    use aidb_consensus::raft::members::MemberEvent;
    use aidb_consensus::raft::{GroupId, ReplicaId};

    if let Some(GroupId(group)) = event.downcast_ref() {
        // Raft numbers the groups from 1, and the model from 0.
        shared.with(|state| state.model.note_answer(node, *group as usize - 1));
    } else if let Some(entry_data) = event.downcast_ref::<bytes::Bytes>() {
        shared.with(|state| state.standby.note_committed(entry_data));
    } else if let Some(stores) = event.downcast_ref::<Vec<Arc<ReplicaStore>>>() {
        let groups = shared.with(|state| state.model.groups);
        for store in stores.iter().take(groups).map(Arc::downgrade) {
            shared.node(node, |node_state| {
                node_state.applied.push(Rc::new(move || Some(store.upgrade()?.applied_data())))
            });
        }
    } else if event.is::<(GroupId, ReplicaId)>() {
        // A leader reports this on every tick until it transfers leadership to that preferred replica.
        shared.with(|state| state.transfer_pending_at_ns = now_ns());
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

/// Checks the metadata version that a node adopts, and the leases on it.
#[cfg(target_os = "linux")]
fn on_metadata_event(shared: &Shared, node: u8, event: &dyn Any) {
    use aidb_consensus::cluster::metadata::{ClusterMetadata, LeaseEvent};

    if let Some(metadata) = event.downcast_ref::<Arc<ClusterMetadata>>() {
        shared.with(|state| state.leases.note_adopted(node, metadata.cluster, metadata.revision));
        for (_, member) in metadata.present() {
            report(releases::check_version(shared, metadata.version, &member.address));
        }
    } else if let Some(event) = event.downcast_ref::<LeaseEvent>() {
        shared.with(|state| match *event {
            LeaseEvent::Renewed(until) => state.leases.note_lease(node, until.0),
            LeaseEvent::Acknowledged(cluster, revision) => state.leases.note_acknowledged(cluster, revision),
        });

        aidb_sim::runtime::exemptions::count("a node with a lease has each acknowledged change", true);
        let clock_ns = |node| world().core.borrow().faults.clocks[usize::from(node)].shows(now_ns());
        report(shared.with(|state| state.leases.check(clock_ns)).map_err(|why| ("stale-metadata", why)));
    }
}

/// Forwards a database event to the model.
fn on_event(databases: &Databases, event: Observed<'_>) {
    let (Caller::Fiber(world, fiber), Some(shared)) = (caller(), current()) else { return };
    if shared.with(|state| state.has_foreign_data) {
        return;
    }
    let group = shared.with(|state| part_of(databases.slots().start, state.model.groups));
    let place = Place { node: host::process(&world).node, group, fiber };

    if let Observed::Committing(commit) = &event {
        maybe_delay(&shared);
        if commit.has_changes && !shared.topology().is_cluster() && sample(&shared, "snapshot").is_some() {
            snapshot_concurrently(&shared, place.node);
        }
        report(fencing::check_commit(&shared, place.node, commit));
    }

    match event {
        Observed::Reached("cmd.master_transaction_continues") => {
            shared.with(|state| state.model.continue_transaction(place))
        }
        Observed::Reached(point) => hooks::reached(point),
        Observed::Shown(occasion, snapshot) => {
            report(releases::check_formats(&shared, place.node, snapshot));
            let content = read(snapshot);
            match (occasion, &content) {
                (Occasion::Start, Ok(Some(content))) => report(restores::check_start(&shared, place.node, content)),
                (Occasion::Replacement, Ok(Some(_))) => shared.with(|state| state.elections += 1),
                _ => {}
            }
            report(shared.with(|state| state.model.check_content(place, occasion, content)));
        }
        event => report(shared.with(|state| state.model.check_event(place, event))),
    }

    probe_suspect(&shared);
}

/// Cuts power to the last node suspected of acknowledging unsynced data, so that recovery reveals any loss.
fn probe_suspect(shared: &Shared) {
    let suspects = shared.with(|state| std::mem::take(&mut state.model.suspects));
    let Some(&suspect) = suspects.last() else { return };
    if shared.with(|state| state.is_healing || state.probes >= PROBES_MAX) {
        return;
    }

    add_exemption(Cause::Crash, Nodes::One(suspect), Lasts::UntilRestart);
    add_exemption(Cause::Unplanned, Nodes::One(suspect), Lasts::UntilRestart);
    shared.with(|state| state.probes += 1);
    let env = Env::current();
    env.tell(|| "acknowledged data that may not be on disk".to_owned());
    crash_nodes(Some(suspect), Some(Loss::ALL));
}

/// Returns random bits in a third of the seeds, until faults stop.
fn sample(shared: &Shared, site: &'static str) -> Option<u64> {
    if shared.with(|state| state.is_healing) {
        return None;
    }
    let moment = shared.with(|state| state.tick());

    let seed = world().seed();
    let is_site_active = roll(seed, site, 0).is_multiple_of(3);
    let bits = roll(seed, site, moment);
    (is_site_active && bits.is_multiple_of(SAMPLE_ONE_IN)).then_some(bits / SAMPLE_ONE_IN)
}

/// Occasionally delays a thread long enough for a request to arrive, so that other clients can interleave around
/// commits and coverage points.
fn maybe_delay(shared: &Shared) {
    if let Some(bits) = sample(shared, "hesitation") {
        sleep_trips(1, bits);
    }
}

/// Sleeps for up to `trips` round trips.
fn sleep_trips(trips: u64, bits: u64) {
    let trip_ns = 2 * world().core.borrow().faults.config.frame_latency_ns_max + 200_000;
    Env::current().sleep(Duration::from_nanos(bits % (trips * trip_ns)));
}

/// In half of the seeds, starts a writer in the `driver` process when an operator acts or a thread reaches a coverage
/// point. Ordinary steps rarely overlap a full sync or rewrite.
pub(super) fn write_concurrently(shared: &Shared, driver: &Env) {
    let bits = roll(world().seed(), "burst", 0);
    if bits.is_multiple_of(2) || shared.with(|state| state.has_burst) {
        return;
    }
    shared.with(|state| state.has_burst = true);

    // A cluster with several groups has only one database.
    let db = if shared.with(|state| state.model.groups) == 1 { bits / 2 % 2 } else { 0 };
    let mut client = Client::new(driver, shared, u8::MAX - 1);
    driver.spawn_local("client at a mark", move || {
        client.talk(client.shared.pick(MASTER), &conversation::burst(db));
        client.shared.with(|state| state.has_burst = false);
    });

    // Give the client a head start, so that its writes are in flight.
    sleep_trips(6, roll(bits, "lead", now_ns()));
}

/// Takes and checks a snapshot on another thread, as a save or backup would.
fn snapshot_concurrently(shared: &Shared, node: u8) {
    let shared = shared.clone();
    host::env().spawn_local("inspector", move || {
        let Some(databases) = shared.node(node, |node_state| node_state.databases.first()?.upgrade()) else { return };
        let is_serving = || shared.with(|state| state.model.serves(node, 0));
        let loads = || shared.with(|state| state.model.loads);
        if !is_serving() {
            return;
        }

        let loads_before = loads();
        let Ok(Some(content)) = read(&|| databases.freeze(0)) else { return };
        // A concurrent load may have replaced part of the data.
        if is_serving() && loads() == loads_before {
            let verdict = shared.with(|state| state.model.check_backup(content, 0));
            report(verdict.map_err(|why| ("backup-gap", why)));
        }
    });
}

/// Reads a node's contents. Returns `None` if the node does not lead, or has closed its data.
///
/// # Errors
/// The node's disk is corrupted.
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

/// Counts a hit of a coverage point and injects any faults scheduled for it.
fn on_coverage_point(shared: &Shared, driver: &Env, node: u8, point: &'static str) {
    report(check_discard(shared, node, point));
    report(check_coverage_point(shared, node, point));
    if point == "cmd.log_switched" {
        report(bounds::check_previous_increments(node));
    }

    let visit = shared.with(|state| {
        let visits = state.visits.entry(point).or_insert(0);
        *visits += 1;
        *visits
    });
    if shared.with(|state| state.is_healing) {
        return;
    }

    if point.starts_with("server.") || point.starts_with("cmd") {
        maybe_delay(shared);
    }
    if visit <= BURSTS_MAX && BULK_WORK.iter().any(|word| point.contains(word)) {
        write_concurrently(shared, driver);
    }
    for strike in &shared.workload().strikes {
        if strike.mark == point && strike.visit == visit {
            inject_fault(shared, node, strike);
        }
    }
}

/// Forwards the relevant coverage points to the model.
fn check_coverage_point(shared: &Shared, node: u8, point: &str) -> CheckResult {
    let fiber = world().running().unwrap_or(0);
    shared.with(|state| match point {
        "server.queued_for_locks" => state.model.check_queueing(fiber),
        "server.busy" => {
            state.model.end_queueing(fiber);
            Ok(())
        }
        "server.replicas_caught_up" => state.model.check_handover(node, None),
        _ => Ok(()),
    })
}

/// Injects the fault for a coverage point that `node` has reached.
fn inject_fault(shared: &Shared, node: u8, Strike { mark: point, blow, node: target, .. }: &Strike) {
    let operator = Client::new(&Env::current(), shared, u8::MAX);
    let target = target.map_or(node, |target| shared.pick(target));
    operator.env.tell(|| format!("reaches {point}, which injects a fault on node {target}: {blow:?}"));

    if !matches!(blow, Blow::Hold(_)) {
        add_exemption(Cause::Unplanned, Nodes::One(target), Lasts::UntilHealthy);
    }
    match *blow {
        Blow::Kill => operator.kill(Some(target), false),
        Blow::PowerLoss => operator.kill(Some(target), true),
        Blow::Outage => operator.kill(None, true),
        Blow::Isolate(ms) => operator.cut(target, &Vec::from_iter(ALL_NODES), ms, true),
        Blow::Disk(fault) => world().core.borrow_mut().faults.ordered = Some(fault),
        Blow::Hold(ms) => operator.env.sleep(Duration::from_millis(ms.into())),
        Blow::Delay(ms) => {
            add_exemption(Cause::Stall, Nodes::One(node), Lasts::For(u64::from(ms) * 1_000_000));
            operator.env.sleep(Duration::from_millis(ms.into()));
        }
    }
}

impl Client {
    /// Compares all of a node's groups with the model. Returns the first self-check failure, which is only meaningful
    /// when the node is idle.
    pub(super) fn inspect(&self, node: u8) -> CheckResult {
        if !world().core.borrow().is_alive(node) {
            return Ok(());
        }
        let process = Process { node, incarnation: world().core.borrow().started[usize::from(node)] };

        // The findings outlive the inspector, which may be killed with its node.
        let findings = Rc::new(RefCell::new(Vec::new()));
        let found = findings.clone();
        let shared = self.shared.clone();
        let inspector = process.env().spawn_local("inspector", move || inspect_on_node(&shared, node, &found));
        inspector.join();

        match findings.take().first() {
            Some(why) => Err(("databases-apart", format!("{why}; node {node}"))),
            None => Ok(()),
        }
    }
}

/// Checks the groups that a node serves, and the data that it has applied. It runs in the node's process.
fn inspect_on_node(shared: &Shared, node: u8, findings: &RefCell<Vec<String>>) {
    let groups = shared.node(node, |node_state| node_state.databases.clone());
    let applied = shared.node(node, |node_state| node_state.applied.clone());

    for databases in groups.iter().filter_map(Weak::upgrade) {
        let group = shared.with(|state| part_of(databases.slots().start, state.model.groups));
        if shared.with(|state| state.model.serves(node, group)) {
            databases.show(Occasion::Inspection);
            let mismatches = databases.check().unwrap_or_default();
            findings.borrow_mut().extend(mismatches);
        }
    }

    for store in applied.iter().filter_map(|data| data()) {
        report(releases::check_formats(shared, node, &|| DatabaseSnapshot::of(store.clone(), 0)));
        let verdict = match read(&|| DatabaseSnapshot::of(store.clone(), 0)) {
            Ok(content) => shared.with(|state| state.model.check_backup(content.unwrap_or_default(), 0)),
            Err(why) => Err(why),
        };
        if let Err(why) = verdict {
            findings.borrow_mut().push(why);
        }
    }
}
