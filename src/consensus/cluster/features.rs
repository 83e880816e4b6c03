//! Adds a format marker to a node's directory before it stores data that older releases would misread.
//!
//! A leader does this before staging the data. A follower never sees the commands, so it looks for feature keys in
//! entries and snapshots instead.
//!
//! **Invariant:** the marker is written before the data reaches the log or the engine. **Tripped by**
//! `gate_follower_unmarked`.

use super::format::{self, Write};
use super::replica::ReplicaStore;
use aidb_engine::base::Result;
use aidb_engine::base::release::Need;
use aidb_engine::lsm::gate::unless_full;
use aidb_engine::store::key_layout::feature_keys;
use aidb_env::planted;

/// The feature key of a replicated map with typed maps. It needs no marker, because older releases reject the key itself.
pub(crate) const TYPED_MAPS_KEY: &[u8] = b"\x00featuretyped-maps";

/// Returns the release that data with this key requires. Fails if this binary lacks the feature.
pub type NeedOfKey = fn(&[u8]) -> Result<Option<Need<'static>>>;

/// Keys that belong to a feature, in a store without databases.
pub(crate) struct FeatureKeys {
    /// The key range, with an exclusive end.
    pub(crate) range: (&'static [u8], &'static [u8]),
    pub(crate) need: Need<'static>,
}

impl ReplicaStore {
    /// Adds format markers for the features whose keys appear in an entry or snapshot chunk.
    pub(super) fn mark_for(&self, data: &[u8]) -> Result<()> {
        planted!("gate_follower_unmarked" => return Ok(()));
        for write in format::writes(data).flatten() {
            if let Write::Put(key, _) = write
                && let Some(need) = self.required_feature(key)?
            {
                self.engine.require(need)?;
            }
        }
        Ok(())
    }

    fn required_feature(&self, key: &[u8]) -> Result<Option<Need<'static>>> {
        let features = self.feature_keys.get().copied().unwrap_or_default();
        match features.iter().find(|FeatureKeys { range: (from, to), .. }| (*from..*to).contains(&key)) {
            Some(feature) => Ok(Some(feature.need)),
            None if key == TYPED_MAPS_KEY => Ok(None),
            None => (self.need_of_key)(key),
        }
    }

    /// Adds format markers for the features in the applied data, which release 0.1.1 wrote without markers.
    pub(super) fn mark_for_stored(&self) -> Result<()> {
        let (from, to) = feature_keys();
        self.mark_for_first(usize::MAX, &from, &to)
    }

    /// Registers additional `features`, and writes the format marker for each one that appears in the applied data.
    /// Must be called before the node starts.
    pub(crate) fn watch_features(&self, features: &'static [FeatureKeys]) -> Result<()> {
        for FeatureKeys { range: (from, to), .. } in *self.feature_keys.get_or_init(|| features) {
            self.mark_for_first(1, from, to)?;
        }
        Ok(())
    }

    /// Adds format markers for the first `count` applied keys in a range.
    fn mark_for_first(&self, count: usize, from: &[u8], to: &[u8]) -> Result<()> {
        let generation = self.generation();
        let range = format::engine_key(generation, from)..format::engine_key(generation, to);
        for entry in self.engine.range(range).take(count) {
            let entry = match entry {
                // The node must start in order to be repaired, and the resync will deliver these keys again.
                Err(error) if error.damaged_file().is_some() => break,
                entry => entry?,
            };
            if let Some(need) = self.required_feature(&entry.key[format::GENERATION_BYTES..])? {
                unless_full(self.engine.require(need))?;
            }
        }
        Ok(())
    }
}

/// The [`NeedOfKey`] of a store without Redis databases.
///
/// # Errors
/// The key is one of their feature keys.
pub fn reject_feature_keys(key: &[u8]) -> Result<Option<Need<'static>>> {
    if key.starts_with(aidb_engine::store::key_layout::FEATURE_PREFIX) {
        return Err(aidb_engine::Error::invalid_argument(
            "the data belongs to an aikv server, not to a replicated map: open it with aikv",
        ));
    }
    Ok(None)
}
