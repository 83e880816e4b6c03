//! Tests for the node log: durability, encryption, truncation and corruption.

use super::*;
use crate::log::test_env::TestEnv;

fn entry(index: u64, term: u64) -> Entry {
    Entry { mark: EntryId { index, term }, data: Bytes::from(format!("entry {index} of {term}").repeat(3)) }
}

/// An open node log that dereferences to its first group.
struct TestLog {
    node: NodeLog<TestEnv>,
    groups: Vec<GroupLog<TestEnv>>,
}

impl std::ops::Deref for TestLog {
    type Target = GroupLog<TestEnv>;

    fn deref(&self) -> &GroupLog<TestEnv> {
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
    let env = TestEnv::below();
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
        let env = TestEnv::below();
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
    let env = TestEnv::below();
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
    let env = TestEnv::below();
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
    assert_eq!(*open(&env.fork_durable(), 1).err().unwrap().kind(), crate::ErrorKind::Key);
}

#[test]
fn truncated_log_reopens() {
    let env = TestEnv::below();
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
                let read = |log: &GroupLog<TestEnv>| log.read(base.index + 1, last.index + 1, u64::MAX).unwrap();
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
    let mut log = open(&TestEnv::below(), 1).unwrap();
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
        let env = TestEnv::below();
        if let Some(bug) = bug {
            env.plant(bug);
        }
        let mut log = open(&env, 1).unwrap();
        log.fill(100);
        log.compact(90);
        log.node.delete_unneeded_files().unwrap();
        assert_eq!(open(&env.fork_durable(), 1).is_ok(), opens);
    }
}

#[test]
fn snapshot_replaces_all_entries() {
    let env = TestEnv::below();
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
    let env = TestEnv::below();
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
