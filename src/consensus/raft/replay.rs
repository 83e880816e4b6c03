//! [`Replays`]: rebuilds each group's state by replaying the log frames in order.
//!
//! The log may start at any frame, so the first entries found are treated as the start of their group until a STATE
//! record supplies the *base*, the last compacted entry. If the final base still precedes them, then either a snapshot
//! has replaced them, which a change of generation shows, or segments are missing.

use super::entries::EntryIndex;
use super::format::{self, Record, State};
use super::log::LogConfig;
use super::types::{Entry, EntryId, Generation, GroupId, ReplicaId};
use aidb_engine::base::{Error, Result};
use aidb_engine::log::Lsn;
use aidb_env::NodeId;
use aidb_env::planted;
use std::path::Path;

/// Replay state for all groups on a node.
pub(super) struct Replays<'a> {
    node: NodeId,
    dir: &'a Path,
    groups: Vec<Replay>,
    /// Number of trailing deferred groups, which may not have started yet.
    later: usize,
}

/// One group's replay state.
#[derive(Default)]
struct Replay {
    state: Option<State>,
    /// `None` until the first ENTRIES record.
    entries: Option<EntryIndex>,
    /// Whether a STATE precedes the last ENTRIES record.
    has_earlier_state: bool,
    /// Whether the generation has changed since the last ENTRIES record.
    has_later_snapshot: bool,
}

impl<'a> Replays<'a> {
    pub(super) fn new(log_config: &LogConfig, dir: &'a Path) -> Replays<'a> {
        let groups = (0..log_config.groups).map(|_| Replay::default()).collect();
        Replays { node: log_config.replica.node(), dir, groups, later: log_config.later }
    }

    /// Replays the records of the frame at `lsn`.
    pub(super) fn frame(&mut self, lsn: Lsn, payload: &[u8]) -> Result<()> {
        let dir = self.dir;
        let group_count = self.groups.len();
        let damaged = |message: &str| Error::corruption(dir, lsn.0, message);

        for (group, record) in format::decode(payload).map_err(damaged)? {
            let Some(replay) = self.groups.get_mut(group.index()) else {
                return Err(damaged(&format!("found group {}, but there are only {group_count}", group.0)));
            };

            match record {
                Record::State(state) => {
                    check_owner(dir, &state, self.node)?;
                    replay.set_state(state);
                }
                Record::Entries { before, entries } => {
                    let terms = [before.term].into_iter().chain(entries.iter().map(|(term, _)| *term));
                    if !terms.is_sorted() {
                        return Err(damaged("an entry with an earlier term than the one before it"));
                    }

                    let Some(log) = replay.entries_with(before) else {
                        return Err(damaged("entries that do not continue the log"));
                    };

                    // The record replaces all entries after `before`.
                    let kept = before.index;
                    planted!("raft_replaced_suffix_kept" => let kept = log.last().index);
                    log.truncate_from(kept + 1);

                    for (index, (term, range)) in (before.index + 1..).zip(entries) {
                        let entry = Entry { mark: EntryId { index, term }, data: format::copy(payload, &range) };
                        if index > kept {
                            log.push(&entry, lsn, range.start);
                        }
                    }
                    // Every group may end with a large entry, and together they need not fit in memory.
                    log.evict_oversized();
                }
            }
        }
        Ok(())
    }

    /// Finishes the replay and returns each group's state and entries, or `None` for groups that have not started.
    pub(super) fn end(self) -> Result<Vec<Option<(State, EntryIndex)>>> {
        let dir = self.dir;
        let initial_count = self.groups.len() - self.later;
        let damaged = |message: &str| Error::corruption(dir, 0, message);

        let mut found = Vec::new();
        for (index, mut replay) in self.groups.into_iter().enumerate() {
            if replay.are_entries_replaced(GroupId::at(index)) {
                replay.entries = None;
            }
            let group = match (replay.state, replay.entries) {
                (None, None) => None,
                (Some(state), None) => Some((state, EntryIndex::new(state.base))),
                (Some(state), Some(entries)) if entries.base() == state.base => Some((state, entries)),
                _ => return Err(damaged("the log is missing segments that are still needed")),
            };
            found.push(group);
        }

        // The first frame covers every initial group, so they can only be missing from a brand-new log.
        let found_count = found.iter().flatten().count();
        if found_count > 0 && found[..initial_count].iter().any(Option::is_none) {
            return Err(damaged(&format!("found {found_count} groups, expected {initial_count}")));
        }
        Ok(found)
    }
}

/// Fails if a STATE in the log at `dir` belongs to a node other than `local`.
fn check_owner(dir: &Path, state: &State, local: NodeId) -> Result<()> {
    let owner = ReplicaId(state.replica).node();
    if owner == local {
        return Ok(());
    }

    let message = format!("this is the data of node {owner}, but this process is node {local} in --cluster-nodes");
    Err(Error::invalid_argument(format_args!("{}: {message}", dir.display())))
}

impl Replay {
    /// Applies a STATE: drops the entries up to its base, or all if the base is not among them.
    fn set_state(&mut self, state: State) {
        if state.is_tombstone() {
            self.entries = None;
        }
        self.has_later_snapshot |= self.state.is_some_and(|previous| previous.life != state.life);
        self.state = Some(state);

        match &mut self.entries {
            // No entries were found yet, and the first ones may begin after this base.
            None => {}
            // The entries up to the first one found were in a deleted segment, so only later records can tell whether
            // this base is among them.
            Some(entries) if state.base.index < entries.base().index => {}
            Some(entries) => entries.move_base(state.base),
        }
    }

    /// Returns whether the entries found are left over from a log that a snapshot with a lower index has replaced.
    fn are_entries_replaced(&self, group: GroupId) -> bool {
        let (Some(state), Some(entries)) = (&self.state, &self.entries) else { return false };
        if state.base.index >= entries.base().index || state.hard.commit > state.base.index {
            return false;
        }

        // Releases before 0.6.0 did not repeat the previous STATE with a snapshot, so the change of generation may have
        // been deleted. Such a snapshot came from a later leader, which has not sent an entry since.
        let may_hide_snapshot = !self.has_earlier_state && state.life != Generation::first_of(group);
        self.has_later_snapshot || (may_hide_snapshot && state.hard.term > entries.last().term)
    }

    /// Returns the entry index to append to, or `None` if it should contain `before` but does not.
    fn entries_with(&mut self, before: EntryId) -> Option<&mut EntryIndex> {
        self.has_earlier_state = self.state.is_some();
        self.has_later_snapshot = false;

        let is_truncated = self.state.is_some_and(|state| state.base.index > before.index);
        let entries = self.entries.get_or_insert_with(|| EntryIndex::new(before));

        // A leader overwrote the log from before the first entries found, at a point that was in a deleted segment.
        if before.index < entries.base().index && !is_truncated {
            *entries = EntryIndex::new(before);
        }

        let has_entry = entries.term(before.index) == Some(before.term);
        has_entry.then_some(entries)
    }
}
