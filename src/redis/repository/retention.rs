//! [`Retention`] decides which backups to keep.
//!
//! **Invariants:**
//! - The newest backup is always kept.
//! - Only periods that contain a backup count, so neither long downtime nor a clock jump erases the history.
//! - An empty backup never displaces one with keys, and a corrupt backup never displaces an intact one.
//!
//! **Checked by** `newest_backups_are_kept_on_top_of_periods`, `a_clock_jump_costs_one_period` and
//! `empty_or_corrupt_backups_never_displace_good_ones`.

use super::format::BackupManifest;
use std::collections::BTreeSet;

/// A backup retention policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Retention {
    /// Keep this many of the newest backups (at least 1).
    Count(usize),
    /// Keep the newest backup in each period. For the shortest period length, also keep every backup in the latest
    /// period.
    Periods(Vec<Periods>),
    /// Like [`Periods`](Retention::Periods), but also keep the newest `count` backups.
    CountAndPeriods(Periods),
}

/// The most recent retention periods of a given length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Periods {
    /// The number of periods.
    pub count: usize,
    /// The period length in milliseconds (at least 1).
    pub length_ms: u64,
    /// The start of any one period, in milliseconds since 1970.
    pub offset_ms: u64,
}

impl Periods {
    fn period_of(&self, backup: &BackupManifest) -> u64 {
        backup.created_ms.saturating_sub(self.offset_ms) / self.length_ms
    }
}

impl Retention {
    /// Returns the numbers of the `backups` to keep. The input is ordered newest first, with a flag for whether each is
    /// intact.
    pub(super) fn kept(&self, backups: &[(&BackupManifest, bool)]) -> BTreeSet<u64> {
        let choose_among = |(needs_keys, must_be_intact): (bool, bool)| {
            let candidates = backups
                .iter()
                .filter(|(backup, is_sound)| (backup.keys > 0 || !needs_keys) && (*is_sound || !must_be_intact));
            self.choose(&candidates.map(|(backup, _)| *backup).collect::<Vec<_>>())
        };
        [(false, false), (false, true), (true, false), (true, true)].into_iter().flat_map(choose_among).collect()
    }

    fn choose(&self, backups: &[&BackupManifest]) -> Vec<u64> {
        let tiers = match self {
            Retention::Count(count) => {
                return backups.iter().take((*count).max(1)).map(|backup| backup.number).collect();
            }
            Retention::CountAndPeriods(periods) => {
                let rules = [Retention::Count(periods.count), Retention::Periods(vec![*periods])];
                return rules.iter().flat_map(|rule| rule.choose(backups)).collect();
            }
            Retention::Periods(tiers) => tiers,
        };
        let shortest = tiers.iter().min_by_key(|periods| periods.length_ms);
        let is_in_current_period =
            |backup| shortest.is_none_or(|periods| periods.period_of(backup) == periods.period_of(backups[0]));
        let mut kept: Vec<_> = backups.iter().filter(|backup| is_in_current_period(backup)).collect();
        for periods in tiers {
            let mut seen = BTreeSet::new();
            kept.extend(backups.iter().filter(|backup| seen.insert(periods.period_of(backup))).take(periods.count));
        }
        kept.into_iter().map(|backup| backup.number).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds each `(time, keys, is_intact)` backup and purges after it. Returns the times of the retained backups.
    fn kept(retention: &Retention, backups: impl IntoIterator<Item = (u64, u64, bool)>) -> Vec<u64> {
        let mut all = Vec::new();
        for (number, (created_ms, keys, is_sound)) in (1..).zip(backups) {
            all.push((BackupManifest { number, created_ms, keys, ..BackupManifest::default() }, is_sound));
            let kept =
                retention.kept(&all.iter().rev().map(|(backup, is_sound)| (backup, *is_sound)).collect::<Vec<_>>());
            all.retain(|(backup, _)| kept.contains(&backup.number));
        }
        all.iter().map(|(backup, _)| backup.created_ms).collect()
    }

    fn by_periods(tiers: &[(usize, u64)], times: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let tiers = tiers.iter().map(|&(count, length_ms)| Periods { count, length_ms, offset_ms: 0 });
        kept(&Retention::Periods(tiers.collect()), times.into_iter().map(|time| (time, 1, true)))
    }

    #[test]
    fn busy_period_does_not_evict_other_periods() {
        assert_eq!(by_periods(&[(3, 10)], [0, 10, 20, 21, 30, 31, 32, 33]), [10, 21, 30, 31, 32, 33]);
    }

    #[test]
    fn newest_backups_are_kept_on_top_of_periods() {
        let rule = Retention::CountAndPeriods(Periods { count: 3, length_ms: 10, offset_ms: 0 });
        let backups = [0, 10, 20, 21, 22, 30].map(|time| (time, 1, true));
        assert_eq!(kept(&rule, backups), [10, 21, 22, 30]);
    }

    #[test]
    fn longer_periods_reach_further_back() {
        assert_eq!(by_periods(&[(3, 100), (2, 10)], (0..=455).step_by(5)), [295, 395, 445, 450, 455]);
    }

    #[test]
    fn a_clock_jump_costs_one_period() {
        assert_eq!(by_periods(&[(4, 10)], [10, 20, 30, 99_000, 40]), [20, 30, 99_000, 40]);
    }

    #[test]
    fn empty_or_corrupt_backups_never_displace_good_ones() {
        for (keys, is_sound) in [(0, true), (1, false)] {
            let backups = (1..=9).map(|time| if time <= 3 { (time, 1, true) } else { (time, keys, is_sound) });
            assert_eq!(kept(&Retention::Count(2), backups), [2, 3, 8, 9]);
        }
    }
}
