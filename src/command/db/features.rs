//! [`Feature`]: a form of stored data that earlier releases cannot read. A store names the features that it uses.
//!
//! **Invariant:** the batch that first writes such data writes the mark too. So the mark reaches each node, checkpoint and backup with the
//! data. A program that finds an unknown mark refuses the store by that name, before it reads or changes a key.
//!
//! A mark stays when its data is deleted. A copy through an RDB file has only the marks that its keys need.

use super::Ctx;
use super::format::{feature_key, feature_keys};
use crate::base::{Error, ErrorKind, Result};
use crate::command::store::Store;

/// The name of a feature. It never changes.
#[derive(Clone, Copy)]
pub(in crate::command) struct Feature(&'static str);

impl Feature {
    /// Pending entries of a stream that have no consumer, as `XNACK` leaves them.
    pub(in crate::command) const XNACK: Feature = Feature("stream-xnack");
    const KNOWN: &[Feature] = &[Feature::XNACK];

    /// Adds its mark to the writes of a command. Data in memory needs none, since no other program opens it.
    pub(in crate::command) fn mark(self, ctx: &mut Ctx<'_>) {
        if ctx.store.in_memory().is_none() {
            ctx.put_element(&feature_key(self.0), Vec::new());
        }
    }
}

/// Fails if a store uses features that this program lacks.
pub(super) fn check_features(store: &dyn Store) -> Result<()> {
    let ((low, high), mut unknown) = (feature_keys(), Vec::new());
    let mut walk = store.walk(&low, &high, false)?;
    while let Some(name) = walk.key().map(|key| key[low.len()..].escape_ascii().to_string()) {
        if Feature::KNOWN.iter().all(|known| known.0 != name) {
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
