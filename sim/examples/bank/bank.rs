//! A bank that keeps its balances in a log file, and the crash test that `cargo test` and `cargo fuzz` share.
//!
//! Each record holds the number of a request and the new balances. A client repeats a request until it is acknowledged,
//! and the number lets the bank recognize one that it has already executed.

use aidb::env::{Env, File, OpenMode, SyncKind, planted, read_file, write_file_atomic};
use aidb_sim::Test;
use arbitrary::Arbitrary;
use std::cell::Cell;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::path::Path;

const LOG: &str = "/bank.log";
const ACCOUNTS: usize = 3;
/// A record consists of the request number, the balances and a checksum.
const WORDS: usize = ACCOUNTS + 2;

/// A request. Account numbers wrap around.
#[derive(Debug, Arbitrary)]
enum Op {
    Deposit(u8, u16),
    Transfer(u8, u8, u16),
    /// Pays out the whole balance.
    Close(u8),
}

type Balances = [u64; ACCOUNTS];

fn index(account: u8) -> usize {
    usize::from(account) % ACCOUNTS
}

struct Bank {
    log: File,
    log_bytes: u64,
    /// The number of the latest request.
    executed: u64,
    balances: Balances,
}

impl Bank {
    fn open() -> io::Result<Bank> {
        let env = Env::current();
        let mut bytes = match read_file(env.disk(), Path::new(LOG)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            bytes => bytes?,
        };
        let records: Vec<(u64, Balances)> = bytes.as_chunks().0.iter().map_while(decode).collect();
        let (executed, balances) = records.last().copied().unwrap_or_default();

        // After a process crash or a failed sync, what was just read may exist only in the page cache.
        bytes.truncate(records.len() * 8 * WORDS);
        if records.is_empty() || !planted("recovery_not_synced") {
            write_file_atomic(env.disk(), Path::new(LOG), &bytes)?;
        }
        let log = env.disk().open(Path::new(LOG), OpenMode::ReadWrite)?;
        Ok(Bank { log, log_bytes: bytes.len() as u64, executed, balances })
    }

    /// Executes a request at most once. It is durable when this returns.
    fn execute(&mut self, request: u64, op: &Op) -> io::Result<()> {
        if request <= self.executed {
            return Ok(());
        }
        self.executed = request;

        match *op {
            Op::Deposit(account, amount) => {
                self.balances[index(account)] += u64::from(amount);
                if planted("deposit_not_synced") {
                    return self.append();
                }
            }
            Op::Transfer(from, to, amount) => {
                let amount = self.balances[index(from)].min(amount.into());
                let stale_balance = self.balances[index(to)];
                self.balances[index(from)] -= amount;
                if planted("torn_transfer") {
                    self.append()?;
                }
                let balance = &mut self.balances[index(to)];
                *balance = amount + if planted("self_transfer_pays") { stale_balance } else { *balance };
            }
            Op::Close(account) => {
                self.balances[index(account)] = 0;
                if planted("close_not_logged") {
                    return Ok(());
                }
            }
        }
        self.append()?;
        self.log.sync(SyncKind::Data)
    }

    fn append(&mut self) -> io::Result<()> {
        let mut record: Vec<u8> =
            [self.executed].iter().chain(&self.balances).flat_map(|word| word.to_le_bytes()).collect();
        record.extend(checksum_of(&record).to_le_bytes());
        self.log.write_at(&record, self.log_bytes)?;
        self.log_bytes += record.len() as u64;
        Ok(())
    }
}

fn checksum_of(bytes: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(bytes)
}

/// Returns `None` for a torn record.
fn decode(record: &[u8; 8 * WORDS]) -> Option<(u64, Balances)> {
    let words: Vec<u64> = record.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
    let [request, balances @ .., checksum] = <[u64; WORDS]>::try_from(words).ok()?;
    (checksum == checksum_of(&record[..8 * (WORDS - 1)])).then_some((request, balances))
}

/// Runs the generated requests, and then compares the balances with those of a bank that never crashes.
pub(crate) fn crash_test(test: Test) {
    test.input::<Vec<Op>>().run(
        |_, ops, acknowledged: &Cell<usize>| {
            let mut bank = Bank::open()?;
            while let Some(op) = ops.get(acknowledged.get()) {
                bank.execute(acknowledged.get() as u64 + 1, op)?;
                acknowledged.set(acknowledged.get() + 1);
            }
            Ok::<_, io::Error>(())
        },
        |_, ops, _| {
            let (found, expected) = (Bank::open()?.balances, expected_balances(ops));
            assert!(found == expected, "the balances are {found:?} instead of {expected:?}");
            Ok(())
        },
    );
}

fn expected_balances(ops: &[Op]) -> Balances {
    let mut balances = Balances::default();
    for op in ops {
        match *op {
            Op::Deposit(account, amount) => balances[index(account)] += u64::from(amount),
            Op::Transfer(from, to, amount) => {
                let amount = balances[index(from)].min(amount.into());
                balances[index(from)] -= amount;
                balances[index(to)] += amount;
            }
            Op::Close(account) => balances[index(account)] = 0,
        }
    }
    balances
}
