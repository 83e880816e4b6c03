//! RFC 3339 timestamps, as seconds since 1970 and nanoseconds. Years can have more than four digits.

/// The calendar repeats every 400 years.
const ERA_DAYS: i64 = 146_097;
const DAY_SECONDS: i64 = 86_400;

pub(super) fn format(seconds: i64, nanos: u32) -> String {
    let era_seconds = ERA_DAYS * DAY_SECONDS;
    let in_era = crate::aof::time(seconds.rem_euclid(era_seconds).cast_unsigned() * 1_000_000);
    let year = in_era[..4].parse::<i64>().expect("a year has digits") + 400 * seconds.div_euclid(era_seconds);
    let fraction = format!(".{nanos:09}");
    format!("{year:04}{}{}Z", &in_era[4..19], fraction.trim_end_matches('0').trim_end_matches('.'))
}

/// Returns `None` unless `text` is a valid time with a UTC offset.
pub(super) fn parse(text: &str) -> Option<(i64, u32)> {
    let (date, rest) = text.split_once(['T', 't', ' '])?;
    let (time, zone) = rest.split_at(rest.find(['Z', 'z', '+', '-'])?);
    let (time, fraction) = time.split_once('.').unwrap_or((time, "0"));
    let [year, month @ 1..=12, day] = numbers(date, '-')? else { return None };
    let [hours, minutes, seconds] = numbers(time, ':')?;

    // Count from March, so that a leap day ends its year.
    let year = year - i64::from(month <= 2);
    let leap_days = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
    let days = 365 * year + leap_days + (153 * ((month + 9) % 12) + 2) / 5 + day - 719_469;
    let local = days * DAY_SECONDS + hours * 3600 + minutes * 60 + seconds;
    // A date such as February 30 formats differently.
    if format(local, 0) != format!("{date}T{time}Z") || fraction.len() > 9 {
        return None;
    }

    Some((local - offset_seconds(zone)?, format!("{fraction:0<9}").parse().ok()?))
}

/// Parses `Z`, `+02:00`, `+0200` or `+02`.
fn offset_seconds(zone: &str) -> Option<i64> {
    let (sign, digits) = match zone.split_at(1) {
        ("Z" | "z", "") => return Some(0),
        ("+", digits) => (1, digits),
        ("-", digits) => (-1, digits),
        _ => return None,
    };
    let (hours, minutes) = digits.split_at_checked(2)?;
    let padded = format!("{hours}:0{}", minutes.trim_start_matches(':'));
    let [hours @ 0..24, minutes @ 0..60] = numbers(&padded, ':')? else { return None };
    Some(sign * (hours * 3600 + minutes * 60))
}

fn numbers<const N: usize>(text: &str, separator: char) -> Option<[i64; N]> {
    let numbers = text.split(separator).map(|part| part.parse::<u32>().ok().map(i64::from));
    numbers.collect::<Option<Vec<_>>>()?.try_into().ok()
}
