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
use aidb_engine::lsm::gate::{unless_full, writes_markers};
use aidb_engine::planted;
use std::sync::atomic::Ordering;

/// A storage format feature.
#[derive(Clone, Copy)]
pub(in crate::command) struct Feature {
    /// The stored name, which must never change.
    name: &'static str,
    /// The first release that can read this format.
    release: Release,
}

/// Why a feature cannot be written.
enum Incompatibility {
    CompatibleWith(Release),
    OldNode,
    UnknownNodes,
}

impl Feature {
    /// Pending stream entries without a consumer, which `XNACK` creates.
    pub(in crate::command) const XNACK: Feature = Feature::new("stream-xnack", 6);
    /// Strings stored in 32 KiB chunks.
    pub(in crate::command) const WIDE_PIECES: Feature = Feature::new("wide-pieces", 7);
    /// Small collections stored with a count or as a base plus patches, and short strings stored in a wide chunk.
    pub(in crate::command) const EDITED_COLLECTIONS: Feature = Feature::new("edited-collections", 8);
    /// Large JSON documents split into indexed leaves.
    pub(in crate::command) const JSON_LEAVES: Feature = Feature::new("json-leaves", 8);
    /// Strings with patches, and a wide chunk for short edited strings and JSON documents.
    pub(in crate::command) const PATCHED_STRINGS: Feature = Feature::new("patched-strings", 9);
    /// The [name index](super::names). A format marker is permanent, so this one only locks out the releases before
    /// 0.3.0, some of which ignore feature keys. Release 0.3.0 refuses the key, which is deleted along with the index.
    pub(super) const NAME_INDEX: Feature = Feature::new("name-index", 9);
    /// All features except those that introduce a [data type](super::Upkeep::feature).
    const KNOWN: &[Feature] = &[
        Feature::XNACK,
        Feature::WIDE_PIECES,
        Feature::EDITED_COLLECTIONS,
        Feature::JSON_LEAVES,
        Feature::PATCHED_STRINGS,
        Feature::NAME_INDEX,
    ];

    /// Defines a format that nodes can read from version `protocol` onward.
    pub(in crate::command) const fn new(name: &'static str, protocol: u32) -> Feature {
        Feature { name, release: Release::of_protocol(protocol) }
    }

    /// Returns whether a command may choose this format over an older one.
    pub(in crate::command) fn is_usable(self, ctx: &Ctx<'_>) -> bool {
        let readers = ctx.shared.readers();
        if self.incompatibility(ctx, &readers).is_some() {
            return false;
        }
        if self.is_covered_by(&readers) {
            return true;
        }

        // This format is optional, so do not be the first to use it if that could stop an older node from joining, or
        // let an older binary misread a directory that has no format marker.
        let lacks_format_marker = ctx.store.in_memory().is_none() && !writes_markers(readers.compatible_with);
        readers.peers != Peers::Future && !lacks_format_marker
    }

    /// Returns whether the stored data already requires this feature's release or a later one.
    fn is_covered_by(self, readers: &Readers) -> bool {
        readers.needed.is_some_and(|needed| needed >= self.release)
    }

    fn incompatibility(self, ctx: &Ctx<'_>, readers: &Readers) -> Option<Incompatibility> {
        if let Some(limit) = readers.compatible_with
            && limit < self.release
        {
            return Some(Incompatibility::CompatibleWith(limit));
        }

        planted!(ctx.store, "gate_ignores_old_nodes" => return None);
        // The existing data already excludes older nodes.
        if self.is_covered_by(readers) {
            return None;
        }

        match readers.peers {
            Peers::None | Peers::Future => None,
            Peers::Unknown => Some(Incompatibility::UnknownNodes),
            Peers::Speak(protocol) if protocol < self.release.protocol() => Some(Incompatibility::OldNode),
            Peers::Speak(_) => None,
        }
    }

    /// Writes this feature's format marker and adds its name to the command's writes. In-memory data needs neither,
    /// because no other binary opens it.
    ///
    /// # Errors
    /// Fails if `compatible-with` or a cluster node's version disallows the feature, or on an I/O error.
    pub(in crate::command) fn require(self, ctx: &mut Ctx<'_>) -> Outcome {
        let Feature { name, release } = self;
        if let Some(incompatibility) = self.incompatibility(ctx, &ctx.shared.readers()) {
            return Err(Failure::Message(match incompatibility {
                Incompatibility::CompatibleWith(limit) => refusals::FEATURE_RULED_OUT.fill(&[&name, &release, &limit]),
                Incompatibility::OldNode => refusals::FEATURE_LACKING_AT_NODE.fill(&[&name]),
                Incompatibility::UnknownNodes => refusals::FEATURE_UNKNOWN_AT_NODES.fill(&[&name]),
            }));
        }

        if ctx.store.in_memory().is_some() {
            return Ok(());
        }

        ctx.store.require(self.need())?;
        if ctx.element(&feature_key(name))?.is_none() {
            ctx.put_element(&feature_key(name), Vec::new());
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

/// Rejects a command variant introduced in `release` if `compatible-with` names an earlier release, because the command
/// is logged and replicated verbatim.
pub(in crate::command) fn admit_logged_form(ctx: &Ctx<'_>, form: &str, release: Release) -> Outcome {
    match ctx.shared.readers().compatible_with {
        Some(limit) if limit < release && !ctx.source().is_replayed() => {
            Err(Failure::Message(refusals::FORM_RULED_OUT.fill(&[&form, &release, &limit])))
        }
        _ => Ok(()),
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
