//! [`Txn`]: a conditional transaction that applies one of two batches.

use std::ops::Not;

use super::async_map::entry_of;
use super::command_data::checked;
use crate::replicated::format::{self, Check, NO_LEASE, Operation, Predicate, user_key, without_prefix};
use crate::replicated::typed::catalog::NewRecords;
use crate::replicated::typed::open::Owner;
use crate::replicated::typed::reserved::{has_map_key, is_map_key};
use crate::replicated::typed::txn::UsedMap;
use crate::replicated::{LeaseId, Revision};
use aidb_engine::base::{Error, ErrorKind, Result};
use aidb_engine::lsm::WriteBatch;

/// A condition in a [`Txn`]. Negate it with `!condition`.
///
/// Value and revision conditions are false if the key does not exist or the revision comes from another cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "a condition does nothing until it is given to `Txn::when`"]
pub struct Condition {
    check: Check<Vec<u8>>,
    map: Option<UsedMap>,
}

impl Condition {
    fn new(key: &[u8], predicate: Predicate<Vec<u8>>) -> Condition {
        Condition { check: Check { is_negated: false, key: user_key(key), predicate }, map: None }
    }

    pub(crate) fn of_row(key: Vec<u8>, predicate: Predicate<Vec<u8>>, map: UsedMap) -> Condition {
        Condition { check: Check { is_negated: false, key, predicate }, map: Some(map) }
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
        Condition { check: Check { is_negated: !self.check.is_negated, ..self.check }, ..self }
    }
}

/// Writes one batch if all its conditions hold, and another one otherwise; see
/// [`Replicated::transact`](crate::replicated::Replicated::transact).
///
/// ```no_run
/// # mod aidb { pub use {aidb_consensus::*, aidb_engine::*}; }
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
    pub(crate) then: WriteBatch,
    otherwise: WriteBatch,
    lease: Option<LeaseId>,
    pub(crate) records: NewRecords,
    /// The node that has opened its typed maps.
    pub(crate) owner: Option<Owner>,
    /// Whether an untyped key has the prefix of typed maps.
    pub(crate) has_map_key: bool,
    /// Why the transaction is invalid.
    problem: Option<String>,
}

impl Txn {
    /// Creates a transaction with no conditions or writes.
    pub fn new() -> Txn {
        Txn::default()
    }

    /// Adds a condition.
    pub fn when(mut self, condition: Condition) -> Txn {
        self.has_map_key |= condition.map.is_none() && is_map_key(without_prefix(&condition.check.key));
        self.checks.push(condition.check);
        match condition.map {
            Some(map) => self.using(map),
            None => self,
        }
    }

    /// Adds a put to apply if all conditions hold.
    pub fn put(mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Txn {
        self.has_map_key |= is_map_key(key.as_ref());
        self.then.put(key, value);
        self
    }

    /// Adds a delete to apply if all conditions hold.
    pub fn delete(mut self, key: impl AsRef<[u8]>) -> Txn {
        self.has_map_key |= is_map_key(key.as_ref());
        self.then.delete(key);
        self
    }

    /// Adds a batch to apply if all conditions hold.
    pub fn then(mut self, batch: WriteBatch) -> Txn {
        self.has_map_key |= has_map_key(&batch);
        self.then.append(&batch);
        self
    }

    /// Adds a batch to apply if any condition fails.
    pub fn otherwise(mut self, batch: WriteBatch) -> Txn {
        self.has_map_key |= has_map_key(&batch);
        self.otherwise.append(&batch);
        self
    }

    /// Adds the writes of another transaction, typed or not, to apply if any condition fails. That transaction must have
    /// nothing but writes.
    pub fn or_else(mut self, writes: Txn) -> Txn {
        let mut added = writes.validate();
        if !writes.checks.is_empty() || !writes.otherwise.is_empty() || writes.lease.is_some() {
            added =
                Err(Error::invalid_argument("the argument of `or_else` must have no conditions, branches or lease"));
        }
        for (map, record) in writes.records.envelope().records {
            added = added.and_then(|()| self.records.add(map, record.to_vec(), None));
        }
        self.has_map_key |= writes.has_map_key;
        self.otherwise.append(&writes.then);
        writes.owner.into_iter().fold(self, Txn::of_node).unless(added)
    }

    /// Makes the transaction invalid if a write could not be `added`.
    pub(crate) fn unless(mut self, added: Result<()>) -> Txn {
        self.problem = self.problem.or(added.err().map(|error| error.to_string()));
        self
    }

    fn validate(&self) -> Result<()> {
        self.problem.clone().map_or(Ok(()), |problem| Err(Error::new(ErrorKind::InvalidArgument, problem)))
    }

    /// Attaches every key that the transaction puts to a lease. The puts must not have a TTL.
    pub fn with_lease(self, lease: LeaseId) -> Txn {
        Txn { lease: Some(lease), ..self }
    }

    /// Validates the transaction and encodes it as a request.
    pub(crate) fn into_request(self) -> Result<Vec<u8>> {
        self.validate()?;
        for check in &self.checks {
            checked(without_prefix(&check.key))?;
        }
        let lease = match self.lease {
            Some(lease) => lease.checked()?,
            None => NO_LEASE,
        };

        let then = entry_of(&self.then, true)?;
        let otherwise = entry_of(&self.otherwise, true)?;
        Ok(self
            .records
            .envelope()
            .around(Operation::Transaction { lease, checks: self.checks, then, otherwise }.request()))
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
