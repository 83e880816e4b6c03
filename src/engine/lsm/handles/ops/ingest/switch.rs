//! [`KeyspaceSwitch`]: the MANIFEST edit of an ingest, and its effect on the keyspaces in memory.
//!
//! To give a staged ID its name, the edit drops the placeholder and creates the keyspace with the same ID. Every
//! release that has keyspaces can replay that.
//!
//! **Invariant:** the changes to all keyspaces are one MANIFEST record, and a reader sees all of them or none.
//! **Tripped by** `ingest_switches_keyspaces_apart`.

use crate::base::Result;
use crate::lsm::core::commit::{Leader, LeaderMemtable};
use crate::lsm::core::state::{Change, Core};
use crate::lsm::core::watch::WatchEnd;
use crate::lsm::data::manifest::format::{TreeEdit, VersionEdit};
use crate::lsm::handles::keyspace::{add_tree, release_tree, remove_tree};
use crate::lsm::versions::db_iter::Bounds;
use crate::lsm::versions::tree::{Tree, TreeState};
use aidb_env::planted;
use std::sync::Arc;

/// A new keyspace, and the one whose place it takes.
type CreatedTree = (TreeState, Option<Arc<Tree>>);

pub(super) struct KeyspaceSwitch {
    pub(super) dropped: Vec<Arc<Tree>>,
    pub(super) created: Vec<CreatedTree>,
    /// The tables for each existing or created keyspace.
    pub(super) changes: Vec<Change>,
}

impl KeyspaceSwitch {
    /// Records the changes and applies them. `publish` runs once the tables are in place, but before another thread can
    /// lock the MANIFEST and read both them and the visible sequence number.
    pub(super) fn commit(self, core: &Core, leader: &mut Leader, publish: &dyn Fn()) -> Result<()> {
        let mut manifest = core.manifest.lock();
        core.check_running()?;
        let edit = VersionEdit { trees: self.edits(), ..core.edit_for(&self.changes[0], &manifest) };
        planted!("ingest_switches_keyspaces_apart" => let edit = {
            let (first, second) = edit.trees.split_at(edit.trees.len() / 2);
            core.commit_edit(&mut manifest, &VersionEdit { trees: first.to_vec(), ..edit.clone() }, |_| {})?;
            VersionEdit { trees: second.to_vec(), ..edit }
        });

        let KeyspaceSwitch { dropped, created, changes } = self;
        let memtables = Vec::from_iter(created.iter().map(|(state, old)| (LeaderMemtable::new(state), old.clone())));
        let mut is_applied = false;
        let committed = core.commit_edit(&mut manifest, &edit, |state| {
            for tree in &dropped {
                remove_tree(core, state, tree);
            }
            let mut successions = Vec::new();
            for (tree_state, replaced) in created {
                successions.extend(replaced.map(|old| (old, Arc::clone(&tree_state.tree))));
                state.staged.remove(&tree_state.tree.id);
                add_tree(state, tree_state);
            }
            for change in &changes {
                core.publish_change(state, change, &change.new_numbers());
            }
            publish();

            // The new tables must be visible before a handle follows, and it should follow before it would fail.
            for (old, new) in successions {
                old.set_successor(new);
            }
            for tree in &dropped {
                tree.set_dropped();
            }
            is_applied = true;
        });

        // Rolling the MANIFEST can fail after the edit has taken effect.
        if is_applied {
            for (memtable, replaced) in memtables {
                leader.memtables.add_in_place_of(core, memtable, replaced.as_ref().map(|tree| tree.id));
                if let Some(tree) = replaced {
                    core.watches.end(tree.id, &Bounds::default(), &WatchEnd::Lagged);
                }
            }
            for tree in &dropped {
                release_tree(core, leader, tree);
            }
        }
        committed
    }

    fn edits(&self) -> Vec<TreeEdit> {
        let drop = |keyspace| TreeEdit { keyspace, dropped: true, ..TreeEdit::default() };
        let mut edits = Vec::from_iter(self.dropped.iter().map(|tree| drop(tree.id)));
        for change in &self.changes {
            let mut edit = change.edit();
            if let Some((state, _)) = self.created.iter().find(|(state, _)| state.tree.id == edit.keyspace) {
                edits.push(drop(edit.keyspace));
                edit.created = Some(state.tree.name.clone());
                edit.flushed = Some(state.flushed);
            }
            edits.push(edit);
        }
        edits
    }
}
