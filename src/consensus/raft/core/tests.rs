//! Tests for the guards around raft-rs. Each also demonstrates the raft-rs behavior that it guards against.

use super::*;
use crate::raft::knobs::FOLLOWER_LOG_BYTES_MAX;
use crate::raft::log::{LogConfig, NodeLog};
use crate::raft::members::NewRole;
use crate::raft::types::HardState;
use crate::raft::wire::format::Condition;
use ::bytes::Bytes;
use ::raft::Config;
use ::raft::eraftpb::MessageType;
use aidb_engine::log::test_env::TestEnv;
use aidb_env::testing::plant;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

/// Returns the configuration for the first of three initial members.
fn replica() -> ReplicaConfig {
    ReplicaConfig { replica: ReplicaId(1), nodes: 3, members: Members::initial(3), preferred: NodeId(1) }
}

/// A single replica and its log. The test plays the part of its peers.
struct TestNode {
    log: NodeLog,
    core: RaftCore,
}

impl std::ops::Deref for TestNode {
    type Target = RaftCore;

    fn deref(&self) -> &RaftCore {
        &self.core
    }
}

impl std::ops::DerefMut for TestNode {
    fn deref_mut(&mut self) -> &mut RaftCore {
        &mut self.core
    }
}

fn log(entries: u64) -> (NodeLog, GroupLog) {
    log_in(&TestEnv::default(), entries)
}

fn log_in(env: &TestEnv, entries: u64) -> (NodeLog, GroupLog) {
    let log_config = LogConfig { replica: ReplicaId(1), joins: false, groups: 1, later: 0, workers: 1, bytes_max: 0 };
    let (log, mut groups) = NodeLog::open(env, Path::new("raft"), log_config).unwrap();
    let entry = |index| Entry { mark: EntryId { index, term: 1 }, data: Bytes::new() };
    let mut group = groups.remove(0);
    let mut frame = Vec::new();
    group.join();
    let hard = group.hard_state();
    group.stage(&mut frame, Some(hard), (2..2 + entries).map(entry).collect());
    group.written(log.write(&frame).unwrap());
    (log, group)
}

fn core(entries: u64) -> TestNode {
    let (log, group) = log(entries);
    TestNode { log, core: RaftCore::new(group, replica(), 0, 7).unwrap() }
}

fn message(kind: MessageKind, term: u64) -> Message {
    Message::new(kind, NodeId(2), NodeId(1), term)
}

fn settle(node: &mut TestNode) -> (Vec<Message>, Committed) {
    let mut sent = Vec::new();
    let mut all = Committed::default();
    let TestNode { log, core } = node;
    while core.has_work() {
        let mut frame = Vec::new();
        let ready = core.begin(&mut frame, &mut |message| sent.push(message));
        let lsn = log.write(&frame).unwrap();
        let settled = core.end(ready, lsn, &mut |message| sent.push(message));
        if let Some(last) = settled.entries.last() {
            let changed = core.changed_by(last).unwrap();
            core.applied(last.mark.index, changed);
        }
        all.restored = all.restored.or(settled.restored);
        all.entries.extend(settled.entries);
        all.read_indexes.extend(settled.read_indexes);
    }
    (sent, all)
}

/// Acknowledges everything up to the last entry on behalf of node 2.
fn confirm(core: &mut TestNode) -> Committed {
    let index = core.last();
    let (_, term) = core.leader();
    core.step(Message { index, ..message(MessageKind::AppendEntriesReply, term) }).unwrap();
    settle(core).1
}

/// Returns a node that node 2 elected in term 2, and whose first entry no node has acknowledged.
fn elected() -> TestNode {
    let mut core = core(3);
    while !core.has_work() {
        core.tick();
    }

    let (sent, _) = settle(&mut core);
    assert!(sent.iter().all(|message| message.kind == MessageKind::PreVote && message.term == 2));
    core.step(message(MessageKind::PreVoteReply, 2)).unwrap();
    let (sent, _) = settle(&mut core);
    assert!(sent.iter().all(|message| message.kind == MessageKind::RequestVote));
    core.step(message(MessageKind::RequestVoteReply, 2)).unwrap();
    settle(&mut core);
    assert_eq!(core.leader(), (Some(ReplicaId(1)), 2));
    core
}

#[test]
fn a_follower_learns_the_lowest_match_index_from_heartbeats() {
    let mut node = core(3);
    assert_eq!(node.match_index_min(), Some(0));

    node.step(Message { index: 3, ..message(MessageKind::Heartbeat, 3) }).unwrap();
    node.step(Message { index: 5, ..message(MessageKind::Heartbeat, 2) }).unwrap();
    node.step(Message::last_heartbeat(ReplicaId(2), ReplicaId(1), 3, 20)).unwrap();
    assert_eq!(node.match_index_min(), Some(2));

    node.step(message(MessageKind::Heartbeat, 4)).unwrap();
    assert_eq!(node.match_index_min(), None, "a leader of 0.2.0 must not make the log grow to its limit");
}

#[test]
fn only_a_follower_stops_retaining_entries_when_its_log_is_large_or_full() {
    let mut follower = core(3);
    follower.step(Message { index: 3, ..message(MessageKind::Heartbeat, 3) }).unwrap();
    assert_eq!(follower.match_index_to_retain(FOLLOWER_LOG_BYTES_MAX.spec.production, false), Some(2));
    assert_eq!(follower.match_index_to_retain(FOLLOWER_LOG_BYTES_MAX.spec.production + 1, false), None);
    assert_eq!(follower.match_index_to_retain(0, true), None);

    assert_eq!(elected().match_index_to_retain(FOLLOWER_LOG_BYTES_MAX.spec.production + 1, true), Some(0));
}

#[test]
fn a_node_that_lost_entries_reports_damage() {
    let mut node = core(3);
    node.step(Message { commit: 4, ..message(MessageKind::Heartbeat, 2) }).unwrap();
    let beyond = Message { commit: 5, ..message(MessageKind::Heartbeat, 2) };
    let error = node.step(beyond.clone()).unwrap_err();
    assert!(error.to_string().contains("this node has lost data"), "{error}");
    assert!(error.is_corruption(), "a node repairs only damage: {error}");
    let unguarded = catch_unwind(AssertUnwindSafe(|| node.node.step(message_to_proto(beyond))));
    assert!(unguarded.is_err(), "raft-rs panics without the guard");
}

#[test]
#[expect(clippy::disallowed_types, reason = "the channel never blocks")]
fn a_backlogged_link_gets_urgent_heartbeats_and_few_resends() {
    struct Backlogged(std::sync::mpsc::Sender<&'static str>);
    impl aidb_env::Net for Backlogged {
        fn send(&self, _: NodeId, _: Bytes) {
            self.0.send("entries").unwrap();
        }
        fn is_backlogged(&self, _: NodeId) -> bool {
            true
        }
        fn send_urgent(&self, _: NodeId, _: Bytes) {
            self.0.send("heartbeat").unwrap();
        }
    }

    let (sender, sent) = std::sync::mpsc::channel();
    let net = Backlogged(sender);
    let mut outbox = crate::raft::outbox::Outbox::new(&net);
    let mut leader = elected();
    for _ in 0..25 {
        leader.tick();
        leader.tick();
        leader.step_with_backpressure(message(MessageKind::HeartbeatReply, 2), &net).unwrap();
        for message in settle(&mut leader).0 {
            outbox.send(crate::raft::GroupId(1), &message);
        }
        outbox.flush();
    }

    let (entries, heartbeats): (Vec<_>, Vec<_>) = sent.try_iter().partition(|kind| *kind == "entries");
    assert_eq!((entries.len(), heartbeats.len(), leader.is_leader()), (1, 2 * 25, true));
}

#[test]
fn a_lagging_followers_window_grows_only_while_its_link_keeps_up() {
    struct Link(bool);
    impl aidb_env::Net for Link {
        fn send(&self, _: NodeId, _: Bytes) {}
        fn is_backlogged(&self, _: NodeId) -> bool {
            self.0
        }
    }

    let mut leader = elected();
    let first = leader.last();
    leader.node.raft.max_msg_size = 1;
    let commit_with_node_3 = |leader: &mut TestNode| {
        let reply = Message { from: NodeId(3), index: leader.last(), ..message(MessageKind::AppendEntriesReply, 2) };
        leader.step(reply).unwrap();
        settle(leader);
    };
    commit_with_node_3(&mut leader);
    for _ in 0..40 {
        leader.propose(vec![1; 40_000]);
        settle(&mut leader);
        commit_with_node_3(&mut leader);
    }

    let mut entries_sent = |kind, acknowledged, is_backlogged| {
        let reply = Message { index: first + acknowledged, ..message(kind, 2) };
        leader.step_with_backpressure(reply, &Link(is_backlogged)).unwrap();
        settle(&mut leader).0.iter().map(|message| message.entries.len()).collect::<Vec<_>>()
    };

    assert_eq!(entries_sent(MessageKind::AppendEntriesReply, 0, false), [1]);
    assert_eq!(entries_sent(MessageKind::HeartbeatReply, 0, false), [0]);
    assert_eq!(entries_sent(MessageKind::AppendEntriesReply, 1, false), [1, 1]);
    assert!(entries_sent(MessageKind::AppendEntriesReply, 2, true).is_empty());
    assert_eq!(entries_sent(MessageKind::AppendEntriesReply, 3, true), [1]);
}

#[test]
fn applied_entries_count_as_committed() {
    // The log only knows that its base is committed.
    assert_eq!(RaftCore::new(log(3).1, replica(), 3, 7).unwrap().applied_to(), 3);
    let stored = RaftStorage {
        lacks_data: false,
        failure: Default::default(),
        log: log(3).1,
        members: Members::initial(3),
        applied: 0,
    };

    let config = Config { id: 1, applied: 3, ..Config::default() };
    let unguarded = || RawNode::new(&config, stored, &slog::Logger::root(slog::Discard, slog::o!())).map(|_| ());
    assert!(catch_unwind(AssertUnwindSafe(unguarded)).is_err(), "raft-rs panics without the guard");
    let beyond = RaftCore::new(log(3).1, replica(), 5, 7).err().unwrap();
    assert!(beyond.to_string().contains("do not belong together"), "{beyond}");
}

#[test]
fn replication_resumes_after_snapshot_at_acknowledged_index() {
    let mut node = elected();
    confirm(&mut node);
    // The node has lost some of its data, but none of its log.
    let index = node.last();
    let confirms = message(MessageKind::AppendEntriesReply, 2);
    node.step(Message { index, refuses: true, snapshot_min: index, ..confirms.clone() }).unwrap();
    let (sent, _) = settle(&mut node);
    assert!(
        sent.iter().any(|message| message.kind == MessageKind::InstallSnapshot) && node.awaits_snapshot(ReplicaId(2))
    );
    node.step(Message { index, ..confirms }).unwrap();
    assert!(!node.awaits_snapshot(ReplicaId(2)));
    node.propose(vec![1]);
    node.step(message(MessageKind::HeartbeatReply, 2)).unwrap();
    let (sent, _) = settle(&mut node);
    let is_entry = |message: &Message| message.to == NodeId(2) && !message.entries.is_empty();
    assert!(sent.iter().any(is_entry), "{sent:?}");
}

#[test]
fn a_follower_does_not_forward_proposals() {
    let mut node = core(0);
    node.step(message(MessageKind::Heartbeat, 2)).unwrap();
    settle(&mut node);
    assert!(catch_unwind(AssertUnwindSafe(|| node.propose(vec![1]))).is_err());
    node.node.propose(Vec::new(), vec![1]).unwrap();
    let sent = node.node.ready().take_persisted_messages();
    assert_eq!(sent[0].msg_type, MessageType::MsgPropose, "raft-rs forwards the proposal and reports success");
}

#[test]
fn a_node_leads_when_the_first_entry_of_its_term_is_applied() {
    let mut node = elected();
    assert_eq!(node.lead(), None);
    node.node.read_index(vec![1]);
    assert!(!node.has_work(), "raft-rs ignores this read index");
    let settled = confirm(&mut node);
    assert_eq!(settled.entries.last().map(|entry| entry.mark), Some(EntryId { index: 5, term: 2 }));
    assert!(settled.read_indexes.is_empty());
    assert_eq!(node.lead(), Some(2));
}

#[test]
fn each_read_index_has_a_unique_context() {
    let mut node = elected();
    confirm(&mut node);
    let confirm_read = |node: &mut TestNode, context: u64| {
        let context = Bytes::copy_from_slice(&context.to_le_bytes());
        node.step(Message { context, ..message(MessageKind::HeartbeatReply, 2) }).unwrap();
        settle(node).1.read_indexes
    };
    let first = node.read_index();
    node.propose(vec![1]);
    settle(&mut node);
    confirm(&mut node);
    let second = node.read_index();
    settle(&mut node);
    assert_eq!(confirm_read(&mut node, second), [(first, 5), (second, 6)], "the later proof covers the earlier one");
    let reused = 99u64.to_le_bytes().to_vec();
    node.node.read_index(reused.clone());
    node.propose(vec![2]);
    settle(&mut node);
    confirm(&mut node);
    node.node.read_index(reused);
    settle(&mut node);
    assert_eq!(confirm_read(&mut node, 99), [(99, 6)], "raft-rs answers a reused context with a stale index");
}

#[test]
fn repeated_suspensions_only_delay_an_election() {
    let mut follower = core(3);
    follower.step(message(MessageKind::Heartbeat, 2)).unwrap();
    settle(&mut follower);

    let campaigns = (0..100).any(|tick| {
        if tick % 8 == 0 {
            follower.suspend_timeouts(4);
        }
        follower.tick();
        settle(&mut follower).0.iter().any(|message| message.kind == MessageKind::PreVote)
    });
    assert!(campaigns);
}

#[test]
fn writing_a_large_entry_suspends_timeouts() {
    let mut leader = elected();
    confirm(&mut leader);
    let campaigns_within = |heartbeat: Message, ticks: usize| {
        let mut follower = core(3);
        follower.step(Message { term: 2, ..heartbeat }).unwrap();
        settle(&mut follower);
        (0..ticks).any(|_| {
            follower.tick();
            settle(&mut follower).0.iter().any(|message| message.kind == MessageKind::PreVote)
        })
    };

    let heartbeat = Message { refusal_hint: 70, ..message(MessageKind::Heartbeat, 2) };
    assert!(!campaigns_within(heartbeat.clone(), 70) && campaigns_within(heartbeat, 100));
    assert!(campaigns_within(message(MessageKind::Heartbeat, 2), 30));
    // The leader does not step down either while followers write the entry.
    leader.suspend_timeouts(70);
    for _ in 0..70 {
        leader.tick();
    }

    assert!(leader.is_leader());
    for _ in 0..30 {
        leader.tick();
    }
    assert!(!leader.is_leader());
}

#[test]
fn entries_are_handed_out_when_they_are_durable_here() {
    let mut node = core(0);
    let entries = vec![Entry { mark: EntryId { index: 2, term: 2 }, data: Bytes::from_static(b"x") }];
    let append = Message { index: 1, log_term: 1, commit: 2, entries, ..message(MessageKind::AppendEntries, 2) };
    node.step(append).unwrap();
    let ready = node.node.ready();
    assert!(ready.committed_entries().is_empty() && ready.entries().len() == 1);
}

#[test]
fn membership_change_waits_for_durable_commit_index() {
    let mut node = elected();
    confirm(&mut node);
    let learner = MemberChange::learner(ReplicaId(4));
    node.change(&learner);
    let index = node.last();
    let TestNode { log, core } = &mut node;
    let mut frame = Vec::new();
    let mut discard = |_| ();
    let ready = core.begin(&mut frame, &mut discard);
    let lsn = log.write(&frame).unwrap();
    assert!(core.end(ready, lsn, &mut discard).entries.is_empty());
    core.step(Message { index, ..message(MessageKind::AppendEntriesReply, 2) }).unwrap();
    let mut frame = Vec::new();
    let ready = core.begin(&mut frame, &mut discard);
    assert!(!frame.is_empty(), "the commit index alone");
    let lsn = log.write(&frame).unwrap();
    assert!(core.log().hard_state().commit < index, "not before the frame is durable");
    let committed = core.end(ready, lsn, &mut discard).entries;
    assert_eq!((committed.len(), core.log().hard_state().commit), (1, index));
    let changed = core.changed_by(&committed[0]).unwrap();
    core.applied(index, changed);
    assert!(core.members().contains(ReplicaId(4)) && !core.members().votes(ReplicaId(4)));
    assert!(!core.is_change_known(), "no other node knows it");
    core.step(Message { commit: index, ..message(MessageKind::HeartbeatReply, 2) }).unwrap();
    assert!(core.is_change_known());
}

#[test]
fn a_follower_logs_that_a_change_is_committed() {
    let logged_commit = |bug: Option<&'static str>| {
        let env = TestEnv::default();
        plant(bug.unwrap_or_default());

        let (log, group) = log_in(&env, 0);
        let mut node = TestNode { log, core: RaftCore::new(group, replica(), 0, 7).unwrap() };
        let change =
            Entry { mark: EntryId { index: 2, term: 2 }, data: MemberChange::learner(ReplicaId(4)).encode().into() };
        node.step(Message { index: 1, log_term: 1, entries: vec![change], ..message(MessageKind::AppendEntries, 2) })
            .unwrap();
        settle(&mut node);
        node.step(Message { commit: 2, ..message(MessageKind::Heartbeat, 2) }).unwrap();
        assert_eq!(settle(&mut node).1.entries.len(), 1);
        node.core.log().hard_state().commit
    };
    assert_eq!((logged_commit(None), logged_commit(Some("raft_member_commit_not_synced"))), (2, 1));
}

#[test]
fn the_next_change_waits_until_a_majority_knows_the_last_one() {
    let may_change = |bug: Option<&'static str>| {
        let env = TestEnv::default();
        plant(bug.unwrap_or_default());
        let members = Members::initial(3).after(&MemberChange::learner(ReplicaId(4)), 4);
        RaftCore::new(log_in(&env, 3).1, ReplicaConfig { members, ..replica() }, 4, 7).unwrap().is_change_known()
    };
    assert!(!may_change(None) && may_change(Some("raft_change_before_known")));
}

#[test]
fn recovery_requests_are_ignored_after_membership_change() {
    let is_answered = |members| {
        let mut node = core(3);
        node.node.mut_store().members = members;
        node.step(message(MessageKind::RecoveryRequest, 1)).unwrap();
        settle(&mut node).0.iter().any(|message| message.kind == MessageKind::RecoveryReply)
    };
    let changed = Members::initial(3).after(&MemberChange::learner(ReplicaId(4)), 4);
    assert!(is_answered(Members::initial(3)) && !is_answered(changed));
}

#[test]
fn a_message_of_term_zero_is_dropped() {
    let vote = Message { index: 4, log_term: 1, ..message(MessageKind::PreVote, 0) };
    let mut bare = core(3);
    assert!(catch_unwind(AssertUnwindSafe(|| bare.node.step(message_to_proto(vote.clone())))).is_err());
    let mut node = core(3);
    node.step(vote).unwrap();
    assert!(settle(&mut node).0.is_empty());
}

#[test]
fn a_change_that_no_leader_appends_is_an_error() {
    let change = |roles: &[(u64, NewRole)]| {
        let change = MemberChange(roles.iter().map(|(replica, role)| (ReplicaId(*replica), *role)).collect());
        core(3).changed_by(&Entry { mark: EntryId { index: 5, term: 1 }, data: change.encode().into() })
    };
    assert!(change(&[(4, NewRole::Learner)]).unwrap().is_some());
    let remove_all = [1, 2, 3].map(|replica| (replica, NewRole::Removed));
    for roles in [&[(0, NewRole::Learner)][..], &[], &remove_all, &[(4, NewRole::Voter), (4, NewRole::Removed)]] {
        assert!(change(roles).unwrap_err().to_string().contains("entry 5"), "{roles:?}");
    }
}

/// Returns a replica that joins a group.
fn joiner(bug: Option<&'static str>) -> TestNode {
    let env = TestEnv::default();
    plant(bug.unwrap_or_default());
    let log_config = LogConfig { replica: ReplicaId(4), joins: true, groups: 1, later: 0, workers: 1, bytes_max: 0 };
    let (log, mut groups) = NodeLog::open(&env, Path::new("raft"), log_config).unwrap();
    let replica = ReplicaConfig { replica: ReplicaId(4), nodes: 0, members: Members::default(), preferred: NodeId(0) };
    TestNode { log, core: RaftCore::new(groups.remove(0), replica, 0, 7).unwrap() }
}

#[test]
fn empty_replica_does_not_vote() {
    let votes = |bug| {
        let mut node = joiner(bug);
        node.step(Message { to: NodeId(4), ..message(MessageKind::RequestVote, 9) }).unwrap();
        settle(&mut node).0.iter().any(|message| message.kind == MessageKind::RequestVoteReply && !message.refuses)
    };
    assert!(!votes(None) && votes(Some("raft_empty_replica_votes")));
}

#[test]
fn joining_replica_requires_snapshot_that_includes_it() {
    let mut node = joiner(None);
    let heartbeat = Message { to: NodeId(4), ..message(MessageKind::Heartbeat, 2) };
    node.step(heartbeat).unwrap();
    settle(&mut node);
    let offer = Message { to: NodeId(4), index: 9, log_term: 2, ..message(MessageKind::InstallSnapshot, 2) };
    assert!(!node.install_snapshot(offer.clone(), (Generation(5), Members::initial(3))));
    let members = Members::initial(3).after(&MemberChange::learner(ReplicaId(4)), 8);
    assert!(node.install_snapshot(offer, (Generation(5), members.clone())));
    let restored = settle(&mut node).1.restored;
    assert_eq!(node.log().generation(), Generation(5));
    assert_eq!((restored, node.members()), (Some((Generation(5), EntryId { index: 9, term: 2 })), &members));
}

#[test]
fn replica_votes_after_crash_following_first_snapshot() {
    for (bug, votes) in [(None, true), (Some("raft_restored_replica_abstains"), false)] {
        let env = TestEnv::default();
        let replica = ReplicaId(4);
        plant(bug.unwrap_or_default());

        let log_config = LogConfig { replica, joins: true, groups: 1, later: 0, workers: 1, bytes_max: 0 };
        let (log, mut groups) = NodeLog::open(&env, Path::new("raft"), log_config).unwrap();
        let mut group = groups.remove(0);
        let mut frame = Vec::new();
        let base = EntryId { index: 9, term: 2 };
        group.stage_restored(&mut frame, HardState { term: 2, vote: 0, commit: 9 }, (Generation(5), base), Vec::new());
        group.written(log.write(&frame).unwrap());
        assert!(group.is_new(), "the next frame would have ended the recovery");
        let members = Members::initial(3).after(&MemberChange::learner(replica), 8);
        let config = ReplicaConfig { replica, nodes: 0, members, preferred: NodeId(1) };
        let mut node = TestNode { log, core: RaftCore::new(group, config, 9, 7).unwrap() };

        // The leader has made it a voter and died. The others need its vote.
        node.step(Message { to: NodeId(4), index: 11, log_term: 2, ..message(MessageKind::PreVote, 3) }).unwrap();
        assert_eq!(
            settle(&mut node).0.iter().any(|reply| reply.kind == MessageKind::PreVoteReply && !reply.refuses),
            votes
        );
    }
}

/// Returns a former leader that has applied a change to `roles`, which an earlier leader proposed.
fn after_inherited_change(roles: Vec<(ReplicaId, NewRole)>) -> TestNode {
    let mut node = elected();
    confirm(&mut node);
    for change in [MemberChange(roles), MemberChange::end_of_joint()] {
        let entry = Entry { mark: EntryId { index: node.last(), term: 2 }, data: change.encode().into() };
        let changed = node.changed_by(&entry).unwrap();
        assert!(node.is_leader());
        let index = node.last();
        node.applied(index, changed);
    }
    node
}

#[test]
fn a_leader_steps_down_when_another_one_has_removed_it() {
    let node = after_inherited_change(vec![(ReplicaId(1), NewRole::Removed)]);
    assert!(!node.is_leader() && !node.members().contains(ReplicaId(1)));
}

#[test]
fn a_leader_steps_down_when_another_one_has_demoted_it() {
    // Replica 2 can now elect itself and commit alone, so any read that replica 1 confirmed could be stale.
    let node = after_inherited_change(vec![(ReplicaId(1), NewRole::Learner), (ReplicaId(3), NewRole::Removed)]);
    assert!(!node.is_leader() && node.members().learners().eq([ReplicaId(1)]));
}

#[test]
fn sole_voter_sends_nothing_until_its_vote_is_durable() {
    let (log, group) = log(3);
    let members = Members::initial(1).after(&MemberChange::learner(ReplicaId(2)), 2);
    let replica = ReplicaConfig { replica: ReplicaId(1), nodes: 1, members, preferred: NodeId(1) };
    let mut node = TestNode { log, core: RaftCore::new(group, replica, 4, 7).unwrap() };
    while !node.has_work() {
        node.tick();
    }

    let mut frame = Vec::new();
    let mut sent = Vec::new();
    let ready = node.begin(&mut frame, &mut |message| sent.push(message));
    assert!(node.is_leader() && sent.is_empty());
    let lsn = node.log.write(&frame).unwrap();
    node.end(ready, lsn, &mut |message| sent.push(message));
    assert!(sent.iter().any(|message| message.kind == MessageKind::AppendEntries));
}

#[test]
fn a_delayed_rejection_resends_no_acknowledged_entry() {
    let rejection = |index, refusal_hint, log_term| Message {
        index,
        refusal_hint,
        log_term,
        refuses: true,
        ..message(MessageKind::AppendEntriesReply, 2)
    };
    // Node 2 acknowledges entry 5, and then misses entry 6.
    let probing = || {
        let mut node = elected();
        confirm(&mut node);
        node.propose(vec![1]);
        node.propose(vec![2]);
        node.step(rejection(6, 5, 2)).unwrap();
        settle(&mut node);
        node
    };

    for (index, hint, log_term) in [(5, 2, 1), (6, 2, 0), (6, 6, 1)] {
        let [mut guarded, mut unguarded] = [probing(), probing()];
        for node in [&mut guarded, &mut unguarded] {
            // After a snapshot, probing may start beyond the match index.
            node.node.raft.mut_prs().get_mut(2).unwrap().next_idx = index + 1;
        }

        guarded.step(rejection(index, hint, log_term)).unwrap();
        guarded.step(message(MessageKind::HeartbeatReply, 2)).unwrap();
        let (sent, _) = settle(&mut guarded);
        assert_eq!(sent.iter().flat_map(|message| &message.entries).map(|entry| entry.mark.index).min(), Some(6));

        unguarded.node.step(message_to_proto(rejection(index, hint, log_term))).unwrap();
        assert!(unguarded.resends_acknowledged(ReplicaId(2)), "raft-rs goes back without the guard");
    }
}

/// Appends and commits entries on behalf of node 2.
fn append_committed(node: &mut TestNode, payloads: Vec<Bytes>) {
    let index = node.last();
    let log_term = node.term_at(index).unwrap();
    let commit = index + payloads.len() as u64;
    let entry = |(index, data)| Entry { mark: EntryId { index, term: 2 }, data };
    let entries = (index + 1..).zip(payloads).map(entry).collect();
    node.step(Message { index, log_term, commit, entries, ..message(MessageKind::AppendEntries, 2) }).unwrap();
}

/// Writes the log but applies nothing, like a follower in a write stall.
fn persist(TestNode { log, core }: &mut TestNode) {
    while core.has_work() {
        let mut frame = Vec::new();
        let ready = core.begin(&mut frame, &mut drop);
        core.end(ready, log.write(&frame).unwrap(), &mut drop);
    }
}

#[test]
fn an_election_loads_no_unapplied_data() {
    for count in [1, 30, 1000] {
        let mut node = core(0);
        append_committed(&mut node, vec![Bytes::from_static(&[1; 100]); count]);
        persist(&mut node);

        // This is the read that precedes a campaign.
        let context = ::raft::GetEntriesContext::empty(false);
        let unapplied = node.node.raft.raft_log.slice(node.applied_to() + 1, node.last() + 1, None, context).unwrap();
        assert_eq!(unapplied.len(), count);
        assert!(unapplied.iter().all(|entry| entry.data.is_empty()));

        node.step(message(MessageKind::TimeoutNow, 2)).unwrap();
        assert_eq!(node.node.raft.state, StateRole::Candidate);
    }
}

#[test]
fn an_unapplied_membership_change_prevents_an_election() {
    for is_durable in [false, true] {
        let mut node = core(3);
        append_committed(&mut node, vec![MemberChange::learner(ReplicaId(4)).encode().into()]);
        if is_durable {
            persist(&mut node);
        }

        node.step(message(MessageKind::TimeoutNow, 2)).unwrap();
        assert_eq!(node.node.raft.state, StateRole::Follower, "durable: {is_durable}");
    }
}

/// Ends the round with a tick, and returns whether the follower then acknowledges a new entry.
fn acknowledges_after_tick(follower: &mut TestNode) -> bool {
    follower.tick();
    settle(follower);

    let index = follower.last() + 1;
    append_committed(follower, vec![Bytes::new()]);
    let (sent, _) = settle(follower);
    sent.iter().any(|reply| reply.kind == MessageKind::AppendEntriesReply && !reply.refuses && reply.index == index)
}

#[test]
fn a_replica_that_discards_its_data_keeps_acknowledging_entries() {
    // A log that was never truncated has the same base term as one that waits for seed data.
    let mut follower = core(3);
    append_committed(&mut follower, vec![Bytes::new()]);
    settle(&mut follower);

    follower.discard_data(Generation(2)).unwrap();
    assert!(acknowledges_after_tick(&mut follower));
}

#[test]
fn a_new_leader_is_not_mistaken_for_an_older_release() {
    let mut follower = core(3);
    follower.set_fitness(Fitness::Damaged);
    follower.step(Message { data: Condition::default().encode(), ..message(MessageKind::Heartbeat, 1) }).unwrap();
    settle(&mut follower);
    follower.ask_for_snapshot(true).unwrap();
    assert!(follower.is_paused());

    // A leader reports its condition only after it has heard the follower's.
    append_committed(&mut follower, vec![Bytes::new()]);
    follower.step(message(MessageKind::Heartbeat, 2)).unwrap();
    assert!(acknowledges_after_tick(&mut follower));
}

#[test]
fn a_snapshot_request_makes_up_for_a_lost_acknowledgement() {
    let mut leader = elected();
    let last = leader.last();
    let reply = message(MessageKind::AppendEntriesReply, 2);
    let request = Message { refuses: true, index: 1, refusal_hint: last, log_term: 2, snapshot_min: last, ..reply };

    // Another leader's entry at the same index does not count.
    leader.step(Message { log_term: 1, ..request.clone() }).unwrap();
    assert_eq!(leader.match_index(ReplicaId(2)), 0);

    leader.step(request.clone()).unwrap();
    settle(&mut leader);
    assert_eq!(leader.applied_to(), last);

    // The next heartbeat makes the follower repeat its request, with the new commit index.
    leader.step(Message { index: last, ..request }).unwrap();
    assert_eq!(leader.offered(ReplicaId(2)), Some(last));
}

#[test]
fn a_snapshot_request_does_not_block_the_next_leader() {
    let mut follower = core(3);
    follower.step(message(MessageKind::Heartbeat, 1)).unwrap();
    follower.node.request_snapshot().unwrap();
    settle(&mut follower);

    // A leader that has seen the request sends no more entries, so not even a heartbeat reply may repeat it.
    follower.step(message(MessageKind::Heartbeat, 2)).unwrap();
    let (sent, _) = settle(&mut follower);
    assert_eq!(sent.iter().map(|reply| reply.kind).collect::<Vec<_>>(), [MessageKind::HeartbeatReply]);
    assert!(acknowledges_after_tick(&mut follower));
}
