//! What the commands and the cluster use beyond the released API.
//!
//! `aidb` does not re-export this module, so its contents may change in any release.

use crate::Engine;
use crate::env::Env;
use crate::store::{ElementTrees, Peers, Readers};

pub use crate::store::engine::SliceStore;
pub use crate::store::fixed::FixedStore;
pub use crate::store::locked_trees::LockedTrees;
pub use crate::store::memory::{Edit, LogId};
pub use crate::store::tree::Tree;

/// Returns the operations on `trees`, which the released type keeps private.
#[inline(always)]
pub fn locked(trees: ElementTrees<'_>) -> &dyn LockedTrees {
    trees.0
}

pub fn readers_of<E: Env>(engine: &Engine<E>, peers: Peers) -> Readers {
    Readers::of(engine, peers)
}
