//! [`DB::try_transact`]: a transaction closure that can roll back with the application's own error.
//!
//! It has three steps, which the async API runs on different threads: run the closure, commit (running the closure
//! again after a conflict), and wait for the sync.
//!
//! **Invariant:** a closure changes its database only through its transaction, apart from opening maps and drawing IDs.
//! **Tripped by** `txn_closure_writes_directly`.

use super::attempts::Attempts;
use super::{Transaction, TransactionOptions};
use crate::base::panics::catch_panic;
use crate::base::{Error, ErrorKind, Result};
use crate::lsm::core::commit::CommitInfo;
use crate::lsm::handles::db::DB;
use aidb_env::ThreadMark;
use aidb_env::planted;

/// A transaction whose closure has returned.
pub(crate) struct TxnAttempt<T, X> {
    transaction: Transaction,
    outcome: Result<T, X>,
}

/// A transaction that has committed or rolled back. It may not be durable yet.
pub(crate) struct TxnOutcome<T, X> {
    /// A position after everything that the transaction read or wrote.
    end: CommitInfo,
    outcome: Result<T, X>,
}

impl DB {
    /// Runs `body` in a serializable transaction, which commits if `body` returns `Ok` and rolls back otherwise.
    ///
    /// After a conflict `body` runs again, up to 20 times in all, so it should have no side effects outside the
    /// transaction. Its error type can be your own; if the compiler cannot infer it, write `Ok::<_, aidb::Error>(..)`.
    ///
    /// Any other write to this database from inside `body`, such as one through a map's own handle or a nested
    /// transaction, fails with [`InvalidArgument`](ErrorKind::InvalidArgument). Opening a map and drawing from a
    /// [`Sequence`](crate::Sequence) are allowed, and are not rolled back.
    ///
    /// After four conflicts, writes to the keys that `body` read wait while it runs again, so that it does not starve.
    /// If that is not enough, all writes to those keyspaces wait. The wait is bounded and does not affect
    /// [`ingest`](Self::ingest). [`statistics`](Self::statistics) counts these *reservations* in
    /// `transaction_reservations`.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// use aidb::{DB, MapDef};
    ///
    /// const EMAILS: MapDef<String, u64> = MapDef::new("emails");
    ///
    /// let db = DB::builder_in_memory().open()?;
    /// let emails = db.map(EMAILS)?;
    /// let register = |id: u64| -> Result<(), Box<dyn std::error::Error>> {
    ///     db.try_transact(|tx| {
    ///         if tx.map(&emails).contains_key("ada@example.org")? {
    ///             return Err("already registered".into());
    ///         }
    ///         Ok(tx.map(&emails).put("ada@example.org", &id)?)
    ///     })
    /// };
    /// assert!(register(1).is_ok() && register(2).is_err());
    /// # Ok::<(), aidb::Error>(())
    /// ```
    ///
    /// # Errors
    /// The error of `body`, [`Panicked`](ErrorKind::Panicked) if it panics, or the last conflict. In these cases
    /// nothing was written. Otherwise those of [`Transaction::commit`].
    ///
    /// # Durability
    /// With [`Durability::Sync`](crate::Durability::Sync), the default, everything that the transaction wrote or read
    /// is on disk when the call returns. That includes a rollback, so a power loss cannot make "already exists" untrue.
    pub fn try_transact<T, X: From<Error>>(&self, body: impl FnMut(&mut Transaction) -> Result<T, X>) -> Result<T, X> {
        self.try_transact_with(TransactionOptions::default(), body)
    }

    /// Like [`try_transact`](Self::try_transact), with `options`. A deadlock is retried like a conflict.
    ///
    /// # Errors
    /// Same as [`try_transact`](Self::try_transact).
    pub fn try_transact_with<T, X: From<Error>>(
        &self,
        options: TransactionOptions,
        mut body: impl FnMut(&mut Transaction) -> Result<T, X>,
    ) -> Result<T, X> {
        TxnAttempt::run(self, options, &mut body)?.commit(self, options, &mut body)?.make_durable(self)?
    }

    /// Rejects this thread's writes to the database until the result is dropped.
    pub(crate) fn enter_closure(&self) -> ThreadMark {
        ThreadMark::set(self.closure_mark())
    }

    /// Allows them again, for bookkeeping that may safely outlast a rollback or be repeated.
    pub(crate) fn leave_closure(&self) -> ThreadMark {
        ThreadMark::clear(self.closure_mark())
    }

    pub(crate) fn closure_mark(&self) -> usize {
        self.core().closure_mark()
    }
}

impl<T, X> TxnAttempt<T, X> {
    pub(crate) fn run(
        engine: &DB,
        options: TransactionOptions,
        body: &mut impl FnMut(&mut Transaction) -> Result<T, X>,
    ) -> Result<TxnAttempt<T, X>> {
        let mut transaction = engine.transaction(options);
        let _in_closure = engine.enter_closure();
        let outcome = catch_panic("a transaction closure", || body(&mut transaction))?;
        Ok(TxnAttempt { transaction, outcome })
    }

    /// Returns the memory used by the buffered writes, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.transaction.writes.bytes()
    }

    /// Commits or rolls back, running `body` again after each conflict.
    pub(crate) fn commit(
        mut self,
        engine: &DB,
        options: TransactionOptions,
        body: &mut impl FnMut(&mut Transaction) -> Result<T, X>,
    ) -> Result<TxnOutcome<T, X>> {
        // The first retry is immediate, because an async transaction holds up the write queue here.
        let mut attempts = Attempts::new(engine.core()).with_immediate_retry();
        loop {
            match self.commit_once(engine, &mut attempts) {
                Err(error)
                    if attempts.has_more() && matches!(error.kind(), ErrorKind::Conflict | ErrorKind::Deadlock) => {}
                done => return done,
            }
            attempts.prepare_retry();
            self = TxnAttempt::run(engine, options, body)?;
        }
    }

    fn commit_once(self, engine: &DB, attempts: &mut Attempts<'_>) -> Result<TxnOutcome<T, X>> {
        let TxnAttempt { transaction, outcome } = self;
        if let Some(deadlock) = transaction.deadlock {
            return Err(deadlock);
        }

        let core = engine.core();
        let end = match outcome {
            Ok(_) => attempts.commit(transaction, |_, _, _| Ok(()))?,
            Err(_) => CommitInfo { seq: core.visible(), lsn: core.log.end() },
        };
        Ok(TxnOutcome { end, outcome })
    }
}

impl<T, X> TxnOutcome<T, X> {
    /// Waits for the sync, and returns the result of the closure.
    pub(crate) fn make_durable(self, engine: &DB) -> Result<Result<T, X>> {
        let core = engine.core();
        planted!("async_transaction_not_synced" => return Ok(self.outcome));
        core.make_durable(self.end, core.options.durability)?;
        Ok(self.outcome)
    }
}
