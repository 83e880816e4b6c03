//! [`Feature`]: a form of stored data that earlier releases cannot read. A store names the features that it uses.
//!
//! **Invariant:** the batch that first writes such data writes the mark too. So the mark reaches each node, checkpoint and backup with the
//! data. A program that finds an unknown mark refuses the store by that name, before it reads or changes a key.
//!
//! A cluster begins to use a feature only when all its nodes know it.
//!
//! A mark stays when its data is deleted. A copy through an RDB file has only the marks that its keys need.

use super::format::{feature_key, feature_keys};
use super::upkeep::UpkeepOf;
use super::{Common, Ctx};
use crate::base::{Error, ErrorKind, Result};
use crate::command::model::format::Kind;
use crate::command::store::Store;
use crate::command::{Failure, Outcome};
use std::sync::atomic::Ordering;

/// A form of stored data.
#[derive(Clone, Copy)]
pub(in crate::command) struct Feature {
    /// It never changes.
    name: &'static str,
    /// The first version of the cluster's protocol whose nodes read this form.
    cluster_version: u32,
}

impl Feature {
    /// Pending entries of a stream that have no consumer, as `XNACK` leaves them.
    pub(in crate::command) const XNACK: Feature = Feature::new("stream-xnack", 0);
    /// Strings in pieces of 32 KiB.
    pub(in crate::command) const WIDE_PIECES: Feature = Feature::new("wide-pieces", 7);
    /// The features besides whole [types](super::Upkeep::feature).
    const KNOWN: &[Feature] = &[Feature::XNACK, Feature::WIDE_PIECES];

    pub(in crate::command) const fn new(name: &'static str, cluster_version: u32) -> Feature {
        Feature { name, cluster_version }
    }

    /// Returns whether all nodes of the cluster read this form.
    pub(in crate::command) fn is_usable(self, ctx: &Ctx<'_>) -> bool {
        self.cluster_version <= ctx.shared.cluster_version()
    }

    /// Adds its mark to the writes of a command. Data in memory needs none, since no other program opens it.
    ///
    /// # Errors
    /// The feature is not [usable](Self::is_usable) yet.
    pub(in crate::command) fn mark(self, ctx: &mut Ctx<'_>) -> Outcome {
        let name = self.name;
        if !self.is_usable(ctx) {
            return Err(Failure::Message(format!(
                "ERR a node of this cluster runs a release without the feature {name}: upgrade all nodes first"
            )));
        }
        if ctx.store.in_memory().is_none() && ctx.element(&feature_key(name))?.is_none() {
            ctx.put_element(&feature_key(name), Vec::new());
        }
        Ok(())
    }
}

impl Common {
    /// Sets the version of the protocol that all nodes of the cluster understand. Later features are not written.
    #[doc(hidden)]
    pub fn set_cluster_version(&self, version: u32) {
        self.cluster_version.store(version, Ordering::Relaxed);
    }
}

/// Fails if a store uses features that this program lacks.
pub(in crate::command) fn check_features(store: &dyn Store, upkeep_of: UpkeepOf) -> Result<()> {
    let ((low, high), mut unknown) = (feature_keys(), Vec::new());
    let mut walk = store.walk(&low, &high, false)?;
    while let Some(name) = walk.key().map(|key| key[low.len()..].escape_ascii().to_string()) {
        let types = (1..=u8::MAX).filter_map(|number| upkeep_of(Kind::from_u8(number)?).feature);
        if types.chain(Feature::KNOWN.iter().copied()).all(|known| known.name != name) {
            unknown.push(name);
        }
        walk.next()?;
    }
    if unknown.is_empty() {
        return Ok(());
    }
    let (names, version) = (unknown.join(", "), env!("CARGO_PKG_VERSION"));
    let why = format!(
        "the data uses features that version {version} lacks: {names}; use the later version that has written it"
    );
    Err(Error::new(ErrorKind::InvalidArgument, why))
}
