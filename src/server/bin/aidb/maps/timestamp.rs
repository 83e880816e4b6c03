//! RFC 3339 timestamps, as seconds since 1970 and nanoseconds.
//!
//! A key can lie beyond the years that `jiff` knows. The calendar repeats every 400 years, so whole eras are set aside.

use jiff::Timestamp;

const ERA_YEARS: i64 = 400;
const ERA_SECONDS: i64 = 146_097 * 86_400;

pub(super) fn format(seconds: i64, nanos: u32) -> String {
    let in_era = Timestamp::from_second(seconds.rem_euclid(ERA_SECONDS)).expect("the era starts in 1970").to_string();
    let year = in_era[..4].parse::<i64>().expect("a year has digits") + ERA_YEARS * seconds.div_euclid(ERA_SECONDS);
    let fraction = format!(".{nanos:09}");
    format!("{year:04}{}{}Z", &in_era[4..19], fraction.trim_end_matches('0').trim_end_matches('.'))
}

/// Returns `None` unless `text` is a valid time with a UTC offset.
pub(super) fn parse(text: &str) -> Option<(i64, u32)> {
    let (year, rest) = text.split_once('-').filter(|(year, _)| year.len() >= 4)?;
    let year = i64::from(year.parse::<u32>().ok()?);
    let in_era: Timestamp = format!("{}-{rest}", 2000 + year % ERA_YEARS).parse().ok()?;
    let eras = year / ERA_YEARS - 2000 / ERA_YEARS;
    Some((in_era.as_second() + eras * ERA_SECONDS, in_era.subsec_nanosecond().cast_unsigned()))
}
