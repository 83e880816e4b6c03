//! [`Replays`]: restores the groups of a node from the frames of the log, in order.
//!
//! The log may begin anywhere. The first entries found count as the beginning of their group until a STATE gives the base.

use super::entries::EntryIndex;
use super::format::{self, Record, State};
use super::log::LogConfig;
use super::types::{Entry, EntryId, ReplicaId};
use crate::base::{Error, Result};
use crate::env::{Env, NodeId};
use crate::log::Lsn;
use crate::planted;
use std::path::Path;

/// All groups of a node.
pub(super) struct Replays<'a, E: Env> {
    env: &'a E,
    node: NodeId,
    dir: &'a Path,
    groups: Vec<Replay>,
    /// The last groups, which may not have begun yet.
    later: usize,
}

/// The state of a group so far.
#[derive(Default)]
struct Replay {
    state: Option<State>,
    /// None before the first record.
    entries: Option<EntryIndex>,
}

impl<'a, E: Env> Replays<'a, E> {
    pub(super) fn new(env: &'a E, log_config: &LogConfig, dir: &'a Path) -> Replays<'a, E> {
        let groups = (0..log_config.groups).map(|_| Replay::default()).collect();
        Replays { env, node: log_config.replica.node(), dir, groups, later: log_config.later }
    }

    pub(super) fn frame(&mut self, lsn: Lsn, payload: &[u8]) -> Result<()> {
        let dir = self.dir;
        let groups = self.groups.len();
        let damaged = |what: &str| Error::corruption(dir, lsn.0, what);
        for (group, record) in format::decode(payload).map_err(damaged)? {
            let known = self.groups.get_mut(group.index());
            let group = known.ok_or_else(|| damaged(&format!("group {}, and there are {groups}", group.0)))?;
            match record {
                Record::State(state) if ReplicaId(state.replica).node() != self.node => {
                    let its = ReplicaId(state.replica).node();
                    let own = self.node;
                    let what = format!("this is the data of node {its}, and here is node {own} of --cluster-nodes");
                    return Err(Error::invalid_argument(format_args!("{}: {what}", dir.display())));
                }
                Record::State(state) => {
                    if state.is_tombstone() {
                        group.entries = None;
                    }
                    group.state = Some(state);
                    group.begin_at(state.base);
                }
                Record::Entries { before, entries } => {
                    let known = group.entries(before).ok_or_else(|| damaged("entries that do not continue the log"))?;
                    let kept = before.index;
                    planted!(self.env, "raft_replaced_suffix_kept" => let kept = known.last().index);
                    known.truncate_from(kept + 1);
                    for (index, (term, range)) in (before.index + 1..).zip(entries) {
                        let entry = Entry { mark: EntryId { index, term }, data: format::copy(payload, &range) };
                        if index > known.last().index {
                            known.push(&entry, lsn, range.start);
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the state and the entries of each group after the last frame; none for a group that has not begun.
    pub(super) fn end(self) -> Result<Vec<Option<(State, EntryIndex)>>> {
        let dir = self.dir;
        let count = self.groups.len();
        let damaged = |what: &str| Error::corruption(dir, 0, what);
        let mut found = Vec::new();
        for Replay { state, entries, .. } in self.groups {
            match (state, entries) {
                (Some(state), None) => found.push(Some((state, EntryIndex::new(state.base)))),
                (Some(state), Some(entries)) if entries.base() == state.base => found.push(Some((state, entries))),
                (None, None) => found.push(None),
                _ => return Err(damaged("the log begins behind what is needed of it")),
            }
        }

        let first = count - self.later;
        let all = found.iter().flatten().count();
        if all > 0 && found[..first].iter().any(Option::is_none) {
            return Err(damaged(&format!("{all} groups, and there should be {first}")));
        }
        Ok(found)
    }
}

impl Replay {
    /// Applies a new base: drops the entries up to it, or all if the base is not among them.
    fn begin_at(&mut self, base: EntryId) {
        match &mut self.entries {
            // No entries were found yet, and the first ones may begin after this base.
            None => {}
            // This STATE is older than the first entries found; a later one has their base.
            Some(entries) if base.index < entries.base().index => {}
            Some(entries) if entries.term(base.index) == Some(base.term) => entries.compact(base.index),
            Some(entries) => *entries = EntryIndex::new(base),
        }
    }

    /// Returns the entries, which contain `before`; none if `before` is missing but should exist.
    fn entries(&mut self, before: EntryId) -> Option<&mut EntryIndex> {
        let is_gone = self.state.is_some_and(|state| state.base.index > before.index);
        let entries = self.entries.get_or_insert_with(|| EntryIndex::new(before));
        if before.index < entries.base().index && !is_gone {
            *entries = EntryIndex::new(before);
        }
        (entries.term(before.index) == Some(before.term)).then_some(entries)
    }
}
