//! [`Content`]: the content of the databases with their blocked clients, and the effect of a batch on it.
//!
//! **A blocked client** is served when a batch fills its key, in the order of arrival, by the batch that fills it. The command of a served
//! client may fill other keys. It is a violation if a client that was connected all the time is not served, or if one is served without a
//! cause.
//!
//! **A client that disconnects** during a batch may or may not be served by it. If the process dies before either has an answer, both are
//! possible: such a batch has several [outcomes](Content::outcomes).

use super::history::{Batch, History, Waiter};
use super::judge::Fault;
use super::model::{self, Call, Model};
use super::reply::Reply;
use super::stream;
use crate::check::evidence::Time;
use std::collections::{BTreeSet, VecDeque};

/// The maximum number of clients that leave at once, of which every combination is tried.
const LEAVING_MAX: usize = 6;

/// A database and a key in it.
pub(super) type DbKey = (usize, Vec<u8>);

/// The possible content of the databases at one moment.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Content {
    pub(super) model: Model,
    /// In order of arrival.
    pub(super) waiting: Vec<Waits>,
}

/// A blocked client.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Waits {
    /// The number of the [`Waiter`].
    number: usize,
    /// Its command. `$` is replaced by the last id of the moment at which it blocked.
    call: Vec<Vec<u8>>,
}

/// A batch that is being applied to a content.
struct Course<'h> {
    history: &'h History,
    batch: &'h Batch,
    /// The clients that are assumed to have left, where both is possible.
    gone: &'h BTreeSet<usize>,
    fault: Option<Fault>,
}

impl Content {
    pub(super) fn new(model: Model) -> Content {
        Content { model, waiting: Vec::new() }
    }

    /// Returns each content that a batch may leave, with its first violation. There are several if clients were leaving meanwhile: each of
    /// them may have been served before.
    pub(super) fn outcomes(&self, history: &History, batch: &Batch) -> Vec<(Content, Option<Fault>)> {
        let is_leaving = |waits: &&Waits| {
            let waiter = &history.waiters[waits.number];
            batch.over() == Time::MAX && waiter.leaves.is_some() && !waiter.left && waiter.mailbox.get().is_none()
        };
        let leaving: Vec<usize> = self.waiting.iter().filter(is_leaving).map(|waits| waits.number).collect();
        let leaving = &leaving[..leaving.len().min(LEAVING_MAX)];
        let mut all: Vec<(Content, Option<Fault>)> = Vec::new();
        for way in 0..1u32 << leaving.len() {
            let gone = (0..).zip(leaving).filter(|(at, _)| way >> at & 1 == 1).map(|(_, number)| *number).collect();
            let mut after = self.clone();
            let fault = after.execute(history, batch, &gone);
            match all.iter_mut().find(|(other, _)| *other == after) {
                Some((_, wrong)) if fault.is_none() => *wrong = None,
                Some(_) => {}
                None => all.push((after, fault)),
            }
        }
        all
    }

    /// Executes a batch and compares the replies; returns the first violation.
    fn execute(&mut self, history: &History, batch: &Batch, gone: &BTreeSet<usize>) -> Option<Fault> {
        let mut course = Course { history, batch, gone, fault: None };
        let begin = self.model.clone();
        let mut filled = Vec::new();
        for (number, (call, given)) in batch.calls.iter().zip(&batch.replies).enumerate() {
            if given.is_storage_error() {
                continue;
            }
            let before = if self.waiting.is_empty() { None } else { Some(self.model.clone()) };
            let expected = model::run(&mut self.model, batch.db, Call { args: call, now_ms: batch.now_ms, given });
            if !expected.allows(given) {
                course.wrong(|| format!("{} replied {given}, the model {expected}", show(call)));
            }
            let told = batch.told.get(number);
            if told.is_some_and(|told| !told.is_refusal() && (told != given || self.model != begin)) {
                course.wrong(|| format!("the store refused, but {} was told {given}", show(call)));
            }
            filled.extend(before.iter().flat_map(|before| changes(before, &self.model)));
            if !batch.transaction {
                self.serve(&mut course, std::mem::take(&mut filled));
            }
        }
        self.serve(&mut course, filled);
        self.join(history, batch);
        course.fault
    }

    /// Applies a batch that changed nothing. If it replies as recorded in this content, the model tells which clients it served.
    pub(super) fn pass(&mut self, history: &History, batch: &Batch) {
        let outcomes = if self.waiting.is_empty() { Vec::new() } else { self.outcomes(history, batch) };
        match outcomes.into_iter().find(|(after, fault)| fault.is_none() && after.model == self.model) {
            Some((after, _)) => *self = after,
            None => self.pass_by_times(history, batch),
        }
    }

    /// Applies a batch that changed nothing on another content. A client served meanwhile may have been served by a concurrent batch.
    fn pass_by_times(&mut self, history: &History, batch: &Batch) {
        let mut touched: BTreeSet<&Vec<u8>> = batch.calls.iter().flatten().collect();
        while let Some(at) = self.waiting.iter().position(|waits| {
            let waiter = &history.waiters[waits.number];
            let Some((at, handed)) = waiter.mailbox.get() else { return false };
            let named = handed.as_ref().ok().and_then(|reply| reply.elements().first()?.bytes());
            let filled = |key: &Vec<u8>| waiter.keys.contains(key) && named.is_none_or(|named| named == key);
            // A batch that held the lock of the key after this one, but before the client was served, filled the key.
            let later = |other: &Batch| {
                (batch.begun + 1..*at).contains(&other.begun) && other.calls.iter().flatten().any(filled)
            };
            (batch.begun..batch.over()).contains(at)
                && touched.iter().any(|word| filled(word))
                && !history.batches.iter().any(later)
        }) {
            // Its command may have filled other keys.
            touched.extend(&history.waiters[self.waiting.remove(at).number].call);
        }
        self.join(history, batch);
    }

    fn join(&mut self, history: &History, batch: &Batch) {
        self.waiting.extend(batch.waits.map(|number| {
            let mut call = history.waiters[number].call.clone();
            if let [.., key, behind] = &mut call[..]
                && behind == b"$"
            {
                *behind = stream::last(&self.model[batch.db], key);
            }
            Waits { number, call }
        }));
    }

    /// Removes clients that learned before `now` that they get no reply, because the batch with their reply was refused.
    pub(super) fn dismiss(&mut self, history: &History, now: Time) {
        let told =
            |waits: &Waits| matches!(history.waiters[waits.number].mailbox.get(), Some((at, Err(_))) if *at < now);
        self.waiting.retain(|waits| !told(waits));
    }

    /// Serves the clients that wait for changed keys.
    fn serve(&mut self, course: &mut Course<'_>, changed: Vec<DbKey>) {
        let mut changed = VecDeque::from(changed);
        while let Some((db, key)) = changed.pop_front() {
            for waits in self.waiting.clone() {
                let waiter = &course.history.waiters[waits.number];
                if waiter.db != db || !waiter.keys.contains(&key) || !course.is_there(waits.number, &key) {
                    continue;
                }
                let given = match waiter.mailbox.get() {
                    Some((_, Ok(reply))) => reply,
                    _ => &Reply::Null,
                };
                let mut after = self.model.clone();
                let call = Call { args: &waits.call_for(waiter, &key), now_ms: course.batch.now_ms, given };
                let expected = model::run(&mut after, db, call);
                let is_error = matches!(expected, Reply::Error(_));
                if expected == Reply::Null || is_error && !course.told_error(waiter) {
                    continue;
                }
                course.compare(waiter, &expected);
                self.waiting.retain(|other| other.number != waits.number);
                if !is_error {
                    changed.extend(changes(&self.model, &after));
                    self.model = after;
                }
            }
        }
    }

    /// Removes clients that learned before `now` that they get no reply. Returns false if one of them was served earlier without a cause in
    /// this content.
    pub(super) fn settle(&mut self, history: &History, now: Time, now_ms: u64) -> bool {
        let mut is_right = true;
        let model = &self.model;
        self.waiting.retain(|waits| {
            let waiter = &history.waiters[waits.number];
            let Some((_, handed)) = waiter.mailbox.get().filter(|(at, _)| *at < now) else { return true };
            if let Ok(given) = handed {
                // The client's key has expired, and its command is an error since then. No batch caused this reply.
                let call = Call { args: &waits.call, now_ms, given };
                let expected = model::run(&mut model.clone(), waiter.db, call);
                is_right &= matches!(expected, Reply::Error(_)) && expected.allows(given);
            }
            false
        });
        is_right
    }
}

impl Waits {
    /// Returns the command as if `key` were the only one it waits for.
    fn call_for(&self, waiter: &Waiter, key: &[u8]) -> Vec<Vec<u8>> {
        let others = |arg: &&Vec<u8>| arg[..] == *key || !waiter.keys.contains(arg);
        if waiter.keys.len() > 1 { self.call.iter().filter(others).cloned().collect() } else { self.call.clone() }
    }
}

impl Course<'_> {
    fn wrong(&mut self, message: impl FnOnce() -> String) {
        let step = self.batch.step;
        self.fault.get_or_insert_with(|| Fault::Reply(format!("step {step}: {}", message())));
    }

    /// Returns whether a client was still connected when the batch reached this key.
    fn is_there(&self, number: usize, key: &[u8]) -> bool {
        let waiter = &self.history.waiters[number];
        if waiter.keys.len() > 1
            && let Some((at, Ok(given))) = waiter.mailbox.get()
            && given.elements().first().and_then(Reply::bytes) != Some(key)
            && self.is_overtaken(*at)
        {
            return false;
        }
        match waiter.leaves {
            Some(leaves) if waiter.mailbox.get().is_none() && leaves < self.batch.over() => {
                // A batch that has its answer has delivered its elements.
                !waiter.left && !self.gone.contains(&number) && self.batch.over() == Time::MAX
            }
            _ => true,
        }
    }

    /// Returns whether a concurrent batch delivered an element at that moment: it may have come later, and reached another key sooner.
    fn is_overtaken(&self, at: Time) -> bool {
        let other = |other: &&Batch| other.begun > self.batch.begun && other.begun < self.batch.over();
        self.history.batches.iter().filter(other).any(|other| (other.begun..other.over()).contains(&at))
    }

    fn told_error(&self, waiter: &Waiter) -> bool {
        let inside = self.batch.begun..self.batch.over();
        matches!(waiter.mailbox.get(), Some((at, Ok(Reply::Error(_)))) if inside.contains(at))
    }

    /// Compares the reply of a waiting client with the expected one.
    fn compare(&mut self, waiter: &Waiter, expected: &Reply) {
        let (step, by) = (waiter.step, self.batch.step);
        let inside = self.batch.begun..self.batch.over();
        let problem = match waiter.mailbox.get() {
            // For a batch without an answer, it is unknown whether it delivered the element.
            None if self.batch.over() == Time::MAX => return,
            None => "was handed nothing".to_owned(),
            Some((at, _)) if !inside.contains(at) => "was handed something at another time".to_owned(),
            Some((_, Ok(given))) if expected.allows(given) => return,
            Some((_, Ok(given))) => format!("was handed {given}"),
            // The process may have died before the client of the refused batch was told as well.
            Some((_, Err(_))) if !self.batch.told.is_empty() || self.batch.over() == Time::MAX => return,
            Some((_, Err(text))) => format!("was told {text}"),
        };
        let message =
            format!("step {step} waits with {} and {problem}; step {by} had {expected} for it", show(&waiter.call));
        self.fault.get_or_insert(Fault::Wait(message));
    }
}

/// Lists the keys that differ.
pub(super) fn changes(before: &Model, after: &Model) -> Vec<DbKey> {
    let mut changed = Vec::new();
    for (db, (before, after)) in before.iter().zip(after).enumerate() {
        let names: BTreeSet<&Vec<u8>> = before.keys.keys().chain(after.keys.keys()).collect();
        let differs = |key: &&Vec<u8>| before.keys.get(*key) != after.keys.get(*key);
        changed.extend(names.into_iter().filter(differs).map(|key| (db, key.clone())));
    }
    changed
}

/// Shows a command.
pub(super) fn show(call: &[Vec<u8>]) -> String {
    let mut words: Vec<String> =
        call.iter().take(8).map(|arg| arg[..arg.len().min(30)].escape_ascii().to_string()).collect();
    if call.len() > 8 {
        words.push(format!("and {} more", call.len() - 8));
    }
    words.join(" ")
}
