//! Runs one thread's share of a workload.

use super::client::{Client, Target};
use super::data::{Key, Random};
use super::meter::{Meter, Outcome, Progress};
use super::options::Options;
use super::store::{Scan, text};
use super::workload::Workload;
use aidb_engine::{DB, TransactionOptions};
use std::ops::Range;

/// A running workload.
pub(super) struct Job<'a> {
    pub db: &'a DB,
    pub options: &'a Options,
    pub target: Target<'a>,
    pub progress: &'a Progress,
}

/// Why a transaction was not committed.
enum Failure {
    Retryable,
    Fatal(String),
}

impl From<aidb_engine::Error> for Failure {
    fn from(error: aidb_engine::Error) -> Failure {
        if error.is_retryable() { Failure::Retryable } else { Failure::Fatal(text(error)) }
    }
}

impl Job<'_> {
    /// Runs the operations in `range`, which is the share of `workload` assigned to `thread`.
    pub(super) fn work(&self, workload: Workload, thread: u32, range: Range<u64>) -> Result<Outcome, String> {
        let target = self.target;
        let options = self.options;
        let count = range.end - range.start;
        let rng = || Random::new(options.seed ^ u64::from(thread) << 32 ^ u64::from(target.generation) << 24);
        let random = rng().all_below(options.num).take(count as usize);
        let meter = Meter::start(self.progress, workload.entries_per_sample(options.batch));

        match workload {
            Workload::FillSeq => target.each(meter, range, Client::put),
            Workload::FillRandom | Workload::FillSync | Workload::Overwrite => target.each(meter, random, Client::put),
            Workload::FillBatch => target.batches(meter, range, options.batch),
            Workload::DeleteRandom => target.each(meter, random, Client::delete),
            Workload::ReadRandom | Workload::ReadWhileWriting => target.each(meter, random, Client::get),
            Workload::ReadMissing => target.each(meter, random, Client::get_missing),
            Workload::SeekRandom => {
                target.each(meter, random, |client, number| client.seek(number, 1 + u64::from(options.seek_nexts)))
            }
            Workload::Txn | Workload::TxnLocked => self.transact(meter, rng(), count, workload == Workload::TxnLocked),
            Workload::ReadSeq => target.scan(meter, Scan::All, count),
            Workload::ReadReverse => target.scan(meter, Scan::Back, count),
        }
    }

    /// Overwrites random keys until the workload ends.
    pub(super) fn write_concurrently(&self) -> Result<Outcome, String> {
        // The background writer has its own progress counter, but stops when the readers do.
        let numbers =
            Random::new(!self.options.seed).all_below(self.options.num).take_while(|_| !self.progress.stopped());
        self.target.each(Meter::start(&Progress::default(), 1), numbers, Client::put)
    }

    /// Reads and overwrites two keys in each of `count` transactions.
    fn transact(
        &self,
        mut meter: Meter<'_>,
        mut rng: Random,
        count: u64,
        pessimistic: bool,
    ) -> Result<Outcome, String> {
        let options = TransactionOptions { pessimistic, ..TransactionOptions::default() };
        let mut key = Key::new(self.options.key_bytes);
        for _ in 0..count {
            let first = rng.below(self.options.num);
            let second = (first + 1 + rng.below((self.options.num - 1).max(1))) % self.options.num;
            loop {
                match self.transact_once(&mut key, [first, second], options) {
                    Ok(()) => break,
                    Err(Failure::Retryable) => self.progress.retry(),
                    Err(Failure::Fatal(message)) => return Err(message),
                }
            }
            if !meter.tick(1, 4 * self.target.entry_bytes()) {
                break;
            }
        }
        Ok(meter.finish())
    }

    fn transact_once(&self, key: &mut Key, numbers: [u64; 2], options: TransactionOptions) -> Result<(), Failure> {
        let mut value = Vec::new();
        // Read the ledger before the transaction begins, to get the oldest generation that each key may have.
        let before = numbers.map(|number| self.target.ledger.get(number));
        let mut transaction = self.db.transaction(options);
        for (number, before) in numbers.into_iter().zip(before) {
            let found = transaction.get_for_update(key.set(number))?;
            self.target.check(number, before, found.as_deref()).map_err(Failure::Fatal)?;
            self.target.values.write(number, self.target.generation, &mut value);
            transaction.put(key.set(number), &value)?;
        }

        transaction.commit()?;
        for number in numbers {
            self.target.ledger.set(number, self.target.generation);
        }
        Ok(())
    }
}
