//! [`Txn`]: a conditional transaction that applies one of two batches.

use std::ops::Not;

use super::async_map::entry_of;
use super::command_data::checked;
use crate::base::{Error, Result};
use crate::lsm::WriteBatch;
use crate::replicated::format::{self, Check, NO_LEASE, Operation, Predicate, user_key, without_prefix};
use crate::replicated::{LeaseId, Revision};
use aidb_engine::internal::ErrorExt;

/// A condition in a [`Txn`]. Negate it with `!condition`.
///
/// Value and revision conditions are false if the key does not exist or the revision comes from another cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "a condition does nothing until it is given to `Txn::when`"]
pub struct Condition(Check<Vec<u8>>);

impl Condition {
    fn new(key: &[u8], predicate: Predicate<Vec<u8>>) -> Condition {
        Condition(Check { is_negated: false, key: user_key(key), predicate })
    }

    /// The key exists.
    pub fn exists(key: impl AsRef<[u8]>) -> Condition {
        Condition::new(key.as_ref(), Predicate::Exists)
    }

    /// The key does not exist.
    pub fn absent(key: impl AsRef<[u8]>) -> Condition {
        !Condition::exists(key)
    }

    /// The key has this value.
    pub fn value(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Condition {
        Condition::new(key.as_ref(), Predicate::Value(value.as_ref().to_vec()))
    }

    /// The key was [created](crate::replicated::Versioned::created) at this revision.
    pub fn created(key: impl AsRef<[u8]>, revision: Revision) -> Condition {
        Condition::new(key.as_ref(), Predicate::Created(revision))
    }

    /// The key was last [modified](crate::replicated::Versioned::modified) at this revision.
    pub fn modified(key: impl AsRef<[u8]>, revision: Revision) -> Condition {
        Condition::new(key.as_ref(), Predicate::Modified(revision))
    }

    /// The key exists and has not been written since this revision, which may come from a view, a cache or a
    /// transaction.
    pub fn unchanged_since(key: impl AsRef<[u8]>, revision: Revision) -> Condition {
        Condition::new(key.as_ref(), Predicate::UnchangedSince(revision))
    }

    /// The lease is still live. To check a lock's lease, use [`Lock::held`](crate::replicated::Lock::held).
    pub fn lease(lease: LeaseId) -> Condition {
        Condition::new(&[], Predicate::Lease(lease.0))
    }
}

impl Not for Condition {
    type Output = Condition;

    fn not(self) -> Condition {
        Condition(Check { is_negated: !self.0.is_negated, ..self.0 })
    }
}

/// Writes one batch if all its conditions hold, and another one otherwise; see
/// [`Replicated::transact`](crate::replicated::Replicated::transact).
///
/// ```no_run
/// # mod aidb { pub use {aidb_cluster::*, aidb_engine::*}; }
/// use aidb::replicated::{Condition, Txn};
///
/// # fn example(db: &aidb::replicated::Replicated) -> aidb::Result<()> {
/// let seen = db.get_versioned("plan")?.expect("there is a plan");
/// let txn = Txn::new().when(Condition::modified("plan", seen.modified)).put("plan", "B");
/// if !db.transact(txn)?.succeeded {
///     println!("another node has changed the plan");
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default)]
#[must_use = "a transaction does nothing until it is given to `transact`"]
pub struct Txn {
    checks: Vec<Check<Vec<u8>>>,
    then: WriteBatch,
    otherwise: WriteBatch,
    lease: Option<LeaseId>,
}

impl Txn {
    /// Creates a transaction with no conditions or writes.
    pub fn new() -> Txn {
        Txn::default()
    }

    /// Adds a condition.
    pub fn when(mut self, condition: Condition) -> Txn {
        self.checks.push(condition.0);
        self
    }

    /// Adds a put to apply if all conditions hold.
    pub fn put(mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Txn {
        self.then.put(key, value);
        self
    }

    /// Adds a delete to apply if all conditions hold.
    pub fn delete(mut self, key: impl AsRef<[u8]>) -> Txn {
        self.then.delete(key);
        self
    }

    /// Adds a batch to apply if all conditions hold.
    pub fn then(mut self, batch: WriteBatch) -> Txn {
        self.then.append(&batch);
        self
    }

    /// Adds a batch to apply if any condition fails.
    pub fn otherwise(mut self, batch: WriteBatch) -> Txn {
        self.otherwise.append(&batch);
        self
    }

    /// Attaches every key that the transaction puts to a lease. The puts must not have a TTL.
    pub fn with_lease(self, lease: LeaseId) -> Txn {
        Txn { lease: Some(lease), ..self }
    }

    /// Validates the transaction and encodes it as a request.
    pub(crate) fn into_request(self) -> Result<Vec<u8>> {
        for check in &self.checks {
            checked(without_prefix(&check.key))?;
        }
        let lease = match self.lease {
            Some(lease) => lease.checked()?,
            None => NO_LEASE,
        };

        let then = entry_of(&self.then, true)?;
        let otherwise = entry_of(&self.otherwise, true)?;
        Ok(Operation::Transaction { lease, checks: self.checks, then, otherwise }.request())
    }
}

/// The outcome of a [`Txn`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TxnOutcome {
    /// Whether all conditions held.
    pub succeeded: bool,
    /// The revision of the last write, or of the reads if nothing was written. A watch from this revision yields
    /// exactly the later changes.
    ///
    /// Every write gets a distinct revision, so earlier keys in the batch have lower revisions than this.
    pub revision: Revision,
}

impl TxnOutcome {
    pub(crate) fn of_reply(reply: Option<Vec<u8>>) -> Result<TxnOutcome> {
        let decode = || {
            let (succeeded, revision) = reply.as_deref()?.split_first()?;
            Some(TxnOutcome { succeeded: *succeeded != 0, revision: format::revision_of(revision)? })
        };
        decode().ok_or_else(|| Error::unknown(format::malformed("the reply to a transaction")))
    }
}
