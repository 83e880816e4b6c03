//! Methods under their names of the first release.

use super::{Generation, GroupId, Members, Node, StoppedGroup, TargetMembership};
use crate::env::Env;

#[doc(hidden)]
impl GroupId {
    pub fn place(self) -> usize {
        self.index()
    }
}

#[doc(hidden)]
impl Members {
    pub fn founders(nodes: u64) -> Members {
        Members::initial(nodes)
    }
}

#[doc(hidden)]
impl<E: Env> Node<E> {
    pub fn lanes(&self) -> usize {
        self.workers()
    }

    pub fn wish(&self, group: GroupId, target: impl Into<TargetMembership>) {
        self.set_target(group, target);
    }
}

#[doc(hidden)]
impl<E: Env> StoppedGroup<E> {
    pub fn life(&self) -> Generation {
        self.generation()
    }
}
