//! Checks `WATCH` and the decision to execute or abort a transaction.
//!
//! **Invariant.** A transaction executes only if its watched keys are unchanged, and aborts only if one of them was
//! written, possibly with the same value.

use super::content::{Content, DbKey, KeyValue, is_modified};
use super::{CheckResult, Place, ServerModel, ensure};
use std::rc::Rc;

/// A key that a session watches.
pub(super) struct KeyWatch {
    pub(super) place: Place,
    pub(super) key: DbKey,
    /// The value at the time of `WATCH`, or `None` if the key was absent or expired.
    pub(super) value: Option<Rc<KeyValue>>,
    /// The value that was still stored at the time of `WATCH` although it had expired.
    expired: Option<Rc<KeyValue>>,
    /// Whether the transaction must abort.
    pub(super) is_changed: bool,
    /// Whether the transaction may abort.
    pub(super) is_touched: bool,
}

impl KeyWatch {
    /// Returns whether the transaction must abort, given the node's current contents.
    fn must_abort(&self, content: &Content, now_ms: u64) -> bool {
        if self.is_changed {
            return true;
        }
        let stored = content.get(&self.key);
        if self.value.is_none() && !(self.is_touched && is_modified(self.expired.as_ref(), stored)) {
            // A key that expired before `WATCH` reappears if the clock moves backward, which does not count as a
            // change.
            return false;
        }

        let current = stored.filter(|value| !value.is_due(now_ms));
        is_modified(self.value.as_ref(), current)
    }
}

impl ServerModel {
    pub(super) fn note_watch(&mut self, place: Place, key: DbKey, now_ms: u64) {
        self.ever_watched.insert((place.fiber, key.clone()));

        let watch = match &self.copy(place).content {
            Some(content) => {
                let value = content.get(&key).filter(|value| !value.is_due(now_ms)).cloned();
                let expired = content.get(&key).filter(|value| value.is_due(now_ms)).cloned();
                KeyWatch { place, key, value, expired, is_changed: false, is_touched: false }
            }
            // The value is unknown during a load, so use a keyless watch, which allows either outcome.
            None => KeyWatch {
                place,
                key: DbKey::default(),
                value: None,
                expired: None,
                is_changed: false,
                is_touched: true,
            },
        };
        self.watches.push(watch);
    }

    /// Marks the matching watches as touched, which allows their transactions to abort.
    pub(super) fn touch_watches(&mut self, is_touched: impl Fn(&KeyWatch) -> bool) {
        for watch in &mut self.watches {
            if is_touched(watch) {
                watch.is_touched = true;
            }
        }
    }

    /// Checks the decision to execute or abort a transaction.
    pub(super) fn check_watches(&self, place: Place, now_ms: u64, is_executed: bool) -> CheckResult {
        let Some(content) = self.content(place.node, place.group) else { return Ok(()) };
        let session_watches: Vec<&KeyWatch> = self.watches.iter().filter(|watch| watch.place == place).collect();

        if let Some(changed) = session_watches.iter().find(|watch| watch.must_abort(content, now_ms)) {
            return ensure(!is_executed, "wrong-watch", || {
                format!("EXEC ran although a watched key had changed; {}", changed.key.1.escape_ascii())
            });
        }
        if is_executed {
            return Ok(());
        }

        let is_touched = session_watches.iter().any(|watch| watch.is_touched);
        let may_watch_elsewhere = self.is_cluster && session_watches.is_empty();
        ensure(is_touched || may_watch_elsewhere, "wrong-watch", || {
            let name = session_watches.first().map_or(&[][..], |watch| &watch.key.1);
            format!("EXEC aborted although no watched key was written; {}", name.escape_ascii())
        })
    }
}
