//! Bank checker: transfers preserve the total balance.
//!
//! Some keys are accounts with a balance, which may be negative and is zero for a missing key. The total starts at zero
//! and every transaction preserves it.
//!
//! **Invariant.** The sum is zero in every snapshot, every transaction and every recovery.
//!
//! **Tripped by** `txn_validation_skipped`, `txn_range_end_unrecorded`.

use crate::check::value::{KeyId, Stamp};
use std::collections::BTreeMap;

/// The balance that each stamped value represents. Non-account keys are absent.
pub type Amounts = BTreeMap<(KeyId, Stamp), i64>;

/// Checks that the balances in a consistent view sum to zero.
///
/// # Errors
/// The sum is not zero.
pub fn check(found: impl IntoIterator<Item = (KeyId, Stamp)>, amounts: &Amounts) -> Result<(), String> {
    let accounts: Vec<(KeyId, i64)> =
        found.into_iter().filter_map(|entry| amounts.get(&entry).map(|amount| (entry.0, *amount))).collect();
    let sum: i64 = accounts.iter().map(|(_, amount)| amount).sum();
    if sum == 0 {
        return Ok(());
    }
    Err(format!("the account balances sum to {sum}, expected 0: {accounts:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_partial_transfer() {
        let stamp = |step| Stamp::put(step, 20);
        let amounts = Amounts::from([((1, stamp(1)), 5), ((2, stamp(1)), -5), ((2, stamp(2)), -7)]);
        assert_eq!(check([(1, stamp(1)), (2, stamp(1)), (3, stamp(9))], &amounts), Ok(()));
        assert!(check([(1, stamp(1)), (2, stamp(2))], &amounts).is_err());
        assert!(check([(1, stamp(1))], &amounts).is_err());
    }
}
