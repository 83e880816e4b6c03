//! Checks that a read returns only what survives.
//!
//! **Invariant.** Once a read has returned a value from a commit that asked for a sync, that commit survives every
//! crash, even if it was never acknowledged. Reads in an unfinished transaction promise nothing.
//!
//! **Tripped by** `read_before_sync`.

use super::durability::Content;
use super::history::{Commit, Ending, History, Promise, View};
use super::value::{KeyId, Stamp};

/// Checks the `views` of `history` against the `recovered` contents. Acknowledged commits are left to
/// [`durability`](super::durability).
pub(crate) fn check<'a>(
    history: &History,
    views: impl Iterator<Item = &'a View>,
    recovered: &Content,
) -> Result<(), String> {
    let in_doubt =
        history.commits.iter().filter(|commit| commit.ending == Ending::Unknown && commit.promise == Promise::Power);
    let lost: Vec<(KeyId, Stamp)> = in_doubt
        .flat_map(|commit| commit.writes.iter().filter_map(move |(key, stamp)| Some((commit, *key, (*stamp)?))))
        .filter(|(commit, key, stamp)| is_lost(history, commit, (*key, *stamp), recovered.get(key).copied()))
        .map(|(_, key, stamp)| (key, stamp))
        .collect();
    if lost.is_empty() {
        return Ok(());
    }

    for view in views.filter(|view| !view.is_tentative) {
        if let Some((key, stamp)) = view.sights.iter().flat_map(|sight| &sight.found).find(|found| lost.contains(found))
        {
            let (reader, writer) = (view.step, stamp.step);
            return Err(format!(
                "step {reader} read key {key} from the synced commit of step {writer}, which was lost"
            ));
        }
    }
    Ok(())
}

/// Returns whether only `commit` wrote `stamp` to `key`, and neither it nor a later write explains what was `recovered`.
fn is_lost(history: &History, commit: &Commit, (key, stamp): (KeyId, Stamp), recovered: Option<Stamp>) -> bool {
    let explains = |write: Option<Stamp>| {
        write.is_some_and(Stamp::is_merged) || history.fading.same(key, write, recovered, (0, u64::MAX))
    };
    let others =
        history.commits.iter().filter(|other| other.ending != Ending::Refused && !std::ptr::eq(*other, commit));
    let mut writes = others.flat_map(|other| {
        let may_follow = other.acknowledged().is_none_or(|at| at > commit.called);
        other.writes.iter().filter(|(written, _)| *written == key).map(move |(_, write)| (*write, may_follow))
    });

    !explains(Some(stamp))
        && history.base.get(&key) != Some(&stamp)
        && !writes.any(|(write, may_follow)| write == Some(stamp) || may_follow && explains(write))
}

#[cfg(test)]
mod tests {
    use super::super::history::Sight;
    use super::*;

    #[test]
    fn a_value_that_was_read_must_survive_unless_it_was_overwritten() {
        let (first, second) = (Stamp::put(1, 20), Stamp::put(2, 20));
        let mut history = History::default();
        let put = |history: &mut History, stamp: Stamp| {
            let (called, writes) = (history.tick(), vec![(7, Some(stamp))]);
            let (promise, ending) = (Promise::Power, Ending::Unknown);
            history.commits.push(Commit { step: stamp.step, writes, operations: 1, promise, called, ending });
        };
        put(&mut history, first);
        put(&mut history, second);

        let sights = vec![Sight { start: 7, end: 8, found: vec![(7, first)] }];
        let mut view = View { step: 3, called: 0, opened: 9, seq: None, late: false, is_tentative: false, sights };
        let survives = |view: &View, found: Option<Stamp>| {
            check(&history, [view].into_iter(), &found.map(|stamp| (7, stamp)).into_iter().collect()).is_ok()
        };
        assert!(survives(&view, Some(first)) && survives(&view, Some(second)) && !survives(&view, None));
        view.is_tentative = true;
        assert!(survives(&view, None));
    }
}
