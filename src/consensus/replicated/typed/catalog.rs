//! Changes the catalog of typed maps at the leader, which needs none of the application's types for that.

use std::collections::BTreeMap;

use super::format::{Envelope, MAP_KEYS, MARKER, record_key};
use super::reserved::has_maps;
use crate::cluster::TYPED_MAPS_KEY;
use crate::replicated::format::{NEVER, NO_LEASE, without_prefix};
use crate::replicated::node::MapNode;
use crate::replicated::storage::staging::Staging;
use crate::runtime::Platform;
use aidb_engine::Release;
use aidb_engine::base::{Error, Result};
use aidb_engine::typed::external::ExternalRecord;

/// The entry in a node's status that says that its untyped API keeps out of typed maps.
pub(crate) const MAPS_FEATURE: &str = "typed-maps";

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

/// Fails if the node must stay compatible with a release whose untyped API would treat maps as its own keys.
pub(crate) fn check_compatibility(compatible_with: Option<Release>) -> Result<()> {
    match compatible_with {
        Some(limit) if limit <= Release::V0_4_0 => Err(Error::invalid_argument(format_args!(
            "release {limit} has no replicated typed maps, and Options::compatible_with names it: open the node without it"
        ))),
        _ => Ok(()),
    }
}

impl<P: Platform> MapNode<P> {
    /// Fails if this node, or one that it has heard from, rules out typed maps.
    pub(crate) fn check_none_lacks_maps(&self) -> Result<()> {
        check_compatibility(self.cluster.compatible_with)?;
        let links = &self.membership.links;
        let members = links.members();
        let lacks_maps =
            |node: &_| links.status(*node).is_some_and(|status| !status.settings.contains_key(MAPS_FEATURE));
        match members.others().find(lacks_maps) {
            Some(node) => Err(Error::invalid_argument(format_args!(
                "{} runs a release without typed maps, or names one in Options::compatible_with: upgrade all nodes first",
                members.node(node)
            ))),
            None => Ok(()),
        }
    }

    /// Fails unless all nodes are known to allow typed maps. The error is `NotLeader` if the call should be retried.
    pub(crate) fn admit_first_map(&self) -> Result<()> {
        self.check_none_lacks_maps()?;
        let links = &self.membership.links;
        let members = links.members();
        match members.others().find(|node| links.status(*node).is_none()) {
            Some(node) if links.is_up(node) => Err(Error::not_leader()),
            Some(node) => Err(Error::timed_out(format_args!(
                "the cluster's first typed map needs every node's consent, and {} is not connected: start or forget it",
                members.node(node)
            ))),
            None => Ok(()),
        }
    }
}
