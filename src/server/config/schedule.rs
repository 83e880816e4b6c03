//! [`Schedule`]: the times of backups, from `backup-every` and `backup-at`.
//!
//! The wall clock is divided into periods, and each is to have one backup. So a server that was down makes up for it once, and restarts
//! do not shift the time.

use super::value::SettingValue;
use super::{Config, setting};
use crate::server::error::ServerError;

const UNITS: [(char, u32); 4] = [('d', 86_400), ('h', 3600), ('m', 60), ('s', 1)];

/// A length of time in seconds.
#[derive(Clone, Copy)]
pub(crate) struct Period(u32);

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
        let below = |text: &str, end: u32| text.parse().ok().filter(|number: &u32| *number < end);
        let minutes = text.split_once(':').and_then(|(hour, minute)| Some(below(hour, 24)? * 60 + below(minute, 60)?));
        minutes.map(TimeOfDay).ok_or_else(|| "argument must be a time from 00:00 to 23:59".into())
    }

    fn show(&self) -> String {
        format!("{:02}:{:02}", self.0 / 60, self.0 % 60)
    }
}

/// The periods of backups. All times are milliseconds since 1970.
#[derive(Clone, Copy)]
pub(crate) struct Schedule {
    pub(crate) period_ms: u64,
    offset_ms: u64,
}

impl Schedule {
    pub(crate) fn of(config: &Config) -> Option<Schedule> {
        let period_ms = u64::from(config.value(setting::BACKUP_EVERY).0) * 1000;
        (period_ms > 0)
            .then(|| Schedule { period_ms, offset_ms: u64::from(config.value(setting::BACKUP_AT).0) * 60_000 })
    }

    /// Returns whether the current period lacks its backup. One from the future, made under a wrong clock, does not count.
    pub(crate) fn is_due(self, last_ms: Option<u64>, now_ms: u64) -> bool {
        let period = |ms: u64| ms.saturating_sub(self.offset_ms) / self.period_ms;
        last_ms.map(period) != Some(period(now_ms))
    }

    /// Returns whether one and a half periods have passed without a backup.
    pub(crate) fn is_late(self, last_ms: u64, now_ms: u64) -> bool {
        now_ms.saturating_sub(last_ms) > self.period_ms / 2 * 3
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_period_gets_one_backup() {
        let mut config = Config::default();
        config.set("backup-every", "24H").and_then(|()| config.set("backup-at", "3:00")).unwrap();
        assert_eq!(config.get(setting::BACKUP_EVERY.parameter), "1d");
        let (schedule, at) = (Schedule::of(&config).unwrap(), |day: u64, hour: u64| (day * 24 + hour) * 3_600_000);
        let is_due = |last, now| schedule.is_due(Some(last), now);
        assert!(!is_due(at(9, 3), at(10, 2)) && is_due(at(10, 2), at(10, 3)) && is_due(at(99, 3), at(10, 3)));
        assert!(!schedule.is_late(at(9, 3), at(10, 15)) && schedule.is_late(at(9, 3), at(10, 16)));
        for (name, value) in [("backup-every", "daily"), ("backup-every", "99999d"), ("backup-at", "24:00")] {
            assert!(config.set(name, value).is_err(), "{value}");
        }
    }
}
