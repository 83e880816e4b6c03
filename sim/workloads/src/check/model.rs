//! Versioned model: every read must match the database state at one permitted point in the commit order.
//!
//! Each get, each iterator in either direction, and each snapshot with all its reads is a [`View`]. The model keeps
//! every version of every key with its sequence number, and computes the set of sequence numbers at which the view
//! could have been taken.
//!
//! **Invariant.** That set is never empty. A view
//! - contains every commit that was acknowledged before the view was requested, and all commits of an earlier finished
//!   view, unless only that one belongs to a transaction;
//! - contains no commit that was called after the view was open;
//! - contains each commit wholly or not at all;
//! - shows exactly the newest contained version of every key in its range, with no duplicates; a version must be absent
//!   if it had expired by the view's read time, and may be absent if a filter removes it;
//! - shows each key the same on every read.
//!
//! Sequence numbers follow real time too. A commit that is called after another one's acknowledgement has the larger
//! number, no two share one, and none is reused after recovery.
//!
//! An unacknowledged commit has no known sequence number, so a view may see its writes. The checker skips a key if such
//! a commit could explain its absence. It also skips a key with merge operands if such a commit writes it.
//!
//! **Tripped by** `visible_before_batch_complete`, `compaction_ignores_snapshots`, `compaction_drops_tombstone_early`,
//! `l0_newest_order_wrong`, `immutable_dropped_before_install`, `seq_reused_after_recovery`, `merge_across_snapshot`,
//! `ttl_clock_goes_back`, `ttl_dropped_under_snapshot`, `expired_table_hides_nothing`,
//! `compaction_skips_level`, `range_splits_level_0`.

use super::history::{Commit, Ending, History, Sight, Time, View};
use crate::check::value::{KeyId, Stamp};
use std::collections::{BTreeMap, BTreeSet};

/// An inclusive range of sequence numbers.
type Interval = (u64, u64);

/// A key version that becomes visible at sequence number `from`.
#[derive(Clone, Copy, Debug)]
struct Version {
    from: u64,
    stamp: Option<Stamp>,
}

/// A model violation. Shrinking preserves the variant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A read matches no permitted point in the commit order.
    Read(String),
    /// Sequence numbers are inconsistent with each other or with real-time order.
    Sequence(String),
}

/// Checks the sequence numbers and every view of `history`.
pub fn check(history: &History) -> Result<(), Fault> {
    check_sequence_numbers(history)?;
    let model = Model::new(history);
    let mut views: Vec<&View> = history.views.iter().filter(|view| !view.sights.is_empty()).collect();
    views.sort_by_key(|view| view.opened);

    // `(open time, minimum sequence number)` for the views checked so far: first those that bind all later views, then
    // those that bind later transactions. Both components are ascending.
    let mut bounds: [Vec<(Time, u64)>; 2] = Default::default();
    for view in views {
        let bounds = &mut bounds[usize::from(view.is_tentative)..];
        let at = bounds[0].partition_point(|(opened, _)| *opened < view.called);
        let seq_min = if at == 0 { history.base_seq } else { bounds[0][at - 1].1 };
        let lower_bound = model.check(view, seq_min)?;
        for seen in bounds {
            if lower_bound > seen.last().map_or(history.base_seq, |(_, lower_bound)| *lower_bound) {
                seen.push((view.opened, lower_bound));
            }
        }
    }
    Ok(())
}

/// Checks that sequence numbers are unique, grow in real time, and start after the recovered ones.
fn check_sequence_numbers(history: &History) -> Result<(), Fault> {
    let mut acked: Vec<&Commit> = history.commits.iter().filter(|commit| commit.seqs().is_some()).collect();
    acked.sort_by_key(|commit| commit.seqs());
    let mut last = history.base_seq;
    let mut latest_call: Time = 0;
    for commit in &acked {
        let Some((first, end)) = commit.seqs() else { continue };
        let violation = |what| Err(Fault::Sequence(format!("step {} {what}", commit.step)));
        if first <= last {
            return violation(format!("got sequence numbers {first}..={end}, but {last} was already assigned"));
        }
        if end + 1 - first != commit.operations {
            return violation(format!("has {} operations but got sequence numbers {first}..={end}", commit.operations));
        }
        if commit.acknowledged().is_some_and(|at| at < latest_call) {
            return violation(format!(
                "got sequence number {first}, higher than a commit that began after its acknowledgement"
            ));
        }
        latest_call = latest_call.max(commit.called);
        last = end;
    }
    Ok(())
}

struct Model<'a> {
    history: &'a History,
    versions: BTreeMap<KeyId, Vec<Version>>,
    /// Writes from unacknowledged commits, as `(key, stamp, call time)`.
    unknown: Vec<(KeyId, Option<Stamp>, Time)>,
    /// `(acknowledgement time, highest sequence number acknowledged so far)`, sorted by time.
    acknowledged: Vec<(Time, u64)>,
    /// Keys with merges.
    merged: BTreeSet<KeyId>,
    /// `(call time, lowest sequence number of any acknowledged commit called then or later)`, sorted by time.
    called: Vec<(Time, u64)>,
}

impl<'a> Model<'a> {
    fn new(history: &'a History) -> Model<'a> {
        let mut versions: BTreeMap<KeyId, Vec<Version>> = BTreeMap::new();
        for (key, stamp) in &history.base {
            versions.entry(*key).or_default().push(Version { from: 0, stamp: Some(*stamp) });
        }

        let all = history.commits.iter().flat_map(|commit| &commit.writes);
        let merges = all.filter(|(_, stamp)| stamp.is_some_and(Stamp::is_merged));
        let merged = merges.map(|(key, _)| *key).collect();
        let mut unknown = Vec::new();
        let mut acknowledged = Vec::new();
        let mut called = Vec::new();

        for commit in &history.commits {
            match commit.ending {
                Ending::Acknowledged { at, first, last } => {
                    acknowledged.push((at, last));
                    called.push((commit.called, first));
                    for (key, stamp) in &commit.writes {
                        let key_versions = versions.entry(*key).or_default();
                        key_versions.push(Version { from: last, stamp: *stamp });
                    }
                }
                Ending::Unknown => {
                    unknown.extend(commit.writes.iter().map(|(key, stamp)| (*key, *stamp, commit.called)));
                }
                Ending::Refused => {}
            }
        }

        for (key, key_versions) in &mut versions {
            key_versions.sort_by_key(|version| version.from);
            let mut before = None;
            for version in key_versions.iter_mut() {
                version.stamp = version.stamp.map(|stamp| history.fading.apply(*key, stamp, before));
                before = version.stamp;
            }
            if key_versions[0].from > 0 {
                key_versions.insert(0, Version { from: 0, stamp: None });
            }
        }

        acknowledged.sort_unstable();
        let mut largest = history.base_seq;
        for (_, last) in &mut acknowledged {
            largest = largest.max(*last);
            *last = largest;
        }

        called.sort_unstable();
        let mut lower_bound = u64::MAX;
        for (_, first) in called.iter_mut().rev() {
            lower_bound = lower_bound.min(*first);
            *first = lower_bound;
        }
        Model { history, versions, unknown, acknowledged, merged, called }
    }

    /// Checks a view and returns the lowest sequence number at which it could have been taken.
    fn check(&self, view: &View, seq_min: u64) -> Result<u64, Fault> {
        let at = self.acknowledged.partition_point(|(at, _)| *at < view.called);
        let lower_bound = if at == 0 { self.history.base_seq } else { self.acknowledged[at - 1].1 }.max(seq_min);
        let at = self.called.partition_point(|(called, _)| *called <= view.opened);
        let upper_bound = self.called.get(at).map_or(u64::MAX, |(_, first)| first - 1);
        let mut allowed: Vec<Interval> = vec![(lower_bound, upper_bound)];
        if let Some(seq) = view.seq {
            if seq < lower_bound || seq > upper_bound {
                let upper_bound = if upper_bound == u64::MAX { "now".into() } else { upper_bound.to_string() };
                return Err(Fault::Read(format!(
                    "step {} opened a snapshot at sequence {seq}, expected {lower_bound} to {upper_bound}",
                    view.step
                )));
            }
            allowed = vec![(seq, seq)];
        }

        // A view's expiry time is fixed, so its reads must be repeatable.
        let mut earlier_reads: BTreeMap<KeyId, Option<Stamp>> = BTreeMap::new();
        for sight in &view.sights {
            self.check_key_order(view, sight)?;
            let mut found = sight.found.iter().peekable();
            for key in sight.start..sight.end {
                let stamp = found.next_if(|(found, _)| *found == key).map(|(_, stamp)| *stamp);
                let first = earlier_reads.insert(key, stamp).unwrap_or(stamp);
                if first != stamp {
                    return Err(self.fault(view, key, "the same view returned a different result earlier"));
                }
                let Some(intervals) =
                    self.visible_intervals(key, stamp, view).map_err(|what| self.fault(view, key, &what))?
                else {
                    continue;
                };
                let narrowed = intersect(&allowed, &intervals);
                if narrowed.is_empty() {
                    return Err(self.fault(view, key, &self.explain(key, stamp, &allowed)));
                }
                allowed = narrowed;
            }
        }
        Ok(allowed[0].0)
    }

    /// Checks that a read's entries are ascending and within its range.
    fn check_key_order(&self, view: &View, sight: &Sight) -> Result<(), Fault> {
        if let Some(pair) = sight.found.windows(2).find(|pair| pair[0].0 >= pair[1].0) {
            return Err(self.fault(view, pair[1].0, &format!("the iterator returned it after key {}", pair[0].0)));
        }
        match sight.found.iter().find(|(key, _)| *key < sight.start || *key >= sight.end) {
            Some((key, _)) => Err(self.fault(view, *key, "it is outside the requested range")),
            None => Ok(()),
        }
    }

    /// Returns the sequence ranges in which `key` held `stamp`, or `None` if the read does not constrain the view, for
    /// example because an unacknowledged commit could explain it.
    fn visible_intervals(
        &self,
        key: KeyId,
        stamp: Option<Stamp>,
        view: &View,
    ) -> Result<Option<Vec<Interval>>, String> {
        let opened = view.opened;
        let fading = &self.history.fading;
        let clock_bounds = if view.late { (0, u64::MAX) } else { fading.moments(view.called, opened) };
        if stamp.is_some_and(|stamp| fading.may_be_back(key, stamp, clock_bounds)) {
            return Ok(None);
        }

        let merged = self.merged.contains(&key);
        let explains = |s: &Option<Stamp>| merged || fading.same(key, *s, stamp, clock_bounds);
        let explained = self.unknown.iter().any(|(k, s, called)| *k == key && explains(s) && *called <= opened);
        if explained {
            return Ok(None);
        }

        let never_written = [Version { from: 0, stamp: None }];
        let versions = self.versions.get(&key).map_or(&never_written[..], Vec::as_slice);
        let mut intervals = Vec::new();
        for (at, version) in versions.iter().enumerate() {
            if fading.same(key, version.stamp, stamp, clock_bounds) {
                let until = versions.get(at + 1).map_or(u64::MAX, |next| next.from - 1);
                intervals.push((version.from, until));
            }
        }

        if intervals.is_empty() {
            return Err(match stamp {
                Some(stamp) => format!("it has the value of step {}, which is not there or has expired", stamp.step),
                None => "it is missing, but was never deleted".into(),
            });
        }
        Ok(Some(intervals))
    }

    fn explain(&self, key: KeyId, stamp: Option<Stamp>, allowed: &[Interval]) -> String {
        let what = stamp.map_or("it is missing".into(), |stamp| format!("it has the value of step {}", stamp.step));
        let versions: Vec<String> = self.versions.get(&key).into_iter().flatten().map(show).collect();
        let lower_bound = allowed[0].0;
        let upper_bound = allowed[allowed.len() - 1].1;
        let upper_bound = if upper_bound == u64::MAX { "now".into() } else { upper_bound.to_string() };
        format!(
            "{what}, but the view is between sequence {lower_bound} and {upper_bound}; versions: {}",
            versions.join(", ")
        )
    }

    fn fault(&self, view: &View, key: KeyId, what: &str) -> Fault {
        Fault::Read(format!("step {} read key {key}: {what}", view.step))
    }
}

fn show(version: &Version) -> String {
    match version.stamp {
        Some(stamp) => format!("step {} from {}", stamp.step, version.from),
        None => format!("none from {}", version.from),
    }
}

/// Intersects two ascending lists of intervals.
fn intersect(a: &[Interval], b: &[Interval]) -> Vec<Interval> {
    let mut both = Vec::new();
    for (from, to) in a {
        for (low, high) in b {
            let start = *from.max(low);
            let end = *to.min(high);
            if start <= end {
                both.push((start, end));
            }
        }
    }
    both
}

#[cfg(test)]
mod tests {
    use super::super::history::Promise;
    use super::super::txn_history::tests::{range, stamp};
    use super::*;

    fn commit(history: &mut History, step: u32, writes: &[(KeyId, bool)], first: u64) {
        let called = history.tick();
        let at = history.tick();
        let operations = writes.len() as u64;
        let writes = writes.iter().map(|(key, put)| (*key, put.then(|| stamp(step)))).collect();
        let ending = Ending::Acknowledged { at, first, last: first + operations - 1 };
        history.commits.push(Commit { step, writes, operations, promise: Promise::None, called, ending });
    }

    fn view(history: &mut History, found: &[(KeyId, u32)]) {
        let called = history.tick();
        view_since(history, called, found);
    }

    fn view_since(history: &mut History, called: Time, found: &[(KeyId, u32)]) {
        let opened = history.tick();
        history.views.push(View {
            step: 99,
            called,
            opened,
            seq: None,
            late: false,
            is_tentative: false,
            sights: vec![range(0, 9, found)],
        });
    }

    fn three_commits() -> History {
        let mut history = History::default();
        commit(&mut history, 1, &[(1, true), (2, true)], 1);
        commit(&mut history, 2, &[(1, true)], 3);
        commit(&mut history, 3, &[(2, false), (3, true)], 4);
        history
    }

    #[test]
    fn sequential_read_sees_latest_versions() {
        let mut legal = three_commits();
        view(&mut legal, &[(1, 2), (3, 3)]);
        assert_eq!(check(&legal), Ok(()));
        for wrong in [&[(1, 1), (3, 3)][..], &[(1, 2), (2, 1), (3, 3)], &[(1, 2)], &[(1, 2), (3, 7)]] {
            let mut history = three_commits();
            view(&mut history, wrong);
            assert!(matches!(check(&history), Err(Fault::Read(_))), "{wrong:?}");
        }
    }

    #[test]
    fn a_concurrent_read_sees_whole_commits_in_order() {
        let concurrent = |found: &[(KeyId, u32)]| {
            let mut history = History::default();
            let called = history.tick();
            for step in [1, 2] {
                commit(&mut history, step, &[(1, true), (2, true)], u64::from(step) * 2);
            }
            view_since(&mut history, called, found);
            check(&history)
        };
        assert!(concurrent(&[]).is_ok());
        assert!(concurrent(&[(1, 1), (2, 1)]).is_ok());
        assert!(concurrent(&[(1, 2), (2, 2)]).is_ok());
        assert!(concurrent(&[(1, 1)]).is_err());
        assert!(concurrent(&[(1, 2), (2, 1)]).is_err());
    }

    #[test]
    fn views_are_monotonic() {
        let read = |first: &[(KeyId, u32)], second: &[(KeyId, u32)]| {
            let mut history = History::default();
            let called = history.tick();
            view(&mut history, first);
            view(&mut history, second);
            let at = history.tick();
            let ending = Ending::Acknowledged { at, first: 1, last: 1 };
            let writes = vec![(1, Some(stamp(1)))];
            history.commits.push(Commit { step: 1, writes, operations: 1, promise: Promise::None, called, ending });
            check(&history)
        };
        assert!(read(&[], &[(1, 1)]).is_ok());
        assert!(read(&[(1, 1)], &[]).is_err());
    }

    #[test]
    fn sequence_numbers_never_repeat_or_go_back() {
        let mut reused = History::default();
        reused.base_seq = 5;
        commit(&mut reused, 1, &[(1, true)], 5);
        assert!(matches!(check(&reused), Err(Fault::Sequence(_))));
        let mut back = History::default();
        commit(&mut back, 1, &[(1, true)], 7);
        commit(&mut back, 2, &[(1, true)], 6);
        assert!(matches!(check(&back), Err(Fault::Sequence(_))));
    }
}
