//! Tests for the node log: durability, encryption, truncation and corruption.

use super::*;
use aidb_engine::base::test_scale::scaled;
use aidb_engine::log::test_env::TestEnv;
use aidb_env::testing::plant;
use proptest::prelude::*;
use std::collections::BTreeSet;

fn entry(index: u64, term: u64) -> Entry {
    Entry { mark: EntryId { index, term }, data: Bytes::from(format!("entry {index} of {term}").repeat(3)) }
}

/// An open node log that dereferences to its first group.
struct TestLog {
    node: NodeLog,
    groups: Vec<GroupLog>,
}

impl std::ops::Deref for TestLog {
    type Target = GroupLog;

    fn deref(&self) -> &GroupLog {
        &self.groups[0]
    }
}

fn open(env: &TestEnv, replica: u64) -> Result<TestLog> {
    open_with(env, replica, None)
}

fn open_with(env: &TestEnv, replica: u64, keys: Option<KeyRing>) -> Result<TestLog> {
    let log_config =
        LogConfig { replica: ReplicaId(replica), joins: false, groups: 3, later: 0, workers: 2, bytes_max: 0 };
    let opened = NodeLog::open_with(env, Path::new("raft"), log_config, keys, None);
    opened.map(|(node, groups)| TestLog { node, groups })
}

impl TestLog {
    /// Appends the same records for all groups.
    fn save(&mut self, hard_state: Option<HardState>, entries: &[Entry]) {
        let mut frame = Vec::new();
        for group in &mut self.groups {
            group.stage(&mut frame, hard_state, entries.to_vec());
        }
        self.written(&frame);
    }

    fn written(&mut self, frame: &[u8]) {
        let lsn = self.node.write(frame).unwrap();
        for group in &mut self.groups {
            group.written(lsn);
        }
    }

    /// Truncates every group up to `index`, and the first group slightly further.
    fn compact(&mut self, index: u64) {
        let (first, others) = self.groups.split_at_mut(1);
        self.node.compact(0, vec![(&mut first[0], index + 8)]).unwrap();
        self.node.compact(1, others.iter_mut().map(|group| (group, index)).collect()).unwrap();
    }

    /// Appends entries up to `to`, each overwriting one from an earlier term. The last group stays idle.
    fn fill(&mut self, to: u64) {
        for index in self.entries().last().index + 1..=to {
            for term in [2 * index, 2 * index + 1] {
                let long = |bytes| Entry { data: vec![index as u8; bytes].into(), ..entry(index, term) };
                let mut frame = Vec::new();
                // At this length, an entry without data ends exactly at the end of its frame.
                self.groups[0].stage(&mut frame, None, vec![long(1006)]);
                self.groups[1].stage(&mut frame, None, vec![long(if index % 4 == 0 { 0 } else { 1000 })]);
                self.written(&frame);
            }
        }
    }
}

#[test]
fn a_damaged_entry_is_not_read() {
    let env = TestEnv::default();
    let mut log = open(&env, 2).unwrap();
    log.save(None, &(2..20).map(|index| entry(index, 2)).collect::<Vec<_>>());
    env.damage(&log.log.segments()[0].path, |bytes| {
        let at = bytes.windows(8).position(|text| text == b"entry 2 ").unwrap();
        bytes[at] ^= 1;
    });
    assert!(log.read(2, 3, 0).unwrap_err().is_corruption() && log.is_damaged());
}

#[test]
fn a_frame_with_decreasing_terms_is_corrupt() {
    for falling in [&[entry(3, 4)][..], &[entry(3, 6), entry(4, 5)]] {
        let env = TestEnv::default();
        let mut log = open(&env, 2).unwrap();
        log.save(None, &[entry(2, 5)]);

        let mut frame = Vec::new();
        crate::raft::format::put_entries(&mut frame, GroupId(1), 5, falling);
        log.node.write(&frame).unwrap();
        drop(log);
        assert!(open(&env, 2).is_err_and(|error| error.is_corruption()));
    }
}

#[test]
fn saved_entries_survive_a_power_loss() {
    let env = TestEnv::default();
    let mut log = open(&env, 2).unwrap();
    assert_eq!((log.hard_state().term, log.entries().last()), (1, BASE));
    let entries: Vec<_> = (2..40).map(|index| entry(index, 2)).collect();
    let state = HardState { term: 2, vote: 3, commit: 1 };
    log.save(Some(state), &entries);
    log.save(None, &[entry(30, 3), entry(31, 3)]);

    for reopened in [false, true] {
        if reopened {
            drop(log);
            env.lose_power();
            log = open(&env, 2).unwrap();
        }
        for log in &log.groups {
            assert_eq!((log.hard_state(), log.entries().last()), (state, EntryId { index: 31, term: 3 }));
            assert!(log.entries().recent(5).is_none(), "memory is small in tests");
            let read = log.read(2, 32, u64::MAX).unwrap();
            assert_eq!((&read[..28], &read[28..]), (&entries[..28], &[entry(30, 3), entry(31, 3)][..]));
            assert_eq!(log.read(2, 32, 1).unwrap().len(), 1);
        }
    }

    drop(log);
    let refused = |replica, groups| {
        let log_config =
            LogConfig { replica: ReplicaId(replica), joins: false, groups, later: 0, workers: 1, bytes_max: 0 };
        NodeLog::open(&env, Path::new("raft"), log_config).err().unwrap().to_string()
    };
    assert!(refused(1, 3).contains("the data of node 2"));
    assert!(refused(2, 2).contains("group 3, but there are only 2"));
    assert!(refused(2, 4).contains("3 groups, expected 4"));
}

#[test]
fn encrypted_log_requires_its_key() {
    let env = TestEnv::default();
    let keys = KeyRing::new(1, [(1, [7; 32])]).unwrap();
    let entries: Vec<_> = (2..40).map(|index| entry(index, 2)).collect();
    // Encryption is only enabled on the second open.
    open(&env, 1).unwrap().save(None, &entries[..10]);
    let mut log = open_with(&env, 1, Some(keys.clone())).unwrap();
    log.save(None, &entries[10..20]);
    for entry in &entries[20..] {
        log.save(None, std::slice::from_ref(entry));
    }

    for log in [log, open_with(&env.fork_durable(), 1, Some(keys)).unwrap()] {
        assert!(log.entries().recent(15).is_none(), "memory is small in tests");
        assert_eq!(log.read(2, 40, u64::MAX).unwrap(), entries);
    }

    let text = b"entry 39 of 2";
    assert!(env.files().iter().all(|path| !env.read(path).windows(text.len()).any(|bytes| bytes == text)));
    assert_eq!(*open(&env.fork_durable(), 1).err().unwrap().kind(), aidb_engine::ErrorKind::Key);
}

#[test]
fn truncated_log_reopens() {
    let env = TestEnv::default();
    let mut log = open(&env, 1).unwrap();
    let state = HardState { term: 3, vote: 2, commit: 1 };
    log.save(Some(state), &[]);
    for round in 1..8 {
        let last = round * 100;
        log.fill(last);
        // Some of these truncations end at a file boundary, after an entry without data.
        for index in last - 40..last - 12 {
            log.compact(index);
            log.node.maintain_files().unwrap();
            let copy = open(&env.fork_durable(), 1).unwrap();
            for (copy, log) in copy.groups.iter().zip(&log.groups) {
                let base = log.entries().base();
                let last = log.entries().last();
                assert_eq!((copy.hard_state(), copy.entries().base(), copy.entries().last()), (state, base, last));
                let read = |log: &GroupLog| log.read(base.index + 1, last.index + 1, u64::MAX).unwrap();
                assert_eq!(read(copy), read(log));
            }
        }
        let files: usize = env.files().iter().map(|path| env.read(path).len()).sum();
        assert!(log.node.bytes() < 80_000 && files < 200_000, "{} bytes are left, in {files}", log.node.bytes());
    }
    assert!(log.entries().base().index > 600);
}

#[test]
fn empty_entry_is_located_inside_its_frame() {
    let mut log = open(&TestEnv::default(), 1).unwrap();
    for bytes in 0..8 {
        let last = log.entries().last();
        let mut frame = Vec::new();
        let entry = |number, bytes| {
            let mark = EntryId { index: last.index + number, ..last };
            Entry { mark, data: vec![1; bytes].into() }
        };
        log.groups[0].stage(&mut frame, None, vec![entry(1, bytes), entry(2, 0)]);
        log.written(&frame);
        assert!(log.location(last.index + 2) < log.node.log.end().0, "a segment that ends here could be deleted");
    }
}

#[test]
fn segments_are_deleted_once_the_new_base_is_durable() {
    let bugs = ["raft_rewrite_not_synced", "raft_cut_past_quiet_group"].map(|bug| (Some(bug), false));
    for (bug, opens) in std::iter::once((None, true)).chain(bugs) {
        let env = TestEnv::default();
        plant(bug.unwrap_or_default());
        let mut log = open(&env, 1).unwrap();
        log.fill(100);
        log.compact(90);
        log.node.delete_unneeded_files().unwrap();
        assert_eq!(open(&env.fork_durable(), 1).is_ok(), opens);
    }
}

#[test]
fn snapshot_replaces_all_entries() {
    let env = TestEnv::default();
    let mut log = open(&env, 1).unwrap();
    log.save(Some(HardState { term: 2, vote: 0, commit: 1 }), &[entry(2, 2), entry(3, 2), entry(4, 2)]);
    let base = EntryId { index: 4, term: 3 };
    let hard = HardState { term: 3, vote: 0, commit: 4 };
    let mut frame = Vec::new();
    log.groups[0].stage_restored(&mut frame, hard, (Generation(5), base), vec![entry(5, 3)]);
    log.written(&frame);

    for log in [log, open(&env.fork_durable(), 1).unwrap()] {
        assert_eq!((log.generation(), log.hard_state(), log.entries().base()), (Generation(5), hard, base));
        assert_eq!(
            (log.entries().last(), log.read(5, 6, 0).unwrap()),
            (EntryId { index: 5, term: 3 }, vec![entry(5, 3)])
        );
        assert_eq!(log.groups[1].entries().last().index, 4, "other groups are unaffected");
    }
}

#[test]
fn snapshot_replaces_a_longer_log_whose_start_is_deleted() {
    let env = TestEnv::default();
    let mut log = open(&env, 1).unwrap();
    log.fill(100);
    let base = EntryId { index: 3, term: 500 };
    let hard = HardState { term: 500, vote: 0, commit: 3 };
    let mut frame = Vec::new();
    log.groups[0].stage_restored(&mut frame, hard, (Generation(5), base), Vec::new());
    log.written(&frame);

    let (first, others) = log.groups.split_at_mut(1);
    log.node.compact(0, vec![(&mut first[0], base.index)]).unwrap();
    log.node.compact(1, others.iter_mut().map(|group| (group, 90)).collect()).unwrap();
    log.node.delete_unneeded_files().unwrap();

    let log = open(&env.fork_durable(), 1).unwrap();
    assert_eq!((log.entries().base(), log.entries().last()), (base, base));
}

/// Opens a log with a single group.
fn open_alone(env: &TestEnv) -> Result<TestLog> {
    let log_config = LogConfig { replica: ReplicaId(1), joins: false, groups: 1, later: 0, workers: 1, bytes_max: 0 };
    NodeLog::open(env, Path::new("raft"), log_config).map(|(node, groups)| TestLog { node, groups })
}

impl TestLog {
    /// Writes each entry in a frame of its own, so that a few dozen span several segments.
    fn write_entries(&mut self, indexes: std::ops::RangeInclusive<u64>, term: u64) {
        for index in indexes {
            self.save(None, &[Entry { data: vec![index as u8; 500].into(), ..entry(index, term) }]);
        }
    }

    /// Installs a snapshot from the leader of `term`. Releases before 0.6.0 wrote only the new STATE.
    fn install(&mut self, base: EntryId, term: u64, is_old_release: bool) {
        let hard = HardState { term, vote: 0, commit: base.index };
        let life = Generation(self.generation().0 + 1);
        let group = &mut self.groups[0];
        let mut frame = Vec::new();
        if is_old_release {
            group.put(&mut frame, Some(State { hard, life, base, ..group.state }), Vec::new());
        } else {
            group.stage_restored(&mut frame, hard, (life, base), Vec::new());
        }
        self.written(&frame);
    }

    fn truncate(&mut self, index: u64) {
        self.node.compact(0, vec![(&mut self.groups[0], index)]).unwrap();
        self.node.delete_unneeded_files().unwrap();
    }
}

/// The entries of term 3 were never committed, and the leader's snapshot ends with an entry of an earlier term. The
/// surviving segment starts among the replaced entries, which used to be reported as missing segments.
#[test]
fn snapshot_of_an_earlier_term_replaces_a_longer_log() {
    for (leader_term, is_old_release) in [(3, false), (4, false), (4, true)] {
        let env = TestEnv::default();
        let mut log = open_alone(&env).unwrap();
        log.save(Some(HardState { term: 3, vote: 0, commit: 1 }), &[]);
        log.write_entries(2..=200, 3);
        let base = EntryId { index: 5, term: 2 };
        log.install(base, leader_term, is_old_release);
        log.truncate(base.index);
        drop(log);

        let mut log = open_alone(&env).unwrap();
        assert_eq!((log.entries().base(), log.entries().last()), (base, base));
        log.write_entries(6..=6, leader_term);
        drop(log);
        assert_eq!(open_alone(&env).unwrap().entries().last(), EntryId { index: 6, term: leader_term });
    }
}

#[test]
fn missing_segments_are_not_mistaken_for_a_snapshot() {
    for (term, commit) in [(3, 5), (3, 100), (4, 100)] {
        let env = TestEnv::default();
        let mut log = open_alone(&env).unwrap();
        log.install(EntryId { index: 5, term: 2 }, 3, false);
        log.write_entries(6..=200, 3);
        log.save(Some(HardState { term, vote: 0, commit }), &[]);
        log.node.log.truncate_before(Lsn(log.location(150))).unwrap();
        drop(log);
        assert!(open_alone(&env).is_err_and(|error| error.to_string().contains("missing segments")));
    }
}

/// What can happen to a follower's log. Each number picks one of the possible indexes or terms.
#[derive(Clone, Copy, Debug)]
enum Step {
    Append(u64),
    Overwrite(u64),
    Commit(u64),
    Snapshot { index: u64, term: u64, is_old_release: bool },
}

fn step() -> impl Strategy<Value = Step> {
    let snapshot = (prop_oneof![0..4u64, 0..60u64], 0..60u64, any::<bool>());
    prop_oneof![
        3 => (1..50u64).prop_map(Step::Append),
        1 => (0..200u64).prop_map(Step::Overwrite),
        1 => (0..200u64).prop_map(Step::Commit),
        2 => snapshot.prop_map(|(index, term, is_old_release)| Step::Snapshot { index, term, is_old_release }),
    ]
}

impl TestLog {
    /// Applies `step`. `written` has the index and term of every entry that the log has ever held.
    fn apply(&mut self, step: Step, written: &BTreeSet<(u64, u64)>) {
        let hard = self.hard_state();
        let last = self.entries().last().index;
        let uncommitted = |choice: u64| hard.commit + choice % (last - hard.commit + 1);
        match step {
            Step::Append(count) => self.write_entries(last + 1..=last + count, hard.term),
            Step::Overwrite(choice) => {
                let term = hard.term + 1;
                self.save(Some(HardState { term, ..hard }), &[entry(uncommitted(choice) + 1, term)]);
            }
            Step::Commit(choice) => self.save(Some(HardState { commit: uncommitted(choice), ..hard }), &[]),
            Step::Snapshot { index, term, is_old_release } => {
                let committed_term = self.entries().term(hard.commit).unwrap();
                let term = committed_term + term % (hard.term + 2 - committed_term);
                let base = EntryId { index: hard.commit + 1 + index, term };
                // Replay may bring back a replaced suffix that continues the snapshot, which is harmless.
                if self.entries().term(base.index) == Some(term) || !written.contains(&(base.index, term)) {
                    self.install(base, hard.term + 1, is_old_release);
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(scaled(60, 5000) as u32))]

    #[test]
    fn every_history_reopens_with_the_same_entries(steps in prop::collection::vec((step(), any::<bool>()), 1..10)) {
        let env = TestEnv::default();
        let mut log = open_alone(&env).unwrap();
        log.save(Some(HardState { term: 4, vote: 0, commit: BASE.index }), &[]);
        let mut written = BTreeSet::new();
        let summary = |log: &TestLog| {
            let indexes = log.entries().base().index..=log.entries().last().index;
            (log.state, Vec::from_iter(indexes.map(|index| (index, log.entries().term(index).unwrap()))))
        };

        for (step, truncates) in steps {
            log.apply(step, &written);
            if truncates {
                log.truncate(log.hard_state().commit);
            }
            written.extend(summary(&log).1);
            prop_assert_eq!(summary(&open_alone(&env.fork_durable()).unwrap()), summary(&log));
        }
    }
}
