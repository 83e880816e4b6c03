//! Automatic retry on conflict, for closures ([`DB::transact`]) and atomic single-key updates.
//!
//! Runs on the caller's thread. [`Attempts`] decides what happens between two attempts.

use super::attempts::Attempts;
use super::{Transaction, TransactionOptions};
use crate::base::{ErrorKind, Result};
use crate::lsm::core::state::Core;
use crate::lsm::handles::db::DB;
use crate::lsm::handles::keyspace::Keyspace;
use crate::lsm::reads::value::Value;

impl DB {
    /// Runs `body` in a transaction and commits it. After a conflict `body` runs again in a new transaction, up to 20
    /// times in total.
    ///
    /// Because `body` may run several times, it should change nothing but the transaction, and other writes to this
    /// database from inside it fail. If `body` fails, nothing is written.
    ///
    /// **Prefer [`try_transact`](Self::try_transact),** which can roll back with your own error type. Here every `Ok`
    /// commits, including `Ok(Err(..))`.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let dir = tempfile::tempdir()?;
    /// # let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
    /// db.put("stock", "3")?;
    /// let left = db.transact(aidb::TransactionOptions::default(), |transaction| {
    ///     let stock = transaction.get("stock")?.expect("it was put");
    ///     let left = String::from_utf8_lossy(&stock).parse::<u32>().expect("a number") - 1;
    ///     transaction.put("stock", left.to_string())?;
    ///     transaction.put("order/1", "")?;
    ///     Ok(left)
    /// })?;
    /// assert_eq!((left, db.get("stock")?.unwrap().as_slice()), (2, &b"2"[..]));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// An error from `body` is returned immediately, except for a [`Deadlock`](ErrorKind::Deadlock), which is retried
    /// like a conflict. If the last attempt conflicts, that error is returned. Otherwise as [`Transaction::commit`].
    ///
    /// # Durability
    /// Determined by [`Options::durability`](crate::Options::durability).
    pub fn transact<T>(
        &self,
        options: TransactionOptions,
        mut body: impl FnMut(&mut Transaction) -> Result<T>,
    ) -> Result<T> {
        let mut attempts = Attempts::new(self.core());
        loop {
            let mut transaction = self.transaction(options);
            let in_closure = self.enter_closure();
            let outcome = body(&mut transaction);
            drop(in_closure);

            let (retryable, result) = match outcome {
                Ok(result) => (ErrorKind::Conflict, attempts.commit(transaction, Core::make_durable).map(|_| result)),
                Err(error) => {
                    // Release the locks before backing off, because other transactions are waiting for them.
                    drop(transaction);
                    (ErrorKind::Deadlock, Err(error))
                }
            };

            match result {
                Err(error) if *error.kind() == retryable && attempts.has_more() => attempts.prepare_retry(),
                Ok(result) => return Ok(result),
                // The error may rest on what the closure has read.
                Err(error) => return self.core().await_readable(self.core().visible()).and(Err(error)),
            }
        }
    }

    /// Replaces the value of `key` with the result of `update`, atomically with respect to all other writes. Returns
    /// the previous value.
    ///
    /// `update` receives `None` if the key does not exist, and deletes the key by returning `None`. It runs again if
    /// another write of the key came first, so it should have no side effects, and cannot write to this database. The
    /// new value does not expire.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let dir = tempfile::tempdir()?;
    /// # let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
    /// let add_one = |value: Option<&[u8]>| {
    ///     let visits = value.map_or(0, |value| u64::from_be_bytes(value.try_into().expect("8 bytes")));
    ///     Some((visits + 1).to_be_bytes())
    /// };
    /// assert_eq!(db.fetch_update("visits", add_one)?, None);
    /// assert_eq!(db.fetch_update("visits", add_one)?.unwrap(), 1u64.to_be_bytes());
    /// assert_eq!(db.get("visits")?.unwrap(), 2u64.to_be_bytes());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Same as [`DB::get`] and [`DB::write_opt`]. The key is left unchanged.
    ///
    /// # Durability
    /// Determined by [`Options::durability`](crate::Options::durability).
    pub fn fetch_update<V: AsRef<[u8]>>(
        &self,
        key: impl AsRef<[u8]>,
        mut update: impl FnMut(Option<&[u8]>) -> Option<V>,
    ) -> Result<Option<Value>> {
        self.replace(None, key.as_ref(), |value| Some(update(value))).map(|(previous, _)| previous)
    }

    /// Sets `key` to `new` if its value is `expected`, atomically with respect to all other writes. Returns true if it
    /// was.
    ///
    /// `None` stands for a missing key: as `expected` it only creates the key, as `new` it deletes the key. The new
    /// value does not expire.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// # let dir = tempfile::tempdir()?;
    /// # let db = aidb::DB::open(dir.path(), aidb::Options::default())?;
    /// assert!(db.compare_and_set("owner", None, Some(b"ada"))?);
    /// assert!(!db.compare_and_set("owner", None, Some(b"bob"))?);
    /// assert!(db.compare_and_set("owner", Some(b"ada"), None)?);
    /// assert_eq!(db.get("owner")?, None);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// Same as [`DB::get`] and [`DB::write_opt`]. The key is left unchanged.
    ///
    /// # Durability
    /// Determined by [`Options::durability`](crate::Options::durability). If it returns false, nothing was written.
    pub fn compare_and_set(&self, key: impl AsRef<[u8]>, expected: Option<&[u8]>, new: Option<&[u8]>) -> Result<bool> {
        self.replace(None, key.as_ref(), |value| (value == expected).then_some(new)).map(|(_, is_set)| is_set)
    }

    /// Replaces the value of `key` with the result of `decide` unless that is `None`, retrying on conflict. Returns the
    /// previous value and whether it was replaced.
    ///
    /// Every conflict means that another write of the key succeeded, so there is always progress.
    fn replace<V: AsRef<[u8]>>(
        &self,
        keyspace: Option<&Keyspace>,
        key: &[u8],
        mut decide: impl FnMut(Option<&[u8]>) -> Option<Option<V>>,
    ) -> Result<(Option<Value>, bool)> {
        let mut attempts = Attempts::new(self.core());
        loop {
            let mut transaction = self.transaction(TransactionOptions::default());
            let previous = match keyspace {
                None => transaction.get(key)?,
                Some(keyspace) => transaction.get_in(keyspace, key)?,
            };
            let in_closure = self.enter_closure();
            let decision = decide(previous.as_deref());
            drop(in_closure);

            let Some(new) = decision else { return transaction.commit().map(|_| (previous, false)) };
            match (new, keyspace) {
                (Some(new), None) => transaction.put(key, new)?,
                (Some(new), Some(keyspace)) => transaction.put_in(keyspace, key, new)?,
                (None, _) if previous.is_none() => {}
                (None, None) => transaction.delete(key)?,
                (None, Some(keyspace)) => transaction.delete_in(keyspace, key)?,
            }

            match attempts.commit(transaction, Core::make_durable) {
                Err(error) if *error.kind() == ErrorKind::Conflict => attempts.prepare_retry(),
                committed => return committed.map(|_| (previous, true)),
            }
        }
    }
}

impl Keyspace {
    /// Replaces the value of `key` with the result of `update` and returns the previous value; see
    /// [`DB::fetch_update`].
    ///
    /// # Errors
    /// Same as [`DB::fetch_update`]; [`InvalidArgument`](ErrorKind::InvalidArgument) if the keyspace was dropped.
    ///
    /// # Durability
    /// Same as [`Keyspace::put`].
    pub fn fetch_update<V: AsRef<[u8]>>(
        &self,
        key: impl AsRef<[u8]>,
        mut update: impl FnMut(Option<&[u8]>) -> Option<V>,
    ) -> Result<Option<Value>> {
        self.core().check_process()?;
        let replaced = self.engine().replace(Some(self), key.as_ref(), |value| Some(update(value)));
        replaced.map(|(previous, _)| previous)
    }

    /// Sets `key` to `new` if its value is `expected`, and returns true if it was; see [`DB::compare_and_set`].
    ///
    /// # Errors
    /// Same as [`DB::compare_and_set`]; [`InvalidArgument`](ErrorKind::InvalidArgument) if the keyspace was
    /// dropped.
    ///
    /// # Durability
    /// Same as [`DB::compare_and_set`].
    pub fn compare_and_set(&self, key: impl AsRef<[u8]>, expected: Option<&[u8]>, new: Option<&[u8]>) -> Result<bool> {
        self.core().check_process()?;
        let decide = |value: Option<&[u8]>| (value == expected).then_some(new);
        self.engine().replace(Some(self), key.as_ref(), decide).map(|(_, is_set)| is_set)
    }
}
