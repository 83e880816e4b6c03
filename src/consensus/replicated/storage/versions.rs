//! [`Versioned`] values, and lookups of per-key revisions.
//!
//! A map starts tracking revisions at the first call that needs them, so an application that makes no such call pays
//! nothing and can still downgrade. A key without a version record predates that call and reports its revision.

use super::expiry::stored_number;
use crate::replicated::format::{
    self, Check, KeyVersion, NO_LEASE, Predicate, RECORDING, TTL_OF_ENDED, lease_key, malformed, version_key,
};
use crate::replicated::{LeaseId, Revision};
use aidb_engine::base::Result;
use aidb_engine::lsm::Value;
use aidb_engine::store::Store;

/// A value with the revisions of its key; see
/// [`Replicated::get_versioned`](crate::replicated::Replicated::get_versioned).
///
/// A map starts tracking revisions at its first `get_versioned`, `put_versioned`, transaction or lease. Keys written
/// earlier report the revision of that call. From then on, every put reads and writes a small extra record.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Versioned<V = Value> {
    /// The value.
    pub value: V,
    /// The revision of the put that most recently created the key.
    pub created: Revision,
    /// The revision of its last put. A watch shows the same one in
    /// [`Change::revision`](crate::replicated::Change::revision).
    pub modified: Revision,
    /// The lease that the key is attached to, if any.
    pub lease: Option<LeaseId>,
}

impl Versioned {
    pub(crate) fn new(version: KeyVersion, value: Value) -> Versioned {
        let KeyVersion { created, modified, lease } = version;
        Versioned { value, created, modified, lease: (lease != NO_LEASE).then_some(LeaseId(lease)) }
    }

    pub(crate) fn with_value<V>(&self, value: V) -> Versioned<V> {
        Versioned { value, created: self.created, modified: self.modified, lease: self.lease }
    }
}

/// Returns the revision at which revision tracking started, if it has. `cluster` is the current cluster ID, or 0 if
/// unknown.
pub(crate) fn recording_of(store: &dyn Store, cluster: u64) -> Result<Option<Revision>> {
    let Some(record) = store.get(RECORDING)? else { return Ok(None) };
    let start = format::revision_of(&record).ok_or_else(|| malformed("a revision"))?;
    if cluster == 0 || start.cluster == cluster {
        return Ok(Some(start));
    }
    if start.cluster == 0 {
        // A recovery stored this revision before the new cluster had an ID.
        return Ok(Some(Revision { cluster, ..start }));
    }
    // The recovery used the 0.2.0 format, which does not record where the new log starts.
    Ok(Some(Revision { cluster, ..Revision::default() }))
}

/// Returns a key's stored version. Revisions that predate a recovery are replaced with `recording`.
pub(crate) fn stored_version(store: &dyn Store, key: &[u8], recording: Revision) -> Result<Option<KeyVersion>> {
    let Some(record) = store.get(&version_key(key))? else { return Ok(None) };
    let version = KeyVersion::decode(&record).ok_or_else(|| malformed("the version of a key"))?;
    if version.modified.cluster == recording.cluster {
        return Ok(Some(version));
    }
    Ok(Some(KeyVersion { created: recording, modified: recording, ..version }))
}

/// Returns a key's version and value. The caller must prevent concurrent writes.
pub(crate) fn read_versioned(
    store: &dyn Store,
    key: &[u8],
    recording: Revision,
) -> Result<Option<(KeyVersion, Value)>> {
    let Some(value) = store.get(key)? else { return Ok(None) };
    let unrecorded = KeyVersion { created: recording, modified: recording, lease: NO_LEASE };
    let version = stored_version(store, key, recording)?.unwrap_or(unrecorded);
    Ok(Some((version, value)))
}

/// Returns a lease's TTL, or `None` if it has ended.
pub(crate) fn lease_ttl_ms(store: &dyn Store, lease: u64) -> Result<Option<u64>> {
    let ttl_ms = stored_number(store, &lease_key(lease))?;
    Ok(ttl_ms.filter(|ttl_ms| *ttl_ms != TTL_OF_ENDED))
}

/// Returns whether a lease is still live.
pub(crate) fn is_lease_live(store: &dyn Store, lease: u64) -> Result<bool> {
    Ok(lease_ttl_ms(store, lease)?.is_some())
}

/// Evaluates a transaction condition.
pub(crate) fn holds(store: &dyn Store, check: &Check<&[u8]>, recording: Revision) -> Result<bool> {
    let compares = |expected: Revision, compare: fn(KeyVersion, Revision) -> bool| -> Result<bool> {
        let is_same_cluster = expected.cluster == 0 || expected.cluster == recording.cluster;
        let found = read_versioned(store, check.key, recording)?;
        Ok(is_same_cluster && found.is_some_and(|(version, _)| compare(version, expected)))
    };

    let is_true = match check.predicate {
        Predicate::Exists => store.get(check.key)?.is_some(),
        Predicate::Value(expected) => store.get(check.key)?.as_deref() == Some(expected),
        Predicate::Created(expected) => compares(expected, |version, expected| version.created == expected)?,
        Predicate::Modified(expected) => compares(expected, |version, expected| version.modified == expected)?,
        Predicate::UnchangedSince(expected) => compares(expected, |version, expected| version.modified <= expected)?,
        Predicate::Lease(lease) => is_lease_live(store, lease)?,
    };
    Ok(is_true != check.is_negated)
}
