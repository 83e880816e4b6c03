//! A keyspace that one client creates and drops again and again, while its batches also write there.
//!
//! **Invariant.** The keyspace holds every batch acknowledged since it was last opened, and none from before it was
//! last dropped. A dropped keyspace stays dropped, and its handles fail. The versioned model checks that the rest of
//! each batch is unaffected.

use super::Shared;
use super::client::Caller;
use crate::check::value::StepId;
use aidb::{DB, Keyspace, KeyspaceOptions, Result};
use aidb_sim::runtime::env::is_damaged;
use std::collections::{BTreeMap, BTreeSet};

const NAME_PREFIX: &str = "scratch";

/// The steps that may have written to each keyspace that may exist.
pub(super) type ScratchHistory = BTreeMap<String, BTreeSet<StepId>>;

pub(super) struct Scratch {
    pub(super) keyspace: Keyspace,
    pub(super) acknowledged: BTreeSet<StepId>,
}

impl Scratch {
    pub(super) fn note_write(&self, shared: &Shared, id: StepId) {
        shared.with(|state| state.own.scratch.entry(self.keyspace.name().into()).or_default().insert(id));
    }
}

impl Caller<'_> {
    pub(super) fn create_keyspace(&self, client: u8) -> Result<Scratch> {
        let name = format!("{NAME_PREFIX} {client}");
        self.shared.with(|state| _ = state.own.scratch.entry(name.clone()).or_default());
        let options = KeyspaceOptions {
            block_bytes: [None, Some(64)][self.id as usize % 2],
            filter_bits_per_key: [None, Some(0), Some(10)][self.id as usize % 3],
            ..KeyspaceOptions::default()
        };
        let keyspace = self.opened.engine.keyspace(&name, options)?;

        let found = self.opened.engine.find_keyspace(&name).map(|found| found.id());
        self.shared.expect("find_keyspace", found, Some(keyspace.id()));
        read_steps(self.shared, &keyspace)?;
        Ok(Scratch { keyspace, acknowledged: BTreeSet::new() })
    }

    pub(super) fn drop_keyspace(&self, Scratch { keyspace, acknowledged }: Scratch, flushes: bool) -> Result<()> {
        let (shared, engine) = (self.shared, &self.opened.engine);
        if flushes {
            keyspace.flush()?;
        }
        // The compaction filter applies to every keyspace.
        if !acknowledged.is_subset(&read_steps(shared, &keyspace)?) && !self.workload().has_filter() {
            shared.fail("wrong-read", format!("{} lacks one of the steps {acknowledged:?}", keyspace.name()));
        }

        shared.expect("drop_keyspace", engine.drop_keyspace(keyspace.name())?, true);
        shared.with(|state| state.own.scratch.remove(keyspace.name()));
        shared.expect("drop_keyspace again", engine.drop_keyspace(keyspace.name())?, false);
        shared.expect("a dropped keyspace rejects writes", keyspace.put("key", "").is_err(), true);
        shared.expect("a dropped keyspace rejects reads", keyspace.get("key").is_err(), true);
        Ok(())
    }
}

pub(super) fn is_scratch(name: &str) -> bool {
    name.starts_with(NAME_PREFIX)
}

/// Checks the keyspaces that a recovery has found.
pub(super) fn check_recovered(shared: &Shared, engine: &DB) -> Result<()> {
    let names = engine.keyspaces().into_iter().filter(|name| is_scratch(name));
    for keyspace in names.filter_map(|name| engine.find_keyspace(&name)) {
        read_steps(shared, &keyspace)?;
    }
    Ok(())
}

/// Returns the steps that wrote to `keyspace`, after checking that they did so since it was last dropped.
fn read_steps(shared: &Shared, keyspace: &Keyspace) -> Result<BTreeSet<StepId>> {
    let step = |key: Vec<u8>| key.try_into().map_or(StepId::MAX, StepId::from_be_bytes);
    let found: BTreeSet<StepId> = keyspace.iter().keys().map(|key| key.map(step)).collect::<Result<_>>()?;

    let possible = shared.with(|state| state.own.scratch.get(keyspace.name()).cloned());
    // Corruption at the end of the MANIFEST can undo a drop.
    if !possible.as_ref().is_some_and(|possible| found.is_subset(possible)) && !is_damaged() {
        let name = keyspace.name();
        shared.fail(
            "wrong-read",
            format!("{name} has the steps {found:?}, but since its last drop only {possible:?} wrote"),
        );
    }
    Ok(found)
}
