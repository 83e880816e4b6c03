//! A ledger built on the engine, with a test that crashes it at random points.
//!
//! `cargo run -p aidb-sim --example ledger` uses the real disk, and `cargo test` uses simulated disks. To use this file
//! as a template, copy it to `src/main.rs` in a crate with `aidb` as a dependency and `aidb-sim` as a dev-dependency.

use aidb::env::planted;
use aidb::{DB, Options, WriteBatch};

/// Stores account balances and one entry per transfer.
pub struct Ledger {
    engine: DB,
}

const ACCOUNTS: [&str; 3] = ["ann", "bob", "eve"];
const OPENING_BALANCE: u64 = 100;

impl Ledger {
    /// Opens the ledger. If it is new, every account is given the same opening balance.
    pub fn open(dir: &str) -> aidb::Result<Ledger> {
        let ledger = Ledger { engine: DB::open(dir, Options::default())? };
        if ledger.engine.get(ACCOUNTS[0])?.is_none() {
            let mut batch = WriteBatch::new();
            for account in &ACCOUNTS {
                batch.put(account, OPENING_BALANCE.to_le_bytes());
            }
            ledger.engine.write(batch)?;
        }
        Ok(ledger)
    }

    /// Transfers `amount` and records it under `name`. Returns `false` if funds are insufficient or `from == to`.
    pub fn transfer(&self, name: &str, [from, to]: [&str; 2], amount: u64) -> aidb::Result<bool> {
        let from_balance = self.balance(from)?;
        let to_balance = self.balance(to)?;
        if from == to || from_balance < amount {
            return Ok(false);
        }

        let mut batch = WriteBatch::new();
        batch.put(from, (from_balance - amount).to_le_bytes());
        if planted("debit_apart_from_credit") {
            self.engine.write(std::mem::replace(&mut batch, WriteBatch::new()))?;
        }

        batch.put(to, (to_balance + amount).to_le_bytes());
        batch.put(format!("entry {name}"), amount.to_le_bytes());
        self.engine.write(batch)?;
        Ok(true)
    }

    /// Returns the account's balance.
    pub fn balance(&self, account: &str) -> aidb::Result<u64> {
        Ok(amount(self.engine.get(account)?.as_deref()))
    }

    /// Returns the sum of all balances, read from a single snapshot.
    pub fn total(&self) -> aidb::Result<u64> {
        let snapshot = self.engine.snapshot();
        ACCOUNTS.iter().map(|account| Ok(amount(snapshot.get(account)?.as_deref()))).sum()
    }
}

fn amount(value: Option<&[u8]>) -> u64 {
    value.and_then(|value| value.try_into().ok()).map_or(0, u64::from_le_bytes)
}

fn main() -> aidb::Result<()> {
    let dir = std::env::temp_dir().join("aidb-ledger");
    let ledger = Ledger::open(&dir.to_string_lossy())?;
    let paid = ledger.transfer("rent", ["ann", "bob"], 30)?;
    println!("paid: {paid}; ann has {}, all have {}", ledger.balance("ann")?, ledger.total()?);
    ledger.engine.close()
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb::env::Env;
    use aidb_sim::{Simulated, Test};
    use std::cell::RefCell;

    /// Makes thirty transfers and records the acknowledged ones in `paid`.
    fn pay(env: &Env, paid: &RefCell<Vec<String>>) -> aidb::Result<()> {
        let ledger = Ledger::open("/ledger")?;
        while paid.borrow().len() < 30 {
            let name = paid.borrow().len().to_string();
            let accounts = [ACCOUNTS[env.below(3) as usize], ACCOUNTS[env.below(3) as usize]];
            if ledger.transfer(&name, accounts, 1 + env.below(20))? {
                env.tell(|| format!("paid {name}: {accounts:?}"));
                paid.borrow_mut().push(name);
            }
            assert_eq!(ledger.total()?, 300, "money was made or lost");
        }
        ledger.engine.close()
    }

    fn audit(_: &Env, paid: &RefCell<Vec<String>>) -> aidb::Result<()> {
        let ledger = Ledger::open("/ledger")?;
        assert_eq!(ledger.total()?, 300, "money was made or lost");
        for name in paid.borrow().iter() {
            assert!(ledger.engine.contains_key(format!("entry {name}"))?, "transfer {name} was lost");
        }
        ledger.engine.close()
    }

    fn test() -> Test {
        aidb_sim::test(0..100)
    }

    #[test]
    fn no_crash_makes_or_loses_money() {
        test().run(pay, audit);
    }

    #[test]
    #[should_panic(expected = "money was made or lost")]
    fn detects_non_atomic_transfer() {
        test().plant("debit_apart_from_credit").run(pay, audit);
    }
}
