//! [`Schedule`]: backup timing (`backup-every`, `backup-at`) and retention (`backup-keep`).
//!
//! Wall-clock time is divided into fixed periods with one backup each, so a server catches up with a single backup
//! after downtime, and restarts do not shift the schedule.

use super::value::SettingValue;
use super::{Config, setting};
use crate::error::ServerError;
use aidb_redis::repository::{Periods, Retention};

const UNITS: [(char, u32); 4] = [('d', 86_400), ('h', 3600), ('m', 60), ('s', 1)];
const HOUR_MS: u64 = 3_600_000;
/// The `backup-keep` units, in hours. `m` is rejected because it could mean minutes or months.
const AGE_UNITS: [(&str, u64); 5] = [("h", 1), ("d", 24), ("w", 7 * 24), ("mo", 30 * 24), ("y", 365 * 24)];

/// A duration in seconds.
#[derive(Clone, Copy)]
pub(crate) struct Period(u32);

impl Period {
    /// Returns the duration, or `None` if it is zero.
    pub(crate) fn time(self) -> Option<std::time::Duration> {
        (self.0 > 0).then(|| std::time::Duration::from_secs(self.0.into()))
    }
}

impl SettingValue for Period {
    fn parse(text: &str) -> Result<Period, ServerError> {
        let text = text.to_ascii_lowercase();
        let with_unit = UNITS.iter().find_map(|(unit, seconds)| Some((text.strip_suffix(*unit)?, *seconds)));
        let (count, unit) = with_unit.unwrap_or((&text, 1));
        let seconds = count.trim().parse::<u32>().ok().and_then(|count| count.checked_mul(unit));
        seconds.map(Period).ok_or_else(|| "argument must be a time such as 1d, 6h, 30m or 90s".into())
    }

    fn show(&self) -> String {
        let unit = UNITS.iter().find(|(_, seconds)| self.0 > 0 && self.0.is_multiple_of(*seconds));
        unit.map_or("0".to_owned(), |(unit, seconds)| format!("{}{unit}", self.0 / seconds))
    }
}

/// Minutes after midnight.
#[derive(Clone, Copy)]
pub(crate) struct TimeOfDay(u32);

impl SettingValue for TimeOfDay {
    fn parse(text: &str) -> Result<TimeOfDay, ServerError> {
        let parse_below = |text: &str, end: u32| text.parse().ok().filter(|number: &u32| *number < end);
        let minutes = text
            .split_once(':')
            .and_then(|(hour, minute)| Some(parse_below(hour, 24)? * 60 + parse_below(minute, 60)?));
        minutes.map(TimeOfDay).ok_or_else(|| "argument must be a time from 00:00 to 23:59".into())
    }

    fn show(&self) -> String {
        format!("{:02}:{:02}", self.0 / 60, self.0 % 60)
    }
}

/// The backup schedule. Timestamps are Unix milliseconds.
#[derive(Clone, Copy)]
pub(crate) struct Schedule {
    pub(crate) period_ms: u64,
    offset_ms: u64,
}

impl Schedule {
    pub(crate) fn of(config: &Config) -> Option<Schedule> {
        let period_ms = u64::from(config.value(setting::BACKUP_EVERY).0) * 1000;
        (period_ms > 0).then(|| Schedule { period_ms, offset_ms: offset_ms(config) })
    }

    /// Returns whether the current period still needs a backup. A backup dated in a future period because of clock
    /// error does not count.
    pub(crate) fn is_due(self, last_ms: Option<u64>, now_ms: u64) -> bool {
        let period = |ms: u64| ms.saturating_sub(self.offset_ms) / self.period_ms;
        last_ms.map(period) != Some(period(now_ms))
    }

    /// Returns the time until the next period begins.
    pub(crate) fn left_ms(self, now_ms: u64) -> u64 {
        self.period_ms - now_ms.saturating_sub(self.offset_ms) % self.period_ms
    }

    /// Returns whether one and a half periods have passed without a backup.
    pub(crate) fn is_late(self, last_ms: u64, now_ms: u64) -> bool {
        now_ms.saturating_sub(last_ms) > self.period_ms / 2 * 3
    }
}

/// The value of `backup-keep`.
pub(crate) enum Keep {
    /// Keep the latest N backups, plus one from each of the last N scheduled periods. 0 keeps all.
    Count(u32),
    /// How many periods to keep for each unit in [`AGE_UNITS`].
    Ages(Vec<(u32, (&'static str, u64))>),
}

impl SettingValue for Keep {
    fn parse(text: &str) -> Result<Keep, ServerError> {
        if let Ok(count) = text.parse() {
            return Ok(Keep::Count(count));
        }
        let age = |word: &str| {
            AGE_UNITS
                .iter()
                .find_map(|unit| Some((word.strip_suffix(unit.0)?.parse().ok().filter(|count| *count > 0)?, *unit)))
        };
        let ages: Option<Vec<_>> = text.to_ascii_lowercase().replace(',', " ").split_whitespace().map(age).collect();
        let ages = ages.filter(|ages| !ages.is_empty());
        ages.map(Keep::Ages).ok_or_else(|| "argument must be a number, or ages such as 24h 7d 4w 12mo 2y".into())
    }

    fn show(&self) -> String {
        match self {
            Keep::Count(count) => count.to_string(),
            Keep::Ages(ages) => {
                ages.iter().map(|(count, (unit, _))| format!("{count}{unit}")).collect::<Vec<_>>().join(" ")
            }
        }
    }
}

/// Returns the retention policy, or `None` to keep all backups.
pub(crate) fn retention(config: &Config) -> Option<Retention> {
    let periods = |count: u32, length_ms| Periods { count: count as usize, length_ms, offset_ms: offset_ms(config) };
    Some(match (config.value(setting::BACKUP_KEEP), Schedule::of(config)) {
        (Keep::Count(0), _) => return None,
        (Keep::Count(count), None) => Retention::Count(count as usize),
        (Keep::Count(count), Some(schedule)) => Retention::CountAndPeriods(periods(count, schedule.period_ms)),
        (Keep::Ages(ages), _) => {
            Retention::Periods(ages.iter().map(|(count, (_, hours))| periods(*count, hours * HOUR_MS)).collect())
        }
    })
}

fn offset_ms(config: &Config) -> u64 {
    u64::from(config.value(setting::BACKUP_AT).0) * 60_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_keeps_periods_only_with_a_schedule() {
        let mut config = Config::default();
        let periods = |count, hours| Periods { count, length_ms: hours * HOUR_MS, offset_ms: 0 };
        for (name, value, expected) in [
            ("backup-keep", "3", Some(Retention::Count(3))),
            ("backup-every", "6h", Some(Retention::CountAndPeriods(periods(3, 6)))),
            ("backup-keep", "24H, 4w", Some(Retention::Periods(vec![periods(24, 1), periods(4, 168)]))),
            ("backup-keep", "0", None),
        ] {
            config.set(name, value).unwrap();
            assert_eq!(retention(&config), expected);
        }

        for value in ["", "-1", "12m", "0d", "7 4w"] {
            assert!(config.set("backup-keep", value).is_err(), "{value}");
        }
    }

    #[test]
    fn each_period_gets_one_backup() {
        let mut config = Config::default();
        config.set("backup-every", "24H").and_then(|()| config.set("backup-at", "3:00")).unwrap();
        assert_eq!(config.get(setting::BACKUP_EVERY.parameter), "1d");
        let schedule = Schedule::of(&config).unwrap();
        let at = |day: u64, hour: u64| (day * 24 + hour) * 3_600_000;
        let is_due = |last, now| schedule.is_due(Some(last), now);
        assert!(!is_due(at(9, 3), at(10, 2)) && is_due(at(10, 2), at(10, 3)) && is_due(at(99, 3), at(10, 3)));
        assert!(!schedule.is_late(at(9, 3), at(10, 15)) && schedule.is_late(at(9, 3), at(10, 16)));
        for (name, value) in [("backup-every", "daily"), ("backup-every", "99999d"), ("backup-at", "24:00")] {
            assert!(config.set(name, value).is_err(), "{value}");
        }
    }
}
