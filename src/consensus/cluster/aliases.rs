//! Compatibility aliases for names from the first release.
#![expect(non_upper_case_globals, reason = "applications use these constants like enum variants")]
#![allow(missing_docs, reason = "documented under the current names")]

pub use super::Bootstrap as Founding;
use super::bus::format::{FrameKind, Greeting};
use super::cut::CutId;
use super::metadata::{ClusterMetadata, Member, NodeState};
use super::{Node, ReplicaStore};
use crate::env::Env;
use crate::raft::{Generation, TargetMembership};
use crate::store::Store;
use std::sync::Arc;

pub mod moment {
    pub use crate::cluster::cut::{CutId as MomentId, *};
}

pub mod roster {
    pub use crate::cluster::metadata::{ClusterMetadata as Roster, NodeState as Standing, *};
}

#[doc(hidden)]
impl NodeState {
    pub const In: NodeState = NodeState::Active;
    pub const Leaves: NodeState = NodeState::Draining;
    pub const Gone: NodeState = NodeState::Removed;
}

#[doc(hidden)]
impl FrameKind {
    pub const News: FrameKind = FrameKind::Published;
}

#[doc(hidden)]
impl Greeting {
    pub const SPEAKS: u32 = Greeting::PROTOCOL_VERSION;
}

#[doc(hidden)]
#[doc(hidden)]
impl ClusterMetadata {
    pub fn found(version: u32, cluster: u64, nodes: Vec<Member>, groups: usize) -> ClusterMetadata {
        ClusterMetadata::bootstrap(version, cluster, nodes, groups)
    }

    pub fn own_group(&self) -> usize {
        self.meta_group()
    }
}

#[doc(hidden)]
impl<E: Env> ReplicaStore<E> {
    pub fn life(&self) -> Generation {
        self.generation()
    }
}

#[doc(hidden)]
impl<E: Env> Node<E> {
    pub fn wish(&self, group: usize, target: impl Into<TargetMembership>) {
        self.set_target(group, target);
    }

    pub fn follow_roster(&self, metadata: &ClusterMetadata) {
        self.follow_metadata(metadata);
    }

    pub fn want_moment(&self, id: CutId) {
        self.want_cut(id);
    }

    pub fn take_moment(&self, id: CutId, group: usize) -> Option<Arc<dyn Store>> {
        self.take_cut(id, group)
    }

    pub fn forget_moment(&self, id: CutId) {
        self.forget_cut(id);
    }

    pub fn forget_old_moments(&self) {
        self.forget_old_cuts();
    }

    pub fn mark_moment(&self, id: CutId, done: impl FnOnce(Vec<usize>) + Send + 'static) {
        self.mark_cut(id, done);
    }
}
