//! [`Edits`]: the changes of one batch or transaction, as the engine receives them and the model records them.
//!
//! A [`Change`] that the run cannot express, such as a merge into a typed map, becomes the nearest one that it can. Any
//! list of steps is therefore valid, whatever a fuzzer or the shrinker has done to it.

use super::op::{Change, Span};
use super::workload::{EngineWorkload, is_account};
use crate::check::value::{KeyId, Keys, Stamp, StepId, VALUE_BYTES_MIN};
use crate::check::watches::{Effect, Effects};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// Larger values only slow the serde codecs down.
const TYPED_BYTES_MAX: u32 = 3000;

#[derive(Clone, Copy, Debug)]
pub(super) enum Edit {
    Put { key: KeyId, stamp: Stamp, ttl: Option<Duration> },
    Merge { key: KeyId, stamp: Stamp },
    Delete { key: KeyId },
    DeleteRange(Span),
}

impl Edit {
    pub(super) fn put(key: KeyId, stamp: Stamp) -> Edit {
        Edit::Put { key, stamp, ttl: None }
    }

    pub(super) fn keys(self) -> Range<KeyId> {
        match self {
            Edit::Put { key, .. } | Edit::Merge { key, .. } | Edit::Delete { key } => key..key + 1,
            Edit::DeleteRange(span) => span.keys(),
        }
    }
}

/// What a key is left with. The stamp is an operand if its base precedes the commit.
#[derive(Clone, Copy, Default)]
pub(super) struct NetEffect {
    pub(super) stamp: Option<Stamp>,
    pub(super) ttl: Option<Duration>,
}

impl NetEffect {
    pub(super) fn ttl_us(self) -> Option<u64> {
        self.ttl.map(|ttl| ttl.as_micros() as u64)
    }
}

#[derive(Clone, Default)]
pub(super) struct Edits(pub(super) Vec<Edit>);

impl Edits {
    /// Returns the edits that step `id` makes for `changes`.
    pub(super) fn of(workload: &EngineWorkload, keys: &Keys, id: StepId, changes: &[Change]) -> Edits {
        let mut edits = Edits::default();
        for change in changes {
            edits.0.extend(edits.next(workload, keys, id, *change));
        }
        edits
    }

    /// Returns the edit for `change` if it follows these, or `None` if it affects no key that it may write.
    pub(super) fn next(&self, workload: &EngineWorkload, keys: &Keys, id: StepId, change: Change) -> Option<Edit> {
        let put = |bytes: u32| Stamp::put(id, if workload.is_typed() { bytes.min(TYPED_BYTES_MAX) } else { bytes });
        let edit = match change {
            Change::Merge { key, bytes } if self.can_merge(workload, key) => {
                Edit::Merge { key, stamp: Stamp::operand(id, bytes) }
            }
            Change::Put { key, bytes } | Change::Merge { key, bytes } => Edit::put(key, put(bytes)),
            // The indexes take their keys from the value.
            Change::PutEmpty { key } if workload.is_indexed() => Edit::put(key, put(VALUE_BYTES_MIN)),
            Change::PutEmpty { key } => Edit::put(key, Stamp::EMPTY),
            Change::PutExpiring { key, bytes, ttl_us } => {
                Edit::Put { key, stamp: put(bytes), ttl: Some(Duration::from_micros(ttl_us.into())) }
            }
            Change::Delete { key } => Edit::Delete { key },
            Change::DeleteRange(span) if workload.has_accounts => {
                Edit::DeleteRange(Span::half_open(span.start, span.start + 1).resolve(keys))
            }
            Change::DeleteRange(span) => Edit::DeleteRange(span.resolve(keys)),
        };
        let is_reserved = workload.has_accounts && is_account(edit.keys().start);
        (!edit.keys().is_empty() && !is_reserved).then_some(edit)
    }

    /// A stamp can describe one operand on an unknown base, and the model needs to know when a base vanishes.
    fn can_merge(&self, workload: &EngineWorkload, key: KeyId) -> bool {
        let before = self.net().remove(&key).unwrap_or_default();
        let is_known = before.ttl.is_none() && !before.stamp.is_some_and(Stamp::is_operand);
        is_known && !workload.is_typed() && !workload.has_filter()
    }

    pub(super) fn net(&self) -> BTreeMap<KeyId, NetEffect> {
        let mut net = BTreeMap::<KeyId, NetEffect>::new();
        for edit in &self.0 {
            let effect = match *edit {
                Edit::Put { stamp, ttl, .. } => NetEffect { stamp: Some(stamp), ttl },
                Edit::Merge { key, stamp } => {
                    let merged = net.get(&key).map_or(stamp, |before| stamp.onto(before.stamp));
                    NetEffect { stamp: Some(merged), ttl: None }
                }
                Edit::Delete { .. } | Edit::DeleteRange(_) => NetEffect::default(),
            };
            net.extend(edit.keys().map(|key| (key, effect)));
        }
        net
    }

    /// Returns the events that a watcher of all keys receives.
    pub(super) fn events(&self) -> Effects {
        let effect = |edit: &Edit| match *edit {
            Edit::Put { stamp, ttl, .. } => Effect::Put { stamp, expires: ttl.is_some() },
            Edit::Merge { stamp, .. } => Effect::Merge(stamp),
            Edit::Delete { .. } => Effect::Delete,
            Edit::DeleteRange(_) => Effect::DeleteRange,
        };
        self.0.iter().map(|edit| (edit.keys(), effect(edit))).collect()
    }

    /// Returns whether a range delete reaches below its first key, where it can overlap a range that lacks that key.
    pub(super) fn cover_gaps(&self) -> bool {
        self.0.iter().any(|edit| matches!(edit, Edit::DeleteRange(span) if span.covers_lower_gap()))
    }
}
