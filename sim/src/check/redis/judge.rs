//! The checkers of the databases: they compare replies with the model, and judge the content after a crash.
//!
//! **Replies.** The model executes the batches of an opening in the order of [`history`](super::history). Every reply equals the model's.
//! The exception is a command that failed in the store, which had no effect. If the store refused the batch, every reply from the first
//! change on says so. Blocked clients are served as `content` describes.
//!
//! **Watches.** A transaction is not executed if a watched key changed before it, and is executed if no watched key did.
//!
//! **A crash** leaves the model's content after a prefix of the commits: by their positions in the store, or in an order of the log that
//! their calls and returns allow. The prefix holds every acknowledged commit after a process crash, every synced commit after a power loss,
//! and whole batches. A commit without an answer may be present or absent. If it is present, so are all commits that precede it in the
//! store. If only snapshots are kept, the content is that of the last written snapshot, or of one that was being written.

use super::content::Content;
use super::history::{Batch, Ending, History, Keeps};
use super::model::{self, Model, Value};
use super::touched::Touched;
use crate::check::evidence::{Stop, Time};
use std::collections::BTreeSet;

/// The maximum number of contents that are possible at once. Beyond it the checker gives up and lets the run pass.
const CONTENTS_MAX: usize = 2_000;

/// The kinds of violation. Shrinking keeps the kind of the original failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A reply differs from the model's.
    Reply(String),
    /// A watch missed a change, or reported one without a cause.
    Watch(String),
    /// A blocked client was not served, or received a wrong element.
    Wait(String),
    /// A batch that was promised to survive is gone.
    Lost(String),
    /// The content matches no prefix of the commits: half a batch, a hole, or a value from elsewhere.
    NotAPrefix(String),
}

/// Judges the replies.
///
/// # Errors
/// A reply or a watch is wrong, or a blocked client was not served.
pub fn replies(history: &History) -> Result<(), Fault> {
    if let Some(twice) = history.waiters.iter().find(|waiter| waiter.mailbox.count() > 1) {
        return Err(Fault::Wait(format!("step {} waited once and was served twice", twice.step)));
    }
    if let Some(gone) = history.waiters.iter().find(|waiter| waiter.left && waiter.mailbox.count() > 0) {
        return Err(Fault::Wait(format!("step {} had left and was served", gone.step)));
    }
    let mut touched = Touched::default();
    let mut contents = vec![Content::new(history.base.clone())];
    for batch in &history.batches {
        let before = contents.clone();
        contents.iter_mut().for_each(|content| model::expire_keys(&mut content.model, batch.now_ms));
        touched.compare(batch.begun, &before, &contents);
        for content in &mut contents {
            touched.faded(model::expire_fields(&mut content.model, batch.now_ms));
        }
        settle(&mut contents, history, batch.begun, batch.now_ms)?;
        doubt(&mut contents);
        if contents.len() > CONTENTS_MAX {
            return Ok(());
        }
        if batch.ending != Ending::Never || batch.raised {
            touched.judge(batch, history)?;
        }
        if batch.raised || batch.replies.is_empty() {
            continue;
        }
        let before = std::mem::take(&mut contents);
        let mut wrong = None;
        let outcomes = |content| Content::outcomes(content, history, batch).into_iter().map(move |of| (content, of));
        for (content, (after, fault)) in before.iter().flat_map(outcomes) {
            if fault.is_some() {
                wrong = fault;
                continue;
            }
            // If a batch was in the store when the process died, others may have read it, although its client had no answer yet.
            let in_flight = batch.ending == Ending::Unknown && batch.told.is_empty();
            let happened = matches!(batch.ending, Ending::Done(_)) || in_flight;
            let mut add = |one: &Content| {
                if !contents.contains(one) {
                    contents.push(one.clone());
                }
            };
            if !happened || in_flight && after != *content {
                add(content);
            }
            if happened {
                add(&after);
            }
        }
        if let (true, Some(fault)) = (contents.is_empty(), wrong) {
            return Err(fault);
        }
        touched.named(batch, history);
        if matches!(batch.ending, Ending::Done(_)) {
            touched.compare(batch.begun, &before, &contents);
        }
    }
    let now_ms = history.batches.last().map_or(0, |batch| batch.now_ms);
    settle(&mut contents, history, Time::MAX, now_ms)
}

/// Keeps the contents that explain every client served before `now`.
fn settle(contents: &mut Vec<Content>, history: &History, now: Time, now_ms: u64) -> Result<(), Fault> {
    contents.retain_mut(|content| content.settle(history, now, now_ms));
    if !contents.is_empty() {
        return Ok(());
    }
    let served = history.waiters.iter().filter(|waiter| waiter.mailbox.get().is_some_and(|(at, _)| *at < now));
    let steps: Vec<u32> = served.map(|waiter| waiter.step).collect();
    Err(Fault::Wait(format!("one of the steps {steps:?} waited and was served, but nothing was there for it")))
}

/// Adds the contents in which empty hashes were removed already.
fn doubt(contents: &mut Vec<Content>) {
    let faded: BTreeSet<_> = contents.iter().flat_map(|content| model::faded(&content.model)).collect();
    for (db, key) in faded {
        for mut other in contents.clone() {
            other.model[db].keys.remove(&key);
            if !contents.contains(&other) {
                contents.push(other);
            }
        }
    }
}

/// The part of the commits that a store contains.
#[derive(Clone, Copy, Debug)]
enum Cut {
    /// Up to a position.
    Position(u64),
    /// Up to a moment between these two.
    Moment(Time, Time),
}

impl Cut {
    /// Returns whether a batch is in the store; `None` if that is unknown.
    fn holds(self, batch: &Batch) -> Option<bool> {
        match (self, batch.ending) {
            (_, Ending::Never | Ending::Refused) => Some(false),
            (Cut::Position(cut), Ending::Done(at)) => Some(at.is_none_or(|at| at <= cut)),
            (Cut::Position(_), Ending::Unknown) => None,
            (Cut::Moment(_, to), _) if batch.begun > to => Some(false),
            (Cut::Moment(from, _), Ending::Done(_)) if batch.ended <= from => Some(true),
            (Cut::Moment(..), _) => None,
        }
    }
}

/// Lists the cuts that are legal, and those that lack a commit that was promised to survive.
fn cuts(history: &History, stop: Stop) -> (Vec<Cut>, Vec<Cut>) {
    match history.keeps {
        Keeps::Positions => {
            let position = |batch: &Batch| if let Ending::Done(position) = batch.ending { position } else { None };
            let mut positions: Vec<u64> = history.batches.iter().filter_map(position).collect();
            positions.sort_unstable();
            let promised = |batch: &&Batch| stop != Stop::Power || batch.ended < history.persisted;
            let promised = history.batches.iter().filter(promised).filter_map(position).max().unwrap_or(0);
            let promised = if stop == Stop::Power { promised.max(history.synced) } else { promised };
            let cuts: Vec<u64> = [0].into_iter().chain(positions).rev().collect();
            // The last promised commit is itself a cut; without one, the start is a cut.
            let least = cuts.iter().copied().filter(|cut| *cut <= promised).max().unwrap_or(0);
            let (legal, lost): (Vec<u64>, Vec<u64>) = cuts.into_iter().partition(|cut| *cut >= least);
            let all = |cuts: Vec<u64>| cuts.into_iter().map(Cut::Position).collect();
            (all(legal), all(lost))
        }
        Keeps::Log | Keeps::Commands => {
            let promised = if stop == Stop::Power { history.persisted } else { Time::MAX };
            // Just after a batch begins, all batches that may surround it in the order are open.
            let begun = history.batches.iter().map(|batch| batch.begun);
            let moments = [0, promised, Time::MAX].into_iter().chain(begun).collect::<BTreeSet<_>>();
            let (legal, lost): (Vec<Time>, Vec<Time>) = moments.into_iter().rev().partition(|at| *at >= promised);
            let all = |moments: Vec<Time>| moments.into_iter().map(|at| Cut::Moment(at, at)).collect();
            (all(legal), all(lost))
        }
        Keeps::Snapshots => {
            let cut = |from, to| Cut::Moment(from, to);
            let mut all = vec![cut(0, 0)];
            all.extend(history.snapshots.iter().map(|snapshot| cut(snapshot.from, snapshot.to)));
            let first = history.snapshots.iter().rposition(|snapshot| snapshot.done).map_or(0, |last| last + 1);
            let legal = all.split_off(first);
            (legal, all)
        }
    }
}

/// Judges the content of the databases at `now_ms`, after they were reopened.
///
/// # Errors
/// A promised write is missing, or the content is no prefix.
pub fn recovered(history: &History, content: &Model, stop: Stop, now_ms: u64) -> Result<(), Fault> {
    let (legal, lost) = cuts(history, stop);
    if legal.iter().any(|cut| possible(history, *cut, content, now_ms)) {
        return Ok(());
    }
    if let Some(cut) = lost.iter().find(|cut| possible(history, **cut, content, now_ms)) {
        let gone = |batch: &&Batch| matches!(batch.ending, Ending::Done(Some(_))) && cut.holds(batch) != Some(true);
        let step = history.batches.iter().find(gone).map_or(0, |batch| batch.step);
        return Err(Fault::Lost(format!(
            "after {stop:?} the batch of step {step} is gone, which was promised to survive"
        )));
    }
    Err(Fault::NotAPrefix(explain(history, content, now_ms)))
}

/// Returns whether `content` results from the commits up to a cut, with any of the uncertain ones.
fn possible(history: &History, cut: Cut, content: &Model, now_ms: u64) -> bool {
    let is_lost = |batch: &&Batch| matches!(batch.ending, Ending::Done(Some(_))) && cut.holds(batch) == Some(false);
    let first_lost = history.batches.iter().filter(is_lost).map(|batch| batch.ended).min().unwrap_or(Time::MAX);
    let mut contents = vec![Content::new(history.base.clone())];
    for batch in &history.batches {
        contents.iter_mut().for_each(|content| {
            model::expire(&mut content.model, batch.now_ms);
            content.dismiss(history, batch.begun);
        });
        match cut.holds(batch) {
            // It wrote nothing. On another content its commands might have had an effect.
            _ if batch.ending == Ending::Done(None) => {
                contents.iter_mut().for_each(|content| content.pass(history, batch));
            }
            Some(true) => contents = after(&contents, history, batch),
            None if batch.begun < first_lost => {
                for other in after(&contents, history, batch) {
                    if !contents.contains(&other) {
                        contents.push(other);
                    }
                }
            }
            _ => {}
        }
        doubt(&mut contents);
        if contents.len() > CONTENTS_MAX {
            return true;
        }
    }
    let mut content = content.clone();
    if history.keeps == Keeps::Commands {
        model::forget_deleted(&mut content);
    }
    contents.into_iter().any(|mut one| {
        model::expire(&mut one.model, now_ms);
        if history.keeps == Keeps::Commands {
            model::forget_deleted(&mut one.model);
        }
        let is_full = |value: &Value| !matches!(value, Value::Hash(hash) if hash.is_empty());
        one.model.iter_mut().for_each(|db| db.keys.retain(|_, entry| is_full(&entry.value)));
        one.model.iter().zip(&content).all(|(one, found)| one.keys == found.keys)
    })
}

/// Returns the contents after a batch. If it replies as recorded in some contents, only those are kept.
fn after(contents: &[Content], history: &History, batch: &Batch) -> Vec<Content> {
    let (mut right, mut wrong) = (Vec::new(), Vec::new());
    for (after, fault) in contents.iter().flat_map(|content| content.outcomes(history, batch)) {
        let all: &mut Vec<Content> = if fault.is_none() { &mut right } else { &mut wrong };
        if !all.contains(&after) {
            all.push(after);
        }
    }
    if right.is_empty() { wrong } else { right }
}

/// Lists the differences between the content and that of all answered commits.
fn explain(history: &History, content: &Model, now_ms: u64) -> String {
    let mut expected = Content::new(history.base.clone());
    for batch in history.batches.iter().filter(|batch| matches!(batch.ending, Ending::Done(_))) {
        model::expire(&mut expected.model, batch.now_ms);
        expected = expected.outcomes(history, batch).swap_remove(0).0;
    }
    model::expire(&mut expected.model, now_ms);
    for (db, (expected, found)) in expected.model.iter().zip(content).enumerate() {
        let names: BTreeSet<&Vec<u8>> = expected.keys.keys().chain(found.keys.keys()).collect();
        for key in names {
            let (expected, found) = (expected.keys.get(key), found.keys.get(key));
            if expected != found {
                let shown = |entry| format!("{entry:?}").chars().take(300).collect::<String>();
                let (expected, found) = (shown(expected), shown(found));
                return format!(
                    "database {db}, key {}: found {found}, with every commit {expected}",
                    key.escape_ascii()
                );
            }
        }
    }
    "the content is that of every commit with an answer, but some of them cannot have survived".into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::redis::history::{Mailbox, Waiter, Watched};
    use crate::check::redis::reply::Reply;
    use std::sync::Arc;

    fn batch(begun: Time, command: &str, reply: i64, position: Option<u64>) -> Batch {
        let calls = vec![command.split(' ').map(|word| word.as_bytes().to_vec()).collect()];
        let replies = vec![Reply::Integer(reply)];
        Batch { calls, replies, ended: begun + 1, ending: Ending::Done(position), ..Batch::new(begun as u32, begun) }
    }

    #[test]
    fn a_batch_that_wrote_nothing_changes_no_prefix() {
        let mut history = History::default();
        history.restart(vec![Default::default()]);
        let all = [
            batch(1, "rpush l e1", 1, Some(10)),
            batch(3, "del l", 1, Some(20)),
            batch(5, "lpushx l e2", 0, None),
            batch(7, "rpush l e3", 1, Some(30)),
        ];
        history.batches.extend(all);
        assert_eq!(replies(&history), Ok(()));
        let mut content = vec![Default::default()];
        model::run(&mut content, 0, model::Call { args: &history.batches[0].calls[0], now_ms: 0, given: &Reply::Null });
        // Only the first commit survived the power loss.
        assert_eq!(recovered(&history, &content, Stop::Power, 0), Ok(()));
        assert!(matches!(recovered(&history, &content, Stop::Process, 0), Err(Fault::Lost(_))));
    }

    #[test]
    fn who_waits_is_served_by_the_batch_that_has_the_lock() {
        let words = |text: &str| text.split(' ').map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>();
        // A read that has its answer late, at the same key or another one.
        for look in ["llen l", "llen other"] {
            let mut history = History::default();
            history.restart(vec![Default::default()]);
            let waits = Batch { replies: vec![Reply::Null], waits: Some(0), ..batch(1, "brpop l 0", 0, None) };
            let looks = Batch { ended: 7, ..batch(3, look, 0, None) };
            let fills = Batch { ended: 6, ..batch(4, "lpush l e1 e2", 2, Some(10)) };
            history.batches.extend([waits, looks, fills]);
            let mailbox = Arc::new(Mailbox::default());
            mailbox.hand(5, Ok(Reply::Array(words("l e1").into_iter().map(Reply::Bulk).collect())));
            let (call, keys) = (words("brpop l 0"), words("l"));
            history.waiters.push(Waiter { step: 1, db: 0, call, keys, mailbox, leaves: None, left: false });
            assert_eq!(replies(&history), Ok(()), "{look}");
            let mut content = vec![Default::default()];
            let call = model::Call { args: &words("rpush l e2"), now_ms: 0, given: &Reply::Integer(1) };
            model::run(&mut content, 0, call);
            assert_eq!(recovered(&history, &content, Stop::Process, 0), Ok(()), "{look}");
        }
    }

    #[test]
    fn a_served_client_fills_the_key_of_another_one() {
        let words = |text: &str| text.split(' ').map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>();
        let mut history = History::default();
        history.restart(vec![Default::default()]);
        // The second batch names the key of the first client, and has its answer only after that client was served.
        for (number, command) in ["blmove m n left left 0", "blmove l m left left 0"].into_iter().enumerate() {
            let (begun, ended) = [(1, 2), (3, 8)][number];
            let waits = Batch { replies: vec![Reply::Null], waits: Some(number), ..batch(begun, command, 0, None) };
            history.batches.push(Batch { ended, ..waits });
            let (call, mailbox) = (words(command), Arc::new(Mailbox::default()));
            mailbox.hand(6 - number as Time, Ok(Reply::Bulk(b"e1".to_vec())));
            let keys = vec![call[1].clone()];
            history.waiters.push(Waiter { step: 0, db: 0, call, keys, mailbox, leaves: None, left: false });
        }
        history.batches.push(Batch { ended: 7, ..batch(4, "rpush l e1", 1, Some(10)) });
        assert_eq!(replies(&history), Ok(()));
        let mut content = vec![Default::default()];
        model::run(&mut content, 0, model::Call { args: &words("rpush n e1"), now_ms: 0, given: &Reply::Integer(1) });
        assert_eq!(recovered(&history, &content, Stop::Process, 0), Ok(()));
    }

    #[test]
    fn who_goes_away_while_a_key_is_filled_may_get_nothing() {
        let words = |text: &str| text.split(' ').map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>();
        let mut history = History::default();
        history.restart(vec![Default::default()]);
        let waits = Batch { replies: vec![Reply::Null], waits: Some(0), ..batch(1, "blpop l 0", 0, None) };
        let fills = Batch { ended: 5, ..batch(3, "lpush l e1", 1, Some(10)) };
        history.batches.extend([waits, fills]);
        // The process died before it was known whether the client had left in time.
        let waiter = |leaves| {
            let (call, keys) = (words("blpop l 0"), words("l"));
            Waiter { step: 1, db: 0, call, keys, mailbox: Arc::default(), leaves, left: false }
        };
        history.waiters.push(waiter(Some(4)));
        assert_eq!(replies(&history), Ok(()));
        for late in [Some(6), None] {
            history.waiters = vec![waiter(late)];
            assert!(matches!(replies(&history), Err(Fault::Wait(_))), "{late:?}");
        }
    }

    #[test]
    fn a_batch_without_an_answer_has_served_some_of_those_who_were_leaving() {
        let words = |text: &str| text.split(' ').map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>();
        let bulk = |text: &str| Reply::Bulk(text.as_bytes().to_vec());
        let mut history = History::default();
        history.restart(vec![Default::default()]);
        for (number, command) in ["blmove l m left left 0", "blpop l 0", "blpop l 0"].into_iter().enumerate() {
            let begun = 1 + 2 * number as Time;
            let waits = Batch { replies: vec![Reply::Null], waits: Some(number), ..batch(begun, command, 0, None) };
            history.batches.push(waits);
            let (call, keys, mailbox) = (words(command), words("l"), Arc::default());
            history.waiters.push(Waiter { step: 0, db: 0, call, keys, mailbox, leaves: Some(9), left: false });
        }
        // The process died in the middle of this batch.
        let fills = |replies| Batch {
            calls: ["rpush l e1", "lrange m 0 -1", "lrange l 0 -1"].map(words).to_vec(),
            replies,
            ending: Ending::Unknown,
            ..Batch::new(7, 7)
        };
        for (moved, left) in [(vec![], vec!["e1"]), (vec!["e1"], vec![]), (vec![], vec![])] {
            let lists = [moved, left].map(|list| Reply::Array(list.into_iter().map(bulk).collect()));
            history.batches.truncate(3);
            history.batches.push(fills([vec![Reply::Integer(1)], lists.to_vec()].concat()));
            assert_eq!(replies(&history), Ok(()));
        }
        let both = Reply::Array(vec![bulk("e1")]);
        history.batches[3] = fills(vec![Reply::Integer(1), both.clone(), both]);
        assert!(matches!(replies(&history), Err(Fault::Reply(_))));
    }

    #[test]
    fn a_watch_tells_of_entries_and_not_of_what_consumers_do() {
        let mut history = History::default();
        history.restart(vec![Default::default()]);
        let setup = ["xadd x 1-1 f v", "xgroup create x g 0", "xreadgroup group g c streams x >"];
        for (number, command) in setup.into_iter().enumerate() {
            let call: Vec<Vec<u8>> = command.split(' ').map(|word| word.as_bytes().to_vec()).collect();
            let call = model::Call { args: &call, now_ms: 0, given: &Reply::Null };
            assert!(!matches!(model::run(&mut history.base, 0, call), Reply::Error(_)), "{number}");
        }
        for (command, is_told) in [("xack x g 1-1", false), ("xdel x 1-1", true)] {
            let watched = Watched { key: b"x".to_vec(), called: 1, returned: 2 };
            let executed = Batch { watched: vec![watched], ..batch(5, "exists x", 1, None) };
            history.batches = vec![batch(3, command, 1, Some(10)), executed];
            assert_eq!(matches!(replies(&history), Err(Fault::Watch(_))), is_told, "{command}");
        }
    }
}
