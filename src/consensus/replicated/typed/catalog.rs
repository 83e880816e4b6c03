//! Changes the catalog of typed maps at the leader, which needs none of the application's types for that.

use std::collections::BTreeMap;

use super::format::{Envelope, MAP_KEYS, MARKER, record_key};
use super::reserved::has_maps;
use crate::cluster::TYPED_MAPS_KEY;
use crate::replicated::format::{NEVER, NO_LEASE, without_prefix};
use crate::replicated::storage::staging::Staging;
use aidb_engine::base::{Error, Result};
use aidb_engine::typed::external::ExternalRecord;

/// The records that the writes of one call depend on, by the name of the map.
#[derive(Clone, Debug, Default)]
pub(crate) struct NewRecords(BTreeMap<String, Vec<u8>>);

fn merge(map: &str, stored: &[u8], new: &[u8]) -> Result<Vec<u8>> {
    Ok(ExternalRecord::decode(map, stored)?.merge(map, &ExternalRecord::decode(map, new)?)?.encode())
}

impl NewRecords {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn get(&self, map: &str) -> Option<&[u8]> {
        self.0.get(map).map(Vec::as_slice)
    }

    /// Merges `record` with the call's earlier one, or else with the `stored` one.
    pub(crate) fn add(&mut self, map: &str, record: Vec<u8>, stored: Option<&[u8]>) -> Result<()> {
        let merged = self.get(map).or(stored).map(|earlier| merge(map, earlier, &record)).transpose()?;
        self.0.insert(map.to_owned(), merged.unwrap_or(record));
        Ok(())
    }

    pub(crate) fn envelope(&self) -> Envelope<'_> {
        Envelope { records: self.0.iter().map(|(map, record)| (&**map, &**record)).collect(), ..Envelope::default() }
    }
}

impl Staging<'_> {
    /// Creates or extends the records of some maps. Fails if a map has other types.
    pub(crate) fn merge_records(&mut self, records: &[(&str, &[u8])]) -> Result<()> {
        for (map, record) in records {
            let key = record_key(map);
            let Some(stored) = self.store().get(&key)? else {
                self.reserve_prefix()?;
                self.put(&key, &ExternalRecord::decode(map, record)?.encode(), NEVER, NO_LEASE)?;
                continue;
            };

            let merged = merge(map, &stored, record)?;
            if *stored != merged && !self.skips_merges {
                self.put(&key, &merged, NEVER, NO_LEASE)?;
            }
        }
        Ok(())
    }

    /// Returns whether the cluster has a typed map, or gets its first one from this batch.
    pub(crate) fn has_maps(&self) -> Result<bool> {
        Ok(!self.overlooks_maps && (self.creates_first_map || has_maps(self.store())?))
    }

    fn reserve_prefix(&mut self) -> Result<()> {
        if self.creates_first_map || has_maps(self.store())? {
            return Ok(());
        }
        if let Some(key) = self.store().walk(MAP_KEYS.0, MAP_KEYS.1, false)?.key() {
            return Err(Error::invalid_argument(format_args!(
                "typed maps need all keys that start with \"{}\", but the key \"{:.100}\" exists: move such keys first",
                without_prefix(MAP_KEYS.0).escape_ascii(),
                without_prefix(key).escape_ascii().to_string()
            )));
        }
        self.creates_first_map = true;
        self.batch.put(TYPED_MAPS_KEY, []);
        self.put(MAP_KEYS.0, MARKER, NEVER, NO_LEASE)
    }
}
