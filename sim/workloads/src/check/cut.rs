//! Backup checker for the `node` profile: a backup must be a consistent cut, meaning that it captures all Raft groups
//! at one logical point in time.
//!
//! Clients increment one counter per group. A backup contains an increment if its counter is at least the value that
//! the increment returned.
//!
//! **Invariant.** A backup contains every write that was acknowledged before the backup started. If it contains a
//! write, it also contains every write that was acknowledged before that one was issued.
//!
//! **Tripped by** `cluster_moment_not_held` and `cluster_moment_in_batch`.

use super::evidence::Time;
use std::collections::BTreeMap;

/// An acknowledged increment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Increment {
    /// The group that stores the counter.
    pub group: usize,
    /// The counter's value after this increment.
    pub value: u64,
    /// When the request was sent.
    pub called: Time,
    /// When the reply arrived.
    pub answered: Time,
}

/// A backup's start time and the counter values it contains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backup {
    /// When the backup was requested.
    pub began: Time,
    /// The counter of each group whose snapshot was read.
    pub counters: BTreeMap<usize, u64>,
}

/// Checks a backup against all increments in the run.
///
/// # Errors
/// Describes the first required write that is missing from the backup.
pub fn check(backup: &Backup, increments: &[Increment]) -> Result<(), String> {
    let known = increments.iter().filter(|write| backup.counters.contains_key(&write.group));
    let (included, missing): (Vec<&Increment>, Vec<_>) =
        known.partition(|write| backup.counters[&write.group] >= write.value);
    let Some(first) = missing.into_iter().min_by_key(|write| write.answered) else { return Ok(()) };
    let gap = format!(
        "a backup is missing increment {} of group {}, which was acknowledged before",
        first.value, first.group
    );
    match included.into_iter().find(|write| first.answered < write.called) {
        _ if first.answered < backup.began => Err(format!("{gap} the backup began")),
        Some(later) => Err(format!(
            "{gap} increment {} of group {} was sent; the backup contains the later one",
            later.value, later.group
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_must_respect_real_time_order() {
        let write = |group, value, called| Increment { group, value, called, answered: called + 2 };
        let increments = [write(0, 1, 10), write(1, 1, 20), write(0, 2, 30), write(1, 2, 31)];
        let check_backup = |began, counters: &[(usize, u64)]| {
            check(&Backup { began, counters: counters.iter().copied().collect() }, &increments)
        };
        assert_eq!(check_backup(15, &[(0, 1), (1, 0)]), Ok(()));
        assert_eq!(check_backup(15, &[(0, 1), (1, 2)]), Ok(()), "the last two writes overlap");
        assert_eq!(check_backup(15, &[(0, 2)]), Ok(()), "the other group was not read");
        assert!(check_backup(15, &[(0, 2), (1, 0)]).unwrap_err().contains("before increment 2 of group 0 was sent"));
        assert!(check_backup(25, &[(0, 1), (1, 0)]).unwrap_err().ends_with("before the backup began"));
    }
}
