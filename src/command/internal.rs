//! What the cluster and the server use beyond the released API.
//!
//! `aidb` does not re-export this module, so its contents may change in any release.

use crate::base::release::Need;
use crate::command::store::{Peers, Readers, Store};
use crate::command::{self, Context, Databases, Plan, db};
use crate::env::Env;
use crate::{Engine, Result};

pub use crate::command::repair::{
    Finding, check_repair_finished, format as repair_format, repair_copy, repair_directory,
};
pub use crate::command::store::fixed::FixedStore;
pub use crate::command::store::tree::Tree;

aidb_engine::expose! {
    trait DatabasesExt<E> for Databases<E> {
        fn corrupt_keys(self: &Self) -> Result<Vec<(usize, Vec<u8>)>>;
        fn discard_if_corrupt(
            self: &Self, db: usize, key: &[u8], context: Context, notify: &mut dyn FnMut(&Plan)
        ) -> Result<bool>;
    }
}

// These functions are in released modules, where they cannot be `pub`.

pub fn feature_keys() -> (Vec<u8>, Vec<u8>) {
    db::format::feature_keys()
}

pub fn need_of_key(key: &[u8]) -> Result<Option<Need<'static>>> {
    command::need_of_key(key)
}

pub fn readers_of<E: Env>(engine: &Engine<E>, peers: Peers) -> Readers {
    Readers::of(engine, peers)
}

pub fn recount_copy(env: &impl Env, store: &dyn Store) -> Result<u64> {
    db::recount_copy(env, store)
}
