//! [`Versions`]: a model of one Raft group's data, which can verify any state in full.
//!
//! Every write batch stores a new version number along with its changes, so a state names the content that it must
//! have. Versions form a tree, because a deposed leader's last writes may never commit.
//!
//! **Invariants:**
//! - All versions that are applied or confirmed anywhere lie on one path.
//! - A confirmed request saw every version that was committed before it began.
//!
//! **Tripped by** `raft_part_begins_late` and `raft_snapshot_keeps_unfinished`.

use std::rc::Rc;

/// A version number. Version 0 is the empty state, and a version's number exceeds its parent's.
pub(crate) type Version = u32;

/// For each key, the version that wrote its value, or 0 if it has none.
pub(crate) type Content = Rc<[Version]>;

/// Every state that a leader of the group has produced.
pub(crate) struct Versions {
    /// Each version's parent and content.
    tree: Vec<(Version, Content)>,
    committed: Version,
}

impl Versions {
    pub(crate) fn new(keys: usize) -> Versions {
        Versions { tree: vec![(0, vec![0; keys].into())], committed: 0 }
    }

    /// Adds a child of `parent`. `change` receives its number and edits its content.
    pub(crate) fn derive(&mut self, parent: Version, change: impl FnOnce(Version, &mut [Version])) -> Version {
        let version = self.tree.len() as Version;
        let mut content = self.content(parent).to_vec();
        change(version, &mut content);
        self.tree.push((parent, content.into()));
        version
    }

    pub(crate) fn content(&self, version: Version) -> Content {
        self.tree[version as usize].1.clone()
    }

    /// Returns the latest version that is known to be committed.
    pub(crate) fn committed(&self) -> Version {
        self.committed
    }

    /// Records that `version` was applied or confirmed, and fails if it conflicts with another such version.
    pub(crate) fn commit(&mut self, version: Version) -> Result<(), String> {
        let earlier = version.min(self.committed);
        let later = version.max(self.committed);
        let mut ancestor = later;
        while ancestor > earlier {
            ancestor = self.tree[ancestor as usize].0;
        }
        if ancestor != earlier {
            return Err(format!("version {later} was committed without the committed version {earlier}"));
        }

        self.committed = later;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_branch_may_commit() {
        let mut versions = Versions::new(2);
        let first = versions.derive(0, |version, content| content[0] = version);
        let [lost, kept] = [(); 2].map(|()| versions.derive(first, |version, content| content[1] = version));
        assert_eq!(*versions.content(kept), [first, kept]);

        versions.commit(kept).unwrap();
        versions.commit(first).unwrap();
        assert_eq!(versions.committed(), kept);
        assert!(versions.commit(lost).is_err());
    }
}
