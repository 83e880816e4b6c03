//! A counter in a separate database, which clients increment with `transact`, `fetch_update` and `compare_and_set`.
//!
//! **Invariant.** No increment is lost or applied twice: every successful increment starts from a distinct value. A
//! reopened counter includes every successful increment and no more than were attempted.
//!
//! **Tripped by** `txn_validation_skipped`.

use super::Shared;
use super::op::Way;
use crate::check::value::StepId;
use aidb::lsm::{DB, Options, TransactionOptions, Value};
use aidb::{Error, ErrorKind, Result};
use aidb_env::Env;
use aidb_sim::runtime::env::is_damaged;
use std::collections::BTreeSet;

const DIR: &str = "/counter";
const KEY: &str = "count";
/// Maximum number of compare-and-set attempts.
const CAS_ATTEMPTS_MAX: u32 = 20;

/// The history since the last open.
#[derive(Debug, Default)]
pub(super) struct CounterHistory {
    /// The value at open, or `None` if it could not be read.
    base: Option<u64>,
    attempts: u64,
    /// The values read by successful increments.
    before: BTreeSet<u64>,
}

impl CounterHistory {
    /// Checks a successful increment from `before`.
    fn check_increment(&mut self, before: u64) -> std::result::Result<(), String> {
        let Some(base) = self.base else { return Ok(()) };
        if !(base..base + self.attempts).contains(&before) {
            return Err(format!(
                "an increment read the impossible value {before}, after {} calls starting from {base}",
                self.attempts
            ));
        }
        if self.before.insert(before) { Ok(()) } else { Err(format!("two increments both read {before}")) }
    }

    /// Checks a reopened counter's value and makes it the new baseline.
    fn check_reopen(&mut self, value: u64, damaged: bool) -> std::result::Result<(), String> {
        let last = std::mem::replace(self, CounterHistory { base: Some(value), ..CounterHistory::default() });
        let Some(base) = last.base else { return Ok(()) };
        let min_value = if damaged { 0 } else { last.before.last().map_or(base, |before| before + 1) };
        if (min_value..=base + last.attempts).contains(&value) {
            return Ok(());
        }
        Err(format!(
            "the counter was at least {min_value}, but is {value} after {} calls starting from {base}",
            last.attempts
        ))
    }
}

/// Opens the counter, if the workload has one, and checks its value.
pub(super) fn open(env: &Env, shared: &Shared) -> Option<DB> {
    if !shared.plan().workload.counts() {
        return None;
    }
    let options = Options { memtable_bytes: 64 << 10, background_threads: 1, ..Options::default() };
    let opened = DB::open_in(env.clone(), DIR, options).and_then(|engine| {
        let value = number(engine.get(KEY)?.as_deref())?;
        Ok((engine, value))
    });

    match opened {
        Ok((engine, value)) => {
            check_counter(shared, |counted| counted.check_reopen(value, is_damaged()));
            Some(engine)
        }
        Err(error) => {
            shared.record_side_error(|| "opening the counter".into(), &error);
            shared.with(|state| state.own.counted = CounterHistory::default());
            None
        }
    }
}

/// Increments the counter once.
pub(super) fn increment(shared: &Shared, engine: &DB, id: StepId, way: Way) {
    shared.with(|state| state.own.counted.attempts += 1);
    let result = match way {
        Way::Transact { pessimistic } => transact(engine, pessimistic).map(Some),
        Way::FetchUpdate => {
            let add = |value: Option<&[u8]>| Some((number(value).unwrap_or(0) + 1).to_string());
            engine.fetch_update(KEY, add).and_then(|before| number(before.as_deref())).map(Some)
        }
        Way::CompareAndSet => increment_with_cas(engine),
    };

    match result {
        Ok(Some(before)) => check_counter(shared, |counted| counted.check_increment(before)),
        Err(error) if !error.is_retryable() => shared.record_side_error(|| format!("{way:?} in step {id}"), &error),
        Ok(None) | Err(_) => {}
    }
}

fn check_counter(shared: &Shared, rule: impl FnOnce(&mut CounterHistory) -> std::result::Result<(), String>) {
    if let Err(message) = shared.with(|state| rule(&mut state.own.counted)) {
        shared.fail("lost-increment", message);
    }
}

fn transact(engine: &DB, pessimistic: bool) -> Result<u64> {
    let options = TransactionOptions { pessimistic, ..TransactionOptions::default() };
    engine.transact(options, |transaction| {
        let value: Option<Value> = match pessimistic {
            true => transaction.get_for_update(KEY)?,
            false => transaction.get(KEY)?,
        };
        let before = number(value.as_deref())?;
        transaction.put(KEY, (before + 1).to_string())?;
        Ok(before)
    })
}

/// Increments with compare-and-set. Returns the previous value, or `None` if every attempt lost a race.
fn increment_with_cas(engine: &DB) -> Result<Option<u64>> {
    for _ in 0..CAS_ATTEMPTS_MAX {
        let value = engine.get(KEY)?;
        let before = number(value.as_deref())?;
        if engine.compare_and_set(KEY, value.as_deref(), Some((before + 1).to_string().as_bytes()))? {
            return Ok(Some(before));
        }
    }
    Ok(None)
}

fn number(value: Option<&[u8]>) -> Result<u64> {
    let Some(value) = value else { return Ok(0) };
    let number = std::str::from_utf8(value).ok().and_then(|value| value.parse().ok());
    number.ok_or_else(|| Error::wrap(ErrorKind::InvalidArgument, std::io::Error::other("the counter is not a number")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_lost_and_duplicate_increments() {
        let mut counted = CounterHistory::default();
        assert_eq!(counted.check_reopen(7, false), Ok(()));
        counted.attempts = 3;
        assert_eq!((counted.check_increment(7), counted.check_increment(8)), (Ok(()), Ok(())));
        assert!(
            counted.check_increment(8).is_err()
                && counted.check_increment(6).is_err()
                && counted.check_increment(10).is_err()
        );
        assert!(counted.check_reopen(8, false).is_err(), "9 was acknowledged");
        assert!(counted.check_reopen(9, false).is_err(), "no increment was attempted");
        assert_eq!(counted.check_reopen(9, true), Ok(()), "unless corruption explains it");
    }
}
