//! Checks events on the thread that causes them, and injects crashes and reads at the stages of a snapshot.
//!
//! **Invariants:**
//! - A replica applies a membership change only once its durable commit index covers it.
//! - A confirmed request is current, applied locally, and backed by a majority, which has its last write on disk.
//!
//! **Tripped by** `raft_member_commit_not_synced`, `raft_reply_before_commit` and `raft_read_without_proof`.

use super::data;
use super::generate::interrupts_snapshots;
use super::process::Process;
use super::shared::{Shared, enforce};
use super::slow_link::LinkCall;
use crate::check::confirmed::LastWrite;
use crate::check::versions::Version;
use aidb::env::{Env, NodeId};
use aidb_consensus::raft::members::MemberEvent;
use aidb_consensus::raft::{GroupId, LeaderTerm, Members};
use aidb_sim::roll;
use aidb_sim::runtime::nodes::{crash_nodes, durable_log_of};
use aidb_sim::{Loss, Simulated};
use std::any::Any;
use std::rc::Rc;
use std::time::Duration;

/// The number of nodes that a run may kill between the chunks of snapshots, besides its armed crashes.
const CHUNK_KILLS_MAX: u32 = 6;

/// A point at which a node can be crashed or cut off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    SnapshotOffered,
    ChunkStored,
    SnapshotReceived,
    MembersApplied,
    JointStateLeft,
    ReplicaRenewed,
    LogTruncated,
}

impl Stage {
    pub(super) const ALL: [Stage; 7] = [
        Stage::SnapshotOffered,
        Stage::ChunkStored,
        Stage::SnapshotReceived,
        Stage::MembersApplied,
        Stage::JointStateLeft,
        Stage::ReplicaRenewed,
        Stage::LogTruncated,
    ];
}

/// A crash that waits for a [`Stage`].
pub(super) struct ArmedCrash {
    pub(super) delay: Duration,
    /// The node to crash, if not the one that reaches the stage.
    pub(super) victim: Option<u8>,
    pub(super) loss: Option<Loss>,
}

/// A request that its leader has confirmed.
pub(super) struct Confirmed {
    pub(super) group: usize,
    pub(super) lead: LeaderTerm,
    /// The version that the request read or wrote.
    pub(super) version: Version,
    pub(super) write: Option<DurableWrite>,
    /// The logical time, the committed version and the membership when the request arrived.
    pub(super) arrived: u64,
    pub(super) committed: Version,
    pub(super) members: Members,
    /// The revision of the target that the leader had reached, if any.
    pub(super) settled: Option<u64>,
}

/// A batch's last write, which must be durable on a majority when the batch is confirmed.
pub(super) struct DurableWrite {
    pub(super) write: LastWrite,
    /// The leader's last log index, and each node's count of lost disks, when the batch arrived.
    pub(super) after: u64,
    pub(super) disks_lost: Vec<u64>,
}

pub(super) fn on_event(shared: &Shared, event: &dyn Any) {
    let process = || shared.process(Env::current().process().node);
    if let Some(point) = event.downcast_ref::<&str>() {
        let stage = match *point {
            "raft.snapshot_offered" => Stage::SnapshotOffered,
            "raft.snapshot_part_stored" => Stage::ChunkStored,
            "raft.log_cut" => Stage::LogTruncated,
            _ => return,
        };
        reach(shared, stage);
        if stage == Stage::ChunkStored && shared.is_fixed() && interrupts_snapshots(shared.seed) {
            kill_between_chunks(shared);
        }
    } else if let Some(call) = event.downcast_ref::<LinkCall>() {
        shared.with(|state| state.slow_link.handle(call));
    } else if let Some((group, event)) = event.downcast_ref::<(GroupId, MemberEvent)>()
        && let Some(process) = process()
    {
        on_member_event(&process, group.index(), event);
    } else if let Some(confirmed) = event.downcast_ref::<Confirmed>()
        && let Some(process) = process()
    {
        on_confirmed(&process, confirmed);
    }
}

fn on_member_event(process: &Rc<Process>, group: usize, event: &MemberEvent) {
    let Process { env, shared, number, .. } = &**process;
    env.tell(|| format!("group {group}: {event:?}"));
    match event {
        MemberEvent::Restored(replica) => {
            shared.replicas(group, |replicas| replicas.has_data(*replica));
            if env.below(2) == 0 {
                process.spawn(move |process| process.inspect_install(group));
            }
            reach(shared, Stage::SnapshotReceived);
        }
        MemberEvent::Applied(members) => {
            let index = members.changed_at();
            let leaves_joint_state = shared.group(group, |group| group.record_members(members));
            enforce("empty-voter", shared.replicas(group, |replicas| replicas.applied(members)));
            if !shared.knows_committed(*number, group, index) {
                let what = format!("node {number} applies membership change {index}, but could forget its commit");
                env.violation("broken-promise", what);
            }
            reach(shared, if leaves_joint_state { Stage::JointStateLeft } else { Stage::MembersApplied });
        }
        MemberEvent::Renewed(replica) => {
            enforce("copy-dropped", shared.replicas(group, |replicas| replicas.runs(*replica)));
            reach(shared, Stage::ReplicaRenewed);
        }
    }
}

fn on_confirmed(process: &Process, confirmed: &Confirmed) {
    let Process { env, shared, number, node, .. } = process;
    let Confirmed { group, lead, version, arrived, committed, ref members, settled, ref write } = *confirmed;
    shared.with(|state| state.counts.operations += 1);
    enforce("not-linearizable", shared.group(group, |group| group.versions.commit(version)));
    if version < committed {
        env.violation("not-linearizable", format!("node {number} serves version {version} after version {committed}"));
    }

    // A node that has lost its leadership confirms only what a later leader has committed.
    let is_leader = node.holds(group, lead);
    if shared.group(group, |group| group.changed_at) == members.changed_at() {
        let incoming: Vec<u8> = members.voters().map(|voter| voter.node().0 as u8).collect();
        let outgoing: Vec<u8> = members.former_voters().map(|voter| voter.node().0 as u8).collect();
        for voters in [incoming, outgoing].iter().filter(|voters| !voters.is_empty()) {
            if is_leader {
                let leader = (NodeId((*number).into()), lead.0);
                enforce("unproved-reply", shared.acknowledged.proves(group, leader, arrived, voters));
            }
            if let Some(write) = write {
                check_durable(process, group, write, voters);
            }
        }
        if is_leader && let Some(revision) = settled {
            shared.group(group, |group| group.placement.settle(revision));
        }
    }

    // A former leader that has discarded its data can still learn that its entry was committed, but serves no reads.
    let has_discarded = shared.group(group, |group| group.without_copy.contains(number));
    match data::version_of(&*node.store(group).applied_data()) {
        Ok(0) if has_discarded && !is_leader => {}
        Ok(applied) if applied < version => {
            env.violation("unsaved-reply", format!("node {number} confirms version {version} before applying it"))
        }
        Ok(_) => {}
        Err(error) => shared.record_error(format!("reading node {number}"), &error),
    }
}

fn check_durable(process: &Process, group: usize, expected: &DurableWrite, voters: &[u8]) {
    let Process { env, shared, number, .. } = process;
    let DurableWrite { write, after, disks_lost } = expected;
    let disks_lost_now = shared.acknowledged.disks_lost();
    let holds = |node: &&u8| {
        // A disk that was lost meanwhile may have held the write.
        let is_lost = disks_lost[usize::from(**node) - 1] != disks_lost_now[usize::from(**node) - 1];
        let read = |files: &[&[u8]]| write.is_held(files.iter().copied(), group, *after);
        is_lost || durable_log_of(**node, &shared.dir(**node).join("raft"), read)
    };

    let count = voters.iter().filter(holds).count();
    if count <= voters.len() / 2 {
        let what = format!("node {number} acknowledged {write:?}, which is on only {count} of {} disks", voters.len());
        env.violation("unsaved-reply", what);
    }
}

/// Kills a random node after one chunk in three.
fn kill_between_chunks(shared: &Shared) {
    let nodes = u64::from(shared.shape.nodes);
    let victim = 1 + roll(shared.seed, "part", shared.acknowledged.tick()) % (3 * nodes);
    let is_due = victim <= nodes && shared.with(|state| !state.is_healing && state.chunk_kills < CHUNK_KILLS_MAX);
    if is_due {
        shared.with(|state| state.chunk_kills += 1);
        crash_nodes(Some(victim as u8), None);
    }
}

/// Triggers the faults that wait for `stage`.
fn reach(shared: &Shared, stage: Stage) {
    let env = Env::current();
    let node = env.process().node;
    shared.with(|state| {
        if let Some((_, victim)) = state.lags_at.take_if(|(awaited, _)| *awaited == stage) {
            state.lagging = Some(victim.unwrap_or(node));
        }
    });

    let armed = shared.with(|state| state.crashes.extract_if(.., |(awaited, _)| *awaited == stage).next());
    let Some((_, ArmedCrash { delay, victim, loss })) = armed else { return };
    let victim = victim.unwrap_or(node);
    if delay.is_zero() {
        return crash_nodes(Some(victim), loss);
    }
    Env::current().spawn_local("crash", move || {
        env.sleep(delay);
        crash_nodes(Some(victim), loss);
    });
}
