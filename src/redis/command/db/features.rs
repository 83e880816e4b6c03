//! [`Feature`]: a storage format that older releases cannot read. A store records the features that it uses.
//!
//! The first batch to use a feature also writes a key with its name, so the name travels with the data to every node,
//! checkpoint and backup. Before that, the store [writes a format marker to its directory](Store::require), because
//! releases before 0.1.1 ignore these keys.
//!
//! **Invariants:**
//! - A binary that finds an unknown feature refuses to open the store, before reading or changing any key.
//! - A feature is never written unless the `compatible-with` release supports it.
//! - A cluster starts using a feature only once every node is known to support it. **Tripped by**
//!   `gate_ignores_old_nodes`.
//!
//! Every release that can join a cluster has all real features, so the simulator tests the gate with a made-up one.
//!
//! Except for the name index, a feature stays recorded after its data is deleted. A copy made through an RDB file
//! records only the features that its keys need.

use super::format::{feature_key, feature_keys, feature_name};
use super::upkeep::UpkeepOf;
use super::{Common, Ctx};
use crate::command::model::format::Kind;
use crate::command::model::refusals;
use crate::command::store::{Peers, Readers, Store};
use crate::command::{Failure, Outcome};
use aidb_engine::base::release::{Need, Release};
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_engine::lsm::gate::unless_full;
use aidb_env::{hooks, planted};
use std::sync::atomic::Ordering;

/// The limit with which the simulator makes up a format of the current release.
pub const FUTURE_FORMAT: &str = "cmd.future_format";

/// A storage format feature.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::command) struct Feature {
    /// The stored name, which must never change.
    name: &'static str,
    /// The first release that can read this format.
    release: Release,
}

impl Feature {
    /// Pending stream entries without a consumer, which `XNACK` creates.
    pub(in crate::command) const XNACK: Feature = Feature::new("stream-xnack", Release::V0_1_0);
    /// Strings stored in 32 KiB chunks.
    pub(in crate::command) const WIDE_PIECES: Feature = Feature::new("wide-pieces", Release::V0_1_1);
    /// Small collections stored with a count or as a base plus patches, and short strings stored in a wide chunk.
    pub(in crate::command) const EDITED_COLLECTIONS: Feature = Feature::new("edited-collections", Release::V0_2_0);
    /// Large JSON documents split into indexed leaves.
    pub(in crate::command) const JSON_LEAVES: Feature = Feature::new("json-leaves", Release::V0_2_0);
    /// Strings with patches, and a wide chunk for short edited strings and JSON documents.
    pub(in crate::command) const PATCHED_STRINGS: Feature = Feature::new("patched-strings", Release::V0_3_0);
    /// The [name index](super::names). A format marker is permanent, so this one only locks out the releases before
    /// 0.3.0, some of which ignore feature keys. Release 0.3.0 refuses the key, which is deleted along with the index.
    pub(super) const NAME_INDEX: Feature = Feature::new("name-index", Release::V0_3_0);
    /// A format that the previous release lacks. JSON documents and Bloom filters need it if [`FUTURE_FORMAT`] is set.
    const FUTURE: Feature = Feature::new("simulated-future", Release::CURRENT);
    /// All features except those that introduce a [data type](super::Upkeep::feature).
    const KNOWN: &[Feature] = &[
        Feature::XNACK,
        Feature::WIDE_PIECES,
        Feature::EDITED_COLLECTIONS,
        Feature::JSON_LEAVES,
        Feature::PATCHED_STRINGS,
        Feature::NAME_INDEX,
        Feature::FUTURE,
    ];

    /// Defines a format that `release` has introduced.
    pub(in crate::command) const fn new(name: &'static str, release: Release) -> Feature {
        Feature { name, release }
    }

    /// Fails if `compatible-with` or a cluster node's version rules out this feature.
    fn admit(self, ctx: &Ctx<'_>) -> Outcome {
        let Feature { name, release } = self;
        if release <= Release::PREVIOUS {
            return Ok(());
        }

        let readers = ctx.shared.readers();
        if let Some(limit) = readers.compatible_with.filter(|limit| *limit < release) {
            return Err(Failure::Message(refusals::FEATURE_RULED_OUT.fill(&[&name, &release, &limit])));
        }

        planted!("gate_ignores_old_nodes" => return Ok(()));
        let refusal = match readers.peers {
            // The existing data already excludes older nodes.
            _ if readers.needed >= Some(release) => return Ok(()),
            Peers::Unknown => refusals::FEATURE_UNKNOWN_AT_NODES,
            Peers::Speak(protocol) if protocol < release.protocol() => refusals::FEATURE_LACKING_AT_NODE,
            Peers::None | Peers::Speak(_) => return Ok(()),
        };
        Err(Failure::Message(refusal.fill(&[&name])))
    }

    /// Writes this feature's format marker and adds its name to the command's writes. Data that no other binary opens
    /// needs neither.
    ///
    /// # Errors
    /// Fails if `compatible-with` or a cluster node's version disallows the feature, or on an I/O error.
    pub(in crate::command) fn require(self, ctx: &mut Ctx<'_>) -> Outcome {
        if !Feature::KNOWN.contains(&self) && hooks::limit(FUTURE_FORMAT, 0) != 0 {
            Feature::FUTURE.require(ctx)?;
        }
        self.admit(ctx)?;
        if ctx.store.in_memory().is_some() || !ctx.keeps_writes() {
            return Ok(());
        }

        ctx.store.require(self.need())?;
        if ctx.element(&self.key())?.is_none() {
            ctx.put_element(&self.key(), Vec::new());
        }
        Ok(())
    }

    /// Returns the store key that records the use of this feature.
    pub(super) fn key(self) -> Vec<u8> {
        feature_key(self.name)
    }

    pub(super) fn need(self) -> Need<'static> {
        Need { release: self.release, feature: self.name }
    }
}

impl Ctx<'_> {
    /// Returns false in a snapshot reader, whose changes never reach the store.
    pub(in crate::command) fn keeps_writes(&self) -> bool {
        self.shared.keeps_writes()
    }
}

impl Common {
    /// Sets the protocol version that every cluster node supports. Newer features are not written. 0 means unknown, and
    /// allows none.
    pub fn set_cluster_version(&self, version: u32) {
        self.cluster_version.store(version, Ordering::Relaxed);
    }

    /// Disables features that `release` does not support. Only the first call has an effect.
    pub fn stay_compatible_with(&self, release: Release) {
        self.compatible_with.get_or_init(|| release);
    }

    /// Combines the store's compatibility requirements with the process-wide settings.
    pub(super) fn readers(&self, store: &dyn Store) -> Readers {
        let mut readers = store.readers();
        readers.compatible_with = readers.compatible_with.or(self.compatible_with.get().copied());

        let protocol = self.cluster_version.load(Ordering::Relaxed);
        if protocol > 0 {
            readers.peers = Peers::Speak(protocol);
        }
        readers
    }
}

/// Writes a format marker for each feature recorded in the store.
pub(super) fn mark_stored(store: &dyn Store, upkeep_of: UpkeepOf) -> Result<()> {
    for need in stored_needs(store, upkeep_of)? {
        unless_full(store.require(need))?;
    }
    Ok(())
}

/// Returns the release requirement that a feature key records; `None` for other keys.
///
/// # Errors
/// Fails if this binary does not support the feature.
pub(in crate::command) fn need_of_key(key: &[u8], upkeep_of: UpkeepOf) -> Result<Option<Need<'static>>> {
    let Some(name) = feature_name(key) else { return Ok(None) };

    let kinds = (1..=u8::MAX).filter_map(Kind::from_u8);
    let type_features = kinds.filter_map(|kind| upkeep_of(kind).feature);
    let mut known = type_features.chain(Feature::KNOWN.iter().copied());
    if let Some(feature) = known.find(|feature| feature.name.as_bytes() == name) {
        return Ok(Some(feature.need()));
    }

    let name = name.escape_ascii();
    let version = env!("CARGO_PKG_VERSION");
    let message =
        format!("the data uses features that version {version} lacks: {name}; use the later version that wrote it");
    Err(Error::new(ErrorKind::InvalidArgument, message))
}

/// Lists the release requirements of the features recorded in a store.
///
/// # Errors
/// Fails if this binary does not support one of the features, or if a store read fails.
pub(in crate::command) fn stored_needs(store: &dyn Store, upkeep_of: UpkeepOf) -> Result<Vec<Need<'static>>> {
    let (low, high) = feature_keys();
    let mut walk = store.walk(&low, &high, false)?;
    let mut needs = Vec::new();
    while let Some(key) = walk.key() {
        needs.extend(need_of_key(key, upkeep_of)?);
        walk.next()?;
    }
    Ok(needs)
}
