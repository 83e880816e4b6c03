//! Durability oracle: acknowledged <= recovered <= issued, in whole values, as a prefix in commit order.
//!
//! It compares everything the clients wrote between a process's start and its exit or crash with the contents of the
//! reopened database.
//!
//! **Invariant.** With commits ordered by sequence number, the recovered state equals the state after some prefix:
//! batches are atomic and no other values appear. The prefix includes every commit guaranteed to survive, meaning
//! synced commits after a power loss, commits written to the OS after a process crash, and all commits after a clean
//! close. Unacknowledged commits have no known sequence number, so they may fill any gap in the order, come at its end,
//! or be absent.
//!
//! The result of a merge depends on the earlier value, so merges are applied in order like all other writes.
//!
//! A value that expires or is removed by a filter may be absent from the earliest time that could happen, and must be
//! absent once it has certainly expired.
//!
//! A corrupted log tail can look like a torn write, so the caller may exempt the commits after some sequence number,
//! which no surviving frame records as durable. What remains must still be an intact prefix.
//!
//! **Tripped by** `aof_ack_before_sync`, `aof_append_after_torn_tail`, `aof_no_crc`, `aof_ignore_sync_error`,
//! `aof_no_dir_sync_on_roll`, `manifest_not_synced`, `wal_deleted_before_flush_installed`, `table_not_synced`,
//! `current_rename_without_dir_sync`, and most other planted bugs of the engine.

use super::Thoroughness;
use super::history::{Commit, History, Promise, Stop};
use crate::check::value::{KeyId, Stamp};
use std::collections::{BTreeMap, BTreeSet};

/// How many orderings of unacknowledged commits the checker tries before it checks each key separately.
pub(crate) const ARRANGEMENTS_MAX: usize = 20_000;
const KEY_ARRANGEMENTS_MAX: usize = 500;

/// The database contents.
pub type Content = BTreeMap<KeyId, Stamp>;

/// A durability violation. Shrinking preserves the variant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A commit that was guaranteed to survive is missing.
    Lost(String),
    /// The contents match no prefix of the commit order, because of a hole, a partial batch or an unexpected value.
    NotAPrefix(String),
    /// The reported sequence number is behind the recovered commits, so the database would reuse their numbers.
    Behind(String),
}

/// The database state after recovery.
#[derive(Clone, Copy, Debug)]
pub struct Recovered<'a> {
    /// The recovered contents.
    pub content: &'a Content,
    /// The latest sequence number, as reported by the database.
    pub seq: u64,
}

/// Checks `recovered` against `history` after `stop`. If there was corruption, `exempt_after` is the last sequence
/// number that it cannot have lost.
///
/// # Errors
/// Fails if a write is lost, the contents are not a prefix, or they include commits beyond the reported sequence
/// number.
pub fn check(history: &History, recovered: Recovered<'_>, stop: Stop, exempt_after: Option<u64>) -> Result<(), Fault> {
    check_within(history, recovered, stop, exempt_after, ARRANGEMENTS_MAX).map(drop)
}

/// Like [`check`], but tries at most `tries_max` orderings, and reports whether that was enough.
pub(crate) fn check_within(
    history: &History,
    recovered: Recovered<'_>,
    stop: Stop,
    exempt_after: Option<u64>,
    tries_max: usize,
) -> Result<Thoroughness, Fault> {
    let mut acked: Vec<&Commit> = history.commits.iter().filter(|commit| commit.seqs().is_some()).collect();
    acked.sort_by_key(|commit| commit.seqs());
    let unknown: Vec<&Commit> =
        history.commits.iter().filter(|commit| commit.ending == super::history::Ending::Unknown).collect();
    let survivors = survivors(history, &acked, stop, exempt_after);

    let place = |survivors: usize, seq_max: u64| {
        let recovered = recovered.content;
        let acked = &acked;
        let (from, to) = history.fading.moments_of_opening();
        // Corruption may also affect the persisted clock.
        let clock_bounds = (if exempt_after.is_some() { 0 } else { from }, to);
        let mut search = Search {
            history,
            recovered,
            clock_bounds,
            acked,
            seq_max,
            only_key: None,
            tries_left: tries_max,
            order: Vec::new(),
            prefix_len: None,
        };
        if search.place(&unknown, survivors) {
            return (Some(Thoroughness::Complete), search.prefix_len);
        }
        let is_plausible = search.tries_left == 0 && search.explains_each_key(&unknown, survivors);
        (is_plausible.then_some(Thoroughness::Partial), search.prefix_len)
    };

    if let (Some(thoroughness), _) = place(survivors, recovered.seq) {
        return Ok(thoroughness);
    }

    if exempt_after.is_some_and(|seq| seq < history.base_seq)
        && let Some(former) = &history.former
        && let Ok(thoroughness) = check_within(former, recovered, stop, exempt_after, tries_max)
    {
        return Ok(thoroughness);
    }

    // No valid prefix matches. Relax the constraints one at a time to classify the violation.
    if place(survivors, u64::MAX).0.is_some() {
        let seq = recovered.seq;
        return Err(Fault::Behind(format!("reopened at sequence {seq}, but the database contains later commits")));
    }

    let describe = |cut: usize| match acked.get(cut) {
        Some(commit) => format!("step {} (sequence {:?})", commit.step, commit.seqs()),
        None => "none".into(),
    };
    if let (Some(_), cut) = place(0, u64::MAX) {
        let last = describe(survivors - 1);
        return Err(Fault::Lost(format!(
            "after {stop:?} the database recovered to the state before {}, but {last} was acknowledged as durable",
            describe(cut.unwrap_or(0))
        )));
    }
    Err(Fault::NotAPrefix(explain(history, recovered.content, &acked, survivors)))
}

/// Returns the length of the `acked` prefix that must have survived.
fn survivors(history: &History, acked: &[&Commit], stop: Stop, exempt_after: Option<u64>) -> usize {
    let needed = match stop {
        Stop::Close => Promise::None,
        Stop::Process => Promise::Process,
        Stop::Power => Promise::Power,
    };
    let is_exempt = |commit: &Commit| commit.seqs().zip(exempt_after).is_some_and(|((_, last), seq)| last > seq);
    let promised = acked.iter().rposition(|commit| history.promise(commit) >= needed).map_or(0, |at| at + 1);
    promised.min(acked.partition_point(|commit| !is_exempt(commit)))
}

/// Searches for a way to interleave the unacknowledged commits with `acked`, which is in sequence order.
struct Search<'a> {
    history: &'a History,
    recovered: &'a Content,
    /// Bounds on the expiry clock when the contents were read.
    clock_bounds: (u64, u64),
    acked: &'a [&'a Commit],
    /// Upper bound on the sequence numbers in the recovered database.
    seq_max: u64,
    /// If set, all other keys are ignored.
    only_key: Option<KeyId>,
    tries_left: usize,
    /// The unacknowledged commits placed so far, each with the position in `acked` that it precedes.
    order: Vec<(usize, &'a Commit)>,
    prefix_len: Option<usize>,
}

impl<'a> Search<'a> {
    /// Checks a necessary condition that needs far fewer orderings: each key on its own matches some valid prefix.
    fn explains_each_key(&mut self, unknown: &[&'a Commit], required: usize) -> bool {
        let written = self.acked.iter().flat_map(|commit| commit.writes.iter().map(|(key, _)| key));
        let keys: BTreeSet<KeyId> =
            written.chain(self.recovered.keys()).chain(self.history.base.keys()).copied().collect();
        keys.into_iter().all(|key| {
            let mut writers = unknown.to_vec();
            writers.retain(|commit| commit.writes.iter().any(|(written, _)| *written == key));
            self.only_key = Some(key);
            self.tries_left = KEY_ARRANGEMENTS_MAX;
            self.place(&writers, required) || self.tries_left == 0
        })
    }

    /// Recursively places the commits in `rest`, and returns whether any placement yields a valid prefix.
    fn place(&mut self, rest: &[&'a Commit], required: usize) -> bool {
        let Some((&commit, rest)) = rest.split_first() else {
            self.tries_left = self.tries_left.saturating_sub(1);
            return self.find_prefix(required);
        };
        let visible =
            commit.writes.iter().any(|(key, stamp)| stamp.is_some() && self.recovered.get(key) == stamp.as_ref());
        if !visible && self.place(rest, required) {
            return true;
        }

        // The commit must follow everything acknowledged before it was called, and needs enough free sequence numbers.
        // Try the latest positions first.
        let earliest = self.acked.iter().rposition(|other| other.acknowledged().is_some_and(|at| at < commit.called));
        let earliest = earliest.map_or(0, |at| at + 1);
        for position in (earliest..=self.acked.len()).rev() {
            if self.tries_left == 0 {
                return false;
            }
            if self.free_seqs_before(position) < commit.operations {
                continue;
            }

            let insertion_points: Vec<usize> = (0..=self.order.len())
                .filter(|&at| {
                    (at == 0 || self.order[at - 1].0 <= position)
                        && (at == self.order.len() || self.order[at].0 >= position)
                })
                .collect();

            for at in insertion_points {
                self.order.insert(at, (position, commit));
                let found = self.place(rest, required);
                self.order.remove(at);
                if found {
                    return true;
                }
            }
        }
        false
    }

    /// Returns how many sequence numbers are free before position `at`.
    fn free_seqs_before(&self, at: usize) -> u64 {
        let Some((first, _)) = self.acked.get(at).and_then(|commit| commit.seqs()) else { return u64::MAX };
        let previous =
            if at == 0 { self.history.base_seq } else { self.acked[at - 1].seqs().map_or(0, |(_, last)| last) };
        let taken: u64 = self.order.iter().filter(|(p, _)| *p == at).map(|(_, commit)| commit.operations).sum();
        first.saturating_sub(previous + 1).saturating_sub(taken)
    }

    /// Searches for a prefix of at least `survivors` acknowledged commits that matches the recovered contents.
    fn find_prefix(&mut self, survivors: usize) -> bool {
        let mut content = Diff::new(self.history, self.recovered, self.clock_bounds, self.only_key);
        let mut extra = self.order.iter().peekable();
        for position in 0..=self.acked.len() {
            loop {
                if position >= survivors && content.matches_target() {
                    self.prefix_len = Some(position);
                    return true;
                }
                let Some((_, commit)) = extra.next_if(|(at, _)| *at == position) else { break };
                content.apply(commit);
            }

            if let Some(commit) = self.acked.get(position) {
                content.apply(commit);
                if commit.seqs().is_some_and(|(_, last)| last > self.seq_max) {
                    return false;
                }
            }
        }
        false
    }
}

/// Replays commits while counting the keys that differ from the recovered contents.
struct Diff<'a> {
    target: &'a Content,
    history: &'a History,
    clock_bounds: (u64, u64),
    only_key: Option<KeyId>,
    changed: BTreeMap<KeyId, Option<Stamp>>,
    differing: usize,
}

impl<'a> Diff<'a> {
    fn new(history: &'a History, target: &'a Content, clock_bounds: (u64, u64), only_key: Option<KeyId>) -> Diff<'a> {
        let mut diff = Diff { target, history, clock_bounds, only_key, changed: BTreeMap::new(), differing: 0 };
        let keys: BTreeSet<&KeyId> = target.keys().chain(history.base.keys()).collect();
        diff.differing = keys.into_iter().filter(|key| !diff.same(**key, history.base.get(*key).copied())).count();
        diff
    }

    /// Returns whether the recovered value of `key` is valid, given that `latest` was written last.
    fn same(&self, key: KeyId, latest: Option<Stamp>) -> bool {
        self.only_key.is_some_and(|only| only != key)
            || self.history.fading.same(key, latest, self.target.get(&key).copied(), self.clock_bounds)
    }

    fn apply(&mut self, commit: &Commit) {
        for (key, stamp) in &commit.writes {
            let before = self.changed.get(key).copied().unwrap_or_else(|| self.history.base.get(key).copied());
            let after = stamp.map(|stamp| self.history.fading.apply(*key, stamp, before));
            self.changed.insert(*key, after);
            self.differing -= usize::from(!self.same(*key, before));
            self.differing += usize::from(!self.same(*key, after));
        }
    }

    fn matches_target(&self) -> bool {
        self.differing == 0
    }
}

/// Lists the keys that differ from the expected content.
fn explain(history: &History, recovered: &Content, acked: &[&Commit], survivors: usize) -> String {
    let mut expected = history.base.clone();
    for commit in &acked[..survivors] {
        apply(&mut expected, commit);
    }

    let mut differences = Vec::new();
    let keys: BTreeSet<KeyId> = expected.keys().chain(recovered.keys()).copied().collect();
    for key in keys {
        let want = expected.get(&key);
        let have = recovered.get(&key);
        if want != have {
            let show =
                |stamp: Option<&Stamp>| stamp.map_or("nothing".into(), |s| format!("the value of step {}", s.step));
            differences.push(format!("key {key} has {} where the surviving commits leave {}", show(have), show(want)));
        }
    }

    let more = differences.len().saturating_sub(4);
    differences.truncate(4);
    let more = if more > 0 { format!("; and {more} more keys") } else { String::new() };
    format!("the recovered state matches no prefix of the commit order: {}{more}", differences.join("; "))
}

/// Applies a commit's writes to `content`.
pub fn apply(content: &mut Content, commit: &Commit) {
    for (key, stamp) in &commit.writes {
        match stamp {
            Some(stamp) => content.insert(*key, stamp.onto(content.get(key).copied())),
            None => content.remove(key),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::super::history::Ending;
    use super::*;

    fn put(history: &mut History, step: u32, keys: &[KeyId], promise: Promise, seq: Option<u64>) {
        let stamp = Stamp::put(step, 20);
        let called = history.tick();
        let count = keys.len() as u64;
        let ending = match seq {
            Some(first) => Ending::Acknowledged { at: history.tick(), first, last: first + count - 1 },
            None => Ending::Unknown,
        };
        let writes = keys.iter().map(|key| (*key, Some(stamp))).collect();
        history.commits.push(Commit { step, writes, operations: count, promise, called, ending });
    }

    fn content(entries: &[(KeyId, u32)]) -> Content {
        entries.iter().map(|(key, step)| (*key, Stamp::put(*step, 20))).collect()
    }

    fn check(history: &History, content: &Content, stop: Stop, exempt_after: Option<u64>) -> Result<(), Fault> {
        super::check(history, Recovered { content, seq: u64::MAX }, stop, exempt_after)
    }

    fn three_writes() -> History {
        let mut history = History::default();
        put(&mut history, 1, &[1], Promise::Power, Some(1));
        put(&mut history, 2, &[1, 2], Promise::Process, Some(2));
        put(&mut history, 3, &[3], Promise::None, Some(4));
        history
    }

    #[test]
    fn accepts_any_prefix_containing_durable_commits() {
        let history = three_writes();
        let prefixes =
            [content(&[]), content(&[(1, 1)]), content(&[(1, 2), (2, 2)]), content(&[(1, 2), (2, 2), (3, 3)])];
        for (stop, first) in [(Stop::Power, 1), (Stop::Process, 2), (Stop::Close, 3)] {
            for (at, prefix) in prefixes.iter().enumerate() {
                let result = check(&history, prefix, stop, None);
                assert_eq!(result.is_ok(), at >= first, "{stop:?} {at} {result:?}");
                assert!(at >= first || matches!(result, Err(Fault::Lost(_))));
            }
        }
    }

    #[test]
    fn rejects_partial_batches_and_holes() {
        let history = three_writes();
        for wrong in [content(&[(1, 2)]), content(&[(1, 1), (3, 3)]), content(&[(1, 1), (7, 7)])] {
            assert!(matches!(check(&history, &wrong, Stop::Power, None), Err(Fault::NotAPrefix(_))), "{wrong:?}");
        }
    }

    #[test]
    fn unacked_commit_needs_free_sequence_numbers() {
        let mut history = History::default();
        put(&mut history, 1, &[1], Promise::Power, Some(1));
        put(&mut history, 2, &[2], Promise::Power, None);
        put(&mut history, 3, &[2, 3], Promise::Power, None);
        put(&mut history, 4, &[2], Promise::Power, Some(3));
        let legal = [content(&[(1, 1), (2, 4)]), content(&[(1, 1), (2, 3), (3, 3)]), content(&[(1, 1), (2, 2)])];
        for content in legal {
            assert!(check(&history, &content, Stop::Power, None).is_ok(), "{content:?}");
        }
        // Step 3 needs two sequence numbers but only one is free before step 4, so it cannot precede step 4.
        let wrong = content(&[(1, 1), (2, 4), (3, 3)]);
        assert!(matches!(check(&history, &wrong, Stop::Power, None), Err(Fault::NotAPrefix(_))));
    }

    #[test]
    fn a_lost_write_is_found_beyond_the_search_limit() {
        let mut history = three_writes();
        put(&mut history, 4, &[4], Promise::Power, None);
        let check = |entries: &[(KeyId, u32)]| {
            check_within(&history, Recovered { content: &content(entries), seq: u64::MAX }, Stop::Power, None, 0)
        };

        assert_eq!(check(&[(1, 2), (2, 2), (3, 3), (4, 4)]), Ok(Thoroughness::Partial));
        assert!(matches!(check(&[(2, 2), (3, 3), (4, 4)]), Err(Fault::Lost(_))));
    }

    #[test]
    fn persist_makes_earlier_commits_durable() {
        let mut history = three_writes();
        let called = history.tick();
        history.persists.push((called, Promise::Power));
        put(&mut history, 4, &[4], Promise::None, Some(5));
        assert!(check(&history, &content(&[(1, 1)]), Stop::Power, None).is_err());
        assert!(check(&history, &content(&[(1, 2), (2, 2), (3, 3)]), Stop::Power, None).is_ok());
    }

    #[test]
    fn sequence_number_must_cover_recovered_commits() {
        let history = three_writes();
        let content = content(&[(1, 2), (2, 2)]);
        let at = |seq| super::check(&history, Recovered { content: &content, seq }, Stop::Power, None);
        assert!(at(3).is_ok());
        assert!(matches!(at(2), Err(Fault::Behind(_))));
    }

    #[test]
    fn corruption_may_lose_tail_of_previous_incarnation() {
        let mut history = History::default();
        for step in 1..=20 {
            put(&mut history, step, &[step as KeyId], Promise::Power, Some(u64::from(step)));
        }

        let prefix = |count: u32| content(&(1..=count).map(|step| (step as KeyId, step)).collect::<Vec<_>>());
        for _ in 0..2 {
            history.restart(prefix(20), 20);
        }

        assert!(check(&history, &prefix(19), Stop::Power, None).is_err());
        assert!(check(&history, &prefix(19), Stop::Power, Some(19)).is_ok());
        assert!(check(&history, &prefix(18), Stop::Power, Some(19)).is_err());
    }

    #[test]
    fn corruption_exempts_only_commits_that_nothing_records_as_durable() {
        let mut history = History::default();
        for step in 1..=40 {
            put(&mut history, step, &[step as KeyId], Promise::Power, Some(u64::from(step)));
        }
        let prefix = |count: u32| content(&(1..=count).map(|step| (step as KeyId, step)).collect::<Vec<_>>());
        assert!(check(&history, &prefix(39), Stop::Power, Some(u64::MAX)).is_err());
        assert!(check(&history, &prefix(39), Stop::Power, Some(39)).is_ok());
        assert!(check(&history, &prefix(38), Stop::Power, Some(39)).is_err());
    }
}
