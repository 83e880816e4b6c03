//! When keys were last changed, and how watches must react.

use super::content::{Content, DbKey, changes};
use super::history::{Batch, History};
use super::judge::Fault;
use super::model::Value;
use crate::check::evidence::Time;
use std::collections::{BTreeMap, BTreeSet};

/// Returns whether a change of a key must trigger its watches. As in Redis, deliveries and acknowledgements of a stream's entries do not.
fn is_told(before: &Content, after: &Content, (db, key): &DbKey) -> bool {
    let [before, after] = [before, after].map(|content| content.model[*db].keys.get(key));
    let (Some(before), Some(after)) = (before, after) else { return true };
    let (Value::Stream(old), Value::Stream(new)) = (&before.value, &after.value) else { return true };
    (before.expiry, &old.entries, old.last) != (after.expiry, &new.entries, new.last)
}

/// When keys were last changed.
#[derive(Default)]
pub(super) struct Touched {
    /// Certain changes, by database and key.
    changed: BTreeMap<(usize, Vec<u8>), Time>,
    /// Keys of batches that may have changed them.
    named: BTreeMap<Vec<u8>, Time>,
    /// Hashes with expired fields: they change when a command reads them, or through active expiry.
    faded: BTreeSet<Vec<u8>>,
    /// The last possible change of every key.
    all: Time,
}

impl Touched {
    /// Compares the contents before and after an event, and records the changed keys.
    pub(super) fn compare(&mut self, at: Time, before: &[Content], after: &[Content]) {
        let ([before], [after]) = (before, after) else {
            // While several contents are possible, no change is certain.
            self.all = at;
            return;
        };
        let changed = changes(&before.model, &after.model).into_iter().filter(|db_key| is_told(before, after, db_key));
        self.changed.extend(changed.map(|db_key| (db_key, at)));
    }

    pub(super) fn faded(&mut self, keys: Vec<Vec<u8>>) {
        self.faded.extend(keys);
    }

    /// Records the keys of a batch, and of the clients that it may have served.
    pub(super) fn named(&mut self, batch: &Batch, history: &History) {
        if batch.exclusive {
            self.all = batch.begun;
        }
        let inside = batch.begun..batch.over();
        let served = |at: &Time| inside.contains(at);
        let served = history.waiters.iter().filter(|waiter| waiter.mailbox.get().is_some_and(|(at, _)| served(at)));
        for arg in batch.calls.iter().flatten().chain(served.flat_map(|waiter| &waiter.call)) {
            self.named.insert(arg.clone(), batch.begun);
        }
    }

    /// Judges whether the batch was rightly executed, or rightly not.
    pub(super) fn judge(&self, batch: &Batch, history: &History) -> Result<(), Fault> {
        let changed = |key: &Vec<u8>| self.changed.get(&(batch.db, key.clone())).copied().unwrap_or(0);
        let missed = batch.watched.iter().find(|watched| changed(&watched.key) > watched.returned);
        if let Some(watched) = missed.filter(|_| !batch.raised) {
            let message =
                format!("step {} watched {}, which changed, and was executed", batch.step, watched.key.escape_ascii());
            return Err(Fault::Watch(message));
        }
        let touched = |key: &Vec<u8>| match self.faded.contains(key) {
            true => Time::MAX,
            false => self.named.get(key).copied().unwrap_or(0).max(self.all).max(changed(key)),
        };
        // Replacing a database triggers its watches, even if the new content is equal.
        let reloaded = |from: Time| history.reloads.iter().any(|reload| reload.0 < batch.begun && reload.1 > from);
        let raised = batch.raised && !batch.watched.iter().any(|watched| reloaded(watched.called));
        if raised && batch.watched.iter().all(|watched| touched(&watched.key) < watched.called) {
            return Err(Fault::Watch(format!(
                "step {} was not executed, but nobody touched what it watched",
                batch.step
            )));
        }
        Ok(())
    }
}
