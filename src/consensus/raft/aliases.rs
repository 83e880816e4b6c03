//! Compatibility aliases for method names from the first release.

use super::{Generation, GroupId, LeaderTerm, Members, Node, OnConfirmed, StoppedGroup, TargetMembership};
use crate::base::Result;
use crate::env::Env;
use std::time::Duration;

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

    pub fn is_leaving(&self, group: GroupId) -> bool {
        self.is_transferring(group)
    }

    pub fn ask(&self, group: GroupId, term: LeaderTerm, answer: OnConfirmed) {
        self.confirm(group, term, answer);
    }

    pub fn leave(&self, time: Duration) {
        self.transfer_leads(time);
    }

    pub fn aside(&self) -> Result<()> {
        self.background_round()
    }

    pub fn run_aside(&self) -> Result<()> {
        self.run_background()
    }
}

#[doc(hidden)]
impl<E: Env> StoppedGroup<E> {
    pub fn life(&self) -> Generation {
        self.generation()
    }
}
